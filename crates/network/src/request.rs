//! Pure. Requests for networks, and their results.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};
use stack_oci::Protocol;

use super::addressing;
use super::driver::Driver;
use crate::overlay::OverlayEndpoint;

/// Maximum length of the link name prefix. With the eight hexadecimal digits of an address, it must fit IFNAMSIZ.
pub const MAX_PREFIX: usize = 7;

/// The kernel's limit: IFNAMSIZ minus the terminating NUL.
pub const MAX_LINK_NAME: usize = 15;

/// An engine's network configuration. Two engines in the same network namespace need different prefixes and tables.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NetworkConfig {
    /// Prefix of bridge and host-side veth names: at most 7 lower-case letters and digits.
    pub prefix: String,
    /// The name of the `inet` nftables table. No other program may write to it.
    pub table: String,
    /// The pools to allocate subnets from, in order. Subnets that overlap a host route are skipped.
    pub pools: Vec<Ipv4Net>,
    /// The prefix length of each network's subnet, from 8 to 29. If none is free, a subnet of half the size is used.
    pub subnet_length: u8,
    /// The MTU of bridges and links, in bytes. `None`: that of the link with the host's default route.
    pub mtu: Option<u32>,
}

impl Default for NetworkConfig {
    fn default() -> Self {
        let pool = |second| Ipv4Net::new_assert(Ipv4Addr::new(172, second, 0, 0), 16);
        Self {
            prefix: "stack".to_owned(),
            table: "stack".to_owned(),
            pools: [30, 29, 28, 27, 26, 25].map(pool).to_vec(),
            // Room for 1,021 containers; the kernel limits a bridge to 1,023 ports.
            subnet_length: 22,
            mtu: None,
        }
    }
}

/// An invalid network configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NetworkConfigError {
    /// Not usable in link names.
    #[error("network prefix `{prefix}`: expected 1 to {MAX_PREFIX} lower-case letters and digits, a letter first")]
    Prefix { prefix: String },
    #[error("nftables table `{table}`: expected 1 to 32 lower-case letters, digits, `-` and `_`, a letter first")]
    Table { table: String },
    #[error("no address pool is configured: add one, such as 172.30.0.0/16")]
    NoPool,
    #[error(
        "cannot allocate /{subnet_length} subnets from {pool}: expected a prefix length from 8 to 29, and no \
         shorter than the pool's"
    )]
    SubnetLength { subnet_length: u8, pool: Ipv4Net },
    /// The MTU is outside what IPv4 and Ethernet links allow.
    #[error("invalid MTU of {mtu} bytes: expected 576 to 65535")]
    Mtu {
        /// In bytes.
        mtu: u32,
    },
}

impl NetworkConfig {
    /// Validates the configuration and reports the first invalid field.
    pub fn check(&self) -> Result<(), NetworkConfigError> {
        let starts_with_letter = |text: &str| text.starts_with(|first: char| first.is_ascii_lowercase());
        let plain = |character: char| character.is_ascii_lowercase() || character.is_ascii_digit();
        if self.prefix.len() > MAX_PREFIX || !starts_with_letter(&self.prefix) || !self.prefix.chars().all(plain) {
            return Err(NetworkConfigError::Prefix { prefix: self.prefix.clone() });
        }
        let in_table = |character: char| plain(character) || matches!(character, '-' | '_');
        if self.table.len() > 32 || !starts_with_letter(&self.table) || !self.table.chars().all(in_table) {
            return Err(NetworkConfigError::Table { table: self.table.clone() });
        }
        if self.pools.is_empty() {
            return Err(NetworkConfigError::NoPool);
        }
        let [_, smaller] = self.subnet_lengths();
        for &pool in &self.pools {
            if !(8..=29).contains(&self.subnet_length) || smaller < pool.prefix_len() {
                return Err(NetworkConfigError::SubnetLength { subnet_length: self.subnet_length, pool });
            }
        }
        if let Some(mtu) = self.mtu.filter(|mtu| !(576..=65535).contains(mtu)) {
            return Err(NetworkConfigError::Mtu { mtu });
        }
        Ok(())
    }

