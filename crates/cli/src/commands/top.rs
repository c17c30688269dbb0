//! `stack top`: current and last-hour resource usage of services, tasks and nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;
use std::time::Duration;

use serde::Serialize;
use stack_api::tasks::usage::{Load, NodeUsage};
use stack_api::{Client, routes};
use stack_model::TaskId;

use crate::arguments::{By, TopArguments};
use crate::commands::list::task_name;
use crate::commands::names::NameResolver;
use crate::failure::{ExitCode, Failure};
use crate::output::{self, Format};
use crate::request::{QUICK, Session};

/// The hosts' sampling interval.
const PERIOD: Duration = Duration::from_secs(5);

#[derive(Debug, Default, PartialEq, Eq, Serialize)]
struct Row {
    name: String,
    tasks: usize,
    #[serde(flatten)]
    now: Load,
    /// The peak per-minute usage in the last hour.
    hour: Load,
    /// For a node: its total CPU in millicores.
    cpu_total_millis: Option<u64>,
    /// A task's memory limit, or a node's total memory.
    memory_total_bytes: Option<u64>,
    /// For a node: CPU usage of the whole host, including non-task processes, in millicores.
    host_cpu_millis: Option<u64>,
    /// For a node: memory usage of the whole host in bytes.
    host_memory_bytes: Option<u64>,
    /// Per-minute usage for the last hour, oldest first.
    minutes: Vec<Load>,
}

impl Row {
    /// Adds a task's usage. The per-minute series are aligned at their newest entry.
    fn add(&mut self, now: Load, minutes: &[Load]) {
        self.tasks += 1;
        self.now = self.now.plus(now);
        if self.minutes.len() < minutes.len() {
            let missing = minutes.len() - self.minutes.len();
            self.minutes.splice(0..0, std::iter::repeat_n(Load::default(), missing));
        }
        let offset = self.minutes.len() - minutes.len();
        for (sum, minute) in self.minutes[offset..].iter_mut().zip(minutes) {
            *sum = sum.plus(*minute);
        }
    }

    fn finish(&mut self) {
        let max = |of: fn(&Load) -> u64| self.minutes.iter().chain([&self.now]).map(of).max().unwrap_or(0);
        self.hour = Load {
            cpu_millis: max(|load| load.cpu_millis),
            memory_bytes: max(|load| load.memory_bytes),
            received_bytes: max(|load| load.received_bytes),
            sent_bytes: max(|load| load.sent_bytes),
            read_bytes: max(|load| load.read_bytes),
            written_bytes: max(|load| load.written_bytes),
        };
    }
}

/// Pure. Builds the rows, busiest first. `names` lists the tasks to show.
fn rows(nodes: &[NodeUsage], by: By, names: &BTreeMap<TaskId, String>) -> Vec<Row> {
    let mut rows: BTreeMap<String, Row> = BTreeMap::new();
    for node in nodes {
        let Some(usage) = &node.usage else { continue };
        for task in usage.tasks.iter().filter(|task| names.contains_key(&task.task)) {
            let name = match by {
                By::Service => task.service.to_string(),
                By::Task => names.get(&task.task).cloned().unwrap_or_default(),
                By::Node => node.name.clone(),
            };
            let row = rows.entry(name).or_default();
            row.add(task.now, &task.minutes);
            if by == By::Task {
                row.memory_total_bytes = task.memory_limit_bytes;
            }
        }
        if by == By::Node {
            let row = rows.entry(node.name.clone()).or_default();
            row.cpu_total_millis = Some(u64::from(usage.processors) * 1000);
            row.memory_total_bytes = Some(usage.memory_total_bytes);
            row.host_cpu_millis = Some(usage.cpu_millis);
            row.host_memory_bytes = Some(usage.memory_bytes);
        }
    }
    let named = |(name, row): (String, Row)| Row { name, ..row };
    let mut rows: Vec<Row> = rows.into_iter().map(named).collect();
    rows.iter_mut().for_each(Row::finish);
    rows.sort_by_key(|row| std::cmp::Reverse((row.now.cpu_millis, row.now.memory_bytes)));
    rows
}

