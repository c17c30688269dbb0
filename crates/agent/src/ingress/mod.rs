//! Keeps this host's proxy in line with the cluster's routes and with the tasks on its networks.
//!
//! The document is stored, so the proxy starts after a reboot without a controller. A draining task is acknowledged only when the
//! proxy has finished its requests.

mod access_log;
mod firewall;
mod options;
pub(crate) mod probe;
mod translate;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use stack_api::error::full_text;
use stack_api::ingress::{AccessLogLine, AccessLogQuery, ProxyRequest, ProxyStatus};
use stack_model::NodeId;
use stack_model::ingress::IngressDocument;
pub use stack_proxy::process::Process;
use stack_proxy::process::ProcessError;
use stack_proxy::protocol::{Backends, RequestCounts, Status, Update};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::reconcile::networks::{HostNetworks, Networks};
use crate::session::Session;

/// How soon a crashed proxy is noticed, and a failed start is retried.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const BIND_ATTEMPTS: u32 = 10;
const BIND_INTERVAL: Duration = Duration::from_millis(100);
/// How often the proxy is asked whether a draining task still has requests.
const DRAIN_INTERVAL: Duration = Duration::from_millis(25);
/// Our own rules reject a backend that has just ended, and a proxy that has crashed is started again.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(1);
const BLOCKED: &str = "the output firewall of its host blocks connections to tasks, and needs `oifname \"stack*\" accept` and, for all \
     users, `udp dport 4792-4795 accept`";
const START_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_BACKOFF: Duration = Duration::from_secs(1);

/// The ingress of this host. Cheap to clone.
#[derive(Clone)]
pub struct Ingress {
    process: Arc<Process>,
    is_enabled: bool,
    file: PathBuf,
    document: watch::Sender<Arc<IngressDocument>>,
    status: watch::Sender<ProxyStatus>,
    /// Those that the proxy has, for probes.
    backends: watch::Sender<Arc<Backends>>,
}

/// What the proxy was last told.
#[derive(Default)]
struct Sent {
    /// Set once this daemon has found or started a proxy of its own build.
    pid: Option<u32>,
    backends: Arc<Backends>,
    is_leaderless: bool,
    /// The inputs of `backends`.
    source: Option<(Arc<IngressDocument>, Arc<HostNetworks>)>,
}

