//! The other ends of this host's tunnels: on a shared private network, at their advertised address, behind NAT, or through a relay.

mod choice;
mod datagrams;
mod ping;
mod private;
mod public;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, Weak};

use axum::body::{Body, Bytes};
use axum::extract::{Query, State};
use axum::{Extension, Router};
use futures::future::BoxFuture;
use futures::{FutureExt as _, TryStreamExt as _};
use parking_lot::Mutex;
use serde::Deserialize;
use stack_api::ErrorCode;
use stack_api::examination::{Finding, Verdict};
use stack_model::{NetworkHost, NodeId};
use stack_network::encryption::{Peer, PublicKey, Slot, Tunnels};
use stack_routing::post;
use tokio::sync::Notify;
use tokio_util::io::StreamReader;

use self::choice::{Reason, Transport};
use self::datagrams::Forwarder;
use self::private::PrivatePaths;
use self::public::PublicPaths;
use crate::error::Rejection;
use crate::other_hosts::{Asker, OpenHost};
use crate::reconcile::networks::HostNetworks;

const HANDSHAKE_PATH: &str = "/internal/tunnel/handshake";
/// Seconds. It is how soon peers learn a new public address of an idle host.
const KEEPALIVE: u16 = 3;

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
    /// Packets are lost while only one of two hosts relays, so neither waits for its next periodic update.
    outdated: Notify,
}

#[derive(Default)]
struct Known {
    is_behind_nat: bool,
    hosts: BTreeMap<NodeId, (NetworkHost, Transport)>,
    own_keys: Vec<(Slot, PublicKey)>,
    private: PrivatePaths,
    public: PublicPaths,
    relay_requests: BTreeMap<NodeId, Weak<RelayRequest>>,
    /// By the port of the peer's key.
    forwarders: BTreeMap<(NodeId, u16), Forwarder>,
}

/// Shared by the connections with which one peer asks for a relay.
struct RelayRequest(Peers);

