//! Pure. The leader's evaluation of a release in progress: it has succeeded, it has failed, or it waits for a stated reason.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use stack_model::lifecycle::DependencyCondition;
use stack_model::release::ReleaseOutcome;
use stack_model::report::LISTEN_TIMEOUT;
use stack_model::spec::RestartCondition;
use stack_model::{DesiredState, Exit, Milliseconds, Phase, ServiceKey, ServiceName, ServiceSpec, Task, Timestamp};

use crate::names::{because, located, node_name, task_name};
use crate::partners::sibling;
use crate::rollout::machine::Rollout;
use crate::rollout::published_ports::dead_port;
use crate::rollout::status::{ServiceStatus, status_of};
use crate::rollout::{former_slots, gates, is_current, listeners, stable, transfers};
use crate::state::{Service, Stack, State};

/// The number of restarts after which a container that is not ready counts as crash-looping.
pub const CRASH_LOOP_RESTARTS: u32 = 3;
const MIN_STEADY_RUN: Milliseconds = Milliseconds::from_seconds(10);
/// Within this time after a release, the leader has probed its routes.
const FIRST_PROBE: Milliseconds = Milliseconds::from_seconds(15);
/// How long a rejected task is retried, possibly on other nodes, before its release fails.
const PLACEMENT_TIMEOUT: Milliseconds = Milliseconds::from_seconds(3);

/// How a release ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Verdict {
    pub outcome: ReleaseOutcome,
    /// Why it did not succeed.
    pub reason: Option<String>,
    /// The service that made it fail.
    pub failed_service: Option<ServiceName>,
    /// Its services that had not converged.
    pub unproven: BTreeSet<ServiceName>,
}

/// The state of a release in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Evaluation {
    /// It can be ended.
    Decided(Verdict),
    /// It is not decided yet.
    Waiting {
        /// What each unfinished service waits for.
        reasons: Vec<String>,
        /// It cannot end until an operator resumes or promotes it.
        needs_operator: bool,
        /// When the evaluation may change even if the state does not.
        wake_at: Option<Timestamp>,
    },
}

