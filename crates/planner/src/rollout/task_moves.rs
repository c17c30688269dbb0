//! Pure. The unfinished moves of a rebalance, which rollouts respect.

use serde::{Deserialize, Serialize};
use stack_model::{Milliseconds, NodeId, Task};

use crate::state::{Service, State};

/// The requested move of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskMove {
    pub to: NodeId,
    /// The revision of the request.
    pub revision: u64,
    /// How long the leader takes to notice a failed node. A task's readiness is certain only up to that long ago.
    pub node_timeout: Milliseconds,
}

/// The task that the move has started.
pub(crate) fn successor<'a>(state: &'a State, task: &Task, requested: TaskMove) -> Option<&'a Task> {
    let mut tasks = state.tasks_in(&task.service, task.slot);
    tasks.find(|other| other.revision > requested.revision && other.node == requested.to && !other.held)
}

/// Whether a move has both of its tasks in this slot. The rollout then leaves the slot alone.
pub(crate) fn controls(state: &State, service: &Service, slot: &[&Task]) -> bool {
    let is_moving = |task: &&Task| {
        task.is_active()
            && service.moves.get(&task.id).is_some_and(|requested| successor(state, task, *requested).is_some())
    };
    slot.iter().any(is_moving)
}