impl Ingress {
    /// Loads the stored document. An unreadable one is fetched again.
    #[must_use]
    pub fn open(process: Process, is_enabled: bool, directory: &Path) -> Self {
        let file = directory.join("ingress.json");
        let stored = stack_keyring::read(&file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let status = watch::Sender::new(ProxyStatus { disabled: !is_enabled, ..ProxyStatus::default() });
        Self {
            process: Arc::new(process),
            is_enabled,
            file,
            document: watch::Sender::new(stored.unwrap_or_default()),
            backends: watch::Sender::default(),
            status,
        }
    }

    #[must_use]
    pub fn process(&self) -> Arc<Process> {
        Arc::clone(&self.process)
    }

    /// Why the proxy could not start. `known` is the result if it runs.
    async fn obstacle(&self, known: Option<String>) -> Option<String> {
        let mut taken = None;
        // A proxy that is starting or ending has the ports without answering, and so has a concurrent check.
        for attempt in 0..BIND_ATTEMPTS {
            tokio::time::sleep(if attempt == 0 { Duration::ZERO } else { BIND_INTERVAL }).await;
            if !matches!(self.process.status().await, Ok(None)) {
                return known;
            }
            if let Err(error) = self.process.build() {
                return Some(full_text(&error));
            }
            let is_taken = |address: &std::net::SocketAddr| {
                std::net::TcpListener::bind(address).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
            };
            taken = [self.process.http, self.process.https].into_iter().find(is_taken);
            if taken.is_none() {
                break;
            }
        }
        taken.map(|address| format!("another process listens on port {}", address.port()))
    }

    /// Waits until a new daemon has looked at its proxy. Before that, [`Self::problem`] finds nothing.
    pub(crate) async fn until_known(&self) {
        if self.is_enabled && !self.document.borrow().routes.is_empty() {
            let mut status = self.status.subscribe();
            let known = status.wait_for(|status| status.pid.is_some() || status.problem.is_some());
            let _ = tokio::time::timeout(START_TIMEOUT, known).await;
        }
    }

    /// Why this host does not serve the routes, although it should.
    pub(crate) async fn problem(&self) -> Option<String> {
        self.find_problem().await?;
        tokio::time::sleep(CONFIRMATION_DELAY).await;
        self.find_problem().await
    }

    async fn find_problem(&self) -> Option<String> {
        let ProxyStatus { problem, pid, .. } = self.status.borrow().clone();
        if pid.is_none() {
            return problem;
        }
        let backends = Arc::clone(&self.backends.borrow());
        let is_blocking = stack_spawn::spawn_blocking(move || firewall::is_blocking(&backends));
        is_blocking.await.ok()?.then(|| BLOCKED.to_owned())
    }

    pub async fn status(&self, ProxyRequest { preflight, probe, connect }: ProxyRequest) -> ProxyStatus {
        let mut status = self.status.borrow().clone();
        status.restored.clone_from(&self.document.borrow().restored);
        if let Some(prefix) = probe {
            let backends = Arc::clone(&self.backends.borrow());
            let problem = async { if status.problem.is_none() { self.problem().await } else { None } };
            let (problem, accepts) = tokio::join!(problem, probe::local_backends(&backends, &prefix));
            (status.problem, status.accepts) = (status.problem.or(problem), accepts);
            if !status.accepts.is_empty() {
                let failures = self.process.protocol_mismatches(status.accepts.keys().cloned().collect()).await;
                status.accepts.extend(failures.into_iter().flatten().map(|upstream| (upstream, false)));
            }
        }
        if let Some(task) = connect {
            status.accepts.extend(probe::task(&self.process, task).await);
        }
        if preflight && self.is_enabled {
            status.problem = self.obstacle(status.problem).await;
        }
        status
    }

    /// OpenMetrics text without the end marker.
    pub async fn metrics(&self) -> String {
        self.process.metrics().await.unwrap_or_default()
    }

    /// The requests of each service since the last call.
    pub async fn take_request_counts(&self) -> BTreeMap<String, RequestCounts> {
        if self.status.borrow().pid.is_none() {
            return BTreeMap::new();
        }
        self.process.take_request_counts().await.unwrap_or_default()
    }

    /// The last lines of the access log.
    ///
    /// # Errors
    /// Fails if a log file exists and cannot be read.
    pub async fn access_log(&self, query: AccessLogQuery) -> io::Result<Vec<AccessLogLine>> {
        let directory = self.process.log_directory.clone();
        stack_spawn::spawn_blocking(move || access_log::tail(&directory, &query)).await?
    }

    /// Stops the proxy and removes its keys, when the host leaves its cluster.
    pub async fn remove(&self) {
        if let Err(error) = self.process.stop().await {
            tracing::warn!(error = full_text(&error), "could not stop the proxy");
        }
        // It exists only if the cluster ever had a route.
        let _ = std::fs::remove_file(&self.file);
    }

    /// Runs until `stop`. The proxy continues.
    pub fn run(
        self,
        node: NodeId,
        session: Arc<Session>,
        networks: Networks,
        stop: CancellationToken,
    ) -> impl Future<Output = ()> {
        if self.is_enabled && !self.document.borrow().routes.is_empty() {
            // A proxy of the previous daemon may still use any task.
            networks.limit_acknowledgement(0);
        }
        async move {
            // A host without a proxy needs no keys.
            if !self.is_enabled {
                return self.remove().await;
            }
            stop.run_until_cancelled(async {
                tokio::join!(self.watch(&session), self.reconcile(node, &session, &networks))
            })
            .await;
        }
    }

    async fn watch(&self, session: &Session) {
        loop {
            let known = self.document.borrow().generation;
            match session.ingress(known).await {
                Ok(None) => {}
                Ok(Some(mut document)) => {
                    document.keep_protection(&self.document.borrow());
                    if document == **self.document.borrow() {
                        continue;
                    }
                    let (document, file) = (Arc::new(document), self.file.clone());
                    self.document.send_replace(Arc::clone(&document));
                    let save = move || stack_keyring::write(&file, serde_json::to_vec(&document)?);
                    if let Ok(Err(error)) = stack_spawn::spawn_blocking(save).await {
                        tracing::warn!(
                            error = full_text(&error),
                            "could not store the routes; after a reboot they need a controller"
                        );
                    }
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot watch the routes");
                    tokio::time::sleep(POLL_BACKOFF).await;
                }
            }
        }
    }

    async fn reconcile(&self, node: NodeId, session: &Session, networks: &Networks) {
        let (mut documents, mut applied, mut sent) = (self.document.subscribe(), networks.applied(), Sent::default());
        loop {
            // Only tasks that the kernel can reach already may become backends.
            let Some(target) = applied.wait_for(Option::is_some).await.ok().and_then(|target| target.clone()) else {
                return;
            };
            let mut document = Arc::clone(&documents.borrow_and_update());
            if session.is_shutting_down() {
                Arc::make_mut(&mut document).is_drained = true;
            }
            let outcome = if document.routes.is_empty() {
                // Without any document, it is unknown whether a running proxy is still needed.
                let is_known = document.generation > 0 || sent.pid.is_some();
                if is_known { self.process.stop().await.map(|()| None) } else { Ok(None) }
            } else {
                networks.limit_acknowledgement(networks.acknowledged().min(target.revision));
                self.synchronise(node, &document, &target, !session.has_leader(), &mut sent).await.map(Some)
            };
            let draining_since = outcome.as_ref().ok().and_then(|status| status.as_ref()?.draining_since);
            let is_idle = matches!(outcome, Ok(None));
            let limit = draining_since.map_or(target.revision, |revision| revision.saturating_sub(1));
            networks.limit_acknowledgement(if is_idle { u64::MAX } else { limit });
            self.publish(outcome);
            tokio::select! {
                _ = documents.changed() => {}
                _ = applied.changed(), if !is_idle => {}
                () = tokio::time::sleep(if draining_since.is_some() { DRAIN_INTERVAL } else { CHECK_INTERVAL }), if !is_idle => {}
            }
        }
    }

    async fn synchronise(
        &self,
        node: NodeId,
        document: &Arc<IngressDocument>,
        networks: &Arc<HostNetworks>,
        is_leaderless: bool,
        sent: &mut Sent,
    ) -> Result<Status, ProcessError> {
        // A substitute for an expired certificate comes without a new generation.
        let source = sent.source.as_ref().filter(|(known, _)| Arc::ptr_eq(known, document));
        let is_same_source = source.is_some_and(|(_, known)| Arc::ptr_eq(known, networks));
        let backends = (!is_same_source).then(|| translate::backends(node, document, networks));
        let backends = backends.filter(|backends| *backends != *sent.backends);
        let update = |with_routes: bool| Update {
            routes: with_routes.then(|| translate::routes(document)),
            revision: networks.revision,
            is_leaderless,
            backends: backends.as_ref().unwrap_or(&sent.backends).clone(),
        };
        let status = match self.process.status().await? {
            Some(status) if sent.pid == Some(status.pid) => {
                let is_outdated = source.is_none() || status.generation != Some(document.generation);
                if is_outdated || backends.is_some() || is_leaderless != sent.is_leaderless {
                    self.process.update(update(is_outdated)).await?
                } else {
                    status
                }
            }
            Some(status) if self.process.build().is_ok_and(|build| build == status.build) => {
                self.process.update(update(true)).await?
            }
            previous => match self.process.start(update(true)).await {
                Ok(status) => {
                    tracing::info!(
                        pid = status.pid,
                        replaces = previous.map(|previous| previous.pid),
                        "started the proxy"
                    );
                    status
                }
                Err(error) => {
                    // The previous proxy goes on serving, and needs the current tasks. It rejects what it cannot read.
                    let _ = self.process.update(update(true)).await;
                    return Err(error);
                }
            },
        };
        sent.is_leaderless = is_leaderless;
        (sent.pid, sent.source) = (Some(status.pid), Some((Arc::clone(document), Arc::clone(networks))));
        if let Some(backends) = backends {
            sent.backends = Arc::new(backends);
            self.backends.send_replace(Arc::clone(&sent.backends));
        }
        Ok(status)
    }

    fn publish(&self, outcome: Result<Option<Status>, ProcessError>) {
        let status = match outcome {
            Ok(None) => ProxyStatus::default(),
            Ok(Some(Status { pid, generation, connections, certificate_errors, .. })) => {
                ProxyStatus { generation, pid: Some(pid), connections, certificate_errors, ..ProxyStatus::default() }
            }
            Err(error) => ProxyStatus { problem: Some(full_text(&error)), ..ProxyStatus::default() },
        };
        let before = self.status.send_replace(status.clone());
        if let Some(problem) = status.problem.filter(|problem| before.problem.as_ref() != Some(problem)) {
            tracing::warn!(problem, "the proxy does not work; retrying");
        }
    }
}
