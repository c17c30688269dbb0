//! The other ends of this host's tunnels: on a shared private network, at their advertised address, behind NAT, or through a relay.

mod choice;
mod datagrams;
mod private;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::extract::{Query, State};
use axum::{Extension, Router};
use futures::future::{BoxFuture, join_all};
use futures::{StreamExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use serde::Deserialize;
use stack_api::ErrorCode;
use stack_api::examination::{Finding, Verdict};
use stack_model::alert::BrokenPath;
use stack_model::{NetworkHost, NodeDescription, NodeId};
use stack_network::encryption::{Peer, PublicKey, Slot, Tunnels};
use stack_routing::post;
use tokio::sync::watch;
use tokio_util::io::StreamReader;

use self::choice::Transport;
use self::datagrams::Forwarder;
use self::private::PrivatePaths;
use crate::error::Rejection;
use crate::other_hosts::{Asker, OpenHost};
use crate::reconcile::networks::HostNetworks;

const HANDSHAKE_PATH: &str = "/internal/tunnel/handshake";
/// Seconds. It is how soon peers learn a new public address of an idle host.
const KEEPALIVE: u16 = 3;
const INTERVAL: Duration = Duration::from_secs(1);
/// It bounds the cost for a host in a cluster of any size.
const CHECKS_PER_ROUND: usize = 16;
/// The state of the tunnels is up to two seconds old.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(2500);
const HANDSHAKE_REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

/// Connections to the daemons of other hosts.
#[derive(Clone)]
pub struct Connections {
    pub open: OpenHost,
    /// Whether the node shows its certificate at the address.
    pub is_at: Arc<dyn Fn((NodeId, SocketAddr)) -> BoxFuture<'static, bool> + Send + Sync>,
}

/// Cheap to clone.
#[derive(Clone)]
pub struct Peers(Arc<Inner>);

impl std::fmt::Debug for Peers {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Peers").finish_non_exhaustive()
    }
}

struct Inner {
    own: NodeId,
    tunnels: Tunnels,
    connections: Option<Connections>,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    hosts: BTreeMap<NodeId, (NetworkHost, Transport)>,
    own_keys: Vec<(Slot, PublicKey)>,
    private: PrivatePaths,
    /// By the port of the peer's key.
    forwarders: BTreeMap<(NodeId, u16), Forwarder>,
}

/// The daemon of a host behind NAT. The relay uses neither its address nor its port.
fn daemon(node: NodeId, host: &NetworkHost) -> (NodeId, SocketAddr) {
    let advertised = host.private_addresses.iter().find(|address| address.ip() == host.underlay);
    (node, advertised.copied().unwrap_or(SocketAddr::new(host.underlay, stack_api::DEFAULT_PORT)))
}

fn keys(host: &NetworkHost) -> impl Iterator<Item = (PublicKey, u16)> {
    host.keys.iter().filter_map(|key| Some((key.public_key.parse().ok()?, key.port)))
}

impl Peers {
    /// Without `connections`, only advertised addresses are used.
    #[must_use]
    pub fn new(own: NodeId, tunnels: Tunnels, connections: Option<Connections>) -> Self {
        Self(Arc::new(Inner { own, tunnels, connections, known: Mutex::default() }))
    }

    pub fn tunnels(&self) -> &Tunnels {
        &self.0.tunnels
    }

    fn own_ports(&self) -> [u16; 2] {
        Slot::BOTH.map(|slot| self.0.tunnels.port(slot))
    }