fn cells(row: &Row) -> Vec<String> {
    let percent = |millis: u64| format!("{}.{}%", millis / 10, millis % 10);
    let with_total = |text: String, total: Option<String>| match total {
        Some(total) => format!("{text} of {total}"),
        None => text,
    };
    let speed = |bytes: u64| format!("{}/s", output::bytes(bytes));
    vec![
        row.name.clone(),
        row.tasks.to_string(),
        with_total(percent(row.now.cpu_millis), row.cpu_total_millis.map(|millis| format!("{}%", millis / 10))),
        percent(row.hour.cpu_millis),
        with_total(output::bytes(row.now.memory_bytes), row.memory_total_bytes.map(output::bytes)),
        output::bytes(row.hour.memory_bytes),
        speed(row.now.received_bytes),
        speed(row.now.sent_bytes),
        speed(row.now.read_bytes),
        speed(row.now.written_bytes),
    ]
}

const HEADER: [&str; 10] =
    ["NAME", "TASKS", "CPU", "CPU 1H", "MEMORY", "MEMORY 1H", "RECEIVED", "SENT", "READ", "WRITTEN"];

async fn fetch_rows(client: &Client, arguments: &TopArguments) -> Result<(Vec<Row>, BTreeSet<String>), Failure> {
    let known = NameResolver::of(client).await?;
    let meant = arguments.name.as_deref().map(|name| known.find(name)).transpose()?;
    let names =
        known.tasks_of(meant.as_ref()).map(|task| (task.id, format!("{}/{}", task.service.stack, task_name(task))));
    let nodes: Vec<NodeUsage> = client.invoke(routes::USAGE, &[], QUICK).await?;
    let silent = nodes.iter().filter_map(|node| Some(format!("{} is skipped: {}", node.name, node.problem.as_ref()?)));
    Ok((rows(&nodes, arguments.by, &names.collect()), silent.collect()))
}

pub async fn top(session: &Session, arguments: TopArguments) -> Result<ExitCode, Failure> {
    let client = session.reader()?;
    let repeats = !arguments.no_stream && arguments.format == Format::Table && std::io::stdout().is_terminal();
    let mut reported = BTreeSet::new();
    loop {
        let (rows, silent) = fetch_rows(&client, &arguments).await?;
        if repeats {
            // Move the cursor home and clear the screen.
            output::data("\x1b[H\x1b[2J\x1b[3J");
        }
        for note in silent.iter().filter(|note| repeats || !reported.contains(*note)) {
            output::progress(note);
        }
        reported = silent;
        output::listing(arguments.format, &rows, &HEADER, cells)?;
        if !repeats {
            return Ok(ExitCode::Done);
        }
        tokio::time::sleep(PERIOD).await;
    }
}

#[cfg(test)]
mod tests {
    use stack_api::tasks::usage::{HostUsage, TaskUsage};
    use stack_model::NodeId;

    use super::*;

    #[test]
    fn tasks_add_up_to_services_and_nodes() {
        let load = |cpu_millis| Load { cpu_millis, ..Load::default() };
        let task = |number, service: &str, now, minutes: &[u64]| TaskUsage {
            task: TaskId::from_bits(number),
            service: service.parse().unwrap(),
            now: load(now),
            memory_limit_bytes: None,
            minutes: minutes.iter().copied().map(load).collect(),
        };
        let node = |number, tasks| NodeUsage {
            node: NodeId::from_bits(number),
            name: format!("node{number}"),
            usage: Some(HostUsage { processors: 2, tasks, ..HostUsage::default() }),
            problem: None,
        };
        let nodes = [
            node(1, vec![task(1, "shop/web", 100, &[500, 50]), task(2, "shop/db", 10, &[])]),
            node(2, vec![task(3, "shop/web", 200, &[60]), task(4, "blog/web", 999, &[])]),
        ];
        let names = (1..=3).map(|number| (TaskId::from_bits(number), format!("t{number}"))).collect();
        let shown = |by| -> Vec<(String, usize, u64, u64)> {
            let rows = rows(&nodes, by, &names);
            rows.into_iter().map(|row| (row.name, row.tasks, row.now.cpu_millis, row.hour.cpu_millis)).collect()
        };
        assert_eq!(shown(By::Service), [("shop/web".to_owned(), 2, 300, 500), ("shop/db".to_owned(), 1, 10, 10)]);
        assert_eq!(shown(By::Node), [("node2".to_owned(), 1, 200, 200), ("node1".to_owned(), 2, 110, 500)]);
        assert_eq!(shown(By::Task)[0], ("t3".to_owned(), 1, 200, 200));
    }
}
