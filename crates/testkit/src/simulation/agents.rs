//! Simulated hosts and agents. An agent is the reconcile loop and the session without threads: one pass after each
//! change, steps that take time, and a report that is resent until acknowledged.

use std::collections::{BTreeMap, BTreeSet};

use stack_agent::reconcile::ledger;
use stack_agent::reconcile::plan::PlanInputs;
use stack_agent::reconcile::restart_state::Memory;
use stack_agent::{Step, pass};
use stack_model::{Assignment, DesiredState, Health, HostState, NodeId, Report, TaskId, Timestamp};
use stack_planner::Command;

use super::world::{EPOCH, Event, World};
use crate::fake_host::{Behaviour, FakeHost};

/// The heartbeat interval, also used to retry the watch and reports.
const TICK: u64 = 500;
/// Same value as in the real agent.
const START_WITHOUT_CONTROLLER: u64 = 5_000;
/// The interval at which an unchanged report is resent, as in the real agent.
const RESEND_INTERVAL: u64 = 15_000;

/// One machine.
pub(super) struct SimulatedHost {
    pub(super) name: String,
    pub(super) host: FakeHost,
    /// The host is powered on.
    pub(super) up: bool,
    /// Its link to the controllers works.
    pub(super) connected: bool,
    pub(super) clock_error: i64,
    pub(super) agent: Option<Agent>,
    /// The number of agent starts.
    pub(super) incarnations: u64,
    /// The agent's serialized ledger: the assignment and the restart state.
    disk: Option<(String, String)>,
}

/// The agent's process.
pub(super) struct Agent {
    pub(super) incarnation: u64,
    /// Start time in virtual time, which is unaffected by clock changes.
    started: u64,
    pub(super) assignment: Assignment,
    memory: Memory,
    running: BTreeMap<TaskId, Step>,
    pulled: BTreeSet<TaskId>,
    contact: bool,
    report: Option<Report>,
    acknowledged: Option<Report>,
    reported_at: u64,
    passes_at: Option<u64>,
}

impl SimulatedHost {
    pub(super) const fn new(name: String, host: FakeHost, clock_error: i64) -> Self {
        Self { name, host, up: true, connected: true, clock_error, agent: None, incarnations: 0, disk: None }
    }
}

impl World {
    pub(super) fn name(&self, node: NodeId) -> String {
        self.hosts.get(&node).map_or_else(|| node.short(), |host| host.name.clone())
    }

    fn host_clock(&self, node: NodeId) -> Timestamp {
        let wrong = self.hosts.get(&node).map_or(0, |host| host.clock_error);
        Timestamp((EPOCH + self.now).saturating_add_signed(wrong))
    }

    /// Whether messages can pass between the node's agent and the leader.
    pub(super) fn can_talk(&self, node: NodeId) -> bool {
        self.leader.up && self.hosts.get(&node).is_some_and(|host| host.up && host.connected && host.agent.is_some())
    }

    pub(super) fn agent_mut(&mut self, node: NodeId) -> Option<&mut Agent> {
        self.hosts.get_mut(&node).filter(|host| host.up).and_then(|host| host.agent.as_mut())
    }

    pub(super) fn wake_agent(&mut self, node: NodeId, after: u64) {
        let due = self.now + after;
        let Some(agent) = self.agent_mut(node) else { return };
        if agent.passes_at.is_none_or(|present| present > due) {
            agent.passes_at = Some(due);
            let incarnation = agent.incarnation;
            self.schedule(after, Event::AgentPasses { node, incarnation });
        }
    }

