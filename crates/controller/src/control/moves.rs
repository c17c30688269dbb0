//! Executes volume moves: the source offers its data, the target fetches it, and the result is committed. Every step is
//! idempotent, so a new leader can continue.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use stack_api::standby::{FlushRequest, HostPromoteRequest, RoundMode, SetAsideRequest};
use stack_api::volumes::{FetchVolumeRequest, OfferVolumeRequest};
use stack_api::{ErrorBody, ErrorCode, routes};
use stack_faults::Backoff;
use stack_impact::standby::{Group, groups};
use stack_model::failover::PairingStage;
use stack_model::node::{PROTOCOL_0_2, PROTOCOL_0_4};
use stack_model::{Milliseconds, Node, NodeId};
use stack_planner::names::node_name;
use stack_planner::plan::volume_steps::{VolumeStep, steps};
use stack_planner::volumes::moves::{Transfer, VolumeChange, VolumeMove, of_generation};
use stack_planner::volumes::standby::{self, Promotion};
use stack_planner::volumes::{Volume, inventory, pairing};
use stack_planner::{Command, State};

use super::Control;
use super::driver::{Next, Pass, Step};
use super::jobs::Jobs;
use super::standby::Round;

/// The initial backoff after a failed step. It doubles up to [`MAX_BACKOFF`].
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// A copy between two live hosts is abandoned after this many failures. The source still has the data and can run the
/// tasks.
const ATTEMPTS: u32 = 6;

/// The time in which a host reports how its mirror gets on with a new standby host.
const PAIRING_TIME: Milliseconds = Milliseconds::from_seconds(5);

/// How long the target of a move may be a suspect while the tasks are stopped.
const MAX_SILENCE: Duration = Duration::from_secs(5);

type Named = (String, VolumeStep);

/// Runs the steps of all volumes, and cancels those that are no longer needed.
#[derive(Default)]
pub(super) struct Moves {
    jobs: Jobs<Named>,
}

impl Step for Moves {
    async fn pass(&mut self, control: &Control, state: Arc<State>) -> Pass {
        let desired = if state.controllers_support(PROTOCOL_0_2) { steps(&state) } else { Vec::new() };
        self.jobs.reconcile(desired, |step| control.clone().run_step(step));
        Ok(Next::on_change(None))
    }

    async fn job_ended(&mut self) {
        self.jobs.ended().await;
    }
}

impl Control {
    /// The tasks are stopped for the last changes. They must not wait for a target that hangs until it counts as down.
    async fn run_step(self, (name, step): Named) {
        let VolumeStep::Copy(VolumeMove { transfer: Transfer::Remainder, to, generation, .. }) = step else {
            return self.make((name, step)).await;
        };
        tokio::select! {
            () = self.clone().make((name.clone(), step)) => return,
            () = self.until_hanging(to) => {}
        }
        let reason = format!("{} does not respond", node_name(&self.inner.store.state(), to));
        self.make((name, VolumeStep::Abandon { generation, reason })).await;
    }

    async fn until_hanging(&self, node: NodeId) {
        let mut suspects = self.inner.suspects.subscribe();
        // The sender lives as long as `self`.
        while suspects.wait_for(|all| all.contains_key(&node)).await.is_ok() {
            let is_heard = suspects.wait_for(|all| !all.contains_key(&node));
            if tokio::time::timeout(MAX_SILENCE, is_heard).await.is_err() {
                return;
            }
        }
    }

