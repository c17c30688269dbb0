//! Scheduled volume backups. The leader triggers each one on the volume's host, and the last result is recorded in the
//! state. A backup stays due until it has succeeded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use stack_api::volumes::SaveVolumeRequest;
use stack_api::{ErrorBody, ErrorCode, routes};
use stack_faults::Backoff;
use stack_model::node::{PROTOCOL_0_2, PROTOCOL_0_3};
use stack_model::schedule::Schedule;
use stack_model::spec::BackupSpec;
use stack_model::{Contents, Timestamp};
use stack_planner::volumes::backups::{Scheduled, credentials, scheduled};
use stack_planner::volumes::copies::current_nodes;
use stack_planner::volumes::moves::{LastBackup, VolumeChange};
use stack_planner::{Command, State};

use super::Control;
use super::driver::{Next, Pass, Step};
use super::jobs::Jobs;

/// The delay before a failed backup is retried.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// The number of attempts before a failure is recorded.
const ATTEMPTS: u32 = 3;
/// For the attempts after that. Each may run hooks and pause the containers.
const LATE_BACKOFF: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_secs(3600));
/// Schedules rarely change.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum interval between schedule checks, because the clock can be changed.
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// Pure. The volumes whose backups are due, each with its scheduled time, and the next due time.
fn due(state: &State, now: Timestamp) -> (Vec<(String, Timestamp)>, Option<Timestamp>) {
    let (mut found, mut next) = (Vec::new(), None::<Timestamp>);
    for Scheduled { name, home, stack, spec } in scheduled(state) {
        let Ok(schedule) = spec.schedule.parse::<Schedule>() else { continue };
        let after = schedule.next(now);
        next = [next, after].into_iter().flatten().min();
        // A new stack has no missed backups.
        let last = home.backup.as_ref().map_or(stack.created_at, |last| last.due);
        found.extend(schedule.last(now).filter(|time| *time > last).map(|time| (name.to_owned(), time)));
    }
    (found, next)
}

/// Pure. The volumes whose last scheduled backup has failed and whose hosts are up, each with the time of the failed one.
fn failed(state: &State, now: Timestamp) -> BTreeMap<String, Timestamp> {
    let failed = scheduled(state).filter_map(|Scheduled { name, home, stack, spec }| {
        let last = home.backup.as_ref().filter(|last| last.problem.is_some())?;
        let is_owed =
            spec.schedule.parse::<Schedule>().ok()?.last(now)? > last.last_success().unwrap_or(stack.created_at);
        (is_owed && current_nodes(state, name).iter().all(|node| state.is_up(*node)))
            .then(|| (name.to_owned(), last.due))
    });
    failed.collect()
}

/// Runs due backups, at most one per volume at a time.
#[derive(Default)]
pub(super) struct Backups {
    jobs: Jobs<String>,
    /// The next attempt for each of [`failed`].
    retries: BTreeMap<String, (Instant, Backoff)>,
}

impl Step for Backups {
    async fn pass(&mut self, control: &Control, state: Arc<State>) -> Pass {
        let now = control.inner.store.time();
        let (found, next) = if state.controllers_support(PROTOCOL_0_2) { due(&state, now) } else { (Vec::new(), None) };
        for (volume, due) in found {
            self.jobs.start(volume, |volume| control.clone().back_up(volume, due, ATTEMPTS));
        }
        let mut wait = next.map_or(MAX_CHECK_INTERVAL, |next| next.since(now).to_duration().min(MAX_CHECK_INTERVAL));
        let (failed, instant) = (failed(&state, now), Instant::now());
        self.retries.retain(|volume, _| failed.contains_key(volume));
        for (volume, due) in failed {
            let (at, backoff) =
                self.retries.entry(volume.clone()).or_insert_with(|| (instant + LATE_BACKOFF.delay(0), LATE_BACKOFF));
            if *at <= instant {
                *at = instant + backoff.next_delay();
                self.jobs.start(volume, |volume| control.clone().back_up(volume, due, 1));
            }
            wait = wait.min(at.duration_since(instant));
        }
        Ok(Next { earliest: MIN_CHECK_INTERVAL, latest: Some(wait.max(Duration::from_millis(200))) })
    }