    pub(super) fn agent_passes(&mut self, node: NodeId, incarnation: u64) -> Result<(), String> {
        let (now, clock) = (self.now, self.host_clock(node));
        let Some(host) = self.hosts.get_mut(&node).filter(|host| host.up) else { return Ok(()) };
        let Some(agent) =
            host.agent.as_mut().filter(|agent| agent.incarnation == incarnation && agent.passes_at == Some(now))
        else {
            return Ok(());
        };
        agent.passes_at = None;
        let have = host.host.observe();
        let left = (agent.started + START_WITHOUT_CONTROLLER).saturating_sub(now);
        let start_not_before = (!agent.contact && left > 0).then_some(Timestamp(clock.0 + left));
        let assigned = &agent.assignment.tasks;
        agent.pulled.retain(|task| assigned.contains_key(task));
        let busy: BTreeSet<TaskId> = agent.running.keys().copied().collect();
        let circumstances =
            PlanInputs { memory: &agent.memory, busy: &busy, pulled: &agent.pulled, start_not_before, now: clock };
        let decided = pass(&agent.assignment, &have, circumstances);
        super::invariants::check_pass(&agent.assignment, &have, circumstances, &decided)
            .map_err(|what| format!("{}: {what}", host.name))?;
        agent.memory = decided.memory;
        let is_changed = agent.report.as_ref() != Some(&decided.report);
        agent.report = Some(decided.report);
        let mut lasting = Vec::new();
        for step in decided.steps {
            agent.running.insert(step.task(), step.clone());
            lasting.push((host.host.min_time(&step).0, step));
        }
        for (min, step) in lasting {
            self.summary.steps += 1;
            self.tell(|world| format!("{}: begins to {} t{}", world.name(node), step.kind(), step.task().bits()));
            let time = min + self.dice.below(min.max(2));
            self.schedule(time, Event::StepEnds { node, incarnation, step });
        }
        if let Some(at) = decided.wake_at {
            self.wake_agent(node, at.since(clock).0.max(1));
        }
        if is_changed {
            self.send_report(node);
        }
        Ok(())
    }

    pub(super) fn step_ends(&mut self, node: NodeId, incarnation: u64, step: &Step) -> Result<(), String> {
        let clock = self.host_clock(node);
        let Some(host) = self.hosts.get_mut(&node).filter(|host| host.up) else { return Ok(()) };
        let Some(agent) = host.agent.as_mut().filter(|agent| agent.incarnation == incarnation) else { return Ok(()) };
        let outcome = host.host.perform(step, clock);
        let task = step.task();
        agent.running.remove(&task);
        match (step, &outcome) {
            (Step::Pull { .. }, Ok(())) => drop(agent.pulled.insert(task)),
            (Step::Create { .. }, _) => drop(agent.pulled.remove(&task)),
            _ => {}
        }
        agent.memory.end(step, outcome.clone(), clock);
        if let Err(failure) = &outcome {
            self.tell(|world| format!("{}: cannot {} t{}: {failure}", world.name(node), step.kind(), task.bits()));
        }
        self.step_took_effect(node, step)?;
        self.wake_agent(node, 0);
        Ok(())
    }

    /// Schedules the host's own follow-up events after a step.
    fn step_took_effect(&mut self, node: NodeId, step: &Step) -> Result<(), String> {
        let task = step.task();
        match step {
            Step::Create { .. } => self.check_container_is_alone(node, task),
            Step::Start { .. } => {
                if self.hosts.get(&node).is_some_and(|host| host.host.incarnation(task).is_some()) {
                    self.check_data(node, task)?;
                    self.check_sidecar_start(node, task)?;
                }
                let Some((incarnation, behaviour, has_check)) =
                    self.hosts.get(&node).and_then(|host| host.host.incarnation(task))
                else {
                    return Ok(());
                };
                if has_check {
                    let after = self.dice.between(50, 400);
                    self.schedule(after, Event::HealthTurns { node, task, incarnation, health: Health::Healthy });
                }
                match behaviour {
                    Behaviour::Exit(code, after) => {
                        self.schedule(after.0, Event::ContainerEnds { node, task, incarnation, code });
                    }
                    Behaviour::Sicken(after) => {
                        self.schedule(
                            after.0 + 500,
                            Event::HealthTurns { node, task, incarnation, health: Health::Unhealthy },
                        );
                    }
                    Behaviour::Serve | Behaviour::Linger(_) | Behaviour::Reject | Behaviour::Unpullable => {}
                }
                Ok(())
            }
            Step::Pull { .. } | Step::Stop { .. } | Step::Remove { .. } => Ok(()),
        }
    }

