//! All netlink calls for tunnels.
//!
//! Every function operates on the given network namespace, regardless of the calling thread's.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::{IpAddr, Ipv6Addr};

use ipnet::{IpNet, Ipv6Net};
use stack_netlink::wireguard::{Device, DeviceChange, PeerChange, Wireguard};
use stack_netlink::{LinkChange, LinkKind, NewLink, Route, RouteKind, Rtnetlink};
use stack_tunnel::protocol::{Peer, PeerState, Settings};
use stack_tunnel::{PREFIX, PREFIX_LENGTH, PublicKey};

use crate::kernel::settings::prepare_interface;
use crate::kernel::{KernelError, refused};

/// Metric of the fallback route that makes tunnel addresses unreachable, so that they never use the default route.
const FALLBACK_METRIC: u32 = u32::MAX - 1;

/// An existing link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    index: u32,
    /// True for in-kernel WireGuard, false for a TUN device served by a process.
    pub is_kernels: bool,
    mtu: u32,
    up: bool,
    addresses: BTreeSet<IpAddr>,
}

fn open(host: &File) -> Result<Rtnetlink, KernelError> {
    Rtnetlink::open_in(host).map_err(refused(|| "open a netlink socket in the host's network namespace".to_owned()))
}

fn wireguard(host: &File) -> Result<Wireguard, KernelError> {
    let what = || "open a WireGuard netlink socket in the host's network namespace".to_owned();
    Wireguard::open_in(host).map_err(refused(what))
}

/// Whether the kernel supports WireGuard. Loads the module if needed.
pub fn has_wireguard(host: &File) -> bool {
    wireguard(host).is_ok()
}

/// Looks up a link by name.
pub fn link(host: &File, name: &str) -> Result<Option<Link>, KernelError> {
    let ask = || refused(|| format!("look up the link {name}"));
    let connection = open(host)?;
    let Some(found) = connection.link(name).map_err(ask())? else { return Ok(None) };
    let addresses = connection.addresses().map_err(ask())?.into_iter();
    Ok(Some(Link {
        index: found.index,
        is_kernels: found.kind == "wireguard",
        mtu: found.mtu,
        up: found.is_up,
        addresses: addresses.filter(|(index, _)| *index == found.index).map(|(_, address)| address.addr()).collect(),
    }))
}

/// Creates an in-kernel WireGuard interface.
pub fn make(host: &File, name: &str) -> Result<(), KernelError> {
    let made = open(host)?.make_link(&NewLink::new(name, LinkKind::Wireguard));
    made.map_err(refused(|| format!("create the WireGuard interface {name}")))
}

/// Removes a link if it exists.
pub fn remove(host: &File, name: &str) -> Result<(), KernelError> {
    open(host)?.remove_link(name).map(drop).map_err(refused(|| format!("remove the link {name}")))
}

/// Sets an interface's MTU and sole address, and brings it up. Idempotent; returns whether anything changed.
pub fn prepare(host: &File, name: &str, link: &Link, mtu: u16, address: Ipv6Addr) -> Result<bool, KernelError> {
    let text = || format!("assign {name} the address {address} and bring it up");
    let what = || refused(text);
    let connection = open(host)?;
    let mut changed = false;
    if link.mtu != u32::from(mtu) {
        connection.change_link(link.index, &[LinkChange::Mtu(mtu.into())]).map_err(what())?;
        changed = true;
    }
    if !link.up || !link.addresses.contains(&IpAddr::V6(address)) {
        prepare_interface(host, name, true).map_err(refused(text))?;
        connection.change_link(link.index, &[LinkChange::NoOwnAddress]).map_err(what())?;
        connection.change_link(link.index, &[LinkChange::Up]).map_err(what())?;
        connection.ensure_address(link.index, Ipv6Net::from(address)).map_err(what())?;
        changed = true;
    }
    Ok(changed)
}

