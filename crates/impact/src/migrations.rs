//! Pure. Jobs that a new version waits for.

use stack_model::lifecycle::DependencyCondition;
use stack_model::{ServiceKey, Task};
use stack_planner::State;

/// The first of these jobs that is running in one of `tasks`.
pub fn running<'a>(state: &State, mut tasks: impl Iterator<Item = &'a Task>) -> Option<&'a ServiceKey> {
    let is_awaited = |job: &ServiceKey| {
        state.services_of(&job.stack).any(|(_, service)| {
            let dependency = service.spec.depends_on.get(&job.service);
            let waits = !service.removing && service.rollout.is_gated();
            waits && dependency.is_some_and(|one| one.condition == DependencyCondition::Completed)
        })
    };
    let is_running = |task: &Task| task.is_active() && task.status.pid.is_some() && state.is_up(task.node);
    tasks.find(|task| is_running(task) && is_awaited(&task.service)).map(|task| &task.service)
}

/// Whether the `pre_start` steps of a service have not run, because it was released without replicas.
#[must_use]
pub fn are_left_out(state: &State, key: &ServiceKey) -> bool {
    let Some(stack) = state.stacks.get(&key.stack) else { return false };
    let released = stack.latest_release().and_then(|(version, _)| version.spec.as_deref()).unwrap_or(&stack.spec);
    let has_none = |name| {
        [released, &stack.spec]
            .iter()
            .all(|spec| spec.services.get(name).is_some_and(|one| one.mode.slots() == Some(0)))
    };
    let mut steps = stack.spec.services.iter().filter(|(_, step)| step.pre_start_of() == Some(key.service.as_str()));
    has_none(&key.service) && steps.any(|(name, _)| has_none(name))
}
