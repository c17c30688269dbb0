//! Pure. Changes that would end a working task while its successor cannot start.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::{ServiceKey, Slot, StackName, Task};
use stack_planner::volumes::writers::{obstacle, shares_storage};
use stack_planner::{State, renames};

/// A working task that ends with its service or its mode, while the service that takes over its storage cannot start.
#[derive(Debug)]
pub struct BlockedHandover<'a> {
    pub task: &'a Task,
    pub successor: &'a ServiceKey,
    pub reason: String,
}

/// Looks at the state right after a deploy. Unlike an update, a removal does not wait until a successor can be placed.
#[must_use]
pub fn blocked_handover<'a>(state: &'a State, stack: &'a StackName) -> Option<BlockedHandover<'a>> {
    let leaving = state.services_of(stack).flat_map(|(key, service)| {
        let ends = move |task: &&Task| {
            service.removing || service.spec.mode.slots().is_none() != matches!(task.slot, Slot::Node(_))
        };
        state.tasks_of(key).filter(ends).filter(move |_| !service.is_sidecar() && !service.spec.mode.is_job())
    });
    leaving.filter(|task| task.is_active() && task.status.ready && state.is_up(task.node)).find_map(|task| {
        state.services_of(stack).find_map(|(successor, service)| {
            let slot = match (service.spec.mode.slots(), task.slot) {
                (None, _) => Slot::Node(task.node),
                (Some(replicas), Slot::Replica(number)) if number <= replicas => task.slot,
                (Some(1..), Slot::Node(_)) => Slot::Replica(1),
                (Some(_), _) => return None,
            };
            let starts = !(service.removing || service.is_idle() || service.is_sidecar() || service.spec.mode.is_job());
            let takes_over = starts
                && !state.tasks_in(successor, slot).any(Task::is_active)
                && shares_storage(task, &service.task_spec, slot);
            let reason = takes_over.then(|| obstacle(state, (successor, service), slot))??;
            Some(BlockedHandover { task, successor, reason })
        })
    })
}

/// Warnings about the tasks of a former name that end because the new name is scaled to 0.
#[must_use]
pub fn of_scaling(state: &State, replicas: &BTreeMap<ServiceKey, u32>) -> BTreeSet<String> {
    let zeroed = replicas.iter().filter(|(_, count)| **count == 0).map(|(key, _)| key);
    let pairs = zeroed.flat_map(|new| {
        let tasks =
            state.services_of(&new.stack).flat_map(|(key, _)| state.tasks_of(key)).filter(|task| task.is_active());
        tasks
            .filter(move |task| renames::stood_in_for(state, task).any(|key| key == new))
            .map(move |task| (new, &task.service))
    });
    let warning = |(new, old): (&ServiceKey, &ServiceKey)| {
        format!("this also ends {old}, which has served for {new}; `stack rollback {}` starts it again", new.stack)
    };
    pairs.map(warning).collect()
}