    /// The prefix lengths to try, in order.
    #[must_use]
    pub fn subnet_lengths(&self) -> [u8; 2] {
        [self.subnet_length, self.subnet_length.saturating_add(1).min(29)]
    }
}

/// A container port that is published on the host.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PortBinding {
    /// The host address. In a request, `None` means all addresses of the container's families, plus 127.0.0.1. In a
    /// result, it means all IPv4 addresses.
    #[serde(default)]
    pub host_ip: Option<IpAddr>,
    /// In a request, 0 means any free port from 32768 to 60999. In a result, 0 means that the network is routed, so
    /// clients use the container's own address and port.
    pub host_port: u16,
    /// In a request, the end of a range that starts at `host_port`. The first free port is used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_port_last: Option<u16>,
    /// Never 0.
    pub container_port: u16,
    #[serde(default)]
    pub protocol: Protocol,
    /// Whether other containers may publish the same port. New connections are then balanced across them.
    #[serde(default)]
    pub shared: bool,
}

impl fmt::Display for PortBinding {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(address) = self.host_ip {
            match address {
                IpAddr::V4(address) => write!(formatter, "{address}:")?,
                IpAddr::V6(address) => write!(formatter, "[{address}]:")?,
            }
        }
        write!(formatter, "{}", self.host_port)?;
        if let Some(last) = self.host_port_last {
            write!(formatter, "-{last}")?;
        }
        write!(formatter, ":{}/{}", self.container_port, self.protocol)
    }
}

/// A request to attach a container to one network.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NetworkEndpoint {
    /// The network must exist, except for the default network, which is created on first use.
    pub name: String,
    /// Additional DNS names of the container on this network.
    #[serde(default)]
    pub aliases: Vec<String>,
    /// `None`: allocate one.
    #[serde(default)]
    pub address: Option<Ipv4Addr>,
    /// `None`: allocate one if the network has IPv6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address6: Option<Ipv6Addr>,
    /// `None`: derive it from the IP address.
    #[serde(default)]
    pub mac: Option<MacAddress>,
    /// The network with the highest priority gets the default route and serves the published ports. Ties are broken by
    /// name.
    #[serde(default)]
    pub priority: i64,
    /// The network is an overlay network, so the address is allocated by [`super::OverlayAccess`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub between_hosts: bool,
    /// Additional link-local addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub link_local: Vec<IpAddr>,
    /// Interface sysctls under `/proc/sys/net`, with `IFNAME` as a placeholder: `ipv4.conf.IFNAME.log_martians`.
    #[serde(default)]
    pub sysctls: Vec<(String, String)>,
    /// The interface name. `None`: the first free one of `eth0`, `eth1`, ….
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interface: Option<String>,
    /// Disables IPv6 on the interface even if the network has it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub without_ipv6: bool,
    /// Link aliases: pairs of another container's name and this container's alias for it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub links: Vec<(String, String)>,
    /// Driver options from the client. Stored, but without effect here.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub options: BTreeMap<String, String>,
}

impl NetworkEndpoint {
    /// Picks the interface name, avoiding those in `taken`.
    pub(super) fn interface_beside(&self, taken: &[&str]) -> String {
        let free = || (0_u32..).map(|number| format!("eth{number}")).find(|name| !taken.contains(&name.as_str()));
        self.interface.clone().or_else(free).unwrap_or_default()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct MacAddress(pub [u8; 6]);

/// A string that is not a valid MAC address.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid MAC address `{text}`: expected six colon-separated pairs of hexadecimal digits, such as \
     02:42:ac:11:00:02"
)]
pub struct MacAddressError {
    pub text: String,
}

impl FromStr for MacAddress {
    type Err = MacAddressError;

