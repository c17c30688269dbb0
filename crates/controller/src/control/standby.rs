//! Updates and releases standby copies according to the state. The hosts report the results.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use stack_api::standby::{OfferRoundRequest, ReceiveRoundRequest, ReleaseStandbyRequest, RoundMode};
use stack_api::{ErrorBody, ErrorCode, routes};
use stack_faults::Backoff;
use stack_impact::standby::Group;
use stack_leader::standby::{StandbyStep, steps};
use stack_model::{Milliseconds, NodeId};
use stack_planner::volumes::moves::VolumeChange;
use stack_planner::volumes::{inventory, standby};
use stack_planner::{Command, State};

use super::Control;
use super::driver::{Next, Pass, Step};
use super::jobs::Jobs;
use super::moves::find;

/// Avoids recomputing the steps on every state change.
const DEBOUNCE: Duration = Duration::from_millis(500);
/// The maximum interval between recomputations, because the steps also depend on time.
const MAX_IDLE: Duration = Duration::from_secs(10);
/// The minimum delay between rounds. It doubles with each failure.
const MIN_GAP: Duration = Duration::from_millis(500);
const MAX_BACKOFF: Duration = Duration::from_secs(600);
/// A single failure is normal: a round fails whenever a container starts or exits during its pause.
const FAILURES_UNTIL_PROBLEM: u32 = 2;

/// One update of a copy.
pub(super) struct Round<'a> {
    /// The name of the copy.
    pub name: &'a str,
    pub volumes: &'a BTreeSet<String>,
    pub from: NodeId,
    pub to: NodeId,
    pub mode: RoundMode,
    /// The time until the next round.
    pub interval: Milliseconds,
    /// See [`ReceiveRoundRequest::generation`].
    pub generation: Option<u64>,
}

fn backoff(failures: u32) -> Duration {
    Backoff::new(MIN_GAP, MAX_BACKOFF).delay(failures)
}

/// Runs the standby steps, and cancels those that are no longer needed.
#[derive(Default)]
pub(super) struct Standbys {
    jobs: Jobs<StandbyStep>,
}

impl Step for Standbys {
    async fn pass(&mut self, control: &Control, state: Arc<State>) -> Pass {
        let desired = steps(&state, &control.inner.full_disks.lock(), control.inner.store.time());
        self.jobs.reconcile(desired, |step| {
            let control = control.clone();
            async move {
                control.run_standby_step(step).await;
                // The step remains desired until its host reports the result.
                std::future::pending().await
            }
        });
        Ok(Next { earliest: DEBOUNCE, latest: Some(MAX_IDLE) })
    }

    async fn job_ended(&mut self) {
        self.jobs.ended().await;
    }
}

impl Control {
    async fn run_standby_step(self, step: StandbyStep) {
        match step {
            StandbyStep::Update { group, target } => self.update_standby(&group, target).await,
            StandbyStep::Release { node, name, copy, keep_data } => {
                let request = ReleaseStandbyRequest { copy, keep_data };
                for failures in 1.. {
                    let state = self.inner.store.state();
                    let Ok(node) = find(&state, node) else { return };
                    let path = (routes::HOST_STANDBY_RELEASE.path, name.as_str(), "");
                    let release = async {
                        if !keep_data {
                            self.reach_sources(&state, request.copy.volumes.keys()).await?;
                        }
                        self.ask::<()>(node, http::Method::POST, path, &request).await
                    };
                    let Err(error) = release.await else { return };
                    tracing::warn!(copy = name, error = error.message, "could not release a standby copy");
                    tokio::time::sleep(backoff(failures)).await;
                }
            }
        }
    }

    /// A host that has just died still counts as up, and the standby copy would be the last one.
    async fn reach_sources(&self, state: &State, volumes: impl Iterator<Item = &String>) -> Result<(), ErrorBody> {
        let sources: BTreeSet<NodeId> = volumes.filter_map(|name| standby::source(state, name)).collect();
        for source in sources.iter().filter_map(|id| state.nodes.get(id)).filter(|node| state.is_up(node.id)) {
            self.ask::<serde::de::IgnoredAny>(source, http::Method::GET, (routes::HOST_NETWORKS.path, "", ""), &())
                .await?;
        }
        Ok(())
    }

