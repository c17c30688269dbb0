//! The steps for the members of the cluster: their readiness and their votes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use stack_leader::liveness::{Liveness, Timeouts, Verdicts};
use stack_model::alert::Suspicion;
use stack_model::{Node, NodeId};
use stack_planner::{Command, State};
use tokio::task::JoinSet;

use super::driver::{Next, Pass, Step};
use super::jobs::resume_panic;
use super::{Control, RETRY};

/// The liveness check interval.
const TICK: Duration = Duration::from_millis(100);
/// Each new leader waits for slow nodes anew, so leaders must not take turns for ever.
const RESIGNATION_INTERVAL: Duration = Duration::from_secs(600);
/// In each interval. A handover can fail, and a leader that nothing reaches can still win the election that follows.
const MAX_RESIGNATIONS: usize = 3;

pub(super) struct Heartbeats {
    liveness: Liveness,
    /// Each gives its node if that has answered.
    probes: JoinSet<Option<NodeId>>,
}

impl Heartbeats {
    pub(super) fn new(control: &Control) -> Self {
        // These are from before this controller became leader.
        control.inner.heard.lock().clear();
        control.inner.suspects.send_replace(BTreeMap::new());
        let tuning = control.inner.store.tuning();
        let mut liveness = Liveness::new(Timeouts {
            tick: TICK.into(),
            dead: tuning.node_timeout.into(),
            slow: tuning.slow_node_timeout.into(),
            grace: tuning.leader_grace.max(tuning.node_timeout).into(),
        });
        if let Some((predecessor, silence)) = control.inner.store.take_predecessor() {
            liveness.succeed(predecessor, silence.into());
        }
        Self { liveness, probes: JoinSet::new() }
    }

    fn start_probes(&mut self, control: &Control, state: &State, verdicts: &Verdicts) {
        if verdicts.probes.is_empty() {
            return;
        }
        let witnesses: Arc<[Node]> =
            verdicts.witnesses(state, control.inner.store.node()).into_iter().cloned().collect();
        for node in verdicts.probes.iter().filter_map(|node| state.nodes.get(node)) {
            let (control, node, witnesses) = (control.clone(), Node::clone(node), Arc::clone(&witnesses));
            self.probes.spawn(async move { control.probe(&node, &witnesses).await.then_some(node.id) });
        }
    }
}

/// Counts an attempt, if it is allowed.
fn may_resign(control: &Control) -> bool {
    let mut attempts = control.inner.resignations.lock();
    attempts.retain(|at| at.elapsed() < RESIGNATION_INTERVAL);
    let is_allowed = attempts.len() < MAX_RESIGNATIONS;
    attempts.extend(is_allowed.then(Instant::now));
    is_allowed
}

impl Step for Heartbeats {
    async fn pass(&mut self, control: &Control, state: Arc<State>) -> Pass {
        let store = &control.inner.store;
        while let Some(result) = self.probes.try_join_next() {
            if let Ok(Some(node)) = result.map_err(resume_panic) {
                self.liveness.answered(node);
            }
        }
        self.liveness.heard(std::mem::take(&mut *control.inner.heard.lock()));
        self.liveness.allow(control.heartbeat_delay());
        if !store.is_in_touch() {
            self.liveness.restart_grace();
        }
        let verdicts = self.liveness.decide(&state, store.time());
        self.start_probes(control, &state, &verdicts);
        let Verdicts { changes, suspects, .. } = verdicts;
        if !changes.is_empty() {
            store.propose(&Command::SetReadiness { nodes: changes.clone() }).await?;
        }
        let name = |id| state.nodes.get(id).map_or("", |node| node.name.as_str());
        for (id, readiness) in &changes {
            tracing::info!(node = %id, name = name(id), ?readiness, "a node's readiness has changed");
        }
        let known = control.inner.suspects.borrow().clone();
        for (id, _) in suspects.iter().filter(|(id, now)| **now == Suspicion::Slow && known.get(id) != Some(now)) {
            tracing::info!(node = %id, name = name(id), "a node sends no heartbeats, but its kernel answers");
        }
        if known != suspects {
            control.inner.suspects.send_replace(suspects.clone());
        }
        if self.liveness.is_deaf(&state, store.node()) && store.membership().voters.len() > 1 && may_resign(control) {
            tracing::warn!("no other controller reaches this one with heartbeats: handing the leadership over");
            // If it fails, the next attempt waits as it would after an election.
            self.liveness.restart_grace();
            store.hand_over().await;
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
