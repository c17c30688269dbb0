//! A cluster whose hosts have volumes with rows. They follow claims and moves, and report inventories.

use std::collections::{BTreeMap, BTreeSet};

use stack_impact::assignment;
use stack_model::inventory::{Inventory, VolumeIdentity};
use stack_model::spec::MountSource;
use stack_model::{DesiredState, HostState, NodeId, Phase, Report, Task, TaskStatus};
use stack_planner::apply::recovery::recover_without_controllers;
use stack_planner::plan::volume_steps::{VolumeStep, steps};
use stack_planner::volumes::moves::{Transfer, VolumeChange};
use stack_planner::{Command, State};
use stack_testkit::cluster::{Cluster, node};

#[derive(Debug, Clone)]
pub struct Copy {
    identity: VolumeIdentity,
    pub rows: BTreeSet<u32>,
}

#[derive(Clone)]
pub struct Hosts {
    pub cluster: Cluster,
    pub copies: BTreeMap<(NodeId, String), Copy>,
    /// The services whose tasks write a row when they stop, and never before.
    pub late_writers: Option<&'static [&'static str]>,
    /// For ids and rows.
    counter: u32,
}

/// The volumes of a task, and whether it writes to them.
pub fn mounts(task: &Task) -> impl Iterator<Item = (String, bool)> {
    task.spec.container.mounts.iter().filter_map(|mount| {
        let MountSource::Volume { name: Some(key), .. } = &mount.source else { return None };
        Some((task.spec.volumes[key].name_for(task.slot)?.into_owned(), !mount.read_only))
    })
}

impl Hosts {
    pub fn new(count: u64) -> Self {
        Self { cluster: Cluster::of_nodes(count), copies: BTreeMap::new(), late_writers: None, counter: 0 }
    }

    pub fn running(&self) -> Vec<Task> {
        let state = &self.cluster.state;
        state.tasks.values().filter(|task| task.is_active() && !task.held && state.is_up(task.node)).cloned().collect()
    }

    /// Runs until nothing more happens. Then each task writes a row.
    pub fn settle(&mut self) {
        self.run();
        if self.late_writers.is_some() {
            return;
        }
        for task in self.running() {
            for (name, _) in mounts(&task).filter(|(_, writes)| *writes) {
                self.counter += 1;
                self.copies.get_mut(&(task.node, name)).expect("a mounted volume").rows.insert(self.counter);
            }
        }
        self.run();
    }

    fn run(&mut self) {
        for _ in 0..300 {
            let wake_at = self.cluster.decide().wake_at;
            self.running().iter().for_each(|task| self.mount(task));
            if !(self.report() || self.end_one() || self.cluster.follow_assignments() || self.advance_move()) {
                let Some(time) = wake_at else { return };
                self.cluster.now = time.max(self.cluster.now);
            }
        }
        panic!("the cluster does not come to rest")
    }

    /// Ends one task at a time, and late writers last, so that the leader acts in between.
    fn end_one(&mut self) -> bool {
        let Some(writers) = self.late_writers else { return false };
        let saves = |task: &Task| writers.contains(&task.service.service.as_str());
        let stopping = self.cluster.state.tasks.values().filter(|task| !task.is_active() && task.holds_its_node());
        let Some(task) = stopping.min_by_key(|task| saves(task)).cloned() else { return false };
        let mut written = BTreeSet::new();
        for (name, writes) in mounts(&task).filter(|_| task.status.phase == Phase::Running) {
            let copy = self.copies.get_mut(&(task.node, name.clone())).expect("a mounted volume");
            if writes && saves(&task) {
                self.counter += 1;
                copy.rows.insert(self.counter);
                copy.identity.generation = copy.identity.generation.max(1);
            }
            written.extend((!copy.rows.is_empty()).then_some(name));
        }
        self.cluster.say(task.id, |status| {
            (status.phase, status.ready, status.written_volumes) = (Phase::Complete, false, written)
        });
        true
    }

