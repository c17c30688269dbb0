//! Additional data in Raft messages: the sender's address, clock and membership index.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use axum::extract::{Request, State as Shared};
use axum::middleware::Next;
use axum::response::Response;
use http::{HeaderMap, HeaderValue};
use openraft::RaftMetrics;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::type_config::alias::WatchReceiverOf;
use parking_lot::{Mutex, MutexGuard};
use stack_identity::Peer;
use stack_model::{NodeId, Timestamp};
use stack_planner::State;
use tokio::sync::watch;

use super::addresses::Addresses;
use super::clock::ClusterClock;
use crate::raft::network::{self, Greeter};
use crate::raft::types::{Member, Types};

/// The header with the sender's listen address.
const ADDRESS: &str = "x-stack-address";
/// The header with the sender's clock, in milliseconds since the Unix epoch.
const CLOCK: &str = "x-stack-clock";
/// The header with the log index of the sender's newest Raft membership.
const MEMBERSHIP: &str = "x-stack-membership";

/// Reads this host's clock.
pub type Clock = Arc<dyn Fn() -> Timestamp + Send + Sync>;

#[derive(Default)]
struct Neighbour {
    addresses: Addresses,
    clock: ClusterClock,
    /// The controllers that have sent a greeting. Older versions never do.
    greeted: BTreeSet<NodeId>,
    /// When a leader was last heard from.
    led: Option<Instant>,
    /// Its node, until this controller leads.
    leader: Option<NodeId>,
}

/// This controller's view of the other controllers.
pub(super) struct Neighbours {
    own_address: Option<SocketAddr>,
    own_clock: Clock,
    state: watch::Receiver<Arc<State>>,
    /// Set once Raft has started.
    metrics: OnceLock<WatchReceiverOf<Types, RaftMetrics<Types>>>,
    since: Instant,
    known: Mutex<Neighbour>,
    /// Why the other controllers have excluded this one.
    left_behind: watch::Sender<Option<Arc<str>>>,
}

impl fmt::Debug for Neighbours {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Neighbours").finish_non_exhaustive()
    }
}

impl Neighbours {
    pub(super) fn new(own_address: Option<SocketAddr>, own_clock: Clock, state: watch::Receiver<Arc<State>>) -> Self {
        let left_behind = watch::Sender::new(None);
        let (metrics, known) = (OnceLock::new(), Mutex::default());
        Self { own_address, own_clock, state, metrics, since: Instant::now(), known, left_behind }
    }

    pub(super) fn follow(&self, metrics: WatchReceiverOf<Types, RaftMetrics<Types>>) {
        self.metrics.get_or_init(|| metrics);
    }

    /// Whether the sender of a Raft message has a membership that this controller has not applied yet. Earlier releases do not
    /// tell.
    ///
    /// Terms are not compared, because a recovery resets them. Its index is beyond any of the previous group.
    pub(super) fn lags_behind(&self, greeting: &HeaderMap) -> bool {
        let theirs = greeting.get(MEMBERSHIP).and_then(|value| value.to_str().ok()?.parse::<u64>().ok());
        let applied = self.metrics.get().and_then(|metrics| Some(metrics.borrow_watched().last_applied?.index));
        theirs > applied
    }

    fn membership_index(&self) -> Option<u64> {
        self.metrics.get()?.borrow_watched().membership_config.log_id().map(|entry| entry.index)
    }

    fn known(&self) -> MutexGuard<'_, Neighbour> {
        self.known.lock()
    }

    fn stated(&self, node: NodeId) -> Option<SocketAddr> {
        self.state.borrow().nodes.get(&node).map(|node| node.address)
    }

    /// Cluster time, as this controller would report it as leader.
    pub(super) fn time(&self) -> Timestamp {
        let state = Arc::clone(&self.state.borrow());
        let own = (self.own_clock)();
        self.known().clock.read(self.since.elapsed(), own, state.time, |node| state.controllers.contains_key(&node))
    }

    /// Whether a controller's version supports greetings.
    pub(super) fn has_greeted(&self, node: NodeId) -> bool {
        self.known().greeted.contains(&node)
    }

    /// Returns the reason once the other controllers have excluded this one.
    pub(super) async fn are_gone(&self) -> Arc<str> {
        let mut left_behind = self.left_behind.subscribe();
        let reason = left_behind.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
        match reason {
            Some(reason) => reason,
            None => std::future::pending().await,
        }
    }

    /// The time since a leader was last heard from.
    pub(super) fn since_led(&self) -> Option<Duration> {
        self.known().led.map(|led| led.elapsed())
    }

    pub(super) fn take_leader(&self) -> Option<NodeId> {
        self.known().leader.take()
    }
}

impl Greeter for Neighbours {
    fn left_behind(&self, reason: &str) {
        self.left_behind.send_replace(Some(reason.into()));
    }

    fn address_of(&self, member: &Member) -> SocketAddr {
        let stated = self.stated(member.node);
        self.known().addresses.of(member.node, stated).unwrap_or(member.address)
    }

    fn silent(&self, node: NodeId, address: SocketAddr) {
        self.known().addresses.silent(node, address);
    }

    fn greeting(&self) -> HeaderMap {
        let mut greeting = HeaderMap::new();
        greeting.insert(CLOCK, HeaderValue::from((self.own_clock)().0));
        if let Some(index) = self.membership_index() {
            greeting.insert(MEMBERSHIP, HeaderValue::from(index));
        }
        if let Some(address) = self.own_address
            && let Ok(address) = HeaderValue::from_str(&address.to_string())
        {
            greeting.insert(ADDRESS, address);
        }
        greeting
    }

    fn greeted(&self, node: NodeId, greeting: &HeaderMap) {
        let text = |name| greeting.get(name).and_then(|value| value.to_str().ok());
        let stated = self.stated(node);
        let mut known = self.known();
        if let Some(address) = text(ADDRESS).and_then(|text| text.parse().ok()) {
            known.addresses.heard(node, address, stated);
        }
        if let Some(clock) = text(CLOCK).and_then(|text| text.parse().ok()) {
            known.clock.heard(node, Timestamp(clock), self.since.elapsed());
            known.greeted.insert(node);
        }
    }
}

/// Middleware for the Raft routes: reads the greeting headers of a request, and adds them to the response.
pub(super) async fn greet(Shared(neighbours): Shared<Arc<Neighbours>>, request: Request, next: Next) -> Response {
    let sender = request.extensions().get::<Peer>().and_then(Peer::node).map(|(node, _)| node);
    if let Some(sender) = sender {
        neighbours.greeted(sender, request.headers());
    }
    let is_by_leader = request.uri().path() == network::APPEND;
    let mut response = next.run(request).await;
    if is_by_leader && response.status().is_success() {
        let mut known = neighbours.known();
        (known.led, known.leader) = (Some(Instant::now()), sender);
    }
    response.headers_mut().extend(neighbours.greeting());
    response
}
