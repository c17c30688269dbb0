//! Pure. How messages name nodes and tasks.

use stack_model::{NodeId, Slot, Task};

use crate::state::State;

/// The name of a node, or its id if it has left the cluster.
#[must_use]
pub fn node_name(state: &State, node: NodeId) -> String {
    state.nodes.get(&node).map_or_else(|| node.to_string(), |node| node.name.clone())
}

/// The name that `stack ps` shows: `web.1`, or `web.NODE` for a global service.
pub(crate) fn task_name(state: &State, task: &Task) -> String {
    match task.slot {
        Slot::Replica(number) => format!("{}.{number}", task.service.service),
        Slot::Node(node) => format!("{}.{}", task.service.service, node_name(state, node)),
    }
}

/// `web.1 on NODE`.
#[must_use]
pub fn located(state: &State, task: &Task) -> String {
    format!("{} on {}", task_name(state, task), node_name(state, task.node))
}

/// The task's message as the end of a sentence.
#[must_use]
pub fn because(task: &Task) -> String {
    task.status.message.as_ref().map(|message| format!(": {message}")).unwrap_or_default()
}
