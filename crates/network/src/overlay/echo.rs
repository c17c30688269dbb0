//! Echo requests between the bridges of two hosts, as Ethernet frames without IP.
//!
//! They take the VXLAN devices and tunnels of containers. A ping would also pass the input and output chains of both hosts, which
//! the traffic between containers does not.
//!
//! A frame has its kind, 8 bytes that identify the batch, the index of the target in 4, and a byte that is 1 if zeros pad it to the MTU.

use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{self, AddressFamily, LinkAddr, MsgFlags, SockFlag, SockType, SockaddrLike as _};
use stack_netlink::Rtnetlink;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::names;

/// For local experiments, by IEEE 802.
const ETHERTYPE: u16 = 0x88B5;
const REQUEST: u8 = 1;
const REPLY: u8 = 2;
const HEADER: usize = 14;
const MAX_FRAME: usize = 65_536;
const ATTEMPTS: u32 = 4;
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(500);

/// The bridge of another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Target {
    pub vni: u32,
    pub mac: [u8; 6],
    /// The size of the large request in bytes, instead of the MTU of the bridge.
    pub size: Option<u32>,
}

/// Why a target does not count as reachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    NoResponse,
    LargePacketsLost,
}

/// Replies to the requests on the overlay bridges of this host.
#[derive(Debug)]
pub struct Responder {
    socket: AsyncFd<OwnedFd>,
    prefix: String,
}

impl Responder {
    /// Needs `CAP_NET_RAW` and a tokio runtime.
    pub fn open(prefix: &str) -> io::Result<Self> {
        let socket = open()?;
        // SAFETY: it owns its descriptor, which stays the same and open until it is dropped.
        let socket = unsafe { AsyncFd::register(socket) }.map_err(io::Error::from)?;
        Ok(Self { socket, prefix: prefix.to_owned() })
    }

    /// Returns only with an error of the socket.
    pub async fn run(&self) -> io::Error {
        let mut buffer = vec![0; MAX_FRAME];
        loop {
            let (length, from) =
                match self.socket.async_io(Interest::READABLE, |socket| receive(socket, &mut buffer)).await {
                    Ok(received) => received,
                    Err(error) => return error,
                };
            let Some(frame @ [REQUEST, ..]) = buffer.get_mut(..length) else { continue };
            if let Some(from) = from.filter(|from| self.is_from_overlay(from)) {
                frame[0] = REPLY;
                // The sender notices a reply that is lost.
                let _ = socket::sendto(self.socket.as_raw_fd(), frame, &from, MsgFlags::empty());
            }
        }
    }

    fn is_from_overlay(&self, from: &LinkAddr) -> bool {
        let name = u32::try_from(from.ifindex()).ok().and_then(|index| nix::net::if_::if_indextoname(index).ok());
        from.pkttype() == libc::PACKET_HOST
            && name.is_some_and(|name| names::is_own(&self.prefix, &name.to_string_lossy()))
    }
}

/// The result for each target. A network whose bridge is missing here reaches nothing. Blocks for up to two seconds.
pub fn ask(prefix: &str, targets: &[Target]) -> io::Result<Vec<Result<(), Fault>>> {
    let (socket, netlink) = (open()?, Rtnetlink::open().map_err(io::Error::other)?);
    let mut batch = Batch { id: rand::random(), results: vec![Err(Fault::NoResponse); targets.len()] };
    for attempt in 0..ATTEMPTS {
        for (index, target) in (0_u32..).zip(targets) {
            if batch.result(index).is_some_and(|result| result.is_ok()) {
                continue;
            }
            let Some(bridge) = netlink.link(&names::bridge(prefix, target.vni)).map_err(io::Error::other)? else {
                continue;
            };
            let to = address(bridge.index, target.mac)?;
            let mtu = usize::try_from(target.size.unwrap_or(bridge.mtu)).unwrap_or(HEADER);
            for padded_to in [Some(mtu)].into_iter().chain((attempt > 0).then_some(None)) {
                // A bridge that is down has the same result as a missing one.
                let _ = socket::sendto(socket.as_raw_fd(), &batch.request(index, padded_to), &to, MsgFlags::empty());
            }
            // The replies of thousands of hosts do not fit into the socket's buffer.
            batch.collect(&socket, Duration::ZERO)?;
        }
        batch.collect(&socket, ATTEMPT_TIMEOUT)?;
    }
    Ok(batch.results)
}

