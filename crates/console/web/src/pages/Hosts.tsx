import { setAvailability } from "../actions";
import type { Schemas } from "../api/client";
import { useGet } from "../api/live";
import { useRights } from "../api/rights";
import { bytes, counted } from "../format";
import { links } from "../router";
import { ActionButton } from "../ui/confirm";
import { Await, Empty, Page, Search, Section } from "../ui/layout";
import { Table } from "../ui/Table";
import { Badge, Facts, labels, Meter, When } from "../ui/text";
import { Tasks } from "./Tasks";
import { Usage } from "./Usage";

type Node = Schemas["NodeView"];

function State({ node }: { node: Node }) {
  return (
    <>
      {node.awaited && node.readiness === "ready" ? (
        <Badge tone="warning">awaited</Badge>
      ) : (
        <Badge tone={node.readiness === "ready" ? "good" : "critical"}>{node.readiness}</Badge>
      )}{" "}
      {node.availability !== "active" && <Badge tone="warning">{node.availability}</Badge>}
    </>
  );
}

function Availability({ node }: { node: Node }) {
  return <ActionButton action={setAvailability(node, node.availability === "active" ? "drain" : "active")} />;
}

const role = (node: Node) => (node.leader ? "controller, leader" : node.role);
const percent = (label: string, share: number) => (
  <Meter label={label} share={share} text={`${Math.round(share * 100)} %`} />
);

export function Hosts() {
  const [nodes, may] = [useGet("/v1/nodes"), useRights()];
  const loads = new Map(
    useGet("/v1/usage/nodes", {}, { every: 15_000, live: false }).data?.map((one) => [one.node, one.load]),
  );
  const meter = (label: string, share: (load: Schemas["HostLoad"], node: Node) => number) => (node: Node) => {
    const load = node.readiness === "ready" && loads.get(node.id);
    return load && percent(`${label} of ${node.name}`, share(load, node) || 0);
  };
  return (
    <Page title="Hosts" actions={<Search label="Filter hosts" />}>
      <Await loaded={nodes}>
        {(rows) => (
          <Table
            label="Hosts"
            rows={rows.toSorted(
              (one, other) =>
                one.readiness.localeCompare(other.readiness) ||
                one.name.localeCompare(other.name, "en", { numeric: true }),
            )}
            id={(node) => node.id}
            text={(node) => [node.name, role(node), node.address, node.readiness, node.availability].join(" ")}
            empty={<Empty title="No hosts" />}
            columns={[
              ["Name", (node) => <a href={links.host(node.name)}>{node.name}</a>],
              ["State", (node) => <State node={node} />],
              ["Role", role],
              ["Tasks", (node) => node.tasks],
              ["CPU", meter("CPU", (load, node) => load.cpu_millis / node.description.cpu_millis)],
              ["Memory", meter("Memory", (load, node) => load.memory_bytes / node.description.memory_bytes)],
              ["Disk", meter("Disk", (load) => (load.disk?.percent ?? 0) / 100)],
              may("admin") && ["Actions", (node) => <Availability node={node} />],
            ]}
          />
        )}
      </Await>
    </Page>
  );
}

function Evictions({ node }: { node: string }) {
  const { data } = useGet("/v1/nodes/{node}/evictions", { path: { node } });
  if (!data) return null;
  if (!data.length) return <p class="banner good">The drain is complete.</p>;
  return (
    <div class="banner warning">
      The drain waits for {counted(data.length, "task")}:
      {data.slice(0, 20).map(({ service, slot, reason }) => {
        const name = "replica" in slot ? `${service}.${slot.replica}` : service;
        return <div key={name}>{`${name} ${reason}`}</div>;
      })}
    </div>
  );
}

function Details({ node }: { node: Node }) {
  const { version, kernel, architecture, cpu_millis, memory_bytes } = node.description;
  const seesAll = useRights()("view");
  return (
    <>
      {node.availability === "drain" && seesAll && <Evictions node={node.id} />}
      <Facts
        facts={[
          ["Role", role(node)],
          ["Address", node.address],
          [node.readiness === "ready" ? "Came up" : "Went down", <When key="since" time={node.readiness_since} />],
          ["Software", `stackd ${version}, Linux ${kernel}, ${architecture}`],
          ["CPUs", `${cpu_millis / 1000}, of which ${node.cpu_reserved_millis / 1000} are reserved`],
          ["Memory", `${bytes(memory_bytes)}, of which ${bytes(node.memory_reserved_bytes)} are reserved`],
          ["Labels", labels(node.labels)],
        ]}
      />
      <Section title="Tasks">
        <Await loaded={useGet("/v1/tasks", { query: { node: node.id } })}>
          {(tasks) => <Tasks tasks={tasks} ofHost />}
        </Await>
      </Section>
      <Section title="Usage of its tasks">
        <Usage node={node.id} />
      </Section>
    </>
  );
}

export function Host({ name }: { name: string }) {
  const [nodes, may] = [useGet("/v1/nodes"), useRights()];
  const node = nodes.data?.find((one) => one.name === name);
  return (
    <Page
      title={name}
      parent={["Hosts", "/hosts"]}
      badge={node && <State node={node} />}
      actions={node && may("admin") && <Availability node={node} />}
    >
      <Await loaded={nodes}>
        {() => (node ? <Details node={node} /> : <Empty title={`There is no host “${name}”`} />)}
      </Await>
    </Page>
  );
}