    /// The peers for the tunnels of these networks. Starts and ends the forwarding for relayed ones.
    pub(crate) fn update(&self, networks: &HostNetworks) -> BTreeSet<Peer> {
        let mut hosts = choice::hosts(networks);
        let is_behind_nat = hosts.remove(&self.0.own).is_some_and(|own| own.behind_nat);
        let known = &mut *self.0.known.lock();
        known.own_keys = networks.keys.iter().map(|key| (key.slot, key.private_key.public())).collect();
        known.hosts.clear();
        let (mut peers, mut forwarders) = (BTreeSet::new(), std::mem::take(&mut known.forwarders));
        for (node, host) in hosts {
            let transport = choice::choose(is_behind_nat, &host, known.private.address(node, &host.private_addresses));
            for (public_key, port) in keys(&host) {
                let at = |address| Peer::at(public_key, SocketAddr::new(address, port));
                let inbound = Peer { public_key, endpoint: None, pinned: false, keepalive: None };
                peers.insert(match transport {
                    // Packets that are still on the public path would otherwise lead both ends back to it.
                    Transport::Private(address) => Peer { pinned: true, ..at(address) },
                    Transport::Direct(address) => Peer { keepalive: is_behind_nat.then_some(KEEPALIVE), ..at(address) },
                    Transport::Inbound => inbound,
                    Transport::Relayed => {
                        let forwarder =
                            forwarders.remove(&(node, port)).or_else(|| self.forward(daemon(node, &host), port));
                        known.forwarders.extend(forwarder.map(|forwarder| ((node, port), forwarder)));
                        let endpoint = known.forwarders.get(&(node, port)).map(|forwarder| forwarder.endpoint);
                        Peer { endpoint, ..inbound }
                    }
                });
            }
            known.hosts.insert(node, (host, transport));
        }
        peers
    }

    fn forward(&self, host: (NodeId, SocketAddr), port: u16) -> Option<Forwarder> {
        let started = Forwarder::start(Arc::clone(&self.0.connections.as_ref()?.open), host, port, self.own_ports());
        started.inspect_err(|error| tracing::warn!(%error, "cannot relay a tunnel; retrying")).ok()
    }

    /// Finds private paths, and asks peers behind NAT for handshakes. Never returns.
    pub async fn maintain(
        self,
        own: watch::Receiver<NodeDescription>,
        broken: watch::Receiver<Option<BTreeSet<BrokenPath>>>,
    ) {
        let Some(connections) = &self.0.connections else { return std::future::pending().await };
        tokio::join!(self.find_private_paths(connections, own, broken), self.ask_for_handshakes(connections));
    }

