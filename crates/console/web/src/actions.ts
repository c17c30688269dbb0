// The changes that the console can make.

import { ApiError, get, type Schemas, send } from "./api/client";
import { command } from "./format";
import type { Action } from "./ui/confirm";

const HOUR = 3_600_000;

const withWarnings = (message: string) => (written: Schemas["WrittenWithWarnings"]) =>
  [message, ...(written.data_warnings ?? []), ...(written.warnings ?? [])].join(". Warning: ");

export const restart = (key: string): Action => ({
  verb: "Restart",
  subject: key,
  explanation: "Its tasks are replaced by identical ones, as in a rolling update.",
  destructive: true,
  command: () => command("restart", key),
  run: () => send("post", "/v1/restart", { body: { services: [key] } }).then(withWarnings(`${key} is restarting`)),
});

export const scale = (key: string, replicas: number): Action => ({
  verb: "Scale",
  subject: key,
  explanation: "The number lasts until the next deploy.",
  input: { label: "Replicas", initial: replicas, min: 0 },
  command: (count) => command("scale", `${key}=${count}`),
  run: (count) =>
    send("post", "/v1/scale", { body: { replicas: { [key]: count } } }).then(
      withWarnings(`${key} is scaling to ${count}`),
    ),
});

export const stop = (key: string): Action => ({
  verb: "Stop",
  subject: key,
  explanation: "It has no tasks until it is started or deployed. Its volumes keep their data.",
  destructive: true,
  command: () => command("stop", key),
  run: () => send("post", "/v1/stop", { body: { services: [key] } }).then(withWarnings(`${key} is stopping`)),
});

export const start = (key: string): Action => ({
  verb: "Start",
  subject: key,
  explanation: "It gets the replicas that it had.",
  command: () => command("start", key),
  run: () => send("post", "/v1/start", { body: { services: [key] } }).then(() => `${key} is starting`),
});

export const runJob = (key: string): Action => ({
  verb: "Run",
  subject: key,
  explanation: "It runs now, in addition to its schedule.",
  command: () => command("job", "run", key),
  run: () => send("post", "/v1/jobs/run", { body: { service: key } }).then(() => `${key} has started`),
});

/** `seen` is the revision of the stack that the user has in front of them. */
export const rollback = (stack: string, seen: number, to?: number): Action => ({
  verb: "Roll back",
  subject: to === undefined ? stack : `${stack} to ${to}`,
  explanation: `All services return to ${to === undefined ? "the last release that succeeded before this one" : `version ${to}`}. Jobs are not run again, and volumes keep their data.`,
  destructive: true,
  command: () => command("rollback", stack, ...(to === undefined ? [] : ["--to", to])),
  async run() {
    if ((await get("/v1/stacks/{stack}", { path: { stack } })).stack.revision !== seen) {
      throw new ApiError("conflict", "somebody has changed the stack meanwhile", "Cancel, and look at it again.");
    }
    const response = await send("post", "/v1/stacks/{stack}/rollback", { path: { stack }, body: { to } });
    return response.changed
      ? `${stack} is rolling back to ${response.to}`
      : `${stack} already has version ${response.to}`;
  },
});

const ROLLOUT: Record<Schemas["RolloutAction"], [verb: string, explanation: string, result: string]> = {
  pause: ["Pause", "No further tasks are replaced until it is resumed.", "is paused"],
  resume: ["Resume", "The remaining tasks are replaced.", "continues"],
  promote: ["Promote", "The canaries are accepted, and the remaining tasks are replaced.", "is promoted"],
  abort: ["Abort", "The stack returns to its last successful release.", "is being rolled back"],
};

export function rollout(stack: string, release: number, action: Schemas["RolloutAction"]): Action {
  const [[verb, explanation, result], subject] = [ROLLOUT[action], `release ${release} of ${stack}`];
  return {
    verb,
    subject,
    explanation,
    destructive: action === "abort",
    command: () => command("rollout", action, stack, "--release", release),
    run: () =>
      send("post", "/v1/stacks/{stack}/rollout", { path: { stack }, body: { action, release } }).then(
        () => `${subject} ${result}`,
      ),
  };
}

export function setAvailability({ id, name }: Schemas["NodeView"], availability: "drain" | "active"): Action {
  const drains = availability === "drain";
  return {
    verb: drains ? "Drain" : "Activate",
    subject: name,
    explanation: drains
      ? "Its tasks move to other hosts, and it gets no new ones. Tasks stay with volumes that only this host has."
      : "It gets new tasks again. Running ones stay where they are.",
    destructive: drains,
    command: () => command("node", drains ? "drain" : "activate", name),
    run: () =>
      send("patch", "/v1/nodes/{node}", { path: { node: id }, body: { availability } }).then(
        () => `${name} is ${drains ? "draining" : "active"}`,
      ),
  };
}

export const renew = (host: string): Action => ({
  verb: "Renew",
  subject: host,
  explanation: "A certificate is ordered now. CAs limit the number of orders.",
  command: () => command("ingress", "renew", host),
  run: () =>
    send("post", "/v1/ingress/renew/{host}", { path: { host } }).then(
      () => `A certificate for ${host} is being ordered`,
    ),
});

export const silence = ({ subject, kind }: Schemas["Problem"]): Action => ({
  verb: "Silence",
  subject,
  explanation: "No message about this problem is sent during that time, except that it is resolved.",
  input: { label: "Hours", initial: 1, min: 1 },
  command: (hours) => command("alert", "silence", subject, "--kind", kind, "--for", `${hours}h`),
  run: (hours) =>
    send("post", "/v1/alerts/silences", { body: { subject, kind, duration: hours * HOUR } }).then(
      () => `${subject} is silenced`,
    ),
});

export const unsilence = (id: number): Action => ({
  verb: "End",
  subject: `silence ${id}`,
  explanation: "The problems that it hides are sent now.",
  command: () => command("alert", "unsilence", id),
  run: () =>
    send("delete", "/v1/alerts/silences/{id}", { path: { id: String(id) } }).then(() => "The silence has ended"),
});

export const testReceiver = (name: string): Action => ({
  verb: "Test",
  subject: name,
  explanation: "It gets a test message.",
  command: () => command("alert", "test", name),
  run: () =>
    send("post", "/v1/alerts/receivers/{name}/test", { path: { name } }).then(() => `${name} has got the message`),
});
