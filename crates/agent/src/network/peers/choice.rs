//! Pure. How this host sends to the other hosts of its encrypted networks.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use stack_model::{NetworkHost, NodeId};

use crate::reconcile::networks::HostNetworks;

/// Where the packets for a peer go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    /// To its address on a private network that both hosts share.
    Private(IpAddr),
    /// To its advertised address.
    Direct(IpAddr),
    /// To wherever its own come from.
    Inbound,
    /// Through the connection between the daemons.
    Relayed(Reason),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    BothBehindNat,
    /// This host has found that UDP does not pass.
    Blocked,
    /// The peer has.
    Requested,
}

/// The hosts of the encrypted networks, this one included.
pub(super) fn hosts(networks: &HostNetworks) -> BTreeMap<NodeId, NetworkHost> {
    let documents = networks.assigned.keys().filter_map(|name| networks.whole(name));
    let mut hosts: BTreeMap<NodeId, NetworkHost> = BTreeMap::new();
    for (node, host) in documents.filter(|(assigned, _)| assigned.encrypted).flat_map(|(_, document)| &document.hosts) {
        let known = hosts.entry(*node).or_insert_with(|| host.clone());
        // A network with a host of an earlier release says nothing of NAT.
        if host.behind_nat || !host.private_addresses.is_empty() {
            (known.behind_nat, known.private_addresses) = (host.behind_nat, host.private_addresses.clone());
        }
        let more: Vec<_> = host.keys.iter().filter(|key| !known.keys.contains(key)).cloned().collect();
        known.keys.extend(more);
    }
    hosts
}

/// `private` is an address at which the peer has proved its identity. `relay` is what the tests of the two hosts demand.
pub(super) const fn choose(
    is_behind_nat: bool,
    peer: &NetworkHost,
    private: Option<IpAddr>,
    relay: Option<Reason>,
) -> Transport {
    match (private, relay, peer.behind_nat, is_behind_nat) {
        (_, Some(reason @ Reason::Requested), ..) | (None, Some(reason), ..) => Transport::Relayed(reason),
        (Some(address), ..) => Transport::Private(address),
        (None, None, false, _) => Transport::Direct(peer.underlay),
        (None, None, true, false) => Transport::Inbound,
        (None, None, true, true) => Transport::Relayed(Reason::BothBehindNat),
    }
}

/// The private addresses of a peer that are worth a try. Providers take packets for private addresses on the default route for a scan.
pub(super) fn candidates<'a>(peer: &'a NetworkHost, routes: &'a [IpNet]) -> impl Iterator<Item = SocketAddr> + 'a {
    let is_routed = |address: IpAddr| routes.iter().any(|route| route.contains(&address));
    let is_near_already =
        !peer.behind_nat && peer.private_addresses.iter().any(|address| address.ip() == peer.underlay);
    peer.private_addresses.iter().copied().filter(move |address| !is_near_already && is_routed(address.ip()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(underlay: &str, behind_nat: bool, private: &[&str]) -> NetworkHost {
        NetworkHost {
            underlay: underlay.parse().unwrap(),
            addresses: Vec::new(),
            mtu: None,
            keys: Vec::new(),
            behind_nat,
            private_addresses: private.iter().map(|address| SocketAddr::new(address.parse().unwrap(), 4600)).collect(),
        }
    }

    #[test]
    fn a_relay_is_the_last_choice_unless_the_peer_needs_it() {
        let (public, home) = (host("203.0.113.1", false, &[]), host("192.168.1.2", true, &[]));
        assert_eq!(choose(true, &public, None, None), Transport::Direct(public.underlay));
        assert_eq!(choose(false, &home, None, None), Transport::Inbound);
        assert_eq!(choose(true, &home, None, None), Transport::Relayed(Reason::BothBehindNat));
        assert_eq!(choose(true, &home, Some(home.underlay), None), Transport::Private(home.underlay));
        let (private, [blocked, requested]) = (Some(home.underlay), [Reason::Blocked, Reason::Requested]);
        assert_eq!(choose(false, &public, None, Some(blocked)), Transport::Relayed(blocked));
        assert_eq!(choose(false, &public, private, Some(blocked)), Transport::Private(home.underlay));
        assert_eq!(choose(false, &public, private, Some(requested)), Transport::Relayed(requested));
    }

    #[test]
    fn candidates_have_a_route_and_never_replace_an_advertised_private_address() {
        let routes = ["10.0.0.0/16".parse().unwrap()];
        let tried = |peer| candidates(&peer, &routes).map(|address| address.ip().to_string()).collect::<Vec<_>>();
        assert_eq!(tried(host("203.0.113.1", false, &["172.16.0.2", "10.0.0.2"])), ["10.0.0.2"]);
        assert_eq!(tried(host("10.0.0.2", true, &["10.0.0.2"])), ["10.0.0.2"]);
        assert!(tried(host("172.16.0.2", false, &["172.16.0.2", "10.0.0.2"])).is_empty());
    }
}
