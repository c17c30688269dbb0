//! The health URL. While the table is current, other hosts could do no better. Once it may be stale, its backends are probed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use http::request::Parts;
use http::{Response, StatusCode};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::body::Content;
use crate::responses::{Rejection, own};
use crate::table::Table;
use crate::{Shared, headers, now};

/// `stackd` asks for the status twice a second.
const DAEMON_TIMEOUT_MS: u64 = 3_000;
/// Load balancers wait one or two seconds.
const PROBE_TIMEOUT: Duration = Duration::from_millis(700);
const PROBE_INTERVAL_MS: u64 = 2_000;
const MAX_PROBES_PER_UPSTREAM: usize = 16;

#[derive(Default)]
pub struct Health {
    pub is_leaderless: AtomicBool,
    daemon_seen_at: AtomicU64,
    last_probe: Mutex<Probe>,
}

#[derive(Default)]
struct Probe {
    valid_until: u64,
    /// The upstreams that have backends, of which none accepts connections.
    dead: BTreeSet<String>,
    is_any_alive: bool,
}

impl Health {
    pub fn note_daemon(&self) {
        self.daemon_seen_at.store(now(), Relaxed);
    }
}

pub async fn respond(shared: &Shared, request: &Parts) -> Result<Response<Content>, Rejection> {
    let (health, table) = (&shared.health, shared.table.load_full());
    if table.is_drained {
        return Err(Rejection(StatusCode::SERVICE_UNAVAILABLE, "this host is drained"));
    }
    // As on a new host of a restored cluster, while the previous ones still serve.
    if table.routes().next().is_some() && !table.routes().any(|route| route.options.is_open) {
        return Err(Rejection(StatusCode::SERVICE_UNAVAILABLE, "all routes of this host are closed"));
    }
    let has_daemon = now() < health.daemon_seen_at.load(Relaxed) + DAEMON_TIMEOUT_MS;
    if !has_daemon || health.is_leaderless.load(Relaxed) {
        let mut last = health.last_probe.lock().await;
        if now() >= last.valid_until {
            *last = probe(&table).await;
        }
        let host = headers::authority(request).ok().and_then(|value| table.host(&headers::host_name(&value).ok()?));
        let is_host_affected =
            host.is_some_and(|host| host.routes().any(|route| last.dead.contains(&route.config.upstream)));
        // Without a quorum all hosts are leaderless, and one lost service must not take them all out.
        if !last.dead.is_empty() && (!has_daemon || is_host_affected || !last.is_any_alive) {
            return Err(Rejection(
                StatusCode::SERVICE_UNAVAILABLE,
                "this host gets no updates, and cannot reach its backends",
            ));
        }
    }
    Ok(own(StatusCode::OK, "text/plain", "ok\n"))
}

async fn probe(table: &Table) -> Probe {
    let upstreams: BTreeMap<_, _> = table.routes().map(|route| (&route.config.upstream, &route.upstream)).collect();
    let (mut probe, mut connects) = (Probe::default(), JoinSet::new());
    for (name, upstream) in upstreams {
        for address in upstream.members().iter().map(|backend| backend.address).take(MAX_PROBES_PER_UPSTREAM) {
            let name = name.clone();
            probe.dead.insert(name.clone());
            connects.spawn(async move {
                timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await.ok()?.ok().map(|_| name)
            });
        }
    }
    while !probe.dead.is_empty()
        && let Some(result) = connects.join_next().await
    {
        probe.is_any_alive |= result.ok().flatten().is_some_and(|name| probe.dead.remove(&name));
    }
    Probe { valid_until: now() + PROBE_INTERVAL_MS, ..probe }
}