    async fn find_private_paths(
        &self,
        connections: &Connections,
        own: watch::Receiver<NodeDescription>,
        broken: watch::Receiver<Option<BTreeSet<BrokenPath>>>,
    ) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let due = {
                let (known, own, broken) = (&mut *self.0.known.lock(), own.borrow(), broken.borrow());
                let of_host = |(&node, (host, _)): (&NodeId, &(NetworkHost, _))| {
                    choice::candidates(host, &own.routes).map(|address| (node, address)).collect::<Vec<_>>()
                };
                let is_broken = |node| {
                    broken.iter().flatten().any(|path| path.to == node && path.encrypted && !path.only_large_packets)
                };
                known.private.due(known.hosts.iter().flat_map(of_host).collect(), is_broken, Instant::now())
            };
            let check = async |candidate| (candidate, (connections.is_at)(candidate).await);
            for (candidate, responds) in join_all(due.into_iter().take(CHECKS_PER_ROUND).map(check)).await {
                self.0.known.lock().private.record(candidate, responds, Instant::now());
            }
        }
    }

    /// This host cannot start a handshake with a peer behind NAT. After a reboot of this host, the peer would need up to two minutes
    /// to notice that its keepalives go nowhere.
    async fn ask_for_handshakes(&self, connections: &Connections) {
        let mut waiting: BTreeMap<(NodeId, PublicKey), Instant> = BTreeMap::new();
        loop {
            tokio::time::sleep(INTERVAL).await;
            let (before, mut due) = (std::mem::take(&mut waiting), Vec::new());
            for (host, key) in self.missing_handshakes() {
                let since = before.get(&(host.0, key)).copied().unwrap_or_else(Instant::now);
                if since.elapsed() >= HANDSHAKE_TIMEOUT && due.len() < CHECKS_PER_ROUND {
                    due.push((host, key));
                } else {
                    waiting.insert((host.0, key), since);
                }
            }
            let ask = async |(host, key): (_, PublicKey)| {
                let body = futures::stream::iter([Ok(Bytes::from(key.to_string()))]).boxed();
                let asked = (connections.open)(host, HANDSHAKE_PATH.to_owned(), Some(body));
                // The next round repeats it.
                let _ = tokio::time::timeout(HANDSHAKE_REQUEST_TIMEOUT, asked).await;
            };
            join_all(due.into_iter().map(ask)).await;
        }
    }

    /// The own keys to which a peer behind NAT has not connected.
    fn missing_handshakes(&self) -> Vec<((NodeId, SocketAddr), PublicKey)> {
        let (known, mut missing) = (self.0.known.lock(), Vec::new());
        let inbound = || known.hosts.iter().filter(|(_, (_, transport))| *transport == Transport::Inbound);
        let states = inbound().next().map(|_| self.0.tunnels.peers()).unwrap_or_default();
        for (slot, own) in &known.own_keys {
            let silent = states.get(slot).into_iter().flatten().filter(|peer| peer.handshake_seconds.is_none());
            let silent: BTreeSet<PublicKey> = silent.map(|peer| peer.public_key).collect();
            let is_silent = |host: &NetworkHost| keys(host).next().is_some_and(|(key, _)| silent.contains(&key));
            missing.extend(
                inbound().filter(|(_, (host, _))| is_silent(host)).map(|(node, (host, _))| (daemon(*node, host), *own)),
            );
        }
        missing
    }

    /// The routes for other hosts. They need an [`Asker`].
    pub fn router(&self) -> Router {
        Router::new()
            .route(datagrams::PATH, post(receive))
            .route(HANDSHAKE_PATH, post(handshake))
            .with_state(self.clone())
    }

    /// For `stack doctor`.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let known = self.0.known.lock();
        let describe = |(host, transport): &(NetworkHost, Transport)| match transport {
            Transport::Private(address) => Some(format!("{} over the private network at {address}", host.underlay)),
            Transport::Relayed => {
                Some(format!("{} through a controller, because both hosts are behind NAT", host.underlay))
            }
            Transport::Direct(_) | Transport::Inbound => None,
        };
        let paths =
            known.hosts.values().filter_map(describe).map(|text| Finding::fine("tunnels", format!("reaches {text}")));
        let blocked = known.private.blocked().map(|address| {
            let text = format!("the private network passes TCP to {address}, but no tunnel; another path is used");
            Finding::of(
                "tunnels",
                Verdict::Warning,
                text,
                "open the UDP ports of WireGuard on that network, and restart stackd",
            )
        });
        paths.chain(blocked).collect()
    }
}

#[derive(Deserialize)]
struct Destination {
    port: u16,
}

/// The response has no content, and ends with the request.
async fn receive(
    State(peers): State<Peers>,
    Extension(Asker(node)): Extension<Asker>,
    Query(Destination { port }): Query<Destination>,
    body: Body,
) -> Result<Body, Rejection> {
    if !peers.own_ports().contains(&port) {
        return Err(Rejection::new(ErrorCode::BadRequest, format!("{port} is not a port of this host's tunnels")));
    }
    let frames = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
    let socket_of =
        move |source| peers.0.known.lock().forwarders.get(&(node, source)).map(|known| Arc::clone(&known.socket));
    let received = async move { datagrams::receive(frames, port, socket_of).await.map(|()| Bytes::new()) };
    Ok(Body::from_stream(futures::stream::once(received)))
}

async fn handshake(
    State(peers): State<Peers>,
    Extension(Asker(node)): Extension<Asker>,
    key: String,
) -> Result<(), Rejection> {
    let is_its = |key: &PublicKey| {
        peers.0.known.lock().hosts.get(&node).is_some_and(|(host, _)| keys(host).any(|(known, _)| known == *key))
    };
    let key = key.parse().ok().filter(is_its);
    let key =
        key.ok_or_else(|| Rejection::new(ErrorCode::NotFound, "this host does not know that key of the caller"))?;
    peers.tunnels().reset(key).await.map_err(|error| Rejection::of(ErrorCode::Internal, &error))
}
