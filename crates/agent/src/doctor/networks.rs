//! Checks that other hosts respond on overlay networks, using the same addresses, VXLAN devices and rules as
//! containers. A host behind NAT can respond on all other ports and still fail here.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::{join_all, select_ok};
use stack_api::examination::{Finding, Verdict};
use stack_model::NodeId;
use stack_network::Firewalls;
use stack_network::overlay::echo::Fault;
use tokio::net::TcpStream;

use crate::network::paths::{Path, Peer, paths, probe};
use crate::reconcile::networks::HostNetworks;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Probes every path once. `others` has the addresses of the daemons.
pub(crate) async fn examine(
    networks: &HostNetworks,
    own: NodeId,
    others: &BTreeMap<NodeId, SocketAddr>,
) -> Vec<Finding> {
    let mut paths = paths(networks, own);
    paths.retain(|key, _| others.contains_key(&key.peer.node));
    let results = probe(paths.values()).await.unwrap_or_else(|_| vec![Err(Fault::NoResponse); paths.len()]);
    let (mut responding, mut failed) = (BTreeSet::new(), BTreeMap::<Peer, (&Path, Fault)>::new());
    for ((key, path), result) in paths.iter().zip(results) {
        responding.extend((result != Err(Fault::NoResponse)).then_some(key.peer.node));
        if let Err(fault) = result
            && failed.get(&key.peer).is_none_or(|(known, _)| known.container.is_none())
        {
            failed.insert(key.peer, (path, fault));
        }
    }
    let confirmed = failed.into_iter().map(async |(peer, (path, fault))| {
        let daemon = *others.get(&peer.node)?;
        let is_older = !responding.contains(&peer.node) && responds_to_tcp(path, daemon.port()).await;
        (!is_older).then(|| failure(daemon, peer, path, fault))
    });
    let failures: Vec<Finding> = join_all(confirmed.collect::<Vec<_>>()).await.into_iter().flatten().collect();
    let hosts: BTreeSet<NodeId> = paths.keys().map(|key| key.peer.node).collect();
    if failures.is_empty() && !hosts.is_empty() {
        let noun = if hosts.len() == 1 { "host responds" } else { "hosts respond" };
        return vec![Finding::fine("containers", format!("{} other {noun} on the container networks", hosts.len()))];
    }
    failures
}

/// For hosts of 0.3. An input firewall is likely to admit the daemon's port, and does not apply to containers.
async fn responds_to_tcp(path: &Path, port: u16) -> bool {
    let connect = async |address| match TcpStream::connect((address, port)).await {
        Err(error) if error.kind() != ErrorKind::ConnectionRefused => Err(error),
        _ => Ok(()),
    };
    let attempts: Vec<_> =
        [path.host].into_iter().chain(path.container).map(|address| Box::pin(connect(address))).collect();
    matches!(tokio::time::timeout(CONNECT_TIMEOUT, select_ok(attempts)).await, Ok(Ok(_)))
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
            match (path.container.is_none(), peer.is_encrypted) {
                (true, false) => {
                    "allow direct traffic between the hosts on the overlay UDP port, without NAT. If that is open and the host \
                     runs 0.3, its input firewall may drop only this probe"
                }
                (false, false) => {
                    "allow direct traffic between the hosts on the overlay UDP port. Only encrypted networks pass NAT: run `stack cluster encrypt-networks`"
                }
                (_, true) => {
                    "allow the UDP ports of WireGuard between the hosts, and the input and output of its interfaces, as with \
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
    let hint = format!(
        "run `nft insert rule {chain} iifname '\"stack*\"' accept`, the same with `oifname`, and save both rules"
    );
    Some(Finding::of("firewall", Verdict::Failure, text, hint))
}
