//! The connection to the presumed leader, which all loops of a node's session share.
//!
//! A handshake costs a controller as much as ten requests. If every failure caused one, the nodes of a large cluster would keep an
//! overloaded leader overloaded. So connections are reused while the leader is sought, timeouts grow, and nodes reconnect at different times.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use stack_api::routes::Route;
use stack_api::{Client, ClientError, ErrorCode};
use tokio::sync::watch;
use tokio::time::Instant;

/// The controller answers a long poll within 30 s, which a large cluster stretches.
pub const WATCH_TIMEOUT: Duration = Duration::from_secs(40);
/// If the leader takes longer than this, another controller is tried.
pub const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1200);
const MAX_REDIRECTS: u32 = 2;
/// How often timeouts double what a large cluster adds to them.
const MAX_DOUBLINGS: u32 = 3;
/// After this many timeouts in a row, the connection is more likely broken than the controller busy.
const MAX_TIMEOUTS: u32 = 3;

/// Creates a client for one controller, with the node's current certificate.
pub type Connect = Arc<dyn Fn(SocketAddr) -> Result<Client, ClientError> + Send + Sync>;
/// Is told of each failed call.
pub type OnFailure = Arc<dyn Fn(Route, &ClientError) + Send + Sync>;

#[derive(Clone)]
struct Connection {
    /// Higher than that of every earlier connection, also to the same address.
    serial: u64,
    address: SocketAddr,
    client: Client,
    /// Since its last response.
    timeouts: u32,
    /// Calls wait for it.
    not_before: Option<Instant>,
}

/// Why a controller is left.
#[derive(Clone, Copy)]
enum Failure {
    Refused { redirect: Option<SocketAddr> },
    TimedOut,
    Broken,
}

#[derive(Default)]
struct Known {
    controllers: Vec<SocketAddr>,
    current: Option<Connection>,
    /// The connections that were left since a leader last answered, if they may still work.
    spare: BTreeMap<SocketAddr, Connection>,
    last_serial: u64,
    /// Zero in a small cluster.
    heartbeat_delay: Duration,
    /// When that delay ends, after the last accepted heartbeat.
    heartbeat_due: Option<Instant>,
    doublings: u32,
}

impl Known {
    /// Spreads the reconnects of all nodes. Their heartbeats are spread already, and the next one must not be late.
    fn reconnect_time(&self) -> Instant {
        let now = Instant::now();
        self.heartbeat_due
            .filter(|due| *due > now)
            .unwrap_or_else(|| now + self.heartbeat_delay.mul_f64(rand::random()))
    }
}

pub struct Leader {
    connect: Connect,
    known: Mutex<Known>,
    /// The serial of the newest connection on which a call has succeeded.
    confirmed: watch::Sender<u64>,
    on_failure: OnFailure,
}

impl Leader {
    #[must_use]
    pub fn new(controllers: Vec<SocketAddr>, connect: Connect, on_failure: OnFailure) -> Self {
        let known = Mutex::new(Known { controllers, ..Known::default() });
        Self { connect, known, confirmed: watch::Sender::new(0), on_failure }
    }

    pub fn address(&self) -> Option<SocketAddr> {
        self.known.lock().current.as_ref().map(|current| current.address)
    }

    /// Takes the delay of a heartbeat's response, which tells the size of the cluster.
    pub fn note_heartbeat(&self, delay: Duration) {
        let mut known = self.known.lock();
        (known.heartbeat_delay, known.doublings) = (delay, known.doublings.saturating_sub(1));
        known.heartbeat_due = Some(Instant::now() + delay);
    }

    /// An interval of an idle host, for the size of the cluster.
    pub fn stretched(&self, interval: Duration) -> Duration {
        stack_api::session::stretched(interval, self.known.lock().heartbeat_delay)
    }

    /// What a large cluster adds to each timeout.
    fn extra_time(&self) -> Duration {
        let known = self.known.lock();
        known.heartbeat_delay / 2 * (1 << known.doublings)
    }

    /// One with connections of its own, which tries `first` first.
    #[must_use]
    pub fn separate(&self, first: Option<SocketAddr>) -> Self {
        let mut controllers = self.known.lock().controllers.clone();
        controllers.sort_by_key(|address| Some(*address) != first);
        Self::new(controllers, Arc::clone(&self.connect), Arc::clone(&self.on_failure))
    }

    /// Returns whether the addresses have changed.
    pub fn set_controllers(&self, controllers: &[SocketAddr]) -> bool {
        let mut known = self.known.lock();
        let is_changed = !controllers.is_empty() && known.controllers != controllers;
        if is_changed {
            known.controllers = controllers.to_vec();
        }
        is_changed
    }

