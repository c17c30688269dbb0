//! Pure. A host's desired overlay networks: one complete value, replaced on each change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv6Net};
use serde::{Deserialize, Serialize};

use crate::encryption::{PREFIX, PREFIX_LENGTH};
use stack_oci::Protocol;

/// The default UDP port for overlay traffic between hosts. It avoids VXLAN's registered 4789 and Linux's default 8472:
/// Docker Swarm or Kubernetes may use those on the same host, and users of one port share the VNI space.
pub const DEFAULT_PORT: u16 = 4792;

/// Bytes of the underlay MTU used by VXLAN and its outer headers, over IPv4.
pub const OVERHEAD_IPV4: u32 = 50;
/// The same overhead over IPv6.
pub const OVERHEAD_IPV6: u32 = 70;

/// The prefix of the hosts' tunnel addresses.
pub const TUNNELS: Ipv6Net = Ipv6Net::new_assert(PREFIX, PREFIX_LENGTH);

/// A host's overlay network configuration. The port must be the same on all hosts of a cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OverlayConfig {
    /// Prefix of link names: 1 to 5 lower-case letters and digits.
    pub prefix: String,
    /// The name of the `inet` nftables tables on the host and in containers. No other program may write to them.
    pub table: String,
    /// The UDP port between hosts.
    pub port: u16,
}

impl Default for OverlayConfig {
    fn default() -> Self {
        Self { prefix: "stack".to_owned(), table: "stack-overlay".to_owned(), port: DEFAULT_PORT }
    }
}

/// An invalid overlay configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OverlayConfigError {
    /// Not usable in link names.
    #[error("overlay prefix `{prefix}`: expected 1 to 5 lower-case letters and digits, a letter first")]
    Prefix { prefix: String },
    #[error("nftables table `{table}`: expected 1 to 32 lower-case letters, digits, `-` and `_`, a letter first")]
    Table { table: String },
    /// The port is 0, or leaves no room for the next port.
    #[error("the overlay network port must be from 1 to 65534, and the same on every host")]
    Port,
}

impl OverlayConfig {
    /// Validates the configuration and reports the first invalid field.
    pub fn check(&self) -> Result<(), OverlayConfigError> {
        let starts_with_letter = |text: &str| text.starts_with(|first: char| first.is_ascii_lowercase());
        let plain = |character: char| character.is_ascii_lowercase() || character.is_ascii_digit();
        if self.prefix.len() > 5 || !starts_with_letter(&self.prefix) || !self.prefix.chars().all(plain) {
            return Err(OverlayConfigError::Prefix { prefix: self.prefix.clone() });
        }
        let in_table = |character: char| plain(character) || matches!(character, '-' | '_');
        if self.table.len() > 32 || !starts_with_letter(&self.table) || !self.table.chars().all(in_table) {
            return Err(OverlayConfigError::Table { table: self.table.clone() });
        }
        if self.port == 0 || self.port == u16::MAX {
            return Err(OverlayConfigError::Port);
        }
        Ok(())
    }

    /// The VXLAN port of encrypted networks, reachable only through tunnels. If it were shared with the other networks,
    /// any machine that can reach a host could inject packets into its encrypted networks.
    #[must_use]
    pub const fn encrypted_port(&self) -> u16 {
        self.port.saturating_add(1)
    }
}

/// All overlay networks of this host, replaced as a whole on each change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Overlays {
    /// By name.
    pub networks: BTreeMap<String, OverlayNetwork>,
}

/// This host's view of one overlay network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OverlayNetwork {
    /// Unique in the cluster.
    pub name: String,
    /// The VXLAN network identifier: 24 bits, not 0, unique in the cluster.
    pub vni: u32,
    /// The MTU of the bridge and the containers' interfaces, in bytes: at most the underlay MTU minus [`OVERHEAD_IPV4`]
    /// or [`OVERHEAD_IPV6`].
    pub mtu: u32,
    /// No external connectivity and no published ports.
    pub internal: bool,
    /// Traffic between hosts only uses tunnels: `underlay` is `::`, and the other hosts have tunnel addresses.
    #[serde(default)]
    pub encrypted: bool,
    /// The address at which other hosts reach this one. Behind NAT, no local interface has it.
    pub underlay: IpAddr,
    /// The bridge's addresses with prefix lengths, at most one per family. They are the local containers' gateways and
    /// differ on every host.
    pub addresses: Vec<IpNet>,
    /// All IPv4 subnets, if the network has more than one. They share one link, and need no gateway between them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subnets: Vec<IpNet>,
    /// All of the network's addresses on other hosts, those of both tasks and bridges.
    pub neighbours: Vec<Neighbour>,
    /// Load-balanced inside each local container's network namespace.
    pub services: Vec<VirtualService>,
    /// Ports that every host publishes through this network.
    #[serde(default)]
    pub ingress: Vec<Ingress>,
}

