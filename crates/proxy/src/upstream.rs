//! The backends of routes: the choice of one, its idle connections, and its draining.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use stack_proxy::protocol::Backends;

use crate::now;
use crate::transport::{Connection, PoolKey};

/// How long an idle connection is reused, in milliseconds. It must be shorter than the keep-alive timeouts of servers: 2 s in
/// Gunicorn, 5 s in Node.js.
const MAX_IDLE_MS: u64 = 1_000;
/// How long a backend is avoided after a failed connect, in milliseconds.
const EJECTION_MS: u64 = 3_000;
/// How long requests delay the stop of a draining task, in milliseconds. The agent waits for 10 s.
const MAX_DRAIN_MS: u64 = 8_000;

/// One port of one task.
pub struct Backend {
    /// That of the first table whose routes were meant to reach it.
    pub epoch: u64,
    pub address: SocketAddr,
    /// The value of its sticky cookie.
    pub cookie: String,
    /// Requests that have not ended. A drain waits for them.
    requests: AtomicUsize,
    /// Upgraded connections, event streams and TCP connections. They count as load, and may never end.
    streams: AtomicUsize,
    is_removed: AtomicBool,
    /// It was removed without draining, so it may never respond.
    pub is_lost: AtomicBool,
    ejected_until: AtomicU64,
    /// The id of the transport in which it has passed a probe.
    pub verified_transport: AtomicU64,
    /// One for each worker.
    pools: Box<[Mutex<Pool>]>,
}

/// Idle connections with the time at which each became idle, oldest first.
type Pool = Vec<(Connection, u64)>;

/// Counts one request of a backend.
pub struct Lease {
    pub backend: Arc<Backend>,
    worker: usize,
    is_stream: bool,
    /// Returns to the pool with the lease.
    pub connection: Option<Connection>,
}

impl Lease {
    pub fn idle_connection(&self, key: PoolKey, now: u64) -> Option<Connection> {
        let mut pool = self.backend.pools[self.worker].lock();
        // A connection that is not ready is closed, or its task has not seen the end of the last response yet.
        let fresh = pool.iter().enumerate().rev().take_while(|(_, (_, since))| now < since + MAX_IDLE_MS);
        let (index, _) = fresh.take(32).find(|(_, (connection, _))| connection.key == key && connection.is_ready())?;
        Some(pool.remove(index).0)
    }

    pub fn into_stream(mut self) -> Self {
        self.backend.streams.fetch_add(1, Relaxed);
        self.counter().fetch_sub(1, SeqCst);
        self.is_stream = true;
        self
    }

    fn counter(&self) -> &AtomicUsize {
        if self.is_stream { &self.backend.streams } else { &self.backend.requests }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Some(connection) = self.connection.take().filter(|connection| !connection.is_closed()) {
            self.backend.pools[self.worker].lock().push((connection, now()));
        }
        self.counter().fetch_sub(1, SeqCst);
    }
}

/// Which backend a request wants.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Affinity<'a> {
    /// A preferred one, unless that is busier.
    Local,
    /// The one with this cookie. New sessions take turns, because they bring load only later.
    Session(Option<&'a str>),
}

impl Backend {
    fn load(&self) -> usize {
        self.requests.load(Relaxed) + self.streams.load(Relaxed)
    }

    pub fn eject(&self) {
        self.ejected_until.store(now() + EJECTION_MS, Relaxed);
    }

    pub fn restore(&self) {
        self.ejected_until.store(0, Relaxed);
    }
}

#[derive(Default)]
struct Members {
    /// The preferred ones come first.
    all: Vec<Arc<Backend>>,
    preferred: usize,
}

/// The backends of one port of one service.
#[derive(Default)]
pub struct Upstream {
    members: ArcSwap<Members>,
    turn: AtomicUsize,
    /// The name of its sticky cookie.
    pub cookie: String,
    /// Since when requests have found no working backend; 0 if the last one did.
    pub unavailable_since: AtomicU64,
    /// The number of requests that wait for a backend.
    pub held: AtomicUsize,
}

impl Upstream {
    pub fn backends(&self) -> usize {
        self.members.load().all.len()
    }

    pub fn members(&self) -> Vec<Arc<Backend>> {
        self.members.load().all.clone()
    }

