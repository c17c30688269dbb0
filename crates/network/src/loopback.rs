//! Relays for published ports on loopback addresses that NAT cannot forward: from `::1`, because `route_localnet`
//! exists only for IPv4, and from 127.0.0.1 to a container without IPv4.
//!
//! A relay listens on an ephemeral port of the loopback address, and the rules redirect the published port to it. Only
//! the host can reach it, and the published port stays reserved. Relays and their connections end with this process.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, watch};
use tokio::task::{AbortHandle, JoinSet};

use super::ports::is_relayable;
use super::request::{ContainerRecord, NetworkRecord};
use super::streams;
use stack_oci::Protocol;

/// Maximum connections per published port. Further ones wait in the backlog.
const CONNECTIONS: usize = 4096;
/// Maximum UDP clients per published port. Packets from further clients are dropped.
const SENDERS: usize = 1024;
/// Connect timeout, after which the next container is tried.
const CONNECT: Duration = Duration::from_secs(5);
/// Delay after a socket error that no client caused.
const ERROR_BACKOFF: Duration = Duration::from_millis(100);
/// Idle timeout for a UDP client, as in Docker's proxy. Its next packet starts a new session.
const UDP_IDLE_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum UDP packet size.
const DATAGRAM: usize = 65_535;

/// A published port on a loopback address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct At {
    /// TCP or UDP.
    pub protocol: Protocol,
    /// `::1`, or an address of 127.0.0.0/8.
    pub address: IpAddr,
    /// The published port.
    pub port: u16,
}

/// The containers behind a published port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Backends {
    /// Backends that may receive new connections.
    ready: Vec<SocketAddr>,
    /// Backends whose existing connections stay open.
    there: BTreeSet<SocketAddr>,
}

/// Pure. The relays that these containers need on bridge networks.
#[must_use]
pub fn wanted(networks: &[NetworkRecord], containers: &[ContainerRecord]) -> BTreeMap<At, Backends> {
    let bridges: BTreeSet<&str> = networks.iter().map(|network| network.name.as_str()).collect();
    let mut all: BTreeMap<At, Backends> = BTreeMap::new();
    for container in containers {
        let serving: Vec<IpAddr> = container
            .serving()
            .filter(|(endpoint, _)| bridges.contains(endpoint.network.as_str()))
            .map(|(_, address)| address)
            .collect();
        let of = |is_ipv6: bool| serving.iter().copied().find(|address| address.is_ipv6() == is_ipv6);
        let ports = container.attachment.ports.iter();
        for port in ports.filter(|port| port.host_port != 0 && is_relayable(port.protocol)) {
            let found = match port.host_ip {
                Some(IpAddr::V6(Ipv6Addr::UNSPECIFIED)) => of(true).map(|to| (IpAddr::V6(Ipv6Addr::LOCALHOST), to)),
                Some(own @ IpAddr::V6(Ipv6Addr::LOCALHOST)) => of(true).or(of(false)).map(|to| (own, to)),
                Some(own @ IpAddr::V4(_)) if own.is_loopback() && of(false).is_none() => of(true).map(|to| (own, to)),
                None | Some(IpAddr::V4(_) | IpAddr::V6(_)) => None,
            };
            let Some((address, to)) = found else { continue };
            let backends = all.entry(At { protocol: port.protocol, address, port: port.host_port }).or_default();
            let to = SocketAddr::new(to, port.container_port);
            backends.there.insert(to);
            if container.ready {
                backends.ready.push(to);
            }
        }
    }
    all
}

/// The relays of a host.
#[derive(Debug, Default)]
pub struct LoopbackRelays {
    running: Mutex<BTreeMap<At, Relay>>,
}

#[derive(Debug)]
struct Relay {
    /// The relay's listening port.
    port: u16,
    backends: watch::Sender<Backends>,
    listener: AbortHandle,
}

impl Drop for Relay {
    fn drop(&mut self) {
        // This also closes the relayed connections, because the backends' watch channel closes.
        self.listener.abort();
    }
}