    /// Retries a step until its result is committed.
    async fn make(self, (name, step): Named) {
        let mut failures = 0;
        loop {
            let state = self.inner.store.state();
            let result = match &step {
                VolumeStep::Copy(moving) => {
                    let generation = moving.generation;
                    match moving.transfer {
                        Transfer::Archive => {
                            self.copy(&state, &name, moving).await.map(|()| VolumeChange::Arrive { generation })
                        }
                        Transfer::PreCopy => {
                            self.copy_changes(&state, moving).await.map(|()| VolumeChange::PreCopied { generation })
                        }
                        Transfer::Remainder => {
                            self.copy_changes(&state, moving).await.map(|()| VolumeChange::Arrive { generation })
                        }
                    }
                }
                VolumeStep::Promote { node, promotion } => {
                    let promoted = self.promote(&state, *node, promotion).await;
                    promoted.map(|()| VolumeChange::Promoted { generation: promotion.generation })
                }
                VolumeStep::SetAside { node, generation } => {
                    let renamed = self.set_aside(&state, &name, *node, *generation).await;
                    renamed.map(|()| VolumeChange::SetAside { node: *node, generation: *generation })
                }
                VolumeStep::Abandon { generation, reason } => {
                    Ok(VolumeChange::Abandon { generation: *generation, reason: reason.clone() })
                }
                VolumeStep::Clean { node, generation } => {
                    let cleaned = self.clean(&state, &name, *node, *generation).await;
                    cleaned.map(|()| VolumeChange::Clean { node: *node, generation: *generation })
                }
            };
            let change = match result {
                Ok(change) => Some(change),
                Err(error) => {
                    failures += 1;
                    tracing::warn!(volume = name, error = error.message, failures, "a step of a volume move failed");
                    match &step {
                        // `Unprocessable` means a full disk or data that cannot be stored there, so a retry would fail
                        // too.
                        VolumeStep::Copy(moving) if failures >= ATTEMPTS || error.code == ErrorCode::Unprocessable => {
                            Some(VolumeChange::Abandon { generation: moving.generation, reason: error.message })
                        }
                        VolumeStep::Promote { node, promotion } => {
                            for name in standby::of_copy(&state, *node, promotion) {
                                self.note_standby_problem(&name, Some(error.message.clone())).await;
                            }
                            None
                        }
                        // The move would wait for its place for ever, perhaps with its tasks stopped.
                        VolumeStep::Clean { node, .. } | VolumeStep::SetAside { node, .. } if failures >= ATTEMPTS => {
                            let moving = state.volumes.get(&name).and_then(Volume::moving);
                            moving.filter(|moving| moving.to == *node).map(|moving| VolumeChange::Abandon {
                                generation: moving.generation,
                                reason: format!("an old copy is in the way: {}", error.message),
                            })
                        }
                        VolumeStep::Copy(_)
                        | VolumeStep::Abandon { .. }
                        | VolumeStep::Clean { .. }
                        | VolumeStep::SetAside { .. } => None,
                    }
                }
            };
            if let Some(change) = change {
                match self.inner.store.propose(&Command::ChangeVolume { name: name.clone(), change }).await {
                    Ok(_) => return,
                    Err(error) => tracing::debug!(%error, "could not record the result of a volume move step"),
                }
            }
            tokio::time::sleep(Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF).delay(failures)).await;
        }
    }

    async fn copy(&self, state: &State, name: &str, moving: &VolumeMove) -> Result<(), ErrorBody> {
        let (from, to) = (find(state, moving.from)?, find(state, moving.to)?);
        let offer = OfferVolumeRequest { to: to.id, generation: moving.generation };
        let labels = self.ask(from, http::Method::POST, (routes::HOST_VOLUME_OFFER.path, name, ""), &offer).await?;
        let fetch = FetchVolumeRequest { from: from.id, address: from.address, generation: moving.generation, labels };
        self.ask(to, http::Method::POST, (routes::HOST_VOLUME_FETCH.path, name, ""), &fetch).await
    }

    /// A mirrored volume moves by way of its replica, and any other by rounds.
    async fn copy_changes(&self, state: &State, moving: &VolumeMove) -> Result<(), ErrorBody> {
        let (mut volumes, groups) = (of_generation(state, moving.generation), groups(state));
        let (from, to, name) =
            (find(state, moving.from)?, find(state, moving.to)?, volumes.first().cloned().unwrap_or_default());
        let mirrored = groups.iter().filter(|group| group.can_mirror_to(state, to)).flat_map(|group| &group.mirrored);
        let mut replicas = BTreeMap::new();
        for name in mirrored.filter(|name| volumes.contains(*name)) {
            replicas.extend(self.replica_on(name, moving).await?.map(|epoch| (name, epoch)));
        }
        volumes.retain(|name| !replicas.contains_key(name));
        // A pre-copy must not make a standby copy on the target host inconsistent.
        let is_standby = |group: &&Group| {
            name == group.name
                && group.copy_on(state, moving.to).is_some_and(|copy| copy.taken_at.is_some())
                && state.volumes.get(&group.name).is_some_and(|home| home.standby_problem.is_none())
        };
        let (mode, generation) = match groups.iter().find(is_standby) {
            _ if moving.transfer == Transfer::Remainder => (RoundMode::Stopped, Some(moving.generation)),
            Some(group) => (RoundMode::Paused { max_pause: group.spec.max_pause }, None),
            None => (RoundMode::Live, None),
        };
        if !volumes.is_empty() {
            let (name, volumes, interval) = (&name, &volumes, Milliseconds(0));
            self.round(Round { name, volumes, from: from.id, to: to.id, mode, interval, generation }).await?;
        }
        let Some(generation) = generation.filter(|_| !replicas.is_empty()) else { return Ok(()) };
        for (name, &epoch) in &replicas {
            let path = (routes::HOST_VOLUME_FLUSH.path, name.as_str(), "");
            self.ask::<()>(from, http::Method::POST, path, &FlushRequest { epoch }).await?;
        }
        let request = HostPromoteRequest { volumes: replicas.into_keys().cloned().collect(), generation };
        self.ask(to, http::Method::POST, (routes::HOST_STANDBY_PROMOTE.path, &name, ""), &request).await
    }

    /// The epoch of a replica that is in sync on the target of a move. Only the pre-copy waits for one: after it the tasks are stopped, and
    /// an earlier attempt may have promoted it.
    async fn replica_on(&self, name: &str, moving: &VolumeMove) -> Result<Option<u64>, ErrorBody> {
        let mut states = self.inner.store.watch();
        loop {
            let state = Arc::clone(&states.borrow_and_update());
            let pairing = pairing::of(&state, name).filter(|one| one.terms.mirrored && one.terms.standby == moving.to);
            let epoch = pairing.filter(|one| one.stage == PairingStage::Confirmed).map(|one| one.epoch);
            let is_mirrored = || groups(&state).iter().any(|group| group.mirrored.contains(name));
            if epoch.is_some() || moving.transfer == Transfer::Remainder || !is_mirrored() {
                return Ok(epoch);
            }
            // The problem may still be that of the previous standby host.
            let is_settled = pairing.is_some_and(|one| self.inner.store.time().since(one.since) > PAIRING_TIME);
            if let Some(problem) =
                state.volumes.get(name).and_then(|volume| volume.standby_problem.clone()).filter(|_| is_settled)
            {
                return Err(ErrorBody::new(ErrorCode::Upstream, problem));
            }
            let _ = tokio::time::timeout(PAIRING_TIME.to_duration(), states.changed()).await;
            tokio::time::sleep(INITIAL_BACKOFF / 5).await;
        }
    }

    async fn promote(&self, state: &State, node: NodeId, promotion: &Promotion) -> Result<(), ErrorBody> {
        let generation = promotion.generation;
        let request = HostPromoteRequest { volumes: standby::of_copy(state, node, promotion), generation };
        let path = (routes::HOST_STANDBY_PROMOTE.path, promotion.copy.as_str(), "");
        self.ask(find(state, node)?, http::Method::POST, path, &request).await
    }

    async fn set_aside(&self, state: &State, name: &str, node: NodeId, until: u64) -> Result<(), ErrorBody> {
        let path = (routes::HOST_VOLUME_SET_ASIDE.path, name, "");
        self.ask(find(state, node)?, http::Method::POST, path, &SetAsideRequest { until }).await
    }

    async fn clean(&self, state: &State, name: &str, node: NodeId, generation: u64) -> Result<(), ErrorBody> {
        let checks_ids = state.supports(node, PROTOCOL_0_4);
        let reported = inventory::reported(state, name, node).filter(|_| !checks_ids);
        if reported.is_some_and(|copy| inventory::is_of_target(state, name, node, &copy.identity)) {
            return Ok(());
        }
        let sent = state.volumes.get(name).filter(|_| checks_ids).and_then(|volume| volume.sent_to(node));
        let ids = sent.map(|ids| format!("&ids={}", ids.join(","))).unwrap_or_default();
        let path = (routes::HOST_VOLUME_REMOVE.path, name, &*format!("?until={generation}{ids}"));
        let response: Result<serde_json::Value, ErrorBody> =
            self.ask(find(state, node)?, http::Method::DELETE, path, &()).await;
        match response {
            Ok(_) => Ok(()),
            // The volume no longer exists, or holds other data.
            Err(error) if error.code == ErrorCode::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Sends a request to a host, and waits for the response as long as the host is alive.
    pub(super) async fn ask<A: DeserializeOwned>(
        &self,
        node: &Node,
        method: http::Method,
        (path, volume, query): (&str, &str, &str),
        body: &impl Serialize,
    ) -> Result<A, ErrorBody> {
        let internal = |error: serde_json::Error| ErrorBody::new(ErrorCode::Internal, error.to_string());
        let upstream = |error: &(dyn std::error::Error + 'static)| {
            let text = stack_api::error::full_text(error);
            ErrorBody::new(ErrorCode::Upstream, format!("{}: {text}", node.name))
        };
        let mut headers = http::HeaderMap::new();
        headers.insert(http::header::CONTENT_TYPE, http::HeaderValue::from_static("application/json"));
        let path = format!("{}{query}", routes::fill(path, &[volume]));
        let body = serde_json::to_vec(body).map_err(internal)?;
        let response =
            self.inner.store.mesh().stream((node.id, node.address), method, &path, headers, body.into()).await;
        let response = response.map_err(|error| ErrorBody::new(ErrorCode::Upstream, error.naming(node)))?;
        let status = response.status();
        let bytes = response.bytes().await.map_err(|error| upstream(&error))?;
        if status.is_success() {
            return serde_json::from_slice(&bytes).map_err(internal);
        }
        Err(serde_json::from_slice::<ErrorBody>(&bytes).map_or_else(
            |_| ErrorBody::new(ErrorCode::Upstream, format!("{} responded with {status}", node.name)),
            |error| ErrorBody { message: format!("{}: {}", node.name, error.message), ..error },
        ))
    }
}

pub(super) fn find(state: &State, id: NodeId) -> Result<&Node, ErrorBody> {
    state.nodes.get(&id).ok_or_else(|| ErrorBody::new(ErrorCode::NotFound, format!("there is no node {id}")))
}
