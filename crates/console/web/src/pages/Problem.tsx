import { silence } from "../actions";
import type { Schemas } from "../api/client";
import { useRights } from "../api/rights";
import { LastOutput } from "../logs/LastOutput";
import { links, withQuery } from "../router";
import { ActionButton } from "../ui/confirm";
import { Badge, Prose, When } from "../ui/text";

type View = Schemas["ProblemView"];

/** Each takes two requests, one of them to a host. */
const MAX_OUTPUTS = 5;
const WITH_OUTPUT = ["crash_loop", "job_failed", "release_failed"];
/** The button beside it does the same. */
const LOGS_HINT = /^`stack logs \S+` shows its output$/;

function destination({ kind, subject, service }: Schemas["Problem"]): string {
  switch (kind) {
    case "host_down":
    case "quorum_at_risk":
    case "disk_full":
      return links.host(subject);
    case "backup_overdue":
    case "standby_overdue":
      return withQuery("/volumes", { q: subject });
    case "certificate_expiring":
      return withQuery("/certificates", { q: subject });
    case "release_failed":
      return links.stack(subject);
    case "missing_replicas":
    case "crash_loop":
    case "out_of_memory":
    case "job_failed":
      return links.service(service ?? subject);
  }
}

export function ProblemCards({ views }: { views: View[] }) {
  const crashes = views.filter(({ problem }) => WITH_OUTPUT.includes(problem.kind)).slice(0, MAX_OUTPUTS);
  return (
    <>
      {views.map((view) => (
        <ProblemCard key={view.problem.key} view={view} hasOutput={crashes.includes(view)} />
      ))}
    </>
  );
}

function ProblemCard({ view: { problem, alerted_at, silenced_until }, hasOutput }: { view: View; hasOutput: boolean }) {
  const [may, since] = [useRights(), Math.min(problem.since ?? Infinity, alerted_at ?? Infinity)];
  const affected = (problem.consequences ?? []).map(({ summary }) => `Affected: ${summary}`);
  const lines = [...(problem.details ?? []), ...affected, ...(problem.omitted ? [`And ${problem.omitted} more.`] : [])];
  return (
    <article class={`card problem ${problem.severity}`}>
      <header>
        <Badge tone={problem.severity}>{problem.severity}</Badge>
        <h3>
          <a href={destination(problem)}>{problem.summary}</a>
        </h3>
        {since < Infinity && <When time={since} />}
      </header>
      <ul>
        {lines.map((line) => (
          <li key={line}>
            <Prose text={line} />
          </li>
        ))}
      </ul>
      {hasOutput && problem.service && <LastOutput service={problem.service} />}
      <footer>
        <span class="note">{!LOGS_HINT.test(problem.hint) && <Prose text={problem.hint} />}</span>
        <div class="actions">
          {problem.service && (
            <a class="button" href={links.service(problem.service, "logs")}>
              Logs
            </a>
          )}
          {problem.kind === "release_failed" && (
            <a class="button" href={links.stack(problem.subject, "history")}>
              What changed
            </a>
          )}
          {silenced_until ? (
            <span class="note">
              The silence ends <When time={silenced_until} />
            </span>
          ) : (
            may("admin") && <ActionButton action={silence(problem)} />
          )}
        </div>
      </footer>
    </article>
  );
}
