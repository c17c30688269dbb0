//! A cluster without agents, for planner tests. Hosts follow their assignments instantly on [`Cluster::follow_assignments`],
//! and time advances only on request.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;

use stack_model::{
    Availability, DesiredState, Milliseconds, NodeDescription, NodeId, NodeRole, Phase, Readiness, Report, ServiceKey,
    StackSpec, Task, TaskId, TaskStatus, Timestamp,
};
use stack_planner::command::{ClusterIdentity, Secret};
use stack_planner::release::rollback::{self, Choice, Scope};
use stack_planner::{
    Applied, Command, Entry, Ids, Plan, Planner, Rejected, Service, ServiceStatus, State, apply,
    is_acknowledgement_awaited, plan, service_status,
};

use crate::specs;

/// One GiB, in bytes.
pub const GIB: u64 = 1 << 30;
/// An upper bound on the rounds needed to converge.
const ROUNDS: usize = 500;

/// The state, a clock and a counter for ids.
#[derive(Debug, Clone)]
pub struct Cluster {
    /// The replicated state.
    pub state: State,
    /// The leader's clock.
    pub now: Timestamp,
    generated: u128,
    planner: RefCell<Planner>,
}

/// The `number`th node's id.
#[must_use]
pub const fn node(number: u64) -> NodeId {
    NodeId::from_bits(number as u128) // a widening that `From` cannot do in a constant function
}

/// Plans incrementally, and compares the result with a full recomputation. `generated` counts the ids.
///
/// # Errors
/// Describes the difference.
pub fn checked_plan(
    planner: &mut Planner,
    state: &State,
    now: Timestamp,
    generated: &mut u128,
) -> Result<Plan, String> {
    let counter = |last: &mut u128| {
        *last += 1;
        *last
    };
    let mut reference_ids = *generated;
    let reference = plan(state, now, &mut Ids(&mut || counter(&mut reference_ids)));
    let incremental = planner.plan(state, now, &mut Ids(&mut || counter(generated)), usize::MAX);
    if incremental == reference {
        Ok(incremental)
    } else {
        Err(format!("the incremental plan is {incremental:?}, but the full one is {reference:?}"))
    }
}

impl Cluster {
    /// Creates a cluster of `count` ready nodes named `node-1` and so on, with 4 CPUs and 8 GiB each. All but the first
    /// are workers.
    ///
    /// # Panics
    /// Panics if the planner rejects an entry.
    #[must_use]
    pub fn of_nodes(count: u64) -> Self {
        let mut cluster =
            Self { state: State::default(), now: Timestamp(1_000_000), generated: 0, planner: RefCell::default() };
        let secret = || Secret("secret".to_owned());
        cluster.must(Command::Initialize {
            identity: ClusterIdentity {
                cluster_id: "test".to_owned(),
                ca_certificate: String::new(),
                ca_key: secret(),
                worker_token: secret(),
                controller_token: secret(),
                encrypts_networks: false,
                address_pools: None,
            },
        });
        for number in 1..=count {
            cluster.join(number, 4_000, 8 * GIB);
        }
        cluster
    }

    /// Adds a ready node.
    ///
    /// # Panics
    /// Panics if the planner rejects the join.
    pub fn join(&mut self, number: u64, cpu_millis: u64, memory_bytes: u64) {
        self.must(Command::AddNode {
            id: node(number),
            role: if number == 1 { NodeRole::Controller } else { NodeRole::Worker },
            address: SocketAddr::from(([10, 0, 0, u8::try_from(number).unwrap_or(0)], 2377)),
            description: NodeDescription {
                protocol: stack_model::node::PROTOCOL,
                hostname: format!("node-{number}"),
                operating_system: "linux".to_owned(),
                architecture: "amd64".to_owned(),
                cpu_millis,
                memory_bytes,
                ..NodeDescription::default()
            },
            raft_id: (number == 1).then_some(1),
        });
        self.set_readiness(number, Readiness::Ready);
    }

    /// Applies one log entry.
    #[allow(clippy::result_large_err, reason = "it is the state machine's own answer")]
    pub fn apply(&mut self, command: Command) -> Result<Applied, Rejected> {
        let entry = Entry::new(self.state.revision + 1, self.now);
        apply(&mut self.state, entry, command)
    }

    /// Applies an entry that must succeed.
    ///
    /// # Panics
    /// Panics if it is rejected.
    pub fn must(&mut self, command: Command) -> Applied {
        let kind = command.kind();
        self.apply(command).unwrap_or_else(|rejected| panic!("`{kind}` was refused: {rejected}"))
    }

