// Reads the logs of tasks.

import { useEffect, useMemo, useState } from "preact/hooks";
import { asApiError, request, type Schemas, urlOf } from "../api/client";
import { follow, jsonLines } from "../api/socket";
import { taskName } from "../format";
import { hasEnded } from "../pages/Tasks";
import { Store, useStore } from "../store";
import { joiner, type Line, merged } from "./buffer";
import { plain } from "./text";

type Task = Schemas["TaskView"];
type LogRecord = Schemas["LogLine"];

const MAX_LINES = 200_000;
const FLUSH_INTERVAL = 120;
const SILENCE_DELAY = 500;

const logPath = (task: string, query: object) => urlOf("/v1/tasks/{task}/logs", { path: { task }, query });

class Reader {
  readonly state = new Store({ lines: [] as Line[], errors: [] as string[] });
  private readonly streams = new Map<string, { task: Task; stop(): void }>();
  private readonly errors = new Map<string, string>();
  private added: Line[] = [];
  private timer?: number;

  constructor(private readonly tail: number) {}

  /** The lines of a task that is gone stay. */
  read(tasks: Task[]): void {
    for (const [id, { stop }] of this.streams) {
      if (tasks.some((task) => task.id === id)) continue;
      stop();
      this.note(id, undefined);
    }
    for (const task of tasks)
      this.streams.set(task.id, { task, stop: this.streams.get(task.id)?.stop ?? this.open(task) });
  }

  close(): void {
    for (const { stop } of this.streams.values()) stop();
    clearTimeout(this.timer);
  }

  /** A stream ends with each exit of the container, and is continued after its last line until the task has ended. */
  private open(first: Task): () => void {
    const [{ id }, join] = [first, joiner(taskName(first))];
    let [last, skipUntil, isFinal, isDone] = [0, 0, false, false];
    const path = () => {
      [isFinal, skipUntil] = [hasEnded(this.streams.get(id)?.task ?? first), last];
      const start = last ? { since: Math.floor(last / 1e6) - 1 } : { tail: this.tail };
      return isDone ? undefined : logPath(id, { follow: !isFinal, ...start });
    };
    const add = (records: LogRecord[]) => {
      last = records.at(-1)?.time_nanoseconds ?? last;
      for (const line of join(records.filter((record) => record.time_nanoseconds > skipUntil))) this.added.push(line);
      this.note(id, undefined);
    };
    return follow(path, add, (error) => {
      isDone = isFinal;
      this.note(id, error && `${taskName(first)} on ${first.node_name}: ${error}`);
    });
  }

  private note(id: string, error: string | undefined): void {
    if (error) this.errors.set(id, error);
    else if (!this.errors.delete(id) && !this.added.length) return;
    // A hidden tab gets few timers, and must not collect lines without a limit.
    if (this.added.length > MAX_LINES) this.flush();
    this.timer ??= window.setTimeout(() => this.flush(), FLUSH_INTERVAL);
  }

  private flush(): void {
    clearTimeout(this.timer);
    this.timer = undefined;
    const lines = merged(this.state.value.lines, this.added.splice(0), MAX_LINES);
    this.state.set({ lines, errors: [...this.errors.values()] });
  }
}

/** Follows the tasks, and also those that appear later. A new `selection` starts again. */
export function useLogs(tasks: Task[], selection: string, tail: number) {
  const reader = useMemo(() => new Reader(tail), [selection, tail]);
  useEffect(() => () => reader.close(), [reader]);
  useEffect(() => reader.read(tasks));
  return useStore(reader.state);
}

/** Reads without following. `lines` gets what has arrived, also after an error. */
export async function readLines(task: Task, query: object, lines: Line[] = []): Promise<Line[]> {
  const [parse, join] = [jsonLines<LogRecord>(), joiner(taskName(task))];
  const body = (await request("get", logPath(task.id, query))).body?.getReader();
  for (let chunk = await body?.read(); chunk?.value; chunk = await body?.read()) {
    for (const line of join(parse(chunk.value))) lines.push(line);
  }
  return lines;
}

/** Whether the tasks are known to have no output. A stream without lines looks like one that has yet to begin. */
export function useSilence(tasks: Task[], hasLines: boolean): boolean {
  const ids = tasks.map(({ id }) => id).join();
  const [silent, setSilent] = useState("");
  useEffect(() => {
    if (hasLines) return;
    const timer = setTimeout(async () => {
      const last = await Promise.all(tasks.map((task) => readLines(task, { tail: 1 }).catch(() => [])));
      if (!last.flat().length) setSilent(ids);
    }, SILENCE_DELAY);
    return () => clearTimeout(timer);
  }, [ids, hasLines]);
  return silent === ids;
}

/** Saves everything that the hosts have. Returns why the logs of some tasks are missing. */
export async function download(name: string, tasks: Task[]): Promise<string[]> {
  const [lines, errors]: [Line[], string[]] = [[], []];
  for (const task of tasks) {
    try {
      await readLines(task, {}, lines);
    } catch (error) {
      errors.push(`The download lacks lines of ${taskName(task)}: ${asApiError(error).message}`);
    }
  }
  const text = merged([], lines, Number.POSITIVE_INFINITY).map(
    (line) => `${new Date(line.time / 1e6).toISOString()} ${line.task} | ${plain(line.text)}\n`,
  );
  const link = Object.assign(document.createElement("a"), {
    href: URL.createObjectURL(new Blob(text)),
    download: `${name}.log`,
  });
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), 60_000);
  return errors;
}
