//! The paths to other hosts through overlay networks. Two hosts can both reach the leader and still lose all packets between them.

mod monitor;
mod probe;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use stack_model::NodeId;
use stack_model::network::EndpointState;

pub use self::monitor::monitor;
pub(crate) use self::probe::{Fault, probe};
use crate::reconcile::networks::HostNetworks;

/// A container may have a firewall of its own, so one is not enough.
const MAX_CONTAINERS: usize = 3;

/// Each network has its own MTU, devices and routes, so one does not stand for another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PathKey {
    vni: u32,
    pub(crate) peer: Peer,
}

/// What a failure is reported for. Plain and encrypted networks use different ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Peer {
    pub(crate) node: NodeId,
    pub(crate) is_encrypted: bool,
}

/// The addresses of this host and another one on a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Path {
    pub(crate) network: String,
    source: IpAddr,
    /// The other host's own address, which is behind its input firewall.
    pub(crate) host: IpAddr,
    /// Some of its serving tasks and standalone containers, which are not.
    pub(crate) containers: Vec<IpAddr>,
    /// Also tasks that do not serve.
    has_tasks: bool,
}

/// Pure. The paths to the other hosts of each network.
pub(crate) fn paths(networks: &HostNetworks, own: NodeId) -> BTreeMap<PathKey, Path> {
    let mut paths = BTreeMap::new();
    for (assigned, document) in networks.assigned.keys().filter_map(|name| networks.whole(name)) {
        let Some(source) = assigned.addresses.first().map(ipnet::IpNet::addr) else { continue };
        let tasks = document.endpoints.values().filter(|task| task.state == EndpointState::Serving);
        let members = tasks.map(|task| (task.node, &task.addresses));
        let mut containers = BTreeMap::<NodeId, Vec<IpAddr>>::new();
        for (node, addresses) in members.chain(document.guests.values().map(|guest| (guest.node, &guest.addresses))) {
            let of_node = containers.entry(node).or_default();
            if of_node.len() < MAX_CONTAINERS {
                of_node.extend(addresses.first());
            }
        }
        let with_tasks: BTreeSet<NodeId> = document.endpoints.values().map(|task| task.node).collect();
        for (&node, host) in document.hosts.iter().filter(|(node, _)| **node != own) {
            let Some(&host) = host.addresses.first() else { continue };
            let containers = containers.remove(&node).unwrap_or_default();
            let path = Path {
                network: document.name.clone(),
                source,
                host,
                containers,
                has_tasks: with_tasks.contains(&node),
            };
            paths.insert(PathKey { vni: assigned.vni, peer: Peer { node, is_encrypted: assigned.encrypted } }, path);
        }
    }
    paths
}