    async fn update_standby(&self, group: &Group, to: NodeId) {
        let (state, every) = (self.inner.store.state(), group.spec.every.to_duration());
        let is_recent = |name: &String| {
            let found = standby::copies(&state, name).find(|found| found.node == to)?;
            every.checked_sub(self.inner.store.time().since(found.taken_at).to_duration())
        };
        // A new leader keeps the existing schedule.
        let volumes = &group.in_rounds();
        let mut wait = volumes.iter().map(is_recent).min().flatten().unwrap_or_default();
        // The problems of a mirrored volume are those of its mirror.
        let (first, from, interval) = (volumes.first().unwrap_or(&group.name), group.source, group.spec.every);
        let mode = RoundMode::Paused { max_pause: group.spec.max_pause };
        let mut failures = 0;
        loop {
            // If the copy disappears, recreate it without waiting for the interval.
            let (mut states, has_copy) =
                (self.inner.store.watch(), |state: &Arc<State>| group.copy_on(state, to).is_some());
            let vanished = async {
                if failures > 0
                    || states.wait_for(has_copy).await.is_err()
                    || states.wait_for(|state| !has_copy(state)).await.is_err()
                {
                    std::future::pending::<()>().await;
                }
            };
            let _ = tokio::time::timeout(wait, vanished).await;
            let start = Instant::now();
            match self.round(Round { name: &group.name, volumes, from, to, mode, interval, generation: None }).await {
                Ok(()) => {
                    (failures, wait) = (0, every.saturating_sub(start.elapsed()).max(MIN_GAP));
                    self.inner.full_disks.lock().note_success(&group.name, to);
                    self.note_standby_problem(first, None).await;
                }
                Err(error) => {
                    failures += 1;
                    tracing::warn!(copy = group.name, error = error.message, failures, "could not sync a standby copy");
                    wait = backoff(failures);
                    if failures >= FAILURES_UNTIL_PROBLEM {
                        // Each attempt may pause the service.
                        wait = wait.max(every.min(MAX_BACKOFF));
                        if error.code == ErrorCode::Unprocessable {
                            self.inner.full_disks.lock().note_failure(&group.name, to, self.inner.store.time());
                        }
                        self.note_standby_problem(first, Some(error.message)).await;
                    }
                }
            }
        }
    }

    pub(super) async fn note_standby_problem(&self, volume: &str, problem: Option<String>) {
        if self.inner.store.state().volumes.get(volume).is_some_and(|home| home.standby_problem != problem) {
            let command = Command::ChangeVolume { name: volume.to_owned(), change: VolumeChange::Standby { problem } };
            if let Err(error) = self.inner.store.propose(&command).await {
                tracing::debug!(%error, "could not record the result of a standby sync");
            }
        }
    }

    /// The source offers its changes, and the target fetches them.
    pub(super) async fn round(&self, round: Round<'_>) -> Result<(), ErrorBody> {
        let Round { name, volumes, from, to, mode, interval, generation } = round;
        let state = self.inner.store.state();
        let (source, target) = (find(&state, from)?, find(&state, to)?);
        let taken_at = (mode != RoundMode::Live).then(|| self.inner.store.time());
        let expected = volumes.iter().map(|name| (name.clone(), inventory::expected(&state, name, from))).collect();
        let round = rand::random();
        let request = OfferRoundRequest { to, round, mode, expected, interval };
        let offer = self.ask(source, http::Method::POST, (routes::HOST_STANDBY_OFFER.path, name, ""), &request).await?;
        let request = ReceiveRoundRequest { from, address: source.address, round, offer, taken_at, generation };
        self.ask(target, http::Method::POST, (routes::HOST_STANDBY_RECEIVE.path, name, ""), &request).await
    }
}
