//! The kernel's WireGuard (linux/wireguard.h), over generic netlink.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use ipnet::IpNet;
use nix::errno::Errno;
use nix::sys::socket::SockProtocol;
use zeroize::Zeroize;

use crate::error::Error;
use crate::message::{Message, at, attributes, family, find, flag, octets, text};
use crate::socket::Socket;

/// The generic netlink control family, its lookup command, and their attributes (linux/genetlink.h).
const CONTROL: u16 = 16;
const GET_FAMILY: u8 = 3;
const FAMILY_NUMBER: u16 = 1;
const FAMILY_NAME: u16 = 2;
/// The length of `struct genlmsghdr`: command, version, padding.
const HEADER: usize = 4;

const GET_DEVICE: u8 = 0;
const SET_DEVICE: u8 = 1;

/// Attributes of an interface (`WGDEVICE_A_*`).
mod device {
    pub const NAME: u16 = 2;
    pub const PRIVATE_KEY: u16 = 3;
    pub const PUBLIC_KEY: u16 = 4;
    pub const PORT: u16 = 6;
    pub const PEERS: u16 = 8;
}

/// Attributes of a peer (`WGPEER_A_*`).
mod peer {
    pub const PUBLIC_KEY: u16 = 1;
    pub const FLAGS: u16 = 3;
    pub const ENDPOINT: u16 = 4;
    pub const KEEPALIVE: u16 = 5;
    pub const HANDSHAKE: u16 = 6;
    pub const RECEIVED: u16 = 7;
    pub const SENT: u16 = 8;
    pub const ADDRESSES: u16 = 9;
    /// Flags.
    pub const REMOVE: u32 = 1;
    pub const REPLACE_ADDRESSES: u32 = 2;
}

/// Attributes of a peer's allowed IP range (`WGALLOWEDIP_A_*`).
mod subnet {
    pub const FAMILY: u16 = 1;
    pub const ADDRESS: u16 = 2;
    pub const LENGTH: u16 = 3;
}

/// Maximum peers per message. The list is a single attribute, limited to 64 KiB.
const PEERS_PER_MESSAGE: usize = 250;

pub type Key = [u8; 32];

/// A WireGuard netlink socket for one network namespace.
#[derive(Debug)]
pub struct Wireguard {
    socket: Socket,
    family: u16,
}

/// A WireGuard interface.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Device {
    /// `None` if the interface has no key yet.
    pub public_key: Option<Key>,
    /// The UDP port; 0 if not set yet.
    pub port: u16,
    /// The peers, in no particular order.
    pub peers: Vec<Peer>,
}

/// A peer of an interface.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    pub public_key: Key,
    /// The last seen or configured endpoint.
    pub endpoint: Option<SocketAddr>,
    /// Time since the last handshake.
    pub since_handshake: Option<Duration>,
    /// In bytes.
    pub received: u64,
    /// In bytes.
    pub sent: u64,
}

/// A change to an interface.
#[derive(Debug, Clone, Default)]
pub struct DeviceChange {
    pub private_key: Option<Key>,
    pub port: Option<u16>,
    /// Peers to remove.
    pub gone: Vec<Key>,
    /// Peers to add or update.
    pub peers: Vec<PeerChange>,
}

/// The settings of a peer.
#[derive(Debug, Clone)]
pub struct PeerChange {
    pub public_key: Key,
    /// `None` keeps the present one.
    pub endpoint: Option<SocketAddr>,
    /// Seconds; 0 is off.
    pub keepalive: u16,
    /// Its only allowed IP range.
    pub allowed: IpNet,
}

impl Drop for DeviceChange {
    fn drop(&mut self) {
        self.private_key.zeroize();
    }
}

/// `struct sockaddr_in` or `struct sockaddr_in6`.
fn socket_address(address: SocketAddr) -> Vec<u8> {
    let mut bytes = u16::from(family(address.ip())).to_ne_bytes().to_vec();
    bytes.extend(address.port().to_be_bytes());
    match address {
        SocketAddr::V4(address) => {
            bytes.extend(address.ip().octets());
            bytes.extend([0; 8]);
        }
        SocketAddr::V6(address) => {
            bytes.extend(address.flowinfo().to_be_bytes());
            bytes.extend(address.ip().octets());
            bytes.extend(address.scope_id().to_ne_bytes());
        }
    }
    bytes
}

fn read_socket_address(bytes: &[u8]) -> Option<SocketAddr> {
    let port = u16::from_be_bytes(at(bytes, 2)?);
    let address: IpAddr = match u16::from_ne_bytes(at(bytes, 0)?) {
        2 => Ipv4Addr::from(at::<4>(bytes, 4)?).into(),
        10 => Ipv6Addr::from(at::<16>(bytes, 8)?).into(),
        _ => return None,
    };
    Some(SocketAddr::new(address, port))
}

