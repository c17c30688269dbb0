// Pure. The lines of several tasks, in the order of their times.

import type { Schemas } from "../api/client";

export interface Line {
  /** Nanoseconds, rounded to the precision of a number. */
  time: number;
  task: string;
  stream: Schemas["LogLine"]["stream"];
  text: string;
}

const MAX_JOINED_CHARACTERS = 1 << 20;

/** Returns a function that turns the records of one task into lines, and joins those that the host has split. */
export function joiner(task: string): (records: Schemas["LogLine"][]) => Line[] {
  const begun = { stdout: "", stderr: "" };
  return (records) =>
    records.flatMap(({ line, partial, stream, time_nanoseconds: time }) => {
      const text = begun[stream] + line;
      begun[stream] = partial && text.length < MAX_JOINED_CHARACTERS ? text : "";
      return begun[stream] ? [] : [{ time, task, stream, text: text.endsWith("\r") ? text.slice(0, -1) : text }];
    });
}

/** The sort is stable, and takes linear time for runs that are sorted already. Keeps the newest `max`. */
export function merged(lines: Line[], added: Line[], max: number): Line[] {
  const all = lines.concat(added).sort((one, other) => one.time - other.time);
  return all.length > max ? all.slice(-max) : all;
}

/** The index of a line, or of the first later one if it is gone. */
export function position(lines: Line[], line: Line): number {
  let [low, high] = [0, lines.length];
  while (low < high) {
    const middle = (low + high) >> 1;
    if ((lines[middle]?.time ?? 0) < line.time) low = middle + 1;
    else high = middle;
  }
  return Math.max(low, lines.indexOf(line, low));
}

export interface Found {
  lines: Line[];
  matches: number;
  /** The lines whose predecessor in their task is left out. */
  afterGap: Set<Line>;
}

/** The lines that match, each with up to `context` earlier and later lines of its own task. */
export function search(all: Line[], isMatch: (line: Line) => boolean, context: number): Found {
  const matches = all.map(isMatch);
  const isNear = (indexes: Iterable<number>) => {
    const [near, left] = [new Uint8Array(all.length), new Map<string, number>()];
    for (const index of indexes) {
      const task = all[index]?.task ?? "";
      const count = matches[index] ? context + 1 : (left.get(task) ?? 0);
      near[index] = Math.min(count, 1);
      left.set(task, Math.max(count - 1, 0));
    }
    return near;
  };
  const [after, before] = [isNear(all.keys()), isNear([...all.keys()].reverse())];
  const [afterGap, skipped] = [new Set<Line>(), new Set<string>()];
  const lines = all.filter((line, index) => {
    const isKept = after[index] || before[index];
    if (!isKept) skipped.add(line.task);
    else if (skipped.delete(line.task) && context > 0) afterGap.add(line);
    return isKept;
  });
  return { lines, matches: matches.filter(Boolean).length, afterGap };
}
