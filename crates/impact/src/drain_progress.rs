//! Pure. What the drain of a node still waits for, and why.

use stack_model::node::PROTOCOL_0_4;
use stack_model::{DesiredState, NodeId, Phase, ServiceKey, Slot, Task};
use stack_planner::names::{because, located, node_name};
use stack_planner::rollout::drain::{Blocker, blocker, can_carry, fits, move_blocker, move_of, serves};
use stack_planner::rollout::is_current;
use stack_planner::rollout::verdict::CRASH_LOOP_RESTARTS;
use stack_planner::state::{Service, State};
use stack_planner::volumes::location::{self, Hold};

/// How far the move of one replica has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// Its task is still on the node.
    Leaving,
    /// Its task stays, because the node has its data.
    Pinned,
    /// Its successor is not ready yet.
    Starting,
    /// No node can run its successor.
    Unschedulable,
    /// Its successor keeps failing.
    Failing,
}

/// A replica that has not finished moving off a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unfinished {
    pub service: ServiceKey,
    pub slot: Slot,
    pub stage: Stage,
    /// A human-readable explanation.
    pub reason: String,
}

#[must_use]
pub fn unfinished(state: &State, node: NodeId) -> Vec<Unfinished> {
    // A sidecar moves with its partner, which is ready only when its sidecars are.
    let found = state.tasks_on(node).filter(|task| task.spec.container.sidecar.is_none()).filter_map(|task| {
        let service = state.services.get(&task.service)?;
        let (stage, reason) =
            if task.holds_its_node() { leaving(state, service, task) } else { successor(state, service, task)? };
        Some(Unfinished { service: task.service.clone(), slot: task.slot, stage, reason })
    });
    found.collect()
}

fn leaving(state: &State, service: &Service, task: &Task) -> (Stage, String) {
    let key = &task.service;
    if !task.is_active() {
        return (Stage::Leaving, "is stopping".to_owned());
    }
    if let Some(moving) = move_of(state, task) {
        return (Stage::Leaving, move_blocker(state, &moving).unwrap_or_else(|| "moves with its volume".to_owned()));
    }
    if let Some(held) = held_by_data(state, service, task) {
        return held;
    }
    let is_next = |other: &&Task| other.revision > task.revision && other.is_active() && !service.is_canary(other);
    let reason = if let Some(next) = state.tasks_in(key, task.slot).find(is_next) {
        format!("waits for its successor {}{}", located(state, next), because(next))
    } else if let Some(Blocker { slot, .. }) = blocker(state, key, service) {
        let pending = service.unplaced.as_ref().map(|unplaced| format!(" ({})", unplaced.reason)).unwrap_or_default();
        format!("waits until {key}.{slot} is available{pending}")
    } else if !is_current(service, task) {
        "waits for the rollout of its service".to_owned()
    } else {
        "is being replaced".to_owned()
    };
    (Stage::Leaving, reason)
}

/// Whether the slot's data is on the task's node, and whether it will leave.
fn held_by_data(state: &State, service: &Service, task: &Task) -> Option<(Stage, String)> {
    let key = &task.service;
    let anchor = location::bound(state, key, service, task.slot).filter(|anchor| anchor.node == task.node)?;
    let is_moving = state.volumes.get(anchor.name.as_ref()).and_then(|one| Some(one.moving()?.from)) == Some(task.node);
    let will_move = match anchor.hold {
        Hold::Unreported => state.supports(task.node, PROTOCOL_0_4),
        Hold::Volume | Hold::HostPath | Hold::Anonymous => is_moving || can_carry(state, (key, service), task.slot),
    };
    Some(match (will_move, anchor.hold) {
        (true, _) => (Stage::Leaving, "moves with its volume".to_owned()),
        (false, _) if service.spec.mode.is_job() => (Stage::Leaving, "runs until it has completed".to_owned()),
        (false, Hold::Volume) => (Stage::Pinned, format!("stays with its volume {}", anchor.name)),
        (false, _) => (Stage::Pinned, format!("stays: {}", anchor.explain(state, "is drained"))),
    })
}

/// The state of a slot whose last task on the drained node has stopped. `None` if the slot needs nothing more.
fn successor(state: &State, service: &Service, task: &Task) -> Option<(Stage, String)> {
    let key = &task.service;
    let is_desired =
        matches!((task.slot, service.spec.mode.slots()), (Slot::Replica(number), Some(count)) if number <= count);
    let is_serving = !service.removing && !service.is_idle() && !service.spec.mode.is_job();
    let later =
        || state.tasks_in(key, task.slot).filter(|other| other.revision > task.revision && !service.is_canary(other));
    let was_evicted = task.desired == DesiredState::Stopped
        && later().all(|other| other.node != task.node && other.desired == DesiredState::Running);
    // A canary is no successor of the task beside it.
    let is_replaced = |other: &Task| serves(state, other) && (service.is_canary(task) || !service.is_canary(other));
    if !is_desired || !is_serving || !was_evicted || state.tasks_in(key, task.slot).any(is_replaced) {
        return None;
    }
    let Some(next) = later().max_by_key(|other| other.revision) else {
        if let Some(held) = held_by_data(state, service, task) {
            return Some(held);
        }
        // The reason is that of the move until the leader has planned again.
        let has_moved = location::bound(state, key, service, task.slot)
            .is_some_and(|anchor| fits(state, (key, service), anchor.node));
        return Some(match service.unplaced.as_ref().filter(|_| !has_moved) {
            Some(unplaced) => (Stage::Unschedulable, format!("has no successor: {}", unplaced.reason)),
            None => (Stage::Starting, "has no successor yet".to_owned()),
        });
    };
    let is_failing =
        matches!(next.status.phase, Phase::Failed | Phase::Rejected) || next.status.restarts >= CRASH_LOOP_RESTARTS;
    let (stage, condition) =
        if is_failing { (Stage::Failing, "is failing") } else { (Stage::Starting, "is not ready") };
    let reason = format!("{condition} on {}{}", node_name(state, next.node), because(next));
    (next.status.phase != Phase::Complete).then_some((stage, reason))
}
