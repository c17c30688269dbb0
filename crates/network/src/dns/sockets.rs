//! The sockets of a container's DNS server, and the rules that redirect 127.0.0.11:53 to them.
//!
//! The sockets use ephemeral ports instead of 53, because a process in the container may itself listen on 0.0.0.0:53 or
//! 127.0.0.1:53. An nftables table in the namespace redirects the queries.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use nix::sys::socket::{setsockopt, sockopt};
use stack_netlink::nftables::{Action, Chain, Condition, Family, Hook, Nftables, Rule, Table};
use stack_netlink::{Conntrack, Error, Filter};

use crate::in_namespace;
use stack_oci::Protocol;

/// The DNS server address inside every networked container.
pub const NAME_SERVER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// The table in each container's namespace. Docker's own tools and other programs in the container leave it alone.
const TABLE: &str = "stack-dns";
const CHAIN: &str = "output";
const PORT: u16 = 53;
/// Attempts to find a port that is free for both UDP and TCP.
const PORT_ATTEMPTS: usize = 16;
/// Buffer for queries that arrive while `stackd` restarts, in bytes as the kernel accounts them.
const RECEIVE_BUFFER: usize = 1 << 20;

/// A container's DNS server could not be started.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("could not open the DNS server's sockets in the network namespace of container {id}")]
    Open { id: String, source: io::Error },
    #[error("could not redirect 127.0.0.11:53 to the DNS server in the network namespace of container {id}")]
    Rules { id: String, source: RedirectError },
    /// The sockets could not be registered with the async runtime.
    #[error("could not start the DNS server for container {id}")]
    Register { id: String, source: io::Error },
}

/// Queries could not be redirected to the sockets.
#[derive(Debug, thiserror::Error)]
pub enum RedirectError {
    /// The sockets' local addresses could not be read.
    #[error(transparent)]
    Sockets(io::Error),
    /// An nftables error.
    #[error(transparent)]
    Rules(#[from] Error),
}

/// The listening sockets of one container. Any process that holds them can serve queries. They keep the network
/// namespace alive.
#[derive(Debug)]
pub struct Sockets {
    udp: UdpSocket,
    tcp: TcpListener,
}

impl Sockets {
    /// Opens the sockets in a network namespace whose loopback interface is up.
    pub fn open(netns: &File) -> io::Result<Self> {
        in_namespace(netns, || {
            let mut attempts = 0;
            loop {
                let udp = UdpSocket::bind((NAME_SERVER, 0))?;
                match TcpListener::bind(udp.local_addr()?) {
                    Ok(tcp) => {
                        enlarge(&udp);
                        udp.set_nonblocking(true)?;
                        tcp.set_nonblocking(true)?;
                        return Ok(Self { udp, tcp });
                    }
                    Err(error) if error.kind() == io::ErrorKind::AddrInUse && attempts < PORT_ATTEMPTS => attempts += 1,
                    Err(error) => return Err(error),
                }
            }
        })
    }

    /// Adopts sockets that another process kept open while `stackd` was down.
    ///
    /// # Errors
    /// Fails if they are not DNS server sockets.
    pub fn resume(udp: OwnedFd, tcp: OwnedFd) -> io::Result<Self> {
        let (udp, tcp) = (UdpSocket::from(udp), TcpListener::from(tcp));
        let ours = |address: SocketAddr| address.ip() == NAME_SERVER;
        if !ours(udp.local_addr()?) || !ours(tcp.local_addr()?) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the sockets do not belong to a DNS server"));
        }
        udp.set_nonblocking(true)?;
        tcp.set_nonblocking(true)?;
        Ok(Self { udp, tcp })
    }

    /// The UDP socket and the TCP listener, for the process that keeps them open while `stackd` is down.
    #[must_use]
    pub fn descriptors(&self) -> [BorrowedFd<'_>; 2] {
        [self.udp.as_fd(), self.tcp.as_fd()]
    }

    /// The local UDP and TCP addresses.
    pub fn addresses(&self) -> io::Result<(SocketAddr, SocketAddr)> {
        Ok((self.udp.local_addr()?, self.tcp.local_addr()?))
    }

    /// Returns the sockets for registration with the async runtime.
    pub(crate) fn into_parts(self) -> (UdpSocket, TcpListener) {
        (self.udp, self.tcp)
    }
}

/// Enlarges the receive buffer as far as the kernel allows, since a full buffer drops queries.
fn enlarge(udp: &UdpSocket) {
    // Exceeding the system limit requires privileges. Without them, accept what the kernel grants.
    if setsockopt(udp, sockopt::RcvBufForce, &RECEIVE_BUFFER).is_err() {
        let _ = setsockopt(udp, sockopt::RcvBuf, &RECEIVE_BUFFER);
    }
}

/// Redirects 127.0.0.11:53 in the namespace to these sockets, replacing any previous redirect.
///
/// # Errors
/// On a kernel error, the previous rules stay in effect.
pub(crate) fn redirect(netns: &File, sockets: &Sockets) -> Result<(), RedirectError> {
    let (udp, tcp) = sockets.addresses().map_err(RedirectError::Sockets)?;
    let nftables = Nftables::open_in(netns)?;
    let was_led = nftables.tables(Family::Ip)?.iter().any(|table| table == TABLE);
    let rule = |protocol: Protocol, to: SocketAddr| {
        let asked = Condition::Destination(IpAddr::V4(NAME_SERVER).into());
        let conditions = vec![asked, Condition::Protocol(protocol.number()), Condition::Port(PORT)];
        Rule { conditions, action: Action::Translate(to.ip(), to.port()) }
    };
    let rules = vec![rule(Protocol::Udp, udp), rule(Protocol::Tcp, tcp)];
    let chain = Chain { name: CHAIN.to_owned(), hook: Some(Hook::TranslateOutput), rules };
    let table = Table { family: Family::Ip, name: TABLE.to_owned(), maps: Vec::new(), chains: vec![chain] };
    if !was_led {
        return Ok(nftables.make(&table)?);
    }
    nftables.replace(&table)?;
    Ok(forget(netns, [udp.port(), tcp.port()])?)
}

/// Deletes conntrack entries that point to previous sockets. Such entries last 30 seconds, during which a query from
/// the same source port would go to a closed socket.
fn forget(netns: &File, ports: [u16; 2]) -> Result<(), Error> {
    let tracking = Conntrack::open_in(netns)?;
    for connection in tracking.connections(Filter::All)? {
        let asked = connection.asked;
        let is_question = asked.destination == Some(NAME_SERVER.into()) && asked.destination_port == Some(PORT);
        if is_question && connection.answering.source_port.is_none_or(|port| !ports.contains(&port)) {
            tracking.forget(&connection)?;
        }
    }
    Ok(())
}
