//! Pure. Adds and removes nodes.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::{Availability, Node, NodeDescription, NodeId, NodeRole, Readiness, Stamp, TaskId};

use super::tasks::lose;
use super::{Applied, changed, unchanged};
use crate::rejected::Rejected;
use crate::state::{ControllerMember, State};
use crate::{guests, images, moves, networks};

pub(super) fn add_node(
    state: &mut State,
    id: NodeId,
    role: NodeRole,
    address: std::net::SocketAddr,
    description: NodeDescription,
    raft_id: Option<u64>,
) -> Result<Applied, Rejected> {
    if state.nodes.get(&id).is_some_and(|node| node.role != role) {
        return Err(Rejected::RoleMismatch { node: id });
    }
    let taken: BTreeSet<&str> =
        state.nodes.values().filter(|node| node.id != id).map(|node| node.name.as_str()).collect();
    let wanted = if description.hostname.is_empty() { "node" } else { description.hostname.as_str() };
    let name = std::iter::once(wanted.to_owned())
        .chain((2u64..).map(|number| format!("{wanted}-{number}")))
        .find(|name| !taken.contains(name.as_str()))
        .unwrap_or_else(|| id.to_string());
    if let (NodeRole::Controller, Some(raft_id)) = (role, raft_id) {
        state.controllers.insert(id, ControllerMember { raft_id });
    }
    let now = state.time;
    match state.nodes.get_mut(&id) {
        Some(node) => {
            node.address = address;
            node.description = description;
        }
        None => {
            let node = Node {
                id,
                name,
                address,
                role,
                availability: Availability::Active,
                readiness: Readiness::Down,
                readiness_since: now,
                labels: BTreeMap::new(),
                description,
                networks_applied: 0,
                encryption_since: 0,
                joined_at: now,
                stamp: Stamp::default(),
                request: None,
            };
            state.nodes.insert(id, node);
            networks::settle_all_hosts(state);
        }
    }
    Ok(changed(state))
}

pub(super) fn set_role(state: &mut State, id: NodeId, raft_id: Option<u64>) -> Result<Applied, Rejected> {
    let role = if raft_id.is_some() { NodeRole::Controller } else { NodeRole::Worker };
    let node = state.nodes.get_mut(&id).ok_or(Rejected::UnknownNode { node: id })?;
    if node.role == role {
        return Ok(unchanged(state));
    }
    if role == NodeRole::Worker && state.controllers.keys().all(|controller| *controller == id) {
        return Err(Rejected::LastController { name: node.name.clone() });
    }
    node.role = role;
    match raft_id {
        Some(raft_id) => state.controllers.insert(id, ControllerMember { raft_id }),
        None => state.controllers.remove(&id),
    };
    Ok(changed(state))
}

pub(super) fn remove_node(state: &mut State, id: NodeId, force: bool) -> Result<Applied, Rejected> {
    let node = state.nodes.get(&id).ok_or(Rejected::UnknownNode { node: id })?;
    let tasks = state.tasks_on(id).filter(|task| task.holds_its_node()).count();
    if node.readiness == Readiness::Ready && tasks > 0 && !force {
        return Err(Rejected::NodeInUse { name: node.name.clone(), tasks });
    }
    let ids: Vec<TaskId> = state.tasks_on(id).map(|task| task.id).collect();
    for task in ids {
        lose(state, task);
    }
    state.nodes.remove(&id);
    state.controllers.remove(&id);
    guests::forget_node(state, id);
    images::forget_node(state, id);
    moves::forget_node(state, id);
    networks::settle_all_hosts(state);
    state.generations.remove(&id);
    Ok(changed(state))
}
