//! Simulated user actions: deploying, changing, scaling and removing stacks, and draining, labelling and removing
//! nodes.

use std::collections::BTreeMap;

use stack_model::address_pools::AddressPools;
use stack_model::spec::{
    FailureAction, NetworkSpec, PublishMode, RestartCondition, RestartPolicy, ServiceMode, UpdateOrder,
};
use stack_model::{
    AttachmentRequests, Availability, Milliseconds, NodeDescription, NodeId, NodeRole, Readiness, ServiceKey,
    ServiceName, ServiceSpec, StackName, StackSpec, Wish,
};
use stack_planner::command::{ClusterIdentity, Secret};
use stack_planner::{Command, DeclarationId, are_as_declared};

use super::agents::SimulatedHost;
use super::data::ALONE;
use super::world::{Event, World};
use crate::fake_host::FakeHost;
use crate::specs;

const STACKS: [&str; 3] = ["shop", "blog", "jobs"];
/// The stack of jobs.
const JOBS: &str = "batch";
const SERVICES: [&str; 3] = ["web", "api", "worker"];
const ZONES: [&str; 2] = ["north", "south"];
const POOL: &str = "10.72.0.0/16";
const MIB: u64 = 1 << 20;

/// Gives a service its other name, unless it is a sidecar or has one.
fn rename(spec: &mut StackSpec, old: &ServiceName) {
    let is_paired = |(name, service): (&ServiceName, &ServiceSpec)| {
        service.container.sidecar.as_ref().is_some_and(|sidecar| name == old || sidecar.partner == *old)
    };
    let new = old.as_str().strip_suffix('2').map_or_else(|| format!("{old}2"), str::to_owned);
    if let Ok(new) = new.parse()
        && !spec.services.iter().any(is_paired)
        && let Some(service) = spec.services.remove(old)
    {
        spec.services.insert(new, service);
    }
}

impl World {
    /// Commits the entries that create the cluster.
    pub(super) fn found_cluster(&mut self) -> Result<(), String> {
        self.leader.up = true;
        self.leader.term = 1;
        let secret = || Secret("secret".to_owned());
        self.must(Command::Initialize {
            identity: ClusterIdentity {
                cluster_id: "simulation".to_owned(),
                ca_certificate: String::new(),
                ca_key: secret(),
                worker_token: secret(),
                controller_token: secret(),
                encrypts_networks: false,
                address_pools: self
                    .has_sidecars
                    .then(|| AddressPools { pools: POOL.parse().into_iter().collect(), subnet_size: 29 }),
            },
        })?;
        let count = self.dice.between(2, 5);
        for number in 1..=count {
            let node = NodeId::from_bits(u128::from(number));
            let wrong = i64::try_from(self.dice.below(6_000)).unwrap_or(0) - 3_000;
            self.hosts.insert(node, SimulatedHost::new(format!("node-{number}"), FakeHost::default(), wrong));
            self.join(node)?;
            let zone = ZONES[usize::try_from(number % 2).unwrap_or(0)];
            self.label(node, zone)?;
            self.hear(node);
            self.agent_returns(node)?;
            let after = self.dice.below(500);
            self.schedule(after, Event::NodeTicks { node });
        }
        let spec = NetworkSpec { attachable: true, ..NetworkSpec::default() };
        self.must(Command::PutNetwork { name: "shared".to_owned(), spec })?;
        self.set_up_alerts()?;
        self.schedule(1, Event::LeaderTicks);
        self.schedule(10, Event::UserActs);
        if self.settings.faults {
            self.schedule(2_000, Event::FaultHappens);
        }
        Ok(())
    }

    pub(super) fn join_command(&self, node: NodeId) -> Command {
        let number = node.bits();
        Command::AddNode {
            id: node,
            role: if number <= 3 { NodeRole::Controller } else { NodeRole::Worker },
            address: std::net::SocketAddr::from(([10, 0, 0, u8::try_from(number % 250).unwrap_or(0)], 2377)),
            description: NodeDescription {
                protocol: stack_model::node::PROTOCOL,
                hostname: self.name(node),
                operating_system: "linux".to_owned(),
                architecture: "amd64".to_owned(),
                cpu_millis: 2_000,
                memory_bytes: 1_024 * MIB,
                capacity: self.capacity(node),
                ..NodeDescription::default()
            },
            raft_id: (number <= 3).then_some(u64::try_from(number).unwrap_or(0)),
        }
    }