impl Drop for RelayRequest {
    fn drop(&mut self) {
        self.0.0.outdated.notify_one();
    }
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
        Self(Arc::new(Inner { own, tunnels, connections, known: Mutex::default(), outdated: Notify::new() }))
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
        known.is_behind_nat = is_behind_nat;
        known.hosts.clear();
        known.relay_requests.retain(|_, requests| requests.strong_count() > 0);
        let (mut peers, mut forwarders) = (BTreeSet::new(), std::mem::take(&mut known.forwarders));
        for (node, host) in hosts {
            // Two hosts that only followed each other would never return to UDP.
            let private = known.private.address(node, &host.private_addresses);
            let is_blocked = private.is_none() && known.public.is_blocked(node);
            let requested = known.relay_requests.contains_key(&node).then_some(Reason::Requested);
            let transport = choice::choose(
                is_behind_nat,
                &host,
                private,
                if is_blocked { Some(Reason::Blocked) } else { requested },
            );
            for (public_key, port) in keys(&host) {
                let at = |address| Peer::at(public_key, SocketAddr::new(address, port));
                let inbound = Peer { public_key, endpoint: None, pinned: false, keepalive: None };
                peers.insert(match transport {
                    // Packets that are still on the public path would otherwise lead both ends back to it.
                    Transport::Private(address) => Peer { pinned: true, ..at(address) },
                    Transport::Direct(address) => Peer { keepalive: is_behind_nat.then_some(KEEPALIVE), ..at(address) },
                    Transport::Inbound => inbound,
                    Transport::Relayed(reason) => {
                        let is_blocked = reason == Reason::Blocked;
                        let forwarder =
                            forwarders.remove(&(node, port)).filter(|known| known.requests_relay == is_blocked);
                        let forwarder = forwarder.or_else(|| self.forward(daemon(node, &host), port, is_blocked));
                        known.forwarders.extend(forwarder.map(|forwarder| ((node, port), forwarder)));
                        let endpoint = known.forwarders.get(&(node, port)).map(|forwarder| forwarder.endpoint);
                        // UDP may still pass in one direction, and would lead the tunnel back to it.
                        Peer { endpoint, pinned: reason != Reason::BothBehindNat, ..inbound }
                    }
                });
            }
            known.hosts.insert(node, (host, transport));
        }
        peers
    }

    /// Completes when [`Self::update`] would choose another transport.
    pub(crate) async fn outdated(&self) {
        self.0.outdated.notified().await;
    }

    fn request_relay(&self, node: NodeId) -> Arc<RelayRequest> {
        let requests = &mut self.0.known.lock().relay_requests;
        requests.get(&node).and_then(Weak::upgrade).unwrap_or_else(|| {
            let request = Arc::new(RelayRequest(self.clone()));
            requests.insert(node, Arc::downgrade(&request));
            self.0.outdated.notify_one();
            request
        })
    }

    fn forward(&self, host: (NodeId, SocketAddr), port: u16, requests_relay: bool) -> Option<Forwarder> {
        let started = Forwarder::start(
            Arc::clone(&self.0.connections.as_ref()?.open),
            host,
            port,
            self.own_ports(),
            requests_relay,
        );
        started.inspect_err(|error| tracing::warn!(%error, "cannot relay a tunnel; retrying")).ok()
    }

    /// The routes for other hosts. They need an [`Asker`].
    pub fn router(&self) -> Router {
        Router::new()
            .route(datagrams::PATH, post(receive))
            .route(ping::PATH, post(respond_to_pings))
            .route(HANDSHAKE_PATH, post(handshake))
            .with_state(self.clone())
    }

    /// For `stack doctor`.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let describe = |(host, transport): &(NetworkHost, Transport)| match transport {
            Transport::Private(address) => Some(format!("{} over the private network at {address}", host.underlay)),
            Transport::Relayed(Reason::BothBehindNat) => {
                Some(format!("{} through a controller, because both hosts are behind NAT", host.underlay))
            }
            Transport::Relayed(Reason::Requested) => Some(format!("{} through a relay, at its request", host.underlay)),
            Transport::Direct(_) | Transport::Inbound | Transport::Relayed(Reason::Blocked) => None,
        };
        let paths: Vec<_> = self.0.known.lock().hosts.values().filter_map(describe).collect();
        paths.iter().map(|text| Finding::fine("tunnels", format!("reaches {text}"))).chain(self.warnings()).collect()
    }

    /// The firewalls that traffic bypasses.
    pub(crate) fn warnings(&self) -> Vec<Finding> {
        let ([low, high], known) = (self.own_ports(), self.0.known.lock());
        let relayed = known.hosts.iter().filter(|(node, (_, transport))| {
            *transport == Transport::Relayed(Reason::Blocked) && known.public.has_verdict(**node)
        });
        let warn = |(addresses, consequence): (Vec<IpAddr>, &str)| {
            let more = Some(addresses.len().saturating_sub(1)).filter(|more| *more > 0);
            let more = more.map(|more| format!(" and {more} more")).unwrap_or_default();
            let text = format!(
                "WireGuard gets no response from {}{more}, although TCP does; {consequence}",
                addresses.first()?
            );
            let remedy = format!("open the UDP ports {low} and {high} (`encryption.port`) between the hosts");
            Some(Finding::of("tunnels", Verdict::Warning, text, remedy))
        };
        let all = [
            (
                relayed.map(|(_, (host, _))| host.underlay).collect(),
                "container traffic is relayed in TCP, which is slower",
            ),
            (known.private.blocked().collect(), "that private network is not used"),
        ];
        all.into_iter().filter_map(warn).collect()
    }
}

#[derive(Deserialize)]
struct Destination {
    port: u16,
    #[serde(default)]
    relay: bool,
}

/// The response has no content, and ends with the request.
async fn receive(
    State(peers): State<Peers>,
    Extension(Asker(node)): Extension<Asker>,
    Query(Destination { port, relay }): Query<Destination>,
    body: Body,
) -> Result<Body, Rejection> {
    if !peers.own_ports().contains(&port) {
        return Err(Rejection::new(ErrorCode::BadRequest, format!("{port} is not a port of this host's tunnels")));
    }
    let frames = StreamReader::new(body.into_data_stream().map_err(io::Error::other));
    let request = relay.then(|| peers.request_relay(node));
    let socket_of =
        move |source| peers.0.known.lock().forwarders.get(&(node, source)).map(|known| Arc::clone(&known.socket));
    let received = async move {
        let _request = request;
        datagrams::receive(frames, port, socket_of).await.map(|()| Bytes::new())
    };
    Ok(Body::from_stream(futures::stream::once(received)))
}

/// The response starts when this host listens, and ends with that.
async fn respond_to_pings(Query(announcement): Query<ping::Announcement>) -> Result<Body, Rejection> {
    let listener = ping::Listener::open(announcement).map_err(|error| Rejection::of(ErrorCode::Internal, &error))?;
    Ok(Body::from_stream(futures::stream::once(listener.respond().map(|()| io::Result::Ok(Bytes::new())))))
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
