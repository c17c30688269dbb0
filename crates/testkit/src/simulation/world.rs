//! Virtual time: the event queue and the main loop of a run.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};

use stack_agent::Step;
use stack_model::{Assignment, Availability, Health, NodeId, Report, TaskId, Timestamp};
use stack_planner::{Command, State};

use super::Settings;
use super::agents::SimulatedHost;
use super::controllers::Leader;
use super::data::Disks;
use super::invariants::Watched;
use super::operator::Operator;
use crate::dice::Dice;
use crate::specs;

/// The start of virtual time. Non-zero so that clocks can be skewed in both directions.
pub(super) const EPOCH: u64 = 1_700_000_000_000;
/// The duration of the fault injection phase.
const FAULT_PHASE: u64 = 25_000;
/// The time allowed for convergence after the faults end.
const CONVERGENCE_TIMEOUT: u64 = 150_000;
/// How long the cluster must then stay quiescent. Longer than any planner or agent delay.
const QUIET: u64 = 75_000;
/// The number of trace lines kept.
const MAX_TRACE_LINES: usize = 1_500;

/// A scheduled event.
#[derive(Debug, Clone)]
pub(super) enum Event {
    AgentPasses { node: NodeId, incarnation: u64 },
    StepEnds { node: NodeId, incarnation: u64, step: Step },
    ContainerEnds { node: NodeId, task: TaskId, incarnation: u64, code: i32 },
    HealthTurns { node: NodeId, task: TaskId, incarnation: u64, health: Health },
    AssignmentArrives { node: NodeId, assignment: Assignment },
    ReportArrives { node: NodeId, incarnation: u64, report: Report },
    NetworksAreAcknowledged { node: NodeId, revision: u64 },
    NodeTicks { node: NodeId },
    LeaderTicks,
    LeaderPlans { due: u64 },
    ProposalLands { term: u64, command: Box<Command>, late: bool },
    UserActs,
    OperatorRepairs,
    FaultHappens,
    HostReturns { node: NodeId },
    AgentReturns { node: NodeId },
    LinkHeals { node: NodeId },
    TroubleEnds { node: NodeId },
    LeaderReturns { term: u64 },
}

struct Scheduled {
    at: u64,
    order: u64,
    event: Event,
}

impl PartialEq for Scheduled {
    fn eq(&self, other: &Self) -> bool {
        (self.at, self.order) == (other.at, other.order)
    }
}

impl Eq for Scheduled {}

impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.order).cmp(&(other.at, other.order))
    }
}

/// Counters that let a test verify that a run exercised something.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Summary {
    /// Log entries that changed the state.
    pub entries: u64,
    /// Accepted user commands.
    pub commands: u64,
    /// Tasks created.
    pub tasks: u64,
    /// Steps started by agents.
    pub steps: u64,
    /// Restores of the cluster from a backup.
    pub restores: u64,
    /// Scheduled backups of volumes that succeeded.
    pub backups: u64,
    /// Promotions of standby copies.
    pub promotions: u64,
    /// Tasks that started without their data, because its host was lost.
    pub stranded: u64,
    /// Hosts that were removed without `--force`.
    pub retired: u64,
    /// Faults injected.
    pub faults: u64,
    /// Planned changes that no longer applied at commit time.
    pub skipped: u64,
    /// Services that were rolled back or whose rollout was paused.
    pub failed_rollouts: u64,
    /// Services with an unscheduled slot at the end.
    pub unplaced: u64,
    /// Verdicts of success.
    pub successful_releases: u64,
    /// Verdicts of failure.
    pub failed_releases: u64,
    /// Rollouts that were frozen when healing was checked.
    pub frozen_rollouts: u64,
    /// Due times of scheduled jobs that a leader handled.
    pub due_times: u64,
    /// Moves that rebalances have begun.
    pub moves: u64,
    /// Starts of sidecars.
    pub sidecars: u64,
    /// Entries after which a network had one more subnet.
    pub grown_networks: u64,
    /// Notifications of alerts that the receiver got.
    pub notifications: u64,
}

