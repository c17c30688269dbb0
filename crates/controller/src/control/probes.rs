//! Looks for signs of life of a node that sends no heartbeats.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::sync::Weak;
use std::time::{Duration, Instant};

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use stack_api::reach::{Reach, ReachRequest};
use stack_api::routes;
use stack_identity::tcp;
use stack_model::{Milliseconds, Node, NodeId};
use stack_store::Store;

use super::{Control, proxies};

/// The route at which a follower asks the leader for [`Control::silent_among`].
pub(crate) const SILENT_NODES: &str = "/internal/silent-nodes";

const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Other hosts are asked only if the leader's own probe takes longer.
const WITNESS_DELAY: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The longest wait of [`Control::silent_among`].
pub(crate) const MAX_CONFIRMATION: Duration = Duration::from_secs(3);

/// What `witness` finds at an address. `None` if the witness does not respond.
pub(crate) async fn reach_from(store: &Store, witness: &Node, request: ReachRequest) -> Option<Reach> {
    if witness.id == store.node() {
        return Some(tcp::reach(request.address, Duration::from_millis(request.timeout_milliseconds)).await);
    }
    proxies::ask(store, witness, routes::HOST_REACH, &request).await.ok()
}

impl Control {
    /// Records the connection of a node's heartbeat. It is the only path to a host behind NAT.
    pub(crate) fn note_socket(&self, node: NodeId, socket: &Weak<OwnedFd>) {
        let mut sockets = self.inner.sockets.lock();
        let known = sockets.entry(node).or_default();
        known.retain(|other| other.strong_count() > 0 && !other.ptr_eq(socket));
        known.push(socket.clone());
    }

    /// Whether the kernel of a node answers the leader or a witness.
    pub(super) async fn probe(&self, node: &Node, witnesses: &[Node]) -> bool {
        let store = &self.inner.store;
        if node.id == store.node() {
            return true;
        }
        let request = ReachRequest { address: node.address, timeout_milliseconds: Milliseconds::from(PROBE_TIMEOUT).0 };
        let ask = async |witness| {
            tokio::time::sleep(WITNESS_DELAY).await;
            reach_from(store, witness, request).await.is_some_and(|reach| reach != Reach::Silent)
        };
        let mut answers = FuturesUnordered::new();
        answers.push(self.acknowledges(node.id).boxed());
        if node.description.behind_nat {
            // Only a running kernel closes connections so soon, as when the daemon restarts.
            let is_closed = |sockets: &Vec<Weak<OwnedFd>>| sockets.last().is_some_and(|last| last.strong_count() == 0);
            if self.inner.sockets.lock().get(&node.id).is_some_and(is_closed) {
                return true;
            }
            // Its address may be that of a stranger at the site of the prober, but it listens at every controller.
            let state = store.state();
            for relay in witnesses.iter().filter(|witness| state.controllers.contains_key(&witness.id)) {
                let responds = store.mesh().responds_through(relay.address, (node.id, node.address));
                answers
                    .push(tokio::time::timeout(PROBE_TIMEOUT, responds).map(|responds| responds == Ok(true)).boxed());
            }
        } else {
            answers.push(async { tcp::reach(node.address, PROBE_TIMEOUT).await != Reach::Silent }.boxed());
            answers.extend(witnesses.iter().map(|witness| ask(witness).boxed()));
        }
        while let Some(has_answered) = answers.next().await {
            if has_answered {
                return true;
            }
        }
        false
    }

    /// Whether a packet arrives on a connection that the node has opened.
    async fn acknowledges(&self, node: NodeId) -> bool {
        let (started, sockets) = (Instant::now(), self.inner.sockets.lock().get(&node).cloned().unwrap_or_default());
        let open = || sockets.iter().filter_map(Weak::upgrade);
        // Keepalives wait for an idle second, and the other probes of many such hosts would load a leader that is behind already.
        if open().any(|socket| tcp::silence(&socket).is_ok_and(|silence| silence < WITNESS_DELAY)) {
            return true;
        }
        if open().filter(|socket| tcp::start_keepalives(socket).is_ok()).count() == 0 {
            return false;
        }
        while started.elapsed() < PROBE_TIMEOUT {
            tokio::time::sleep(POLL_INTERVAL).await;
            if open().any(|socket| tcp::silence(&socket).is_ok_and(|silence| silence < started.elapsed())) {
                return true;
            }
        }
        false
    }

    /// Those whose daemon gives no sign from now on: no response to a request, and no heartbeat. Only for the leader.
    pub(crate) async fn silent_among(&self, nodes: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let (started, store) = (Instant::now(), &self.inner.store);
        let (state, limit) = (store.state(), (store.tuning().node_heartbeat * 2).min(MAX_CONFIRMATION));
        let others = nodes.iter().filter(|node| **node != store.node()).filter_map(|node| state.nodes.get(node));
        let checks = others.map(|node| async move {
            let (target, headers) = ((node.id, node.address), http::HeaderMap::new());
            let request = store.mesh().send_at_once(target, http::Method::HEAD, "/", headers, "".into(), limit);
            let heartbeat = async {
                while self.inner.last_heard.lock().get(&node.id).is_none_or(|at| *at < started) {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                Ok(_) = request => None,
                heard = tokio::time::timeout(limit, heartbeat) => heard.is_err().then_some(node.id),
            }
        });
        join_all(checks.collect::<Vec<_>>()).await.into_iter().flatten().collect()
    }
}
