//! Checks that other hosts respond on overlay networks, using the same addresses, VXLAN devices and rules as
//! containers. A host behind NAT can respond on all other ports and still fail here.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::future::join_all;
use stack_api::examination::{Finding, Verdict};
use stack_model::NodeId;

use crate::reconcile::networks::HostNetworks;

/// Timeout after which a host counts as unreachable.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A host that shares a network with this one.
#[derive(Debug, PartialEq, Eq)]
struct NetworkPeer<'a> {
    network: &'a str,
    address: IpAddr,
}

/// Pure. One overlay address for each other host that shares a network with this one.
fn places<'a>(networks: &'a HostNetworks, others: &BTreeMap<NodeId, SocketAddr>) -> BTreeMap<NodeId, NetworkPeer<'a>> {
    let mut places = BTreeMap::new();
    for (network, document) in networks.assigned.keys().filter_map(|name| Some((name, networks.whole(name)?.1))) {
        for (node, host) in document.hosts.iter().filter(|(node, _)| others.contains_key(node)) {
            if let Some(address) = host.addresses.first() {
                places.entry(*node).or_insert(NetworkPeer { network, address: *address });
            }
        }
    }
    places
}

/// Probes every other host once. `others` has their daemons' addresses.
pub(crate) async fn examine(networks: &HostNetworks, others: &BTreeMap<NodeId, SocketAddr>) -> Vec<Finding> {
    let places = places(networks, others);
    let tried = join_all(places.iter().filter_map(|(node, place)| {
        let daemon = others.get(node)?;
        let target = SocketAddr::new(place.address, daemon.port());
        Some(async move { (place, daemon, reach(target).await) })
    }));
    let tried = tried.await;
    if tried.is_empty() {
        return Vec::new();
    }
    let failures: Vec<Finding> = tried
        .iter()
        .filter_map(|(place, daemon, outcome)| {
            let error = outcome.as_ref().err()?;
            let NetworkPeer { network, address } = place;
            Some(Finding::of(
                "containers",
                Verdict::Failure,
                format!(
                    "the host at {daemon} does not respond at {address} on network `{network}` ({error}): \
                     containers on the two hosts cannot reach each other"
                ),
                "allow direct traffic between the hosts on the overlay UDP port, without NAT",
            ))
        })
        .collect();
    if failures.is_empty() {
        let count = tried.len();
        let noun = if count == 1 { "host responds" } else { "hosts respond" };
        return vec![Finding::fine("containers", format!("{count} other {noun} on the container networks"))];
    }
    failures
}

/// Checks that an address is reachable. A refused connection also counts as a response.
async fn reach(target: SocketAddr) -> Result<(), String> {
    match tokio::time::timeout(TIMEOUT, tokio::net::TcpStream::connect(target)).await {
        Ok(Ok(_connected)) => Ok(()),
        Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => Ok(()),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_elapsed) => Err(format!("no response within {} s", TIMEOUT.as_secs())),
    }
}
