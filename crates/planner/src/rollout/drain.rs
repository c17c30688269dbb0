//! Pure. The availability of services during drains.
//!
//! A drain takes down a ready task only while all other replicas of its service are available. The rule reads only the state, so it
//! holds across any number of drains, and for tasks that move with their volumes.

use stack_model::{Availability, DesiredState, NodeId, Phase, ServiceKey, Slot, Task};

use crate::rollout::{desired_slots, start_order, tasks_by_slot};
use crate::schedule::{Scheduler, TaskRequest, is_on_drained_node};
use crate::state::{Service, State};
use crate::volumes::carrying::{self, Carriage};
use crate::volumes::groups::Member;
use crate::volumes::moves::{Transfer, VolumeMove};
use crate::volumes::{self, anonymous, location};

/// A replica that keeps a drain from taking down another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Blocker {
    pub slot: Slot,
    /// Its task keeps failing, so waiting for it may not help.
    pub is_failing: bool,
}

#[must_use]
pub fn serves(state: &State, task: &Task) -> bool {
    task.is_active() && task.status.ready && state.is_up(task.node)
}

/// A replica that is unavailable or is being moved, preferably one that is not failing. A slot that never had a task does not count.
#[must_use]
pub fn blocker(state: &State, key: &ServiceKey, service: &Service) -> Option<Blocker> {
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

#[must_use]
pub fn move_of(state: &State, task: &Task) -> Option<VolumeMove> {
    let named = task.spec.with_sidecars().flat_map(|spec| volumes::local_volumes(spec, task.slot));
    let anonymous = anonymous::of_slot(state, &task.service, &task.spec, task.slot);
    let mut names = named.chain(anonymous.iter().map(|volume| volume.name.into()));
    names.find_map(|name| state.volumes.get(name.as_ref())?.moving().filter(|moving| moving.from == task.node))
}

/// Whether a drain would now begin to move the data of a slot.
#[must_use]
pub fn can_carry(state: &State, member: Member<'_>, slot: Slot) -> bool {
    let carriage = carrying::carriage(state, &mut Scheduler::exhaustive(state), member, slot, state.time);
    matches!(carriage, Some(Carriage::Begin(_)))
}

/// Whether a node could take a task of the service.
#[must_use]
pub fn fits(state: &State, (key, service): Member<'_>, node: NodeId) -> bool {
    Scheduler::exhaustive(state).problem(state, TaskRequest::new(key, service, None), node).is_none()
}