/// Configures an in-kernel interface and returns its state. `configured` holds the last configured peers.
pub fn set(
    host: &File,
    name: &str,
    settings: &Settings,
    configured: &BTreeMap<PublicKey, Peer>,
) -> Result<(Vec<PeerState>, bool), KernelError> {
    let what = || refused(|| format!("configure the WireGuard interface {name}"));
    let connection = wireguard(host)?;
    let device = connection.device(name).map_err(what())?;
    let is_own = device.public_key == Some(*settings.private_key.public().as_bytes());
    let new_port = device.port != settings.port;
    let present = device.peers.iter().map(|peer| (PublicKey::from_bytes(peer.public_key), peer.endpoint));
    let present: BTreeMap<PublicKey, _> = present.collect();
    let desired: BTreeSet<PublicKey> = settings.peers.iter().map(|peer| peer.public_key).collect();
    let gone: Vec<_> = present.keys().filter(|key| !desired.contains(key)).map(|key| *key.as_bytes()).collect();
    let change = |peer: &Peer| {
        let seen = present.get(&peer.public_key);
        let before = configured.get(&peer.public_key).filter(|_| seen.is_some());
        let endpoint = peer.new_endpoint(before, seen.copied().flatten());
        (endpoint.is_some() || before.is_none_or(|before| before.keepalive != peer.keepalive)).then(|| PeerChange {
            public_key: *peer.public_key.as_bytes(),
            endpoint,
            keepalive: peer.keepalive.unwrap_or(0),
            allowed: IpAddr::V6(peer.public_key.address()).into(),
        })
    };
    let new: Vec<_> = settings.peers.iter().filter_map(change).collect();
    let changed = !is_own || new_port || !gone.is_empty() || !new.is_empty();
    if !changed {
        return Ok((peers(&device), false));
    }
    let change = DeviceChange {
        private_key: (!is_own).then(|| *settings.private_key.as_bytes()),
        port: new_port.then_some(settings.port),
        gone,
        peers: new,
    };
    connection.change(name, &change).map_err(what())?;
    Ok((peers(&connection.device(name).map_err(what())?), true))
}

fn peers(device: &Device) -> Vec<PeerState> {
    let mut peers: Vec<PeerState> = device
        .peers
        .iter()
        .map(|peer| PeerState {
            public_key: PublicKey::from_bytes(peer.public_key),
            endpoint: peer.endpoint,
            handshake_seconds: peer.since_handshake.map(|since| since.as_secs()),
            received: peer.received,
            sent: peer.sent,
        })
        .collect();
    peers.sort_by_key(|peer| peer.public_key);
    peers
}

/// Routes tunnel addresses through this link with this source address. They are never routed elsewhere, even if the
/// link disappears. Returns whether anything changed.
pub fn route_through(host: &File, name: &str, from: Ipv6Addr) -> Result<bool, KernelError> {
    let what = || refused(|| format!("route tunnel addresses through {name}"));
    let connection = open(host)?;
    let index = connection.link(name).map_err(what())?.map(|link| link.index);
    let own = tunnel_routes(&connection).map_err(what())?;
    let leads =
        own.iter().any(|route| route.link == index && index.is_some() && route.source == Some(IpAddr::V6(from)));
    let mut changed = false;
    let all = Route::to(Ipv6Net::new_assert(PREFIX, PREFIX_LENGTH));
    if !own.iter().any(|route| route.kind == RouteKind::Unreachable) {
        connection.replace_route(&all.unreachable().metric(FALLBACK_METRIC)).map_err(what())?;
        changed = true;
    }
    if !leads {
        let index = connection.index_of(name).map_err(what())?;
        connection.replace_route(&all.through(index).metric(1).from(from)).map_err(what())?;
        changed = true;
    }
    Ok(changed)
}

/// The routes to tunnel addresses.
fn tunnel_routes(connection: &Rtnetlink) -> Result<Vec<Route>, stack_netlink::Error> {
    let mut routes = connection.main_routes()?;
    routes.retain(|route| route.to == IpNet::from(Ipv6Net::new_assert(PREFIX, PREFIX_LENGTH)));
    Ok(routes)
}

/// Removes the routes to tunnel addresses.
pub fn forget(host: &File) -> Result<(), KernelError> {
    let what = || refused(|| "remove the routes to tunnel addresses".to_owned());
    let connection = open(host)?;
    for route in tunnel_routes(&connection).map_err(what())? {
        connection.remove_route(&route).map_err(what())?;
    }
    Ok(())
}
