//! The paths to other hosts through overlay networks. Two hosts can both reach the leader and still lose all packets between them.

mod monitor;
mod probe;

use std::collections::BTreeMap;
use std::net::IpAddr;

use stack_model::NodeId;
use stack_model::network::EndpointState;

pub use self::monitor::monitor;
pub(crate) use self::probe::{Fault, probe};
use crate::reconcile::networks::HostNetworks;

/// A container may have a firewall of its own, so one is not enough.
const MAX_CONTAINERS: usize = 3;

/// Plain and encrypted networks use different ports, so there are up to two paths to a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PathKey {
    pub(crate) node: NodeId,
    pub(crate) is_encrypted: bool,
}

/// The addresses of one network that stands for a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Path {
    pub(crate) network: String,
    source: IpAddr,
    /// The other host's own address, which is behind its input firewall.
    pub(crate) host: IpAddr,
    /// Some of its serving tasks and standalone containers, which are not.
    pub(crate) containers: Vec<IpAddr>,
}

/// Pure. The paths to all hosts that share a network with `own`.
pub(crate) fn paths(networks: &HostNetworks, own: NodeId) -> BTreeMap<PathKey, Path> {
    let mut paths = BTreeMap::<PathKey, Path>::new();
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
        for (&node, host) in document.hosts.iter().filter(|(node, _)| **node != own) {
            let Some(&host) = host.addresses.first() else { continue };
            let containers = containers.remove(&node).unwrap_or_default();
            let path = Path { network: document.name.clone(), source, host, containers };
            // Only IPv4 is probed with large packets.
            let rank = |path: &Path| (!path.containers.is_empty(), path.host.is_ipv4(), path.containers.len());
            let key = PathKey { node, is_encrypted: assigned.encrypted };
            if paths.get(&key).is_none_or(|known| rank(known) < rank(&path)) {
                paths.insert(key, path);
            }
        }
    }
    paths
}
