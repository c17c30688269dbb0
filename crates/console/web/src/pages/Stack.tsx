// One stack. The parameter `service` narrows each of its tabs.

import { rollback } from "../actions";
import type { Schemas } from "../api/client";
import { useGet } from "../api/live";
import { useRights } from "../api/rights";
import { taskName } from "../format";
import { Logs } from "../logs/Logs";
import { changed, links, navigate, splitKey, useParameter } from "../router";
import { ActionButton } from "../ui/confirm";
import { Await, Empty, Page, Select } from "../ui/layout";
import { lazy } from "../ui/lazy";
import { Events } from "./Events";
import { History } from "./History";
import { ProblemCards } from "./Problem";
import { ReleaseCard } from "./Release";
import { Services } from "./Services";
import { problemsOf, StackState } from "./Stacks";
import { Usage } from "./Usage";

const Terminal = lazy(() => import("./Terminal").then((module) => module.Terminal));

const TABS = {
  "": "Services",
  logs: "Logs",
  terminal: "Terminal",
  usage: "Usage",
  history: "History",
  events: "Events",
};

interface Props {
  name: string;
  tab: string;
  problems: Schemas["ProblemView"][];
}

function Content({ name, tab, problems, status }: Props & { status: Schemas["StackStatus"] }) {
  const [[service], [task, setTask], may] = [useParameter("service"), useParameter("task"), useRights()];
  const isSelected = (key: string) => !service || splitKey(key)[1] === service;
  const tasks = status.tasks.filter((one) => isSelected(one.service));
  const release = status.releases?.at(-1);
  const own = problemsOf(name, problems).filter(({ problem }) => !problem.service || isSelected(problem.service));
  const names = status.services.map(({ key }): [string, string] => [splitKey(key)[1], splitKey(key)[1]]);
  const services = (
    <Select
      label="Service"
      value={service}
      options={[["", "All services"], ...names]}
      onChange={(value) => navigate(changed({ service: value, task: "" }), true)}
    />
  );
  const choose = (first: string, among: Schemas["TaskView"][]) => {
    const options = among.map((one): [string, string] => [
      one.id,
      `${taskName(one)} on ${one.node_name} (${one.phase})`,
    ]);
    return <Select label="Task" value={task} options={[["", first], ...options]} onChange={setTask} />;
  };
  switch (tab) {
    case "":
      return (
        <>
          {(own.length > 0 || release?.outcome === "in_progress") && <h2 class="hidden">State</h2>}
          <ProblemCards views={own} />
          {release?.outcome === "in_progress" && (
            <ReleaseCard
              stack={name}
              release={release}
              services={status.services}
              href={links.stack(name, "history")}
            />
          )}
          <Services
            stack={name}
            selected={service}
            services={status.services.filter(({ key }) => isSelected(key))}
            tasks={tasks}
            problems={own}
          />
        </>
      );
    case "logs":
      return (
        <Logs
          name={service ? `${name}-${service}` : name}
          selection={`${service} ${task}`}
          tasks={tasks.filter(({ id }) => !task || id === task)}
        >
          {services}
          {choose("All tasks", tasks)}
        </Logs>
      );
    case "terminal":
      if (!may("exec", name)) {
        return (
          <Empty title="Access denied">{`A terminal needs the right \`exec\` on ${name}. An admin grants it with \`stack user grant\`.`}</Empty>
        );
      }
      return (
        <>
          <div class="toolbar">
            {choose(
              "Choose a task",
              tasks.filter((one) => (one.phase === "running" && one.node_ready) || one.id === task),
            )}
          </div>
          {task ? <Terminal key={task} task={task} /> : <Empty title="Choose a task to open a shell in it" />}
        </>
      );
    case "usage":
      return (
        <Usage stack={name} service={service} releases={status.releases}>
          {services}
        </Usage>
      );
    case "history":
      return <History stack={name} />;
    case "events":
      return <Events stack={name} />;
    default:
      return <Empty title="There is no such page" />;
  }
}

export function Stack(props: Props) {
  const { name, tab, problems } = props;
  const [[service], may] = [useParameter("service"), useRights()];
  const loaded = useGet("/v1/stacks/{stack}/status", { path: { stack: name } }, { every: 2000 });
  const { stack, releases = [] } = loaded.data ?? {};
  const hasFailed = releases.at(-1)?.outcome === "failed";
  return (
    <Page
      title={name}
      parent={["Stacks", "/stacks"]}
      badge={stack && <StackState stack={stack} problems={problems} />}
      actions={
        stack &&
        releases.length > 1 &&
        may("deploy", name) && <ActionButton action={rollback(name, stack.revision)} primary={hasFailed} />
      }
    >
      {stack?.lock && (
        <p class="banner warning">{`Locked by ${stack.lock.by ?? "an operator"}: ${stack.lock.reason}`}</p>
      )}
      <nav class="tabs" aria-label="Views of the stack">
        {Object.entries(TABS).map(([path, text]) => (
          <a key={path} href={links.stack(name, path, { service })} aria-current={path === tab ? "page" : undefined}>
            {text}
          </a>
        ))}
      </nav>
      <Await loaded={loaded}>
        {(status) =>
          status.stack ? (
            <Content {...props} status={status} />
          ) : (
            <Empty title={`There is no stack “${name}”`}>It may have been removed.</Empty>
          )
        }
      </Await>
    </Page>
  );
}
