//! The steps for the members of the cluster: their readiness and their votes.

use std::sync::Arc;
use std::time::Duration;

use stack_leader::liveness::Liveness;
use stack_planner::{Command, State};

use super::driver::{Next, Pass, Step};
use super::{Control, RETRY};

/// The liveness check interval.
const TICK: Duration = Duration::from_millis(100);

pub(super) struct Heartbeats(Liveness);

impl Heartbeats {
    pub(super) fn new(control: &Control) -> Self {
        // These are from before this controller became leader.
        control.inner.heard.lock().clear();
        let tuning = control.inner.store.tuning();
        Self(Liveness::new(
            TICK.into(),
            tuning.node_timeout.into(),
            tuning.leader_grace.max(tuning.node_timeout).into(),
        ))
    }
}

impl Step for Heartbeats {
    async fn pass(&mut self, control: &Control, state: Arc<State>) -> Pass {
        let (Self(liveness), store) = (self, &control.inner.store);
        liveness.heard(std::mem::take(&mut *control.inner.heard.lock()));
        if !store.is_in_touch() {
            liveness.restart_grace();
        }
        let nodes = liveness.decide(&state, store.time());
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
