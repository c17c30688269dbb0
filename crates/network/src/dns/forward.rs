//! Forwards queries to upstream servers, trying each in turn. Identical queries are coalesced, and responses are
//! cached.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use hickory_proto::op::ResponseCode;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, watch};

use super::cache::{Cache, Key};
use super::exchange::{self, QueryNamespace};
use super::message::{ParsedQuery, Reply};
use super::metrics::NameMetrics;
use super::resolv_conf::ResolverFile;

/// Total timeout for all upstream servers. Must be below the five seconds that resolvers wait.
const TIMEOUT: Duration = Duration::from_millis(4500);
/// Timeout per server while other servers remain.
const PER_SERVER_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long an unresponsive server stays at the end of the list.
const DEMOTION: Duration = Duration::from_secs(30);
/// How often to check the host's resolv.conf for changes.
const FILE_INTERVAL: Duration = Duration::from_secs(1);
const PORT: u16 = 53;

/// Upstream servers and the namespace to query them from.
#[derive(Debug, Clone)]
pub(crate) struct Route {
    pub place: QueryNamespace,
    pub servers: Arc<[SocketAddr]>,
    /// Routes with the same scope share cached responses.
    pub scope: u64,
}

/// Allocates a unique scope.
pub(crate) fn new_scope() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Adds the DNS port to each address.
pub(crate) fn addresses(servers: &[IpAddr]) -> Arc<[SocketAddr]> {
    servers.iter().map(|&server| SocketAddr::new(server, PORT)).collect()
}

/// Forwards the queries of all containers on this host.
#[derive(Debug)]
pub(crate) struct Forwarder {
    host_file: PathBuf,
    metrics: NameMetrics,
    /// Limits outstanding queries across all containers.
    permits: Semaphore,
    state: Mutex<State>,
    host: Mutex<HostServers>,
}

/// Yields the response to an in-flight query.
type Pending = watch::Receiver<Option<Arc<Reply>>>;

#[derive(Debug)]
struct State {
    cache: Cache,
    in_flight: HashMap<Key, Pending>,
    demoted: HashMap<SocketAddr, Instant>,
}

/// The nameservers last read from the host's resolv.conf.
#[derive(Debug)]
struct HostServers {
    looked_at: Option<Instant>,
    modified: Option<SystemTime>,
    servers: Arc<[SocketAddr]>,
    scope: u64,
}