impl LoopbackRelays {
    /// Starts, updates and stops relays. Returns the listening ports of the relays that have backends, and any errors.
    pub fn arrange(&self, desired: BTreeMap<At, Backends>) -> (BTreeMap<At, u16>, Vec<(At, io::Error)>) {
        let mut running = self.running.lock();
        running.retain(|at, _| desired.contains_key(at));
        let (mut ports, mut failures) = (BTreeMap::new(), Vec::new());
        for (at, backends) in desired {
            let is_served = !backends.ready.is_empty();
            let port = match running.get(&at) {
                Some(relay) => {
                    relay.backends.send_if_modified(|have| {
                        let is_changed = *have != backends;
                        have.clone_from(&backends);
                        is_changed
                    });
                    relay.port
                }
                None => match start(at, backends) {
                    Ok(relay) => {
                        let port = relay.port;
                        running.insert(at, relay);
                        port
                    }
                    Err(error) => {
                        failures.push((at, error));
                        continue;
                    }
                },
            };
            if is_served {
                ports.insert(at, port);
            }
        }
        (ports, failures)
    }

    /// The listening ports of the relays that have backends.
    pub fn ports(&self) -> BTreeMap<At, u16> {
        let running = self.running.lock();
        let served = running.iter().filter(|(_, relay)| !relay.backends.borrow().ready.is_empty());
        served.map(|(at, relay)| (*at, relay.port)).collect()
    }

    /// Stops all relays.
    pub fn end(&self) {
        self.running.lock().clear();
    }
}

fn start(at: At, backends: Backends) -> io::Result<Relay> {
    let own = SocketAddr::new(at.address, 0);
    let backends = watch::Sender::new(backends);
    let (port, listener) = match at.protocol {
        Protocol::Tcp => {
            let listener = TcpListener::bind(own)?;
            listener.set_nonblocking(true)?;
            let port = listener.local_addr()?.port();
            let listener = tokio::net::TcpListener::from_std(listener)?;
            (port, stack_spawn::spawn(accept(listener, backends.subscribe())).abort_handle())
        }
        Protocol::Udp => {
            let socket = UdpSocket::bind(own)?;
            socket.set_nonblocking(true)?;
            let port = socket.local_addr()?.port();
            let socket = Arc::new(tokio::net::UdpSocket::from_std(socket)?);
            (port, stack_spawn::spawn(receive(socket, backends.subscribe())).abort_handle())
        }
        Protocol::Sctp => return Err(io::Error::from(io::ErrorKind::Unsupported)),
    };
    Ok(Relay { port, backends, listener })
}

async fn accept(listener: tokio::net::TcpListener, backends: watch::Receiver<Backends>) {
    let connections = Arc::new(Semaphore::new(CONNECTIONS));
    loop {
        // The semaphore is never closed.
        let Ok(permit) = Arc::clone(&connections).acquire_owned().await else { return };
        let client = match listener.accept().await {
            Ok((client, _)) => client,
            Err(error) => {
                tracing::debug!(%error, "loopback relay could not accept a connection");
                tokio::time::sleep(ERROR_BACKOFF).await;
                continue;
            }
        };
        let backends = backends.clone();
        stack_spawn::spawn(async move {
            if let Err(error) = relay_connection(client, backends).await {
                tracing::debug!(%error, "loopback relay connection ended");
            }
            drop(permit);
        });
    }
}

/// Relays one connection until both sides close it or its container is removed.
async fn relay_connection(mut client: TcpStream, mut backends: watch::Receiver<Backends>) -> io::Result<()> {
    let ready = rotated(&backends.borrow().ready);
    let Some((mut served, to)) = connect(ready).await else {
        streams::reset(client)?;
        return Err(io::Error::new(io::ErrorKind::ConnectionRefused, "no container accepts connections"));
    };
    streams::prepare([&client, &served])?;
    tokio::select! {
        carried = tokio::io::copy_bidirectional(&mut client, &mut served) => carried.map(drop),
        // Also fires when the relay is stopped.
        _ = backends.wait_for(|now| !now.there.contains(&to)) => Ok(()),
    }
}

/// Rotates the backends to an arbitrary starting point.
fn rotated(ready: &[SocketAddr]) -> Vec<SocketAddr> {
    let mut all = ready.to_vec();
    if !all.is_empty() {
        let by = rand::random::<u32>() as usize % all.len();
        all.rotate_left(by);
    }
    all
}

