//! Pure. The handover of storage from one service to another, as in a rename, or between the modes of one. The new writer starts after the old one has ended.

use std::mem::discriminant;

use stack_model::node::PROTOCOL_0_4;
use stack_model::{Availability, DesiredState, Node, NodeId, Phase, ServiceKey, Slot, Task, TaskSpec};

use super::groups::Member;
use super::location::{self, Hold};
use super::mounts::{Access, accesses, is_alone};
use super::record::Volume;
use crate::names::located;
use crate::partners::{self, sibling};
use crate::renames;
use crate::schedule;
use crate::state::State;

fn writes(spec: &TaskSpec, slot: Slot, storage: &Access<'_>) -> bool {
    accesses(spec, slot).any(|access| access.writes && access.overlaps(storage))
}

/// Whether the gate of one service waits for another, directly or through others.
fn waits_for(state: &State, key: &ServiceKey, awaited: &ServiceKey) -> bool {
    let (mut seen, mut next) = (Vec::new(), vec![key.clone()]);
    while let Some(key) = next.pop() {
        let gated = state.services.get(&key).filter(|service| service.rollout.is_gated() && !seen.contains(&key));
        next.extend(
            gated.into_iter().flat_map(|service| service.spec.depends_on.keys()).map(|name| sibling(&key, name)),
        );
        seen.push(key);
    }
    seen.contains(awaited)
}

/// Whether a service had the same mounts under its former name, or in its former mode.
fn succeeds_writer(state: &State, key: &ServiceKey, storage: &Access<'_>) -> bool {
    let has_changed_mode = || {
        let stack = state.stacks.get(&key.stack)?;
        let before = stack.versions.iter().rev().find_map(|version| version.spec.as_deref())?;
        let (was, now) = (before.services.get(&key.service)?, stack.spec.services.get(&key.service)?);
        Some(was.mode.slots().is_some() != now.mode.slots().is_some() && was.container.mounts == now.container.mounts)
    };
    let mut users = state.volumes.get(storage.name.as_ref()).into_iter().flat_map(Volume::services);
    has_changed_mode() == Some(true)
        || users.any(|old| renames::likeness(state, old, key).is_some_and(|was| was.age == 0 && was.has_same_mounts))
}

/// Why a slot's new task cannot start on a node yet.
pub(crate) fn handover(state: &State, member: Member<'_>, slot: Slot, node: NodeId) -> Option<String> {
    handover_from(state, member, (slot, node), |_| true)
}

/// A [`handover`] from a task whose own update waits for a user. The slot's old task must not stop for it.
pub(crate) fn stalled_handover(state: &State, member: Member<'_>, slot: Slot, node: NodeId) -> Option<String> {
    handover_from(state, member, (slot, node), |task| {
        let other = state.services.get_key_value(&task.service).filter(|(_, other)| !other.removing);
        task.is_active() && other.is_some_and(|other| obstacle(state, other, task.slot).is_some())
    })
}

fn handover_from(
    state: &State,
    (key, service): Member<'_>,
    (slot, node): (Slot, NodeId),
    counts: impl Fn(&Task) -> bool,
) -> Option<String> {
    let started = state.tasks_in(key, slot).filter(|task| task.status.container.is_some());
    let previous = started.max_by_key(|task| task.revision);
    let runs_once = state.stacks.get(&key.stack).is_some_and(|stack| stack.spec.runs_once(&key.service));
    accesses(&service.task_spec, slot).filter(|access| access.writes).find_map(|storage| {
        let is_newcomer = !previous
            .map_or_else(|| succeeds_writer(state, key, &storage), |task| writes(&task.spec, task.slot, &storage));
        let is_leaving = |task: &&Task| {
            let Some(other) = state.services.get(&task.service) else { return true };
            if other.removing {
                // A migration runs beside the old version, also if that has another name.
                return !(runs_once && renames::stood_in_for(state, task).any(|new| waits_for(state, new, key)));
            }
            // After a restore, it may be this service under a name that the backup does not know, also in a renamed project.
            if state.is_placeholder(&task.service) {
                return true;
            }
            // As in Compose, a dependency starts while the old version of its dependent still runs.
            let will_end = task.desired == DesiredState::Stopped || !waits_for(state, &task.service, key);
            is_newcomer && !writes(&other.task_spec, task.slot, &storage) && will_end
        };
        // A sidecar ends with its partner, whose specification includes its mounts.
        let is_other = |task: &&Task| {
            task.spec.container.sidecar.is_none()
                && partners::members(key, &service.task_spec).all(|(own, _)| *own != task.service)
        };
        let writers = state.tasks_on(node).filter(|task| !task.held && schedule::occupies_slot(state, task));
        let has_former_mode = |task: &&Task| task.service == *key && discriminant(&task.slot) != discriminant(&slot);
        let mut rivals = writers.filter(|task| writes(&task.spec, task.slot, &storage));
        let old =
            rivals.find(|task| (has_former_mode(task) || (is_other(task) && is_leaving(task))) && counts(task))?;
        Some(format!("waiting until {} no longer writes to `{}`", located(state, old), storage.name))
    })
}

