//! The steps for the members of the cluster: their readiness, their votes, and their CA.

use std::sync::Arc;
use std::time::Duration;

use stack_model::Readiness;
use stack_planner::access::{AccessChange, ca};
use stack_planner::{Command, State};

use super::driver::{Next, Pass, Step};
use super::liveness::{Liveness, may_be_rejoining};
use super::{Control, RETRY};

/// How long a rejoining host may be silent after a restore.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The liveness check interval.
const TICK: Duration = Duration::from_millis(100);

fn ticks(span: Duration) -> u64 {
    u64::try_from(span.as_millis() / TICK.as_millis()).unwrap_or(u64::MAX)
}

pub(super) struct Heartbeats(Liveness);

impl Heartbeats {
    pub(super) fn new(control: &Control) -> Self {
        // These are from before this controller became leader.
        control.inner.heard.lock().clear();
        let tuning = control.inner.store.tuning();
        Self(Liveness::new(ticks(tuning.node_timeout), ticks(tuning.leader_grace.max(tuning.node_timeout))))
    }
}

impl Step for Heartbeats {
    async fn pass(&mut self, control: &Control, state: Arc<State>) -> Pass {
        let (Self(liveness), store) = (self, &control.inner.store);
        liveness.heard(std::mem::take(&mut *control.inner.heard.lock()));
        if !store.is_in_touch() {
            liveness.restart_grace();
        }
        let (mut nodes, now) =
            (liveness.tick(state.nodes.values().map(|node| (node.id, node.readiness))), store.time());
        nodes.retain(|node, readiness| {
            *readiness == Readiness::Ready
                || !may_be_rejoining(&state, *node, now)
                || liveness.is_lost(*node, ticks(REJOIN_TIMEOUT))
        });
        if !nodes.is_empty() {
            store.propose(&Command::SetReadiness { nodes: nodes.clone() }).await?;
        }
        for (id, readiness) in &nodes {
            let name = state.nodes.get(id).map_or("", |node| node.name.as_str());
            tracing::info!(node = %id, name, ?readiness, "a node's readiness has changed");
        }
        Ok(Next::after(TICK))
    }
}

/// Makes the Raft group match the controllers in the state.
pub(super) struct Voters;

impl Step for Voters {
    async fn pass(&mut self, control: &Control, _: Arc<State>) -> Pass {
        if control.inner.store.reconcile_membership().await? {
            return Ok(Next::NOW);
        }
        // Learners catch up without any change of the state.
        let membership = control.inner.store.membership();
        Ok(Next::on_change((membership.members.len() != membership.voters.len()).then_some(RETRY)))
    }
}

/// Retires the previous CA once all hosts that are up have a certificate of the new one.
pub(super) struct CaRotation;

impl Step for CaRotation {
    async fn pass(&mut self, control: &Control, state: Arc<State>) -> Pass {
        if ca::can_finish(&state) {
            let number = state.access.ca.rotations;
            control
                .inner
                .store
                .propose(&Command::ChangeAccess { change: AccessChange::FinishCaRotation { number } })
                .await?;
            tracing::info!(number, "the rotation of the CA is complete");
        }
        Ok(Next::on_change(None))
    }
}
