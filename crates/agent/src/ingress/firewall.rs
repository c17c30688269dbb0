//! Finds an output firewall between the proxy and its backends. Published ports and the traffic between containers do not pass it.
//!
//! `connect` would only time out, or be refused as by a task that does not listen. A raw socket gets the verdict as `EPERM`.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use nix::sys::prctl;
use nix::sys::socket::{self, AddressFamily, SockFlag, SockProtocol, SockType, sockopt};
use nix::unistd::{setfsgid, setfsuid};
use rand::seq::IndexedRandom as _;
use stack_proxy::process::NOBODY;
use stack_proxy::protocol::Backends;

/// It bounds the cost for a host with many routes.
const MAX_PORTS: usize = 16;
/// Outside of the ephemeral range, so that they are not those of a connection.
const PROXY_PORT: u16 = 9;
const ROOT_PORT: u16 = 13;
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(250);
const TCP: u16 = 6;
const TCP_HEADER: u8 = 20;
const SYN: u8 = 0x02;

/// Whether SYNs of the proxy to a backend are stopped here. This host's kernel resets the half-open connections, so no task sees
/// them. Blocks for less than a second.
pub(super) fn is_blocking(backends: &Backends) -> bool {
    let chosen = backends.ready.values().filter_map(|endpoints| endpoints.choose(&mut rand::rng()));
    let by_port: BTreeMap<_, _> =
        chosen.map(|one| ((one.address.is_ipv6(), one.address.port()), one.address)).collect();
    let is_denied = |backend| {
        as_proxy(|| Probe::open(backend, PROXY_PORT))
            .is_ok_and(|probe| probe.send().is_err_and(|error| error.raw_os_error() == Some(nix::libc::EPERM)))
    };
    let remote: Vec<_> = backends.ready.values().flatten().filter(|endpoint| !endpoint.preferred).collect();
    by_port.into_values().take(MAX_PORTS).any(is_denied)
        || remote.choose(&mut rand::rng()).is_some_and(|one| responds_only_to_root(one.address).unwrap_or(false))
}

/// A VXLAN packet has the owner of the packet in it, and its verdict reaches no socket. Silence alone may have any cause.
fn responds_only_to_root(backend: SocketAddr) -> io::Result<bool> {
    let (proxy, root) = (as_proxy(|| Probe::open(backend, PROXY_PORT))?, Probe::open(backend, ROOT_PORT)?);
    proxy.send()?;
    if proxy.has_response()? {
        return Ok(false);
    }
    // One lost packet is no firewall.
    [&proxy, &proxy, &root].into_iter().try_for_each(Probe::send)?;
    Ok(root.has_response()? && !proxy.has_response()?)
}

struct Probe {
    /// A raw one, which has the same calls.
    socket: UdpSocket,
    backend: SocketAddr,
    port: u16,
}

impl Probe {
    fn open(backend: SocketAddr, port: u16) -> io::Result<Self> {
        let family = if backend.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
        let socket = UdpSocket::from(socket::socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::Tcp)?);
        // While a bridge is missing, the packet must not take the default route.
        socket::setsockopt(&socket, sockopt::DontRoute, &true)?;
        socket.connect((backend.ip(), 0))?;
        Ok(Self { socket, backend, port })
    }

    fn send(&self) -> io::Result<()> {
        let from = SocketAddr::new(self.socket.local_addr()?.ip(), self.port);
        self.socket.send(&syn(from, self.backend, rand::random())).map(drop)
    }

    fn has_response(&self) -> io::Result<bool> {
        let (deadline, mut packet) = (Instant::now() + RESPONSE_TIMEOUT, [0; 64]);
        while let Some(left) = deadline.checked_duration_since(Instant::now()).filter(|left| !left.is_zero()) {
            self.socket.set_read_timeout(Some(left))?;
            match self.socket.recv(&mut packet) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                received => received?,
            };
            if is_response(&packet, self.backend, self.port) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Pure. A SYN-ACK or a reset for `own_port`. A raw socket gets all segments of the backend, and one of another connection also shows
/// that the proxy reaches it. The response to the other probe does not, nor does a probe that loops back.
fn is_response(packet: &[u8; 64], backend: SocketAddr, own_port: u16) -> bool {
    // Only IPv4 includes its header.
    let tcp = if backend.is_ipv4() { usize::from(packet[0] & 0x0F) * 4 } else { 0 };
    let is_for = |port: u16| packet.get(tcp + 2..tcp + 4) == Some(&port.to_be_bytes());
    is_for(own_port) || ![PROXY_PORT, ROOT_PORT, backend.port()].into_iter().any(is_for)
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

/// Pure. RFC 9293, section 3.1. The pseudo-headers of both families have the same sum of their other fields.
fn syn(from: SocketAddr, to: SocketAddr, sequence: u32) -> Vec<u8> {
    let octets = |address| match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    let (ports, window) = ([from.port(), to.port()].map(u16::to_be_bytes).concat(), [4, 0]);
    let head = [&ports[..], &sequence.to_be_bytes(), &[0; 4], &[(TCP_HEADER / 4) << 4, SYN], &window].concat();
    let summed = [&octets(from.ip())[..], &octets(to.ip()), &TCP.to_be_bytes(), &[0, TCP_HEADER], &head].concat();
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
    fn the_response_to_the_other_probe_does_not_count() {
        for (backend, header) in [("10.0.0.2:80", 20), ("[fd00::2]:80", 0)] {
            let counts = |destination: u16| {
                let mut packet = [0x45; 64];
                packet[header + 2..header + 4].copy_from_slice(&destination.to_be_bytes());
                is_response(&packet, backend.parse().unwrap(), PROXY_PORT)
            };
            assert_eq!([PROXY_PORT, 40_000, ROOT_PORT, 80].map(counts), [true, true, false, false]);
        }
    }

    #[test]
    fn the_kernel_takes_the_syn_for_a_connection_attempt() {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let listener = std::net::TcpListener::bind(address).unwrap();
            let backend = listener.local_addr().unwrap();
            let probe = as_proxy(|| Probe::open(backend, PROXY_PORT)).expect("root");
            assert!(!probe.has_response().unwrap());
            probe.send().unwrap();
            assert!((0..240).any(|_| probe.has_response().unwrap()));
        }
    }
}
