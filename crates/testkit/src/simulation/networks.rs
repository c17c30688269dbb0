//! Invariants of overlay networks, written independently of the planner.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::net::IpAddr;

use stack_impact::{assignment, network_document};
use stack_model::{DesiredState, EndpointState, NetworkDocument, NodeId, Phase, Readiness, TaskId};
use stack_planner::State;

/// Runs after each entry that changed the state.
pub(super) fn check(before: &State, after: &State) -> Result<(), String> {
    let mut numbers = BTreeSet::new();
    for name in after.networks.keys() {
        let document = network_document(after, name).ok_or_else(|| format!("network {name} has no document"))?;
        check_document(after, &document)?;
        let network = &after.networks[name];
        if !numbers.insert(network.vni) {
            return Err(format!("two networks have the VXLAN network identifier {}", network.vni));
        }
        if let Some(earlier) = network_document(before, name)
            && earlier != document
            && earlier.generation >= document.generation
        {
            return Err(format!("the document of network {name} changed but not its generation"));
        }
    }
    for (name, one) in after.networks.iter() {
        for (other_name, other) in after.networks.iter().filter(|(other, _)| *other > name) {
            let meets =
                |net: &ipnet::IpNet| other.all_subnets().any(|theirs| theirs.contains(net) || net.contains(theirs));
            if one.all_subnets().any(meets) {
                return Err(format!("networks {name} and {other_name} have subnets that meet"));
            }
        }
    }
    check_tasks(before, after)
}

/// Checks that all addresses on a network are unique and inside its subnets.
fn check_document(state: &State, document: &NetworkDocument) -> Result<(), String> {
    let name = &document.name;
    let network = &state.networks[name];
    let subnets = &network.subnets;
    let mut holders: BTreeMap<IpAddr, &dyn Debug> = BTreeMap::new();
    let everybody = document
        .hosts
        .iter()
        .map(|(node, host)| (node as &dyn Debug, &host.addresses))
        .chain(document.services.iter().map(|(key, service)| (key as &dyn Debug, &service.addresses)))
        .chain(document.endpoints.iter().map(|(id, endpoint)| (id as &dyn Debug, &endpoint.addresses)))
        .chain(document.guests.iter().map(|(id, member)| (id as &dyn Debug, &member.addresses)));
    for (who, addresses) in everybody {
        if addresses.len() != subnets.len() {
            return Err(format!("{who:?} has {} addresses on network {name}", addresses.len()));
        }
        for (address, first) in addresses.iter().zip(subnets) {
            let subnet = network.added_subnets.iter().find(|subnet| subnet.contains(address)).unwrap_or(first);
            if !subnet.contains(address) || *address == subnet.network() || *address == subnet.broadcast() {
                return Err(format!("{who:?} has address {address} on network {name}, which is {subnet}"));
            }
            if let Some(other) = holders.insert(*address, who) {
                return Err(format!("{who:?} and {other:?} share {address} on network {name}"));
            }
        }
    }
    for (id, member) in &document.guests {
        if !document.hosts.contains_key(&member.node) {
            return Err(format!("container {id} is on network {name} and its host is not"));
        }
        if !state.nodes.contains_key(&member.node) {
            return Err(format!("container {id} is on network {name} and its host has left"));
        }
    }
    for (id, endpoint) in &document.endpoints {
        if !document.hosts.contains_key(&endpoint.node) {
            return Err(format!("t{} is on network {name} and its host is not", id.bits()));
        }
        let task = state.tasks.get(id).ok_or_else(|| format!("t{} is on network {name} and is none", id.bits()))?;
        let reachable = state.nodes.get(&task.node).is_some_and(|node| node.readiness == Readiness::Ready);
        let serves = task.is_active() && task.status.ready && task.status.phase == Phase::Running && reachable;
        if (endpoint.state == EndpointState::Serving) && !serves {
            return Err(format!("t{} is sent something new on network {name} and does not serve", id.bits()));
        }
    }
    Ok(())
}

/// Checks that a task keeps its addresses while it may run, and is not stopped while a live host may still send it new
/// connections.
fn check_tasks(before: &State, after: &State) -> Result<(), String> {
    let mut reported: BTreeMap<NodeId, stack_model::Assignment> = BTreeMap::new();
    for task in after.tasks.values().filter(|task| !task.status.phase.is_terminal()) {
        let id: TaskId = task.id;
        if !task.spec.networks.keys().eq(task.addresses.keys()) {
            return Err(format!("t{} does not have an address on each of its networks", id.bits()));
        }
        for (name, addresses) in &task.addresses {
            let network =
                after.networks.get(name).ok_or_else(|| format!("t{} is on {name}, which is gone", id.bits()))?;
            let number = network.tasks.get(&id).ok_or_else(|| format!("t{} lost its address on {name}", id.bits()))?;
            if network.addresses(*number) != *addresses {
                return Err(format!("t{} has another address on {name} than it was given", id.bits()));
            }
        }
        let Some(draining) = before.tasks.get(&id).and_then(|task| task.draining) else { continue };
        let assigned = reported.entry(task.node).or_insert_with(|| assignment(after, task.node));
        if assigned.tasks.get(&id).is_some_and(|task| task.desired == DesiredState::Stopped) {
            let late = after.time >= draining.since + stack_model::Draining::ACKNOWLEDGEMENT_TIMEOUT;
            // A host that joined the network later never routed to the task. One that returns may do so after the leader's decision.
            let missing = task.spec.networks.keys().filter_map(|name| before.networks.get(name)).any(|network| {
                network
                    .hosts
                    .keys()
                    .filter_map(|node| before.nodes.get(node))
                    .filter(|node| node.readiness_since <= draining.since)
                    .filter(|node| !before.is_restarting(node.id, after.time) || has_ready_peer(before, task))
                    .any(|node| node.readiness == Readiness::Ready && node.networks_applied < draining.revision)
            });
            if missing && !late {
                return Err(format!("t{} was asked to end while a host may send it something new", id.bits()));
            }
        }
    }
    Ok(())
}

fn has_ready_peer(state: &State, task: &stack_model::Task) -> bool {
    state.tasks_of(&task.service).any(|other| other.is_active() && other.status.ready)
}
