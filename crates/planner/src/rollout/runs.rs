//! Pure. The runs of scheduled jobs.
//!
//! The last handled due time is in the replicated state and only moves forward, so each due time starts at most one run, whichever
//! leader proposes it. The tasks of a run are those created after it started. A deploy therefore neither starts nor interrupts one.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use stack_model::job::{Concurrency, JobRun, JobSchedule, MissedFires, RunOutcome};
use stack_model::node::PROTOCOL_0_4;
use stack_model::{DesiredState, Milliseconds, Phase, Readiness, ServiceKey, Slot, Task, Timestamp};

use crate::command::{Change, Plan};
use crate::names::{because, located};
use crate::rejected::Rejected;
use crate::rollout::jobs::has_succeeded;
use crate::rollout::{desired_slots, is_current};
use crate::state::{Service, State};
use crate::volumes::reconciliation::awaited_hosts;

/// The number of runs kept for each job.
const MAX_RUNS: usize = 20;
/// A run that could not start within this time counts as missed.
const MAX_DELAY: Milliseconds = Milliseconds::from_seconds(30);
/// A run fails when nodes have rejected one of its tasks this often.
const MAX_REJECTIONS: usize = 3;
pub(crate) const NO_REPLICAS: &str = "the job is scaled to 0";
pub(crate) const STOPPED: &str = "the job was stopped";

/// The schedule state of a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Runs {
    /// Due times up to this one were handled, or are older than the schedule.
    pub last_due: Timestamp,
    /// Oldest first.
    pub history: Vec<JobRun>,
}

impl Runs {
    /// The run that has not ended.
    #[must_use]
    pub fn active(&self) -> Option<&JobRun> {
        self.history.iter().find(|run| run.outcome == RunOutcome::Running)
    }

    /// The run that created a task.
    #[must_use]
    pub fn run_of(&self, task: &Task) -> Option<&JobRun> {
        self.history.iter().rfind(|run| run.outcome != RunOutcome::Skipped && run.id < task.revision)
    }

    /// The last success is the evidence that a definition works. Controllers of 0.3 do not keep it.
    pub(crate) fn push(&mut self, run: JobRun, keeps_success: bool) {
        self.history.push(run);
        if self.history.len() > MAX_RUNS {
            // Skipped runs go first, so that a long run does not push out the results before it.
            let older = self.history.iter().take(MAX_RUNS / 2);
            let skipped = older.clone().position(|run| run.outcome == RunOutcome::Skipped);
            let success = self.history.iter().rfind(|run| keeps_success && run.outcome == RunOutcome::Succeeded);
            let ended = older.clone().position(|run| run.outcome != RunOutcome::Running && Some(run) != success);
            self.history.remove(skipped.or(ended).unwrap_or(0));
        }
    }
}

/// The schedule state after a change of the service. A new schedule starts now: its earlier due times were not missed.
pub(crate) fn tracked(old: Option<&Service>, new: &Service, now: Timestamp) -> Option<Runs> {
    let schedule = new.spec.schedule.as_ref()?;
    let is_same = |other: &JobSchedule| (&other.cron, &other.timezone) == (&schedule.cron, &schedule.timezone);
    let mut runs = new.runs.clone().unwrap_or(Runs { last_due: now, history: Vec::new() });
    if !old.filter(|old| old.removing == new.removing).and_then(|old| old.spec.schedule.as_ref()).is_some_and(is_same) {
        runs.last_due = runs.last_due.max(now);
    }
    Some(runs)
}

/// Ends the active run of a scheduled job, or starts or skips the one that is due.
pub(crate) fn plan(state: &State, key: &ServiceKey, service: &Service, now: Timestamp, plan: &mut Plan) {
    let (Some(schedule), Some(runs)) = (&service.spec.schedule, &service.runs) else { return };
    if service.removing {
        return;
    }
    if let Some(run) = runs.active() {
        let deadline = schedule.timeout.map(|timeout| run.started_at + timeout);
        let timed_out = schedule.timeout.filter(|_| deadline.is_some_and(|deadline| deadline <= now));
        let timed_out =
            timed_out.map(|timeout| (RunOutcome::TimedOut, Some(format!("it was stopped after {timeout}"))));
        if let Some((outcome, reason)) = result(state, key, service).or(timed_out) {
            plan.changes.push(Change::EndRun { service: key.clone(), run: run.id, outcome, reason });
            return;
        }
        deadline.into_iter().for_each(|deadline| plan.wake(deadline));
    }
    let is_queued = runs.active().is_some() && schedule.concurrency == Concurrency::Queue;
    // After a restore, only the hosts know which due times have had their run.
    let is_held = state.controllers_support(PROTOCOL_0_4) && awaited_hosts(state).is_some();
    let Some(times) = schedule.times().filter(|_| !service.stopped && !is_queued && !is_held) else { return };
    let Some(next) = times.next(runs.last_due) else { return };
    if next > now {
        return plan.wake(next);
    }
    let due = times.latest(runs.last_due, now).unwrap_or(next);
    // A queued run is not late while the previous one is active.
    let startable = runs.history.iter().filter_map(|run| run.ended_at).fold(due, Timestamp::max);
    let skip = if let Some(run) = runs.active() {
        Some(format!("run {} was still active", run.id))
    } else if service.spec.mode.slots() == Some(0) {
        Some(NO_REPLICAS.to_owned())
    } else if schedule.missed_fires == MissedFires::Skip && now.since(startable) > MAX_DELAY {
        Some(format!("it was missed by {}", now.since(due)))
    } else {
        None
    };
    plan.changes.push(Change::FireSchedule { service: key.clone(), due, skip });
}