    /// Calls the presumed leader and follows redirects. After a transient failure, later calls go to the next controller.
    ///
    /// # Errors
    /// Fails as the last controller that was asked has failed.
    pub async fn call<Q, B, A>(
        &self,
        route: Route,
        query: Option<&Q>,
        body: Option<&B>,
        timeout: Duration,
    ) -> Result<A, ClientError>
    where
        Q: Serialize + Sync,
        B: Serialize + Sync,
        A: DeserializeOwned,
    {
        let mut redirects = 0;
        loop {
            let connection = self.current()?;
            if let Some(at) = connection.not_before.filter(|at| *at > Instant::now()) {
                tokio::time::sleep_until(at).await;
                continue;
            }
            let response = connection.client.call(route, &[], query, body, timeout + self.extra_time()).await;
            if let Err(error) = &response {
                (self.on_failure)(route, error);
            }
            if !self.record(&connection, response.as_ref().err()) || redirects == MAX_REDIRECTS {
                return response;
            }
            redirects += 1;
        }
    }

    /// A long poll. It cannot tell a stalled controller from one without changes, so it is repeated as soon as a heartbeat or
    /// another call succeeds on a newer connection. The host would otherwise count as ready while it learns nothing.
    ///
    /// # Errors
    /// As for [`Self::call`].
    pub async fn poll<Q, B, A>(&self, route: Route, query: Option<&Q>, body: Option<&B>) -> Result<A, ClientError>
    where
        Q: Serialize + Sync,
        B: Serialize + Sync,
        A: DeserializeOwned,
    {
        let mut confirmed = self.confirmed.subscribe();
        loop {
            let serial = self.current()?.serial;
            tokio::select! {
                biased;
                response = self.call(route, query, body, self.stretched(WATCH_TIMEOUT)) => return response,
                _ = confirmed.wait_for(|confirmed| *confirmed > serial) => {}
            }
        }
    }

    /// The wait after a failed poll. It ends when another call reaches a leader again: a host that learns of its stopped tasks
    /// before it learns of their successors refuses connections in between.
    pub async fn back_off(&self, delay: Duration) {
        let _ = tokio::time::timeout(delay, self.confirmed.subscribe().changed()).await;
    }

    /// Makes later requests use the node's current certificate and CA.
    pub fn reconnect(&self) {
        let mut known = self.known.lock();
        known.spare.clear();
        if let Some(current) = known.current.take() {
            // The next call reports the error.
            let _ = self.open(&mut known, current.address, None);
        }
    }

    /// Switches from the current controller to the next.
    pub fn switch_to_next(&self) {
        if let Ok(current) = self.current() {
            self.switch_from(&current, Failure::Refused { redirect: None });
        }
    }

    /// Takes the outcome of a call. Returns whether it was a redirect.
    fn record(&self, connection: &Connection, error: Option<&ClientError>) -> bool {
        let Some(error) = error else {
            self.confirmed.send_if_modified(|confirmed| {
                let is_newer = connection.serial > *confirmed;
                *confirmed = connection.serial.max(*confirmed);
                is_newer
            });
            let known = &mut *self.known.lock();
            if let Some(current) = known.current.as_mut().filter(|current| current.serial == connection.serial) {
                current.timeouts = 0;
                known.spare.clear();
            }
            return false;
        };
        let redirect = error.refused().filter(|body| body.code == ErrorCode::NotLeader);
        let redirect = redirect.and_then(|body| body.leader.as_deref()?.parse().ok());
        if error.is_transient() {
            let failure = match error {
                ClientError::Refused(_) => Failure::Refused { redirect },
                ClientError::Unreachable { source, .. } if source.is_timeout() => Failure::TimedOut,
                _ => Failure::Broken,
            };
            self.switch_from(connection, failure);
        } else if error.refused().is_some_and(|body| body.code == ErrorCode::Unauthenticated) {
            // The client may still have the certificate from before a renewal.
            self.reconnect();
        }
        redirect.is_some()
    }

    fn current(&self) -> Result<Connection, ClientError> {
        let mut known = self.known.lock();
        if let Some(current) = &known.current {
            return Ok(current.clone());
        }
        let Some(&address) = known.controllers.first() else {
            return Err(ClientError::Unexpected {
                target: "the controllers".to_owned(),
                reason: "no address is known".to_owned(),
            });
        };
        self.open(&mut known, address, None)
    }

    fn open(
        &self,
        known: &mut Known,
        address: SocketAddr,
        not_before: Option<Instant>,
    ) -> Result<Connection, ClientError> {
        let (client, timeouts) = match known.spare.remove(&address) {
            Some(spare) => (spare.client, spare.timeouts),
            None => ((self.connect)(address)?, 0),
        };
        known.last_serial += 1;
        let connection = Connection { serial: known.last_serial, address, client, timeouts, not_before };
        Ok(known.current.insert(connection).clone())
    }