/// Evaluates the release in progress. `None` if there is none.
#[must_use]
pub fn evaluate(state: &State, stack: &Stack, now: Timestamp) -> Option<Evaluation> {
    let (version, release) = stack.release_in_progress()?;
    let released = version.spec.as_deref().unwrap_or(&stack.spec);
    let (mut reasons, mut unproven, mut wake_times) = (Vec::new(), BTreeSet::new(), Vec::new());
    let (mut failure, mut needs_operator) = (None, false);
    // It restores the definition of a stopped service without starting it.
    let is_automatic_rollback =
        stack.versions.iter().filter_map(|other| other.release.as_ref()).any(|failed| {
            failed.atomic && failed.failed_service.is_some() && failed.successor == Some(version.revision)
        });
    let services = release.services.iter().filter_map(|name| {
        state.services.get_key_value(&ServiceKey { stack: stack.spec.name.clone(), service: name.clone() })
    });
    for (key, service) in services.clone() {
        let (name, status) = (&key.service, status_of(state, key, service));
        let has_replicas = |spec: &ServiceSpec| spec.mode.slots() != Some(0);
        let is_scaled_away = !has_replicas(&service.spec) && released.services.get(name).is_some_and(has_replicas);
        let outsiders = gates::awaited_outside(state, (key, service), &release.services);
        let is_probed = release.atomic && service.spec.ingress.iter().any(|route| route.redirect.is_none());
        let serving = last_ready(state, key, service).filter(|_| is_probed).map(|ready| ready.max(version.time));
        let refusing = serving.and_then(|serving| Some(refuses_since(state, key, service, version.time)?.max(serving)));
        let dead = dead_port(state, (key, service), |task| task.service == *key && is_current(service, task));
        let dead = dead.and_then(|(port, target)| {
            let deadline = last_ready(state, key, service)?.max(version.time) + LISTEN_TIMEOUT;
            Some((format!("0.0.0.0:{target}, the target of its published port {port}"), deadline))
        });
        let problem = if service.removing || (service.stopped && is_automatic_rollback) {
            None
        } else if service.stopped || is_scaled_away {
            Some(format!("{name} was stopped before its release ended"))
        } else if refusing.is_some_and(|since| since + LISTEN_TIMEOUT <= now) {
            Some(format!("no task of {name} accepts connections on the port and in the protocol of its route"))
        } else if let Some((address, _)) = dead.as_ref().filter(|(_, deadline)| *deadline <= now) {
            Some(format!(
                "{name} no longer listens on {address}; correct `ports`, or cover a slow start with a health check"
            ))
        } else {
            failed_update(name, service, release.atomic)
                .or_else(|| former_version(state, key, service))
                .or_else(|| lost_all_hosts(state, key, service))
                .or_else(|| undone_dependency(state, key, service))
                .or_else(|| failed_since(state, (key, service), &status, version.time))
                .or_else(|| failed_dependency(state, key, service, &release.services))
                .or_else(|| outsiders.iter().find_map(|other| failed_outsider(state, name, *other)))
                .or_else(|| rejected_task(state, key, service, now, &mut wake_times))
        };
        let ready_at = last_ready(state, key, service).map_or(now, |ready| ready + release.min_ready);
        if let Some(problem) = problem {
            failure.get_or_insert((name, service, problem));
        } else if state.tasks_of(key).any(|task| task.newer && task.is_active()) {
            reasons.push(format!("{name} runs a version that is newer than the restored backup"));
        } else if status.desired == 0 && is_untried(state, key, service) {
            reasons.push(format!("{name}: all its hosts are down"));
        } else if !status.converged || service.removing || service.rollout.is_rolled_back() {
            let mut involved = outsiders.into_iter().chain([(key, service)]);
            needs_operator |=
                involved.any(|(key, one)| one.rollout.is_paused() || stable::awaits_promotion(state, key, one));
            reasons.push(waiting_reason(state, key, service, &status));
        } else if ready_at > now {
            wake_times.push(ready_at);
            reasons.push(format!("{name} must stay ready for {}", release.min_ready));
        } else if refusing.is_some() || serving.is_some_and(|since| since + FIRST_PROBE > now) {
            wake_times.extend(serving.map(|since| since + FIRST_PROBE).filter(|end| *end > now));
            reasons.push(format!("{name} must accept connections for its routes"));
        } else if let Some((address, _)) = &dead {
            reasons.push(format!("{name} must listen on {address}"));
        } else {
            continue;
        }
        wake_times.extend(refusing.map(|since| since + LISTEN_TIMEOUT).filter(|end| *end > now));
        wake_times.extend(dead.map(|(_, deadline)| deadline).filter(|end| *end > now));
        unproven.insert(name.clone());
    }
    let Some((name, service, mut reason)) = failure else {
        return Some(if reasons.is_empty() {
            Evaluation::Decided(Verdict {
                outcome: ReleaseOutcome::Succeeded,
                reason: None,
                failed_service: None,
                unproven,
            })
        } else {
            Evaluation::Waiting { reasons, needs_operator, wake_at: wake_times.into_iter().min() }
        });
    };
    let mut outcome = ReleaseOutcome::Failed;
    if service.rollout.is_rolled_back() && !release.atomic {
        let previous = stack.versions.iter().map(|other| other.revision).rfind(|other| *other < version.revision);
        let is_new = |other: &Service| Some(other.version) > previous && !other.rollout.is_rolled_back();
        let kept: Vec<&str> =
            services.filter(|(_, other)| is_new(other)).map(|(key, _)| key.service.as_str()).collect();
        if kept.is_empty() {
            outcome = ReleaseOutcome::RolledBack;
        } else {
            reason.push_str(&format!("; not rolled back: {}", kept.join(", ")));
        }
    }
    Some(Evaluation::Decided(Verdict { outcome, reason: Some(reason), failed_service: Some(name.clone()), unproven }))
}