/// A simulated cluster and its environment.
pub(super) struct World {
    pub(super) settings: Settings,
    pub(super) dice: Dice,
    /// Virtual milliseconds since the start of the run.
    pub(super) now: u64,
    queue: BinaryHeap<Reverse<Scheduled>>,
    order: u64,
    pub(super) state: State,
    pub(super) leader: Leader,
    pub(super) hosts: BTreeMap<NodeId, SimulatedHost>,
    pub(super) watched: Watched,
    pub(super) disks: Disks,
    pub(super) operator: Operator,
    /// The users are the clients of [`super::releases`].
    pub(super) has_release_clients: bool,
    /// The users also use the commands of [`super::placement`].
    pub(super) has_placement_rules: bool,
    /// The stacks have [`super::sidecars`], and their subnets are small.
    pub(super) has_sidecars: bool,
    /// Set if the leader evaluates [`super::alerts`].
    pub(super) pager: Option<super::alerts::Pager>,
    /// Faults are being injected.
    pub(super) troubled: bool,
    /// The time and description of the last state change or report.
    pub(super) last_movement: (u64, String),
    pub(super) generated_ids: u128,
    /// In rollout-only runs, the minimum number of ready slots per service.
    pub(super) min_ready: Option<usize>,
    /// Makes every deploy differ from the one before.
    pub(super) deploys: u64,
    pub(super) summary: Summary,
    story: VecDeque<String>,
}

impl World {
    pub(super) fn new(settings: Settings) -> Self {
        Self {
            settings,
            dice: Dice::new(settings.seed),
            now: 0,
            queue: BinaryHeap::new(),
            order: 0,
            state: State::default(),
            leader: Leader::default(),
            hosts: BTreeMap::new(),
            watched: Watched::default(),
            disks: Disks::default(),
            operator: Operator::default(),
            has_release_clients: false,
            has_placement_rules: false,
            has_sidecars: false,
            pager: None,
            troubled: true,
            last_movement: (0, String::new()),
            generated_ids: 0,
            min_ready: None,
            deploys: 0,
            summary: Summary::default(),
            story: VecDeque::new(),
        }
    }

    pub(super) fn story(&self) -> Vec<String> {
        self.story.iter().cloned().collect()
    }

    /// Appends a trace line if tracing is enabled.
    pub(super) fn tell(&mut self, line: impl FnOnce(&Self) -> String) {
        if self.settings.traced {
            let line = format!("{:>7}.{:03} {}", self.now / 1000, self.now % 1000, line(self));
            self.story.push_back(line);
            if self.story.len() > MAX_TRACE_LINES {
                self.story.pop_front();
            }
        }
    }

    pub(super) fn schedule(&mut self, after: u64, event: Event) {
        self.order += 1;
        self.queue.push(Reverse(Scheduled { at: self.now.saturating_add(after), order: self.order, event }));
    }

    /// The true time, without any host's clock skew.
    pub(super) const fn true_time(&self) -> Timestamp {
        Timestamp(EPOCH + self.now)
    }

    /// Records activity for the quiescence check.
    pub(super) fn moved(&mut self, what: impl FnOnce() -> String) {
        self.last_movement = (self.now, if self.settings.traced { what() } else { String::new() });
    }

    /// Runs the whole simulation.
    pub(super) fn play(&mut self) -> Result<Summary, String> {
        self.found_cluster()?;
        self.play_until(FAULT_PHASE)?;
        self.heal_everything()?;
        self.play_until(FAULT_PHASE + CONVERGENCE_TIMEOUT)?;
        self.check_convergence()?;
        let (converged, reported) = (self.now, self.story.len());
        let before = self.state.clone();
        self.play_until(FAULT_PHASE + CONVERGENCE_TIMEOUT + QUIET)?;
        // A rollout that cannot be scheduled leaves old tasks in place, including crash-looping ones.
        let (stalled, others): (Vec<_>, Vec<_>) = before.services.keys().partition(|key| self.is_stalled(key));
        if let Some(key) = others.iter().find(|key| before.tasks_of(key).ne(self.state.tasks_of(key))) {
            return Err(format!("the cluster is not quiet: the tasks of {key} still change"));
        }
        if self.last_movement.0 > converged && stalled.is_empty() {
            let (at, what) = &self.last_movement;
            return Err(format!(
                "the cluster is not quiet: at {at} ms there was still {what} ({} lines since)",
                self.story.len().saturating_sub(reported)
            ));
        }
        self.check_convergence()?;
        self.check_kept()?;
        self.check_backups()?;
        self.check_alerts()?;
        self.check_stored_state()?;
        Ok(self.summary)
    }

    /// Runs the releases of several clients. The faults last long enough for a schedule to be due.
    pub(super) fn play_releases(&mut self) -> Result<Summary, String> {
        self.has_release_clients = true;
        self.found_cluster()?;
        self.release_what_works()?;
        self.play_until(3 * FAULT_PHASE)?;
        self.heal_hosts()?;
        self.play_until(self.now + QUIET)?;
        self.check_healing()?;
        self.check_releases_end()?;
        self.check_stored_state()?;
        self.release_what_works()?;
        self.play_until(self.now + QUIET)?;
        self.check_convergence()?;
        Ok(self.summary)
    }