    /// Switches to the controller that a failed one redirected to, or else to the next one.
    fn switch_from(&self, failed: &Connection, failure: Failure) {
        let mut known = self.known.lock();
        // A late failure says nothing about a newer connection.
        if known.current.as_ref().is_some_and(|current| current.serial != failed.serial) {
            return;
        }
        let timeouts = known.current.take().map_or(MAX_TIMEOUTS, |current| current.timeouts + 1);
        // All nodes learn of the end of a leader in the same moment, except by their timeouts.
        let (redirect, is_simultaneous) = match failure {
            Failure::Refused { redirect } => {
                known.spare.insert(failed.address, Connection { timeouts: 0, ..failed.clone() });
                (redirect, *self.confirmed.borrow() == failed.serial)
            }
            Failure::TimedOut => {
                known.doublings = MAX_DOUBLINGS.min(known.doublings + 1);
                if !known.heartbeat_delay.is_zero() && timeouts < MAX_TIMEOUTS {
                    known.spare.insert(failed.address, Connection { timeouts, ..failed.clone() });
                }
                (None, false)
            }
            Failure::Broken => (None, true),
        };
        let not_before = is_simultaneous.then(|| known.reconnect_time());
        let next = redirect.or_else(|| {
            let position = known.controllers.iter().position(|known| *known == failed.address);
            let next = position.map_or(0, |position| position + 1);
            known.controllers.get(next).or_else(|| known.controllers.first()).copied()
        });
        if let Some(next) = next {
            // The next call reports the error.
            let _ = self.open(&mut known, next, not_before);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use axum::Json;
    use axum::http::StatusCode;
    use stack_api::error::ErrorBody;
    use stack_api::{Endpoint, routes};
    use tokio::net::UnixListener;

    use super::*;

    const NOTHING: Option<&()> = None;

    /// Two controllers, whose sockets are named after their ports. Only the second responds.
    fn beside_a_stalled_controller(directory: &Path) -> (Leader, UnixListener) {
        let listen = |port| UnixListener::bind(directory.join(port)).unwrap();
        stack_spawn::spawn(axum::serve(listen("2"), axum::Router::new().fallback(async || "2")).into_future());
        let sockets = directory.to_owned();
        let connect =
            move |address: SocketAddr| Client::new(Endpoint::Socket(sockets.join(address.port().to_string())), None);
        let controllers = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        (Leader::new(controllers.into(), Arc::new(connect), Arc::new(|_, _| ())), listen("1"))
    }

    async fn heartbeat(leader: &Leader, timeout: Duration) -> Result<u8, ClientError> {
        leader.call(routes::NODE_HEARTBEAT, NOTHING, NOTHING, timeout).await
    }

    #[tokio::test]
    async fn a_long_poll_follows_the_heartbeats_to_another_controller() {
        let directory = tempfile::tempdir().unwrap();
        let (leader, stalled) = beside_a_stalled_controller(directory.path());
        let heartbeats = async {
            let open_poll = stalled.accept().await.unwrap();
            heartbeat(&leader, Duration::from_millis(10)).await.unwrap_err();
            heartbeat(&leader, WATCH_TIMEOUT).await.unwrap();
            open_poll
        };
        let (response, _open) =
            tokio::join!(leader.poll::<_, _, u8>(routes::NODE_NETWORKS, NOTHING, NOTHING), heartbeats);
        assert_eq!(response.unwrap(), 2);
    }

    #[tokio::test]
    async fn the_backoff_of_a_poll_ends_with_the_first_answered_heartbeat() {
        let directory = tempfile::tempdir().unwrap();
        let (leader, _stalled) = beside_a_stalled_controller(directory.path());
        heartbeat(&leader, Duration::from_millis(10)).await.unwrap_err();
        let backoff = tokio::time::timeout(WATCH_TIMEOUT, leader.back_off(10 * WATCH_TIMEOUT));
        let (ended, response) = tokio::join!(backoff, heartbeat(&leader, WATCH_TIMEOUT));
        assert!(ended.is_ok() && response.is_ok());
    }

    #[tokio::test]
    async fn a_late_failure_does_not_end_a_newer_connection_to_the_same_controller() {
        let directory = tempfile::tempdir().unwrap();
        let (leader, _stalled) = beside_a_stalled_controller(directory.path());
        let timeout = heartbeat(&leader, Duration::from_millis(10)).await.unwrap_err();
        let earlier = leader.current().unwrap();
        leader.reconnect();
        leader.record(&earlier, Some(&timeout));
        assert_eq!(heartbeat(&leader, WATCH_TIMEOUT).await.unwrap(), 2);
    }

    /// The first controller responds like `leader`, and the second redirects to it. Also returns the count of new clients.
    fn with_a_follower(directory: &Path, leader: axum::Router) -> (Leader, Arc<AtomicUsize>) {
        let mut redirect = ErrorBody::new(ErrorCode::NotLeader, "a follower");
        redirect.leader = Some("127.0.0.1:1".to_owned());
        let follower = axum::Router::new().fallback(async move || (StatusCode::MISDIRECTED_REQUEST, Json(redirect)));
        for (port, router) in [("1", leader), ("2", follower)] {
            stack_spawn::spawn(axum::serve(UnixListener::bind(directory.join(port)).unwrap(), router).into_future());
        }
        let (sockets, clients) = (directory.to_owned(), Arc::new(AtomicUsize::new(0)));
        let counter = Arc::clone(&clients);
        let connect = move |address: SocketAddr| {
            counter.fetch_add(1, Ordering::SeqCst);
            Client::new(Endpoint::Socket(sockets.join(address.port().to_string())), None)
        };
        let controllers = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        (Leader::new(controllers.into(), Arc::new(connect), Arc::new(|_, _| ())), clients)
    }

    fn electing() -> axum::Router {
        let response = (StatusCode::SERVICE_UNAVAILABLE, Json(ErrorBody::new(ErrorCode::Unavailable, "no leader")));
        axum::Router::new().fallback(async move || response)
    }

    #[tokio::test]
    async fn an_election_takes_one_connection_to_each_controller() {
        let directory = tempfile::tempdir().unwrap();
        let (leader, clients) = with_a_follower(directory.path(), electing());
        for _ in 0..10 {
            assert!(heartbeat(&leader, WATCH_TIMEOUT).await.unwrap_err().refused().is_some());
        }
        assert_eq!(clients.load(Ordering::SeqCst), 2);
        leader.reconnect();
        heartbeat(&leader, WATCH_TIMEOUT).await.unwrap_err();
        assert_eq!(clients.load(Ordering::SeqCst), 4, "a connection with the old certificate is reused");
    }

    #[tokio::test]
    async fn only_a_large_cluster_keeps_the_connection_to_a_slow_leader_and_not_for_ever() {
        for (delay, expected) in [(0, [2, 3, 4, 5]), (2, [2, 2, 2, 3])] {
            let directory = tempfile::tempdir().unwrap();
            let stalled = axum::Router::new().fallback(std::future::pending::<()>);
            let (leader, clients) = with_a_follower(directory.path(), stalled);
            leader.note_heartbeat(Duration::from_millis(delay));
            let mut counts = Vec::new();
            for _ in expected {
                heartbeat(&leader, Duration::from_millis(10)).await.unwrap_err();
                counts.push(clients.load(Ordering::SeqCst));
                let follower = leader.current().unwrap();
                let redirect = follower.client.invoke::<u8>(routes::NODE_HEARTBEAT, &[], WATCH_TIMEOUT).await;
                assert!(leader.record(&follower, redirect.as_ref().err()));
            }
            assert_eq!(counts, expected);
            assert_eq!(leader.extra_time(), Duration::from_millis(4 * delay));
            leader.note_heartbeat(Duration::from_millis(delay));
            assert_eq!(leader.extra_time(), Duration::from_millis(2 * delay));
        }
    }

    #[tokio::test]
    async fn a_node_of_a_large_cluster_reconnects_when_its_heartbeat_is_due() {
        let directory = tempfile::tempdir().unwrap();
        let ((leader, _), delay) = (with_a_follower(directory.path(), electing()), Duration::from_secs(1000));
        leader.record(&leader.current().unwrap(), None);
        let earliest = Instant::now() + delay;
        leader.note_heartbeat(delay);
        let latest = Instant::now() + delay;
        assert_eq!(leader.stretched(WATCH_TIMEOUT), WATCH_TIMEOUT + 20 * delay);
        heartbeat(&leader, WATCH_TIMEOUT).await.unwrap_err();
        assert!((earliest..=latest).contains(&leader.current().unwrap().not_before.unwrap()));
        let early = tokio::time::timeout(Duration::from_millis(100), heartbeat(&leader, WATCH_TIMEOUT)).await;
        assert!(early.is_err());
    }

    #[test]
    fn overdue_nodes_reconnect_at_random_times() {
        let delay = Duration::from_secs(1000);
        let known = Known { heartbeat_delay: delay, heartbeat_due: Some(Instant::now()), ..Known::default() };
        let mut waits: Vec<Duration> = (0..50).map(|_| known.reconnect_time() - Instant::now()).collect();
        waits.sort();
        assert!(waits[0] < delay / 2 && delay / 2 < waits[49] && waits[49] <= delay, "{waits:?}");
    }
}
