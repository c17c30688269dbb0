//! Carries out the upgrade in the state, one host after another.

use std::sync::Arc;
use std::time::Duration;

use stack_api::routes;
use stack_api::upgrades::HostUpgradeRequest;
use stack_leader::upgrade::{Action, Observed, Upgrading};
use stack_model::Node;
use stack_model::upgrade::{HostPhase, Upgrade, UpgradeChange};
use stack_planner::{Command, State};

use super::Control;
use super::driver::{Next, Pass, Step};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A daemon that has just started computes the digests of its programs, and keeps them if the request is cancelled.
const HOST_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Upgrades(Upgrading);

impl Step for Upgrades {
    async fn pass(&mut self, control: &Control, state: Arc<State>) -> Pass {
        let Some(upgrade) = state.upgrade.as_ref().filter(|upgrade| upgrade.is_running()) else {
            return Ok(Next::on_change(None));
        };
        let store = &control.inner.store;
        match self.0.decide(&state, upgrade, &observe(control, upgrade), control.now()) {
            Action::Wait => {}
            Action::HandOver => store.hand_over().await,
            Action::Propose(step) => {
                tracing::info!(?step, version = upgrade.plan.version, "a step of the upgrade");
                let change = UpgradeChange::Step { upgrade: upgrade.id, step };
                store.propose(&Command::ChangeUpgrade { change }).await?;
            }
            Action::Ask { node, timeout, install } => {
                let node = super::moves::find(&state, node)?;
                let phase = match upgrade.plan.releases.get(&node.description.architecture).cloned() {
                    Some(programs) => {
                        ask(control, node, &HostUpgradeRequest { upgrade: upgrade.id, programs, timeout, install })
                            .await
                    }
                    None => Some(HostPhase::Failed { reason: "its architecture has changed".to_owned() }),
                };
                self.0.note_response(phase, control.now());
            }
        }
        Ok(Next::after(POLL_INTERVAL))
    }
}

fn observe(control: &Control, upgrade: &Upgrade) -> Observed {
    let group = control.inner.store.membership();
    let in_sync = group.caught_up.intersection(&group.heard).filter_map(|id| group.members.get(id));
    let heartbeat = upgrade.restart.and_then(|(node, _)| control.inner.last_heard.lock().get(&node).copied());
    Observed {
        leader: control.inner.store.node(),
        in_sync: in_sync.map(|member| member.node).collect(),
        silence: heartbeat.map(|at| at.elapsed().into()),
    }
}

/// `None` is normal while the host restarts.
async fn ask(control: &Control, node: &Node, request: &HostUpgradeRequest) -> Option<HostPhase> {
    let response = control.ask(node, http::Method::POST, (routes::HOST_UPGRADE.path, "", ""), request);
    let response = tokio::time::timeout(HOST_TIMEOUT, response).await.ok()?;
    response.inspect_err(|error| tracing::debug!(error = error.message, "a host in an upgrade does not respond")).ok()
}
