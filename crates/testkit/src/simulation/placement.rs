//! Generic resources, affinities, limits of tasks and rebalancing: their commands and invariants.

use std::collections::{BTreeMap, BTreeSet};

use stack_impact::watchers::{Affected, affected};
use stack_model::capacity::{Capacity, GenericResource};
use stack_model::{Node, NodeId, ServiceKey, ServiceName, ServiceSpec, Task};
use stack_planner::networks::networks_of;
use stack_planner::plan::rebalance;
use stack_planner::{Command, State};

use super::world::World;
use crate::specs;

const STACK: &str = "placed";
const GPU: &str = "example.com/gpu";
const SSD: &str = "ssd";

impl World {
    pub(super) fn capacity(&self, node: NodeId) -> Capacity {
        if !self.has_placement_rules {
            return Capacity::default();
        }
        let gpus = (0..node.bits() % 3).map(|index| index.to_string()).collect();
        let resources =
            [(GPU.to_owned(), GenericResource::Named(gpus)), (SSD.to_owned(), GenericResource::Discrete(3))];
        Capacity { max_tasks: (node.bits() == 2).then_some(6), generic_resources: resources.into() }
    }

    pub(super) fn change_placement(&mut self) -> Result<(), String> {
        if self.dice.chance(60) {
            return self.rebalance();
        }
        self.deploys += 1;
        let mut spec = specs::stack(STACK, []);
        let names = ["app", "db", "model"].map(|name| specs::key(&format!("{STACK}/{name}")).service);
        for name in &names {
            let version = if self.dice.chance(50) { self.deploys } else { 0 };
            let replicas = u32::try_from(self.dice.between(1, 3)).unwrap_or(1);
            let service = specs::service(name.as_str()).replicas(replicas).command(&["serve", &version.to_string()]);
            let mut service = if self.dice.chance(30) { service.start_first() } else { service }.spec();
            for kind in [GPU, SSD] {
                service.container.generic_resources.extend(self.dice.chance(25).then(|| (kind.to_owned(), 1)));
            }
            spec.services.insert(name.clone(), service);
        }
        let [app, db, model] = names;
        let mut rule = |from: &ServiceName, to: &ServiceName, is_affinity: bool| {
            let Some(placement) = spec.services.get_mut(from).map(|service| &mut service.placement) else { return };
            if is_affinity { &mut placement.affinity } else { &mut placement.anti_affinity }.insert(to.clone());
        };
        if self.dice.chance(50) {
            rule(&app, &db, true);
        }
        if self.dice.chance(50) {
            rule(&db, &model, false);
            rule(&model, &db, false);
        }
        self.must(Command::PutStack { spec: Box::new(spec), expected_revision: None, contents: Default::default() })
    }

    pub(super) fn rebalance(&mut self) -> Result<(), String> {
        let moves = rebalance::propose(&self.state, |_| true).moves;
        self.summary.moves += moves.len() as u64;
        self.must(Command::Rebalance { moves, node_timeout: stack_model::Milliseconds(2_500) })
    }

    /// Checks that an undisturbed rebalance of one service has spread it evenly.
    pub(super) fn check_balance(&self) -> Result<(), String> {
        let counts =
            || self.state.nodes.keys().map(|node| self.state.tasks_on(*node).filter(|task| task.is_active()).count());
        match (counts().min(), counts().max()) {
            (Some(min), Some(max)) if max > min + 1 => {
                Err(format!("after a rebalance, nodes have {min} to {max} tasks"))
            }
            _ => self.check_placement_converges(),
        }
    }

    /// Checks that all moves have ended, and that a service which breaks an affinity says why.
    pub(super) fn check_placement_converges(&self) -> Result<(), String> {
        let is_explained =
            self.state.services.iter().any(|(key, service)| key.stack.as_str() == STACK && service.unplaced.is_some());
        for (key, service) in self.state.services.iter() {
            if !service.moves.is_empty() {
                return Err(format!("{key} is still being rebalanced: {:?}", service.moves));
            }
            for task in self.state.tasks_of(key).filter(|task| task.is_active() && !is_explained) {
                let here: Vec<&Task> = self.state.tasks_on(task.node).filter(|other| other.is_active()).collect();
                let runs = |name: &ServiceName| {
                    self.state.tasks.values().any(|other| other.is_active() && is_sibling(other, key, name))
                };
                let placement = &service.spec.placement;
                if placement.affinity.iter().any(|name| runs(name) && !has(&here, key, name))
                    || placement.anti_affinity.iter().any(|name| has(&here, key, name))
                {
                    return Err(format!("t{} of {key} stays where it breaks an affinity", task.id.bits()));
                }
            }
        }
        Ok(())
    }
}

