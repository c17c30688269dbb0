//! Tests whether UDP passes from this host's tunnel to a peer's and back, without disturbing the tunnel.
//!
//! WireGuard owns the ports, so both sides use raw sockets, which are behind the firewall. The packets have the ports, the type and the
//! size of a handshake, and so meet the same filters. WireGuard drops its copy.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use futures::StreamExt as _;
use nix::libc;
use serde::Deserialize;
use socket2::{Domain, Protocol, SockFilter, Socket, Type};
use stack_model::NodeId;
use tokio::io::unix::AsyncFd;
use tokio::time::{sleep, timeout};

use crate::other_hosts::OpenHost;

pub(super) const PATH: &str = "/internal/tunnel/ping";
const UDP_HEADER: usize = 8;
/// That of a handshake initiation of WireGuard.
const PAYLOAD: usize = 148;
const INTERVAL: Duration = Duration::from_millis(100);
/// How long a peer responds.
const WINDOW: Duration = Duration::from_millis(1500);
/// Fewer pings prove nothing: this daemon has waited for a CPU.
const MIN_PINGS: usize = 8;
const MAX_RESPONSES: usize = 32;
const TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Debug, Clone, Copy, Deserialize)]
pub(super) struct Announcement {
    nonce: u32,
    ipv6: bool,
}

/// Receives the packets with one nonce.
pub(super) struct Listener(AsyncFd<UdpSocket>, Announcement);

fn raw_socket(ipv6: bool) -> io::Result<Socket> {
    Socket::new(if ipv6 { Domain::IPV6 } else { Domain::IPV4 }, Type::RAW.nonblocking(), Some(Protocol::UDP))
}

impl Listener {
    pub(super) fn open(announcement: Announcement) -> io::Result<Self> {
        use libc::{BPF_B, BPF_IMM, BPF_IND, BPF_JEQ, BPF_JMP, BPF_LD, BPF_LDX, BPF_MSH, BPF_RET, BPF_W};
        let instruction = |code: u32, skip, value| SockFilter::new(code.try_into().unwrap_or(u16::MAX), 0, skip, value);
        // An IPv4 raw socket includes the IP header; an IPv6 one does not.
        let header = if announcement.ipv6 { BPF_IMM } else { BPF_B | BPF_MSH };
        let socket = raw_socket(announcement.ipv6)?;
        socket.attach_filter(&[
            instruction(BPF_LDX | header, 0, 0),
            instruction(BPF_LD | BPF_W | BPF_IND, 0, 12),
            instruction(BPF_JMP | BPF_JEQ, 1, announcement.nonce),
            instruction(BPF_RET, 0, u32::MAX),
            instruction(BPF_RET, 0, 0),
        ])?;
        // SAFETY: the socket owns its descriptor, and never closes or replaces it.
        Ok(Self(unsafe { AsyncFd::register(UdpSocket::from(socket)) }.map_err(io::Error::from)?, announcement))
    }

    /// The source and the destination of a waiting packet. The destination address is unspecified for IPv6.
    fn take(&self) -> Option<(SocketAddr, SocketAddr)> {
        let mut packet = [0; 256];
        loop {
            let (_, from) = self.0.get_ref().recv_from(&mut packet).ok()?;
            let (header, to) = match from {
                SocketAddr::V4(_) => (
                    usize::from(packet[0] & 0x0F) * 4,
                    Ipv4Addr::new(packet[16], packet[17], packet[18], packet[19]).into(),
                ),
                SocketAddr::V6(_) => (0, IpAddr::from([0; 16])),
            };
            let [a, b, c, d, .., e, f, g, h]: [u8; 16] = *packet.get(header..)?.first_chunk()?;
            // Other packets may have arrived before the filter.
            if u32::from_be_bytes([e, f, g, h]) == self.1.nonce {
                return Some(((from.ip(), u16::from_be_bytes([a, b])).into(), (to, u16::from_be_bytes([c, d])).into()));
            }
        }
    }

