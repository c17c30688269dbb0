//! Runs the controller. If it stops because of a disk error, the daemon keeps running and restarts it once the disk
//! accepts writes.

use std::convert::Infallible;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use prometheus_client::registry::Registry;
use stack_agent::doctor::DoctorContext;
use stack_agent::network::peers::Peers;
use stack_agent::reconcile::ledger::Ledger;
use stack_agent::session::CloneAddress;
use stack_agent::usage::Usage;
use stack_agent::{Builds, Loaded, Networks};
use stack_api::routes::{self, Route, operations};
use stack_controller::controller::{Controller, ControllerConfig, StartError};
use stack_controller::http::guard;
use stack_faults::Backoff;
use stack_identity::Credentials;
use stack_model::node::PROTOCOL;
use stack_planner::State;
use stack_routing::handle;
use stack_store::OpenStoreError;

use crate::backup_images::ClusterImages;
use crate::daemon::{Daemon, chain};
use crate::format;
use crate::membership;
use crate::metrics;
use crate::recovery;
use crate::registry;
use crate::registry_access::Gate;
use crate::resolver::EngineResolver;
use crate::sharing;
use crate::switch::Switch;

/// The registry API on the cluster port. Every user passes the guard, and is then checked by repository.
const REGISTRY: Route = Route { name: "REGISTRY", path: "/v2", ..routes::CALLER };
/// Stands for the routes between the two ends of a tunnel.
const TUNNELS: Route = Route { name: "TUNNELS", path: "/internal/tunnel", ..routes::HOST_BLOB };
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const MAX_BACKOFF: Duration = Duration::from_secs(15);
/// A controller that ran this long is restarted immediately after a failure.
const STABLE_UPTIME: Duration = Duration::from_secs(60);
/// How long a planned restart waits for requests in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// The disk must accept this many bytes before the controller is restarted. Otherwise its first writes would fail.
const MIN_FREE_BYTES: usize = 4 * 1024 * 1024;

/// The components that a cluster member serves, whether or not it runs a controller.
#[derive(Clone)]
pub struct Served {
    /// The routes served to other hosts.
    pub network: Switch,
    pub ingress: stack_agent::ingress::Ingress,
    /// The metrics registry.
    pub registry: Arc<Registry>,
    /// This host's identity.
    pub credentials: Arc<Credentials>,
    /// The desired and applied state of the overlay networks.
    pub networks: Networks,
    /// The tunnels that carry encrypted networks.
    pub peers: Peers,
    /// Image exchange between hosts.
    pub loaded: Loaded,
    /// Image builds on this host.
    pub builds: Builds,
    /// Volume backups on this host.
    pub saver: stack_agent::Saver,
    /// The cluster's registry on this host.
    pub images: stack_registry::Registry,
    /// Detects another host with the same identity.
    pub clone_address: CloneAddress,
    /// Resource usage of this host's tasks.
    pub usage: Usage,
    /// The volumes of relative mounts.
    pub relative: stack_agent::RelativeVolumes,
}

/// Marks the state directory once all controllers run this release. Until then, each of them can still be downgraded.
async fn record_protocol(controller: &Controller, directory: &Path) -> Infallible {
    let is_upgraded = |state: &Arc<State>| !state.controllers.is_empty() && state.controllers_support(PROTOCOL);
    let mut backoff = Backoff::new(FIRST_PAUSE, MAX_BACKOFF);
    while controller.store().watch().wait_for(is_upgraded).await.is_ok() {
        let directory = directory.to_owned();
        let Ok(Err(error)) = stack_spawn::spawn_blocking(move || format::require_own_protocol(&directory)).await else {
            break;
        };
        tracing::warn!(error = stack_faults::full_text(&error), "could not record the protocol of the Raft log");
        tokio::time::sleep(backoff.next_delay()).await;
    }
    std::future::pending().await
}

impl Daemon {
    /// Starts serving the member routes, and the controller routes if `controller` is given.
    pub fn serve_member(self: &Arc<Self>, served: &Served, controller: Option<&Arc<Controller>>) {
        let service = controller.map(|controller| controller.service().clone());
        let metrics = metrics::route(Arc::clone(&served.registry), controller.cloned(), served.ingress.clone());
        let mut router = guard::protect(metrics.clone(), routes::METRICS, service.clone());
        let context = DoctorContext {
            node: served.credentials.identity().node,
            cluster_id: served.credentials.identity().cluster_id.clone(),
            backup_failure: self.backup_failure.subscribe(),
            state_directory: self.configuration.state_directory.clone(),
            peers: served.peers.clone(),
            clone_address: served.clone_address.clone(),
        };
        let images = controller.map(|controller| ClusterImages {
            controller: Arc::clone(controller),
            store: self.engine.images().clone(),
            loaded: served.loaded.clone(),
        });
        let gate = Gate { credentials: Arc::clone(&served.credentials), loaded: served.loaded.clone() };
        let pushing = guard::protect(registry::for_operators(&served.images, gate), REGISTRY, service.clone());
        let pushing = pushing.merge(images.map(ClusterImages::router).unwrap_or_default());
        router = router.merge(pushing.clone());
        let own = stack_routing::router([
            handle(operations::HOST_LEAVE, recovery::removed),
            handle(operations::HOST_CONFIRM_UPGRADE, recovery::confirm_upgrade),
        ]);
        let own = own.with_state(Arc::clone(self)).merge(crate::ingress::routes(served.ingress.clone()));
        let own = own.merge(crate::upgrade::routes(self));
        router = router.merge(guard::protect(own, routes::HOST_LEAVE, service.clone()));
        let tunnels = served.peers.router().layer(axum::middleware::map_request(sharing::attach_peer_identity));
        router = router.merge(guard::protect(tunnels, TUNNELS, service.clone()));
        router = router.merge(guard::protect(crate::reach::routes(), routes::HOST_REACH, service.clone()));
        let networks = served.networks.clone();
        let engine = self.engine.clone();
        let Served { loaded, builds, usage, relative, saver, .. } = served;
        for endpoint in stack_agent::http::host_routes(
            engine,
            networks,
            context,
            loaded,
            builds,
            usage,
            (relative, saver, &self.failover),
        ) {
            let route = endpoint.route;
            let part = endpoint.into_router().layer(axum::middleware::map_request(sharing::attach_peer_identity));
            router = router.merge(guard::protect(part, route, service.clone()));
        }
        router = match controller {
            Some(controller) => router.merge(controller.router()),
            None => router.merge(membership::without_controller(self)),
        };
        self.set_local_routes(metrics.merge(pushing), controller.map(|controller| controller.router()));
        served.network.set(router);
    }

