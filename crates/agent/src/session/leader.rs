//! The connection to the presumed leader, which all loops of a session share.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use stack_api::routes::Route;
use stack_api::{Client, ClientError, ErrorCode};
use tokio::sync::watch;

use crate::reconcile::metrics::AgentMetrics;

/// The controller answers a long poll within 30 s, which a large cluster stretches.
pub(super) const WATCH_TIMEOUT: Duration = Duration::from_secs(40);
const MAX_REDIRECTS: u32 = 2;

/// Creates a client for one controller, with the node's current certificate.
pub type Connect = Arc<dyn Fn(SocketAddr) -> Result<Client, ClientError> + Send + Sync>;

#[derive(Clone)]
struct Connection {
    /// Higher than that of every earlier connection, also to the same address.
    serial: u64,
    address: SocketAddr,
    client: Client,
}

struct Known {
    controllers: Vec<SocketAddr>,
    current: Option<Connection>,
    last_serial: u64,
    heartbeat_delay: Duration,
}

pub(super) struct Leader {
    connect: Connect,
    known: Mutex<Known>,
    /// The serial of the newest connection on which a call has succeeded.
    confirmed: watch::Sender<u64>,
    metrics: AgentMetrics,
}

impl Leader {
    pub(super) fn new(controllers: Vec<SocketAddr>, connect: Connect, metrics: AgentMetrics) -> Self {
        let known = Mutex::new(Known { controllers, current: None, last_serial: 0, heartbeat_delay: Duration::ZERO });
        Self { connect, known, confirmed: watch::Sender::new(0), metrics }
    }

    pub(super) fn address(&self) -> Option<SocketAddr> {
        self.known.lock().current.as_ref().map(|current| current.address)
    }

    pub(super) fn set_heartbeat_delay(&self, delay: Duration) {
        self.known.lock().heartbeat_delay = delay;
    }

    /// A new connection costs a busy leader more than a heartbeat does, and a large cluster has more time.
    pub(super) fn heartbeat_timeout(&self) -> Duration {
        super::HEARTBEAT_TIMEOUT + self.known.lock().heartbeat_delay / 2
    }

    /// An interval of an idle host, for the size of the cluster.
    pub(super) fn stretched(&self, interval: Duration) -> Duration {
        stack_api::session::stretched(interval, self.known.lock().heartbeat_delay)
    }

    /// One with connections of its own, which tries `first` first.
    pub(super) fn separate(&self, first: Option<SocketAddr>) -> Self {
        let mut controllers = self.known.lock().controllers.clone();
        controllers.sort_by_key(|address| Some(*address) != first);
        Self::new(controllers, Arc::clone(&self.connect), self.metrics.clone())
    }

    /// Returns whether the addresses have changed.
    pub(super) fn set_controllers(&self, controllers: &[SocketAddr]) -> bool {
        let mut known = self.known.lock();
        let is_changed = !controllers.is_empty() && known.controllers != controllers;
        if is_changed {
            known.controllers = controllers.to_vec();
        }
        is_changed
    }

    /// Calls the presumed leader and follows redirects. After a transient failure, later calls go to the next controller.
    pub(super) async fn call<Q, B, A>(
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
            let response = connection.client.call(route, &[], query, body, timeout).await;
            if !self.record(&connection, response.as_ref().err()) || redirects == MAX_REDIRECTS {
                return response;
            }
            redirects += 1;
        }
    }

    /// A long poll. It cannot tell a stalled controller from one without changes, so it is repeated as soon as a heartbeat or
    /// another call succeeds on a newer connection. The host would otherwise count as ready while it learns nothing.
    pub(super) async fn poll<Q, B, A>(
        &self,
        route: Route,
        query: Option<&Q>,
        body: Option<&B>,
    ) -> Result<A, ClientError>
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
    pub(super) async fn back_off(&self, delay: Duration) {
        let _ = tokio::time::timeout(delay, self.confirmed.subscribe().changed()).await;
    }

    /// Makes later requests use the node's current certificate and CA.
    pub(super) fn reconnect(&self) {
        let mut known = self.known.lock();
        if let Some(current) = known.current.take() {
            // The next call reports the error.
            let _ = self.open(&mut known, current.address);
        }
    }

    /// Switches from the current controller to the next.
    pub(super) fn switch_to_next(&self) {
        if let Ok(current) = self.current() {
            self.switch_from(&current, None);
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
            return false;
        };
        self.metrics.failed_call();
        let redirect = error.refused().filter(|body| body.code == ErrorCode::NotLeader);
        let redirect = redirect.and_then(|body| body.leader.as_deref()?.parse().ok());
        if error.is_transient() {
            self.switch_from(connection, redirect);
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
        self.open(&mut known, address)
    }

    fn open(&self, known: &mut Known, address: SocketAddr) -> Result<Connection, ClientError> {
        let client = (self.connect)(address)?;
        known.last_serial += 1;
        Ok(known.current.insert(Connection { serial: known.last_serial, address, client }).clone())
    }

    /// Switches to the controller that a failed one redirected to, or else to the next one.
    fn switch_from(&self, failed: &Connection, redirect: Option<SocketAddr>) {
        let mut known = self.known.lock();
        // A late failure says nothing about a newer connection.
        if known.current.as_ref().is_some_and(|current| current.serial != failed.serial) {
            return;
        }
        known.current = None;
        let next = redirect.or_else(|| {
            let position = known.controllers.iter().position(|known| *known == failed.address);
            let next = position.map_or(0, |position| position + 1);
            known.controllers.get(next).or_else(|| known.controllers.first()).copied()
        });
        if let Some(next) = next {
            // The next call reports the error.
            let _ = self.open(&mut known, next);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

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
        (Leader::new(controllers.into(), Arc::new(connect), AgentMetrics::default()), listen("1"))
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
}