fn is_sibling(task: &Task, key: &ServiceKey, name: &ServiceName) -> bool {
    task.service.stack == key.stack && task.service.service == *name
}

fn has(here: &[&Task], key: &ServiceKey, name: &ServiceName) -> bool {
    here.iter().any(|task| is_sibling(task, key, name))
}

fn supply(node: &Node, kind: &str) -> u64 {
    match node.description.capacity.generic_resources.get(kind) {
        Some(GenericResource::Discrete(amount)) => *amount,
        Some(GenericResource::Named(names)) => names.len() as u64,
        None => 0,
    }
}

fn reserved(here: &[&Task], kind: &str) -> u64 {
    here.iter().filter_map(|task| task.spec.container.generic_resources.get(kind)).sum()
}

/// Whether the rules of this module allow one more task of the service beside `here`.
pub(super) fn fits(node: &Node, here: &[&Task], key: &ServiceKey, service: &ServiceSpec) -> bool {
    let mut resources = service.container.generic_resources.iter();
    resources.all(|(kind, amount)| reserved(here, kind) + amount <= supply(node, kind))
        && node.description.capacity.max_tasks.is_none_or(|limit| here.len() < limit as usize)
        && service.placement.affinity.iter().all(|name| has(here, key, name))
        && !service.placement.anti_affinity.iter().any(|name| has(here, key, name))
}

/// Checks that the tasks which may be running stay within the capacity of their node, and never share a named unit.
pub(super) fn check_transition(before: &State, after: &State) -> Result<(), String> {
    for node in after.nodes.values().filter(|node| !node.description.capacity.is_empty()) {
        // The agent of a node that was down stops a task before it starts the successor.
        let runs = |task: &&Task| task.is_active() && !task.held;
        let here: Vec<&Task> = after.tasks_on(node.id).filter(runs).collect();
        if node.description.capacity.max_tasks.is_some_and(|limit| here.len() > limit as usize)
            || [GPU, SSD].iter().any(|kind| reserved(&here, kind) > supply(node, kind))
        {
            return Err(format!("{} has more tasks than its capacity allows", node.name));
        }
        let units: Vec<&String> = here.iter().filter_map(|task| task.resources.get(GPU)).flatten().collect();
        if units.iter().collect::<BTreeSet<_>>().len() as u64 != reserved(&here, GPU) {
            return Err(format!("the tasks on {} have the GPUs {units:?}", node.name));
        }
        for task in after.tasks_on(node.id).filter(|task| !before.tasks.contains_key(&task.id)) {
            let Some(service) = after.services.get(&task.service).filter(|one| one.version == task.spec_version) else {
                continue;
            };
            let earlier: Vec<&Task> = here.iter().copied().filter(|other| other.revision < task.revision).collect();
            if service.spec.placement.anti_affinity.iter().any(|name| has(&earlier, &task.service, name)) {
                return Err(format!("t{} was placed beside a service that it must avoid", task.id.bits()));
            }
        }
    }
    Ok(())
}

/// Checks that the long polls of a node are woken whenever they have a response.
pub(super) fn check_wakeups(before: &State, after: &State) -> Result<(), String> {
    let Affected::Some { nodes, .. } = affected(before, after) else { return Ok(()) };
    let polled = |state: &State, node: NodeId| {
        let networks = networks_of(state, node).map(|(name, network)| (name.clone(), network.generation));
        (state.generations.get(&node).copied(), networks.collect::<BTreeMap<_, _>>())
    };
    match after.nodes.keys().find(|node| !nodes.contains(node) && polled(before, **node) != polled(after, **node)) {
        Some(node) => Err(format!("node {} has something to fetch, but is not woken", node.bits())),
        None => Ok(()),
    }
}