    fn label(&mut self, node: NodeId, zone: &str) -> Result<(), String> {
        let labels = BTreeMap::from([("zone".to_owned(), Some(zone.to_owned()))]);
        self.must(Command::UpdateNode { id: node, availability: None, labels, expected_revision: None })
    }

    pub(super) fn user_acts(&mut self) -> Result<(), String> {
        if !self.troubled {
            return Ok(());
        }
        let next = self.dice.between(50, 2_500);
        self.schedule(next, Event::UserActs);
        if !self.leader.up {
            return Ok(());
        }
        self.summary.commands += 1;
        if self.has_release_clients {
            return self.client_acts();
        }
        if self.operator.is_active {
            return self.operator_acts();
        }
        if self.has_placement_rules && self.dice.chance(55) {
            return self.change_placement();
        }
        let node = {
            let nodes: Vec<NodeId> = self.state.nodes.keys().copied().collect();
            self.dice.pick(&nodes).copied()
        };
        match (self.dice.below(28), node) {
            (0, Some(node)) => self.node_command(node, Some(Availability::Drain)),
            (1, Some(node)) if self.dice.chance(50) => self.node_command(node, Some(Availability::Pause)),
            (1 | 2, Some(node)) => self.node_command(node, Some(Availability::Active)),
            (3, Some(node)) => {
                let zone = ZONES[usize::from(self.dice.chance(50))];
                self.label(node, zone)
            }
            (4, Some(node)) if self.state.nodes.len() > 2 => self.remove_node(node),
            (5 | 6, _) => self.scale(),
            (7, _) => self.remove_stack(),
            (8, _) => self.deploy_again(),
            (9, _) => self.rejoin(),
            (10, Some(node)) => self.churn_standalone_containers(node),
            (20 | 21, _) => self.deploy_data(),
            (22 | 23, _) => self.move_volume(),
            (24 | 25, _) => self.deploy_jobs(),
            (26 | 27, _) => self.stop_or_start(),
            _ => self.deploy(),
        }
    }

    pub(super) fn node_command(&mut self, id: NodeId, availability: Option<Availability>) -> Result<(), String> {
        self.must(Command::UpdateNode { id, availability, labels: BTreeMap::new(), expected_revision: None })
    }

    fn remove_node(&mut self, id: NodeId) -> Result<(), String> {
        let force = self.dice.chance(20);
        let down = self.state.nodes.get(&id).is_some_and(|node| node.readiness == Readiness::Down);
        if force || down || self.dice.chance(20) {
            // Rejected for a node that is up and in use; another check covers that.
            if self.commit(Command::RemoveNode { id, force })?.is_ok() {
                self.forget_data(id);
            }
        }
        Ok(())
    }

    pub(super) fn rejoin(&mut self) -> Result<(), String> {
        let gone: Vec<NodeId> =
            self.hosts.keys().filter(|node| !self.state.nodes.contains_key(*node)).copied().collect();
        for node in gone {
            self.join(node)?;
        }
        Ok(())
    }

    /// Creates and removes standalone containers on a host's networks. Late declarations are ignored.
    fn churn_standalone_containers(&mut self, node: NodeId) -> Result<(), String> {
        let names: Vec<String> = self.state.networks.keys().cloned().collect();
        let mut standalone = AttachmentRequests::new();
        for number in 0..self.dice.below(4) {
            if let Some(name) = self.dice.pick(&names) {
                let container = format!("{}-{number}", node.bits());
                let request = Wish { names: vec![container.clone()], ..Wish::default() };
                standalone.entry(name.clone()).or_default().insert(container, request);
            }
        }
        let message = DeclarationId { incarnation: self.dice.below(2), sequence: self.dice.below(1_000) };
        let is_late = self
            .state
            .declarations
            .get(&node)
            .is_some_and(|last| last.incarnation == message.incarnation && last.sequence >= message.sequence);
        self.must(Command::DeclareStandalone { node, declaration: message, standalone: standalone.clone() })?;
        if !is_late && !are_as_declared(&self.state, node, &standalone) {
            return Err(format!("{}: its standalone containers are not as declared", self.name(node)));
        }
        Ok(())
    }

