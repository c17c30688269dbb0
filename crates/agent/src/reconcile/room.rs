//! Pure. The tasks that a host has no file descriptors for. Without descriptors, the daemon could not even stop a container.

use std::collections::BTreeSet;

use stack_model::{AssignedTask, Assignment, DesiredState, TaskId};

use crate::reconcile::host::{Observed, ObservedState};
use crate::reconcile::plan::{PlanInputs, has_ended, is_rejected};

/// A task on one network needs 7. The rest is for connections, and for the successors of a rolling update.
const FILES_PER_TASK: u64 = 8;

/// The number of tasks for a limit of open files.
#[must_use]
pub fn max_tasks(open_files: u64) -> usize {
    usize::try_from(open_files / FILES_PER_TASK).unwrap_or(usize::MAX)
}

/// The tasks that get no container yet. A successor takes the room of its slot, so that a full host can be updated.
pub(super) fn surplus(want: &Assignment, have: &Observed, inputs: PlanInputs<'_>) -> BTreeSet<TaskId> {
    let Some(limit) = have.open_files.map(max_tasks).filter(|limit| want.tasks.len() > *limit) else {
        return BTreeSet::new();
    };
    let is_due = |task: TaskId, assigned: &AssignedTask| {
        let memory = inputs.memory.of(task);
        assigned.desired == DesiredState::Running && !has_ended(&memory) && !is_rejected(&memory)
    };
    let (mut taken, mut new) = (BTreeSet::new(), Vec::new());
    for (task, assigned) in &want.tasks {
        let container = have.containers.get(task);
        let runs = container.is_some_and(|one| matches!(one.state, ObservedState::Running { .. }));
        if runs || is_due(*task, assigned) {
            let slot = (&assigned.service, assigned.slot);
            if container.is_some() || inputs.busy.contains(task) {
                taken.insert(slot);
            } else {
                new.push((*task, slot));
            }
        }
    }
    new.retain(|(_, slot)| {
        if taken.len() < limit {
            taken.insert(*slot);
        }
        !taken.contains(slot)
    });
    new.into_iter().map(|(task, _)| task).collect()
}

/// The message of a task of [`surplus`].
pub(super) fn reason(have: &Observed) -> Option<String> {
    let open_files = have.open_files?;
    Some(format!(
        "this host is full: stackd may open {open_files} files, enough for {} tasks. Raise its `LimitNOFILE`, or set `max_tasks`",
        max_tasks(open_files)
    ))
}