/// An address on another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Neighbour {
    /// The overlay address.
    pub address: IpAddr,
    /// The interface's MAC address; see [`link_address`].
    pub mac: [u8; 6],
    /// That host's underlay address.
    pub host: IpAddr,
}

/// A service with VIPs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VirtualService {
    /// The service's VIPs on the network. Each maps only to backends of the same address family.
    pub addresses: Vec<IpAddr>,
    /// The tasks that may receive new connections. If empty, connections are refused immediately.
    pub backends: Vec<IpAddr>,
    /// Pins each client address to one backend for as long as that backend exists.
    #[serde(default)]
    pub sticky: bool,
}

/// A port published on every host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ingress {
    pub protocol: Protocol,
    /// The host address it is published on. `None`: all addresses.
    #[serde(default)]
    pub host_ip: Option<IpAddr>,
    /// The port on the host.
    pub port: u16,
    /// The port on the tasks.
    pub target: u16,
    /// Local tasks that may receive new connections. If there are any, they get all connections and see the client's
    /// address.
    pub local: Vec<IpAddr>,
    /// Remote tasks that may receive new connections. They see this host's overlay address as the source.
    pub remote: Vec<IpAddr>,
    /// As in [`VirtualService::sticky`].
    #[serde(default)]
    pub sticky: bool,
    /// Connections are relayed through this process and start with a PROXY protocol v2 header, so that remote tasks
    /// also learn the client's address. TCP only.
    #[serde(default)]
    pub proxy_protocol: bool,
}

/// A container's interface on an overlay network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OverlayEndpoint {
    pub network: String,
    /// The name inside the container, such as `eth0`.
    pub interface: String,
    /// The addresses with their prefix lengths, at most one per family.
    pub addresses: Vec<IpNet>,
    /// See [`link_address`].
    pub mac: [u8; 6],
    /// The default gateways, at most one per family: this host's addresses on the network. Empty for an internal
    /// network, or if another interface has the default routes.
    #[serde(default)]
    pub gateways: Vec<IpAddr>,
}

impl OverlayEndpoint {
    /// The addresses without prefix lengths.
    pub fn own_addresses(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.addresses.iter().map(IpNet::addr)
    }
}

/// An invalid overlay network description.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("overlay network `{network}`: {reason}")]
pub struct OverlayError {
    pub network: String,
    pub reason: OverlayErrorReason,
}

/// Why a network description is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OverlayErrorReason {
    /// The map key differs from the network's name.
    #[error("it is stored under the name `{key}`")]
    Name { key: String },
    #[error("its VNI {vni} is outside the range 1 to 16777215")]
    Identifier { vni: u32 },
    #[error("its VNI {vni} is already used by `{other}`")]
    IdentifierTwice { vni: u32, other: String },
    #[error("invalid MTU of {mtu} bytes: expected {least} to 65535")]
    Mtu {
        /// In bytes.
        mtu: u32,
        /// The minimum for the network's address families.
        least: u32,
    },
    #[error("this host needs one address on it, or one per family, but has {count}")]
    Addresses { count: usize },
    #[error("the address {address} is outside its subnets")]
    Foreign { address: IpAddr },
    #[error("the address {address} is assigned twice")]
    Twice { address: IpAddr },
    #[error("the address {address} has a multicast MAC address")]
    Group { address: IpAddr },
    #[error("the MAC address of {address} is on two hosts")]
    LinkAddressTwice {
        /// One of the interface's IP addresses.
        address: IpAddr,
    },
    #[error("{host} is unreachable from {underlay}: underlay addresses must be of the same family")]
    Underlay { host: IpAddr, underlay: IpAddr },
    #[error("{host} is not a tunnel address: traffic to it would not be encrypted")]
    Unprotected { host: IpAddr },
    #[error("port {port}/{protocol} cannot be published: the network is internal")]
    IngressOfInternal { port: u16, protocol: Protocol },
    #[error("port {port}/{protocol} cannot use the PROXY protocol, which requires TCP")]
    ProxyProtocol { port: u16, protocol: Protocol },
    #[error("port {port}/{protocol} is published twice")]
    IngressTwice { port: u16, protocol: Protocol },
}

impl Overlays {
    /// Validates the networks and reports the first invalid one.
    pub fn check(&self) -> Result<(), OverlayError> {
        let mut identifiers: BTreeMap<u32, &str> = BTreeMap::new();
        let mut published = BTreeSet::new();
        for (key, network) in &self.networks {
            let fail = |reason| OverlayError { network: network.name.clone(), reason };
            if *key != network.name {
                return Err(fail(OverlayErrorReason::Name { key: key.clone() }));
            }
            network.check().map_err(fail)?;
            if let Some(other) = identifiers.insert(network.vni, key) {
                let other = other.to_owned();
                return Err(fail(OverlayErrorReason::IdentifierTwice { vni: network.vni, other }));
            }
            for &Ingress { port, protocol, host_ip, .. } in &network.ingress {
                if !published.insert((protocol, port, host_ip)) {
                    return Err(fail(OverlayErrorReason::IngressTwice { port, protocol }));
                }
            }
        }
        Ok(())
    }
}