    fn scale(&mut self) -> Result<(), String> {
        // Replicas that share a volume have different data.
        let is_shared = |key: &&ServiceKey| !ALONE.contains(&key.to_string().as_str());
        let keys: Vec<ServiceKey> = self.state.services.keys().filter(is_shared).cloned().collect();
        let Some(key) = self.dice.pick(&keys).cloned() else { return Ok(()) };
        let count = u32::try_from(self.dice.below(7)).unwrap_or(0);
        let _ = self.commit(Command::Scale { replicas: BTreeMap::from([(key, count)]) })?;
        Ok(())
    }

    pub(super) fn stop_or_start(&mut self) -> Result<(), String> {
        let keys: Vec<ServiceKey> =
            self.state.services.iter().filter(|(_, service)| !service.removing).map(|(key, _)| key.clone()).collect();
        let Some(key) = self.dice.pick(&keys).cloned() else { return Ok(()) };
        let stopped = self.dice.chance(50);
        let is_newer = stopped && stack_planner::volumes::reconciliation::check_replaceable(&self.state, &key).is_err();
        let is_sidecar = self.state.services.get(&key).is_some_and(stack_planner::Service::is_sidecar);
        let temporary =
            self.state.revision.is_multiple_of(4) && self.state.controllers_support(stack_model::node::PROTOCOL_0_4);
        let command = Command::SetStopped { services: [key].into(), stopped, temporary };
        if is_newer || is_sidecar { self.commit(command).map(drop) } else { self.must(command) }
    }

    pub(super) fn remove_stack(&mut self) -> Result<(), String> {
        let names: Vec<StackName> = self.state.stacks.keys().cloned().collect();
        let Some(stack) = self.dice.pick(&names).cloned() else { return Ok(()) };
        self.disks.unbound.detach(|place| place.starts_with(&format!("{stack}/")));
        self.must(Command::RemoveStack { stack })
    }

    /// Redeploys the same file, which must change nothing.
    fn deploy_again(&mut self) -> Result<(), String> {
        let same: Vec<StackSpec> = self
            .state
            .stacks
            .values()
            .filter(|stack| !stack.removing)
            .map(|stack| StackSpec::clone(&stack.spec))
            .collect();
        let Some(spec) = self.dice.pick(&same).cloned() else { return Ok(()) };
        let rolled_back = spec.services.iter().any(|(name, desired)| {
            let key = ServiceKey { stack: spec.name.clone(), service: name.clone() };
            self.state.services.get(&key).is_none_or(|service| {
                // The current state differs from the file, so a redeploy is expected to change it.
                service.removing
                    || service.stopped
                    || (service.is_sidecar()
                        && service.unplaced.as_ref().is_some_and(|one| one.reason.contains("rolled back")))
                    || service.task_spec.sidecars.keys().any(|name| !spec.services.contains_key(name))
                    || service.spec.container != desired.container
                    || *service.spec != with_ports(desired, &service.spec)
            })
        });
        let before = (self.state.services.clone(), self.state.generations.clone());
        let outcome = self.commit(Command::PutStack {
            spec: Box::new(spec),
            expected_revision: None,
            contents: Default::default(),
        })?;
        let same = (self.state.services.clone(), self.state.generations.clone()) == before;
        match outcome {
            Ok(applied) if !rolled_back && (applied.changed || !same) => {
                Err("an unchanged deploy changed something".to_owned())
            }
            Ok(_) | Err(_) => Ok(()),
        }
    }