    /// Starts the controller.
    ///
    /// # Errors
    /// Fails if the stored state is unusable or the disk rejects the first writes.
    pub async fn start_controller(&self, credentials: &Arc<Credentials>) -> Result<Arc<Controller>, StartError> {
        let agent_directory = self.configuration.state_directory.join("agent");
        let config = ControllerConfig {
            known_revision: Ledger::stored_generation(&agent_directory, credentials.identity().node),
            state_directory: self.configuration.state_directory.clone(),
            credentials: Arc::clone(credentials),
            address: self.address(&credentials.identity()),
            clock: Arc::new(stack_store::now),
            tuning: self.tuning(),
            resolver: Arc::new(EngineResolver(self.engine.clone())),
        };
        let started = Controller::start(config).await;
        let has_lost_entries = matches!(started, Err(StartError::Store(OpenStoreError::LostEntries { .. })));
        self.has_lost_entries.store(has_lost_entries, Ordering::Relaxed);
        Ok(Arc::new(started?))
    }

    /// Restarts the controller whenever it fails, until the membership or the daemon ends. `failure` is the reason it
    /// is not running now.
    pub async fn keep_controller(
        self: Arc<Self>,
        served: Served,
        mut running: Option<Arc<Controller>>,
        mut failure: Option<String>,
    ) {
        let stop = self.member_tasks.token();
        let mut backoff = Backoff::new(FIRST_PAUSE, MAX_BACKOFF);
        let mut restart_immediately = false;
        // A retry would hold the lock of the log against a recovery.
        while !self.has_lost_entries.load(Ordering::Relaxed) {
            let mut paused = None;
            if let Some(controller) = running.take() {
                let since = Instant::now();
                let reason = tokio::select! {
                    () = stop.cancelled() => return,
                    reason = controller.failed() => Some(reason.to_string()),
                    never = record_protocol(&controller, &self.configuration.state_directory) => match never {},
                    () = controller.store().needs_longer_timeouts() => None,
                    reason = controller.store().left_behind() => {
                        // A controller that is leaving the cluster triggers the same signal, and must not be restarted.
                        if stop.run_until_cancelled(self.membership.lock()).await.is_none() {
                            return;
                        }
                        tracing::error!(%reason, "restarting the daemon to register with the cluster again");
                        self.restart_daemon.notify_one();
                        stop.cancelled().await;
                        return;
                    }
                };
                if let Some(reason) = &reason {
                    tracing::error!(
                        reason,
                        "this host's controller stopped: it will restart once its disk accepts writes. Containers \
                         and the agent keep running"
                    );
                    self.serve_member(&served, None);
                } else {
                    tracing::info!("latency to the other controllers is high: restarting Raft with longer timeouts");
                    paused = stop.run_until_cancelled(self.drain.pause(DRAIN_TIMEOUT)).await;
                    if paused.is_none() {
                        return;
                    }
                }
                let reported = reason.clone().unwrap_or_else(|| "it is restarting".to_owned());
                self.set_controller(None, Some(reported)).await;
                controller.shutdown().await;
                self.serve_member(&served, None);
                if since.elapsed() >= STABLE_UPTIME || reason.is_none() {
                    backoff.reset();
                }
                restart_immediately = reason.is_none();
                failure = reason;
            }
            let wait = if std::mem::take(&mut restart_immediately) { Duration::ZERO } else { backoff.next_delay() };
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(wait) => {}
            }
            let directory = self.configuration.state_directory.clone();
            let room = stack_spawn::spawn_blocking(move || probe(&directory)).await;
            let started = match room {
                Ok(Ok(())) => self.start_controller(&served.credentials).await.map_err(|error| chain(&error)),
                Ok(Err(error)) => {
                    let directory = self.configuration.state_directory.display();
                    Err(format!("cannot write {} MiB to {directory}: {error}", MIN_FREE_BYTES / 1024 / 1024))
                }
                Err(error) => Err(error.to_string()),
            };
            match started {
                Ok(controller) => {
                    tracing::info!("this host's controller is running again");
                    self.set_controller(Some(Arc::clone(&controller)), None).await;
                    self.serve_member(&served, Some(&controller));
                    running = Some(controller);
                }
                Err(reason) => {
                    if failure.as_ref() != Some(&reason) {
                        tracing::error!(reason, "could not start this host's controller");
                    }
                    self.set_controller(None, Some(reason.clone())).await;
                    failure = Some(reason);
                }
            }
            drop(paused);
        }
    }
}

/// Checks that a directory's disk has room for a controller's first writes.
fn probe(directory: &Path) -> std::io::Result<()> {
    let mut file = tempfile::tempfile_in(directory)?;
    file.write_all(&vec![0xA5; MIN_FREE_BYTES])?;
    file.sync_all()
}
