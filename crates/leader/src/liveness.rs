//! Pure. Node readiness, measured in leader ticks instead of clock time. A suspended leader does not tick, so it raises
//! no false alarms.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::node::PROTOCOL_0_3;
use stack_model::{Milliseconds, NodeId, Readiness, Timestamp};

use stack_planner::state::State;

/// How long a rejoining host may be silent after a restore.
const REJOIN_TIMEOUT: Milliseconds = Milliseconds::from_seconds(30);

/// The heartbeats received since this controller became leader.
#[derive(Debug, Clone)]
pub struct Liveness {
    /// The number of ticks without a heartbeat after which a node is down.
    timeout: u64,
    rejoin_timeout: u64,
    grace: u64,
    /// No node is declared down until `grace` ticks after this one.
    grace_start: u64,
    tick: u64,
    /// The tick of each node's last heartbeat.
    heard: BTreeMap<NodeId, u64>,
}

impl Liveness {
    /// The state for a new leader, which calls [`Self::decide`] once in each `tick`.
    #[must_use]
    pub const fn new(tick: Milliseconds, timeout: Milliseconds, grace: Milliseconds) -> Self {
        let (timeout, rejoin_timeout, grace) = (timeout.0 / tick.0, REJOIN_TIMEOUT.0 / tick.0, grace.0 / tick.0);
        Self { timeout, rejoin_timeout, grace, grace_start: 0, tick: 0, heard: BTreeMap::new() }
    }

    /// For a leader without a quorum. It rejects the requests of agents, which then look for another leader, so their silence
    /// proves nothing.
    pub const fn restart_grace(&mut self) {
        self.grace_start = self.tick;
    }

    /// Records heartbeats received since the last tick.
    pub fn heard(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        for node in nodes {
            self.heard.insert(node, self.tick);
        }
    }

    /// Advances one tick, and returns the nodes whose readiness must change.
    pub fn decide(&mut self, state: &State, now: Timestamp) -> BTreeMap<NodeId, Readiness> {
        let mut changes = self.tick(state.nodes.values().map(|node| (node.id, node.readiness)));
        changes.retain(|node, readiness| *readiness == Readiness::Ready || !state.is_restarting(*node, now));
        let is_lost = |node| self.heard.get(&node).is_some_and(|received| self.tick - received > self.rejoin_timeout);
        changes.retain(|node, readiness| {
            *readiness == Readiness::Ready || !may_be_rejoining(state, *node, now) || is_lost(*node)
        });
        changes
    }

    fn tick(&mut self, nodes: impl IntoIterator<Item = (NodeId, Readiness)>) -> BTreeMap<NodeId, Readiness> {
        self.tick += 1;
        let mut changes = BTreeMap::new();
        let mut members = BTreeSet::new();
        for (node, present) in nodes {
            members.insert(node);
            let silent_for = self.heard.get(&node).map(|received| self.tick - received);
            let should = match silent_for {
                Some(ticks) if ticks <= self.timeout => Readiness::Ready,
                // A new leader has no heartbeats yet, so keep the recorded readiness during the grace period.
                _ if self.tick <= self.grace_start + self.grace => present,
                Some(_) | None => Readiness::Down,
            };
            if should != present {
                changes.insert(node, should);
            }
        }
        self.heard.retain(|node, _| members.contains(node));
        changes
    }
}

/// Whether a node's silence may be the restart of its daemon with which it rejoins a restored cluster. Its first report ends that.
fn may_be_rejoining(state: &State, node: NodeId, now: Timestamp) -> bool {
    let never_reports = state.nodes.get(&node).is_some_and(|node| node.description.protocol < PROTOCOL_0_3);
    state.awaits_hosts(now) && (state.is_pending(node) || never_reports)
}

#[cfg(test)]
mod tests {
    use super::*;
    use stack_planner::apply::recovery::recover_without_controllers;

    const NODE: NodeId = NodeId::from_bits(1);

    const fn in_ticks(timeout: u64, grace: u64) -> Liveness {
        Liveness::new(Milliseconds(1), Milliseconds(timeout), Milliseconds(grace))
    }

    #[test]
    fn a_silent_node_is_down_after_the_timeout_and_not_before() {
        let mut liveness = in_ticks(3, 0);
        liveness.heard([NODE]);
        for _ in 0..3 {
            assert!(liveness.tick([(NODE, Readiness::Ready)]).is_empty());
        }
        assert_eq!(liveness.tick([(NODE, Readiness::Ready)]), BTreeMap::from([(NODE, Readiness::Down)]));
        liveness.heard([NODE]);
        assert_eq!(liveness.tick([(NODE, Readiness::Down)]), BTreeMap::from([(NODE, Readiness::Ready)]));
    }

    #[test]
    fn a_new_leader_marks_no_node_down_during_the_grace_period() {
        let mut liveness = in_ticks(2, 5);
        for _ in 0..5 {
            assert!(liveness.tick([(NODE, Readiness::Ready)]).is_empty());
        }
        assert_eq!(liveness.tick([(NODE, Readiness::Ready)]), BTreeMap::from([(NODE, Readiness::Down)]));
    }

    #[test]
    fn the_grace_period_begins_again_when_the_quorum_returns() {
        let mut liveness = in_ticks(2, 5);
        liveness.heard([NODE]);
        for tick in 0..24 {
            if tick < 20 {
                liveness.restart_grace();
            }
            assert!(liveness.tick([(NODE, Readiness::Ready)]).is_empty());
        }
        assert_eq!(liveness.tick([(NODE, Readiness::Ready)]), BTreeMap::from([(NODE, Readiness::Down)]));
    }

    #[test]
    fn a_heartbeat_makes_a_node_ready_during_the_grace_period() {
        let mut liveness = in_ticks(2, 100);
        liveness.heard([NODE]);
        assert_eq!(liveness.tick([(NODE, Readiness::Down)]), BTreeMap::from([(NODE, Readiness::Ready)]));
    }

    #[test]
    fn only_a_host_that_has_not_reported_since_a_restore_gets_more_time() {
        let (mut state, restored, reported) = (State::default(), Timestamp(1000), NodeId::from_bits(2));
        recover_without_controllers(&mut state, restored, None);
        state.restored_at = Some(restored);
        state.reconciliation.as_mut().unwrap().pending.insert(NODE);
        assert!(may_be_rejoining(&state, NODE, restored));
        assert!(!may_be_rejoining(&state, reported, restored));
        assert!(!may_be_rejoining(&state, NODE, Timestamp(3_600_000)));
    }

    #[test]
    fn a_removed_node_is_forgotten() {
        let mut liveness = in_ticks(2, 0);
        liveness.heard([NODE]);
        liveness.tick([]);
        assert!(liveness.heard.is_empty());
    }
}