    fn mount(&mut self, task: &Task) {
        let claim = task.claim.clone().unwrap_or_default();
        for (name, _) in mounts(task) {
            let place = (task.node, name.clone());
            if self.copies.get(&place).is_some_and(|copy| claim.rejects(&name, &copy.identity)) {
                self.copies.remove(&place);
            }
            self.counter += 1;
            let identity = VolumeIdentity { id: Some(self.counter.to_string()), generation: 0 };
            let copy = self.copies.entry(place).or_insert(Copy { identity, rows: BTreeSet::new() });
            if let Some(expected) = claim.expected.get(&name).filter(|_| claim.confirmed) {
                assert!(copy.identity.satisfies(expected), "{} would wait for {name}", task.service);
                copy.identity.generation = copy.identity.generation.max(claim.generation);
            }
        }
    }

    fn inventory(&self, node: NodeId) -> Inventory {
        let own = || self.copies.iter().filter(move |((host, _), _)| *host == node);
        Inventory {
            volumes: own().map(|((_, name), copy)| (name.clone(), copy.identity.clone())).collect(),
            empty: own().filter(|(_, copy)| copy.rows.is_empty()).map(|((_, name), _)| name.clone()).collect(),
            ..Inventory::default()
        }
    }

    /// The controllers return to a backup, and the hosts report in this order.
    pub fn restore(&mut self, backup: &State, order: [u64; 3]) {
        let lost = std::mem::replace(&mut self.cluster.state, backup.clone());
        recover_without_controllers(&mut self.cluster.state, self.cluster.now, None);
        for node in order.map(node) {
            let mut assignment = assignment(&lost, node);
            assignment.tasks.retain(|_, task| task.desired == DesiredState::Running);
            let status = |task: &Task| TaskStatus { container: Some(task.id.to_string()), ..task.status.clone() };
            let tasks = lost.tasks_on(node).map(|task| (task.id, status(task))).collect();
            let report =
                Report { node, generation: assignment.generation, tasks, inventory: Some(self.inventory(node)) };
            let host = Box::new(HostState { assignment, services: BTreeMap::new(), report });
            self.cluster.must(Command::Reconcile { host });
        }
    }

    /// The inventories, and the containers that wait for the confirmation of their claims.
    fn report(&mut self) -> bool {
        let (state, running) = (&self.cluster.state, self.running());
        let report = |node: NodeId| {
            let waits = |task: &&Task| task.node == node && task.claim.as_ref().is_some_and(|claim| !claim.confirmed);
            let created = |task: &Task| {
                let container = Some(task.id.to_string());
                (task.id, TaskStatus { phase: Phase::Preparing, container, ..task.status.clone() })
            };
            let tasks = running.iter().filter(waits).map(created).collect();
            Report { node, generation: state.generations[&node], tasks, inventory: Some(self.inventory(node)) }
        };
        let reports = state.nodes.keys().copied().filter(|node| state.is_up(*node)).map(report).collect();
        self.cluster.must(Command::Report { reports }).changed
    }

    fn advance_move(&mut self) -> bool {
        let Some((name, step)) = steps(&self.cluster.state).into_iter().next() else { return false };
        let change = match step {
            VolumeStep::Copy(moving) if moving.transfer == Transfer::PreCopy => {
                VolumeChange::PreCopied { generation: moving.generation }
            }
            VolumeStep::Copy(moving) => {
                let mut copy = self.copies[&(moving.from, name.clone())].clone();
                copy.identity.generation = moving.generation;
                let replaced = self.copies.insert((moving.to, name.clone()), copy);
                assert!(self.late_writers.is_none() || replaced.is_none(), "a task has begun on the target");
                VolumeChange::Arrive { generation: moving.generation }
            }
            VolumeStep::Clean { node, generation } => {
                self.copies
                    .retain(|place, copy| *place != (node, name.clone()) || copy.identity.generation > generation);
                VolumeChange::Clean { node, generation }
            }
            VolumeStep::SetAside { node, generation } => {
                let is_old = |place: &(NodeId, String), copy: &mut Copy| {
                    *place == (node, name.clone()) && copy.identity.generation <= generation
                };
                let old = self.copies.extract_if(.., is_old).next();
                self.copies.extend(old.map(|(_, copy)| ((node, format!("{name}.superseded")), copy)));
                VolumeChange::SetAside { node, generation }
            }
            other => panic!("{name}: {other:?}"),
        };
        self.cluster.must(Command::ChangeVolume { name, change });
        true
    }
}