    fn from_str(text: &str) -> Result<Self, MacAddressError> {
        let reject = || MacAddressError { text: text.chars().take(80).collect() };
        let separator = if text.contains('-') { '-' } else { ':' };
        let pairs: Vec<&str> = text.split(separator).collect();
        let mut bytes = [0; 6];
        if pairs.len() != bytes.len() {
            return Err(reject());
        }
        for (byte, pair) in bytes.iter_mut().zip(pairs) {
            let plain = pair.len() == 2 && pair.bytes().all(|digit| digit.is_ascii_hexdigit());
            *byte = u8::from_str_radix(pair, 16).ok().filter(|_| plain).ok_or_else(reject)?;
        }
        // Reject multicast addresses.
        if bytes[0] & 1 == 1 { Err(reject()) } else { Ok(Self(bytes)) }
    }
}

impl TryFrom<String> for MacAddress {
    type Error = MacAddressError;

    fn try_from(text: String) -> Result<Self, MacAddressError> {
        text.parse()
    }
}

impl From<MacAddress> for String {
    fn from(address: MacAddress) -> Self {
        address.to_string()
    }
}

impl fmt::Display for MacAddress {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

/// The networks and ports of one container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NetworkRequest {
    /// The networks, in interface order. If empty, the container only has loopback.
    #[serde(default)]
    pub networks: Vec<NetworkEndpoint>,
    /// The ports to publish.
    #[serde(default)]
    pub ports: Vec<PortBinding>,
    /// The overlay endpoints of a standalone container. They are only stored here.
    #[serde(default)]
    pub between: Vec<OverlayEndpoint>,
    /// An overlay network publishes the ports, so they are only reserved here.
    #[serde(default)]
    pub held_only: bool,
    #[serde(default)]
    pub hostname: String,
    /// The container's DNS name on its networks.
    #[serde(default)]
    pub name: String,
}

/// The IPv4 settings of a network or of a container's interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ipv4Part {
    /// A network's subnet, or an interface's address with its prefix length.
    pub net: Ipv4Net,
    /// The default gateway.
    pub gateway: Ipv4Addr,
}

/// The IPv6 settings of a network or of a container's interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ipv6Part {
    /// A network's subnet, or an interface's address with its prefix length.
    pub net: Ipv6Net,
    /// The host's address on the network.
    pub gateway: Ipv6Addr,
}

/// A container's interface on one network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Endpoint {
    pub network: String,
    /// In the container: `eth0`, `eth1`, …
    pub interface: String,
    /// The IPv4 address with its prefix length, if the network has IPv4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<Ipv4Net>,
    /// The host's IPv4 address on the network. Set whenever `address` is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<Ipv4Addr>,
    /// Set if the network has IPv6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<Ipv6Part>,
    /// Additional link-local addresses.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub link_local: Vec<IpAddr>,
    /// Six colon-separated pairs of hexadecimal digits. Empty if it uses the parent's MAC address.
    pub mac: String,
    /// As in [`NetworkEndpoint::priority`].
    #[serde(default)]
    pub priority: i64,
    /// The network is internal, so the interface has no default route.
    #[serde(default)]
    pub internal: bool,
    /// The network has no gateway, so the default route only names the interface.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub routes_by_interface: bool,
}

impl Endpoint {
    /// The IPv4 settings, if the network has IPv4.
    #[must_use]
    pub fn ipv4(&self) -> Option<Ipv4Part> {
        self.address.zip(self.gateway).map(|(net, gateway)| Ipv4Part { net, gateway })
    }

    /// Its addresses, IPv4 first.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + '_ {
        let ipv4 = self.address.map(|net| IpAddr::V4(net.addr()));
        ipv4.into_iter().chain(self.ipv6.map(|part| IpAddr::V6(part.net.addr())))
    }

    /// The gateway addresses (the host's or a router's), IPv4 first.
    pub fn gateways(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.gateway.map(IpAddr::V4).into_iter().chain(self.ipv6.map(|part| IpAddr::V6(part.gateway)))
    }

    /// The default route through this interface for the given gateway.
    pub(super) const fn default_route(&self, gateway: IpAddr) -> DefaultRoute {
        if self.routes_by_interface {
            DefaultRoute::Interface { ipv6: gateway.is_ipv6() }
        } else {
            DefaultRoute::By(gateway)
        }
    }
}