impl Peer {
    fn read(value: &[u8], now: Duration) -> Option<Self> {
        let number = |kind| find(value, kind).and_then(|value| at(value, 0)).map_or(0, u64::from_ne_bytes);
        // A `struct __kernel_timespec`. Zero means that there has been no handshake.
        let handshake = Duration::from_secs(number(peer::HANDSHAKE));
        Some(Self {
            public_key: find(value, peer::PUBLIC_KEY)?.try_into().ok()?,
            endpoint: find(value, peer::ENDPOINT).and_then(read_socket_address),
            since_handshake: (!handshake.is_zero()).then(|| now.saturating_sub(handshake)),
            received: number(peer::RECEIVED),
            sent: number(peer::SENT),
        })
    }
}

impl Device {
    fn read(body: &[u8], now: Duration) -> Option<Self> {
        let mut device = Self::default();
        for (kind, value) in attributes(body.get(HEADER..)?) {
            match kind {
                device::PUBLIC_KEY => device.public_key = value.try_into().ok(),
                device::PORT => device.port = at(value, 0).map_or(0, u16::from_ne_bytes),
                device::PEERS => {
                    device.peers = attributes(value).filter_map(|(_, value)| Peer::read(value, now)).collect()
                }
                _ => {}
            }
        }
        Some(device)
    }

    /// Merges the peers from a continuation message.
    fn add(&mut self, next: Self) {
        // A peer with many allowed IPs continues in the next message.
        let last = self.peers.last().map(|peer| peer.public_key);
        self.peers.extend(next.peers.into_iter().filter(|peer| Some(peer.public_key) != last));
    }
}

impl Wireguard {
    /// Opens a socket in a network namespace. Loads the WireGuard module if needed.
    ///
    /// # Errors
    /// Fails if the kernel has no WireGuard.
    pub fn open_in(netns: impl AsFd) -> Result<Self, Error> {
        let socket = Socket::open(SockProtocol::NetlinkGeneric, Some(netns.as_fd()))?;
        let request = Message::new(CONTROL, 0, [GET_FAMILY, 1, 0, 0]).with(FAMILY_NAME, text("wireguard"));
        let read = |body: &[u8]| find(body.get(HEADER..)?, FAMILY_NUMBER).and_then(|value| at(value, 0));
        let family = socket.get(&request, read)?.map(u16::from_ne_bytes);
        let family = family.ok_or_else(|| Error::new(Errno::EOPNOTSUPP, "the kernel has no WireGuard"))?;
        Ok(Self { socket, family })
    }

    /// Reads an interface and its peers. Fails if it does not exist.
    pub fn device(&self, name: &str) -> Result<Device, Error> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let request = Message::new(self.family, flag::DUMP, [GET_DEVICE, 1, 0, 0]).with(device::NAME, text(name));
        let mut parts = self.socket.list(&request, |body| Device::read(body, now))?.into_iter();
        let mut device = parts.next().unwrap_or_default();
        parts.for_each(|part| device.add(part));
        Ok(device)
    }

    /// Changes an interface.
    pub fn change(&self, name: &str, change: &DeviceChange) -> Result<(), Error> {
        let request = || Message::new(self.family, 0, [SET_DEVICE, 1, 0, 0]).with(device::NAME, text(name));
        if change.private_key.is_some() || change.port.is_some() {
            let mut request = request()
                .with_some(device::PORT, change.port.map(u16::to_ne_bytes))
                .with_some(device::PRIVATE_KEY, change.private_key.as_ref());
            let done = self.socket.request(&request);
            request.zeroize();
            done?;
        }
        for some in change.gone.chunks(PEERS_PER_MESSAGE) {
            let gone = |peers: Message, key: &Key| {
                peers.nest(0, |peer| peer.with(peer::PUBLIC_KEY, key).with(peer::FLAGS, peer::REMOVE.to_ne_bytes()))
            };
            self.socket.request(&request().nest(device::PEERS, |peers| some.iter().fold(peers, gone)))?;
        }
        for some in change.peers.chunks(PEERS_PER_MESSAGE) {
            let set = |peers: Message, change: &PeerChange| {
                peers.nest(0, |peer| {
                    peer.with(peer::PUBLIC_KEY, change.public_key)
                        .with(peer::FLAGS, peer::REPLACE_ADDRESSES.to_ne_bytes())
                        .with_some(peer::ENDPOINT, change.endpoint.map(socket_address))
                        .with(peer::KEEPALIVE, change.keepalive.to_ne_bytes())
                        .nest(peer::ADDRESSES, |all| all.nest(0, |one| with_allowed_ip(one, change.allowed)))
                })
            };
            self.socket.request(&request().nest(device::PEERS, |peers| some.iter().fold(peers, set)))?;
        }
        Ok(())
    }
}

fn with_allowed_ip(message: Message, net: IpNet) -> Message {
    message
        .with(subnet::FAMILY, u16::from(family(net.addr())).to_ne_bytes())
        .with(subnet::ADDRESS, octets(net.addr()))
        .with(subnet::LENGTH, [net.prefix_len()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_round_trips() {
        for text in ["192.0.2.7:51820", "[2001:db8::7]:9"] {
            let address: SocketAddr = text.parse().unwrap();
            let bytes = socket_address(address);
            assert_eq!(bytes.len(), if address.is_ipv4() { 16 } else { 28 });
            assert_eq!(read_socket_address(&bytes), Some(address));
        }
    }
}