async fn connect(candidates: Vec<SocketAddr>) -> Option<(TcpStream, SocketAddr)> {
    for to in candidates {
        match tokio::time::timeout(CONNECT, TcpStream::connect(to)).await {
            Ok(Ok(stream)) => return Some((stream, to)),
            Ok(Err(error)) => tracing::debug!(container = %to, %error, "could not connect to a container"),
            Err(_elapsed) => tracing::debug!(container = %to, "timed out connecting to a container"),
        }
    }
    None
}

/// Relays UDP packets, using one socket per client so that responses can be routed back.
async fn receive(socket: Arc<tokio::net::UdpSocket>, mut backends: watch::Receiver<Backends>) {
    let mut senders: HashMap<SocketAddr, (Arc<tokio::net::UdpSocket>, SocketAddr, AbortHandle)> = HashMap::new();
    // Dropping the set aborts all of its tasks.
    let mut answering: JoinSet<SocketAddr> = JoinSet::new();
    let mut buffer = vec![0; DATAGRAM];
    loop {
        let (length, from) = tokio::select! {
            received = socket.recv_from(&mut buffer) => match received {
                Ok(received) => received,
                Err(error) => {
                    tracing::debug!(%error, "loopback relay could not receive a UDP packet");
                    tokio::time::sleep(ERROR_BACKOFF).await;
                    continue;
                }
            },
            // A client timed out. Clients of removed containers were already dropped.
            Some(Ok(silent)) = answering.join_next() => {
                if senders.get(&silent).is_some_and(|(_, _, task)| task.is_finished()) {
                    senders.remove(&silent);
                }
                continue;
            }
            changed = backends.changed() => {
                if changed.is_err() {
                    return;
                }
                let there = backends.borrow_and_update().there.clone();
                senders.retain(|_, (_, to, task)| {
                    let stays = there.contains(to);
                    if !stays {
                        task.abort();
                    }
                    stays
                });
                continue;
            }
        };
        let known = senders.get(&from).filter(|(_, _, task)| !task.is_finished()).map(|(by, _, _)| Arc::clone(by));
        let by = match known {
            Some(by) => by,
            None if senders.len() >= SENDERS && !senders.contains_key(&from) => continue,
            None => {
                let Some(to) = rotated(&backends.borrow().ready).into_iter().next() else { continue };
                let by = match connect_udp(to).await {
                    Ok(by) => Arc::new(by),
                    Err(error) => {
                        tracing::debug!(container = %to, %error, "loopback relay could not forward a UDP packet");
                        continue;
                    }
                };
                let task = answering.spawn(respond(Arc::clone(&socket), Arc::clone(&by), from));
                senders.insert(from, (Arc::clone(&by), to, task));
                by
            }
        };
        // Ignore send errors: UDP is lossy.
        let _ = by.send(buffer.get(..length).unwrap_or_default()).await;
    }
}

async fn connect_udp(to: SocketAddr) -> io::Result<tokio::net::UdpSocket> {
    let any = if to.is_ipv4() { IpAddr::V4(Ipv4Addr::UNSPECIFIED) } else { IpAddr::V6(Ipv6Addr::UNSPECIFIED) };
    let socket = tokio::net::UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(to).await?;
    Ok(socket)
}

/// Relays a container's responses to one client until the idle timeout. Returns the client's address.
async fn respond(socket: Arc<tokio::net::UdpSocket>, by: Arc<tokio::net::UdpSocket>, from: SocketAddr) -> SocketAddr {
    loop {
        match tokio::time::timeout(UDP_IDLE_TIMEOUT, by.readable()).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => tokio::time::sleep(ERROR_BACKOFF).await,
            Err(_elapsed) => return from,
        }
        // Allocate only when there is data, since there may be many idle clients.
        let mut buffer = vec![0; DATAGRAM];
        match by.try_recv(&mut buffer) {
            Ok(length) => drop(socket.send_to(buffer.get(..length).unwrap_or_default(), from).await),
            // Nothing is listening right now. The next packet will reach a new listener.
            Err(_) => tokio::task::yield_now().await,
        }
    }
}
