//! Executes volume moves: the source offers its data, the target fetches it, and the result is committed. Every step is
//! idempotent, so a new leader can continue.

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use stack_api::standby::{HostPromoteRequest, RoundMode, SetAsideRequest};
use stack_api::volumes::{FetchVolumeRequest, OfferVolumeRequest};
use stack_api::{ErrorBody, ErrorCode, routes};
use stack_faults::Backoff;
use stack_identity::mesh::MeshError;
use stack_model::node::{PROTOCOL_0_2, PROTOCOL_0_4};
use stack_model::{Milliseconds, Node, NodeId};
use stack_planner::plan::volume_steps::{VolumeStep, steps};
use stack_planner::volumes::moves::{Transfer, VolumeChange, VolumeMove, of_generation};
use stack_planner::volumes::standby::{self, Group, Promotion};
use stack_planner::volumes::{Volume, inventory};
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

type Named = (String, VolumeStep);

/// Runs the steps of all volumes, and cancels those that are no longer needed.
#[derive(Default)]
pub(super) struct Moves {
    jobs: Jobs<Named>,
}

impl Step for Moves {
    async fn pass(&mut self, control: &Control, state: Arc<State>) -> Pass {
        let desired = if state.controllers_support(PROTOCOL_0_2) { steps(&state) } else { Vec::new() };
        self.jobs.reconcile(desired, |step| control.clone().make(step));
        Ok(Next::on_change(None))
    }

    async fn job_ended(&mut self) {
        self.jobs.ended().await;
    }
}

impl Control {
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
                        VolumeStep::Promote { promotion, .. } => {
                            for name in standby::of_promotion(&state, promotion.generation) {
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

    async fn copy_changes(&self, state: &State, moving: &VolumeMove) -> Result<(), ErrorBody> {
        let volumes = &of_generation(state, moving.generation);
        // A pre-copy must not make a standby copy on the target host inconsistent.
        let is_standby = |group: &Group| {
            volumes.first() == Some(&group.name)
                && group.copy_on(state, moving.to).is_some_and(|copy| copy.taken_at.is_some())
                && state.volumes.get(&group.name).is_some_and(|home| home.standby_problem.is_none())
        };
        let (mode, generation) = match standby::groups(state).into_iter().find(is_standby) {
            _ if moving.transfer == Transfer::Remainder => (RoundMode::Stopped, Some(moving.generation)),
            Some(group) => (RoundMode::Paused { max_pause: group.spec.max_pause }, None),
            None => (RoundMode::Live, None),
        };
        self.round(Round { volumes, from: moving.from, to: moving.to, mode, interval: Milliseconds(0), generation })
            .await
    }

    async fn promote(&self, state: &State, node: NodeId, promotion: &Promotion) -> Result<(), ErrorBody> {
        let generation = promotion.generation;
        let request = HostPromoteRequest { volumes: standby::of_promotion(state, generation), generation };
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
        let response = response.map_err(|error: MeshError| upstream(&error))?;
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
