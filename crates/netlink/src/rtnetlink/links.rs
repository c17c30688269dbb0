//! Lookup, modification and removal of links.

use std::net::IpAddr;

use super::{MacAddress, Rtnetlink};
use crate::error::{Error, ignore_absent};
use crate::message::{self, Message, at, attributes, find, flag, number, text, text_of};

const NEW: u16 = 16;
const DELETE: u16 = 17;
const GET: u16 = 18;

/// The length of `struct ifinfomsg`: family, type, index, flags, change mask.
const HEADER: usize = 16;
/// The flag `IFF_UP`.
const UP: u32 = 1;

/// Attributes of a link (`IFLA_*` of linux/if_link.h).
pub(super) mod attribute {
    pub const ADDRESS: u16 = 1;
    pub const NAME: u16 = 3;
    pub const MTU: u16 = 4;
    pub const PARENT: u16 = 5;
    pub const MASTER: u16 = 10;
    pub const INFO: u16 = 18;
    pub const FAMILIES: u16 = 26;
    pub const NETNS: u16 = 28;
    /// An attribute nested within `INFO`.
    pub const KIND: u16 = 1;
    pub const DATA: u16 = 2;
    pub const PORT_KIND: u16 = 4;
    pub const PORT_DATA: u16 = 5;
}

/// Attributes of a VXLAN link (`IFLA_VXLAN_*`).
pub(super) mod vxlan {
    pub const ID: u16 = 1;
    pub const LOCAL4: u16 = 4;
    pub const LEARNING: u16 = 7;
    pub const PROXY: u16 = 11;
    pub const PORT: u16 = 15;
    pub const LOCAL6: u16 = 17;
}

/// Disables IPv6 address generation (`IFLA_INET6_ADDR_GEN_MODE`, `IN6_ADDR_GEN_MODE_NONE`).
const ADDRESS_GENERATION: u16 = 8;
const NO_ADDRESS: u8 = 1;
const IPV6: u16 = 10;

/// A network interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    pub index: u32,
    pub name: String,
    /// `bridge`, `veth`, `vxlan` and so on; empty for a physical interface.
    pub kind: String,
    /// In bytes.
    pub mtu: u32,
    /// The MAC address, if the hardware address has six bytes.
    pub address: Option<MacAddress>,
    pub is_up: bool,
    /// The index of the bridge that it is attached to.
    pub master: Option<u32>,
    pub vxlan: Option<Vxlan>,
    /// The enabled bridge port flags.
    pub port_flags: Vec<PortFlag>,
}

/// The settings of a VXLAN link.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Vxlan {
    /// The VNI.
    pub id: u32,
    /// The source address. `None`: taken from the route.
    pub local: Option<IpAddr>,
    /// The UDP port.
    pub port: u16,
    /// Whether MAC learning is enabled.
    pub learning: bool,
    /// Whether the device proxies ARP and NDP for its neighbours.
    pub proxy: bool,
}

/// A bridge port flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortFlag {
    /// Frames may leave through the port they came from.
    Hairpin,
    /// Source addresses of incoming frames are learned.
    Learning,
    /// Frames for unknown addresses are flooded to this port.
    UnicastFlood,
    /// The port cannot exchange frames with other isolated ports.
    Isolated,
}

impl PortFlag {
    const ALL: [Self; 4] = [Self::Hairpin, Self::Learning, Self::UnicastFlood, Self::Isolated];

    /// `IFLA_BRPORT_*`.
    const fn attribute(self) -> u16 {
        match self {
            Self::Hairpin => 4,
            Self::Learning => 8,
            Self::UnicastFlood => 9,
            Self::Isolated => 33,
        }
    }
}

/// A change to a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkChange {
    Up,
    Down,
    /// In bytes.
    Mtu(u32),
    Address(MacAddress),
    /// Attaches the link to the bridge with this index, or detaches it if `None`.
    Master(Option<u32>),
    Port(PortFlag, bool),
    /// Disables automatic IPv6 address generation.
    NoOwnAddress,
}

impl Link {
    fn read(body: &[u8]) -> Option<Self> {
        let flags = u32::from_ne_bytes(at(body, 8)?);
        let mut link = Self {
            index: u32::from_ne_bytes(at(body, 4)?),
            name: String::new(),
            kind: String::new(),
            mtu: 0,
            address: None,
            is_up: flags & UP != 0,
            master: None,
            vxlan: None,
            port_flags: Vec::new(),
        };
        for (kind, value) in attributes(body.get(HEADER..)?) {
            match kind {
                attribute::NAME => link.name = text_of(value),
                attribute::MTU => link.mtu = number(value)?,
                attribute::ADDRESS => link.address = value.try_into().ok(),
                attribute::MASTER => link.master = number(value).filter(|master| *master != 0),
                attribute::INFO => link.read_info(value),
                _ => {}
            }
        }
        Some(link)
    }

