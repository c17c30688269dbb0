//! Pure. Node readiness, measured in leader ticks instead of clock time. A suspended leader does not tick, so it raises
//! no false alarms.
//!
//! A node that is silent for half of the timeout is suspect, and is probed. Without an answer it is down after the timeout. While
//! its kernel answers it is only slow, and stays up until the slow timeout. So a wrong answer delays, and never prevents.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::alert::Suspicion;
use stack_model::node::{PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::{Milliseconds, Node, NodeId, Readiness, Timestamp};

use stack_planner::state::State;

/// How long a rejoining host may be silent after a restore.
const REJOIN_TIMEOUT: Milliseconds = Milliseconds::from_seconds(30);
/// The probes in half of the timeout. One lost packet must not decide.
const PROBES: u64 = 3;
/// The hosts that probe a suspect beside the leader.
const WITNESSES: usize = 2;
/// The leader gets at most 500 heartbeats a second.
const INTERVAL_PER_NODE: Milliseconds = Milliseconds(2);
const BATCH_INTERVAL: Milliseconds = Milliseconds(200);

/// What the size of the cluster adds to the configured interval of heartbeats, and to each timeout for them.
///
/// It has no steps, so a node that was told an earlier value is still in time after a join, a removal or an election.
#[must_use]
pub fn heartbeat_delay(state: &State, configured: Milliseconds) -> Milliseconds {
    // An earlier leader would not wait.
    let nodes = if state.controllers_support(PROTOCOL_0_4) { state.nodes.len() as u64 } else { 0 };
    Milliseconds((INTERVAL_PER_NODE.0 * nodes).saturating_sub(configured.0))
}

/// Shortens a node's delay, so that the heartbeats of a large cluster arrive in batches. A wake-up of the leader costs more than a
/// heartbeat does. `now` is any clock of the leader.
#[must_use]
pub const fn batched(delay: Milliseconds, configured: Milliseconds, now: Timestamp) -> Milliseconds {
    match delay.0.checked_sub((now.0 + configured.0 + delay.0) % BATCH_INTERVAL.0) {
        Some(shortened) if delay.0 >= BATCH_INTERVAL.0 => Milliseconds(shortened),
        _ => delay,
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    /// The interval of [`Liveness::decide`].
    pub tick: Milliseconds,
    /// For a node without any sign of life.
    pub dead: Milliseconds,
    /// For a node whose kernel answers.
    pub slow: Milliseconds,
    /// A new leader declares no node down for this long, except for its predecessor.
    pub grace: Milliseconds,
}

/// The results of a tick.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verdicts {
    /// The nodes whose readiness must change.
    pub changes: BTreeMap<NodeId, Readiness>,
    /// The nodes to probe now. [`Liveness::answered`] takes the results.
    pub probes: Vec<NodeId>,
    /// The nodes that stay up although they are silent.
    pub suspects: BTreeMap<NodeId, Suspicion>,
}

/// The ticks of the last events of a node.
#[derive(Debug, Clone, Copy, Default)]
struct Signs {
    heartbeat: Option<u64>,
    answer: Option<u64>,
    probe: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
struct Member {
    id: NodeId,
    readiness: Readiness,
    /// Its kernel outlives its tasks.
    shuts_down: bool,
}

/// The heartbeats received since this controller became leader. All times are ticks.
#[derive(Debug, Clone)]
pub struct Liveness {
    tick_length: Milliseconds,
    timeout: u64,
    slow_timeout: u64,
    rejoin_timeout: u64,
    grace: u64,
    /// The [`heartbeat_delay`].
    delay: u64,
    /// No node is declared down until `grace` ticks after this one.
    grace_start: u64,
    tick: u64,
    signs: BTreeMap<NodeId, Signs>,
    /// The previous leader, and how long it had been silent at the election.
    predecessor: Option<(NodeId, u64)>,
}

impl Liveness {
    /// The state for a new leader, which calls [`Self::decide`] once in each tick.
    #[must_use]
    pub const fn new(Timeouts { tick, dead, slow, grace }: Timeouts) -> Self {
        Self {
            tick_length: tick,
            timeout: dead.0 / tick.0,
            slow_timeout: slow.0 / tick.0,
            rejoin_timeout: REJOIN_TIMEOUT.0 / tick.0,
            grace: grace.0 / tick.0,
            delay: 0,
            grace_start: 0,
            tick: 0,
            signs: BTreeMap::new(),
            predecessor: None,
        }
    }

    /// The silence of the previous leader has caused the election, so it counts. Half of the timeout is always left for probes.
    pub fn succeed(&mut self, predecessor: NodeId, silence: Milliseconds) {
        self.predecessor = Some((predecessor, (silence.0 / self.tick_length.0).min(self.timeout / 2)));
    }

    /// For a leader without a quorum. It rejects the requests of agents, which then look for another leader, so their silence
    /// proves nothing.
    pub const fn restart_grace(&mut self) {
        self.grace_start = self.tick;
    }

    /// Takes the [`heartbeat_delay`].
    pub const fn allow(&mut self, delay: Milliseconds) {
        self.delay = delay.0.div_ceil(self.tick_length.0);
    }

    /// Records heartbeats received since the last tick.
    pub fn heard(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        for node in nodes {
            self.signs.insert(node, Signs { heartbeat: Some(self.tick), ..Signs::default() });
        }
    }

    /// Records that the kernel of a node has answered a probe.
    pub fn answered(&mut self, node: NodeId) {
        // A late answer says nothing about the next silence.
        if let Some(signs) = self.signs.get_mut(&node).filter(|signs| signs.probe.is_some()) {
            signs.answer = Some(self.tick);
        }
    }

    /// Advances one tick.
    pub fn decide(&mut self, state: &State, now: Timestamp) -> Verdicts {
        let member =
            |node: &Node| Member { id: node.id, readiness: node.readiness, shuts_down: node.description.shutting_down };
        let mut verdicts = self.tick(state.nodes.values().map(member));
        verdicts.changes.retain(|node, readiness| *readiness == Readiness::Ready || !state.is_restarting(*node, now));
        verdicts.suspects.retain(|node, _| !state.is_restarting(*node, now));
        let heartbeat = |node| self.signs.get(&node)?.heartbeat;
        let is_lost =
            |node| heartbeat(node).is_some_and(|received| self.tick - received > self.rejoin_timeout + self.delay);
        verdicts.changes.retain(|node, readiness| {
            *readiness == Readiness::Ready || !may_be_rejoining(state, *node, now) || is_lost(*node)
        });
        verdicts
    }

    fn tick(&mut self, nodes: impl IntoIterator<Item = Member>) -> Verdicts {
        self.tick += 1;
        let (mut verdicts, mut members) = (Verdicts::default(), Vec::new());
        for node in nodes {
            members.push(node.id);
            let should = self.readiness(node, &mut verdicts);
            if should != node.readiness {
                verdicts.changes.insert(node.id, should);
            }
        }
        // Each member has an entry now.
        if self.signs.len() > members.len() {
            let members = BTreeSet::from_iter(members);
            self.signs.retain(|node, _| members.contains(node));
        }
        verdicts
    }

    fn readiness(&mut self, node: Member, verdicts: &mut Verdicts) -> Readiness {
        let (now, half) = (self.tick, self.timeout / 2);
        let signs = self.signs.entry(node.id).or_default();
        let age = |event: Option<u64>| event.map_or(u64::MAX, |tick| now - tick);
        let is_heard = age(signs.heartbeat) <= self.timeout + self.delay;
        if node.readiness == Readiness::Down {
            return if is_heard { Readiness::Ready } else { Readiness::Down };
        }
        // A new leader has no heartbeats yet, so keep the recorded readiness during the grace period.
        // Nodes need one interval to notice the change, and the leader another one for all their handshakes.
        let grace = self.grace + 2 * self.delay;
        let (silence, grace) = match (signs.heartbeat, self.predecessor) {
            (Some(tick), _) => ((now - tick).saturating_sub(self.delay), grace),
            (None, Some((predecessor, before))) if predecessor == node.id => (now + before, self.timeout - before),
            (None, _) => (now.saturating_sub(2 * self.delay), grace),
        };
        let may_be_slow = !node.shuts_down && silence.min(now - self.grace_start) <= self.slow_timeout;
        let answers = age(signs.answer) <= self.timeout;
        if !is_heard && now > self.grace_start + grace && !(may_be_slow && answers) {
            return Readiness::Down;
        }
        if silence > half {
            if may_be_slow && age(signs.answer) > half && age(signs.probe) >= half / PROBES {
                signs.probe = Some(now);
                verdicts.probes.push(node.id);
            }
            verdicts.suspects.insert(node.id, if answers { Suspicion::Slow } else { Suspicion::Silent });
        }
        Readiness::Ready
    }

    /// Whether the leader should doubt itself: Raft reaches the daemons of the other controllers, but none of them sends heartbeats.
    #[must_use]
    pub fn is_deaf(&self, state: &State, leader: NodeId) -> bool {
        let is_silent = |node: &NodeId| {
            let heartbeat = self.signs.get(node).and_then(|signs| signs.heartbeat).unwrap_or(0);
            self.tick - heartbeat.max(self.grace_start) > 2 * (self.timeout + self.delay)
        };
        let mut others = state.controllers.keys().filter(|node| **node != leader && state.is_up(**node)).peekable();
        others.peek().is_some() && others.all(is_silent)
    }
}

impl Verdicts {
    /// The hosts that also probe the suspects, controllers first.
    #[must_use]
    pub fn witnesses<'a>(&self, state: &'a State, leader: NodeId) -> Vec<&'a Node> {
        let is_heard = |node: NodeId| !self.suspects.contains_key(&node) && !self.changes.contains_key(&node);
        let can_probe = |node: &&Node| node.description.protocol >= PROTOCOL_0_4 && state.is_up(node.id);
        let mut others: Vec<&Node> =
            state.nodes.values().filter(can_probe).filter(|node| node.id != leader && is_heard(node.id)).collect();
        others.sort_by_key(|node| !state.controllers.contains_key(&node.id));
        others.truncate(WITNESSES);
        others
    }
}

