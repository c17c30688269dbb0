//! Pure. The runs of jobs and steps after a restore. A second run of a migration may reject a newer schema, or undo it.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::node::PROTOCOL_0_4;
use stack_model::{
    AssignedTask, DesiredState, HostState, Phase, ServiceKey, Slot, StackName, Task, TaskId, TaskStatus,
};

use super::{add_service, adopted, stop_service};
use crate::state::State;
use crate::volumes::reconciliation::{is_same_spec, runs_once};

/// A job or a step that has completed since the backup must not run again.
pub(super) fn has_completed(state: &State, assigned: &AssignedTask, status: &TaskStatus) -> bool {
    let is_scheduled = state.services.get(&assigned.service).is_some_and(|service| service.runs.is_some());
    assigned.desired == DesiredState::Running
        && (status.phase, status.exit_code) == (Phase::Complete, Some(0))
        && assigned.spec.container.sidecar.is_none()
        && !is_scheduled
        && state.controllers_support(PROTOCOL_0_4)
}

/// Adds a completed task to the history of its slot. It counts for the restored version, until a deploy [`settle`]s it.
pub(super) fn adopt(
    state: &mut State,
    host: &HostState,
    (id, assigned): (TaskId, &AssignedTask),
    status: &TaskStatus,
) -> Option<()> {
    let (key, found) = (&assigned.service, state.reconciliation.as_ref()?);
    let (is_decided, resumed) = (found.is_decided(key), found.resumed);
    let later = host.assignment.tasks.iter().filter(|(other_id, other)| {
        let since = host.report.tasks.get(other_id).map(|status| status.since);
        (&other.service, other.slot) == (key, assigned.slot) && since > Some(status.since)
    });
    // A server that has exited with 0 must not keep a deploy from starting it.
    let is_awaited = runs_once(state, key)
        && state.tasks_in(key, assigned.slot).all(|task| task.revision < resumed)
        && state.services.get(key).is_some_and(|service| {
            service.task_spec.round < resumed && is_same_spec(&assigned.spec, &service.task_spec)
        });
    if later.clone().any(|(_, other)| is_same_spec(&other.spec, &assigned.spec)) || (is_decided && !is_awaited) {
        return None;
    }
    if !state.services.contains_key(key) {
        add_service(state, host, assigned)?;
    }
    let is_resumed = runs_once(state, key) && !is_decided;
    let service = state.services.get_mut(key).filter(|service| !service.removing)?;
    service.stopped &= !is_resumed;
    let version = service.version;
    let task = adopted(state, host, (id, assigned), (version, true));
    let revision = task.revision.saturating_sub(later.count() as u64);
    state.insert_task(Task {
        revision,
        status: status.clone(),
        ended_at: Some(state.time),
        addresses: BTreeMap::new(),
        ..task
    });
    if is_decided {
        settle_slot(state, key, assigned.slot, false);
    }
    Some(())
}

/// Stops the jobs that were running at the backup, and whose result the host no longer has.
pub(super) fn stop_unknown(state: &mut State, host: &HostState, were_active: &[TaskId]) {
    let has_ended = |task: &&Task| {
        host.assignment.generation >= task.revision
            && host.assignment.tasks.get(&task.id).is_none_or(|known| known.desired == DesiredState::Stopped)
    };
    let is_unknown = |key: &ServiceKey| {
        runs_once(state, key)
            && !state.tasks_of(key).any(Task::is_adopted_run)
            && state.reconciliation.as_ref().is_some_and(|found| !found.is_decided(key))
    };
    let ended = were_active.iter().filter_map(|id| state.tasks.get(id)).filter(has_ended);
    for key in ended.map(|task| task.service.clone()).filter(is_unknown).collect::<Vec<_>>() {
        stop_service(state, &key, "its run may have completed after the backup; a deploy or `stack start` repeats it");
    }
}

