import assert from "node:assert/strict";
import { test } from "node:test";
import { bytes, command, duration } from "../src/format";
import { joiner, type Line, merged, position, search } from "../src/logs/buffer";
import { lineAt, rowStarts, wrapped } from "../src/logs/rows";
import { highlighted, pattern, pieces, plain } from "../src/logs/text";

const line = (time: number, text: string, task = ""): Line => ({ time, task, stream: "stdout", text });

test("colours become classes, and all other control sequences are dropped or shown", () => {
  const line = "\x1b[1;31merror\x1b[0m \x1b[38;5;31mx\x1b[2K\x1b]8;;http://a.test\x07 1%\r2%\u202e";
  assert.deepEqual(pieces(line)[0], { text: "error", style: "ansi-1 bold" });
  assert.deepEqual(pieces(line)[2], { text: "x", style: "" });
  assert.equal(
    pieces(line)
      .map(({ text }) => text)
      .join(""),
    "error x 1%␍2%\ufffd",
  );
  assert.equal(plain("\x1b[32mok\x1b[m\x1b"), "ok");
});

test("a search is text, not a pattern", () => {
  const matches = highlighted(pieces("a.(B) axb a.(b)"), pattern("a.(b)")).filter(({ isMatch }) => isMatch);
  assert.deepEqual(
    matches.map(({ text }) => text),
    ["a.(B)", "a.(b)"],
  );
});

test("split lines are joined for each stream", () => {
  const record = (line: string, stream: "stdout" | "stderr", partial: boolean) => ({
    task: "",
    time_nanoseconds: 1,
    line,
    stream,
    partial,
  });
  const join = joiner("web.1");
  const lines = [
    ...join([record("a", "stdout", true), record("b\r", "stderr", false)]),
    ...join([record("c", "stdout", false)]),
  ];
  assert.deepEqual(
    lines.map(({ text }) => text),
    ["b", "ac"],
  );
});

test("a line keeps its order and is found again after a merge", () => {
  const [first, second] = [line(2, "b"), line(2, "c")];
  const lines = merged([line(0, "-"), first, second], [line(3, "d"), line(1, "a")], 4);
  assert.equal(lines.map(({ text }) => text).join(""), "abcd");
  assert.deepEqual(
    [second, line(0, "-")].map((one) => position(lines, one)),
    [2, 0],
  );
});

test("the context of a match is from its own task", () => {
  const all = [..."a1b2c3X4d5e6"].map((text, time) => line(time, text, /\d/.test(text) ? "db" : "web"));
  const found = search(all, ({ text }) => text === "X", 1);
  assert.deepEqual([found.lines.map(({ text }) => text).join(""), found.matches], ["cXd", 1]);
  assert.deepEqual([...found.afterGap], [all[4]]);
  assert.deepEqual(search(all, ({ text }) => text === "X", 0).lines, [all[6]]);
});

test("a wrapped line has the rows that were counted for it, and all its text", () => {
  const texts = [
    "",
    "x".repeat(20),
    `\x1b[31m${"x".repeat(20)}\x1b[0m`,
    `${"x".repeat(19)}😀 and \x1b[1mmore`.repeat(3),
  ];
  const starts = rowStarts(
    texts.map((text) => line(0, text)),
    20,
  );
  assert.deepEqual([...starts], [0, 1, 2, 3, 8]);
  assert.deepEqual(
    [-1, 2, 3, 7, 8].map((row) => lineAt(starts, row)),
    [0, 2, 3, 3, 4],
  );
  texts.forEach((text, index) => {
    const rows = wrapped(pieces(text), 20).map((row) => row.map((piece) => piece.text).join(""));
    assert.equal(rows.length, (starts[index + 1] ?? 0) - (starts[index] ?? 0));
    assert.equal(rows.join(""), plain(text));
    assert.ok(rows.every((row) => !/\p{Surrogate}/u.test(row)));
  });
});

test("commands can be pasted into a shell", () => {
  assert.equal(command("alert", "silence", "*.a.test", "it's; rm"), "stack alert silence '*.a.test' 'it'\\''s; rm'");
  assert.deepEqual(
    [bytes(0), bytes(1536), bytes(2 ** 31), duration(-5), duration(7_200_000)],
    ["0 B", "1.5 KiB", "2 GiB", "0 s", "2 h"],
  );
});
