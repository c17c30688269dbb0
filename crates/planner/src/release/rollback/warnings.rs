//! Pure. Where the result of a rollback differs from what a user may expect.

use stack_model::{ServiceName, ServiceSpec, StackSpec};

use crate::release::failed_jobs::{has_only_failed_at, is_same_job};
use crate::state::Stack;

/// Warnings about the return to a specification.
#[must_use]
pub fn of(stack: &Stack, restored: &StackSpec) -> Vec<String> {
    let scalings = stack.spec.services.iter().filter_map(|service| dropped_scaling(stack, restored, service));
    let jobs = restored.services.iter().filter_map(|job| failed_job(stack, restored, job));
    scalings.chain(jobs).map(|warning| format!("{}/{warning}", restored.name)).collect()
}

fn dropped_scaling(
    stack: &Stack,
    restored: &StackSpec,
    (name, service): (&ServiceName, &ServiceSpec),
) -> Option<String> {
    let count =
        service.mode.slots().filter(|_| service.container.sidecar.is_none() && stack.scaled_at(name).is_some())?;
    let result = match restored.services.get(name).map(|old| old.mode.slots()) {
        Some(Some(old)) if old == count => return None,
        Some(Some(old)) => format!("returns to {old}"),
        Some(None) => "returns to global mode".to_owned(),
        None => "is removed".to_owned(),
    };
    Some(format!("{name} was scaled to {count}, and {result}"))
}

fn failed_job(stack: &Stack, restored: &StackSpec, (name, job): (&ServiceName, &ServiceSpec)) -> Option<String> {
    let is_like = |revision: &u64, other| stack.spec_at(*revision).is_some_and(|spec| is_same_job(spec, other, name));
    let is_unchanged = stack.spec.services.get(name) == Some(job) && is_same_job(restored, &stack.spec, name);
    let earlier = stack.versions.iter().rev().skip(1).map(|version| version.revision);
    let own = earlier.clone().find(|at| job.schedule.is_some() && !is_unchanged && is_like(at, restored))?;
    if has_only_failed_at(stack, own, name) {
        return Some(format!("{name} returns to a version whose runs have only failed"));
    }
    let mut between = earlier.take_while(|at| *at > own).filter(|at| !is_like(at, &stack.spec));
    let skipped = between.find(|at| has_only_failed_at(stack, *at, name))?;
    Some(format!("{name} does not return to revision {skipped}, where its runs have only failed"))
}