/// The outcome of the active run, once its tasks have ended.
fn result(state: &State, key: &ServiceKey, service: &Service) -> Option<(RunOutcome, Option<String>)> {
    if service.stopped {
        return Some((RunOutcome::Failed, Some(STOPPED.to_owned())));
    }
    let is_away = |slot: &Slot| matches!(slot, Slot::Node(node) if state.nodes.get(node).is_none_or(|node| node.readiness == Readiness::Down));
    let mut slots = desired_slots(state, key, service);
    slots.retain(|slot| !is_away(slot));
    if slots.is_empty() {
        let reason = if service.spec.mode.slots().is_some() { NO_REPLICAS } else { "no host can run the job" };
        return Some((RunOutcome::Failed, Some(reason.to_owned())));
    }
    let mut failure = left_behind(state, key, service, &slots);
    for slot in slots {
        if has_succeeded(state, key, service, slot) {
            continue;
        }
        let tasks = || {
            state.tasks_in(key, slot).filter(|task| task.desired == DesiredState::Running && is_current(service, task))
        };
        let rejected = tasks().filter(|task| task.status.phase == Phase::Rejected).nth(MAX_REJECTIONS - 1);
        let failed = tasks().find(|task| task.status.phase == Phase::Failed).or(rejected)?;
        failure.get_or_insert(format!("{}{}", located(state, failed), because(failed)));
    }
    Some((if failure.is_some() { RunOutcome::Failed } else { RunOutcome::Succeeded }, failure))
}

/// Describes a task of the run that did not succeed in a slot that it no longer waits for. Scaling down gives up only unfinished work.
fn left_behind(state: &State, key: &ServiceKey, service: &Service, slots: &BTreeSet<Slot>) -> Option<String> {
    let tasks = state.tasks_of(key).filter(|task| is_current(service, task) && !slots.contains(&task.slot));
    tasks.filter(|task| !has_succeeded(state, key, service, task.slot)).find_map(|task| {
        if task.status.phase == Phase::Failed && task.desired == DesiredState::Running {
            return Some(format!("{}{}", located(state, task), because(task)));
        }
        matches!(task.slot, Slot::Node(_))
            .then(|| format!("{} did not finish: its host went down or was drained", located(state, task)))
    })
}

fn new_run(state: &State, due: Option<Timestamp>, skip: Option<String>) -> JobRun {
    let (ended_at, outcome) =
        if skip.is_some() { (Some(state.time), RunOutcome::Skipped) } else { (None, RunOutcome::Running) };
    JobRun { id: state.revision, due, started_at: state.time, ended_at, outcome, reason: skip }
}

/// Applies [`Change::FireSchedule`].
pub(crate) fn fire(state: &mut State, key: &ServiceKey, due: Timestamp, skip: Option<String>) -> bool {
    let (run, keeps_success) = (new_run(state, Some(due), skip), state.controllers_support(PROTOCOL_0_4));
    let service = state.services.get_mut(key).filter(|service| !service.removing && !service.stopped);
    let Some(runs) = service.and_then(|service| service.runs.as_mut()) else { return false };
    if due <= runs.last_due || (run.outcome == RunOutcome::Running && runs.active().is_some()) {
        return false;
    }
    runs.last_due = due;
    runs.push(run, keeps_success);
    true
}

/// Applies [`Change::EndRun`].
pub(crate) fn end(state: &mut State, key: &ServiceKey, id: u64, outcome: RunOutcome, reason: Option<String>) -> bool {
    let now = state.time;
    let runs = state.services.get_mut(key).and_then(|service| service.runs.as_mut());
    let run =
        runs.and_then(|runs| runs.history.iter_mut().find(|run| run.id == id && run.outcome == RunOutcome::Running));
    run.map(|run| (run.outcome, run.reason, run.ended_at) = (outcome, reason, Some(now))).is_some()
}

/// Starts a run outside the schedule.
pub(crate) fn start(state: &mut State, key: &ServiceKey) -> Result<(), Rejected> {
    let (run, keeps_success) = (new_run(state, None, None), state.controllers_support(PROTOCOL_0_4));
    let reject = |reason: String| Err(Rejected::NotPossible { action: format!("run `{key}`"), reason });
    let service = state.services.get_mut(key).filter(|service| !service.removing);
    let service = service.ok_or_else(|| Rejected::UnknownService { service: key.clone() })?;
    let Some(runs) = &mut service.runs else { return reject("it has no schedule".to_owned()) };
    if service.stopped {
        return reject(format!("it is stopped; `stack start {key}` starts it"));
    }
    if let Some(active) = runs.active() {
        return reject(format!("run {} is still active", active.id));
    }
    runs.push(run, keeps_success);
    Ok(())
}
