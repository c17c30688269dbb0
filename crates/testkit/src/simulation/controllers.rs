//! Simulated controllers: one replicated state and a leader. Raft is modelled by its guarantees: entries are totally
//! ordered, and a previous leader's proposal may be lost or committed late.

use std::collections::BTreeMap;

use stack_impact::assignment;
use stack_impact::protocol::{Gated as _, outdated_controller};
use stack_leader::liveness::{Liveness, Timeouts};
use stack_leader::{CaRotation, Decision, Now, PureStep, backups, images};
use stack_model::{Draining, Milliseconds, NodeId, Readiness, Report, Timestamp};
use stack_planner::{Applied, Command, Entry, Planner, Rejected, State, apply, is_acknowledgement_awaited};

use super::world::{EPOCH, Event, World};
use crate::cluster::checked_plan;

/// The heartbeat timeout after which a node is down, as in the real controllers.
const HEARTBEAT_TIMEOUT: Milliseconds = Milliseconds(2_500);
/// Shorter than the real one, so that faults outlast it.
const SLOW_TIMEOUT: Milliseconds = Milliseconds(6_000);
const LIVENESS_TICK: u64 = 250;
const IMAGE_COPIES: usize = 2;

/// The leader's volatile state, which is lost on a leader change.
#[derive(Debug, Clone, Default)]
pub(super) struct Leader {
    pub(super) term: u64,
    /// False while there is no leader.
    pub(super) up: bool,
    /// Its clock skew in milliseconds.
    pub(super) clock_error: i64,
    /// A plan is being committed.
    pub(super) committing: bool,
    /// When it plans next. An earlier wake-up replaces a later one.
    pub(super) plans_at: Option<u64>,
    planner: Planner,
    pub(super) steps: Steps,
    pub(super) alerts: stack_alerts::Evaluator,
}

/// The last times of a host in this term, to check the liveness against.
#[derive(Debug, Clone, Copy, Default)]
struct Signs {
    heartbeat: Option<u64>,
    reachable: u64,
    unreachable: u64,
}

#[derive(Debug, Clone)]
pub(super) struct Steps {
    liveness: Liveness,
    signs: BTreeMap<NodeId, Signs>,
    pub(super) backups: backups::Backups,
    /// When the backups are checked next.
    pub(super) backups_at: u64,
    pub(super) image_copies: images::Copies,
    image_pruning: images::Pruning,
    ca_rotation: CaRotation,
}

impl Default for Steps {
    fn default() -> Self {
        Self {
            liveness: Liveness::new(Timeouts {
                tick: Milliseconds(LIVENESS_TICK),
                dead: HEARTBEAT_TIMEOUT,
                slow: SLOW_TIMEOUT,
                grace: HEARTBEAT_TIMEOUT,
            }),
            signs: BTreeMap::new(),
            backups: backups::Backups::default(),
            backups_at: 0,
            image_copies: images::Copies::new(IMAGE_COPIES),
            image_pruning: images::Pruning::default(),
            ca_rotation: CaRotation,
        }
    }
}

impl World {
    pub(super) fn leader_clock(&self) -> Timestamp {
        Timestamp((EPOCH + self.now).saturating_add_signed(self.leader.clock_error))
    }

    pub(super) fn leader_now(&self) -> Now {
        Now { cluster: self.leader_clock().max(self.state.time), monotonic: Timestamp(self.now) }
    }

    /// Runs one pass of a step, as the controller's driver does.
    pub(super) fn run_step<S: PureStep>(&mut self, step: fn(&mut Steps) -> &mut S) -> Result<(), String> {
        let now = self.leader_now();
        if let Decision::Propose(command) = step(&mut self.leader.steps).decide(&self.state, now) {
            self.must(*command)?;
            step(&mut self.leader.steps).committed();
        }
        Ok(())
    }

    /// Applies one log entry and checks the invariants.
    pub(super) fn commit(&mut self, command: Command) -> Result<Result<Applied, Rejected>, String> {
        let kind = command.kind();
        if let Some(node) = outdated_controller(&self.state, command.min_protocol()) {
            return Err(format!("`{kind}` needs a later protocol than that of controller {}", node.id));
        }
        let before = self.state.clone();
        let entry = Entry::new(self.state.revision + 1, self.leader_clock());
        let outcome = apply(&mut self.state, entry, command);
        let changed = matches!(outcome, Ok(Applied { changed: true, .. }));
        self.tell(|world| match &outcome {
            Ok(applied) => format!("log {}: {kind} {}", world.state.revision, describe(*applied)),
            Err(rejected) => format!("log {}: {kind} refused: {rejected}", world.state.revision),
        });
        self.check_entry(&before, &outcome)?;
        if changed {
            self.summary.entries += 1;
            self.moved(|| format!("an entry `{kind}`"));
            self.announce_assignments(&before);
        }
        if let Ok(applied) = outcome {
            self.summary.skipped += u64::from(applied.skipped);
        }
        self.wake_leader(1);
        Ok(outcome)
    }