/// Whether a task on the node was stopped so that this slot can take over its storage. A later pause or drain must not come between them.
pub(crate) fn has_begun_handover(state: &State, (key, service): Member<'_>, slot: Slot, node: NodeId) -> bool {
    let Some(record) = service.record.as_ref().filter(|_| state.controllers_support(PROTOCOL_0_4)) else {
        return false;
    };
    let has_yielded = |old: &Task| {
        let is_removed = state.services.get(&old.service).is_some_and(|other| other.removing);
        old.desired == DesiredState::Stopped
            && old.ended_at.is_none_or(|end| end >= record.stamp.time)
            && (is_removed || (old.service == *key && matches!(old.slot, Slot::Node(_))))
            && shares_storage(old, &service.task_spec, slot)
    };
    !state.tasks_in(key, slot).any(Task::is_active) && state.tasks_on(node).any(has_yielded)
}

#[must_use]
pub fn shares_storage(task: &Task, spec: &TaskSpec, slot: Slot) -> bool {
    accesses(spec, slot).any(|new| accesses(&task.spec, task.slot).any(|old| old.overlaps(&new)))
}

/// What keeps a slot from its data until a user acts.
#[must_use]
pub fn obstacle(state: &State, (key, service): Member<'_>, slot: Slot) -> Option<String> {
    let matches = |node: &Node| schedule::matches_constraints(node, &service.spec);
    let problem = |node: &NodeId| {
        let node = state.nodes.get(node)?;
        let problem = match node.availability {
            _ if !state.is_up(node.id) => "is down",
            Availability::Pause => "is paused",
            Availability::Drain => "is drained",
            Availability::Active if matches(node) => &schedule::shortage(state, node, key, service)?,
            Availability::Active => "its constraints exclude",
        };
        Some(format!("its data is on {}, which {problem}", node.name))
    };
    if let Slot::Node(node) = slot {
        // A global service runs elsewhere if its constraints say so.
        return problem(&node).filter(|_| state.nodes.get(&node).is_some_and(matches));
    }
    match location::bound(state, key, service, slot).filter(|anchor| anchor.hold <= Hold::HostPath) {
        Some(anchor) => location::apart(state, (key, service), slot, &anchor).or_else(|| problem(&anchor.node)),
        None => location::unrecorded(state, &[(key, service)], slot)
            .iter()
            .find_map(|(_, holders)| holders.iter().map(problem).collect::<Option<Vec<_>>>()?.pop()),
    }
}

/// After a restore: the tasks that have ended on a node since the backup, each with the newer task of another stack or an unknown service that writes to its
/// storage now, as after a rename.
pub(crate) fn succeeded(state: &State, node: NodeId) -> impl Iterator<Item = (&Task, &Task)> {
    let has_ended = |task: &&Task| {
        let service = state.services.get(&task.service);
        task.status.phase == Phase::Lost
            && service.is_some_and(|service| is_alone(service) && !service.spec.mode.is_job() && !service.is_sidecar())
            && !state.tasks_of(&task.service).any(Task::is_active)
    };
    state.tasks_on(node).filter(has_ended).filter_map(move |old| {
        let has_taken_over = |new: &&Task| {
            let mut written = accesses(&old.spec, old.slot).filter(|storage| storage.writes);
            new.newer
                && new.is_active()
                && (new.service.stack != old.service.stack || state.is_placeholder(&new.service))
                && written.any(|storage| writes(&new.spec, new.slot, &storage))
        };
        Some((old, state.tasks_on(node).find(has_taken_over)?))
    })
}
