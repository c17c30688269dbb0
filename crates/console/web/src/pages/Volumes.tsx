import type { Schemas } from "../api/client";
import { useGet } from "../api/live";
import { failedOver } from "../format";
import { links } from "../router";
import { Await, Empty, Page, Search } from "../ui/layout";
import { Table } from "../ui/Table";
import { Badge, Note, When } from "../ui/text";

type Volume = Schemas["VolumeView"];

function Backup({ volume: { backup }, isOverdue }: { volume: Volume; isOverdue: boolean }) {
  const last = backup?.problem ? backup.succeeded : backup?.due;
  return (
    <>
      {(backup?.problem || isOverdue) && <Badge tone="critical">{backup?.problem ? "failed" : "overdue"}</Badge>}{" "}
      {last ? <When time={last} /> : <span class="note">none</span>}
      <Note>{backup?.problem}</Note>
    </>
  );
}

function Standby({ volume: { standby } }: { volume: Volume }) {
  return (
    <>
      {standby?.in_sync === false ? (
        <Badge tone="warning">unprotected</Badge>
      ) : (
        standby?.problem && <Badge tone="warning">behind</Badge>
      )}{" "}
      {standby?.in_sync ? (
        `in sync on ${standby.node}`
      ) : standby?.taken_at ? (
        <>
          <When time={standby.taken_at} /> on {standby.node}
        </>
      ) : (
        <span class="note">none</span>
      )}
      <Note>{standby?.problem}</Note>
      <Note>{standby?.armed && "fails over automatically"}</Note>
      <Note>{standby?.failover_problem && `no automatic failover: ${standby.failover_problem}`}</Note>
      <Note>{standby?.last_failover && failedOver(standby.last_failover)}</Note>
    </>
  );
}

const list = (names: string[], href: (name: string) => string) =>
  names.map((name) => (
    <div key={name}>
      <a href={href(name)}>{name}</a>
    </div>
  ));

export function Volumes({ problems }: { problems: Schemas["ProblemView"][] }) {
  const overdue = problems
    .filter(({ problem }) => problem.kind === "backup_overdue")
    .map(({ problem }) => problem.subject);
  return (
    <Page title="Volumes" actions={<Search label="Filter volumes" />}>
      <Await loaded={useGet("/v1/volumes")}>
        {(volumes) => (
          <Table
            label="Volumes"
            rows={volumes}
            id={(volume) => volume.name}
            text={(volume) => [volume.name, ...volume.nodes, ...volume.services].join(" ")}
            empty={<Empty title="No volumes">A named volume of a stack appears here when its first task starts.</Empty>}
            columns={[
              [
                "Name",
                ({ name, moving }) => (
                  <>
                    {name}
                    <Note>{moving && `moves from ${moving.from} to ${moving.to}: ${moving.step}`}</Note>
                  </>
                ),
              ],
              ["Hosts", (volume) => list(volume.nodes, links.host)],
              ["Services", (volume) => list(volume.services, links.service)],
              ["Last backup", (volume) => <Backup volume={volume} isOverdue={overdue.includes(volume.name)} />],
              ["Standby copy", (volume) => <Standby volume={volume} />],
            ]}
          />
        )}
      </Await>
    </Page>
  );
}
