//! Pure. The runs of scheduled jobs after a restore. Hosts know only tasks, so the newest one of each slot counts, as part of one run.

use std::collections::BTreeMap;

use stack_model::job::{JobRun, RunOutcome};
use stack_model::node::PROTOCOL_0_4;
use stack_model::{AssignedTask, DesiredState, HostState, Phase, Task, TaskId, TaskStatus};

use super::{adopted, lose};
use crate::state::State;

pub(super) fn has_ended(state: &State, assigned: &AssignedTask, status: &TaskStatus) -> bool {
    state.services.get(&assigned.service).is_some_and(|service| service.runs.is_some())
        && assigned.desired == DesiredState::Running
        && matches!(status.phase, Phase::Complete | Phase::Failed)
        && state.controllers_support(PROTOCOL_0_4)
}

/// Returns `None` if the slot has had a later task.
pub(super) fn adopt_result(
    state: &mut State,
    host: &HostState,
    (id, assigned): (TaskId, &AssignedTask),
    status: &TaskStatus,
) -> Option<()> {
    let backup = state.reconciliation.as_ref()?.backup;
    let others = || state.tasks_in(&assigned.service, assigned.slot);
    if others().any(|task| task.revision > backup && (task.is_active() || task.status.since > status.since)) {
        return None;
    }
    let replaced: Vec<TaskId> = others().filter(|task| task.is_active()).map(|task| task.id).collect();
    replaced.into_iter().for_each(|task| lose(state, task));
    open_run(state, assigned, status)?;
    let task = adopted(state, host, (id, assigned), (state.services.get(&assigned.service)?.version, false));
    state.insert_task(Task { status: status.clone(), ended_at: Some(state.time), addresses: BTreeMap::new(), ..task });
    Some(())
}

/// Opens the run for a task that is about to be adopted. The leader derives its outcome from the tasks, as for any other.
/// Returns `None` if the job has no schedule, or has run since the restore.
pub(super) fn open_run(state: &mut State, assigned: &AssignedTask, status: &TaskStatus) -> Option<()> {
    let found = state.reconciliation.as_ref().filter(|_| state.controllers_support(PROTOCOL_0_4))?;
    let (backup, resumed, time) = (found.backup, found.resumed, status.since.min(state.time));
    let runs = state.services.get_mut(&assigned.service)?.runs.as_mut()?;
    runs.history.last().is_none_or(|run| run.id < resumed).then_some(())?;
    let open = runs.history.iter().position(|run| run.id == backup || run.outcome == RunOutcome::Running);
    // A run of the backup that is continued keeps the results of its other slots.
    let id = open.map_or(backup, |index| runs.history.remove(index).id);
    runs.last_due = runs.last_due.max(time);
    runs.push(
        JobRun { id, due: None, started_at: time, ended_at: None, outcome: RunOutcome::Running, reason: None },
        true,
    );
    // The tasks of a run are those with a later revision.
    for earlier in state.tasks_in(&assigned.service, assigned.slot).map(|task| task.id).collect::<Vec<_>>() {
        state.tasks.get_mut(&earlier).into_iter().for_each(|task| task.revision = task.revision.min(id));
    }
    Some(())
}
