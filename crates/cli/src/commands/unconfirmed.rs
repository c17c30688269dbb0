//! Tasks that a command has ended in the state alone. A host that is only partitioned keeps running them.

use std::collections::BTreeSet;

use stack_api::bodies::StatusQuery;
use stack_api::views::{StackStatus, TaskView};
use stack_api::{Client, routes};
use stack_model::{DesiredState, Phase, TaskId};

use crate::output;
use crate::request::QUICK;

/// The tasks of a stack whose host went down before it reported their end.
#[derive(Default)]
pub(super) struct Unconfirmed(Vec<TaskView>);

impl Unconfirmed {
    /// They only serve for a warning, so an error leaves none.
    pub(super) async fn of(client: &Client, stack: &str) -> Self {
        let status =
            client.call(routes::STACK_STATUS, &[stack], Some(&StatusQuery::default()), None::<&()>, QUICK).await;
        status.map(|status: StackStatus| Self::among(&status.tasks)).unwrap_or_default()
    }

    pub(super) fn among(tasks: &[TaskView]) -> Self {
        let mut found = Self::default();
        found.add(tasks);
        found
    }

    pub(super) fn add(&mut self, tasks: &[TaskView]) {
        // A node that has left the cluster has no name.
        let is_down = |task: &&TaskView| !task.node_ready && task.node_name != task.node.to_string();
        let may_run = |task: &&TaskView| task.phase == Phase::Lost || !task.phase.is_terminal();
        self.0.extend(tasks.iter().filter(is_down).filter(may_run).cloned());
    }

    /// Warns about the tasks that a change has ended or is to replace. The state forgets some at once, so `self` is from before it.
    pub(super) async fn warn_after_change(
        mut self,
        client: &Client,
        stack: &str,
        is_meant: impl Fn(&TaskView) -> bool,
    ) {
        let Self(after) = Self::of(client, stack).await;
        let is_wanted =
            |task: &&TaskView| task.current && task.desired == DesiredState::Running && task.phase != Phase::Lost;
        let wanted: BTreeSet<TaskId> = after.iter().filter(is_wanted).map(|task| task.id).collect();
        self.0.extend(after);
        self.warn(|task| is_meant(task) && !wanted.contains(&task.id));
    }

    pub(super) fn warn(&self, is_meant: impl Fn(&TaskView) -> bool) {
        let tasks = self.0.iter().filter(|task| is_meant(task));
        for (node, service) in tasks.map(|task| (&task.node_name, &task.service)).collect::<BTreeSet<_>>() {
            output::warning(&format!(
                "{node} is down and has not confirmed the end of {service}. If it is only cut off, the task runs until it returns"
            ));
        }
    }
}