    /// Applies a deploy that must succeed.
    pub fn deploy(&mut self, spec: StackSpec) -> Applied {
        self.must(Command::PutStack { spec: Box::new(spec), expected_revision: None, contents: Default::default() })
    }

    /// Applies a deploy that must be rejected.
    ///
    /// # Panics
    /// Panics if it is accepted.
    pub fn refused(&mut self, spec: StackSpec) -> Rejected {
        self.apply(Command::PutStack { spec: Box::new(spec), expected_revision: None, contents: Default::default() })
            .expect_err("this deploy should be refused")
    }

    /// Sets a service's replica count.
    pub fn scale(&mut self, service: &str, replicas: u32) -> Applied {
        self.must(Command::Scale { replicas: BTreeMap::from([(specs::key(service), replicas)]) })
    }

    /// Marks a node up or down, as the liveness monitor would.
    pub fn set_readiness(&mut self, number: u64, readiness: Readiness) {
        self.must(Command::SetReadiness { nodes: BTreeMap::from([(node(number), readiness)]) });
    }

    /// Drains or activates a node.
    pub fn set_availability(&mut self, number: u64, availability: Availability) {
        let labels = BTreeMap::new();
        self.must(Command::UpdateNode {
            id: node(number),
            availability: Some(availability),
            labels,
            expected_revision: None,
        });
    }

    /// Sets a node label.
    pub fn label(&mut self, number: u64, key: &str, value: &str) {
        let labels = BTreeMap::from([(key.to_owned(), Some(value.to_owned()))]);
        self.must(Command::UpdateNode { id: node(number), availability: None, labels, expected_revision: None });
    }

    /// Advances the clock.
    pub fn pass(&mut self, milliseconds: u64) {
        self.now = self.now + Milliseconds(milliseconds);
    }

    /// Computes the leader's plan without committing it.
    ///
    /// # Panics
    /// Panics if it differs from a full recomputation.
    #[must_use]
    pub fn plan(&self) -> Plan {
        let planned = checked_plan(&mut self.planner.borrow_mut(), &self.state, self.now, &mut self.generated.clone());
        planned.unwrap_or_else(|difference| panic!("{difference}"))
    }

    /// Computes and commits one plan.
    ///
    /// # Panics
    /// Panics if the plan does not apply to the state it was computed from.
    pub fn turn(&mut self) -> Plan {
        let planned = checked_plan(self.planner.get_mut(), &self.state, self.now, &mut self.generated);
        let decided = planned.unwrap_or_else(|difference| panic!("{difference}"));
        if !decided.is_empty() {
            let applied = self.must(Command::Commit { plan: decided.clone() });
            assert_eq!(applied.skipped, 0, "a fresh plan fits: {:?}", decided.changes);
        }
        decided
    }

    /// Computes and commits plans until one is empty.
    ///
    /// # Panics
    /// Panics if planning does not converge.
    pub fn decide(&mut self) -> Plan {
        for _ in 0..ROUNDS {
            let decided = self.turn();
            if decided.is_empty() {
                return decided;
            }
        }
        panic!("the planner does not come to rest: {:?}", self.plan().changes)
    }

    /// Every ready node acknowledges draining tasks, follows its assignment and reports the result: tasks that should
    /// run are ready, and the others have stopped. Returns whether the state changed.
    pub fn follow_assignments(&mut self) -> bool {
        let revision = self.state.revision;
        let nodes: Vec<NodeId> = self.state.nodes.keys().copied().collect();
        let mut any = false;
        for node in nodes {
            if is_acknowledgement_awaited(&self.state, node, revision)
                && self.state.nodes.get(&node).is_some_and(|node| node.readiness == Readiness::Ready)
            {
                any |= self.must(Command::AcknowledgeNetworks { node, revision }).changed;
            }
        }
        if any {
            self.decide();
        }
        let mut reports: BTreeMap<NodeId, Report> = BTreeMap::new();
        for task in self.state.tasks.values().filter(|task| !task.status.phase.is_terminal()) {
            if self.state.nodes.get(&task.node).is_none_or(|node| node.readiness == Readiness::Down) {
                continue;
            }
            let (phase, ready) = match task.desired {
                _ if task.draining.is_some() => continue,
                DesiredState::Running if task.held => (Phase::Preparing, false),
                DesiredState::Running => (Phase::Running, true),
                DesiredState::Stopped => (Phase::Complete, false),
            };
            let container = (phase >= Phase::Running).then(|| task.id.to_string());
            let status = TaskStatus { phase, ready, prepared: task.held, container, ..task.status.clone() };
            let report = reports.entry(task.node).or_insert_with(|| Report {
                inventory: None,
                node: task.node,
                generation: 0,
                tasks: BTreeMap::new(),
            });
            report.tasks.insert(task.id, status);
        }
        self.must(Command::Report { reports: reports.into_values().collect() }).changed || any
    }

