import type { ComponentChildren } from "preact";
import { duration, moment, now } from "../format";

export type Tone = "good" | "warning" | "critical" | "busy" | "neutral";

export function Badge({ tone, children }: { tone: Tone; children: ComponentChildren }) {
  return <span class={`badge ${tone}`}>{children}</span>;
}

/** A message of the cluster, which has commands in backticks. */
export function Prose({ text }: { text: string }) {
  return <>{text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? <code key={part}>{part}</code> : part))}</>;
}

export function When({ time }: { time: number }) {
  const [date, age] = [new Date(time), now() - time];
  return (
    <time dateTime={date.toISOString()} title={moment(time)}>
      {age > -2000 ? `${duration(age)} ago` : `in ${duration(-age)}`}
    </time>
  );
}

export function Note({ children }: { children: ComponentChildren }) {
  return children ? (
    <div class="note">{typeof children === "string" ? <Prose text={children} /> : children}</div>
  ) : null;
}

export function Meter({ label, share, text }: { label: string; share: number; text: string }) {
  return (
    <div class="meter">
      <meter aria-label={label} value={share} low={0.8} high={0.9} optimum={0} />
      {text}
    </div>
  );
}

export function Facts({ facts }: { facts: [name: string, value: ComponentChildren][] }) {
  const present = facts.filter(([, value]) => value);
  return (
    <dl class="facts">
      {present.map(([name, value]) => (
        <div key={name}>
          <dt>{name}</dt>
          <dd>{value}</dd>
        </div>
      ))}
    </dl>
  );
}

/** Nothing if there are none, so that `Facts` omits the row. */
export function labels(all: Record<string, string> = {}) {
  const items = Object.entries(all).map(([name, value]) => <code key={name}>{`${name}=${value}`}</code>);
  return items.length > 0 && <div class="chips">{items}</div>;
}
