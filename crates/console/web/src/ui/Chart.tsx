import { useEffect, useRef } from "preact/hooks";
import Plot from "uplot";
import type { Schemas } from "../api/client";
import { compact, zone } from "../format";
import { useStore } from "../store";
import { colour, isDark } from "../theme";

export interface Mark {
  time: number;
  label: string;
}

export interface ChartProps {
  title: string;
  history: Schemas["UsageHistoryView"];
  series: [label: string, field: keyof Schemas["UsageRates"], colour: string][];
  format(value: number): string;
  /** Ticks are powers of two. */
  binary?: boolean;
  marks: Mark[];
}

const DAY = 86_400_000;
const POWERS_OF_TWO = Array.from({ length: 50 }, (_, power) => 2 ** power);
const HEIGHT = 180;
const FONT = "11px system-ui, sans-serif";

/** An interval without samples is a gap. */
function columns({ history, series }: ChartProps): Plot.AlignedData {
  const step = history.step_seconds * 1000;
  const byTime = new Map(history.points.map((point) => [point.time, point.usage]));
  const times = Array.from(
    { length: Math.floor((history.until - history.since) / step) + 1 },
    (_, index) => history.since + index * step,
  );
  return [times, ...series.map(([, field]) => times.map((time) => byTime.get(time)?.[field] ?? null))];
}

function drawMarks(plot: Plot, marks: Mark[]): void {
  const { ctx, bbox } = plot;
  ctx.save();
  ctx.strokeStyle = ctx.fillStyle = colour("busy");
  ctx.setLineDash([4, 4]);
  [ctx.font, ctx.textAlign, ctx.lineWidth] = [FONT.replace("11", String(11 * devicePixelRatio)), "right", 1];
  let limit = Number.POSITIVE_INFINITY;
  for (const { time, label } of marks.toReversed()) {
    const x = plot.valToPos(time, "x", true);
    if (x < bbox.left) break;
    ctx.beginPath();
    ctx.moveTo(x, bbox.top);
    ctx.lineTo(x, bbox.top + bbox.height);
    ctx.stroke();
    // Of overlapping labels, the newest is drawn.
    if (x < limit) {
      ctx.fillText(label, x, bbox.top - 8 * devicePixelRatio);
      limit = x - ctx.measureText(`${label}  `).width;
    }
  }
  ctx.restore();
}

export function Chart(props: ChartProps) {
  const [element, plot, latest] = [useRef<HTMLDivElement>(null), useRef<Plot>(null), useRef(props)];
  latest.current = props;
  const dark = useStore(isDark);
  useEffect(() => {
    const [parent, { series, format, binary }] = [element.current, latest.current];
    if (!parent) return;
    const axis = {
      stroke: colour("muted"),
      font: FONT,
      grid: { stroke: colour("line"), width: 1 },
      ticks: { show: false },
    };
    const options: Plot.Options = {
      width: parent.clientWidth,
      height: HEIGHT,
      ms: 1,
      padding: [20, 12, 0, 0],
      cursor: { sync: { key: "usage" }, drag: { x: false, y: false }, y: false },
      scales: {
        x: { range: () => [latest.current.history.since, latest.current.history.until] },
        y: { range: (_, __, max) => [0, max > 0 ? max * 1.15 : 1] },
      },
      axes: [
        {
          ...axis,
          size: 26,
          space: 70,
          values: (_, ticks, __, ___, step) => ticks.map(step < DAY ? compact.minute : compact.day),
        },
        { ...axis, size: 64, incrs: binary ? POWERS_OF_TWO : undefined, values: (_, ticks) => ticks.map(format) },
      ],
      series: [
        {
          label: `Time (${zone()})`,
          value: (_, time) => (time == null ? "–" : `${compact.day(time)} ${compact.minute(time)}`),
        },
        ...series.map(
          ([label, , name], index): Plot.Series => ({
            label,
            stroke: colour(name),
            fill: index === 0 ? `${colour(name)}22` : undefined,
            width: index === 0 ? 2 : 1,
            // A point between two gaps has no line.
            points: {
              size: 5,
              fill: colour(name),
              show: false,
              filter: ({ data }, at) =>
                [...(data[at] ?? [])].flatMap((value, i, all) =>
                  value != null && all[i - 1] == null && all[i + 1] == null ? [i] : [],
                ),
            },
            value: (_, value) => (value == null ? "–" : format(value)),
          }),
        ),
      ],
      hooks: { draw: [(drawn) => drawMarks(drawn, latest.current.marks)] },
    };
    const created = new Plot(options, columns(latest.current), parent);
    const observer = new ResizeObserver(() => created.setSize({ width: parent.clientWidth, height: HEIGHT }));
    observer.observe(parent);
    plot.current = created;
    return () => {
      observer.disconnect();
      created.destroy();
    };
  }, [dark]);
  useEffect(() => plot.current?.setData(columns(props)));
  const [, field] = props.series[0] ?? [];
  const last = field && props.history.points.at(-1)?.usage[field];
  return (
    <figure class="card">
      <figcaption>
        <span class="label">{props.title}</span> {last !== undefined && <strong>{props.format(last)}</strong>}
      </figcaption>
      <div ref={element} />
    </figure>
  );
}