/// Whether a node's silence may be the restart of its daemon with which it rejoins a restored cluster. Its first report ends that.
fn may_be_rejoining(state: &State, node: NodeId, now: Timestamp) -> bool {
    let never_reports = state.nodes.get(&node).is_some_and(|node| node.description.protocol < PROTOCOL_0_3);
    state.awaits_hosts(now) && (state.is_pending(node) || never_reports)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use stack_planner::apply::recovery::recover_without_controllers;

    use super::*;

    const NODE: NodeId = NodeId::from_bits(1);
    const UP: Member = Member { id: NODE, readiness: Readiness::Ready, shuts_down: false };
    const DOWN: Member = Member { readiness: Readiness::Down, ..UP };
    /// The defaults.
    const TIMEOUT: u64 = 25;
    const SLOW: u64 = 300;
    const GRACE: u64 = 30;

    const fn new_leader() -> Liveness {
        let (dead, slow, grace) = (Milliseconds(TIMEOUT), Milliseconds(SLOW), Milliseconds(GRACE));
        Liveness::new(Timeouts { tick: Milliseconds(1), dead, slow, grace })
    }

    /// After its grace period, and just after a heartbeat.
    fn established() -> Liveness {
        let mut liveness = new_leader();
        for _ in 0..=GRACE {
            liveness.tick([UP]);
            liveness.heard([NODE]);
        }
        liveness
    }

    /// The tick at which a silent node goes down, if the probes of the ticks that `answers` selects get an answer.
    fn down_at(liveness: &mut Liveness, node: Member, mut answers: impl FnMut(u64) -> bool) -> u64 {
        let is_down = |tick: &u64| {
            let verdicts = liveness.tick([node]);
            if !verdicts.probes.is_empty() && answers(*tick) {
                liveness.answered(NODE);
            }
            !verdicts.changes.is_empty()
        };
        (1..10 * SLOW).find(is_down).unwrap()
    }

    #[test]
    fn heartbeats_of_a_large_cluster_are_batched_and_never_late() {
        let (configured, delay) = (Milliseconds(500), Milliseconds(1506));
        let due: BTreeSet<u64> =
            (0..1000).map(|now| now + configured.0 + batched(delay, configured, Timestamp(now)).0).collect();
        assert_eq!(Vec::from_iter(due), [2000, 2200, 2400, 2600, 2800, 3000]);
        assert!((0..1000).all(|now| batched(delay, configured, Timestamp(now)) <= delay));
        assert_eq!(batched(Milliseconds(0), configured, Timestamp(77)), Milliseconds(0));
    }

    #[test]
    fn a_dead_node_is_down_after_the_timeout_and_not_before() {
        let mut liveness = established();
        assert_eq!(down_at(&mut liveness, UP, |_| false), TIMEOUT + 1);
        liveness.answered(NODE);
        assert_eq!(liveness.tick([DOWN]), Verdicts::default());
        liveness.heard([NODE]);
        assert_eq!(liveness.tick([DOWN]).changes, BTreeMap::from([(NODE, Readiness::Ready)]));
    }

    #[test]
    fn a_slow_node_stays_until_the_slow_timeout_unless_it_shuts_down() {
        assert_eq!(down_at(&mut established(), UP, |_| true), SLOW + 1);
        assert_eq!(down_at(&mut established(), Member { shuts_down: true, ..UP }, |_| true), TIMEOUT + 1);
    }

    #[test]
    fn a_node_is_suspect_after_half_of_the_timeout_and_until_its_next_heartbeat() {
        let mut liveness = established();
        for _ in 0..TIMEOUT / 2 {
            assert_eq!(liveness.tick([UP]), Verdicts::default());
        }
        assert_eq!(liveness.tick([UP]).suspects[&NODE], Suspicion::Silent);
        liveness.answered(NODE);
        assert_eq!(liveness.tick([UP]).suspects[&NODE], Suspicion::Slow);
        liveness.heard([NODE]);
        liveness.answered(NODE);
        assert_eq!(down_at(&mut liveness, UP, |_| false), TIMEOUT + 1);
    }

    #[test]
    fn a_new_leader_waits_for_all_nodes_but_its_predecessor() {
        assert_eq!(down_at(&mut new_leader(), UP, |_| false), GRACE + 1);
        let after = |silence, answers| {
            let mut liveness = new_leader();
            liveness.succeed(NODE, Milliseconds(silence));
            down_at(&mut liveness, UP, |_| answers)
        };
        assert_eq!(7 + after(7, false), TIMEOUT + 1);
        assert!(after(1000, false) > TIMEOUT / 2);
        assert_eq!(after(1000, true), SLOW + 1);
    }

    #[test]
    fn the_grace_period_begins_again_when_the_quorum_returns() {
        for (answers, expected) in [(false, GRACE), (true, SLOW)] {
            let mut liveness = established();
            for _ in 0..2 * SLOW {
                liveness.restart_grace();
                assert!(liveness.tick([UP]).changes.is_empty());
            }
            assert_eq!(down_at(&mut liveness, UP, |_| answers), expected);
        }
    }

    #[test]
    fn a_heartbeat_makes_a_node_ready_during_the_grace_period() {
        let mut liveness = new_leader();
        liveness.heard([NODE]);
        assert_eq!(liveness.tick([DOWN]).changes, BTreeMap::from([(NODE, Readiness::Ready)]));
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
    fn a_delay_postpones_suspicion_and_timeout_by_its_length() {
        const DELAY: u64 = 95;
        let mut liveness = new_leader();
        liveness.allow(Milliseconds(DELAY));
        assert_eq!(down_at(&mut liveness, UP, |_| false), GRACE + 2 * DELAY + 1);
        liveness.heard([NODE]);
        for _ in 0..DELAY + TIMEOUT / 2 {
            assert_eq!(liveness.tick([UP]), Verdicts::default());
        }
        liveness.heard([NODE]);
        assert_eq!(down_at(&mut liveness, UP, |_| false), DELAY + TIMEOUT + 1);
    }

    #[test]
    fn a_removed_node_is_forgotten() {
        let mut liveness = established();
        liveness.tick([]);
        assert!(liveness.signs.is_empty());
    }

    proptest! {
        #[test]
        fn any_answers_delay_within_bounds(answers in prop::collection::vec(any::<bool>(), 0..400)) {
            let mut last = 0;
            let down = down_at(&mut established(), UP, |tick| {
                let has_answer = answers.get(usize::try_from(tick).unwrap()) == Some(&true);
                last = if has_answer { tick } else { last };
                has_answer
            });
            prop_assert_eq!(down, (last + TIMEOUT).min(SLOW) + 1);
        }

        #[test]
        fn two_lost_probes_in_a_row_change_nothing(losses in prop::collection::vec(0..PROBES, SLOW as usize)) {
            let mut results = losses.into_iter().flat_map(|lost| (0..=lost).map(move |probe| probe == lost));
            prop_assert_eq!(down_at(&mut established(), UP, |_| results.next().unwrap()), SLOW + 1);
        }
    }
}