    /// Runs until nothing more can happen without advancing the clock.
    ///
    /// # Panics
    /// Panics if the cluster does not converge.
    pub fn settle(&mut self) -> Plan {
        for _ in 0..ROUNDS {
            let rest = self.decide();
            if !self.follow_assignments() {
                return rest;
            }
        }
        panic!("the cluster does not come to rest: {:?}", self.plan().changes)
    }

    /// Like [`settle`](Self::settle), but also advances the clock to each wake-up time.
    ///
    /// # Panics
    /// Panics if the cluster does not converge.
    pub fn settle_over_time(&mut self) {
        for _ in 0..ROUNDS {
            match self.settle().wake_at {
                Some(at) => self.now = at.max(self.now),
                None => return,
            }
        }
        panic!("the cluster waits for ever")
    }

    /// Reports a status change of one task from its node.
    pub fn say(&mut self, task: TaskId, change: impl FnOnce(&mut TaskStatus)) -> Applied {
        let found = self.state.tasks.get(&task).cloned();
        let Some(found) = found else { return Applied::default() };
        let mut status = found.status.clone();
        change(&mut status);
        let tasks = BTreeMap::from([(task, status)]);
        self.must(Command::Report { reports: vec![Report { inventory: None, node: found.node, generation: 0, tasks }] })
    }

    /// Reports that a task has reached a phase.
    pub fn report_phase(&mut self, task: TaskId, phase: Phase, message: &str) {
        self.say(task, |status| {
            status.phase = phase;
            status.ready = false;
            status.message = Some(message.to_owned());
        });
    }

    /// Looks up a service.
    ///
    /// # Panics
    /// Panics if it does not exist.
    #[must_use]
    pub fn service(&self, service: &str) -> &Service {
        self.state.services.get(&specs::key(service)).unwrap_or_else(|| panic!("there is no service {service}"))
    }

    /// The status of a service.
    ///
    /// # Panics
    /// Panics if it does not exist.
    #[must_use]
    pub fn status(&self, service: &str) -> ServiceStatus {
        service_status(&self.state, &specs::key(service)).unwrap_or_else(|| panic!("there is no service {service}"))
    }

    /// The tasks of a service that should run, by slot.
    #[must_use]
    pub fn active(&self, service: &str) -> Vec<Task> {
        let key: ServiceKey = specs::key(service);
        let mut tasks: Vec<Task> = self.state.tasks_of(&key).filter(|task| task.is_active()).cloned().collect();
        tasks.sort_by_key(|task| (task.slot, task.revision));
        tasks
    }

    /// The number of a service's active tasks per node, such as `[2, 1, 1]` for nodes 1, 2 and 3.
    #[must_use]
    pub fn spread(&self, service: &str) -> Vec<usize> {
        let tasks = self.active(service);
        self.state.nodes.keys().map(|node| tasks.iter().filter(|task| task.node == *node).count()).collect()
    }

    /// How many slots of a service have a task that is ready.
    #[must_use]
    pub fn ready(&self, service: &str) -> u32 {
        self.status(service).ready
    }

    /// Why slots of the service cannot be scheduled. Empty if all are scheduled.
    #[must_use]
    pub fn unplaced(&self, service: &str) -> String {
        self.service(service).unplaced.as_ref().map_or_else(String::new, |unplaced| unplaced.reason.clone())
    }

    /// Whether a service has running tasks and all of them use this image.
    #[must_use]
    pub fn all_run_image(&self, service: &str, image: &str) -> bool {
        let tasks = self.active(service);
        !tasks.is_empty() && tasks.iter().all(|task| task.spec.container.image.reference == image)
    }

    /// Whether every task of a service that should run has this word in its command.
    #[must_use]
    pub fn all_run(&self, service: &str, word: &str) -> bool {
        let tasks = self.active(service);
        !tasks.is_empty()
            && tasks.iter().all(|task| task.spec.container.command.iter().flatten().any(|present| present == word))
    }
}

/// The revision and the specification that a rollback would restore, unless it would change nothing.
#[must_use]
pub fn rollback_of(stack: &stack_planner::Stack, scope: Scope<'_>) -> Option<(u64, StackSpec)> {
    let Choice::Restore(target) = rollback::choose(stack, scope)? else { return None };
    Some((target.revision, stack_impact::rollback::restored(stack, scope, &target)?))
}