    async fn job_ended(&mut self) {
        self.jobs.ended().await;
    }
}

impl Control {
    /// Runs a backup, and returns once the state has recorded its result.
    async fn back_up(self, volume: String, due: Timestamp, attempts: u32) {
        let mut problem = None;
        for attempt in 1..=attempts {
            problem = self.save(&volume, due).await.err();
            let Some(problem) = &problem else { break };
            tracing::error!(volume, attempt, problem = problem.message, "a volume backup failed");
            if attempt == attempts || problem.code == ErrorCode::Unprocessable {
                break;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        self.record(&volume, due, problem.map(|problem| problem.message)).await;
    }

    /// Makes one unscheduled backup attempt. Any controller can do this.
    ///
    /// # Errors
    /// Returns the host's error.
    pub async fn back_up_now(&self, volume: &str) -> Result<Timestamp, ErrorBody> {
        // Backup names have one-second resolution, and one for the current second may already exist without the latest
        // writes.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let due = self.inner.store.time();
        let saved = self.save(volume, due).await;
        self.record(volume, due, saved.as_ref().err().map(|problem| problem.message.clone())).await;
        saved.map(|()| due)
    }

    async fn record(&self, volume: &str, due: Timestamp, problem: Option<String>) {
        let state = self.inner.store.state();
        let last = state.volumes.get(volume).and_then(|home| home.backup.as_ref());
        if last.is_some_and(|last| last.due > due) {
            return;
        }
        let is_kept = problem.is_some() && state.controllers_support(PROTOCOL_0_3);
        let succeeded = last.and_then(LastBackup::last_success).filter(|_| is_kept);
        let change = VolumeChange::BackUp(LastBackup { due, problem, succeeded });
        if let Err(error) = self.inner.store.propose(&Command::ChangeVolume { name: volume.to_owned(), change }).await {
            tracing::debug!(%error, "could not record the result of a backup");
        }
    }

    async fn save(&self, volume: &str, due: Timestamp) -> Result<(), ErrorBody> {
        let state = self.inner.store.state();
        let error = |message: String| ErrorBody::new(ErrorCode::Conflict, message);
        let no_data = || error(format!("no host has the data of volume `{volume}`"));
        let found = scheduled(&state).find(|found| found.name == volume).ok_or_else(no_data)?;
        let hosts: Vec<_> = current_nodes(&state, volume).iter().filter_map(|node| state.nodes.get(node)).collect();
        if hosts.is_empty() {
            return Err(no_data());
        }
        let keep = if found.keeps_all(&state) { u32::MAX } else { found.spec.keep };
        // A failure on one host does not prevent backups on the others.
        let mut result = Ok(());
        for node in &hosts {
            if !state.is_up(node.id) {
                result = result.and(Err(error(format!("{} is down", node.name))));
                continue;
            }
            let request = SaveVolumeRequest {
                // Replicas that share a volume have different data.
                stem: if hosts.len() > 1 { format!("{volume}.{}", node.name) } else { volume.to_owned() },
                due,
                spec: BackupSpec { keep, ..found.spec.clone() },
                key: credentials(&state, &found.stack.spec, found.spec, &Contents::new()),
                task: found.hook_task(&state, node.id).filter(|_| found.spec.has_hooks()),
                expected: (node.description.protocol >= PROTOCOL_0_3).then(|| found.home.expected(node.id)),
            };
            let path = (routes::HOST_VOLUME_SAVE.path, volume, "");
            let saved: Result<(), ErrorBody> = self.ask(node, http::Method::POST, path, &request).await;
            result = result.and(saved);
        }
        result
    }
}