    fn deploy(&mut self) -> Result<(), String> {
        let name = STACKS[usize::try_from(self.dice.below(3)).unwrap_or(0)];
        let present = self.state.stacks.get(&specs::stack_name(name)).map(|stack| StackSpec::clone(&stack.spec));
        let spec = match present {
            Some(mut spec) if self.dice.chance(65) => {
                let names: Vec<_> = spec.services.keys().cloned().collect();
                let chosen = self.dice.pick(&names).cloned();
                if let Some(service) = chosen.as_ref().and_then(|name| spec.services.get_mut(name)) {
                    self.change(service);
                }
                self.vary_sidecars(&mut spec, chosen.as_ref());
                // Update as a Docker client would.
                if self.dice.chance(30) {
                    let expected_revision = self.state.stacks.get(&spec.name).map_or(0, |stack| stack.revision);
                    let (spec, force) = (Box::new(spec), self.dice.chance(20));
                    return self
                        .commit(Command::EditStack { spec, expected_revision, service: chosen, force })
                        .map(drop);
                }
                if let Some(chosen) = chosen.filter(|_| self.deploys.is_multiple_of(4)) {
                    rename(&mut spec, &chosen);
                }
                spec
            }
            _ => self.new_stack(name),
        };
        // If two stacks publish the same port, the second is rejected and nothing changes.
        let _ = self.commit(Command::PutStack {
            spec: Box::new(spec),
            expected_revision: None,
            contents: Default::default(),
        })?;
        Ok(())
    }

    /// Deploys a new version of the jobs, which succeed, fail, or run for a long time.
    fn deploy_jobs(&mut self) -> Result<(), String> {
        self.deploys += 1;
        let (total, at_once) = (self.dice.below(6), self.dice.below(4));
        let time = self.dice.between(20, 3_000).to_string();
        let (code, version) = (u64::from(self.dice.chance(30)).to_string(), self.deploys.to_string());
        let command = ["exit", &code, &time, &version];
        let restart = RestartPolicy {
            condition: if self.dice.chance(50) { RestartCondition::OnFailure } else { RestartCondition::None },
            max_attempts: Some(2),
            delay: None,
            window: None,
        };
        let job = |job: specs::Service| job.command(&command).restart(restart);
        let number = |number: u64| u32::try_from(number).unwrap_or(1);
        let many = job(specs::service("many").job(number(total), number(at_once)));
        let everywhere = job(specs::service("everywhere").global_job());
        let spec = Box::new(specs::stack(JOBS, [("many", many), ("everywhere", everywhere)]));
        self.must(Command::PutStack { spec, expected_revision: None, contents: Default::default() })
    }

    fn new_stack(&mut self, name: &str) -> StackSpec {
        let mut stack = specs::stack(name, []);
        let count = usize::try_from(self.dice.between(1, 3)).unwrap_or(1);
        for service in &SERVICES[..count] {
            let spec = self.new_service(service);
            stack.services.extend(service.parse().map(|name| (name, spec)));
        }
        self.vary_sidecars(&mut stack, None);
        stack
    }

    fn new_service(&mut self, image: &str) -> ServiceSpec {
        let replicas = u32::try_from(self.dice.below(6)).unwrap_or(1);
        let mut service = specs::service(image).replicas(replicas);
        if self.dice.chance(20) {
            service = service.global();
        }
        if self.dice.chance(40) {
            service = service.healthcheck();
        }
        if self.dice.chance(25) {
            service = service.start_first();
        }
        let mut spec = service.spec();
        for _ in 0..self.dice.below(5) {
            self.change(&mut spec);
        }
        spec
    }

