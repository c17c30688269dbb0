//! Pure. Adds and removes nodes.

use std::collections::BTreeSet;

use stack_model::node::PROTOCOL_0_3;
use stack_model::{Availability, Node, NodeDescription, NodeId, NodeRole, Readiness, Stamp, TaskId};

use super::tasks::lose;
use super::{Applied, changed, unchanged};
use crate::images;
use crate::networks::{self, standalone};
use crate::rejected::Rejected;
use crate::state::{ControllerMember, State};
use crate::volumes::{moves, reconciliation};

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
    let is_rebuilt = |old: &&Node| {
        old.id != id && old.address.ip() == address.ip() && old.name == description.hostname && state.is_pending(old.id)
    };
    let predecessor = state.nodes.values().find(is_rebuilt).filter(|_| !state.nodes.contains_key(&id)).cloned();
    if let Some(old) = &predecessor {
        // The node's tasks wait for their volumes to be restored on the new disk instead of starting with empty
        // volumes.
        let names = state.volumes.iter().filter(|(_, home)| home.is_on(old.id)).map(|(name, _)| name.clone());
        for name in names.collect::<Vec<_>>() {
            if let Some(home) = state.volumes.get_mut(&name) {
                home.replace_node(old.id, id);
            }
        }
        forget_node(state, old.id);
    }
    if description.protocol < PROTOCOL_0_3 {
        reconciliation::dismiss(state, id);
    } else if !state.nodes.contains_key(&id)
        && let Some(reconciliation) = &mut state.reconciliation
    {
        // The node may have joined after the backup was taken.
        reconciliation.pending.insert(id);
    }
    let desired = if description.hostname.is_empty() { "node" } else { description.hostname.as_str() };
    let others = state.nodes.values().filter(|node| node.id != id);
    let taken: BTreeSet<&str> =
        others.map(|node| node.name.as_str()).filter(|name| name.starts_with(desired)).collect();
    let name = std::iter::once(desired.to_owned())
        .chain((2u64..).map(|number| format!("{desired}-{number}")))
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
                labels: predecessor.map(|old| old.labels).unwrap_or_default(),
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
    let (name, replacement_for) = (node.name.clone(), replacement_for(state, node));
    forget_node(state, id);
    if let Some(replacement_for) = replacement_for.and_then(|replacement_for| state.nodes.get_mut(&replacement_for)) {
        replacement_for.name = name;
    }
    Ok(changed(state))
}

/// Finds the host that replaced a lost one. It was given a different name because the lost host was still a member.
fn replacement_for(state: &State, lost: &Node) -> Option<NodeId> {
    let lost_at = match lost.readiness {
        _ if state.is_pending(lost.id) => state.restored_at?,
        Readiness::Down => lost.readiness_since,
        Readiness::Ready => return None,
    };
    let is_heir =
        |node: &&Node| node.id != lost.id && node.description.hostname == lost.name && node.joined_at >= lost_at;
    let replacement_for = state.nodes.values().filter(is_heir).max_by_key(|node| node.joined_at)?;
    state.controllers_support(PROTOCOL_0_3).then_some(replacement_for.id)
}

fn forget_node(state: &mut State, id: NodeId) {
    let ids: Vec<TaskId> = state.tasks_on(id).map(|task| task.id).collect();
    for task in ids {
        lose(state, task);
    }
    state.nodes.remove(&id);
    state.controllers.remove(&id);
    standalone::forget_node(state, id);
    images::forget_node(state, id);
    moves::forget_node(state, id);
    networks::settle_all_hosts(state);
    state.generations.remove(&id);
    state.inventories.remove(&id);
    state.inventory_times.remove(&id);
    state.lost_copies.remove(&id);
    state.standbys.remove(&id);
    state.cluster_backups.remove(&id);
    reconciliation::dismiss(state, id);
}
