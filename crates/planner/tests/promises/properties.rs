//! Properties of `apply` and `plan` for any commands in any order, with plans that are committed late, twice, or to a newer
//! state.

use std::collections::BTreeMap;

use proptest::prelude::*;
use stack_model::{Availability, NodeDescription, NodeId, NodeRole, Phase, Readiness, Report, TaskStatus, Timestamp};
use stack_planner::{Command, Entry, Plan, State, apply};
use stack_testkit::cluster::{Cluster, GIB, node};
use stack_testkit::simulation::check_transition;
use stack_testkit::specs::{key, service, stack, stack_name};

#[derive(Debug, Clone)]
enum Operation {
    Deploy {
        stack: u8,
        version: u8,
        replicas: u32,
        kind: u8,
    },
    Remove(u8),
    Scale(u8, u32),
    Stop(u8, bool),
    Availability(u64, bool),
    Readiness(u64, bool),
    Label(u64, bool),
    Join(u64),
    Leave(u64, bool),
    /// Saves the current plan, to be committed later.
    Plan,
    /// Commits a saved plan, possibly not for the first time.
    Commit(prop::sample::Index),
    /// Computes and commits the current plan.
    Turn,
    /// A random node reports a random phase for a random task.
    Say {
        task: prop::sample::Index,
        node: u64,
        phase: u8,
        ready: bool,
    },
    Time(i64),
}

fn operation() -> impl Strategy<Value = Operation> {
    let some_node = 1..5_u64;
    prop_oneof![
        3 => (0..2_u8, 0..4_u8, 0..5_u32, 0..8_u8)
            .prop_map(|(stack, version, replicas, kind)| Operation::Deploy { stack, version, replicas, kind }),
        1 => (0..3_u8).prop_map(Operation::Remove),
        1 => (0..3_u8, 0..6_u32).prop_map(|(stack, replicas)| Operation::Scale(stack, replicas)),
        1 => (0..3_u8, any::<bool>()).prop_map(|(stack, stopped)| Operation::Stop(stack, stopped)),
        1 => (some_node.clone(), any::<bool>()).prop_map(|(node, drain)| Operation::Availability(node, drain)),
        2 => (some_node.clone(), any::<bool>()).prop_map(|(node, down)| Operation::Readiness(node, down)),
        1 => (some_node.clone(), any::<bool>()).prop_map(|(node, zone)| Operation::Label(node, zone)),
        1 => some_node.clone().prop_map(Operation::Join),
        1 => (some_node.clone(), any::<bool>()).prop_map(|(node, force)| Operation::Leave(node, force)),
        2 => Just(Operation::Plan),
        3 => any::<prop::sample::Index>().prop_map(Operation::Commit),
        5 => Just(Operation::Turn),
        6 => (any::<prop::sample::Index>(), some_node, 0..9_u8, any::<bool>())
            .prop_map(|(task, node, phase, ready)| Operation::Say { task, node, phase, ready }),
        2 => (-5_000..70_000_i64).prop_map(Operation::Time),
    ]
}

fn name(stack: u8) -> &'static str {
    ["one", "two", "none"][usize::from(stack % 3)]
}

fn deploy(stack_number: u8, version: u8, replicas: u32, kind: u8) -> Command {
    let web = service("web").replicas(replicas).command(&["serve", &format!("v{version}")]);
    let web = match kind {
        0 => web,
        1 => web.start_first().parallelism(2),
        2 => web.publish_on_host(80, 8080),
        3 => web.reserve_memory(3 * GIB).start_first(),
        4 => web.global().only_where("node.labels.zone", "true"),
        5 => web.job(replicas, 2),
        6 => web.global_job(),
        _ => web.publish(80, None).at_most_per_node(1).on_failure(stack_model::spec::FailureAction::Rollback),
    };
    Command::PutStack {
        spec: Box::new(stack(name(stack_number), [("web", web)])),
        expected_revision: None,
        contents: Default::default(),
    }
}

const PHASES: [Phase; 9] = [
    Phase::Assigned,
    Phase::Preparing,
    Phase::Starting,
    Phase::Running,
    Phase::Stopping,
    Phase::Complete,
    Phase::Failed,
    Phase::Rejected,
    Phase::Running,
];

struct Run {
    state: State,
    clock: i64,
    generated: u128,
    planner: stack_planner::Planner,
    kept: Vec<Plan>,
    log: Vec<(Entry, Command)>,
}

impl Run {
    fn new() -> Self {
        let cluster = Cluster::of_nodes(3);
        Self {
            state: cluster.state,
            clock: 1_000_000,
            generated: 0,
            planner: Default::default(),
            kept: Vec::new(),
            log: Vec::new(),
        }
    }

    fn plan(&mut self) -> Plan {
        let now = Timestamp(self.clock.unsigned_abs());
        stack_testkit::cluster::checked_plan(&mut self.planner, &self.state, now, &mut self.generated).unwrap()
    }

    fn commit(&mut self, command: Command) -> Result<u32, TestCaseError> {
        let entry = Entry::new(self.state.revision + 1, Timestamp(self.clock.unsigned_abs()));
        let before = self.state.clone();
        self.log.push((entry.clone(), command.clone()));
        let outcome = apply(&mut self.state, entry.clone(), command);
        check_transition(&before, &self.state, &outcome).map_err(TestCaseError::fail)?;
        prop_assert!(self.state.time >= before.time && self.state.revision == before.revision + 1);
        Ok(outcome.map_or(0, |applied| applied.skipped))
    }

