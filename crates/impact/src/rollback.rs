//! Pure. What a user's rollback restores.

use stack_model::release::{ReleaseOutcome, RolloutAction};
use stack_model::{FileKind, ServiceName, StackName, StackSpec};
use stack_planner::release::Release;
use stack_planner::release::failed_jobs::{has_only_failed_at, is_same_job};
use stack_planner::release::history::Version;
use stack_planner::release::rollback::{Choice, Scope, Target, choose, of_latest};
use stack_planner::rollout::verdict::late_evidence;
use stack_planner::{Command, Stack, State};

/// The stack, with the services of its releases that have turned out never to work.
#[must_use]
pub fn with_late_evidence(state: &State, stack: &Stack) -> Stack {
    let mut marked = stack.clone();
    let latest = stack.latest_release().map(|(version, _)| version.revision);
    for version in &mut marked.versions {
        let Some(release) = version.release.as_mut().filter(|one| one.outcome == ReleaseOutcome::Succeeded) else {
            continue;
        };
        if Some(version.revision) == latest {
            release.unproven.extend(late_evidence(state, stack).disproved);
        }
        let services = &version.spec.as_ref().unwrap_or(&stack.spec).services;
        let jobs = services.iter().filter(|(_, service)| service.schedule.is_some()).map(|(name, _)| name);
        release.unproven.extend(jobs.filter(|name| has_better_job(stack, version.revision, name)).cloned());
    }
    marked
}

/// Whether the runs of a job have only failed in a revision, and a rollback can take an earlier definition instead. It neither removes
/// the job nor leaves it as it is, because the cause of the failures may be elsewhere.
fn has_better_job(stack: &Stack, revision: u64, name: &ServiceName) -> bool {
    let range = stack.rollback_limit().unwrap_or(0)..revision;
    let has_worked = |version: &&Version| {
        let has_succeeded = |one: &Release| one.outcome == ReleaseOutcome::Succeeded && !one.unproven.contains(name);
        !version.scaled
            && version.release.as_ref().is_none_or(has_succeeded)
            && !has_only_failed_at(stack, version.revision, name)
    };
    let is_other = |revision| {
        stack
            .spec_at(revision)
            .is_some_and(|spec| spec.services.contains_key(name) && !is_same_job(spec, &stack.spec, name))
    };
    let better = || stack.versions.iter().filter(|version| range.contains(&version.revision)).rfind(has_worked);
    has_only_failed_at(stack, revision, name)
        && is_other(revision)
        && better().is_some_and(|one| is_other(one.revision))
}

/// The specification after a rollback of this scope.
#[must_use]
pub fn restored(stack: &Stack, scope: Scope<'_>, target: &Target) -> Option<StackSpec> {
    let (current, previous) = (&*stack.spec, target.spec(stack)?);
    let Scope::Service(name) = scope else { return Some(previous) };
    let mut spec = current.clone();
    spec.services.insert(name.clone(), previous.services.get(name)?.clone());
    // Its `pre_start` steps are part of its definition.
    spec.services.retain(|_, service| service.pre_start_of() != Some(name.as_str()));
    let steps = previous.services.iter().filter(|(_, service)| service.pre_start_of() == Some(name.as_str()));
    spec.services.extend(steps.map(|(step, service)| (step.clone(), service.clone())));
    // The service may need resources that were since removed from the stack. Resources that still exist keep their
    // current definition for the other services, except for files that only this service reads.
    let others = |kind: FileKind, key: &str| {
        let all = current.services.iter();
        let mut others = all.filter(|(other, spec)| *other != name && spec.pre_start_of() != Some(name.as_str()));
        others.any(|(_, other)| other.file_keys(kind).any(|used| used == key))
    };
    for (key, network) in &previous.networks {
        spec.networks.entry(key.clone()).or_insert_with(|| network.clone());
    }
    for (key, volume) in &previous.volumes {
        spec.volumes.entry(key.clone()).or_insert_with(|| volume.clone());
    }
    for kind in [FileKind::Secret, FileKind::Config] {
        for (key, file) in previous.files(kind) {
            if !spec.files(kind).contains_key(key) || !others(kind, key) {
                spec.files_mut(kind).insert(key.clone(), file.clone());
            }
        }
    }
    Some(spec)
}

/// The command for an operator's action. `None` if it would repeat an abort.
#[must_use]
pub fn rollout_command(
    state: &State,
    name: StackName,
    action: RolloutAction,
    expected: Option<u64>,
) -> Option<Command> {
    let stack = state.stacks.get(&name).filter(|stack| action == RolloutAction::Abort && !stack.removing);
    let latest = stack.and_then(Stack::latest_release).map(|(version, _)| version.revision);
    let release = expected.or(latest);
    if release == latest && matches!(stack.and_then(|stack| choose(stack, Scope::Latest)), Some(Choice::Repeated(_))) {
        return None;
    }
    Some(Command::Rollout { stack: name, action, release, target: stack.and_then(|stack| of_latest(state, stack)) })
}