/// What has become known about the services of the latest release after its verdict.
#[derive(Default)]
pub struct LateEvidence {
    /// They were left unproven, and work by now. A release fails with its first service, and does not wait for the others.
    pub(crate) recovered: BTreeSet<ServiceName>,
    /// They have succeeded and never worked: a route was dead from the start, or they had no replicas then.
    pub disproved: BTreeSet<ServiceName>,
}

#[must_use]
pub fn late_evidence(state: &State, stack: &Stack) -> LateEvidence {
    let Some((version, release)) = stack.latest_release() else { return LateEvidence::default() };
    let is_steady = |task: &Task| {
        let time = if task.status.restarts == 0 { release.min_ready } else { release.min_ready.max(MIN_STEADY_RUN) };
        task.ready_since.is_some_and(|since| since + time <= state.time)
    };
    let works = |(key, service): &(&ServiceKey, &Service)| {
        let status = status_of(state, key, service);
        status.converged
            && (status.desired > 0 || service.runs.is_some())
            && service.rollout == Rollout::Complete
            && refuses_since(state, key, service, Timestamp(0)).is_none()
            && dead_port(state, (key, service), |task| task.service == **key).is_none()
            && !stable::has_lost_its_update(state, key, service)
            && current_tasks(state, key, service).filter(|task| task.is_active()).all(is_steady)
    };
    let has_never_worked = |(key, service): &(&ServiceKey, &Service)| {
        let released = version.spec.as_deref().unwrap_or(&stack.spec).services.get(&key.service);
        let is_broken = |task: &Task| {
            !task.status.ready && task.status.has_had_failure() && task.was_ready_for < Some(MIN_STEADY_RUN)
        };
        let was_untried = released.is_some_and(|released| released.mode.slots() == Some(0));
        (was_untried && current_tasks(state, key, service).map(is_broken).min() == Some(true))
            || refuses_since(state, key, service, Timestamp(0))
                .zip(release.ended_at)
                .is_some_and(|(since, end)| since <= end + FIRST_PROBE)
    };
    let unproven = state.services_of(&stack.spec.name).filter(|(key, _)| release.unproven.contains(&key.service));
    let judged = state.services_of(&stack.spec.name).filter(|(key, _)| release.services.contains(&key.service));
    LateEvidence {
        recovered: unproven.filter(works).map(|(key, _)| key.service.clone()).collect(),
        disproved: judged.filter(has_never_worked).map(|(key, _)| key.service.clone()).collect(),
    }
}

/// Ignores the routes that were dead before `start`.
fn refuses_since(state: &State, key: &ServiceKey, service: &Service, start: Timestamp) -> Option<Timestamp> {
    let times =
        service.spec.ingress.iter().filter_map(|route| state.alerts.refusing_upstreams.get(&route.upstream(key)));
    times.copied().filter(|since| *since >= start).min()
}

/// The tasks of the current version that were not told to stop.
fn current_tasks<'a>(state: &'a State, key: &ServiceKey, service: &'a Service) -> impl Iterator<Item = &'a Task> {
    // The runs of a scheduled job have their own outcomes.
    let counts = move |task: &&Task| service.runs.is_none() && task.desired == DesiredState::Running;
    state.tasks_of(key).filter(counts).filter(move |task| is_current(service, task))
}

/// Whether a service should have tasks, and has none of its current version.
fn is_untried(state: &State, key: &ServiceKey, service: &Service) -> bool {
    service.runs.is_none()
        && current_tasks(state, key, service).next().is_none()
        && !super::desired_slots(state, key, service).is_empty()
}

fn last_ready(state: &State, key: &ServiceKey, service: &Service) -> Option<Timestamp> {
    current_tasks(state, key, service).filter_map(|task| task.ready_since).max()
}