    fn read_info(&mut self, info: &[u8]) {
        self.kind = find(info, attribute::KIND).map(text_of).unwrap_or_default();
        if self.kind == "vxlan" {
            self.vxlan = find(info, attribute::DATA).map(Vxlan::read);
        }
        if find(info, attribute::PORT_KIND).map(text_of).as_deref() == Some("bridge") {
            let data = find(info, attribute::PORT_DATA).unwrap_or_default();
            let is_set = |flag: &PortFlag| find(data, flag.attribute()).is_some_and(|value| value.first() > Some(&0));
            self.port_flags = PortFlag::ALL.into_iter().filter(is_set).collect();
        }
    }
}

impl Vxlan {
    fn read(data: &[u8]) -> Self {
        let mut vxlan = Self::default();
        for (kind, value) in attributes(data) {
            let is_on = value.first().is_some_and(|value| *value != 0);
            match kind {
                vxlan::ID => vxlan.id = number(value).unwrap_or_default(),
                vxlan::LOCAL4 | vxlan::LOCAL6 => vxlan.local = message::address(value),
                vxlan::LEARNING => vxlan.learning = is_on,
                vxlan::PROXY => vxlan.proxy = is_on,
                vxlan::PORT => vxlan.port = at(value, 0).map_or(0, u16::from_be_bytes),
                _ => {}
            }
        }
        vxlan
    }
}

/// `struct ifinfomsg`.
pub(super) fn header(index: u32, flags: u32, meant: u32) -> Vec<u8> {
    [0, index, flags, meant].into_iter().flat_map(u32::to_ne_bytes).collect()
}

impl Rtnetlink {
    /// Lists all links.
    pub fn links(&self) -> Result<Vec<Link>, Error> {
        self.0.list(&Message::new(GET, flag::DUMP, header(0, 0, 0)), Link::read)
    }

    /// Looks up a link by name.
    pub fn link(&self, name: &str) -> Result<Option<Link>, Error> {
        self.0.get(&Message::new(GET, 0, header(0, 0, 0)).with(attribute::NAME, text(name)), Link::read)
    }

    /// Looks up a link by index.
    pub fn link_at(&self, index: u32) -> Result<Option<Link>, Error> {
        self.0.get(&Message::new(GET, 0, header(index, 0, 0)), Link::read)
    }

    /// Looks up a link's index by name. Fails if it does not exist.
    pub fn index_of(&self, name: &str) -> Result<u32, Error> {
        let found = self.link(name)?.map(|link| link.index);
        found.ok_or_else(|| Error::new(nix::errno::Errno::ENODEV, format!("link {name} not found")))
    }

    /// Changes a link. Port flags require that it is already attached to a bridge.
    pub fn change_link(&self, index: u32, changes: &[LinkChange]) -> Result<(), Error> {
        let (mut flags, mut meant) = (0, 0);
        for change in changes {
            match change {
                LinkChange::Up => (flags, meant) = (UP, UP),
                LinkChange::Down => (flags, meant) = (0, UP),
                _ => {}
            }
        }
        let mut request = Message::new(NEW, 0, header(index, flags, meant));
        let mut port = Vec::new();
        for change in changes {
            request = match change {
                LinkChange::Up | LinkChange::Down => request,
                LinkChange::Mtu(mtu) => request.with(attribute::MTU, mtu.to_ne_bytes()),
                LinkChange::Address(address) => request.with(attribute::ADDRESS, address),
                LinkChange::Master(bridge) => request.with(attribute::MASTER, bridge.unwrap_or_default().to_ne_bytes()),
                LinkChange::NoOwnAddress => request.nest(attribute::FAMILIES, |families| {
                    families.nest(IPV6, |ipv6| ipv6.with(ADDRESS_GENERATION, [NO_ADDRESS]))
                }),
                LinkChange::Port(flag, is_on) => {
                    port.push((flag.attribute(), u8::from(*is_on)));
                    request
                }
            };
        }
        if !port.is_empty() {
            request = request.nest(attribute::INFO, |info| {
                info.with(attribute::PORT_KIND, text("bridge")).nest(attribute::PORT_DATA, |data| {
                    port.into_iter().fold(data, |data, (flag, value)| data.with(flag, [value]))
                })
            });
        }
        self.0.request(&request)
    }

    /// Brings up the named link.
    pub fn set_up(&self, name: &str) -> Result<(), Error> {
        self.change_link(self.index_of(name)?, &[LinkChange::Up])
    }

    /// Removes a link. Returns whether it existed.
    ///
    /// At the return the link and its peer are down and unlisted, and their names and addresses are free. The kernel then
    /// waits tens of milliseconds for RCU callbacks before it frees their memory. The caller waits for that only on
    /// kernels that do not echo the request.
    pub fn remove_link(&self, name: &str) -> Result<bool, Error> {
        let request = Message::new(DELETE, 0, header(0, 0, 0)).with(attribute::NAME, text(name));
        ignore_absent(self.0.request_until_echo(&request))
    }
}
