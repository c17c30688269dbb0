//! Checks that other hosts respond on overlay networks, using the same addresses, VXLAN devices and rules as
//! containers. A host behind NAT can respond on all other ports and still fail here.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use futures::future::join_all;
use stack_api::examination::{Finding, Verdict};
use stack_model::NodeId;
use stack_network::Firewalls;

use crate::network::paths::{Fault, Path, Peer, paths, probe};
use crate::reconcile::networks::HostNetworks;

/// Probes one network of each peer, if possible one with containers there. `others` has the addresses of the daemons, whose port an input firewall is likely to admit.
pub(crate) async fn examine(
    networks: &HostNetworks,
    own: NodeId,
    others: &BTreeMap<NodeId, SocketAddr>,
) -> Vec<Finding> {
    let mut all: Vec<_> = paths(networks, own).into_iter().collect();
    all.sort_by_key(|(_, path)| !path.containers.is_empty());
    let paths: BTreeMap<Peer, Path> = all.into_iter().map(|(key, path)| (key.peer, path)).collect();
    let probes = paths.iter().filter_map(|(peer, path)| {
        let daemon = *others.get(&peer.node)?;
        Some(async move { probe(path, daemon.port()).await.err().map(|fault| failure(daemon, *peer, path, fault)) })
    });
    let failures: Vec<Finding> = join_all(probes).await.into_iter().flatten().collect();
    let hosts: BTreeSet<NodeId> = paths.keys().map(|peer| peer.node).filter(|node| others.contains_key(node)).collect();
    if failures.is_empty() && !hosts.is_empty() {
        let noun = if hosts.len() == 1 { "host responds" } else { "hosts respond" };
        return vec![Finding::fine("containers", format!("{} other {noun} on the container networks", hosts.len()))];
    }
    failures
}

fn failure(daemon: SocketAddr, peer: Peer, path: &Path, fault: Fault) -> Finding {
    let place = format!("at {} on network `{}`", path.host, path.network);
    let (symptom, hint) = match fault {
        Fault::LargePacketsLost => (
            format!("responds only to small packets {place}: large transfers between containers on the two hosts hang"),
            "lower the MTU of the network with `driver_opts: {com.docker.network.driver.mtu: …}`, or that of the hosts' interfaces",
        ),
        Fault::NoResponse => (
            format!("does not respond {place}: containers on the two hosts cannot reach each other"),
            match (path.containers.is_empty(), peer.is_encrypted) {
                (true, _) => {
                    "allow direct traffic between the hosts on the overlay UDP port, without NAT. If that is open, the host's \
                     input firewall may drop only this probe: it has no task to respond instead"
                }
                (_, false) => "allow direct traffic between the hosts on the overlay UDP port, without NAT",
                (_, true) => {
                    "allow the UDP ports of WireGuard between the hosts, and the input from its interfaces, as with \
                     `nft add rule inet filter input iifname '\"stackw*\"' accept`"
                }
            },
        ),
    };
    Finding::of("containers", Verdict::Failure, format!("the host at {daemon} {symptom}"), hint)
}

/// The probes between hosts do not pass the forward hook, unlike published ports and the outgoing traffic of containers. Blocks.
pub(crate) fn check_firewall() -> Option<Finding> {
    let chain = Firewalls::open().ok()?.blocking_chain().ok()??;
    let text = format!("the nftables chain `{chain}` drops the traffic of containers, also that of published ports");
    let hint =
        format!("run `nft add rule {chain} iifname '\"stack*\"' accept`, the same with `oifname`, and save both rules");
    Some(Finding::of("firewall", Verdict::Failure, text, hint))
}
