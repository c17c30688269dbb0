//! The paths to other hosts through overlay networks. Two hosts can both reach the leader and still lose all packets between them.

mod monitor;
mod mtu;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use stack_model::NodeId;
use stack_model::network::EndpointState;
use stack_network::overlay::echo::{self, Fault, Target};
use stack_network::overlay::{OverlayConfig, link_address};

pub use self::monitor::monitor;
pub use self::mtu::PathMtu;
use crate::network::overlay::Underlay;
use crate::reconcile::networks::HostNetworks;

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

/// Another host on a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Path {
    pub(crate) network: String,
    target: Target,
    /// Its own address.
    pub(crate) host: IpAddr,
    /// The address of one of its serving tasks or standalone containers.
    pub(crate) container: Option<IpAddr>,
    /// Also tasks that do not serve.
    has_tasks: bool,
    /// Its underlay address, and the MTU that the network assumes.
    underlay: Underlay,
    /// Its underlay address may then belong to any network of this host.
    is_behind_nat: bool,
}

/// Pure. The paths to the other hosts of each network.
pub(crate) fn paths(networks: &HostNetworks, own: NodeId) -> BTreeMap<PathKey, Path> {
    let mut paths = BTreeMap::new();
    for (assigned, document) in networks.assigned.keys().filter_map(|name| networks.whole(name)) {
        let serving = document.endpoints.values().filter(|task| task.state == EndpointState::Serving);
        let standalone = document.guests.values().map(|guest| (guest.node, guest.addresses.first()));
        let containers: BTreeMap<_, _> =
            standalone.chain(serving.map(|task| (task.node, task.addresses.first()))).collect();
        let with_tasks: BTreeSet<NodeId> = document.endpoints.values().map(|task| task.node).collect();
        let mtu = document.hosts.values().filter_map(|host| host.mtu).min().unwrap_or(u32::MAX);
        for (&node, host) in document.hosts.iter().filter(|(node, _)| **node != own) {
            let Some(&address) = host.addresses.first() else { continue };
            let path = Path {
                network: document.name.clone(),
                target: Target { vni: assigned.vni, mac: link_address(host.addresses.iter().copied()), size: None },
                underlay: Underlay { address: host.underlay, mtu },
                is_behind_nat: host.behind_nat,
                host: address,
                container: containers.get(&node).copied().flatten().copied(),
                has_tasks: with_tasks.contains(&node),
            };
            paths.insert(PathKey { vni: assigned.vni, peer: Peer { node, is_encrypted: assigned.encrypted } }, path);
        }
    }
    paths
}

/// The result for each path. Hosts of 0.3 do not respond.
pub(crate) async fn probe(paths: impl Iterator<Item = &Path>) -> io::Result<Vec<Result<(), Fault>>> {
    ask(paths.map(|path| path.target).collect()).await
}

async fn ask(targets: Vec<Target>) -> io::Result<Vec<Result<(), Fault>>> {
    if targets.is_empty() {
        return Ok(Vec::new());
    }
    stack_spawn::spawn_blocking(move || echo::ask(&OverlayConfig::default().prefix, &targets)).await?
}
