import type { ComponentChildren } from "preact";
import { useMemo, useState } from "preact/hooks";
import type { Schemas } from "../api/client";
import { counted, zone } from "../format";
import { useParameter } from "../router";
import { Empty, Loading, Search, Select } from "../ui/layout";
import { search } from "./buffer";
import { download, useLogs, useSilence } from "./source";
import { pattern, plain } from "./text";
import { Viewer } from "./Viewer";

const MAX_TASKS = 100;
const TAILS: [string, string][] = [
  ["", "Last 1,000 lines of each task"],
  ["10000", "Last 10,000 lines"],
  ["100000", "Last 100,000 lines"],
];
const STREAMS: [string, string][] = [
  ["", "Both streams"],
  ["stdout", "Standard output"],
  ["stderr", "Standard error"],
];
const DEFAULT_CONTEXT = 2;
const CONTEXTS: [string, string][] = [
  ["0", "Only matches"],
  ["", `${DEFAULT_CONTEXT} lines around`],
  ["20", "20 lines around"],
];

interface Props {
  /** Of the downloaded file. */
  name: string;
  /** Changes when the user selects other tasks. */
  selection: string;
  tasks: Schemas["TaskView"][];
  /** Further controls. */
  children: ComponentChildren;
}

export function Logs({ name, selection, tasks, children }: Props) {
  const [[query], [tail, setTail]] = [useParameter("q"), useParameter("tail")];
  const [[stream, setStream], [context, setContext]] = [useParameter("stream"), useParameter("context")];
  const [wrap, setWrap] = useParameter("wrap");
  const [saving, setSaving] = useState<string[] | "running">([]);
  const started = tasks.filter((task) => task.container && task.phase !== "lost");
  const newest = started.toSorted((one, other) => other.created_at - one.created_at).slice(0, MAX_TASKS);
  const { lines, errors } = useLogs(newest, selection, Number.parseInt(tail, 10) || 1000);
  const isSilent = useSilence(newest, lines.length > 0);
  const wanted = useMemo(() => (query ? pattern(query) : undefined), [query]);
  const chosen = useMemo(() => (stream ? lines.filter((line) => line.stream === stream) : lines), [lines, stream]);
  const around = context ? Number.parseInt(context, 10) || 0 : DEFAULT_CONTEXT;
  const found = useMemo(
    () => wanted && search(chosen, (line) => wanted.test(plain(line.text)), around),
    [chosen, wanted, around],
  );
  const shown = found?.lines ?? chosen;
  const whyEmpty = () => {
    if (chosen.length) return `No line contains “${query}”`;
    if (lines.length) return "No line is of this stream";
    return started.length ? "No output yet" : "No container has started";
  };
  const save = () => {
    setSaving("running");
    download(name, started).then(setSaving);
  };
  const omitted =
    started.length > MAX_TASKS ? [`Only the newest ${MAX_TASKS} tasks are shown. Choose a service or a task.`] : [];
  const warnings = [...omitted, ...errors, ...(saving === "running" ? [] : saving)];
  return (
    <>
      <div class="toolbar">
        {children}
        <Select label="Lines" value={tail} options={TAILS} onChange={setTail} />
        <Select label="Stream" value={stream} options={STREAMS} onChange={setStream} />
        <Search label="Search" />
        {query && <Select label="Context" value={context} options={CONTEXTS} onChange={setContext} />}
        <button type="button" aria-pressed={wrap !== ""} onClick={() => setWrap(wrap ? "" : "yes")}>
          Wrap
        </button>
        <button type="button" onClick={save} disabled={saving === "running" || !started.length}>
          {saving === "running" ? "Downloading…" : "Download"}
        </button>
      </div>
      {warnings.length > 0 && (
        <div class="banner warning">
          {warnings.slice(0, 3).map((text) => (
            <div key={text}>{text}</div>
          ))}
          {warnings.length > 3 && `And ${warnings.length - 3} more.`}
        </div>
      )}
      {shown.length ? (
        <Viewer
          key={`${selection} ${tail} ${stream} ${query}`}
          lines={shown}
          search={wanted}
          afterGap={found?.afterGap}
          wraps={wrap !== ""}
        />
      ) : lines.length || isSilent || !started.length ? (
        <Empty title={whyEmpty()}>New lines appear here.</Empty>
      ) : (
        <Loading />
      )}
      <p class="note">
        <span>{`${found ? `${found.matches.toLocaleString("en")} of ` : ""}${counted(chosen.length, "line")}`}</span>.
        Times are in {zone()}. A bar marks standard error.
      </p>
    </>
  );
}
