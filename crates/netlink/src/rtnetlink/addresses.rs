//! Interface addresses.

use std::net::IpAddr;

use ipnet::IpNet;

use super::Rtnetlink;
use crate::error::{Error, ignore_absent};
use crate::message::{self, Message, at, family, find, flag, octets};

const NEW: u16 = 20;
const DELETE: u16 = 21;
const GET: u16 = 22;

/// The length of `struct ifaddrmsg`: family, length of the prefix, flags, scope, index of the link.
const HEADER: usize = 8;
/// Attributes (`IFA_*` of linux/if_addr.h).
const ADDRESS: u16 = 1;
const LOCAL: u16 = 2;
const BROADCAST: u16 = 4;
/// Skips duplicate address detection, since the allocator guarantees uniqueness (`IFA_F_NODAD`).
const NO_DETECTION: u8 = 2;

fn request(kind: u16, flags: u16, link: u32, net: IpNet) -> Message {
    let address = net.addr();
    let mut header = vec![family(address), net.prefix_len(), if address.is_ipv6() { NO_DETECTION } else { 0 }, 0];
    header.extend(link.to_ne_bytes());
    Message::new(kind, flags, header).with(LOCAL, octets(address)).with(ADDRESS, octets(address))
}

/// Builds the request that adds an address. It includes the subnet's broadcast address, which programs query and the
/// kernel does not set by default. A /31 has none (RFC 3021).
fn addition(flags: u16, link: u32, net: IpNet) -> Message {
    let broadcast = match net {
        IpNet::V4(net) if net.prefix_len() < 31 => Some(net.broadcast().octets()),
        _ => None,
    };
    request(NEW, flag::CREATE | flags, link, net).with_some(BROADCAST, broadcast)
}

fn read(body: &[u8]) -> Option<(u32, IpNet)> {
    let [_, length, ..]: [u8; 4] = at(body, 0)?;
    let rest = body.get(HEADER..)?;
    // On a point-to-point link, the `ADDRESS` attribute holds the peer's address.
    let address: IpAddr = message::address(find(rest, LOCAL).or_else(|| find(rest, ADDRESS))?)?;
    Some((u32::from_ne_bytes(at(body, 4)?), IpNet::new(address, length).ok()?))
}

impl Rtnetlink {
    /// All addresses, each with its link's index.
    pub fn addresses(&self) -> Result<Vec<(u32, IpNet)>, Error> {
        self.0.list(&Message::new(GET, flag::DUMP, [0; HEADER]), read)
    }

    /// Adds an address with its prefix length to a link. Fails if the link already has it.
    pub fn add_address(&self, link: u32, address: impl Into<IpNet>) -> Result<(), Error> {
        self.0.request(&addition(flag::EXCLUSIVE, link, address.into()))
    }

    /// Adds an address to a link unless it is already there.
    pub fn ensure_address(&self, link: u32, address: impl Into<IpNet>) -> Result<(), Error> {
        self.0.request(&addition(flag::REPLACE, link, address.into()))
    }

    /// Removes an address from a link. Returns whether it was there.
    pub fn remove_address(&self, link: u32, address: impl Into<IpNet>) -> Result<bool, Error> {
        ignore_absent(self.0.request(&request(DELETE, 0, link, address.into())))
    }
}