    /// Responds to the watches of nodes whose assignment has changed.
    fn announce_assignments(&mut self, before: &State) {
        let changed: Vec<NodeId> = self
            .state
            .generations
            .iter()
            .filter(|(node, generation)| before.generations.get(*node) != Some(*generation))
            .map(|(node, _)| *node)
            .collect();
        for node in changed {
            self.send_assignment(node);
        }
        self.announce_networks();
    }

    /// Sends network changes to the hosts and collects their acknowledgements. A host may hold one back. For one that is cut
    /// off, the next change resends what is missing, or the wait times out.
    fn announce_networks(&mut self) {
        let revision = self.state.revision;
        let awaited: Vec<NodeId> = self
            .state
            .nodes
            .keys()
            .copied()
            .filter(|node| is_acknowledgement_awaited(&self.state, *node, revision))
            .collect();
        for node in awaited.into_iter().filter(|node| self.can_talk(*node)).collect::<Vec<_>>() {
            let is_held_back = self.troubled && self.settings.faults && self.dice.chance(10);
            let delay = if is_held_back { Draining::MAX_WAIT.0 } else { self.message_delay() + self.message_delay() };
            self.schedule(delay, Event::NetworksAreAcknowledged { node, revision });
        }
    }

    pub(super) fn networks_are_acknowledged(&mut self, node: NodeId, revision: u64) -> Result<(), String> {
        if self.can_talk(node) && is_acknowledgement_awaited(&self.state, node, revision) {
            self.tell(|world| format!("{}: has its networks as of {revision}", world.name(node)));
            let _ = self.commit(Command::AcknowledgeNetworks { node, revision })?;
        }
        Ok(())
    }

    pub(super) fn send_assignment(&mut self, node: NodeId) {
        if !self.can_talk(node) || self.state.is_pending(node) {
            return;
        }
        let copies = if !self.troubled || !self.settings.faults {
            1
        } else if self.dice.chance(10) {
            0
        } else {
            1 + u64::from(self.dice.chance(5))
        };
        for _copy in 0..copies {
            let delay = self.message_delay();
            self.schedule(delay, Event::AssignmentArrives { node, assignment: assignment(&self.state, node) });
        }
    }

    pub(super) fn message_delay(&mut self) -> u64 {
        if self.troubled && self.settings.faults && self.dice.chance(5) {
            self.dice.between(100, 3_000)
        } else {
            self.dice.between(1, 8)
        }
    }

    pub(super) fn wake_leader(&mut self, after: u64) {
        let due = self.now + after;
        if self.leader.plans_at.is_none_or(|present| present > due) {
            self.leader.plans_at = Some(due);
            self.schedule(after, Event::LeaderPlans { due });
        }
    }

    pub(super) fn leader_plans(&mut self, due: u64) -> Result<(), String> {
        if self.leader.plans_at != Some(due) {
            return Ok(());
        }
        self.leader.plans_at = None;
        if !self.leader.up || self.leader.committing {
            return Ok(());
        }
        let clock = self.leader_clock();
        let decided = checked_plan(&mut self.leader.planner, &self.state, clock, &mut self.generated_ids)?;
        self.check_plan(&decided, clock)?;
        if decided.is_empty() {
            if let Some(at) = decided.wake_at {
                self.wake_leader(at.since(clock).0.max(1));
            }
            return Ok(());
        }
        self.tell(|world| format!("leader: decides {}", world.describe_changes(&decided.changes)));
        self.leader.committing = true;
        let delay = if self.settings.faults && self.dice.chance(5) {
            self.dice.between(50, 400)
        } else {
            self.dice.between(1, 10)
        };
        let term = self.leader.term;
        let command = Box::new(Command::Commit { plan: decided });
        self.schedule(delay, Event::ProposalLands { term, command, late: false });
        Ok(())
    }

    /// Commits a leader's proposal. A previous leader's proposal is lost or committed late.
    pub(super) fn commit_proposal(&mut self, term: u64, command: Command, late: bool) -> Result<(), String> {
        if term < self.operator.restored_term {
            return Ok(());
        }
        let is_present = term == self.leader.term;
        if is_present && matches!(command, Command::Commit { .. }) {
            self.leader.committing = false;
            self.wake_leader(1);
        }
        if !is_present && !late {
            if self.dice.chance(50) {
                self.tell(|_| format!("log: `{}` of a former leader is lost", command.kind()));
                return Ok(());
            }
            let delay = self.dice.between(1, 1_500);
            self.schedule(delay, Event::ProposalLands { term, command: Box::new(command), late: true });
            return Ok(());
        }
        self.commit(command).map(drop)
    }

