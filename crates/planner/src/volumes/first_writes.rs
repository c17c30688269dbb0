//! Pure. A relative mount without data holds no task, but a task may still write to it at shutdown. So those that would share it
//! start on another node only when all its writers have ended. If one has written by then, the volume follows them.

use stack_model::{Availability, NodeId, Slot, Task};

use super::groups::{self, Member};
use super::location::{self, Anchor};
use super::mounts::{Access, accesses, is_alone, is_shipped, is_unwritten, services, tasks};
use crate::schedule::{self, Scheduler, TaskRequest};
use crate::state::State;

/// The tasks of the slot's group and of removed services that must end before it starts on `node`.
pub(crate) fn possible_writers<'a>(
    state: &'a State,
    scheduler: &Scheduler,
    (key, service): Member<'a>,
    (slot, node): (Slot, NodeId),
) -> Vec<&'a Task> {
    let peers = groups::peers(state, key, service);
    let specs = peers.iter().map(|(_, peer)| *peer).chain([service]).map(|one| &one.task_spec);
    let mut free: Vec<_> = specs.clone().flat_map(|spec| accesses(spec, slot)).map(|access| access.name).collect();
    free.retain(|name| specs.clone().flat_map(|spec| spec.with_sidecars()).any(|spec| is_unwritten(state, spec, name)));
    if free.is_empty() || (peers.is_empty() && !is_alone(service)) {
        return Vec::new();
    }
    // A task that has returned to its node during the wait would be stopped again and again.
    let last = state.tasks_in(key, slot).max_by_key(|task| task.revision);
    let is_older = |task: &Task| {
        task.revision < service.version
            || last.is_some_and(|last| last.ended_at.is_none_or(|end| task.created_at < end))
    };
    let follows = |task: &Task| {
        state.services.get_key_value(&task.service).is_some_and(|(name, other)| {
            let is_member = name == key || peers.iter().any(|(peer, _)| *peer == name);
            let can_leave = || {
                location::bound(state, name, other, task.slot).is_none_or(|anchor| anchor.node != task.node)
                    && (!task.is_active()
                        || scheduler.problem(state, TaskRequest::new(name, other, None), node).is_none())
            };
            !other.is_sidecar() && (other.removing || (is_member && can_leave()))
        })
    };
    let may_write = |access: Access<'_>| access.writes && free.contains(&access.name);
    let all = state.services_of(&key.stack).flat_map(|(other, _)| state.tasks_of(other));
    let elsewhere = all.filter(|task| {
        task.node != node && state.is_up(task.node) && !task.held && schedule::occupies_slot(state, task)
    });
    elsewhere.filter(|task| is_older(task) && accesses(&task.spec, task.slot).any(may_write) && follows(task)).collect()
}

/// Whether the slot may have given up its node before the first write to a relative mount was known.
pub(super) fn is_late(state: &State, (key, _): Member<'_>, slot: Slot, anchor: &Anchor<'_>) -> bool {
    let name = anchor.name.as_ref();
    let is_first_write = |task: &Task| {
        task.status.written_volumes.contains(name)
            && task.claim.as_ref().is_none_or(|claim| !claim.expected.contains_key(name))
    };
    let last =
        state.tasks_in(key, slot).filter(|task| task.status.container.is_some()).max_by_key(|task| task.revision);
    // The tasks of a renamed service are forgotten with their reports.
    let is_idle = || {
        let is_drained = state.nodes.get(&anchor.node).is_some_and(|node| node.availability == Availability::Drain);
        let writes = |task: &Task| accesses(&task.spec, task.slot).any(|one| one.writes && one.name == name);
        services(state, name).any(|(_, service, _)| is_shipped(&service.task_spec, name))
            && !tasks(state, name)
                .any(|task| task.is_active() && (task.service == *key || (writes(task) && !is_drained)))
    };
    state.is_up(anchor.node)
        && !last.is_some_and(Task::is_active)
        && (last.is_some_and(|task| crate::partners::with_sidecars(state, task).any(is_first_write)) || is_idle())
}