/// An automatic rollback is awaited, so that the client returns when the old version serves again.
fn failed_update(name: &ServiceName, service: &Service, is_atomic: bool) -> Option<String> {
    let reason = service.rollout.failure()?;
    let state = match service.rollout {
        Rollout::RollingBack { .. } if !is_atomic => return None,
        Rollout::RollingBack { .. } | Rollout::RolledBack { .. } => "rolled back",
        _ => "paused",
    };
    Some(format!("the update of {name} is {state}: {reason}"))
}

fn former_version(state: &State, key: &ServiceKey, service: &Service) -> Option<String> {
    (!service.rollout.is_rolled_back() && stable::has_lost_its_update(state, key, service))
        .then(|| format!("the update of {} is rolled back", key.service))
}

/// An automatic rollback is reported as the failure of that dependency, once it has ended.
fn undone_dependency(state: &State, key: &ServiceKey, service: &Service) -> Option<String> {
    let mut dependencies = service.spec.depends_on.keys().filter_map(|name| state.services.get(&sibling(key, name)));
    let is_automatic = dependencies.any(|other| other.rollout.is_rolled_back());
    gates::undone_dependency(state, key, service).filter(|_| !is_automatic)
}

/// Why the new version of a service waits for something that may never come. A restart would wait, too.
#[must_use]
pub fn held_back(state: &State, key: &ServiceKey) -> Option<String> {
    let service = state.services.get(key)?;
    let lacks_host = || {
        stable::fits_nowhere(state, key, service).then(|| format!("no host fits the new version of {}", key.service))
    };
    gates::undone_dependency(state, key, service).or_else(|| awaited_transfer(state, key, service)).or_else(lacks_host)
}

fn awaited_transfer(state: &State, key: &ServiceKey, service: &Service) -> Option<String> {
    let (name, other) = (&key.service, &transfers::awaited(state, key, service)?.service);
    Some(format!("{name} keeps its old tasks until {other} can take their ports, routes and aliases"))
}

/// Such a release would be an outage, and the target of later rollbacks.
fn lost_all_hosts(state: &State, key: &ServiceKey, service: &Service) -> Option<String> {
    former_slots::has_lost_all_hosts(state, key, service).then(|| {
        format!("no host matches the new placement constraints of {}; label a host, or remove the service", key.service)
    })
}

/// Describes tasks that have failed permanently or are crash-looping.
pub(crate) fn failed_tasks(
    state: &State,
    key: &ServiceKey,
    service: &Service,
    status: &ServiceStatus,
) -> Option<String> {
    failed_since(state, (key, service), status, Timestamp(0))
}

/// The restarts before `start` count only while the task is in the backoff of a tight loop.
fn failed_since(
    state: &State,
    (key, service): (&ServiceKey, &Service),
    status: &ServiceStatus,
    start: Timestamp,
) -> Option<String> {
    if status.failed > 0 {
        return Some(format!("{} of {} tasks of {} failed permanently", status.failed, status.desired, key.service));
    }
    if let Some(task) = current_tasks(state, key, service).find(|task| listeners::has_timed_out(state, service, task)) {
        return Some(format!("{} is not ready{}", located(state, task), because(task)));
    }
    let restart = service.spec.restart;
    let has_retry_limit =
        service.spec.mode.is_job() && (restart.max_attempts.is_some() || restart.condition == RestartCondition::None);
    let is_crash_looping = |task: &&Task| {
        let counts = |exit: &Exit| {
            exit.time >= start || (task.status.pid.is_none() && exit.time.since(exit.started_at) < MIN_STEADY_RUN)
        };
        let is_recent = task.created_at >= start || task.status.exits.iter().all(counts);
        task.is_active() && !task.status.ready && task.status.restarts >= CRASH_LOOP_RESTARTS && is_recent
    };
    let task = current_tasks(state, key, service).filter(|_| !has_retry_limit).find(is_crash_looping)?;
    let starts = task.status.restarts + 1;
    Some(format!("{} has been started {starts} times and keeps exiting{}", located(state, task), because(task)))
}

