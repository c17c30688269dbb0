import { useEffect, useState } from "preact/hooks";
import { type Schemas, urlOf } from "../api/client";
import { useGet } from "../api/live";
import { follow } from "../api/socket";
import { counted, failedOver, moment, taskName, words } from "../format";
import { links, withQuery } from "../router";
import { Empty, Loading, Search } from "../ui/layout";
import { Table } from "../ui/Table";
import { Badge } from "../ui/text";

type Event = Schemas["EventView"];

interface Row {
  id: number;
  time: number;
  subject: string;
  href?: string;
  text: string;
  /** One event cannot tell whether a fault is critical. */
  severity?: "warning";
}

/** As many as a controller keeps. */
const MAX_EVENTS = 4096;

const because = (text: string, reason?: string | null) => (reason ? `${text}: ${reason}` : text);

function describe(event: Event): Omit<Row, "id" | "time"> {
  switch (event.type) {
    case "stack": {
      const { stack, action, failover } = event;
      const text = failover ? `volume ${failover.volume} ${failedOver(failover)}` : `stack ${action}`;
      return { subject: stack, href: links.stack(stack), text, severity: failover ? "warning" : undefined };
    }
    case "service":
      return { subject: event.service, href: links.service(event.service), text: `service ${event.action}` };
    case "update":
      return {
        subject: event.service,
        href: links.service(event.service),
        text: because(`update ${words(event.state)}`, event.reason),
        severity: event.state === "started" || event.state === "completed" ? undefined : "warning",
      };
    case "task": {
      // It may wait for its restart, or run again since its exit.
      const hasCrashed = event.phase === "running" && !event.ready && Boolean(event.exit_code);
      const phase = hasCrashed ? "not ready" : event.phase;
      const state = [phase, event.ready && "ready", event.restarts > 0 && counted(event.restarts, "restart")];
      const text = `${taskName(event)} on ${event.node_name}: ${state.filter(Boolean).join(", ")}`;
      return {
        subject: event.service,
        href: links.service(event.service),
        text: because(text, event.message),
        severity: hasCrashed || ["failed", "rejected", "lost"].includes(phase) ? "warning" : undefined,
      };
    }
    case "node":
      return {
        subject: event.name,
        href: links.host(event.name),
        text: `host ${event.action}`,
        severity: event.action === "down" ? "warning" : undefined,
      };
    case "backup":
      return {
        subject: event.volume,
        href: withQuery("/volumes", { q: event.volume }),
        text: because(`backup ${event.problem ? "failed" : "completed"}`, event.problem),
        severity: event.problem ? "warning" : undefined,
      };
    case "cluster_backup":
      return {
        subject: event.node,
        href: links.host(event.node),
        text: because(`backup of the cluster ${event.problem ? "failed" : "completed"}`, event.problem),
        severity: event.problem ? "warning" : undefined,
      };
    case "secret":
    case "config":
    case "network":
      return { subject: event.name, text: `${event.type} ${event.action}` };
    default:
      return { subject: "", text: "an event of a newer release" };
  }
}

export function Events({ stack }: { stack?: string }) {
  const [[rows, setRows], [error, setError]] = [useState<Row[]>([]), useState<string>()];
  // A stream without events looks like one that waits for a quorum. This read takes as long as the stream needs to begin.
  const hasBegun = useGet("/v1/status", {}, { every: 60_000, live: false }).data !== undefined;
  useEffect(() => {
    let [after, count] = [0, 0];
    const path = () => urlOf("/v1/events", { query: { follow: true, stack, after } });
    const add = (events: Event[]) => {
      after = events.at(-1)?.revision ?? after;
      const added = events.map((event) => ({ id: count++, time: event.time, ...describe(event) }));
      setRows((before) => [...added.toReversed(), ...before].slice(0, MAX_EVENTS));
      setError(undefined);
    };
    return follow(path, add, setError);
  }, [stack]);
  return (
    <>
      <div class="toolbar">
        <Search label="Filter events" />
      </div>
      {error && <p class="banner warning">Reconnecting: {error}</p>}
      <Table
        label="Events"
        rows={rows}
        id={({ id }) => id}
        text={({ subject, text, severity = "" }) => `${subject} ${text} ${severity}`}
        empty={hasBegun ? <Empty title="No events yet" /> : <Loading />}
        columns={[
          ["Time", ({ time }) => <span class="nowrap">{moment(time)}</span>],
          ["Subject", ({ subject, href }) => (href ? <a href={href}>{subject}</a> : subject)],
          [
            "Event",
            ({ text, severity }) => (
              <>
                {severity && <Badge tone={severity}>{severity}</Badge>} {text}
              </>
            ),
          ],
        ]}
      />
    </>
  );
}