/// The next hop of a default route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DefaultRoute {
    /// Via this gateway.
    By(IpAddr),
    /// On-link, without a gateway.
    Interface { ipv6: bool },
}

/// The endpoints and ports allocated to a container.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Attachment {
    /// In the order of the request.
    pub endpoints: Vec<Endpoint>,
    /// The requested ports, with allocated host ports filled in.
    pub ports: Vec<PortBinding>,
    /// The overlay endpoints of a standalone container.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub between: Vec<OverlayEndpoint>,
}

impl Attachment {
    /// The interface with the IPv4 default route: the eligible one with the highest priority. Ties are broken by
    /// network name.
    #[must_use]
    pub fn primary4(&self) -> Option<(&Endpoint, Ipv4Part)> {
        let leads = first(self.endpoints.iter().filter(|endpoint| !endpoint.internal && endpoint.ipv4().is_some()))?;
        leads.ipv4().map(|part| (leads, part))
    }

    /// The interface with the IPv6 default route, chosen the same way.
    #[must_use]
    pub fn primary6(&self) -> Option<(&Endpoint, Ipv6Part)> {
        let leads = first(self.endpoints.iter().filter(|endpoint| !endpoint.internal && endpoint.ipv6.is_some()))?;
        leads.ipv6.map(|part| (leads, part))
    }
}

fn first<'a>(leads: impl Iterator<Item = &'a Endpoint>) -> Option<&'a Endpoint> {
    leads.min_by(|one, other| (other.priority, &one.network).cmp(&(one.priority, &other.network)))
}

/// How a network connects to the outside, for one address family.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GatewayMode {
    /// NAT: inbound traffic uses published host ports, and outbound traffic is masqueraded.
    #[default]
    Nat,
    /// Like `Nat`, but any machine with a route to the containers can reach all their ports.
    NatUnprotected,
    /// No NAT: other machines need routes, and reach the published ports at the containers' own addresses.
    Routed,
    /// No connectivity, not even to the host: the bridge has no address.
    Isolated,
}

impl GatewayMode {
    /// The mode as Docker spells it.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Nat => "nat",
            Self::NatUnprotected => "nat-unprotected",
            Self::Routed => "routed",
            Self::Isolated => "isolated",
        }
    }

    /// Whether the mode uses NAT.
    #[must_use]
    pub const fn translates(self) -> bool {
        match self {
            Self::Nat | Self::NatUnprotected => true,
            Self::Routed | Self::Isolated => false,
        }
    }
}

/// The user-specified settings of a network. Implicitly created networks get the defaults.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkSettings {
    pub driver: Driver,
    /// `None`: allocate one from the pools.
    pub subnet: Option<Ipv4Net>,
    /// The part of the subnet that addresses are allocated from.
    pub range: Option<Ipv4Net>,
    /// `None`: the first address of the subnet.
    pub gateway: Option<Ipv4Addr>,
    /// Reserved addresses of either family, keyed by the name of the device that uses them. They are never allocated to
    /// containers.
    #[serde(alias = "reserved")]
    pub auxiliary: BTreeMap<String, IpAddr>,
    pub without_ipv4: bool,
    pub ipv6: bool,
    /// `None`: allocate a unique local subnet.
    pub subnet6: Option<Ipv6Net>,
    /// The part of the IPv6 subnet that addresses are allocated from.
    pub range6: Option<Ipv6Net>,
    /// `None`: the first address of the IPv6 subnet.
    pub gateway6: Option<Ipv6Addr>,
    /// Secondary subnets of either family, for macvlan and ipvlan networks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub further: Vec<FurtherSubnet>,
    pub gateway_mode4: GatewayMode,
    pub gateway_mode6: GatewayMode,
    /// The bridge's name. An existing bridge is reused, and outlives the network.
    pub bridge: Option<String>,
    /// The bridge gets no IPv4 address, so the host is unreachable through it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub without_bridge_address: bool,
    /// In bytes. `None`: the engine's default.
    pub mtu: Option<u32>,
    /// Containers can only reach each other and the host.
    pub internal: bool,
    /// Containers cannot reach each other.
    pub isolated: bool,
    /// Disables masquerading of outbound traffic.
    pub keeps_source: bool,
    /// The host address for published ports that specify none.
    pub published_at: Option<Ipv4Addr>,
    /// Whether standalone containers may join. Has no effect on a single host; stored for inspection.
    pub attachable: bool,
    /// The Docker configuration network that supplied the settings.
    pub made_from: Option<String>,
    pub labels: BTreeMap<String, String>,
    /// The driver options as given, stored for inspection.
    pub options: BTreeMap<String, String>,
    /// The request had no `IPAM.Options`, not even empty ones. Stored for inspection.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub without_ipam_options: bool,
}

