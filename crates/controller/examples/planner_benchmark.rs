//! Measures the planner alone, on one core: `cargo run --release --example planner_benchmark [NODES,TASKS]...`.
//!
//! Each stack has one service of 100 replicas on its own network. A placement includes its plan, the commit that creates the task and
//! its addresses, and the next plan's update of the indexes. Plans have the size that the leader uses.
// A benchmark prints to stdout and panics on the first error.
#![allow(clippy::print_stdout, clippy::unwrap_used, clippy::expect_used)]

use std::hint::black_box;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use rand::RngExt as _;
use serde_json::json;
use stack_impact::assignment;
use stack_model::{Digest, NodeDescription, NodeId, NodeRole, Phase, Readiness, Report, TaskStatus, Timestamp};
use stack_planner::{Command, Entry, Ids, Planner, State, apply};

const SIZES: [&str; 5] = ["100,2000", "200,10000", "1000,20000", "5000,50000", "10000,1000000"];
const REPLICAS: u32 = 100;
const STACKS_AT_ONCE: usize = 500;
const MAX_CHANGES: usize = 5_000;
const SAMPLES: u32 = 21;
const NOW: Timestamp = Timestamp(1_000_000);

#[derive(Default)]
struct Leader {
    state: State,
    planner: Planner,
}

impl Leader {
    fn new(nodes: u32) -> Self {
        let mut leader = Self::default();
        let identity = json!({
            "cluster_id": "benchmark", "ca_certificate": "", "ca_key": "", "worker_token": "", "controller_token": "",
            "address_pools": {"pools": ["10.0.0.0/8"], "subnet_size": 23},
        });
        leader.apply(Command::Initialize { identity: serde_json::from_value(identity).unwrap() });
        for number in 1..=nodes {
            let (hostname, protocol) = (format!("node{number}"), stack_model::node::PROTOCOL);
            leader.apply(Command::AddNode {
                id: NodeId::from_bits(rand::rng().random()),
                role: if number == 1 { NodeRole::Controller } else { NodeRole::Worker },
                address: SocketAddr::from((Ipv4Addr::from_bits(0xAC10_0000 + number), 2377)),
                description: NodeDescription { hostname, protocol, ..NodeDescription::default() },
                raft_id: (number == 1).then_some(1),
            });
        }
        leader.apply(Command::SetReadiness {
            nodes: leader.state.nodes.keys().map(|id| (*id, Readiness::Ready)).collect(),
        });
        leader
    }

    fn apply(&mut self, command: Command) {
        let entry = Entry::new(self.state.revision + 1, NOW);
        assert_eq!(apply(&mut self.state, entry, command).unwrap().skipped, 0);
    }

    fn deploy(&mut self, name: &str, replicas: u32) {
        let image = json!({"reference": name, "digest": Digest::of(name.as_bytes())});
        let web = json!({"container": {"image": image}, "mode": {"replicated": {"replicas": replicas}}});
        let spec = serde_json::from_value(json!({"name": name, "services": {"web": web}})).unwrap();
        self.apply(Command::PutStack { spec, expected_revision: None, contents: Default::default() });
    }

    /// Plans and commits until nothing is left.
    fn converge(&mut self) {
        let mut random = rand::rng();
        loop {
            let plan = self.planner.plan(&self.state, NOW, &mut Ids(&mut || random.random()), MAX_CHANGES);
            if plan.is_empty() {
                return;
            }
            self.apply(Command::Commit { plan });
        }
    }

    fn report_running(&mut self, node: NodeId) {
        let running = TaskStatus { phase: Phase::Running, ready: true, ..TaskStatus::assigned(NOW) };
        let tasks = self.state.tasks_on(node).map(|task| (task.id, running.clone())).collect();
        self.apply(Command::Report { reports: vec![Report { node, generation: 0, tasks, inventory: None }] });
    }
}

struct ByteCount(usize);

impl std::io::Write for ByteCount {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0 += bytes.len();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

fn timed(work: impl FnOnce()) -> Duration {
    let started = Instant::now();
    work();
    started.elapsed()
}

fn median(times: impl Iterator<Item = Duration>) -> String {
    let mut times: Vec<Duration> = times.collect();
    times.sort_unstable();
    format!("{:.3} ms", times[times.len() / 2].as_secs_f64() * 1000.0)
}

fn measure(nodes: u32, tasks: u32) {
    let mut leader = Leader::new(nodes);
    let stacks: Vec<u32> = (0..tasks / REPLICAS).collect();
    let place = |batch: &[u32]| {
        batch.iter().for_each(|number| leader.deploy(&format!("app{number}"), REPLICAS));
        timed(|| leader.converge())
    };
    let rate = f64::from(tasks) / stacks.chunks(STACKS_AT_ONCE).map(place).sum::<Duration>().as_secs_f64();
    assert_eq!(leader.state.tasks.len(), tasks as usize);
    let ids: Vec<NodeId> = leader.state.nodes.keys().copied().collect();
    ids.iter().for_each(|node| leader.report_running(*node));
    leader.converge();

    let empty = median((0..SAMPLES).map(|_| timed(|| leader.converge())));
    let one_more = |number| (timed(|| leader.deploy(&format!("more{number}"), 1)), timed(|| leader.converge()));
    let (deploys, plans): (Vec<_>, Vec<_>) = (0..SAMPLES).map(one_more).unzip();
    let (deploy, plan) = (median(deploys.into_iter()), median(plans.into_iter()));
    let assignments =
        ids.iter().take(SAMPLES as usize).map(|node| timed(|| drop(black_box(assignment(&leader.state, *node)))));
    let assignment = median(assignments);
    let mut snapshot = ByteCount(0);
    serde_json::to_writer(&mut snapshot, &leader.state).unwrap();
    let mebibytes = snapshot.0 as f64 / f64::from(1 << 20);
    println!("| {nodes}, {tasks} | {rate:.0} | {empty} | {plan} | {deploy} | {assignment} | {mebibytes:.1} MiB |");
}

fn main() {
    let given: Vec<String> = std::env::args().skip(1).collect();
    println!(
        "| nodes, tasks | placements/s | empty plan | placing one more service | applying its deploy | one assignment | snapshot |"
    );
    for size in if given.is_empty() { SIZES.map(str::to_owned).to_vec() } else { given } {
        let (nodes, tasks) = size.split_once(',').expect("a size is NODES,TASKS");
        measure(nodes.parse().unwrap(), tasks.parse().unwrap());
    }
}
