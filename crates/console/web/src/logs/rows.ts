// Pure. Wraps lines by counting characters, so that all rows have one height and the viewer need not measure them.

import type { Line } from "./buffer";
import { type Piece, plain } from "./text";

export const MAX_SHOWN_CHARACTERS = 10_000;
const MIN_COLUMNS = 16;

/** The characters of a row beside the name of its task. `columns` is infinite if lines do not wrap. */
export const widthOf = (line: Line, columns: number): number => Math.max(MIN_COLUMNS, columns - line.task.length);

/** The first row of each line, and then the number of all rows. */
export function rowStarts(lines: Line[], columns: number): Uint32Array {
  const starts = new Uint32Array(lines.length + 1);
  let row = 0;
  lines.forEach((line, index) => {
    const width = widthOf(line, columns);
    const length = line.text.length > width ? plain(line.text.slice(0, MAX_SHOWN_CHARACTERS)).length : 0;
    row += Math.max(1, Math.ceil(length / width));
    starts[index + 1] = row;
  });
  return starts;
}

/** The index of the line that has a row, or the number of lines for a row after the last. */
export function lineAt(starts: Uint32Array, row: number): number {
  let [low, high] = [0, starts.length - 1];
  while (low < high) {
    const middle = (low + high + 1) >> 1;
    if ((starts[middle] ?? 0) <= row) low = middle;
    else high = middle - 1;
  }
  return low;
}

/** A surrogate pair stays in the row where it begins. */
const boundary = (text: string, index: number) => index + Number(/[\udc00-\udfff]/.test(text.charAt(index)));

export function wrapped(all: Piece[], width: number): Piece[][] {
  const rows: Piece[][] = [[]];
  let used = 0;
  for (const piece of all) {
    for (let start = 0; start < piece.text.length;) {
      if (used === width) {
        rows.push([]);
        used = 0;
      }
      const end = Math.min(piece.text.length, start + width - used);
      rows.at(-1)?.push({ ...piece, text: piece.text.slice(boundary(piece.text, start), boundary(piece.text, end)) });
      [used, start] = [used + end - start, end];
    }
  }
  return rows;
}