    /// Chooses the sticky backend, or else the less busy of a preferred one and the next one in turn. An ejected backend is the last
    /// resort.
    pub fn lease(&self, worker: usize, affinity: Affinity<'_>, tried: &[SocketAddr], now: u64) -> Option<Lease> {
        loop {
            let members = self.members.load();
            let all = &members.all;
            let is_untried = |backend: &&Arc<Backend>| !tried.contains(&backend.address);
            let is_usable = |backend: &&Arc<Backend>| is_untried(backend) && backend.ejected_until.load(Relaxed) <= now;
            let balanced = |preferred: usize| {
                let turn = self.turn.fetch_add(1, Relaxed);
                let rotated = |count: usize| (0..count).map(move |step| &all[turn.wrapping_add(step) % count]);
                let choices = [rotated(preferred).find(is_usable), rotated(all.len()).find(is_usable)];
                let least_busy = choices.into_iter().flatten().min_by_key(|backend| backend.load());
                least_busy.or_else(|| rotated(all.len()).find(is_untried))
            };
            let backend = match affinity {
                Affinity::Local => balanced(members.preferred),
                Affinity::Session(cookie) => all
                    .iter()
                    .filter(is_usable)
                    .find(|backend| Some(&*backend.cookie) == cookie)
                    .or_else(|| balanced(0)),
            }?;
            // Count first: the control thread then either sees the request, or has already marked the backend as removed.
            backend.requests.fetch_add(1, SeqCst);
            let lease = Lease { backend: Arc::clone(backend), worker, is_stream: false, connection: None };
            if !backend.is_removed.load(SeqCst) {
                return Some(lease);
            }
        }
    }
}

/// A backend that was removed while it had requests.
struct Retired {
    backend: Arc<Backend>,
    /// The first one that may have removed it.
    revision: u64,
    since: u64,
}

/// All upstreams. Owned by the control thread.
pub struct Upstreams {
    /// That of the newest table.
    pub epoch: u64,
    workers: usize,
    by_name: HashMap<String, Arc<Upstream>>,
    retired: Vec<Retired>,
    /// That of the last update.
    revision: u64,
}

/// A short hash, so that cookies reveal no names or addresses.
fn token(text: &str, bytes: usize) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    digest.as_ref().iter().take(bytes).map(|byte| format!("{byte:02x}")).collect()
}

pub fn task_cookie(task: &str) -> String {
    token(task, 8)
}

impl Upstreams {
    pub fn new(workers: usize) -> Self {
        Self { epoch: 0, workers, by_name: HashMap::new(), retired: Vec::new(), revision: 0 }
    }

    pub fn get(&mut self, name: &str) -> Arc<Upstream> {
        let new = || Arc::new(Upstream { cookie: format!("stack_{}", token(name, 4)), ..Upstream::default() });
        Arc::clone(self.by_name.entry(name.to_owned()).or_insert_with(new))
    }

    pub fn update(&mut self, Backends { mut ready, draining }: Backends, revision: u64) {
        // An update can span many revisions, and the leader waits only for the one that began the drain.
        let revision = std::mem::replace(&mut self.revision, revision).saturating_add(1).min(revision);
        self.by_name.retain(|_, upstream| Arc::strong_count(upstream) > 1 || upstream.backends() > 0);
        ready.keys().for_each(|name| drop(self.get(name)));
        for (name, upstream) in &self.by_name {
            let members = upstream.members.load_full();
            let mut old: HashMap<_, _> =
                members.all.iter().map(|backend| ((backend.address, backend.cookie.clone()), backend)).collect();
            let mut endpoints = ready.remove(name).unwrap_or_default();
            endpoints.sort_by_key(|endpoint| !endpoint.preferred);
            let preferred = endpoints.iter().filter(|endpoint| endpoint.preferred).count();
            let all = endpoints.into_iter().map(|endpoint| {
                let key = (endpoint.address, task_cookie(&endpoint.task));
                old.remove(&key).cloned().unwrap_or_else(|| {
                    upstream.unavailable_since.store(0, Relaxed);
                    Arc::new(Backend {
                        epoch: self.epoch,
                        address: key.0,
                        cookie: key.1,
                        requests: AtomicUsize::new(0),
                        streams: AtomicUsize::new(0),
                        is_removed: AtomicBool::new(false),
                        is_lost: AtomicBool::new(false),
                        ejected_until: AtomicU64::new(0),
                        verified_transport: AtomicU64::new(0),
                        pools: (0..self.workers).map(|_| Mutex::default()).collect(),
                    })
                })
            });
            upstream.members.store(Arc::new(Members { all: all.collect(), preferred }));
            for backend in old.into_values() {
                backend.is_removed.store(true, SeqCst);
                upstream.unavailable_since.store(0, Relaxed);
                self.retired.push(Retired { backend: Arc::clone(backend), revision, since: now() });
            }
        }
        self.retired.retain(|retired| retired.backend.requests.load(SeqCst) > 0);
        for Retired { backend, .. } in &self.retired {
            backend.is_lost.store(!draining.contains(&backend.address.ip()), Relaxed);
        }
    }

