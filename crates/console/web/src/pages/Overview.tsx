// What is wrong now, and why.

import { noQuorum, type Schemas } from "../api/client";
import type { Loaded } from "../api/live";
import { counted } from "../format";
import { links } from "../router";
import { useStore } from "../store";
import { Await, Empty, Page, Section } from "../ui/layout";
import { Prose } from "../ui/text";
import { ProblemCards } from "./Problem";
import { ReleaseCard } from "./Release";

function Tile({ label, href, ready, total }: { label: string; href: string; ready?: number; total: number }) {
  return (
    <a class={ready !== undefined && ready < total ? "card tile short" : "card tile"} href={href}>
      <span class="label">{label}</span>
      <span>
        <strong>{ready ?? total}</strong>
        {ready !== undefined && ` of ${total}`}
      </span>
    </a>
  );
}

function Problems({ status }: { status: Schemas["StatusView"] }) {
  const isStale = useStore(noQuorum) !== null;
  const more = status.problem_count - status.problems.length;
  if (status.problems.length) {
    return (
      <Section title={counted(status.problem_count, "problem")}>
        <ProblemCards views={status.problems} />
        {more > 0 && <p class="note">And {more} more.</p>}
      </Section>
    );
  }
  if (isStale) return <Empty title="Problems are unknown without a quorum" />;
  if (!status.stacks)
    return <Empty title="No stack is deployed">{"`stack deploy app.yml` deploys a Compose file."}</Empty>;
  return (
    <div class="empty healthy">
      <strong>Nothing is wrong</strong>
      <p>Hosts, services, releases, jobs, backups and certificates have no problems.</p>
    </div>
  );
}

export function Overview({ status: loaded }: { status: Loaded<Schemas["StatusView"]> }) {
  return (
    <Page title="Overview">
      <Await loaded={loaded}>
        {(status) => (
          <>
            <div class="tiles">
              <Tile label="Hosts up" href="/hosts" {...status.nodes} />
              <Tile label="Controllers up" href="/hosts?q=controller" {...status.controllers} />
              <Tile label="Replicas ready" href="/stacks" {...status.replicas} />
              <Tile label="Services" href="/stacks" total={status.services} />
            </div>
            {status.failing_receivers.map(({ name, error }) => (
              <p key={name} class="banner warning">
                Alerts do not reach <a href="/alerts">{name}</a>: {error}
              </p>
            ))}
            <Problems status={status} />
            {status.releases.length > 0 && (
              <Section title="In progress">
                {status.releases.map(({ stack, release }) => (
                  <ReleaseCard key={stack} stack={stack} release={release} href={links.stack(stack)} />
                ))}
              </Section>
            )}
            {status.receivers === 0 && (
              <p class="note">
                <Prose text="Nobody is told of problems yet. `stack alert add` sends them to a webhook, a chat or by mail." />
              </p>
            )}
          </>
        )}
      </Await>
    </Page>
  );
}