    pub(super) fn container_ends(&mut self, node: NodeId, task: TaskId, incarnation: u64, code: i32) {
        let clock = self.host_clock(node);
        let Some(host) = self.hosts.get_mut(&node).filter(|host| host.up) else { return };
        if host.host.end(task, incarnation, code, clock) {
            self.tell(|world| format!("{}: t{} ends with {code}", world.name(node), task.bits()));
            self.wake_agent(node, 1);
        }
    }

    pub(super) fn health_turns(&mut self, node: NodeId, task: TaskId, incarnation: u64, health: Health) {
        let Some(host) = self.hosts.get_mut(&node).filter(|host| host.up) else { return };
        if host.host.set_health(task, incarnation, health) {
            self.tell(|world| format!("{}: t{} is {health:?}", world.name(node), task.bits()));
            self.wake_agent(node, 1);
        }
    }

    pub(super) fn assignment_arrives(&mut self, node: NodeId, offered: Assignment) -> Result<(), String> {
        // The connection to the pre-restore controllers is closed.
        if offered.generation < self.operator.restored_revision {
            return Ok(());
        }
        let Some(agent) = self.agent_mut(node) else { return Ok(()) };
        match ledger::is_changed(&agent.assignment, &offered) {
            Ok(is_changed) => {
                agent.contact = true;
                if is_changed {
                    let (generation, unattached) = (offered.generation, offered.unattached_volumes.clone());
                    agent.assignment = offered;
                    for (name, attachment) in unattached {
                        self.change_volumes(node, |volumes| {
                            if let Some(volume) = volumes.get_mut(&name) {
                                (volume.mount, volume.revision) = (Some(attachment.mount), attachment.revision);
                            }
                        });
                    }
                    self.tell(|world| format!("{}: has assignment {generation}", world.name(node)));
                }
                self.wake_agent(node, 0);
                Ok(())
            }
            Err(ledger::LedgerError::Stale { offered: old, present }) if old < present => Ok(()),
            Err(error) => Err(format!("{}: {error}", self.name(node))),
        }
    }

    /// The session's periodic work: heartbeat, watch and reports.
    pub(super) fn node_ticks(&mut self, node: NodeId) -> Result<(), String> {
        self.schedule(TICK, Event::NodeTicks { node });
        if !self.can_talk(node) {
            return Ok(());
        }
        if self.troubled && self.settings.faults && self.dice.chance(10) {
            return Ok(());
        }
        if !self.state.nodes.contains_key(&node) {
            // A removed node is rejected until its operator rejoins it.
            return Ok(());
        }
        self.hear(node);
        if self.state.is_pending(node) {
            return self.reconcile(node);
        }
        let generation = self.state.generations.get(&node).copied().unwrap_or(0);
        let now = self.now;
        let Some(agent) = self.agent_mut(node) else { return Ok(()) };
        let asks = !agent.contact || agent.assignment.generation < generation;
        let says = agent.report.is_some()
            && (agent.report != agent.acknowledged || now.saturating_sub(agent.reported_at) >= RESEND_INTERVAL);
        if asks {
            self.send_assignment(node);
        }
        if says {
            self.send_report(node);
        }
        Ok(())
    }

    /// A host's first message after a restore.
    fn reconcile(&mut self, node: NodeId) -> Result<(), String> {
        let Some(agent) = self.agent_mut(node) else { return Ok(()) };
        let assignment = agent.assignment.clone();
        let Some(report) = agent.report.clone().filter(|report| report.generation == assignment.generation) else {
            return Ok(());
        };
        self.must(Command::Reconcile { host: Box::new(HostState { assignment, services: BTreeMap::new(), report }) })
    }

    fn send_report(&mut self, node: NodeId) {
        if !self.can_talk(node) || !self.state.nodes.contains_key(&node) {
            return;
        }
        let now = self.now;
        let Some(agent) = self.agent_mut(node) else { return };
        let Some(report) = agent.report.clone() else { return };
        if agent.acknowledged.as_ref() != Some(&report) {
            self.moved(|| "a report".to_owned());
        }
        let Some(agent) = self.agent_mut(node) else { return };
        agent.reported_at = now;
        let incarnation = agent.incarnation;
        let bad = self.troubled && self.settings.faults;
        let copies = if bad && self.dice.chance(10) { 0 } else { 1 + u64::from(bad && self.dice.chance(5)) };
        for _copy in 0..copies {
            let delay = self.message_delay();
            self.schedule(delay, Event::ReportArrives { node, incarnation, report: report.clone() });
        }
    }

