//! Runs volume backups on the hosts of the volumes, and records their outcomes.

use std::sync::Arc;
use std::time::Duration;

use stack_api::volumes::SaveVolumeRequest;
use stack_api::{ErrorBody, ErrorCode, routes};
use stack_impact::backups::{credentials, schedule_of, scheduled};
use stack_leader::backups::{self, Attempt, Outcome};
use stack_model::node::PROTOCOL_0_3;
use stack_model::spec::BackupSpec;
use stack_model::{Contents, Timestamp};
use stack_planner::State;
use stack_planner::volumes::copies::current_nodes;
use stack_planner::volumes::{Volume, tasks};
use stack_store::ProposeError;

use super::Control;
use super::driver::{Next, Pass, Step};
use super::jobs::Jobs;

/// Schedules rarely change.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const MIN_WAIT: Duration = Duration::from_millis(200);
const START_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Backups {
    schedule: backups::Backups,
    jobs: Jobs<Attempt, (Attempt, Outcome)>,
    ended: Vec<(Attempt, Outcome)>,
    unrecorded: Vec<(Attempt, Outcome)>,
}

impl Step for Backups {
    async fn pass(&mut self, control: &Control, state: Arc<State>) -> Pass {
        let now = control.now();
        let ended = self.ended.drain(..).filter(|(attempt, outcome)| self.schedule.end(attempt, outcome, now));
        self.unrecorded.extend(ended);
        while let Some((attempt, outcome)) = self.unrecorded.last() {
            control.record(attempt, outcome).await?;
            self.unrecorded.pop();
        }
        let (attempts, wait) = self.schedule.begin(&state, now);
        for attempt in attempts {
            self.jobs.start(attempt, |attempt| control.clone().attempt(attempt));
        }
        Ok(Next { earliest: MIN_CHECK_INTERVAL, latest: Some(wait.to_duration().max(MIN_WAIT)) })
    }

    async fn job_ended(&mut self) {
        let ended = self.jobs.ended().await;
        self.ended.push(ended);
    }
}

fn outcome(saved: &Result<(), ErrorBody>) -> Outcome {
    match saved {
        Ok(()) => Outcome::Saved,
        Err(error) if error.code == ErrorCode::Unprocessable => Outcome::Impossible(error.message.clone()),
        Err(error) => Outcome::Failed(error.message.clone()),
    }
}

impl Control {
    async fn attempt(self, attempt: Attempt) -> (Attempt, Outcome) {
        let saved = self.save(&attempt.volume, attempt.due).await;
        if let Err(problem) = &saved {
            tracing::error!(volume = attempt.volume, problem = problem.message, "a volume backup failed");
        }
        (attempt, outcome(&saved))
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
        if let Err(error) = self.record(&Attempt { volume: volume.to_owned(), due }, &outcome(&saved)).await {
            tracing::warn!(volume, error = stack_faults::full_text(&error), "could not record the outcome of a backup");
        }
        saved.map(|()| due)
    }

    async fn record(&self, attempt: &Attempt, outcome: &Outcome) -> Result<(), ProposeError> {
        let Some(command) = backups::record(&self.inner.store.state(), attempt, outcome) else { return Ok(()) };
        match self.inner.store.propose(&command).await {
            // A rejection is final, and must not keep the other volumes from their backups.
            Ok(_) | Err(ProposeError::Rejected(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// A move would stop the task between `before` and `after`. Its source host makes it wait for a backup that has begun.
    async fn wait_for_move(&self, volume: &str) {
        let is_moving = |state: &State| {
            state.volumes.get(volume).and_then(Volume::moving).is_some_and(|moving| state.is_up(moving.from))
        };
        let state = self.inner.store.state();
        if is_moving(&state) && schedule_of(&state, volume).is_some_and(|(_, spec)| spec.has_hooks()) {
            let mut states = self.inner.store.watch();
            drop(states.wait_for(|state| !is_moving(state)).await);
            let is_back =
                states.wait_for(|state| tasks(state, volume).map(|task| task.status.ready).min() == Some(true));
            // The backup reports a missing task.
            drop(tokio::time::timeout(START_TIMEOUT, is_back).await);
        }
    }

    async fn save(&self, volume: &str, due: Timestamp) -> Result<(), ErrorBody> {
        self.wait_for_move(volume).await;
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
