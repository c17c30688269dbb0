import type { Schemas } from "./api/client";

let clockOffset = 0;

/** Ages are measured by the cluster's clock, because that of the browser may be wrong. */
export const setClusterTime = (time: number): void => {
  clockOffset = time - Date.now();
};

export const now = (): number => Date.now() + clockOffset;

export function duration(milliseconds: number): string {
  const seconds = Math.max(0, Math.floor(milliseconds / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  return seconds < 172_800 ? `${Math.floor(seconds / 3600)} h` : `${Math.floor(seconds / 86_400)} days`;
}

export const number = (value: number): string =>
  String(value >= 100 ? Math.round(value) : Number(value.toPrecision(2)));

export function bytes(count: number): string {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(count, 1)) / 10));
  return `${number(count / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** In percent of one CPU, as `top` shows it. */
export const cpu = (cpus: number): string => `${number(Math.round(cpus * 1e5) / 1e3)} %`;

export const rate = (perSecond: number): string => `${number(Math.round(perSecond * 1e3) / 1e3)}/s`;

export const counted = (count: number, noun: string): string =>
  `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;

export const words = (name: string): string => name.replaceAll("_", " ");

/** As in `stack ps`: `web.1`, or `web.NODE` for a global service. */
export function taskName(task: Pick<Schemas["TaskView"], "service" | "slot" | "node_name">): string {
  return `${task.service.split("/")[1]}.${"replica" in task.slot ? task.slot.replica : task.node_name}`;
}

/** Quotes what a shell would interpret, because people paste these commands. */
export function command(...parts: (string | number)[]): string {
  const quote = (word: string) => (/^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
  return ["stack", ...parts].map((part) => quote(String(part))).join(" ");
}

const formatter = (options: Intl.DateTimeFormatOptions) =>
  new Intl.DateTimeFormat(undefined, { hourCycle: "h23", ...options }).format;
const DAY = { month: "short", day: "2-digit" } as const;
const MINUTE = { hour: "2-digit", minute: "2-digit" } as const;
const SECOND = { ...DAY, ...MINUTE, second: "2-digit" } as const;

export const moment = formatter({ year: "numeric", ...SECOND, timeZoneName: "short" });

/** For many times in little space. Their page names the `zone` once. */
export const compact = { day: formatter(DAY), minute: formatter(MINUTE), second: formatter(SECOND) };

export const zone = (): string => new Intl.DateTimeFormat().resolvedOptions().timeZone;

export function failedOver({ from, to, time, lost_since }: Schemas["Failover"]): string {
  const loss = lost_since ? `writes after ${moment(lost_since)} may be lost` : "no fsynced write is lost";
  return `failed over from ${from} to ${to} at ${moment(time)}; ${loss}`;
}