    pub(super) fn report_is_acknowledged(&mut self, node: NodeId, incarnation: u64, report: Report) {
        let Some(agent) = self.agent_mut(node).filter(|agent| agent.incarnation == incarnation) else { return };
        agent.acknowledged = Some(report);
    }

    /// Kills the agent. Each in-flight step may or may not have taken effect.
    pub(super) fn kill_agent(&mut self, node: NodeId) {
        let clock = self.host_clock(node);
        let Some(agent) = self.hosts.get_mut(&node).and_then(|host| host.agent.take()) else { return };
        for step in agent.running.values() {
            if self.dice.chance(50) {
                let Some(host) = self.hosts.get_mut(&node) else { return };
                let _lost_with_the_agent = host.host.perform(step, clock);
                let _checked_by_the_next_step = self.step_took_effect(node, step);
            }
        }
        let Some(host) = self.hosts.get_mut(&node) else { return };
        let bytes = |written: Result<String, serde_json::Error>| written.unwrap_or_default();
        host.disk = Some((
            bytes(serde_json::to_string(&agent.assignment)),
            bytes(serde_json::to_string(&agent.memory.durable())),
        ));
    }

    /// Starts an agent from its persisted state.
    pub(super) fn agent_returns(&mut self, node: NodeId) -> Result<(), String> {
        let started = self.now;
        let Some(host) = self.hosts.get_mut(&node).filter(|host| host.up && host.agent.is_none()) else {
            return Ok(());
        };
        let unreadable = |error: serde_json::Error| format!("the ledger does not read back: {error}");
        let (assignment, memory) = match &host.disk {
            Some((assignment, memory)) => (
                serde_json::from_str(assignment).map_err(unreadable)?,
                serde_json::from_str(memory).map_err(unreadable)?,
            ),
            None => (
                Assignment {
                    node,
                    generation: 0,
                    tasks: BTreeMap::new(),
                    registry_credentials: BTreeMap::new(),
                    networks: BTreeMap::new(),
                    contents: Default::default(),
                    kept_volumes: None,
                    unattached_volumes: Default::default(),
                    pairings: Default::default(),
                },
                Memory::default(),
            ),
        };
        host.incarnations += 1;
        host.agent = Some(Agent {
            incarnation: host.incarnations,
            started,
            assignment,
            memory,
            running: BTreeMap::new(),
            pulled: BTreeSet::new(),
            contact: false,
            report: None,
            acknowledged: None,
            reported_at: self.now,
            passes_at: None,
        });
        self.tell(|world| format!("{}: the agent starts", world.name(node)));
        self.wake_agent(node, 0);
        Ok(())
    }

    /// Describes any mismatch between a host's running containers and its assignment.
    pub(super) fn disagreement(&self, node: NodeId) -> Option<String> {
        let host = self.hosts.get(&node)?;
        let decided = stack_impact::assignment(&self.state, node);
        let agent = host.agent.as_ref()?;
        if agent.assignment != decided {
            return Some(format!("{} does not have its present assignment", host.name));
        }
        for (task, service, runs) in host.host.containers() {
            let assigned = decided.tasks.get(&task);
            if assigned.is_none() {
                return Some(format!("{} has t{} of {service}, which is not assigned", host.name, task.bits()));
            }
            if runs && assigned.is_some_and(|assigned| assigned.desired == DesiredState::Stopped) {
                return Some(format!("{} runs t{} of {service}, which should have ended", host.name, task.bits()));
            }
        }
        None
    }

    /// Whether the task's container really runs there.
    pub(super) fn really_runs(&self, node: NodeId, task: TaskId) -> bool {
        self.hosts.get(&node).is_some_and(|host| host.up && host.host.incarnation(task).is_some())
    }

    /// Registers a node with the controllers.
    pub(super) fn join(&mut self, node: NodeId) -> Result<(), String> {
        let command: Command = self.join_command(node);
        let outcome = self.commit(command)?;
        outcome.map(drop).map_err(|rejected| format!("a host cannot join: {rejected}"))
    }
}
