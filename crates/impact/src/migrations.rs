//! Pure. Jobs that a new version waits for.

use stack_model::lifecycle::DependencyCondition;
use stack_model::release::ReleaseKind;
use stack_model::{ServiceKey, ServiceName, StackSpec, Task};
use stack_planner::{Stack, State};

/// Each service with each job that it waits for.
fn pairs(spec: &StackSpec) -> impl Iterator<Item = (&ServiceName, &ServiceName)> {
    spec.services.iter().flat_map(|(name, service)| {
        let jobs = service.depends_on.iter().filter(|(_, how)| how.condition == DependencyCondition::Completed);
        jobs.map(move |(job, _)| (name, job))
    })
}

/// The first of these jobs that is running in one of `tasks`.
pub fn running<'a>(state: &State, mut tasks: impl Iterator<Item = &'a Task>) -> Option<&'a ServiceKey> {
    // A client may have removed its service a moment ago.
    let is_awaited = |job: &ServiceKey| {
        let Some(stack) = state.stacks.get(&job.stack) else { return false };
        let mut specs = stack.versions.iter().flat_map(|version| &version.spec).chain([&stack.spec]);
        specs.any(|spec| pairs(spec).any(|(_, name)| *name == job.service))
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

/// Why an automatic update of an image would change only one of a service and its migration.
#[must_use]
pub fn splitting_update(state: &State, stack: &Stack, reference: &str) -> Option<String> {
    let has_image = |spec: &StackSpec, name: &ServiceName| {
        spec.services.get(name).is_some_and(|one| one.refresh.is_some() && one.container.image.reference == reference)
    };
    let is_stopped = |name: &ServiceName| {
        let key = ServiceKey { stack: stack.spec.name.clone(), service: name.clone() };
        state.services.get(&key).is_some_and(|service| service.stopped)
    };
    let deploy = stack
        .versions
        .iter()
        .rfind(|one| one.release.as_ref().is_some_and(|release| release.kind == ReleaseKind::Deploy));
    let deployed = deploy.map(|version| version.spec.as_deref().unwrap_or(&stack.spec));
    pairs(&stack.spec).find_map(|(service, job)| {
        let is_step = stack.spec.services.get(job)?.pre_start_of() == Some(service.as_str());
        let were_alike = deployed.map_or(is_step, |spec| has_image(spec, service) && has_image(spec, job));
        match [service, job].map(|name| has_image(&stack.spec, name)) {
            [false, false] => None,
            _ if is_stopped(service) || is_stopped(job) => Some(format!("{service} or its migration {job} is stopped")),
            [true, true] => None,
            _ => were_alike.then(|| format!("{service} and its migration {job} no longer have the same image")),
        }
    })
}
