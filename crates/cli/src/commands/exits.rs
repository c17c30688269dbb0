//! The last exits of tasks with their last log lines, for `stack inspect`. The controllers store the exits, and the hosts the logs.

use std::cmp::Reverse;

use serde::Serialize;
use stack_api::Client;
use stack_api::bodies::LogQuery;
use stack_api::views::TaskView;
use stack_model::{Exit, Milliseconds, TaskId};

use crate::commands::list::task_name;
use crate::commands::logs::read_lines;
use crate::commands::wait::LAST_LINES;
use crate::request::QUICK;

/// The maximum number of exits shown, each of which needs a request to its host.
const MAX_EXITS: usize = 10;
/// The periods before an exit that are searched for log lines, in order. A log query cannot select the last lines before a time.
const LOOKBACKS: [Milliseconds; 3] = [Milliseconds(2_000), Milliseconds(120_000), Milliseconds(u64::MAX)];

#[derive(Debug, Serialize)]
pub struct ExitDetail {
    task: TaskId,
    name: String,
    node: String,
    #[serde(flatten)]
    exit: Exit,
    /// `None` if its host could not be reached.
    log: Option<Vec<String>>,
}

/// The latest exits of these tasks, newest first.
pub async fn latest<'a>(client: &Client, tasks: impl IntoIterator<Item = &'a TaskView>) -> Vec<ExitDetail> {
    let mut exits: Vec<(&TaskView, &Exit)> =
        tasks.into_iter().flat_map(|task| task.exits.iter().map(move |exit| (task, exit))).collect();
    exits.sort_by_key(|(_, exit)| Reverse(exit.time));
    let details = exits.into_iter().take(MAX_EXITS).map(async |(task, exit)| {
        let log = tokio::time::timeout(QUICK, last_lines(client, task, exit)).await.ok().flatten();
        ExitDetail { task: task.id, name: task_name(task), node: task.node_name.clone(), exit: exit.clone(), log }
    });
    futures::future::join_all(details).await
}

async fn last_lines(client: &Client, task: &TaskView, exit: &Exit) -> Option<Vec<String>> {
    let wanted = usize::try_from(LAST_LINES).ok().filter(|_| task.node_ready)?;
    // The shim logs all output before it takes the time of the exit, which is rounded down to milliseconds.
    let until = Some(exit.time.0.saturating_add(1));
    let mut lines = Vec::new();
    for lookback in LOOKBACKS {
        let since = exit.started_at.max(exit.time - lookback);
        lines =
            read_lines(client, task, &LogQuery { since: Some(since.0), until, ..LogQuery::default() }).await.ok()?;
        if lines.len() >= wanted || since == exit.started_at {
            break;
        }
    }
    let skipped = lines.len().saturating_sub(wanted);
    Some(lines.into_iter().skip(skipped).map(|line| line.line.into_owned()).collect())
}
