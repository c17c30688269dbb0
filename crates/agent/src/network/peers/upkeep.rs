//! The tests and requests that keep a working path to each peer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use axum::body::Bytes;
use futures::StreamExt as _;
use futures::future::join_all;
use stack_model::alert::BrokenPath;
use stack_model::{NetworkHost, NodeDescription, NodeId};
use stack_network::encryption::PublicKey;
use tokio::sync::watch;

use super::choice::{self, Transport};
use super::private::Outcome;
use super::{Connections, HANDSHAKE_PATH, Peers, daemon, keys, ping};

const INTERVAL: Duration = Duration::from_secs(1);
/// It bounds the cost for a host in a cluster of any size.
const CHECKS_PER_ROUND: usize = 16;
/// The state of the tunnels is up to two seconds old.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(2500);
const HANDSHAKE_REQUEST_TIMEOUT: Duration = Duration::from_secs(8);

impl Peers {
    /// Tests private and public paths, and asks peers behind NAT for handshakes. Never returns.
    pub async fn maintain(
        self,
        own: watch::Receiver<NodeDescription>,
        broken: watch::Receiver<Option<BTreeSet<BrokenPath>>>,
    ) {
        let Some(connections) = &self.0.connections else { return std::future::pending().await };
        tokio::join!(
            self.find_private_paths(connections, own, broken),
            self.test_public_paths(connections),
            self.ask_for_handshakes(connections)
        );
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
            let check = async |candidate: (NodeId, SocketAddr)| {
                if !(connections.is_at)(candidate).await {
                    return (candidate, Outcome::Absent);
                }
                let outcome = match self.ping(connections, candidate).await {
                    Some(true) => Outcome::Works,
                    Some(false) => Outcome::Blocked,
                    None => Outcome::Absent,
                };
                (candidate, outcome)
            };
            for (candidate, outcome) in join_all(due.into_iter().take(CHECKS_PER_ROUND).map(check)).await {
                self.0.known.lock().private.record(candidate, outcome, Instant::now());
            }
        }
    }

    /// Tests UDP between the ports of the sending keys, at the address of the peer's daemon.
    async fn ping(&self, connections: &Connections, daemon: (NodeId, SocketAddr)) -> Option<bool> {
        let (slot, port) = {
            let known = self.0.known.lock();
            (known.own_keys.first()?.0, keys(&known.hosts.get(&daemon.0)?.0).next()?.1)
        };
        ping::ping(&connections.open, daemon, self.0.tunnels.port(slot), SocketAddr::new(daemon.1.ip(), port)).await
    }

    async fn test_public_paths(&self, connections: &Connections) {
        loop {
            tokio::time::sleep(INTERVAL).await;
            let test = async |daemon: (NodeId, SocketAddr)| {
                let passes = self.ping(connections, daemon).await;
                if self.0.known.lock().public.record(daemon.0, passes, Instant::now()) {
                    tracing::info!(node = %daemon.0, passes, "UDP to a peer's tunnel has stopped or started to pass");
                    self.0.outdated.notify_one();
                }
            };
            join_all(self.due_public_paths().into_iter().map(test)).await;
        }
    }

    fn due_public_paths(&self) -> Vec<(NodeId, SocketAddr)> {
        let (mut states, known) = (self.0.tunnels.peers(), &mut *self.0.known.lock());
        let states = known.own_keys.first().and_then(|(slot, _)| states.remove(slot)).unwrap_or_default();
        let states: BTreeMap<_, _> = states.iter().map(|state| (state.public_key, state)).collect();
        let public = known
            .hosts
            .iter()
            .filter(|(_, (host, transport))| !host.behind_nat && !matches!(transport, Transport::Private(_)));
        let public =
            public.map(|(node, (host, _))| (*node, keys(host).next().and_then(|(key, _)| states.get(&key).copied())));
        let due = known.public.due(public, known.is_behind_nat, Instant::now()).into_iter().take(CHECKS_PER_ROUND);
        due.filter_map(|node| Some(daemon(node, &known.hosts.get(&node)?.0))).collect()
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
}