/// A secondary subnet of a macvlan or ipvlan network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FurtherSubnet {
    pub subnet: IpNet,
    /// The part of the subnet that addresses are allocated from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub range: Option<IpNet>,
    /// `None`: the first address of the subnet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<IpAddr>,
}

/// A subnet that a network allocates addresses from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pool {
    pub subnet: IpNet,
    /// The part of the subnet that addresses are allocated from.
    pub range: IpNet,
    /// The default gateway for addresses in this subnet.
    pub gateway: IpAddr,
}

/// One network of this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkRecord {
    /// 64 hexadecimal digits. Records from older engines have none and get one derived from the name.
    #[serde(default)]
    pub id: String,
    /// Milliseconds since the Unix epoch; 0 if unknown.
    #[serde(default)]
    pub created_at: u64,
    #[serde(default, alias = "spec")]
    pub settings: NetworkSettings,
    /// The bridge existed before the network.
    #[serde(default)]
    pub found_bridge: bool,
    pub name: String,
    /// The link on the host: the bridge, or the parent of its containers' links.
    #[serde(rename = "bridge")]
    pub link: String,
    /// We created the parent, and remove it with the last network that uses it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub made_parent: bool,
    /// The IPv4 subnet of the containers and the bridge, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subnet: Option<Ipv4Net>,
    /// The default gateway: the bridge's address, or a router on the parent's network. Set whenever `subnet` is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<Ipv4Addr>,
    /// Set if the network has IPv6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<Ipv6Part>,
}

impl NetworkRecord {
    /// An IPv4-only network with default settings.
    #[must_use]
    pub fn new(name: &str, link: &str, subnet: Ipv4Net, gateway: Ipv4Addr) -> Self {
        Self {
            id: String::new(),
            created_at: 0,
            settings: NetworkSettings::default(),
            found_bridge: false,
            name: name.to_owned(),
            link: link.to_owned(),
            made_parent: false,
            subnet: Some(subnet),
            gateway: Some(gateway),
            ipv6: None,
        }
    }

    /// The IPv4 settings, if the network has IPv4.
    #[must_use]
    pub fn ipv4(&self) -> Option<Ipv4Part> {
        self.subnet.zip(self.gateway).map(|(net, gateway)| Ipv4Part { net, gateway })
    }

