//! Pure. The availability of services during drains.
//!
//! A drain takes down a ready task only while all other replicas of its service are available. The rule reads only the state, so it
//! holds across any number of drains, and for tasks that move with their volumes.

use stack_model::node::PROTOCOL_0_4;
use stack_model::{Availability, DesiredState, NodeId, Phase, ServiceKey, Slot, Task};

use crate::names::{because, located};
use crate::rollout::verdict::CRASH_LOOP_RESTARTS;
use crate::rollout::{desired_slots, is_current, start_order, tasks_by_slot};
use crate::schedule::{Scheduler, TaskRequest, is_on_drained_node};
use crate::state::{Service, State};
use crate::volumes::carrying::{self, Carriage};
use crate::volumes::location::{self, Hold};
use crate::volumes::moves::{Transfer, VolumeMove};
use crate::volumes::{self, anonymous};

/// A replica that keeps a drain from taking down another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Blocker {
    pub(crate) slot: Slot,
    /// Its task keeps failing, so waiting for it may not help.
    pub(crate) is_failing: bool,
}

fn serves(state: &State, task: &Task) -> bool {
    task.is_active() && task.status.ready && state.is_up(task.node)
}

/// A replica that is unavailable or is being moved, preferably one that is not failing. A slot that never had a task does not count.
pub(crate) fn blocker(state: &State, key: &ServiceKey, service: &Service) -> Option<Blocker> {
    let desired = desired_slots(state, key, service);
    let slots = tasks_by_slot(state, key, &desired).into_iter();
    let used = slots.filter(|(slot, tasks)| desired.contains(slot) || tasks.iter().any(|task| task.is_active()));
    let blockers = used.filter_map(|(slot, mut tasks)| {
        tasks.retain(|task| !service.is_canary(task));
        let last = tasks.last()?;
        let active = || tasks.iter().filter(|task| task.is_active());
        let is_moving = active().any(|task| task.held)
            || (active().count() > 1 && active().any(|task| is_on_drained_node(state, task)));
        let has_completed = last.status.phase == Phase::Complete && last.desired == DesiredState::Running;
        let is_available = has_completed || (!is_moving && active().any(|task| serves(state, task)));
        let is_failing = matches!(last.status.phase, Phase::Failed | Phase::Rejected)
            || (last.is_active() && last.status.restarts > 0);
        (!is_available).then_some(Blocker { slot, is_failing })
    });
    blockers.min_by_key(|blocker| blocker.is_failing)
}

/// Why a move cannot stop its tasks yet. Only one whose tasks still run can wait.
#[must_use]
pub fn move_blocker(state: &State, moving: &VolumeMove) -> Option<String> {
    if moving.transfer != Transfer::PreCopy {
        return None;
    }
    // A job that is stopped would run again. One that keeps failing does so anyway.
    let is_working = |task: &&Task| {
        let Some((key, service)) = state.services.get_key_value(&task.service) else { return false };
        let of_group = || {
            location::bound(state, key, service, task.slot)
                .and_then(|anchor| state.volumes.get(anchor.name.as_ref())?.moving())
        };
        service.spec.mode.is_job()
            && task.is_active()
            && task.status.restarts == 0
            && task.status.container.is_some()
            && move_of(state, task).or_else(of_group).is_some_and(|own| own.generation == moving.generation)
    };
    if let Some(job) = state.tasks_on(moving.from).find(is_working) {
        return Some(format!("waits until job {} has ended", job.service));
    }
    state.nodes.get(&moving.from).filter(|node| node.availability == Availability::Drain)?;
    let mut moved = state.tasks_on(moving.from).filter(|task| serves(state, task));
    moved.find_map(|task| {
        move_of(state, task).filter(|own| own.generation == moving.generation)?;
        let (key, service) = state.services.get_key_value(&task.service)?;
        if let Some(dependent) = start_order::starting_dependent(state, key) {
            return Some(format!("waits until {dependent} has started"));
        }
        let is_ahead = |other: VolumeMove| other.transfer != Transfer::PreCopy || other.generation < moving.generation;
        let ahead = state.tasks_of(key).find(|other| other.is_active() && move_of(state, other).is_some_and(is_ahead));
        let awaits_move = |slot: &Slot| {
            let theirs = location::bound(state, key, service, *slot)
                .and_then(|anchor| state.volumes.get(anchor.name.as_ref())?.moving());
            theirs.is_some_and(|theirs| theirs.generation == moving.generation)
        };
        let unavailable = || Some(blocker(state, key, service)?.slot).filter(|slot| !awaits_move(slot));
        let slot = ahead.map(|other| other.slot).or_else(unavailable)?;
        Some(format!("waits until {key}.{slot} is available"))
    })
}

pub(crate) fn move_of(state: &State, task: &Task) -> Option<VolumeMove> {
    let named = task.spec.with_sidecars().flat_map(|spec| volumes::local_volumes(spec, task.slot));
    let anonymous = anonymous::of_slot(state, &task.service, &task.spec, task.slot);
    let mut names = named.chain(anonymous.iter().map(|volume| volume.name.into()));
    names.find_map(|name| state.volumes.get(name.as_ref())?.moving().filter(|moving| moving.from == task.node))
}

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

/// What the drain of a node still waits for.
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
    let next = state.tasks_in(key, task.slot).find(|other| other.revision > task.revision && other.is_active());
    let reason = if let Some(next) = next.filter(|next| !service.is_canary(next)) {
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
    let carriage =
        || carrying::carriage(state, &mut Scheduler::exhaustive(state), (key, service), task.slot, state.time);
    let will_move = match anchor.hold {
        Hold::Unreported => state.supports(task.node, PROTOCOL_0_4),
        Hold::Volume | Hold::HostPath | Hold::Anonymous => is_moving || matches!(carriage(), Some(Carriage::Begin(_))),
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
    if !is_desired || !is_serving || !was_evicted || state.tasks_in(key, task.slot).any(|other| serves(state, other)) {
        return None;
    }
    let Some(next) = later().max_by_key(|other| other.revision) else {
        if let Some(held) = held_by_data(state, service, task) {
            return Some(held);
        }
        // The reason is that of the move until the leader has planned again.
        let has_moved = location::bound(state, key, service, task.slot).is_some_and(|anchor| {
            let request = TaskRequest::new(key, service, None);
            Scheduler::exhaustive(state).problem(state, request, anchor.node).is_none()
        });
        return Some(match service.unplaced.as_ref().filter(|_| !has_moved) {
            Some(unplaced) => (Stage::Unschedulable, format!("has no successor: {}", unplaced.reason)),
            None => (Stage::Starting, "has no successor yet".to_owned()),
        });
    };
    let is_failing =
        matches!(next.status.phase, Phase::Failed | Phase::Rejected) || next.status.restarts >= CRASH_LOOP_RESTARTS;
    let (stage, condition) =
        if is_failing { (Stage::Failing, "is failing") } else { (Stage::Starting, "is not ready") };
    let reason = format!("{condition} on {}{}", crate::names::node_name(state, next.node), because(next));
    (next.status.phase != Phase::Complete).then_some((stage, reason))
}
