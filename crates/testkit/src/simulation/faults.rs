//! Fault injection and recovery.

use stack_model::{Availability, NodeId};
use stack_planner::{Command, State};

use super::world::{Event, World};
use crate::fake_host::Faults;

impl World {
    fn some_host(&mut self) -> Option<NodeId> {
        let nodes: Vec<NodeId> = self.hosts.keys().copied().collect();
        self.dice.pick(&nodes).copied()
    }

    /// Injects one random fault.
    pub(super) fn inject_fault(&mut self) -> Result<(), String> {
        if !self.troubled || !self.settings.faults {
            return Ok(());
        }
        let next = self.dice.between(100, 2_500);
        self.schedule(next, Event::FaultHappens);
        self.summary.faults += 1;
        let Some(node) = self.some_host() else { return Ok(()) };
        let name = self.name(node);
        match self.dice.below(12) {
            0 => self.host_dies(node),
            1 | 2 => {
                self.tell(|_| format!("fault: the agent of {name} is killed"));
                self.kill_agent(node);
                let after = self.dice.between(20, 8_000);
                self.schedule(after, Event::AgentReturns { node });
            }
            3 | 4 => {
                self.tell(|_| format!("fault: {name} is cut off"));
                if let Some(host) = self.hosts.get_mut(&node) {
                    host.connected = false;
                }
                let after = self.dice.between(200, 9_000);
                self.schedule(after, Event::LinkHeals { node });
            }
            5 | 6 => {
                self.tell(|_| "fault: the leader is gone".to_owned());
                let without = self.dice.between(50, 2_000);
                self.change_leader(without);
            }
            7 => {
                self.tell(|_| "fault: all controllers restart".to_owned());
                self.store_and_load()?;
                let without = self.dice.between(100, 4_000);
                self.change_leader(without);
            }
            8 => {
                let problem = match self.dice.below(3) {
                    0 => Faults { registry_is_down: true, ..Faults::default() },
                    1 => Faults { disk_is_full: true, ..Faults::default() },
                    _ => Faults { rejects_everything: true, ..Faults::default() },
                };
                self.tell(|_| format!("fault: {name}: {problem:?}"));
                if let Some(host) = self.hosts.get_mut(&node) {
                    host.host.problem = problem;
                }
                let after = self.dice.between(500, 8_000);
                self.schedule(after, Event::TroubleEnds { node });
            }
            9 => {
                let jump = i64::try_from(self.dice.below(7_200_000)).unwrap_or(0) - 3_600_000;
                self.tell(|_| format!("fault: the clock of {name} is set by {jump} ms"));
                if let Some(host) = self.hosts.get_mut(&node) {
                    host.clock_error += jump;
                }
                self.wake_agent(node, 1);
            }
            _ => self.some_container_crashes(node),
        }
        Ok(())
    }

    fn some_container_crashes(&mut self, node: NodeId) {
        let Some(host) = self.hosts.get(&node).filter(|host| host.up) else { return };
        let running: Vec<_> = host
            .host
            .containers()
            .filter_map(|(task, _, _)| host.host.incarnation(task).map(|(incarnation, _, _)| (task, incarnation)))
            .collect();
        let Some(&(task, incarnation)) = self.dice.pick(&running) else { return };
        self.tell(|_| format!("fault: t{} crashes", task.bits()));
        let code = if self.dice.chance(20) { 0 } else { 139 };
        self.container_ends(node, task, incarnation, code);
    }

    fn host_dies(&mut self, node: NodeId) {
        let clock = self.true_time();
        self.kill_agent(node);
        let Some(host) = self.hosts.get_mut(&node).filter(|host| host.up) else { return };
        host.up = false;
        host.host.lose_power(clock);
        self.tell(|world| format!("fault: {} dies", world.name(node)));
        let after = self.dice.between(1_000, 12_000);
        self.schedule(after, Event::HostReturns { node });
    }

    pub(super) fn host_returns(&mut self, node: NodeId) {
        let Some(host) = self.hosts.get_mut(&node).filter(|host| !host.up) else { return };
        host.up = true;
        self.tell(|world| format!("{} is back", world.name(node)));
        self.schedule(50, Event::AgentReturns { node });
    }

    pub(super) fn link_heals(&mut self, node: NodeId) {
        if let Some(host) = self.hosts.get_mut(&node) {
            host.connected = true;
        }
        self.tell(|world| format!("{} is connected again", world.name(node)));
    }

    pub(super) fn trouble_ends(&mut self, node: NodeId) {
        if let Some(host) = self.hosts.get_mut(&node) {
            host.host.problem = Faults::default();
        }
        self.tell(|world| format!("{} has no trouble any more", world.name(node)));
    }

    /// Restarts all controllers: the state is serialized and read back.
    pub(super) fn store_and_load(&mut self) -> Result<(), String> {
        self.check_stored_state()?;
        let written =
            serde_json::to_string(&self.state).map_err(|error| format!("the state cannot be stored: {error}"))?;
        let read: State =
            serde_json::from_str(&written).map_err(|error| format!("the state does not load: {error}"))?;
        self.state = read;
        Ok(())
    }

    /// Ends all faults: every host, agent, link and controller works, every node accepts tasks, and every stack is
    /// redeployed in a runnable form.
    pub(super) fn heal_everything(&mut self) -> Result<(), String> {
        self.heal_hosts()?;
        self.deploy_what_can_run()?;
        self.schedule(30_000, Event::OperatorRepairs);
        Ok(())
    }

    pub(super) fn heal_hosts(&mut self) -> Result<(), String> {
        self.troubled = false;
        self.tell(|_| "everything is healed".to_owned());
        let nodes: Vec<NodeId> = self.hosts.keys().copied().collect();
        for node in &nodes {
            self.host_returns(*node);
            self.agent_returns(*node)?;
            self.link_heals(*node);
            self.trouble_ends(*node);
        }
        let term = self.leader.term;
        self.leader_returns(term);
        for node in nodes {
            if self.state.nodes.contains_key(&node) {
                let labels = std::collections::BTreeMap::new();
                let availability = Some(Availability::Active);
                self.must(Command::UpdateNode { id: node, availability, labels, expected_revision: None })?;
            } else {
                self.join(node)?;
            }
        }
        Ok(())
    }

    pub(super) fn must(&mut self, command: Command) -> Result<(), String> {
        let kind = command.kind();
        self.commit(command)?.map(drop).map_err(|rejected| format!("`{kind}` should not be refused: {rejected}"))
    }
}
