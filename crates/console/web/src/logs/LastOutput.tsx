// What a service printed before its latest failure.

import { useEffect, useState } from "preact/hooks";
import type { Schemas } from "../api/client";
import { useGet } from "../api/live";
import { taskName } from "../format";
import { splitKey } from "../router";
import type { Line } from "./buffer";
import { readLines } from "./source";
import { pieces } from "./text";

const LINES = 5;
const MAX_CHARACTERS = 300;

const failedAt = (task: Schemas["TaskView"]) =>
  task.phase === "failed" ? task.since : (task.exits?.at(-1)?.time ?? 0);

function excerpt({ text }: Line): string {
  const shown = pieces(text.slice(0, MAX_CHARACTERS)).map((piece) => piece.text);
  return shown.join("") + (text.length > MAX_CHARACTERS ? "…" : "");
}

export function LastOutput({ service: key }: { service: string }) {
  const [stack, service] = splitKey(key);
  const tasks = useGet("/v1/tasks", { query: { stack, service } }, { every: 10_000, live: false }).data ?? [];
  const failed = tasks.filter((one) => one.container && one.node_ready && failedAt(one));
  const [task] = failed.toSorted((one, other) => failedAt(other) - failedAt(one));
  const [lines, setLines] = useState<Line[]>([]);
  useEffect(() => {
    let isActive = true;
    // The page of logs reports errors.
    if (task)
      readLines(task, { tail: LINES }).then(
        (read) => isActive && setLines(read),
        () => isActive && setLines([]),
      );
    return () => {
      isActive = false;
    };
  }, [task?.id, task && failedAt(task)]);
  if (!task || !lines.length) return null;
  return (
    <div>
      <div class="note">The last output of {taskName(task)}</div>
      <pre>{lines.map(excerpt).join("\n")}</pre>
    </div>
  );
}
