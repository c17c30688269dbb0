//! Neighbour entries (IP address to MAC address) and FDB entries of bridges and VXLAN devices.

use std::net::IpAddr;

use super::{MacAddress, Rtnetlink};
use crate::error::{Error, ignore_absent};
use crate::message::{self, Message, at, family, find, flag, octets};

const NEW: u16 = 28;
const DELETE: u16 = 29;
const GET: u16 = 30;

/// The length of `struct ndmsg`: family, padding, index of the link, state, flags, type.
const HEADER: usize = 12;
/// Attributes (`NDA_*` of linux/neighbour.h).
const ADDRESS: u16 = 1;
const MAC: u16 = 2;
/// The address family of FDB entries.
const BRIDGE: u8 = 7;
/// States: an entry that never expires, and a static bridge port entry.
const PERMANENT: u16 = 0x80;
const STATIC: u16 = 0x40;
/// Flags: the entry belongs to the device itself, or to its bridge.
const OWN: u8 = 0x02;
const OF_BRIDGE: u8 = 0x04;

/// A neighbour or FDB entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Neighbour {
    /// Maps an IP address to a MAC address.
    Known {
        /// The index of the link.
        link: u32,
        address: IpAddr,
        /// The MAC address. Not needed for removal.
        mac: Option<MacAddress>,
    },
    /// A VXLAN FDB entry, which maps a MAC address to a host.
    Forwarded {
        /// The index of the VXLAN device.
        link: u32,
        mac: MacAddress,
        /// The remote host. Not needed for removal.
        host: Option<IpAddr>,
    },
    /// A bridge FDB entry, which maps a MAC address to a port.
    Port {
        /// The index of the port.
        link: u32,
        mac: MacAddress,
    },
}

impl Neighbour {
    fn message(&self, kind: u16, flags: u16) -> Message {
        let (family, link, state, own, address, mac) = match *self {
            Self::Known { link, address, mac } => (family(address), link, PERMANENT, 0, Some(address), mac),
            Self::Forwarded { link, mac, host } => (BRIDGE, link, PERMANENT, OWN, host, Some(mac)),
            Self::Port { link, mac } => (BRIDGE, link, STATIC, OF_BRIDGE, None, Some(mac)),
        };
        let mut header = vec![family, 0, 0, 0];
        header.extend(link.to_ne_bytes());
        header.extend(state.to_ne_bytes());
        header.extend([own, 0]);
        Message::new(kind, flags, header).with_some(ADDRESS, address.map(octets)).with_some(MAC, mac)
    }

    /// Parses an entry. Returns `None` for learned entries and other types.
    fn read(body: &[u8]) -> Option<Self> {
        let [family, ..]: [u8; 4] = at(body, 0)?;
        let link = u32::from_ne_bytes(at(body, 4)?);
        let (state, [flags]) = (u16::from_ne_bytes(at(body, 8)?), at(body, 10)?);
        let attributes = body.get(HEADER..)?;
        let mac: Option<MacAddress> = find(attributes, MAC).and_then(|mac| mac.try_into().ok());
        let address = find(attributes, ADDRESS).and_then(message::address);
        match (family, mac) {
            (BRIDGE, Some(mac)) if flags & OWN != 0 => {
                address.map(|host| Self::Forwarded { link, mac, host: Some(host) })
            }
            (BRIDGE, Some(mac)) if state == STATIC => Some(Self::Port { link, mac }),
            (BRIDGE, _) => None,
            (_, mac @ Some(_)) if state == PERMANENT => Some(Self::Known { link, address: address?, mac }),
            _ => None,
        }
    }
}

impl Rtnetlink {
    /// All static entries: FDB entries first, then neighbours.
    pub fn neighbours(&self) -> Result<Vec<Neighbour>, Error> {
        let mut header = [0; HEADER];
        header[0] = BRIDGE;
        let mut found = self.0.list(&Message::new(GET, flag::DUMP, header), Neighbour::read)?;
        found.extend(self.0.list(&Message::new(GET, flag::DUMP, [0; HEADER]), Neighbour::read)?);
        Ok(found)
    }

    /// Adds new entries and returns the result of each. A few hundred entries fit into one system call.
    pub fn add_neighbours(&self, entries: &[Neighbour]) -> Result<Vec<Result<(), Error>>, Error> {
        let flags = flag::CREATE | flag::EXCLUSIVE;
        self.0.request_all(&entries.iter().map(|entry| entry.message(NEW, flags)).collect::<Vec<_>>())
    }

    /// Adds an entry, replacing any existing one for the same address.
    pub fn replace_neighbour(&self, entry: &Neighbour) -> Result<(), Error> {
        self.0.request(&entry.message(NEW, flag::CREATE | flag::REPLACE))
    }

    /// Removes an entry. Returns whether it existed.
    pub fn remove_neighbour(&self, entry: &Neighbour) -> Result<bool, Error> {
        ignore_absent(self.0.request(&entry.message(DELETE, 0)))
    }
}