    fn happen(&mut self, operation: Operation) -> Result<(), TestCaseError> {
        match operation {
            Operation::Deploy { stack, version, replicas, kind } => {
                self.commit(deploy(stack, version, replicas, kind))?;
            }
            Operation::Remove(stack) => {
                self.commit(Command::RemoveStack { stack: stack_name(name(stack)) })?;
            }
            Operation::Scale(stack, replicas) => {
                let service = key(&format!("{}/web", name(stack)));
                self.commit(Command::Scale { replicas: BTreeMap::from([(service, replicas)]) })?;
            }
            Operation::Stop(stack, stopped) => {
                let services = [key(&format!("{}/web", name(stack)))].into();
                self.commit(Command::SetStopped { services, stopped, temporary: false })?;
            }
            Operation::Availability(number, drain) => {
                let availability = Some(if drain { Availability::Drain } else { Availability::Active });
                self.commit(Command::UpdateNode {
                    id: node(number),
                    availability,
                    labels: BTreeMap::new(),
                    expected_revision: None,
                })?;
            }
            Operation::Readiness(number, down) => {
                let readiness = if down { Readiness::Down } else { Readiness::Ready };
                self.commit(Command::SetReadiness { nodes: BTreeMap::from([(node(number), readiness)]) })?;
            }
            Operation::Label(number, zone) => {
                let labels = BTreeMap::from([("zone".to_owned(), Some(zone.to_string()))]);
                self.commit(Command::UpdateNode {
                    id: node(number),
                    availability: None,
                    labels,
                    expected_revision: None,
                })?;
            }
            Operation::Join(number) => {
                let description = NodeDescription { memory_bytes: 4 * GIB, ..NodeDescription::default() };
                let address = std::net::SocketAddr::from(([10, 0, 0, 9], 2377));
                let (id, role) = (node(number), NodeRole::Worker);
                self.commit(Command::AddNode { id, role, address, description, raft_id: None })?;
            }
            Operation::Leave(number, force) => {
                self.commit(Command::RemoveNode { id: node(number), force })?;
            }
            Operation::Plan => {
                let plan = self.plan();
                self.kept.push(plan);
            }
            Operation::Commit(which) => {
                if !self.kept.is_empty() {
                    let plan = which.get(&self.kept).clone();
                    self.commit(Command::Commit { plan })?;
                }
            }
            Operation::Turn => {
                let plan = self.plan();
                if !plan.is_empty() {
                    let skipped = self.commit(Command::Commit { plan: plan.clone() })?;
                    prop_assert_eq!(skipped, 0, "a fresh plan fits: {:?}", plan.changes);
                }
            }
            Operation::Say { task, node: by, phase, ready } => {
                let tasks: Vec<_> = self.state.tasks.values().map(|task| (task.id, task.node)).collect();
                if !tasks.is_empty() {
                    let (id, home) = *task.get(&tasks);
                    // Occasionally a node reports on a task that is not its own.
                    let reporter: NodeId = if by == 1 { node(by) } else { home };
                    let phase = PHASES[usize::from(phase % 9)];
                    let ready = ready && phase == Phase::Running;
                    let status = TaskStatus { phase, ready, ..TaskStatus::assigned(self.state.time) };
                    let report = Report {
                        inventory: None,
                        node: reporter,
                        generation: 0,
                        tasks: BTreeMap::from([(id, status)]),
                    };
                    let is_changed = stack_planner::is_changed(&self.state, &report);
                    let before = self.state.tasks.clone();
                    self.commit(Command::Report { reports: vec![report] })?;
                    prop_assert_eq!(is_changed, before != self.state.tasks, "news is what changes something");
                }
            }
            Operation::Time(milliseconds) => self.clock = (self.clock + milliseconds).max(0),
        }
        Ok(())
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(600))]

    #[test]
    fn invariants_hold_for_any_command_sequence(happenings in proptest::collection::vec(operation(), 0..120)) {
        let mut run = Run::new();
        let mut replica = run.state.clone();
        for operation in happenings {
            run.happen(operation)?;
        }
        // The same entries give the same state, even on a controller that starts from an intermediate snapshot.
        let middle = run.log.len() / 2;
        for (index, (entry, command)) in run.log.iter().enumerate() {
            if index == middle {
                let written = serde_json::to_string(&replica).expect("the state can be stored");
                replica = serde_json::from_str(&written).expect("the state loads");
            }
            let _ = apply(&mut replica, entry.clone(), command.clone());
        }
        prop_assert_eq!(&replica, &run.state);

        // Without further input, the planner converges.
        let mut rests = false;
        for _ in 0..300 {
            let plan = run.plan();
            if plan.is_empty() {
                match plan.wake_at {
                    Some(at) => {
                        prop_assert!(at.0 > run.clock.unsigned_abs(), "it is woken in the future");
                        run.clock = i64::try_from(at.0).unwrap_or(i64::MAX);
                    }
                    None => { rests = true; break; }
                }
            } else {
                let skipped = run.commit(Command::Commit { plan })?;
                prop_assert_eq!(skipped, 0);
            }
        }
        prop_assert!(rests, "the planner never comes to rest");
    }
}