    /// Makes one random change.
    fn change(&mut self, spec: &mut ServiceSpec) {
        self.deploys += 1;
        match self.dice.below(14) {
            0 => {
                spec.resources.memory_reservation_bytes =
                    [0, 128, 400, 700, 5_000][usize::try_from(self.dice.below(5)).unwrap_or(0)] * MIB;
            }
            1 => spec.resources.cpu_reservation_millis = self.dice.below(4) * 500,
            2 => {
                let service = specs::service("x");
                let service =
                    if self.dice.chance(50) { service.only_where("node.labels.zone", "north") } else { service };
                spec.placement = service.spec().placement;
            }
            3 => {
                spec.placement.max_replicas_per_node =
                    self.dice.chance(50).then(|| u32::try_from(self.dice.between(1, 2)).unwrap_or(1));
            }
            4 => {
                let service = specs::service("x");
                let number = u16::try_from(8_000 + self.dice.below(4)).unwrap_or(8_000);
                spec.ports = match self.dice.below(4) {
                    0 => service,
                    1 => service.publish(80, None).publish(443, None),
                    2 => service.publish(80, Some(number)),
                    _ => service.publish_on_host(80, number),
                }
                .spec()
                .ports;
            }
            5 => spec.update.parallelism = u32::try_from(self.dice.below(4)).unwrap_or(1),
            6 => spec.update.delay = Milliseconds(self.dice.below(3) * 700),
            7 => {
                spec.update.failure_action = match self.dice.below(3) {
                    0 => FailureAction::Pause,
                    1 => FailureAction::Continue,
                    _ => FailureAction::Rollback,
                };
                spec.update.max_failure_ratio_permille = u32::try_from(self.dice.below(2) * 400).unwrap_or(0);
            }
            8 => {
                spec.update.order = if self.dice.chance(50) { UpdateOrder::StartFirst } else { UpdateOrder::StopFirst };
            }
            9 => {
                spec.mode = if self.dice.chance(25) {
                    ServiceMode::Global
                } else {
                    ServiceMode::Replicated { replicas: u32::try_from(self.dice.below(6)).unwrap_or(1) }
                };
            }
            10 => {
                spec.restart = RestartPolicy {
                    condition: match self.dice.below(3) {
                        0 => RestartCondition::None,
                        1 => RestartCondition::OnFailure,
                        _ => RestartCondition::Any,
                    },
                    delay: self.dice.chance(30).then(|| Milliseconds(self.dice.below(1_000))),
                    max_attempts: self.dice.chance(50).then(|| u32::try_from(self.dice.below(3)).unwrap_or(0)),
                    window: self.dice.chance(30).then(|| Milliseconds(self.dice.between(500, 5_000))),
                };
            }
            _ => {
                let time = self.dice.between(20, 4_000);
                let words = match self.dice.below(10) {
                    0 => format!("exit 1 {time}"),
                    1 => format!("exit 0 {time}"),
                    2 => format!("sicken {time}"),
                    3 | 4 => format!("linger {time}"),
                    5 => "reject".to_owned(),
                    6 => "unpullable".to_owned(),
                    _ => "serve".to_owned(),
                };
                let mut words: Vec<String> = words.split(' ').map(str::to_owned).collect();
                words.push(format!("version-{}", self.deploys));
                spec.container.command = Some(words);
            }
        }
    }

    /// Redeploys every stack in a runnable form, plus one whose tasks exit on their own with success or failure.
    pub(super) fn deploy_what_can_run(&mut self) -> Result<(), String> {
        let specs: Vec<StackSpec> = self
            .state
            .stacks
            .values()
            .filter(|stack| !stack.removing)
            .map(|stack| StackSpec::clone(&stack.spec))
            .collect();
        for mut spec in specs {
            for service in spec.services.values_mut() {
                self.deploys += 1;
                let words = if service.mode.is_job() { vec!["exit", "0", "300"] } else { vec!["serve"] };
                let mut words: Vec<String> = words.into_iter().map(str::to_owned).collect();
                words.push(format!("healed-{}", self.deploys));
                service.container.command = Some(words);
            }
            self.must(Command::PutStack {
                spec: Box::new(spec),
                expected_revision: None,
                contents: Default::default(),
            })?;
        }
        let once = |code: i32| {
            specs::service("once").replicas(2).command(&["exit", &code.to_string(), "300"]).restart(RestartPolicy {
                condition: RestartCondition::OnFailure,
                delay: None,
                max_attempts: Some(2),
                window: None,
            })
        };
        let last = specs::stack("last", [("well", once(0)), ("badly", once(3))]);
        self.must(Command::PutStack { spec: Box::new(last), expected_revision: None, contents: Default::default() })
    }
}

/// The desired service with the ports that were allocated for it.
fn with_ports(desired: &ServiceSpec, present: &ServiceSpec) -> ServiceSpec {
    let mut desired = desired.clone();
    for (port, filled) in desired.ports.iter_mut().zip(&present.ports) {
        if port.published.is_none() && port.target == filled.target && port.mode == PublishMode::Ingress {
            port.published = filled.published;
        }
    }
    desired
}
