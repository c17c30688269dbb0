// Draws only the visible lines, and follows new ones until the reader scrolls up.

import { useEffect, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
import { compact } from "../format";
import { type Line, position } from "./buffer";
import { lineAt, MAX_SHOWN_CHARACTERS, rowStarts, widthOf, wrapped } from "./rows";
import { highlighted, pieces } from "./text";

/** As in the style sheet. */
const ROW_HEIGHT = 20;
const PADDING = 12;
const OVERSCAN = 15;
const RULER = "0".repeat(10);

function Rows({
  line,
  search,
  columns,
  afterGap,
}: {
  line: Line;
  search?: RegExp;
  columns: number;
  afterGap?: boolean;
}) {
  const all = pieces(line.text.slice(0, MAX_SHOWN_CHARACTERS));
  const rows = wrapped(search ? highlighted(all, search) : all, widthOf(line, columns));
  return (
    <div
      class={`${line.stream}${afterGap ? " after-gap" : ""}`}
      title={line.stream === "stderr" ? "standard error" : undefined}
    >
      {rows.map((row, number) => (
        <div key={number} class="line">
          <span class="time">{compact.second(line.time / 1e6)} </span>
          <span class="task">{line.task} </span>
          {row.map(({ text, style, isMatch }, index) =>
            isMatch ? (
              <mark key={index}>{text}</mark>
            ) : (
              <span key={index} class={style}>
                {text}
              </span>
            ),
          )}
          {number === rows.length - 1 && line.text.length > MAX_SHOWN_CHARACTERS && (
            <span class="note"> … the download has the rest</span>
          )}
        </div>
      ))}
    </div>
  );
}

interface Props {
  lines: Line[];
  search?: RegExp;
  afterGap?: Set<Line>;
  wraps: boolean;
}

export function Viewer({ lines, search, afterGap, wraps }: Props) {
  const [element, ruler] = [useRef<HTMLDivElement>(null), useRef<HTMLSpanElement>(null)];
  const [[top, setTop], [height, setHeight], [fitting, setFitting]] = [
    useState(0),
    useState(innerHeight),
    useState(80),
  ];
  const [follows, setFollows] = useState(true);
  const columns = wraps ? fitting : Number.POSITIVE_INFINITY;
  const starts = useMemo(() => rowStarts(lines, columns), [lines, columns]);
  const drawn = useRef({ lines, starts, top: 0 });
  useEffect(() => {
    const observer = new ResizeObserver(([entry]) => {
      if (!entry || !ruler.current) return;
      const character = ruler.current.getBoundingClientRect().width / RULER.length;
      setHeight(entry.contentRect.height);
      setFitting(Math.floor((entry.contentRect.width - ruler.current.offsetLeft - PADDING) / character));
    });
    if (element.current) observer.observe(element.current);
    return () => observer.disconnect();
  }, []);
  // Keeps the reader's line in place when lines before it come or go.
  useLayoutEffect(() => {
    const [box, before] = [element.current, drawn.current];
    if (!box) return;
    const index = lineAt(before.starts, Math.floor(before.top / ROW_HEIGHT));
    const anchor = before.lines[index];
    const shift = anchor ? (starts[position(lines, anchor)] ?? 0) - (before.starts[index] ?? 0) : 0;
    // The event of a scroll can come after this.
    const hasLeft = box.scrollTop < before.top && box.scrollTop + box.clientHeight < box.scrollHeight - ROW_HEIGHT;
    if (follows && !hasLeft) box.scrollTop = box.scrollHeight;
    // Fewer rows may have cut the position short already.
    else if (shift) box.scrollTop = (lines === before.lines ? before.top : box.scrollTop) + shift * ROW_HEIGHT;
    if (hasLeft) setFollows(false);
    drawn.current = { lines, starts, top: box.scrollTop };
    setTop(box.scrollTop);
  }, [starts, follows, height]);
  const onScroll = () => {
    const box = element.current;
    if (!box || box.scrollTop === drawn.current.top) return;
    setFollows(box.scrollTop + box.clientHeight >= box.scrollHeight - 2);
    drawn.current.top = box.scrollTop;
    setTop(box.scrollTop);
  };
  const first = lineAt(starts, Math.floor(top / ROW_HEIGHT) - OVERSCAN);
  const shown = lines.slice(first, lineAt(starts, Math.ceil((top + height) / ROW_HEIGHT) + OVERSCAN) + 1);
  const offset = (index: number) => `${(starts[index] ?? 0) * ROW_HEIGHT}px`;
  return (
    <div class="viewer">
      <div class="line ruler" aria-hidden="true">
        <span class="time">{compact.second((lines[0]?.time ?? 0) / 1e6)} </span>
        <span class="task"> </span>
        <span ref={ruler}>{RULER}</span>
      </div>
      <div
        ref={element}
        class="lines"
        role="log"
        aria-live="off"
        aria-label="Log lines"
        // biome-ignore lint/a11y/noNoninteractiveTabindex: the keyboard scrolls it
        tabIndex={0}
        onScroll={onScroll}
      >
        <div style={{ height: offset(lines.length), paddingTop: offset(first) }}>
          {shown.map((line, index) => (
            <Rows key={first + index} line={line} search={search} columns={columns} afterGap={afterGap?.has(line)} />
          ))}
        </div>
      </div>
      {!follows && (
        <button type="button" class="primary" onClick={() => setFollows(true)}>
          Follow
        </button>
      )}
    </div>
  );
}
