//! Checks that other hosts respond on overlay networks, using the same addresses, VXLAN devices and rules as
//! containers. A host behind NAT can respond on all other ports and still fail here.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::future::{join_all, select_ok};
use stack_api::examination::{Finding, Verdict};
use stack_model::NodeId;
use stack_model::network::{EndpointState, NetworkEndpoint};
use stack_network::Firewalls;

use crate::reconcile::networks::HostNetworks;

/// Timeout after which a host counts as unreachable.
const TIMEOUT: Duration = Duration::from_secs(2);

/// A host that shares a network with this one.
#[derive(Debug, PartialEq, Eq)]
struct NetworkPeer<'a> {
    network: &'a str,
    address: IpAddr,
    /// One of its ready tasks. The host's own address is behind its input firewall, unlike those of containers.
    task: Option<IpAddr>,
    is_encrypted: bool,
}

/// Pure. The overlay addresses of each other host that shares a network with this one.
fn places<'a>(networks: &'a HostNetworks, others: &BTreeMap<NodeId, SocketAddr>) -> BTreeMap<NodeId, NetworkPeer<'a>> {
    let mut places = BTreeMap::new();
    for (network, document) in networks.assigned.keys().filter_map(|name| Some((name, networks.whole(name)?.1))) {
        for (node, host) in document.hosts.iter().filter(|(node, _)| others.contains_key(node)) {
            if let Some(address) = host.addresses.first() {
                let serves = |task: &&NetworkEndpoint| task.node == *node && task.state == EndpointState::Serving;
                let task = || document.endpoints.values().find(serves)?.addresses.first().copied();
                // More can block an encrypted network than a plain one.
                let rank = |peer: &NetworkPeer<'_>| (peer.task.is_some(), peer.is_encrypted);
                let peer =
                    NetworkPeer { network, address: *address, task: task(), is_encrypted: !host.keys.is_empty() };
                if places.get(node).is_none_or(|known| rank(known) < rank(&peer)) {
                    places.insert(*node, peer);
                }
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
        let targets = [place.address].into_iter().chain(place.task);
        let probes = targets.map(|address| Box::pin(reach(SocketAddr::new(address, daemon.port()))));
        Some(async move { (place, daemon, select_ok(probes).await.map(drop)) })
    }));
    let tried = tried.await;
    if tried.is_empty() {
        return Vec::new();
    }
    let failures: Vec<Finding> = tried
        .iter()
        .filter_map(|(place, daemon, outcome)| {
            let error = outcome.as_ref().err()?;
            let NetworkPeer { network, address, task, is_encrypted } = place;
            let hint = match (task, is_encrypted) {
                (None, _) => "allow direct traffic between the hosts on the overlay UDP port, without NAT. If that is open, the host's \
                     input firewall may drop only this probe: it has no task to respond instead",
                (_, false) => "allow direct traffic between the hosts on the overlay UDP port, without NAT",
                (_, true) => "allow the UDP ports of WireGuard between the hosts, and the input from its interfaces, as with \
                     `nft add rule inet filter input iifname '\"stackw*\"' accept`",
            };
            Some(Finding::of(
                "containers",
                Verdict::Failure,
                format!(
                    "the host at {daemon} does not respond at {address} on network `{network}` ({error}): \
                     containers on the two hosts cannot reach each other"
                ),
                hint,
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

/// The probes between hosts do not pass the forward hook, unlike published ports and the outgoing traffic of containers. Blocks.
pub(crate) fn check_firewall() -> Option<Finding> {
    let chain = Firewalls::open().ok()?.blocking_chain().ok()??;
    let text = format!("the nftables chain `{chain}` drops the traffic of containers, also that of published ports");
    let hint =
        format!("run `nft add rule {chain} iifname '\"stack*\"' accept`, the same with `oifname`, and save both rules");
    Some(Finding::of("firewall", Verdict::Failure, text, hint))
}