    /// The steps of the leader, except for planning.
    pub(super) fn leader_ticks(&mut self) -> Result<(), String> {
        self.schedule(LIVENESS_TICK, Event::LeaderTicks);
        if !self.leader.up {
            return Ok(());
        }
        self.volumes_move()?;
        self.images_follow()?;
        self.evaluate_alerts()?;
        self.back_up_volumes()?;
        self.run_step(|steps| &mut steps.image_pruning)?;
        self.run_step(|steps| &mut steps.ca_rotation)?;
        let now = self.leader_now();
        let verdicts = self.leader.steps.liveness.decide(&self.state, now.cluster);
        for node in
            verdicts.probes.iter().filter(|node| self.hosts.get(node).is_some_and(|host| host.up && host.connected))
        {
            self.leader.steps.liveness.answered(*node);
        }
        self.check_liveness(&verdicts.changes)?;
        let nodes = verdicts.changes;
        if nodes.is_empty() {
            return Ok(());
        }
        self.tell(|world| {
            let message: Vec<String> =
                nodes.iter().map(|(node, readiness)| format!("{} {readiness:?}", world.name(*node))).collect();
            format!("leader: {}", message.join(", "))
        });
        self.commit(Command::SetReadiness { nodes }).map(drop)
    }

    /// A host without a sign of life goes down in time. One that has only lost its agent stays, for a limited time.
    fn check_liveness(&mut self, changes: &BTreeMap<NodeId, Readiness>) -> Result<(), String> {
        let now = self.now;
        self.leader.steps.signs.retain(|node, _| self.state.nodes.contains_key(node));
        for (node, host) in self.hosts.iter().filter(|(node, _)| self.state.nodes.contains_key(*node)) {
            let is_new = !self.leader.steps.signs.contains_key(node);
            let signs = self.leader.steps.signs.entry(*node).or_insert(Signs { reachable: now, ..Signs::default() });
            *(if host.up && host.connected { &mut signs.reachable } else { &mut signs.unreachable }) = now;
            if is_new || !self.state.is_up(*node) || self.state.restored_at.is_some() {
                continue;
            }
            let (is_down, margin) = (changes.get(node) == Some(&Readiness::Down), 2 * LIVENESS_TICK);
            let silence = signs.heartbeat.map(|heartbeat| now - heartbeat);
            let is_overdue = now - signs.reachable > HEARTBEAT_TIMEOUT.0 + margin
                || silence.is_some_and(|silence| silence > SLOW_TIMEOUT.0 + margin);
            let is_only_slow =
                signs.heartbeat > Some(signs.unreachable) && silence.is_some_and(|silence| silence < SLOW_TIMEOUT.0);
            if if is_down { is_only_slow } else { is_overdue } {
                return Err(format!("{} is down: {is_down}, at {now} after {signs:?}", host.name));
            }
        }
        Ok(())
    }

    pub(super) fn hear(&mut self, node: NodeId) {
        let signs = self.leader.steps.signs.entry(node).or_default();
        (signs.heartbeat, signs.reachable) = (Some(self.now), self.now);
        self.leader.steps.liveness.heard([node]);
    }

    pub(super) fn report_arrives(&mut self, node: NodeId, incarnation: u64, report: Report) -> Result<(), String> {
        if !self.can_talk(node) {
            return Ok(());
        }
        if stack_planner::is_changed(&self.state, &report) {
            self.tell(|world| format!("{} reports {}", world.name(node), world.describe_report(&report)));
            let _ = self.commit(Command::Report { reports: vec![report.clone()] })?;
        }
        self.report_is_acknowledged(node, incarnation, report);
        Ok(())
    }

    /// Elects a new leader, which starts with only the replicated state.
    pub(super) fn change_leader(&mut self, without_one: u64) {
        let term = self.leader.term + 1;
        let wrong = i64::try_from(self.dice.below(4_000)).unwrap_or(0) - 2_000;
        self.leader = Leader { term, clock_error: wrong, ..Leader::default() };
        self.schedule(without_one, Event::LeaderReturns { term });
    }

    pub(super) fn leader_returns(&mut self, term: u64) {
        if self.leader.term != term || self.leader.up {
            return;
        }
        self.leader.up = true;
        self.tell(|_| format!("leader: term {term} begins"));
        self.wake_leader(1);
    }
}

fn describe(applied: Applied) -> String {
    match applied {
        Applied { changed: false, .. } => "changes nothing".to_owned(),
        Applied { skipped: 0, .. } => "applied".to_owned(),
        Applied { skipped, .. } => format!("applied but for {skipped} changes"),
    }
}