struct Batch {
    id: [u8; 8],
    results: Vec<Result<(), Fault>>,
}

impl Batch {
    fn result(&mut self, index: u32) -> Option<&mut Result<(), Fault>> {
        self.results.get_mut(usize::try_from(index).ok()?)
    }

    fn request(&self, index: u32, padded_to: Option<usize>) -> Vec<u8> {
        let mut frame = [&[REQUEST][..], &self.id, &index.to_be_bytes(), &[u8::from(padded_to.is_some())]].concat();
        frame.resize(padded_to.unwrap_or(0).max(HEADER), 0);
        frame
    }

    fn record(&mut self, frame: &[u8]) {
        let Some(&[REPLY, ref id @ .., a, b, c, d, is_padded]) = frame.first_chunk::<HEADER>() else { return };
        if *id == self.id
            && let Some(result @ Err(_)) = self.result(u32::from_be_bytes([a, b, c, d]))
        {
            *result = if is_padded == 1 { Ok(()) } else { Err(Fault::LargePacketsLost) };
        }
    }

    /// Reads replies until all targets are reachable, or the time is over. It always looks once.
    fn collect(&mut self, socket: &OwnedFd, timeout: Duration) -> io::Result<()> {
        let (deadline, mut header) = (Instant::now() + timeout, [0; HEADER]);
        while self.results.iter().any(Result::is_err) {
            let left =
                PollTimeout::try_from(deadline.saturating_duration_since(Instant::now())).unwrap_or(PollTimeout::ZERO);
            match poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLIN)], left) {
                Ok(0) => break,
                Ok(_) => {
                    let (length, _) = receive(socket, &mut header)?;
                    self.record(header.get(..length).unwrap_or_default());
                }
                Err(nix::errno::Errno::EINTR) => {}
                Err(error) => return Err(error.into()),
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        Ok(())
    }
}

/// A packet socket for our frames on all interfaces.
fn open() -> io::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let socket = socket::socket(AddressFamily::Packet, SockType::Datagram, flags, None)?;
    socket::bind(socket.as_raw_fd(), &address(0, [0; 6])?)?;
    Ok(socket)
}

fn receive(socket: &OwnedFd, buffer: &mut [u8]) -> io::Result<(usize, Option<LinkAddr>)> {
    Ok(socket::recvfrom(socket.as_raw_fd(), buffer)?)
}

fn address(interface: u32, [a, b, c, d, e, f]: [u8; 6]) -> io::Result<LinkAddr> {
    let raw = libc::sockaddr_ll {
        sll_family: u16::try_from(libc::AF_PACKET).map_err(io::Error::other)?,
        sll_protocol: ETHERTYPE.to_be(),
        sll_ifindex: i32::try_from(interface).map_err(io::Error::other)?,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [a, b, c, d, e, f, 0, 0],
    };
    // SAFETY: the pointer is to a whole `sockaddr_ll`, which is copied.
    unsafe { LinkAddr::from_raw((&raw const raw).cast(), None) }.ok_or_else(|| io::ErrorKind::InvalidInput.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_replies_of_the_batch_count_and_a_large_one_stays() {
        let mut batch = Batch { id: [7; 8], results: vec![Err(Fault::NoResponse); 3] };
        let reply = |mut frame: Vec<u8>| {
            frame[0] = REPLY;
            frame
        };
        let ignored = [
            batch.request(0, Some(1450)),
            reply(batch.request(0, None))[..HEADER - 1].to_vec(),
            reply(Batch { id: [8; 8], results: Vec::new() }.request(0, None)),
            reply(batch.request(3, None)),
        ];
        let counted = [(1, None), (2, Some(1450)), (2, None)].map(|(index, size)| reply(batch.request(index, size)));
        ignored.iter().chain(&counted).for_each(|frame| batch.record(frame));
        assert_eq!(batch.results, [Err(Fault::NoResponse), Err(Fault::LargePacketsLost), Ok(())]);
    }
}
