//! Pure. The kernel's state for overlay networks, desired or observed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;

use super::names;
use super::request::{OverlayConfig, OverlayEndpoint, OverlayNetwork, Overlays, link_address};

/// A MAC address.
pub type LinkAddress = [u8; 6];

/// The kernel's links for overlay networks. For nftables rules, see `rules`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KernelState {
    /// Bridges, by name.
    pub bridges: BTreeMap<String, Bridge>,
    /// VXLAN devices, by name.
    pub tunnels: BTreeMap<String, Tunnel>,
    /// The containers' host-side veths, by name.
    pub ports: BTreeMap<String, Port>,
}

/// The bridge of a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bridge {
    /// In bytes.
    pub mtu: u32,
    pub mac: LinkAddress,
    pub up: bool,
    /// The containers' gateways.
    pub addresses: BTreeSet<IpNet>,
}

/// A network's VXLAN device, a port of its bridge.
///
/// It has no learning and no default destination, so frames that match nothing in `forwarding` are dropped rather than
/// flooded. It proxies ARP and NDP for its neighbours, so those requests never leave the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tunnel {
    pub vni: u32,
    /// The source address of outgoing packets.
    pub local: IpAddr,
    /// The UDP port.
    pub port: u16,
    /// In bytes.
    pub mtu: u32,
    /// Whether MAC learning is enabled.
    pub learning: bool,
    /// Whether it proxies ARP and NDP for its neighbours.
    pub proxy: bool,
    pub up: bool,
    /// The bridge that it is attached to.
    pub bridge: Option<String>,
    pub flags: PortFlags,
    /// The FDB: maps each MAC address to its host.
    pub forwarding: BTreeMap<LinkAddress, IpAddr>,
    /// The neighbour table, used for proxy replies.
    pub neighbours: BTreeMap<IpAddr, LinkAddress>,
}

/// A container's host-side veth, a port of a bridge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Port {
    /// In bytes.
    pub mtu: u32,
    pub up: bool,
    /// The bridge that it is attached to.
    pub bridge: Option<String>,
    pub flags: PortFlags,
    /// The MAC addresses in the bridge's FDB for this port.
    pub forwarding: BTreeSet<LinkAddress>,
}

/// Bridge port flags.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PortFlags {
    /// Whether source addresses of incoming frames are learned.
    pub learning: bool,
    /// Whether frames for unknown addresses are flooded to this port.
    pub unicast_flood: bool,
    /// Whether a frame may leave through the port it came from.
    pub hairpin: bool,
}

impl PortFlags {
    /// The flags for a VXLAN device, which receives all frames that match no local port, and forwards or drops them.
    pub const TUNNEL: Self = Self { learning: false, unicast_flood: true, hairpin: false };
    /// The flags for a container, which only receives its own frames and cannot take over another container's MAC
    /// address. With bridge-nf-call-iptables, it needs hairpin mode to reach its own published port.
    pub const CONTAINER: Self = Self { learning: false, unicast_flood: false, hairpin: true };
}

/// The MAC address of a network's bridge on this host.
#[must_use]
pub fn bridge_address(network: &OverlayNetwork) -> LinkAddress {
    link_address(network.addresses.iter().map(IpNet::addr))
}

/// The name of a container's host-side veth.
#[must_use]
pub fn port_name(config: &OverlayConfig, network: &OverlayNetwork, endpoint: &OverlayEndpoint) -> String {
    names::port(&config.prefix, network.vni, endpoint.addresses.iter().map(IpNet::addr))
}

/// The desired kernel state for these networks and local endpoints. `own` maps the host's advertised addresses to its
/// local ones where they differ.
#[must_use]
pub fn kernel_state<'a>(
    config: &OverlayConfig,
    overlays: &Overlays,
    own: &BTreeMap<IpAddr, IpAddr>,
    endpoints: impl IntoIterator<Item = &'a OverlayEndpoint>,
) -> KernelState {
    let mut state = KernelState::default();
    for network in overlays.networks.values() {
        let bridge = names::bridge(&config.prefix, network.vni);
        let tunnel = Tunnel {
            vni: network.vni,
            local: own.get(&network.underlay).copied().unwrap_or(network.underlay),
            port: if network.encrypted { config.encrypted_port() } else { config.port },
            mtu: network.mtu,
            learning: false,
            proxy: true,
            up: true,
            bridge: Some(bridge.clone()),
            flags: PortFlags::TUNNEL,
            forwarding: network.neighbours.iter().map(|neighbour| (neighbour.mac, neighbour.host)).collect(),
            neighbours: network.neighbours.iter().map(|neighbour| (neighbour.address, neighbour.mac)).collect(),
        };
        state.tunnels.insert(names::tunnel(&config.prefix, network.vni), tunnel);
        let made = Bridge {
            mtu: network.mtu,
            mac: bridge_address(network),
            up: true,
            addresses: network.addresses.iter().copied().collect(),
        };
        state.bridges.insert(bridge, made);
    }
    for endpoint in endpoints {
        let Some(network) = overlays.networks.get(&endpoint.network) else { continue };
        let port = Port {
            mtu: network.mtu,
            up: true,
            bridge: Some(names::bridge(&config.prefix, network.vni)),
            flags: PortFlags::CONTAINER,
            forwarding: BTreeSet::from([endpoint.mac]),
        };
        state.ports.insert(port_name(config, network, endpoint), port);
    }
    state
}
