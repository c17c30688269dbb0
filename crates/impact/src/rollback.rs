//! Pure. What a user's rollback restores, and where that differs from what the user may expect.

use stack_model::release::ReleaseOutcome;
use stack_model::{FileKind, ServiceName, StackSpec};
use stack_planner::release::history::{Version, has_same_definition};
use stack_planner::release::rollback::{Scope, Target, dropped_scalings};
use stack_planner::rollout::verdict::late_evidence;
use stack_planner::{Stack, State};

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
        let is_avoidable = |name: &&ServiceName| has_better_job(stack, version.revision, name);
        release.unproven.extend(failed_jobs(stack, version.revision).filter(is_avoidable).cloned());
    }
    marked
}

/// The scheduled jobs of a version whose runs have only failed, for as long as they had that definition.
fn failed_jobs(stack: &Stack, revision: u64) -> impl Iterator<Item = &ServiceName> {
    let spec = stack.spec_at(revision);
    let jobs = spec.into_iter().flat_map(|spec| &spec.services).filter(|(_, service)| service.schedule.is_some());
    jobs.map(|(name, _)| name).filter(move |name| {
        let is_alike = |later: &&Version| has_job_of(stack, later.revision, spec, name);
        let alike = stack.versions.iter().filter(|later| later.revision >= revision).take_while(is_alike);
        let last = alike.filter_map(|later| later.release.as_ref()).last();
        last.is_some_and(|last| last.failed_jobs.contains(*name))
    })
}

fn has_job_of(stack: &Stack, revision: u64, other: Option<&StackSpec>, name: &ServiceName) -> bool {
    stack.spec_at(revision).zip(other).is_some_and(|(spec, other)| has_same_definition(spec, other, name))
}

/// Whether a rollback can take an earlier definition of a job instead. It neither removes the job nor leaves it as it is, because
/// the cause of the failures may be elsewhere.
fn has_better_job(stack: &Stack, revision: u64, name: &ServiceName) -> bool {
    let range = stack.rollback_limit().unwrap_or(0)..revision;
    let has_worked = |version: &&Version| {
        let has_succeeded = version
            .release
            .as_ref()
            .is_none_or(|release| release.outcome == ReleaseOutcome::Succeeded && !release.unproven.contains(name));
        !version.scaled && has_succeeded && !failed_jobs(stack, version.revision).any(|failed| failed == name)
    };
    let is_present = |revision| has_job_of(stack, revision, Some(&stack.spec), name);
    let better = stack.versions.iter().filter(|version| range.contains(&version.revision)).rfind(has_worked);
    !is_present(revision)
        && better.is_some_and(|better| {
            !is_present(better.revision)
                && stack.spec_at(better.revision).is_some_and(|spec| spec.services.contains_key(name))
        })
}

/// Warnings about the return to a specification.
#[must_use]
pub fn warnings(stack: &Stack, restored: &StackSpec) -> Vec<String> {
    let mut warnings = dropped_scalings(stack, restored);
    let jobs = restored.services.iter().filter(|(_, service)| service.schedule.is_some()).map(|(name, _)| name);
    for name in jobs.filter(|name| !has_same_definition(restored, &stack.spec, name)) {
        let mut is_named = false;
        // Newest first, down to the version that is restored.
        for revision in stack.versions.iter().rev().skip(1).map(|version| version.revision) {
            let has_failed = failed_jobs(stack, revision).any(|failed| failed == name);
            let key = format!("{}/{name}", restored.name);
            if has_job_of(stack, revision, Some(restored), name) {
                warnings.extend(has_failed.then(|| format!("{key} returns to a version whose runs have only failed")));
                break;
            }
            if has_failed
                && !has_job_of(stack, revision, Some(&stack.spec), name)
                && !std::mem::replace(&mut is_named, true)
            {
                warnings.push(format!("{key} does not return to revision {revision}, where its runs have only failed"));
            }
        }
    }
    warnings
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
