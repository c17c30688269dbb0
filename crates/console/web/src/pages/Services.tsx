import { restart, runJob, scale, start, stop } from "../actions";
import type { Schemas } from "../api/client";
import { useGet } from "../api/live";
import { useRights } from "../api/rights";
import { bytes } from "../format";
import { links, splitKey } from "../router";
import { ActionButton } from "../ui/confirm";
import { Empty, Section } from "../ui/layout";
import { Table } from "../ui/Table";
import { Badge, Facts, labels, Note, type Tone } from "../ui/text";
import { Tasks } from "./Tasks";

type Service = Schemas["ServiceView"];

function state(service: Service): [Tone, string] {
  if (service.removing) return ["neutral", "removing"];
  if (service.stopped) return ["neutral", "stopped"];
  if (service.schedule) return ["neutral", "scheduled"];
  if (service.failed) return ["critical", "failed"];
  if (service.update) return [service.update.startsWith("rolling") ? "busy" : "warning", service.update];
  if (service.converged && !service.job && service.desired && !service.ready) return ["neutral", "completed"];
  if (service.converged) return ["good", service.job ? "complete" : "running"];
  return service.unplaced ? ["warning", "pending"] : ["busy", "not ready"];
}

/** A service with a problem has the colour of its card. */
function State({ service, problems }: { service: Service; problems: Schemas["ProblemView"][] }) {
  const [tone, text] = state(service);
  const own = problems.filter(({ problem }) => problem.service === service.key).map(({ problem }) => problem.severity);
  return <Badge tone={own.includes("critical") ? "critical" : (own[0] ?? tone)}>{text}</Badge>;
}

function Actions({ service: { key, mode, desired, stopped, schedule, removing } }: { service: Service }) {
  if (removing) return null;
  if (stopped) return <ActionButton action={start(key)} />;
  return (
    <>
      {mode === "replicated" && <ActionButton action={scale(key, desired)} />}
      <ActionButton action={schedule ? runJob(key) : restart(key)} />
      <ActionButton action={stop(key)} />
    </>
  );
}

export function RouteLink({ url }: { url: string }) {
  if (!/^https?:\/\/[^*]+$/.test(url)) return <div>{url}</div>;
  return (
    <div>
      <a href={url} target="_blank" rel="noreferrer">
        {url}
      </a>
    </div>
  );
}

function Details({ spec }: { spec: Schemas["ServiceSpec"] }) {
  const { container, resources } = spec;
  return (
    <Facts
      facts={[
        ["Digest", container.image.digest && <code>{container.image.digest}</code>],
        ["Command", container.command && <code>{JSON.stringify(container.command)}</code>],
        ["Memory limit", resources?.memory_limit_bytes && bytes(resources.memory_limit_bytes)],
        ["Labels", labels({ ...container.labels, ...spec.labels })],
      ]}
    />
  );
}

const urlOfRoute = ({ host, path = "/", tls }: Schemas["IngressRoute"]) =>
  `${tls === "none" ? "http" : "https"}://${host}${path}`;

interface Props {
  stack: string;
  /** The name of the only service to show, or empty. */
  selected: string;
  services: Service[];
  tasks: Schemas["TaskView"][];
  problems: Schemas["ProblemView"][];
}

export function Services({ stack, selected, services, tasks, problems }: Props) {
  const may = useRights();
  const specs = useGet("/v1/stacks/{stack}", { path: { stack } }, { every: 30_000 }).data?.spec.services;
  const spec = selected && services.length ? specs?.[selected] : undefined;
  return (
    <>
      {selected && (
        <p class="note">
          Only {selected} is shown. <a href={links.stack(stack)}>Show all services</a>
        </p>
      )}
      <Table
        label="Services"
        rows={services}
        id={(service) => service.key}
        pageParameter="services"
        empty={<Empty title={selected ? `There is no service “${selected}”` : "The stack has no services"} />}
        columns={[
          ["Service", ({ key }) => <a href={links.service(key)}>{splitKey(key)[1]}</a>],
          [
            "State",
            (service) => (
              <>
                <State service={service} problems={problems} />
                <Note>{service.unplaced?.reason ?? service.update_reason}</Note>
              </>
            ),
          ],
          [
            "Ready",
            (service) =>
              service.schedule ? (
                <code>{service.schedule}</code>
              ) : (
                <span class="nowrap">{`${service.job?.completed ?? service.ready} of ${service.desired}`}</span>
              ),
          ],
          ["Image", (service) => <code>{service.image}</code>],
          [
            "Reached at",
            ({ key, ports }) => [
              ...(specs?.[splitKey(key)[1]]?.ingress ?? [])
                .map(urlOfRoute)
                .map((url) => <RouteLink key={url} url={url} />),
              ...ports.map((port) => <div key={port}>{port}</div>),
            ],
          ],
          may("deploy", stack) && ["Actions", (service) => <Actions service={service} />],
        ]}
      />
      {spec && <Details spec={spec} />}
      <Section title="Tasks">
        <Tasks tasks={tasks} />
      </Section>
    </>
  );
}
