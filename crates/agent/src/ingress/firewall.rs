//! Finds an output firewall between the proxy and its backends. Published ports and the traffic between containers do not pass it.
//!
//! `connect` would only time out, or be refused as by a task that does not listen. A raw socket gets the verdict as `EPERM`.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use nix::sys::prctl;
use nix::sys::socket::{self, AddressFamily, SockFlag, SockProtocol, SockType, sockopt};
use nix::unistd::{setfsgid, setfsuid};
use rand::seq::IndexedRandom as _;
use stack_proxy::process::NOBODY;
use stack_proxy::protocol::Backends;

/// It bounds the cost for a host with many routes.
const MAX_PORTS: usize = 16;
/// Outside of the ephemeral range, so that it is not that of a connection.
const SOURCE_PORT: u16 = 9;
const TCP: u16 = 6;
const TCP_HEADER: u8 = 20;
const SYN: u8 = 0x02;

/// Whether a SYN to a backend is dropped or rejected here. This host's kernel resets the half-open connection, so no task sees it.
pub(super) fn is_blocking(backends: &Backends) -> bool {
    let chosen = backends.ready.values().filter_map(|endpoints| endpoints.choose(&mut rand::rng()));
    let by_port: BTreeMap<_, _> =
        chosen.map(|one| ((one.address.is_ipv6(), one.address.port()), one.address)).collect();
    by_port.into_values().take(MAX_PORTS).any(|backend| {
        open(backend.ip()).is_ok_and(|socket| {
            send_syn(&socket, backend).is_err_and(|error| error.raw_os_error() == Some(nix::libc::EPERM))
        })
    })
}

fn open(to: IpAddr) -> io::Result<UdpSocket> {
    let family = if to.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let raw = UdpSocket::from(as_proxy(|| socket::socket(family, SockType::Raw, flags, SockProtocol::Tcp))?);
    // While a bridge is missing, the packet must not take the default route.
    socket::setsockopt(&raw, sockopt::DontRoute, &true)?;
    raw.connect((to, 0))?;
    Ok(raw)
}

/// Rules for an owner match the file system ids that opened a socket. These belong to the thread, which keeps `CAP_NET_RAW`.
fn as_proxy<T>(open: impl FnOnce() -> T) -> T {
    let was_dumpable = prctl::get_dumpable();
    let (group, user) = (setfsgid(NOBODY.into()), setfsuid(NOBODY.into()));
    let opened = open();
    setfsuid(user);
    setfsgid(group);
    // A change of the ids turns core dumps off.
    let _ = was_dumpable.and_then(prctl::set_dumpable);
    opened
}

fn send_syn(socket: &UdpSocket, to: SocketAddr) -> io::Result<usize> {
    socket.send(&syn(socket.local_addr()?.ip(), to, rand::random()))
}

/// Pure. RFC 9293, section 3.1. The pseudo-headers of both families have the same sum of their other fields.
fn syn(from: IpAddr, to: SocketAddr, sequence: u32) -> Vec<u8> {
    let octets = |address| match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let (ports, window) = ([SOURCE_PORT, to.port()].map(u16::to_be_bytes).concat(), [4, 0]);
    let head = [&ports[..], &sequence.to_be_bytes(), &[0; 4], &[(TCP_HEADER / 4) << 4, SYN], &window].concat();
    let summed = [&octets(from)[..], &octets(to.ip()), &TCP.to_be_bytes(), &[0, TCP_HEADER], &head].concat();
    let sum = summed.as_chunks().0.iter().fold(0_u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum + u16::from(carry)
    });
    [&head[..], &(!sum).to_be_bytes(), &[0; 2]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_takes_the_syn_for_a_connection_attempt() {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let listener = std::net::TcpListener::bind(address).unwrap();
            let backend = listener.local_addr().unwrap();
            let socket = open(backend.ip()).expect("root");
            socket.set_nonblocking(false).unwrap();
            socket.set_read_timeout(Some(std::time::Duration::from_secs(60))).unwrap();
            send_syn(&socket, backend).unwrap();
            // On loopback the socket also gets its own packet. Only that of IPv4 has the IP header.
            let (mut packet, flags) = ([0; 128], if backend.is_ipv4() { 33 } else { 13 });
            while packet[flags] != SYN | 0x10 {
                socket.recv(&mut packet).expect("a SYN-ACK");
            }
        }
    }
}
