//! Tasks that a command has ended in the state alone. A host that is only partitioned keeps running them.

use std::collections::{BTreeMap, BTreeSet};

use stack_api::bodies::StatusQuery;
use stack_api::views::{NodeView, StackStatus, TaskView};
use stack_api::{Client, routes};
use stack_model::{DesiredState, Phase, Readiness, ServiceKey, TaskId};

use crate::lookup;
use crate::output;
use crate::request::QUICK;

/// The last views of the tasks of a stack, to find those whose host went down before it reported their end.
#[derive(Default)]
pub(super) struct Unconfirmed(BTreeMap<TaskId, TaskView>);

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

    /// Later views of a task replace earlier ones.
    pub(super) fn add(&mut self, tasks: &[TaskView]) {
        self.0.extend(tasks.iter().map(|task| (task.id, task.clone())));
    }

    /// Warns about the tasks that a change has ended or is to replace. The state forgets some at once, so `self` is from before it.
    pub(super) async fn warn_after_change(
        mut self,
        client: &Client,
        stack: &str,
        is_meant: impl Fn(&TaskView) -> bool,
    ) {
        let after = Self::of(client, stack).await;
        for (service, node) in after.stopping(&is_meant) {
            output::progress(&format!("a task of {service} is still stopping on {node}"));
        }
        for (id, task) in after.0 {
            if task.current && task.desired == DesiredState::Running && task.phase != Phase::Lost {
                self.0.remove(&id);
            } else {
                self.0.insert(id, task);
            }
        }
        self.warn(client, is_meant).await;
    }

    /// The services and nodes of the tasks that are ending without a successor. A release does not wait for them.
    fn stopping(&self, is_meant: impl Fn(&TaskView) -> bool) -> BTreeSet<(&ServiceKey, &String)> {
        let wanted = self.0.values().filter(|task| task.desired == DesiredState::Running);
        let filled: BTreeSet<_> = wanted.map(|task| (&task.service, task.slot)).collect();
        let running = self.0.values().filter(|task| task.node_ready && !task.phase.is_terminal() && is_meant(task));
        let stopping = running.filter(|task| !filled.contains(&(&task.service, task.slot)));
        stopping.map(|task| (&task.service, &task.node_name)).collect()
    }

    pub(super) async fn warn(&self, client: &Client, is_meant: impl Fn(&TaskView) -> bool) {
        // A node that has left the cluster has no name.
        let may_run = |task: &&TaskView| {
            (task.phase == Phase::Lost || !task.phase.is_terminal()) && task.node_name != task.node.to_string()
        };
        let tasks: Vec<&TaskView> = self.0.values().filter(may_run).filter(|task| is_meant(task)).collect();
        // A task is forgotten as soon as its host goes down during the change, so its last view does not show that.
        let nodes: Vec<NodeView> = if tasks.iter().any(|task| task.node_ready || task.phase == Phase::Lost) {
            lookup::for_warnings(client.invoke(routes::NODES, &[], QUICK).await).unwrap_or_default()
        } else {
            Vec::new()
        };
        let down = nodes.iter().filter(|node| node.readiness == Readiness::Down);
        let down: BTreeMap<_, _> = down.map(|node| (node.id, node.readiness_since)).collect();
        // A host that has been up since it lost a task has stopped it.
        let tasks = tasks.into_iter().filter(|task| {
            down.get(&task.node).map_or(!task.node_ready, |since| task.phase != Phase::Lost || *since <= task.since)
        });
        for (node, service) in tasks.map(|task| (&task.node_name, &task.service)).collect::<BTreeSet<_>>() {
            output::warning(&format!(
                "{node} is down and has not confirmed the end of {service}. If it is only cut off, the task runs until it returns"
            ));
        }
    }
}