    /// Runs several consecutive rollouts of one service, during which hosts are drained.
    pub(super) fn play_rollouts(&mut self) -> Result<Summary, String> {
        self.troubled = false;
        self.found_cluster()?;
        let replicas = self.dice.between(1, 8);
        let parallelism = self.dice.between(1, 4);
        let starts_first = self.dice.chance(40);
        let has_check = self.dice.chance(50);
        let delay = self.dice.below(3) * 400;
        let monitor = self.dice.below(3) * 1_500;
        for version in 1..=4 {
            let linger = self.dice.below(2_500).to_string();
            let number = u32::try_from(replicas).unwrap_or(1);
            let mut web = specs::service("web")
                .replicas(number)
                .parallelism(u32::try_from(parallelism).unwrap_or(1))
                .update_delay(delay)
                .monitor(monitor)
                .command(&["linger", &linger, &format!("v{version}")]);
            if starts_first {
                web = web.start_first();
            }
            if has_check {
                web = web.healthcheck();
            }
            let spec = Box::new(specs::stack("app", [("web", web)]));
            self.must(Command::PutStack { spec, expected_revision: None, contents: Default::default() })?;
            let nodes: Vec<NodeId> = self.state.nodes.keys().copied().collect();
            // One node stays active, so that every task has somewhere to go.
            let spared = self.dice.pick(&nodes).copied();
            let drained: Vec<NodeId> =
                nodes.into_iter().filter(|node| Some(*node) != spared && self.dice.chance(50)).collect();
            for node in &drained {
                let delay = self.dice.below(8_000);
                self.play_until(self.now + delay)?;
                self.node_command(*node, Some(Availability::Drain))?;
            }
            self.play_until(self.now + 90_000)?;
            for node in drained {
                if let Some(task) = self.state.tasks_on(node).find(|task| task.is_active()) {
                    return Err(format!("t{} has not left its drained node", task.id.bits()));
                }
                self.node_command(node, Some(Availability::Active))?;
            }
            self.check_convergence()?;
            let may_miss = if starts_first { 0 } else { parallelism };
            // A rebalance costs no replica, whatever the update order.
            self.min_ready = usize::try_from(replicas).ok();
            self.rebalance()?;
            self.play_until(self.now + 60_000)?;
            self.check_balance()?;
            self.min_ready = usize::try_from(replicas.saturating_sub(may_miss)).ok();
        }
        if let Some(first) = self.state.alerts.outbox.front() {
            return Err(format!("a normal rollout, drain or rebalance has caused an alert: {first:?}"));
        }
        Ok(self.summary)
    }

    fn play_until(&mut self, end: u64) -> Result<(), String> {
        while self.queue.peek().is_some_and(|Reverse(next)| next.at <= end) {
            let Some(Reverse(next)) = self.queue.pop() else { break };
            self.now = next.at;
            self.happen(next.event)?;
        }
        self.now = end;
        Ok(())
    }

    fn happen(&mut self, event: Event) -> Result<(), String> {
        match event {
            Event::AgentPasses { node, incarnation } => self.agent_passes(node, incarnation),
            Event::StepEnds { node, incarnation, step } => self.step_ends(node, incarnation, &step),
            Event::ContainerEnds { node, task, incarnation, code } => {
                self.container_ends(node, task, incarnation, code);
                Ok(())
            }
            Event::HealthTurns { node, task, incarnation, health } => {
                self.health_turns(node, task, incarnation, health);
                Ok(())
            }
            Event::NetworksAreAcknowledged { node, revision } => self.networks_are_acknowledged(node, revision),
            Event::AssignmentArrives { node, assignment } => self.assignment_arrives(node, assignment),
            Event::ReportArrives { node, incarnation, report } => self.report_arrives(node, incarnation, report),
            Event::NodeTicks { node } => self.node_ticks(node),
            Event::LeaderTicks => self.leader_ticks(),
            Event::LeaderPlans { due } => self.leader_plans(due),
            Event::ProposalLands { term, command, late } => self.commit_proposal(term, *command, late),
            Event::OperatorRepairs => self.follow_hints(),
            Event::UserActs => self.user_acts(),
            Event::FaultHappens => self.inject_fault(),
            Event::HostReturns { node } => {
                self.host_returns(node);
                Ok(())
            }
            Event::AgentReturns { node } => self.agent_returns(node),
            Event::LinkHeals { node } => {
                self.link_heals(node);
                Ok(())
            }
            Event::TroubleEnds { node } => {
                self.trouble_ends(node);
                Ok(())
            }
            Event::LeaderReturns { term } => {
                self.leader_returns(term);
                Ok(())
            }
        }
    }
}