impl Forwarder {
    pub fn new(host_file: PathBuf, cache_entries: usize, max_outstanding: usize, metrics: NameMetrics) -> Self {
        Self {
            host_file,
            metrics,
            permits: Semaphore::new(max_outstanding),
            state: Mutex::new(State {
                cache: Cache::new(cache_entries),
                in_flight: HashMap::new(),
                demoted: HashMap::new(),
            }),
            host: Mutex::new(HostServers {
                looked_at: None,
                modified: None,
                servers: Arc::new([]),
                scope: new_scope(),
            }),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// The route to the host's nameservers. Reloads resolv.conf if it changed.
    pub fn host_route(&self) -> Route {
        let mut host = self.host.lock();
        let now = Instant::now();
        if host.looked_at.is_none_or(|then| now.saturating_duration_since(then) >= FILE_INTERVAL) {
            host.looked_at = Some(now);
            let modified = std::fs::metadata(&self.host_file).and_then(|file| file.modified()).ok();
            if modified.is_none() || modified != host.modified {
                host.modified = modified;
                self.read_host_file(&mut host);
            }
        }
        Route { place: QueryNamespace::Host, servers: Arc::clone(&host.servers), scope: host.scope }
    }

    fn read_host_file(&self, host: &mut HostServers) {
        match std::fs::read_to_string(&self.host_file) {
            Ok(text) => {
                let servers = addresses(&ResolverFile::parse(&text).servers);
                if servers != host.servers {
                    host.servers = servers;
                    host.scope = new_scope();
                }
            }
            // Keep the previous servers: another process may be replacing the file.
            Err(error) => tracing::debug!(file = %self.host_file.display(), %error, "could not read resolv.conf"),
        }
    }

    /// Returns an unexpired cached response.
    pub fn cached(&self, route: &Route, asked: &ParsedQuery) -> Option<Reply> {
        let reply = self.lock().cache.get(&Key::new(route.scope, asked), Instant::now());
        if reply.is_some() {
            self.metrics.cached.inc();
        }
        reply
    }

    /// Returns the upstream response, or SERVFAIL if no server responds.
    pub async fn forward(self: &Arc<Self>, route: &Route, asked: &ParsedQuery) -> Arc<Reply> {
        let key = Key::new(route.scope, asked);
        let mut pending = self.join(key, route, asked);
        match pending.wait_for(Option::is_some).await {
            Ok(reply) => reply.as_ref().map_or_else(failed, Arc::clone),
            // The query task ended without a response.
            Err(_) => failed(),
        }
    }

    /// Joins an identical in-flight query, or starts a new one.
    fn join(self: &Arc<Self>, key: Key, route: &Route, asked: &ParsedQuery) -> Pending {
        let mut state = self.lock();
        if let Some(pending) = state.in_flight.get(&key) {
            return pending.clone();
        }
        let (sender, receiver) = watch::channel(None);
        state.in_flight.insert(key.clone(), receiver.clone());
        drop(state);
        let (forwarder, route, asked) = (Arc::clone(self), route.clone(), asked.clone());
        // Use a separate task so that the query continues if the first client goes away.
        stack_spawn::spawn(async move {
            let guard = Finished { forwarder: &forwarder, key };
            let reply = Arc::new(forwarder.ask_all(&route, &asked).await);
            forwarder.lock().cache.put(guard.key.clone(), &reply, Instant::now());
            drop(guard);
            // All receivers may be gone.
            let _ = sender.send(Some(reply));
        });
        receiver
    }

    async fn ask_all(&self, route: &Route, asked: &ParsedQuery) -> Reply {
        let Ok(_permit) = self.permits.try_acquire() else {
            self.metrics.refused.inc();
            return Reply::empty(ResponseCode::ServFail);
        };
        self.metrics.forwarded.inc();
        let started = Instant::now();
        let servers = self.in_order(&route.servers, started);
        let mut worst: Option<Reply> = None;
        // Try a single server twice, since UDP packets can be lost.
        let rounds = if servers.len() == 1 { 2 } else { 1 };
        for server in std::iter::repeat_n(&servers, rounds).flatten() {
            let left = TIMEOUT.saturating_sub(started.elapsed());
            if left.is_zero() {
                break;
            }
            match self.ask_one(route, *server, asked, left.min(PER_SERVER_TIMEOUT)).await {
                Ok(reply) if is_final(reply.code) => return reply,
                Ok(reply) => worst = Some(reply),
                Err(error) => {
                    tracing::debug!(%server, error = %error, "upstream DNS server did not respond");
                    self.lock().demoted.insert(*server, Instant::now() + DEMOTION);
                }
            }
        }
        self.metrics.failures.inc();
        worst.unwrap_or_else(|| Reply::empty(ResponseCode::ServFail))
    }

    async fn ask_one(
        &self,
        route: &Route,
        server: SocketAddr,
        asked: &ParsedQuery,
        timeout: Duration,
    ) -> Result<Reply, exchange::ExchangeError> {
        let reply = exchange::ask(&route.place, server, asked, true, timeout).await?;
        if reply.code == ResponseCode::FormErr {
            // The server does not support EDNS.
            return exchange::ask(&route.place, server, asked, false, timeout).await;
        }
        Ok(reply)
    }

    /// Orders the servers so that recently unresponsive ones come last.
    fn in_order(&self, servers: &[SocketAddr], now: Instant) -> Vec<SocketAddr> {
        let mut state = self.lock();
        state.demoted.retain(|_, until| now < *until);
        let (mut first, after): (Vec<_>, Vec<_>) =
            servers.iter().copied().partition(|server| !state.demoted.contains_key(server));
        first.extend(after);
        first
    }
}

/// Whether the response is definitive, so that no other server needs to be tried.
fn is_final(code: ResponseCode) -> bool {
    matches!(code, ResponseCode::NoError | ResponseCode::NXDomain)
}

fn failed() -> Arc<Reply> {
    Arc::new(Reply::empty(ResponseCode::ServFail))
}

/// Removes a query from the in-flight map, however its task ends.
struct Finished<'a> {
    forwarder: &'a Forwarder,
    key: Key,
}

impl Drop for Finished<'_> {
    fn drop(&mut self) {
        self.forwarder.lock().in_flight.remove(&self.key);
    }
}
