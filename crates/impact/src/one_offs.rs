//! Pure. The host for a one-off container of a service that has no task.

use stack_model::{Availability, Node, NodeId, ServiceKey, Slot};
use stack_planner::state::Service;
use stack_planner::volumes::groups::{self, Member};
use stack_planner::volumes::location::{preferred, unrecorded};
use stack_planner::{State, matches_constraints};

const FIRST: Slot = Slot::Replica(1);

/// For a service that is not bound to a node: the node that its storage would lead its first task to.
#[must_use]
pub fn attracting(state: &State, key: &ServiceKey, service: &Service) -> Option<NodeId> {
    let group: Vec<Member<'_>> = [(key, service)].into_iter().chain(groups::peers(state, key, service)).collect();
    let holders = unrecorded(state, &group, FIRST).into_iter().flat_map(|(_, holders)| holders);
    let is_usable = |node: &NodeId| {
        let suits = |node: &Node| node.availability == Availability::Active && matches_constraints(node, &service.spec);
        state.is_up(*node) && state.nodes.get(node).is_some_and(suits)
    };
    holders.min_by_key(|node| !is_usable(node)).or_else(|| {
        let tasks = group.iter().flat_map(|(key, _)| state.tasks_of(key)).filter(|task| task.is_active());
        let mut running = tasks.map(|task| task.node).filter(|node| state.is_up(*node));
        let mut previous = group.iter().filter_map(|(key, service)| preferred(state, key, service, FIRST));
        running.next().or_else(|| previous.find(is_usable))
    })
}
