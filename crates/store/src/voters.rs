//! Changes the Raft membership to match the controllers in the state, and hands over the leadership.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::metrics::SerdeInstant;
use openraft::{ChangeMembers, Instant as _, TokioInstant};
use stack_model::Readiness;

use super::Store;
use super::membership::{self, Membership, Step};
use crate::raft::types::{Member, RaftId};

/// A learner may become a voter when it is at most this many entries behind.
const CAUGHT_UP: u64 = 200;
/// How long a shutdown waits for a voter change in progress to finish.
const FINISH_CHANGE: Duration = Duration::from_secs(10);
/// The maximum time to wait for a leadership transfer before stopping anyway.
const HANDOVER_TIMEOUT: Duration = Duration::from_millis(800);

impl Store {
    /// The Raft membership, as known to this controller.
    #[must_use]
    pub fn membership(&self) -> Membership {
        let receiver = self.inner.raft.metrics();
        let metrics = receiver.borrow_watched();
        let last = metrics.last_log_index.unwrap_or(0);
        let caught_up = metrics
            .replication
            .iter()
            .flatten()
            .filter(|(_, matching)| matching.as_ref().is_some_and(|matching| matching.index + CAUGHT_UP >= last));
        let is_heard = |at: &Option<SerdeInstant<TokioInstant>>| {
            at.as_ref().is_some_and(|at| at.elapsed() < self.inner.tuning.node_timeout)
        };
        let received = metrics.heartbeat.iter().flatten().filter(|(_, at)| is_heard(at));
        let configurations = metrics.membership_config.get_joint_config();
        Membership {
            members: metrics.membership_config.nodes().map(|(id, member)| (*id, member.clone())).collect(),
            voters: configurations.last().cloned().unwrap_or_default(),
            unfinished: configurations.len() > 1,
            caught_up: caught_up.map(|(id, _)| *id).chain([self.inner.raft_id]).collect(),
            heard: received.map(|(id, _)| *id).chain([self.inner.raft_id]).collect(),
            leader: metrics.current_leader.unwrap_or(self.inner.raft_id),
        }
    }

    /// The controllers in the state, and those of them that are ready.
    #[must_use]
    pub fn desired_members(&self) -> (BTreeMap<RaftId, Member>, BTreeSet<RaftId>) {
        let state = self.state();
        let mut desired = BTreeMap::new();
        let mut ready = BTreeSet::new();
        for (node, controller) in &state.controllers {
            if let Some(details) = state.nodes.get(node) {
                desired.insert(controller.raft_id, Member { node: *node, address: details.address });
                if details.readiness == Readiness::Ready {
                    ready.insert(controller.raft_id);
                }
            }
        }
        (desired, ready)
    }

    /// Makes the next membership change needed to match the controllers in the state. Returns whether a change was
    /// needed.
    ///
    /// # Errors
    /// Fails if Raft rejects the change for now; it is retried later.
    pub async fn reconcile_membership(&self) -> Result<bool, String> {
        let (desired, ready) = self.desired_members();
        if !desired.is_empty() && !desired.contains_key(&self.inner.raft_id) {
            // A leader that is being removed hands over first, if another controller can take over.
            self.hand_over().await;
            if !self.is_leader() {
                return Ok(false);
            }
        }
        let Some(step) = membership::next_step(&self.membership(), &desired, &ready) else { return Ok(false) };
        tracing::info!(?step, "changing the Raft membership");
        let raft = &self.inner.raft;
        let result = match step {
            Step::AddLearner(id, member) => raft.add_learner(id, member, false).await,
            Step::Move(id, member) => {
                raft.change_membership(ChangeMembers::SetNodes(BTreeMap::from([(id, member)])), true).await
            }
            Step::SetVoters(voters) => raft.change_membership(ChangeMembers::ReplaceAllVoters(voters), true).await,
            Step::Remove(gone) => raft.change_membership(ChangeMembers::RemoveNodes(gone), true).await,
        };
        result.map(|_response| true).map_err(|error| error.to_string())
    }

    /// If this controller is the leader, transfers leadership to one that is fully caught up.
    pub async fn hand_over(&self) {
        if !self.is_leader() {
            return;
        }
        if tokio::time::timeout(FINISH_CHANGE, self.finish_change_of_voters()).await.is_err() {
            tracing::warn!("a voter change timed out: the next leader will complete it");
        }
        let Some(heir) = self.heir() else { return };
        if let Err(error) = self.inner.raft.trigger().transfer_leader(heir).await {
            tracing::debug!(%error, "could not transfer leadership");
            return;
        }
        if tokio::time::timeout(HANDOVER_TIMEOUT, self.leadership_change(true)).await.is_err() {
            tracing::info!("no controller took over leadership in time");
        }
    }

    /// The voter that is furthest ahead and has responded last. One that has just died still counts as caught up.
    fn heir(&self) -> Option<u64> {
        let (membership, receiver) = (self.membership(), self.inner.raft.metrics());
        let metrics = receiver.borrow_watched();
        let progress = |id: &u64| {
            let matching = metrics.replication.as_ref().and_then(|all| Some(all.get(id)?.as_ref()?.index));
            let silence = metrics.heartbeat.as_ref().and_then(|all| Some(all.get(id)?.as_ref()?.elapsed()));
            (matching, silence.map(std::cmp::Reverse))
        };
        let others =
            membership.voters.intersection(&membership.caught_up).copied().filter(|id| *id != self.inner.raft_id);
        others.max_by_key(progress)
    }

    /// Finishes a voter change in progress. The change needs a quorum of the old voters, which may consist of this
    /// controller alone, so stopping earlier would leave the others without quorum.
    async fn finish_change_of_voters(&self) {
        loop {
            let membership = self.membership();
            if !membership.unfinished || !self.is_leader() {
                return;
            }
            let change = ChangeMembers::ReplaceAllVoters(membership.voters);
            if let Err(error) = self.inner.raft.change_membership(change, true).await {
                tracing::debug!(%error, "the voter change cannot be completed yet");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }
}