/// Describes a failed job that a service waits for, and that its release does not run again.
pub(crate) fn failed_dependency(
    state: &State,
    key: &ServiceKey,
    service: &Service,
    released: &BTreeSet<ServiceName>,
) -> Option<String> {
    let mut awaited = service.spec.depends_on.iter().filter(|(name, dependency)| {
        service.rollout.is_gated()
            && dependency.condition == DependencyCondition::Completed
            && !dependency.optional
            && !released.contains(*name)
    });
    awaited.find_map(|(name, _)| {
        let job_key = ServiceKey { stack: key.stack.clone(), service: name.clone() };
        let job = state.services.get(&job_key)?;
        let problem = failed_tasks(state, &job_key, job, &status_of(state, &job_key, job))?;
        Some(format!("{} depends on {name}: {problem}", key.service))
    })
}

/// Describes an awaited dependency that has failed in an earlier release.
fn failed_outsider(state: &State, name: &ServiceName, (key, other): (&ServiceKey, &Service)) -> Option<String> {
    let is_unproven = state.stacks.get(&key.stack)?.latest_release()?.1.unproven.contains(&key.service);
    let problem = failed_update(&key.service, other, false)
        .or_else(|| gates::undone_dependency(state, key, other))
        .or_else(|| failed_tasks(state, key, other, &status_of(state, key, other)));
    Some(format!("{name} depends on {}: {}", key.service, problem.filter(|_| is_unproven)?))
}

/// Describes a slot whose tasks have been rejected for too long.
fn rejected_task(
    state: &State,
    key: &ServiceKey,
    service: &Service,
    now: Timestamp,
    wake_times: &mut Vec<Timestamp>,
) -> Option<String> {
    let rejected = current_tasks(state, key, service).filter(|task| task.status.phase == Phase::Rejected);
    for first in rejected {
        let last = state.tasks_in(key, first.slot).max_by_key(|task| (task.revision, task.id))?;
        let deadline = first.ended_at.unwrap_or(now) + PLACEMENT_TIMEOUT;
        if last.status.phase != Phase::Rejected {
            continue;
        }
        if deadline <= now {
            return Some(format!(
                "{} cannot run on {}{}",
                task_name(state, last),
                node_name(state, last.node),
                because(last)
            ));
        }
        wake_times.push(deadline);
    }
    None
}

fn waiting_reason(state: &State, key: &ServiceKey, service: &Service, status: &ServiceStatus) -> String {
    let name = &key.service;
    let unready = current_tasks(state, key, service).find(|task| task.is_active() && !task.status.ready);
    if let Some(new) = state.tasks_of(key).find_map(|task| crate::renames::stood_in_for(state, task).next()) {
        format!("{name} serves until {} can", new.service)
    } else if service.removing {
        format!("{name} is being removed")
    } else if service.rollout.is_rolled_back() {
        format!("{name} is being rolled back")
    } else if service.rollout.is_paused() {
        format!("the rollout of {name} is paused")
    } else if stable::awaits_promotion(state, key, service) {
        format!("the canaries of {name} are ready and await promotion")
    } else if let Some(reason) = awaited_transfer(state, key, service) {
        reason
    } else if let Some(unplaced) = &service.unplaced {
        format!("{name}: {}", unplaced.reason)
    } else if let Some(task) = unready {
        format!("{} is not ready{}", located(state, task), because(task))
    } else if service.spec.mode.is_job() {
        format!("{name}: {} of {} tasks have completed", status.completed, status.desired)
    } else if status.updated == status.desired {
        format!("{name}: all tasks are updated, and are being monitored")
    } else {
        format!("{name}: {} of {} tasks are updated", status.updated, status.desired)
    }
}