    /// Responds for a while, and last to what is waiting: a slow daemon must not look like a firewall.
    pub(super) async fn respond(self) {
        let (mut end, mut left) = (std::pin::pin!(sleep(WINDOW)), MAX_RESPONSES);
        loop {
            let is_over = tokio::select! {
                ready = self.0.readable() => ready.map(|mut ready| ready.clear_ready()).is_err(),
                () = &mut end => true,
            };
            while let Some((from, to)) = self.take().filter(|_| left > 0) {
                left -= 1;
                let _ = send(to, from, !self.1.nonce);
            }
            if is_over {
                return;
            }
        }
    }
}

fn send(from: SocketAddr, to: SocketAddr, nonce: u32) -> io::Result<()> {
    let socket = raw_socket(to.is_ipv6())?;
    if to.is_ipv6() {
        // The offset of the checksum, which IPv6 requires.
        let offset: libc::c_int = 6;
        // SAFETY: the descriptor is open, and the value has four bytes and outlives the call.
        if unsafe {
            libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_IPV6, libc::IPV6_CHECKSUM, (&raw const offset).cast(), 4)
        } < 0
        {
            return Err(io::Error::last_os_error());
        }
    } else {
        socket.bind(&SocketAddr::new(from.ip(), 0).into())?;
    }
    let length = u16::try_from(UDP_HEADER + PAYLOAD).map_err(io::Error::other)?;
    let mut packet = [from.port(), to.port(), length, 0].map(u16::to_be_bytes).concat();
    packet.extend([[1, 0, 0, 0], nonce.to_be_bytes()].concat());
    packet.resize(length.into(), 0);
    socket.send_to(&packet, &SocketAddr::new(to.ip(), 0).into()).map(drop)
}

/// Whether the tunnel at `to` responds. `None` if its `daemon` takes no part, as that of an earlier release.
pub(super) async fn ping(open: &OpenHost, daemon: (NodeId, SocketAddr), own_port: u16, to: SocketAddr) -> Option<bool> {
    let (nonce, ipv6): (u32, _) = (rand::random(), to.is_ipv6());
    let responses = Listener::open(Announcement { nonce: !nonce, ipv6 }).ok()?;
    let exchange = async {
        let no_body = futures::stream::empty().boxed();
        let mut window = open(daemon, format!("{PATH}?nonce={nonce}&ipv6={ipv6}"), Some(no_body)).await.ok()?;
        for sent in 1.. {
            // A local firewall rejects it with an error.
            let _ = send((Ipv4Addr::UNSPECIFIED, own_port).into(), to, nonce);
            let end = timeout(INTERVAL, window.next()).await;
            if responses.take().is_some() {
                return Some(true);
            }
            if let Ok(end) = end {
                sleep(3 * INTERVAL).await;
                return if responses.take().is_some() {
                    Some(true)
                } else {
                    (sent >= MIN_PINGS && end.transpose().is_ok()).then_some(false)
                };
            }
        }
        None
    };
    timeout(TIMEOUT, exchange).await.ok().flatten()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::extract::Query;
    use futures::FutureExt as _;

    use super::*;

    /// A daemon that listens for the announced nonce, or for another one.
    fn daemon(hears: bool) -> OpenHost {
        Arc::new(move |_, path, _| {
            let Query(Announcement { nonce, ipv6 }) = Query::try_from_uri(&path.parse().unwrap()).unwrap();
            let listener = Listener::open(Announcement { nonce: nonce ^ u32::from(!hears), ipv6 }).unwrap();
            async { Ok(futures::stream::once(listener.respond().map(|()| Ok("".into()))).boxed()) }.boxed()
        })
    }

    #[tokio::test]
    async fn only_a_peer_that_listens_gives_a_verdict() {
        for address in ["127.0.0.1:0", "[::1]:0"] {
            let wireguard = UdpSocket::bind(address).unwrap();
            let to = wireguard.local_addr().unwrap();
            let peer = (NodeId::from_bits(1), to);
            assert_eq!(ping(&daemon(true), peer, 4794, to).await, Some(true));
            // The kernel delivers it only with a valid checksum.
            assert_eq!(wireguard.recv_from(&mut [0; 200]).unwrap(), (PAYLOAD, (to.ip(), 4794).into()));
            assert_ne!(ping(&daemon(false), peer, 4794, to).await, Some(true));
            let down: OpenHost = Arc::new(|_, _, _| async { Err(io::ErrorKind::NotConnected.into()) }.boxed());
            assert_eq!(ping(&down, peer, 4794, to).await, None);
        }
    }
}