/// After a deploy, gives its version to the adopted runs that have its specification. `running` are the unfinished adopted tasks.
pub(super) fn settle(state: &mut State, running: &[TaskId], is_forced: bool, is_meant: impl Fn(&Task) -> bool) -> bool {
    if !state.controllers_support(PROTOCOL_0_4) {
        return false;
    }
    let completed =
        state.newer.iter().filter_map(|id| state.tasks.get(id)).filter(|task| task.is_adopted_run() && is_meant(task));
    let slots: BTreeSet<_> = completed.map(|task| (task.service.clone(), task.slot)).collect();
    slots.iter().for_each(|(key, slot)| settle_slot(state, key, *slot, is_forced));
    for id in running.iter().filter(|_| !is_forced) {
        if state.tasks.get(id).is_some_and(|task| runs_once(state, &task.service) && is_deployed(state, task)) {
            make_current(state, *id);
        }
    }
    settle_rollbacks(state, if is_forced { &[] } else { running });
    !slots.is_empty()
}

/// A rollback after the backup has skipped jobs whose runs the backup has. Only the `adopted` tasks of other services show it.
pub(super) fn settle_rollbacks(state: &mut State, adopted: &[TaskId]) {
    let stacks: BTreeSet<&StackName> =
        adopted.iter().filter_map(|id| Some(&state.tasks.get(id)?.service.stack)).collect();
    let resumed = state.reconciliation.as_ref().map_or(u64::MAX, |found| found.resumed);
    let due = stacks.into_iter().flat_map(|stack| state.services_of(stack)).filter(|(key, job)| {
        runs_once(state, key)
            && job.task_spec.round < resumed
            && state.tasks_of(key).all(|task| task.spec_version != job.version && !task.newer)
    });
    let tasks = due.flat_map(|(key, _)| state.tasks_of(key));
    let slots: BTreeSet<_> = tasks.map(|task| (task.service.clone(), task.slot)).collect();
    slots.iter().for_each(|(key, slot)| settle_slot(state, key, *slot, false));
}

fn is_deployed(state: &State, task: &Task) -> bool {
    state.services.get(&task.service).is_some_and(|service| is_same_spec(&task.spec, &service.task_spec))
}

/// The newest run counts. An earlier one does if the stack already runs that version, as after a rollback, which skips jobs.
fn settle_slot(state: &mut State, key: &ServiceKey, slot: Slot, is_forced: bool) {
    let runs = state.tasks_in(key, slot).filter(|task| task.is_adopted_run());
    let newest = runs.max_by_key(|task| task.status.since).filter(|task| is_deployed(state, task));
    let is_complete = |task: &&Task| (task.desired, task.status.phase) == (DesiredState::Running, Phase::Complete);
    let earlier = state.tasks_in(key, slot).filter(is_complete).find(|task| is_deployed(state, task));
    let earlier = earlier.filter(|_| runs_once(state, key) && runs_deployed_version(state, &key.stack));
    let counted = newest.or(earlier).filter(|_| !is_forced).map(|task| task.id);
    for id in state.tasks_in(key, slot).filter(is_complete).map(|task| task.id).collect::<Vec<_>>() {
        state.clear_newer(id);
    }
    counted.into_iter().for_each(|id| make_current(state, id));
}

fn runs_deployed_version(state: &State, stack: &StackName) -> bool {
    let tasks = state.services_of(stack).flat_map(|(key, _)| state.tasks_of(key));
    let mut running = tasks.filter(|task| task.is_active() && !state.is_pending(task.node)).peekable();
    running.peek().is_some() && running.all(|task| is_deployed(state, task))
}

/// The last task of a slot decides whether it needs another one.
fn make_current(state: &mut State, id: TaskId) {
    let Some(task) = state.tasks.get(&id) else { return };
    let version = state.services.get(&task.service).map_or(0, |service| service.version);
    let ended = state.tasks_in(&task.service, task.slot).filter(|other| other.id != id && !other.is_active());
    let revision = ended.map(|other| other.revision + 1).fold(task.revision, u64::max);
    state.tasks.get_mut(&id).into_iter().for_each(|task| (task.spec_version, task.revision) = (version, revision));
}
