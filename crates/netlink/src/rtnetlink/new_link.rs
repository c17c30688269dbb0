//! Creation of links.

use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use super::links::{attribute, header, vxlan};
use super::{MacAddress, Rtnetlink};
use crate::error::Error;
use crate::message::{Message, flag, octets, text};

const NEW: u16 = 16;
/// The other end of a `veth` link (`VETH_INFO_PEER` of linux/veth.h).
const PEER: u16 = 1;
/// `IFLA_MACVLAN_MODE`, `IFLA_IPVLAN_MODE` and `IFLA_VLAN_ID`.
const FIRST: u16 = 1;
/// `IFLA_IPVLAN_FLAGS`.
const IPVLAN_FLAGS: u16 = 2;

/// The specification of a link to create.
#[derive(Debug, Clone)]
pub struct NewLink<'a> {
    name: &'a str,
    kind: LinkKind<'a>,
    mtu: Option<u32>,
    address: Option<MacAddress>,
    netns: Option<BorrowedFd<'a>>,
}

/// The type of a new link.
#[derive(Debug, Clone)]
pub enum LinkKind<'a> {
    Bridge,
    /// A veth pair. The address in [`NewLink`] applies to the first end, the MTU to both.
    Veth {
        /// The peer's name.
        peer: &'a str,
        /// The peer's network namespace.
        netns: Option<BorrowedFd<'a>>,
        /// The peer's MAC address.
        address: Option<MacAddress>,
    },
    /// A VXLAN device without learning that proxies ARP and NDP for its neighbours.
    Vxlan {
        /// The VNI.
        id: u32,
        /// The source address.
        local: IpAddr,
        /// The UDP port.
        port: u16,
    },
    /// A sub-interface with its own MAC address.
    Macvlan {
        /// The parent's index.
        parent: u32,
        mode: MacvlanMode,
    },
    /// A sub-interface that shares its parent's MAC address.
    Ipvlan {
        /// The parent's index.
        parent: u32,
        mode: IpvlanMode,
        reach: IpvlanReach,
    },
    /// An 802.1Q VLAN on another link.
    Vlan {
        /// The parent's index.
        parent: u32,
        /// The VLAN id.
        id: u16,
    },
    Dummy,
    /// An in-kernel WireGuard interface.
    Wireguard,
}

/// How macvlan links handle traffic to their siblings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MacvlanMode {
    /// Traffic to siblings is dropped.
    Private,
    /// Traffic to siblings is sent out through the parent; the external switch may send it back.
    Vepa,
    /// Traffic to siblings is delivered directly.
    Bridge,
    /// There are no siblings.
    Passthru,
}

/// The layer at which ipvlan demultiplexes packets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IpvlanMode {
    L2,
    L3,
    /// L3, through the host's firewall.
    L3s,
}

/// How ipvlan links handle traffic to their siblings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IpvlanReach {
    /// Traffic to siblings is delivered directly.
    Bridge,
    /// Traffic to siblings is dropped.
    Private,
    /// Traffic to siblings is sent out through the parent.
    Vepa,
}

impl<'a> NewLink<'a> {
    /// A link with default settings.
    #[must_use]
    pub const fn new(name: &'a str, kind: LinkKind<'a>) -> Self {
        Self { name, kind, mtu: None, address: None, netns: None }
    }

    /// A veth pair with the peer in another network namespace.
    #[must_use]
    pub fn veth(name: &'a str, peer: &'a str, netns: &'a impl AsFd) -> Self {
        Self::new(name, LinkKind::Veth { peer, netns: Some(netns.as_fd()), address: None })
    }

    /// Sets the MTU, in bytes.
    #[must_use]
    pub fn mtu(self, mtu: impl Into<Option<u32>>) -> Self {
        Self { mtu: mtu.into(), ..self }
    }

    /// Sets the MAC address.
    #[must_use]
    pub fn address(self, address: impl Into<Option<MacAddress>>) -> Self {
        Self { address: address.into(), ..self }
    }

    /// Creates the link in another network namespace.
    #[must_use]
    pub fn netns(self, netns: &'a impl AsFd) -> Self {
        Self { netns: Some(netns.as_fd()), ..self }
    }

    fn message(&self) -> Message {
        let (word, parent) = match self.kind {
            LinkKind::Bridge => ("bridge", None),
            LinkKind::Veth { .. } => ("veth", None),
            LinkKind::Vxlan { .. } => ("vxlan", None),
            LinkKind::Macvlan { parent, .. } => ("macvlan", Some(parent)),
            LinkKind::Ipvlan { parent, .. } => ("ipvlan", Some(parent)),
            LinkKind::Vlan { parent, .. } => ("vlan", Some(parent)),
            LinkKind::Dummy => ("dummy", None),
            LinkKind::Wireguard => ("wireguard", None),
        };
        let request = Message::new(NEW, flag::CREATE | flag::EXCLUSIVE, header(0, 0, 0));
        common(request, self.name, self.mtu, self.address, self.netns)
            .with_some(attribute::PARENT, parent.map(u32::to_ne_bytes))
            .nest(attribute::INFO, |info| {
                info.with(attribute::KIND, text(word)).nest(attribute::DATA, |data| self.data(data))
            })
    }

    fn data(&self, data: Message) -> Message {
        match self.kind {
            LinkKind::Bridge | LinkKind::Dummy | LinkKind::Wireguard => data,
            LinkKind::Veth { peer, netns, address } => {
                data.nest(PEER, |other| common(other.raw(header(0, 0, 0)), peer, self.mtu, address, netns))
            }
            LinkKind::Vxlan { id, local, port } => data
                .with(vxlan::ID, id.to_ne_bytes())
                .with(if local.is_ipv4() { vxlan::LOCAL4 } else { vxlan::LOCAL6 }, octets(local))
                .with(vxlan::PORT, port.to_be_bytes())
                .with(vxlan::LEARNING, [0])
                .with(vxlan::PROXY, [1]),
            LinkKind::Macvlan { mode, .. } => {
                let mode: u32 = match mode {
                    MacvlanMode::Private => 1,
                    MacvlanMode::Vepa => 2,
                    MacvlanMode::Bridge => 4,
                    MacvlanMode::Passthru => 8,
                };
                data.with(FIRST, mode.to_ne_bytes())
            }
            LinkKind::Ipvlan { mode, reach, .. } => {
                let mode: u16 = match mode {
                    IpvlanMode::L2 => 0,
                    IpvlanMode::L3 => 1,
                    IpvlanMode::L3s => 2,
                };
                let reach: u16 = match reach {
                    IpvlanReach::Bridge => 0,
                    IpvlanReach::Private => 1,
                    IpvlanReach::Vepa => 2,
                };
                data.with(FIRST, mode.to_ne_bytes()).with(IPVLAN_FLAGS, reach.to_ne_bytes())
            }
            LinkKind::Vlan { id, .. } => data.with(FIRST, id.to_ne_bytes()),
        }
    }
}

fn common(
    message: Message,
    name: &str,
    mtu: Option<u32>,
    address: Option<MacAddress>,
    netns: Option<BorrowedFd<'_>>,
) -> Message {
    message
        .with(attribute::NAME, text(name))
        .with_some(attribute::MTU, mtu.map(u32::to_ne_bytes))
        .with_some(attribute::ADDRESS, address)
        .with_some(attribute::NETNS, netns.map(|netns| netns.as_raw_fd().to_ne_bytes()))
}

impl Rtnetlink {
    /// Creates a link. Fails if the name is taken.
    pub fn make_link(&self, link: &NewLink<'_>) -> Result<(), Error> {
        self.0.request(&link.message())
    }
}