impl OverlayNetwork {
    fn check(&self) -> Result<(), OverlayErrorReason> {
        if !(1..1 << 24).contains(&self.vni) {
            return Err(OverlayErrorReason::Identifier { vni: self.vni });
        }
        let families: BTreeSet<bool> = self.addresses.iter().map(|address| address.addr().is_ipv4()).collect();
        if families.is_empty() || families.len() != self.addresses.len() {
            return Err(OverlayErrorReason::Addresses { count: self.addresses.len() });
        }
        // The minimum link MTUs from RFC 8200 and RFC 791.
        let min = if families.contains(&false) { 1280 } else { 576 };
        if !(min..=65535).contains(&self.mtu) {
            return Err(OverlayErrorReason::Mtu { mtu: self.mtu, least: min });
        }
        let member = |address: IpAddr| match self.subnet_of(address) {
            Some(_) => Ok(()),
            None => Err(OverlayErrorReason::Foreign { address }),
        };
        let mut places: BTreeSet<IpAddr> = self.addresses.iter().map(IpNet::addr).collect();
        let mut hosts: BTreeMap<[u8; 6], IpAddr> = BTreeMap::new();
        for &Neighbour { address, mac, host } in &self.neighbours {
            member(address)?;
            if !places.insert(address) {
                return Err(OverlayErrorReason::Twice { address });
            }
            if mac[0] & 1 == 1 || mac == [0; 6] {
                return Err(OverlayErrorReason::Group { address });
            }
            if self.encrypted && !is_tunnel_address(host) {
                return Err(OverlayErrorReason::Unprotected { host });
            }
            if host.is_ipv4() != self.underlay.is_ipv4() {
                return Err(OverlayErrorReason::Underlay { host, underlay: self.underlay });
            }
            if hosts.insert(mac, host).is_some_and(|other| other != host) {
                return Err(OverlayErrorReason::LinkAddressTwice { address });
            }
        }
        for service in &self.services {
            for &address in &service.addresses {
                member(address)?;
                if !places.insert(address) {
                    return Err(OverlayErrorReason::Twice { address });
                }
            }
            service.backends.iter().try_for_each(|&address| member(address))?;
        }
        for &Ingress { port, protocol, ref local, ref remote, proxy_protocol, .. } in &self.ingress {
            if proxy_protocol && protocol != Protocol::Tcp {
                return Err(OverlayErrorReason::ProxyProtocol { port, protocol });
            }
            if self.internal {
                return Err(OverlayErrorReason::IngressOfInternal { port, protocol });
            }
            local.iter().chain(remote).try_for_each(|&address| member(address))?;
        }
        Ok(())
    }

    /// The subnet that contains this address.
    #[must_use]
    pub fn subnet_of(&self, address: IpAddr) -> Option<IpNet> {
        self.all_subnets().find(|subnet| subnet.contains(&address))
    }

    pub(super) fn all_subnets(&self) -> impl Iterator<Item = IpNet> {
        let own = self.addresses.iter().map(IpNet::trunc).filter(|subnet| !self.subnets.contains(subnet));
        self.subnets.iter().copied().chain(own)
    }

    /// The subnets for which an interface with these addresses needs a route.
    pub(super) fn subnets_without(&self, addresses: &[IpNet]) -> Vec<IpNet> {
        self.subnets.iter().copied().filter(|subnet| !addresses.iter().any(|own| own.trunc() == *subnet)).collect()
    }

    /// Whether the network has IPv6 addresses.
    #[must_use]
    pub fn has_ipv6(&self) -> bool {
        self.addresses.iter().any(|address| address.addr().is_ipv6())
    }
}

/// Whether this is a host's tunnel address.
fn is_tunnel_address(address: IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if TUNNELS.contains(&address))
}

/// Derives an interface's MAC address from its first IPv4 address or, without one, its first IPv6 address. All hosts
/// use this mapping for proxy ARP and NDP, so it never goes stale: an address keeps its MAC address when it moves to
/// another host.
#[must_use]
pub fn link_address(addresses: impl IntoIterator<Item = IpAddr>) -> [u8; 6] {
    let mut ipv6: Option<Ipv6Addr> = None;
    for address in addresses {
        match address {
            IpAddr::V4(address) => return of_ipv4(address),
            IpAddr::V6(address) => ipv6 = ipv6.or(Some(address)),
        }
    }
    // Locally administered. The prefix 02:42 with the last four bytes would collide with those derived from IPv4.
    let [.., a, b, c, d, e] = ipv6.unwrap_or(Ipv6Addr::UNSPECIFIED).octets();
    [0x06, a, b, c, d, e]
}

fn of_ipv4(address: Ipv4Addr) -> [u8; 6] {
    let [a, b, c, d] = address.octets();
    [0x02, 0x42, a, b, c, d]
}
