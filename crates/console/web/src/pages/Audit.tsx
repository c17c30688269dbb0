import { useGet } from "../api/live";
import { moment } from "../format";
import { links, useParameter } from "../router";
import { Await, Empty, Page, Search, Select } from "../ui/layout";
import { Table } from "../ui/Table";
import { Badge } from "../ui/text";

const MAX_ENTRIES = 2000;
const KINDS: [string, string][] = [
  ["", "All kinds"],
  ["change", "Changes"],
  ["access", "Accesses"],
  ["denial", "Denials"],
];

export function Audit() {
  const [kind, setKind] = useParameter("kind");
  const loaded = useGet("/v1/audit", { query: { kind, tail: MAX_ENTRIES } }, { every: 10_000, live: false });
  const controls = (
    <>
      <Select label="Kind" value={kind} options={KINDS} onChange={setKind} />
      <Search label="Filter entries" />
    </>
  );
  return (
    <Page title="Audit" actions={controls}>
      <Await loaded={loaded}>
        {(entries) => (
          <>
            <Table
              label="Audit log"
              rows={entries.toReversed()}
              id={({ id }) => id}
              text={({ actor, action, stack, detail }) => [actor, action, stack, detail].join(" ")}
              empty={<Empty title="No entries" />}
              columns={[
                ["Time", ({ time }) => <span class="nowrap">{moment(time)}</span>],
                ["Who", ({ actor }) => actor],
                [
                  "Kind",
                  (entry) => <Badge tone={entry.kind === "denial" ? "critical" : "neutral"}>{entry.kind}</Badge>,
                ],
                ["Action", ({ action }) => action],
                ["Stack", ({ stack }) => stack && <a href={links.stack(stack)}>{stack}</a>],
                ["Detail", ({ detail }) => detail],
              ]}
            />
            {entries.length === MAX_ENTRIES && (
              <p class="note">
                These are the newest {MAX_ENTRIES}. <code>stack audit</code> has older ones.
              </p>
            )}
          </>
        )}
      </Await>
    </Page>
  );
}
