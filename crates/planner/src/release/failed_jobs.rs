//! Pure. The release of a scheduled job succeeds before its first run. So its runs tell whether a rollback should return to it.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::job::{JobRun, RunOutcome};
use stack_model::spec::ContainerSpec;
use stack_model::{ServiceName, ServiceSpec, StackSpec};

use super::history::files_of;
use crate::rollout::runs::{NO_REPLICAS, Runs, STOPPED};
use crate::state::{Stack, State};

/// Whether the runs of a job do the same in two versions of a stack, whenever they are due.
#[must_use]
pub fn is_same_job(one: &StackSpec, other: &StackSpec, name: &ServiceName) -> bool {
    let (Some(job), Some(rival)) = (one.services.get(name), other.services.get(name)) else { return false };
    let timeout = |job: &ServiceSpec| job.schedule.as_ref().map(|schedule| schedule.timeout);
    let unlabelled = |job: &ServiceSpec| ContainerSpec { labels: BTreeMap::new(), ..job.container.clone() };
    timeout(job) == timeout(rival)
        && (&job.networks, &job.resources, &job.placement) == (&rival.networks, &rival.resources, &rival.placement)
        && unlabelled(job) == unlabelled(rival)
        && files_of(one, name) == files_of(other, name)
}

/// Whether a job had only failed runs when its definition of a revision was last replaced.
#[must_use]
pub fn has_only_failed_at(stack: &Stack, revision: u64, name: &ServiceName) -> bool {
    let is_alike =
        |at| stack.spec_at(at).zip(stack.spec_at(revision)).is_some_and(|(one, other)| is_same_job(one, other, name));
    let releases = stack.versions.iter().rev().filter_map(|one| Some((one.revision, one.release.as_ref()?)));
    releases.skip(1).find(|(at, _)| is_alike(*at)).is_some_and(|(_, last)| last.failed_jobs.contains(name))
}

/// The scheduled jobs whose runs have only failed since they got their present definition, or else when they last had it.
pub(crate) fn only_failed(state: &State, stack: &Stack) -> BTreeSet<ServiceName> {
    let has_only_failed = |name: &ServiceName, runs: &Runs| {
        let is_alike = |at: &u64| stack.spec_at(*at).is_some_and(|spec| is_same_job(spec, &stack.spec, name));
        let since = stack.versions.iter().rev().map(|version| version.revision).take_while(is_alike).last();
        let has_had_chance = |run: &&JobRun| !matches!(run.reason.as_deref(), Some(NO_REPLICAS | STOPPED));
        let own = runs.history.iter().filter(|run| Some(run.id) > since).filter(has_had_chance);
        let ended = own.filter(|run| !matches!(run.outcome, RunOutcome::Running | RunOutcome::Skipped));
        let before = || since.is_some_and(|since| has_only_failed_at(stack, since, name));
        ended.map(|run| run.outcome != RunOutcome::Succeeded).min().unwrap_or_else(before)
    };
    let jobs = state.services_of(&stack.spec.name).filter_map(|(key, job)| Some((&key.service, job.runs.as_ref()?)));
    jobs.filter(|(name, runs)| has_only_failed(name, runs)).map(|(name, _)| name.clone()).collect()
}