    /// The lowest revision whose removed backends still have requests that are worth waiting for.
    pub fn draining_since(&self) -> Option<u64> {
        let is_busy = |retired: &&Retired| {
            let Retired { backend, since, .. } = retired;
            backend.requests.load(SeqCst) > 0 && !backend.is_lost.load(Relaxed) && now() < since + MAX_DRAIN_MS
        };
        self.retired.iter().filter(is_busy).map(|retired| retired.revision).min()
    }

    /// Closes the connections that are too old to be reused.
    pub fn sweep(&mut self) {
        self.retired.retain(|retired| retired.backend.requests.load(SeqCst) > 0);
        let now = now();
        for upstream in self.by_name.values() {
            for pool in upstream.members.load().all.iter().flat_map(|backend| &backend.pools) {
                pool.lock().retain(|(_, since)| now < since + MAX_IDLE_MS);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use stack_proxy::protocol::Endpoint;

    use super::*;

    /// Backends on 10.0.0.N, of which the first is preferred.
    fn backends(ready: &[u8], draining: &[u8]) -> Backends {
        let endpoint =
            |n: &u8| Endpoint { address: ([10, 0, 0, *n], 80).into(), task: n.to_string(), preferred: *n == 1 };
        Backends {
            ready: [("web".to_owned(), ready.iter().map(endpoint).collect())].into(),
            draining: draining.iter().map(|n| [10, 0, 0, *n].into()).collect(),
        }
    }

    fn number(lease: &Lease) -> String {
        lease.backend.address.ip().to_string().replace("10.0.0.", "")
    }

    #[test]
    fn the_local_task_is_preferred_until_it_is_busier() {
        let mut upstreams = Upstreams::new(1);
        upstreams.update(backends(&[2, 1, 3], &[]), 1);
        let web = upstreams.get("web");
        let lease = || web.lease(0, Affinity::Local, &[], now()).unwrap();
        assert_eq!((0..3).map(|_| number(&lease())).collect::<String>(), "111");
        let open: Vec<Lease> = (0..30).map(|_| lease()).collect();
        for task in ["1", "2", "3"] {
            assert_eq!(open.iter().filter(|lease| number(lease) == task).count(), 10);
        }
        open[0].backend.eject();
        drop(open);
        assert!((0..6).all(|_| number(&lease()) != "1"));
    }

    #[test]
    fn open_streams_and_new_sessions_are_spread_and_delay_no_drain() {
        let mut upstreams = Upstreams::new(1);
        upstreams.update(backends(&[1, 2, 3], &[]), 1);
        let web = upstreams.get("web");
        let lease = |affinity| web.lease(0, affinity, &[], now()).unwrap();
        assert_eq!((0..3).map(|_| number(&lease(Affinity::Session(None)))).collect::<String>(), "123");
        let streams: Vec<Lease> = (0..6).map(|_| lease(Affinity::Local).into_stream()).collect();
        assert_eq!(streams.iter().map(number).collect::<String>(), "123123");
        upstreams.update(backends(&[], &[1, 2, 3]), 2);
        assert_eq!(upstreams.draining_since(), None);
    }

    #[test]
    fn only_a_draining_backend_with_requests_holds_up_its_revision() {
        let mut upstreams = Upstreams::new(1);
        upstreams.update(backends(&[1], &[]), 6);
        let lease = upstreams.get("web").lease(0, Affinity::Local, &[], now());
        upstreams.update(backends(&[2], &[1]), 7);
        upstreams.update(backends(&[2, 3], &[1]), 8);
        assert_eq!(upstreams.draining_since(), Some(7));
        upstreams.update(backends(&[2, 3], &[]), 9);
        assert_eq!(upstreams.draining_since(), None);
        upstreams.update(backends(&[2, 3], &[1]), 10);
        drop(lease);
        assert_eq!(upstreams.draining_since(), None);
    }

    #[test]
    fn a_request_holds_up_every_revision_that_an_update_has_skipped() {
        let mut upstreams = Upstreams::new(1);
        upstreams.update(backends(&[1], &[]), 4);
        let _lease = upstreams.get("web").lease(0, Affinity::Local, &[], now());
        upstreams.update(backends(&[2], &[1]), 9);
        assert_eq!(upstreams.draining_since(), Some(5));
    }
}
