//! Probes one path with the addresses, VXLAN devices and rules of containers. Kernels respond, so a busy daemon changes nothing.

use std::io;
use std::net::{IpAddr, SocketAddr, SocketAddrV4};
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use futures::future::select_ok;
use nix::sys::socket::{self, AddressFamily, SockFlag, SockProtocol, SockType, SockaddrIn, sockopt};
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::timeout;

use super::Path;

/// Containers are left alone if their host responds within this time.
const HOST_TIMEOUT: Duration = Duration::from_millis(400);
const TIMEOUT: Duration = Duration::from_secs(2);
const RESEND_INTERVAL: Duration = Duration::from_millis(500);
const IPV4_HEADER: usize = 20;
const ECHO_REQUEST: u8 = 8;
const ECHO_REPLY: u8 = 0;
/// Type, code and checksum, then the identifier and sequence number.
const ECHO_HEADER: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    NoResponse,
    LargePacketsLost,
}

#[derive(Clone, Copy)]
enum Size {
    Smallest,
    Mtu,
}

/// Firewalls often drop ICMP, so a TCP connection to `port` also counts, even a refused one.
pub(crate) async fn probe(path: &Path, port: u16) -> Result<(), Fault> {
    if let Ok(Ok(())) = timeout(HOST_TIMEOUT, echo(path.source, path.host, Size::Mtu)).await {
        return Ok(());
    }
    let (large, small, tcp) = tokio::join!(
        any_responds(path, |target| echo(path.source, target, Size::Mtu)),
        any_responds(path, |target| echo(path.source, target, Size::Smallest)),
        any_responds(path, |target| connect(path.source, SocketAddr::new(target, port))),
    );
    match (large, small, tcp) {
        (true, _, _) | (false, false, true) => Ok(()),
        (false, true, _) => Err(Fault::LargePacketsLost),
        (false, false, false) => Err(Fault::NoResponse),
    }
}

async fn any_responds<Asking: Future<Output = io::Result<()>>>(path: &Path, ask: impl Fn(IpAddr) -> Asking) -> bool {
    let targets = [path.host].into_iter().chain(path.containers.iter().copied());
    let asking: Vec<_> = targets.map(|target| Box::pin(ask(target))).collect();
    matches!(timeout(TIMEOUT, select_ok(asking)).await, Ok(Ok(_)))
}

async fn connect(source: IpAddr, target: SocketAddr) -> io::Result<()> {
    let socket = if source.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // While the bridge or its route is missing, the packet must not take the default route.
    socket::setsockopt(&socket, sockopt::DontRoute, &true)?;
    socket.bind(SocketAddr::new(source, 0))?;
    match socket.connect(target).await {
        Err(error) if error.kind() != io::ErrorKind::ConnectionRefused => Err(error),
        _ => Ok(()),
    }
}

/// Sends ICMP echo requests until one has a reply.
async fn echo(source: IpAddr, target: IpAddr, size: Size) -> io::Result<()> {
    let (IpAddr::V4(source), IpAddr::V4(target)) = (source, target) else {
        return Err(io::ErrorKind::Unsupported.into());
    };
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    let raw = socket::socket(AddressFamily::Inet, SockType::Raw, flags, SockProtocol::Icmp)?;
    socket::setsockopt(&raw, sockopt::DontRoute, &true)?;
    socket::bind(raw.as_raw_fd(), &SockaddrIn::from(SocketAddrV4::new(source, 0)))?;
    socket::connect(raw.as_raw_fd(), &SockaddrIn::from(SocketAddrV4::new(target, 0)))?;
    let raw = UdpSocket::from_std(raw.into())?;
    let id = rand::random();
    loop {
        // The kernel lowers it when a hop reports a smaller one, and then does so for containers too.
        let length = match size {
            Size::Smallest => ECHO_HEADER,
            Size::Mtu => {
                usize::try_from(socket::getsockopt(&raw, sockopt::IpMtu)?).unwrap_or(0).saturating_sub(IPV4_HEADER)
            }
        };
        // An error may be that of an earlier request, such as "fragmentation needed".
        let _ = raw.send(&request(id, length)).await;
        let reply = async {
            let mut packet = [0; 128];
            while !raw.recv(&mut packet).await.is_ok_and(|_| is_reply(&packet, id)) {}
        };
        if timeout(RESEND_INTERVAL, reply).await.is_ok() {
            return Ok(());
        }
    }
}

/// Pure. RFC 792. The padding is zero, and so adds nothing to the checksum.
fn request(id: [u8; 4], length: usize) -> Vec<u8> {
    let words = [[ECHO_REQUEST, 0], [id[0], id[1]], [id[2], id[3]]].map(u16::from_be_bytes);
    let sum = words.into_iter().fold(0_u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(word);
        sum + u16::from(carry)
    });
    let mut packet = [&[ECHO_REQUEST, 0][..], &(!sum).to_be_bytes(), &id].concat();
    packet.resize(length.max(ECHO_HEADER), 0);
    packet
}

/// Pure. A raw socket gets the IP header too.
fn is_reply(packet: &[u8], id: [u8; 4]) -> bool {
    let icmp = packet.first().and_then(|first| packet.get(usize::from(first & 0x0F) * 4..));
    icmp.is_some_and(|icmp| icmp.first() == Some(&ECHO_REPLY) && icmp.get(4..ECHO_HEADER) == Some(&id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checksum_of_a_request_includes_carries() {
        assert_eq!(request([0, 1, 0, 2], 0), [8, 0, 0xF7, 0xFC, 0, 1, 0, 2]);
        assert_eq!(request([0xFF; 4], 10), [8, 0, 0xF7, 0xFF, 0xFF, 0xFF, 0xFF, 0xFF, 0, 0]);
    }

    #[test]
    fn only_the_reply_to_the_own_request_counts() {
        let packet = |kind| [&[0x45; IPV4_HEADER][..], &[kind, 0, 0, 0, 1, 2, 3, 4]].concat();
        assert!(is_reply(&packet(ECHO_REPLY), [1, 2, 3, 4]));
        assert!(!is_reply(&packet(ECHO_REPLY), [1, 2, 3, 5]));
        assert!(!is_reply(&packet(ECHO_REQUEST), [1, 2, 3, 4]));
        assert!(!is_reply(&packet(ECHO_REPLY)[..27], [1, 2, 3, 4]));
    }
}
