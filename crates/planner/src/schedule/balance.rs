//! Pure. Finds the moves that even out the tasks of a cluster.

use std::collections::BTreeMap;

use stack_model::spec::ServiceSpec;
use stack_model::{Availability, NodeId, ServiceKey, Task, TaskId};

use super::load::{ClusterLoad, Usage};
use super::ranking::{Inputs, Ranking};
use super::{TaskRequest, matches_constraints};
use crate::partners::with_sidecars;
use crate::state::{Service, State};

/// The tasks of one service that may move.
pub(crate) struct Movable<'a> {
    pub(crate) key: &'a ServiceKey,
    pub(crate) service: &'a Service,
    pub(crate) tasks: Vec<&'a Task>,
}

/// The target of each task that ranks better on another node. Images do not count: a new host has none.
pub(crate) fn balance(state: &State, services: &[Movable<'_>]) -> BTreeMap<TaskId, NodeId> {
    let mut load = ClusterLoad::new(state);
    let mut moves = BTreeMap::new();
    let overall = average(state, &load, None);
    // Nodes that are a whole task above the average give first, so that no node both gives and receives.
    for round in [u64::div_ceil, std::ops::Div::div] {
        for Movable { key, service, tasks } in services {
            let placement = &service.spec.placement;
            let is_anywhere = placement.constraints.is_empty() && placement.platforms.is_empty();
            let (total, nodes) = if is_anywhere { overall } else { average(state, &load, Some(&service.spec)) };
            let request = TaskRequest::new(key, service, None);
            let mut ranking = Ranking::new(Inputs { state, load: &load, request, image: None });
            for task in tasks {
                if moves.contains_key(&task.id) {
                    continue;
                }
                with_sidecars(state, task).for_each(|one| load.remove(task.node, Usage::from(one)));
                let inputs = Inputs { state, load: &load, request, image: None };
                ranking.examine(inputs, task.node);
                let target = better_node(&mut ranking, inputs, task, round(total, nodes));
                let node = target.unwrap_or(task.node);
                moves.extend(target.map(|target| (task.id, target)));
                with_sidecars(state, task).for_each(|one| load.add(node, Usage::from(one)));
                ranking.examine(Inputs { state, load: &load, request, image: None }, node);
            }
        }
    }
    moves
}

/// `task` is not part of the load. A move that only evens out the totals must relieve a node with more than `average` tasks.
fn better_node(ranking: &mut Ranking, inputs: Inputs<'_>, task: &Task, average: u64) -> Option<NodeId> {
    let (best_groups, best) = ranking.best(inputs)?;
    let (own_groups, own) = ranking.of(task.node)?;
    let spreads_service = (best_groups, best.of_service) < (own_groups, own.of_service);
    let relieves_node = best.tasks < own.tasks && u64::from(own.tasks) >= average;
    (spreads_service || relieves_node).then_some(best.node)
}

/// The number of tasks on the nodes that are open to a service, and the number of those nodes, which is at least 1.
fn average(state: &State, load: &ClusterLoad, service: Option<&ServiceSpec>) -> (u64, u64) {
    let open = state.nodes.values().filter(|node| node.availability == Availability::Active && state.is_up(node.id));
    let open = open.filter(|node| service.is_none_or(|service| matches_constraints(node, service)));
    let loads = open.filter_map(|node| load.of(node.id));
    let (total, nodes) = loads.fold((0, 0), |(total, nodes), load| (total + u64::from(load.tasks()), nodes + 1));
    (total, u64::max(nodes, 1))
}