    /// The address pools, IPv4 first and in allocation order within each family.
    pub fn pools(&self) -> impl Iterator<Item = Pool> + '_ {
        let settings = &self.settings;
        let ipv4 = self.ipv4().map(|part| Pool {
            subnet: IpNet::V4(part.net),
            range: IpNet::V4(settings.range.unwrap_or(part.net)),
            gateway: IpAddr::V4(part.gateway),
        });
        let ipv6 = self.ipv6.map(|part| Pool {
            subnet: IpNet::V6(part.net),
            range: IpNet::V6(settings.range6.unwrap_or(part.net)),
            gateway: IpAddr::V6(part.gateway),
        });
        let further = settings.further.iter().map(|further| Pool {
            subnet: further.subnet,
            range: further.range.unwrap_or(further.subnet),
            gateway: further.gateway.unwrap_or_else(|| addressing::first(further.subnet)),
        });
        let (further4, further6): (Vec<Pool>, Vec<Pool>) = further.partition(|pool| pool.gateway.is_ipv4());
        ipv4.into_iter().chain(further4).chain(ipv6).chain(further6)
    }

    /// Its subnets, IPv4 first.
    pub fn subnets(&self) -> impl Iterator<Item = IpNet> + '_ {
        self.pools().map(|pool| pool.subnet)
    }

    /// The record's file name. It cannot always be the link name, since networks may share a parent.
    #[must_use]
    pub(super) fn file(&self) -> &str {
        if self.settings.driver.is_bridge() { &self.link } else { &self.id }
    }

    /// Whether the network has no external connectivity. As in Docker, that includes networks without a host parent.
    #[must_use]
    pub fn is_internal(&self) -> bool {
        let driver = &self.settings.driver;
        self.settings.internal || (!driver.is_bridge() && driver.parent().is_none())
    }

    /// The gateway mode of this family.
    #[must_use]
    pub const fn gateway_mode(&self, is_ipv6: bool) -> GatewayMode {
        if is_ipv6 { self.settings.gateway_mode6 } else { self.settings.gateway_mode4 }
    }

    /// Whether the bridge has an address of the family.
    #[must_use]
    pub const fn has_bridge_address(&self, is_ipv6: bool) -> bool {
        !matches!(self.gateway_mode(is_ipv6), GatewayMode::Isolated)
            && (is_ipv6 || !self.settings.without_bridge_address)
    }

    /// Whether the gateway address is reserved. If no interface has it and no route uses it, a container may get it.
    #[must_use]
    pub const fn keeps_gateway(&self, is_ipv6: bool) -> bool {
        let is_led_out = !self.settings.internal && !matches!(self.gateway_mode(is_ipv6), GatewayMode::Isolated);
        self.has_bridge_address(is_ipv6) || is_led_out
    }
}

/// The stored network state of one container, on disk and in memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerRecord {
    /// The engine's id of the container.
    pub id: String,
    #[serde(default)]
    pub hostname: String,
    #[serde(default)]
    pub name: String,
    pub attachment: Attachment,
    /// The host-side veth names, in endpoint order. Empty for interfaces without a host side.
    pub links: Vec<String>,
    /// Interface sysctls, in endpoint order.
    #[serde(default)]
    pub sysctls: Vec<Vec<(String, String)>>,
    /// DNS aliases, in endpoint order.
    #[serde(default)]
    pub aliases: Vec<Vec<String>>,
    /// Whether the container may receive new connections on its published ports.
    pub ready: bool,
}

impl ContainerRecord {
    /// The names of the host-side veths.
    pub(super) fn host_links(&self) -> impl Iterator<Item = &String> {
        self.links.iter().filter(|link| !link.is_empty())
    }

    /// The interfaces and addresses that serve the published ports, one per family.
    pub fn serving(&self) -> impl Iterator<Item = (&Endpoint, IpAddr)> {
        let ipv4 = self.attachment.primary4().map(|(leading, part)| (leading, IpAddr::V4(part.net.addr())));
        let ipv6 = self.attachment.primary6().map(|(leading, part)| (leading, IpAddr::V6(part.net.addr())));
        ipv4.into_iter().chain(ipv6)
    }
}

/// Named settings that networks can be created from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkTemplate {
    /// 64 hexadecimal digits.
    pub id: String,
    /// Milliseconds since the Unix epoch.
    pub created_at: u64,
    pub name: String,
    /// The settings for networks created from it, except the driver.
    pub settings: NetworkSettings,
}

/// One network and the containers on it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkStatus {
    pub network: NetworkRecord,
    /// The containers on it, by id.
    pub containers: Vec<ContainerRecord>,
}
