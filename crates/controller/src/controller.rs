//! The controller lifecycle: bootstrap, start and shutdown.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::RngExt as _;
use stack_identity::authority::{self, CertificateAuthority, IssueError, Subject};
use stack_identity::join::{Candidate, JoinError, JoinTarget, join};
use stack_identity::mesh::Mesh;
use stack_identity::{Credentials, CredentialsError, JoinToken, NodeIdentity, renewal};
use stack_model::address_pools::AddressPools;
use stack_model::{NodeDescription, NodeId, NodeRole};
use stack_planner::{ClusterIdentity, Command, Secret};
use stack_store::raft::renewed::SalvageError;
use stack_store::raft::types::Member;
use stack_store::tuning::Tuning;
use stack_store::{Clock, OpenStoreError, ProposeError, Store, StoreConfig};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::control::Control;
use crate::http;
use crate::metrics::Metrics;
use crate::service::{ImageResolver, ServiceLayer, image_updates};

/// How often a controller checks whether its own certificate has expired. The check is repeated because the replicated
/// state may arrive late, and the host may have been suspended.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// What a controller needs to start.
pub struct ControllerConfig {
    /// The host's state directory, in which the controller keeps its `raft-…` directories.
    pub state_directory: PathBuf,
    /// The credentials of a controller node.
    pub credentials: Arc<Credentials>,
    /// This controller's current advertised address. `None` uses the address that it joined with.
    pub address: Option<SocketAddr>,
    /// This host's clock.
    pub clock: Clock,
    pub tuning: Tuning,
    /// Resolves image names at registries.
    pub resolver: Arc<dyn ImageResolver>,
    /// The generation of this host's assignment, or 0. The log must reach that revision.
    pub known_revision: u64,
}

/// Why a controller failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The identity belongs to a worker.
    #[error("node {node} is not a controller")]
    NotAController { node: NodeId },
    #[error("the node's identity cannot be used")]
    Credentials(#[from] CredentialsError),
    #[error("the controller's state cannot be opened")]
    Store(#[from] OpenStoreError),
}

/// Issues a new certificate to this controller if its own expired while it was off, as long as it is still a member.
fn stay_certified(store: &Store, credentials: &Credentials, state_directory: &Path) {
    let state = store.state();
    if !state.nodes.contains_key(&credentials.identity().node) {
        return;
    }
    let lifetime = time::Duration::try_from(store.tuning().certificate_lifetime).unwrap_or(time::Duration::days(90));
    match renewal::certify_itself(credentials, state_directory, &state, lifetime) {
        Ok(true) => {
            tracing::info!("the node's certificate was no longer valid: this controller issued itself a new one")
        }
        Ok(false) => {}
        Err(error) => {
            tracing::error!(
                error = stack_api::error::full_text(&error),
                "the node's certificate is no longer valid, and issuing a new one failed"
            )
        }
    }
}

/// A running controller.
#[derive(Debug)]
pub struct Controller {
    store: Store,
    service: ServiceLayer,
    router: axum::Router,
    metrics: Arc<Metrics>,
    stop: CancellationToken,
    control: Mutex<Option<JoinHandle<()>>>,
}

impl Controller {
    /// Opens the state and joins Raft. The caller must serve the router at the address that the cluster knows.
    pub async fn start(config: ControllerConfig) -> Result<Self, StartError> {
        let identity = config.credentials.identity();
        let (NodeRole::Controller, Some(raft_id)) = (identity.role, identity.raft_id) else {
            return Err(StartError::NotAController { node: identity.node });
        };
        let mesh = Mesh::new(&config.credentials)?;
        let directory = stack_store::directory_of(&config.state_directory, raft_id);
        let store_config = StoreConfig {
            directory: directory.clone(),
            raft_id,
            node: identity.node,
            address: config.address.or(identity.address),
            clock: config.clock,
            tuning: config.tuning,
            known_revision: config.known_revision,
        };
        let store = Store::open(store_config, mesh).await?;
        stay_certified(&store, &config.credentials, &config.state_directory);
        let metrics = Arc::new(Metrics::default());
        let stop = CancellationToken::new();
        stack_spawn::spawn({
            let (store, credentials, stop) = (store.clone(), config.credentials, stop.clone());
            async move {
                while tokio::time::timeout(CERTIFICATE_CHECK_INTERVAL, stop.cancelled()).await.is_err() {
                    stay_certified(&store, &credentials, &config.state_directory);
                }
            }
        });
        let (control, reports) = Control::new(store.clone(), &directory, Arc::clone(&metrics));
        let service = ServiceLayer::new(store.clone(), config.resolver, control.clone());
        let task = control.start(reports, image_updates::step(service.clone()), stop.clone());
        stack_spawn::spawn(stop.clone().run_until_cancelled_owned(service.write_audit_log()));
        let router = http::router(&service);
        Ok(Self { store, service, router, metrics, stop, control: Mutex::new(Some(task)) })
    }

    /// All routes of this controller, to be merged with the host's own and served by
    /// [`serve_tls`](crate::http::listener::serve_tls) and [`serve_local`](crate::http::listener::serve_local).
    pub fn router(&self) -> axum::Router {
        self.router.clone()
    }

    /// Renders the metrics in Prometheus text format, including the EOF marker.
    pub fn metrics(&self) -> Result<String, std::fmt::Error> {
        self.metrics.render(&self.store)
    }

    /// The operations on the cluster, for adapters in this process.
    #[must_use]
    pub const fn service(&self) -> &ServiceLayer {
        &self.service
    }

    /// The replicated state.
    #[must_use]
    pub const fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the reason once this controller has failed: its disk failed, or it cannot apply a committed entry. It
    /// must then be shut down, because later acknowledgements might not be durable. It can be restarted from its disk.
    pub async fn failed(&self) -> Arc<str> {
        let mut disk = self.store.failed();
        let disk = async {
            // The channel's guard must not be held across the next await.
            let reason = disk.wait_for(Option::is_some).await.ok().and_then(|reason| reason.clone());
            match reason {
                Some(reason) => reason,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            reason = disk => reason,
            reason = self.store.raft_failed() => reason,
        }
    }

    /// Transfers leadership, stops, and releases the disk. Idempotent.
    pub async fn shutdown(&self) {
        self.stop.cancel();
        let control = self.control.lock().take();
        let Some(control) = control else { return };
        if let Err(error) = control.await {
            tracing::error!(
                error = stack_api::error::full_text(&error),
                "the leader's background tasks did not shut down cleanly"
            );
        }
        self.store.hand_over().await;
        self.store.shutdown().await;
    }
}

/// The settings for a new cluster and its first host.
#[derive(Debug, Clone)]
pub struct FirstHost {
    /// The host's advertised address.
    pub address: SocketAddr,
    pub description: NodeDescription,
    /// Encrypt networks by default.
    pub encrypts_networks: bool,
    /// The pools for overlay networks. `None` uses the built-in ones.
    pub address_pools: Option<AddressPools>,
}

/// Why creating a cluster failed.
#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error("this host is already a member of the cluster {cluster_id}")]
    AlreadyMember { cluster_id: String },
    /// The state directory is not writable.
    #[error("cannot prepare {}", path.display())]
    Directory {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot create the cluster's certificates")]
    Certificates(#[from] IssueError),
    #[error("cannot use or save the new identity")]
    Credentials(#[from] CredentialsError),
    /// Raft failed to start.
    #[error("cannot open the new state")]
    Store(#[from] OpenStoreError),
    #[error("cannot write the state from the backup")]
    State(#[source] SalvageError),
    /// The backup was taken before the cluster was initialized.
    #[error("the backup contains no cluster")]
    NoCluster,
    #[error("cannot write the cluster's initial log entries")]
    Propose(#[from] ProposeError),
}

/// Creates a new cluster on this host: the CA, the initial state and the host's identity. The identity is written last,
/// so a host that crashes earlier is not in a cluster.
pub async fn bootstrap(
    state_directory: &Path,
    host: FirstHost,
    tuning: &Tuning,
) -> Result<NodeIdentity, BootstrapError> {
    prepare(state_directory).await?;
    let cluster_id = NodeId::from_bits(rand::rng().random()).to_string();
    let (ca, authority_key) = CertificateAuthority::create(&cluster_id, time::OffsetDateTime::now_utc())?;
    let identity = first_identity(&ca, cluster_id.clone(), host.address, tuning)?;
    let token = || Secret(JoinToken::new(ca.certificate(), rand::rng().random()).reveal());
    let initialize = Command::Initialize {
        identity: ClusterIdentity {
            cluster_id,
            ca_certificate: ca.certificate_pem().to_owned(),
            ca_key: Secret(authority_key.to_string()),
            worker_token: token(),
            controller_token: token(),
            encrypts_networks: host.encrypts_networks,
            address_pools: host.address_pools.clone(),
        },
    };
    add_first(state_directory, identity, host, tuning, Some(initialize)).await
}

/// Prepares the state directory for the first controller.
pub(crate) async fn prepare(state_directory: &Path) -> Result<(), BootstrapError> {
    if let Some(identity) = NodeIdentity::load(state_directory)? {
        return Err(BootstrapError::AlreadyMember { cluster_id: identity.cluster_id });
    }
    prepare_new_member(state_directory)
        .map_err(|source| BootstrapError::Directory { path: state_directory.to_owned(), source })
}

/// A new identity for the first controller of a cluster.
pub(crate) fn first_identity(
    ca: &CertificateAuthority,
    cluster_id: String,
    address: SocketAddr,
    tuning: &Tuning,
) -> Result<NodeIdentity, IssueError> {
    let node = NodeId::from_bits(rand::rng().random());
    let (key, request) = authority::new_key()?;
    let lifetime = time::Duration::try_from(tuning.certificate_lifetime).unwrap_or(time::Duration::days(90));
    let subject = Subject::Node { id: node, role: NodeRole::Controller };
    Ok(NodeIdentity {
        behind_nat: false,
        cluster_id,
        node,
        role: NodeRole::Controller,
        raft_id: Some(rand::rng().random_range(1..u64::MAX)),
        certificate: ca.issue(&request, &subject, time::OffsetDateTime::now_utc(), lifetime)?,
        key: key.to_string(),
        ca_certificate: ca.certificate_pem().to_owned(),
        address: Some(address),
        controllers: vec![address],
    })
}

/// Adds the first controller to the state, and writes its identity last. `initialize` is the first entry of a new
/// cluster.
pub(crate) async fn add_first(
    state_directory: &Path,
    identity: NodeIdentity,
    host: FirstHost,
    tuning: &Tuning,
    initialize: Option<Command>,
) -> Result<NodeIdentity, BootstrapError> {
    let (node, raft_id) = (identity.node, identity.raft_id.unwrap_or_default());
    let member = Member { node, address: host.address };
    let add = Command::AddNode {
        id: node,
        role: NodeRole::Controller,
        address: host.address,
        description: host.description,
        raft_id: identity.raft_id,
    };
    let mesh = Mesh::new(&Credentials::new(identity.clone())?)?;
    let directory = stack_store::directory_of(state_directory, raft_id);
    let (address, clock, tuning) = (Some(host.address), Arc::new(stack_store::now), tuning.clone());
    let store =
        Store::open(StoreConfig { directory, raft_id, node, address, clock, tuning, known_revision: 0 }, mesh).await?;
    let written = async {
        if let Some(initialize) = &initialize {
            store.initialize(member).await?;
            store.propose(initialize).await?;
        }
        store.propose(&add).await
    }
    .await;
    store.shutdown().await;
    written?;
    identity.save(state_directory)?;
    Ok(identity)
}

/// Why joining a cluster failed.
#[derive(Debug, thiserror::Error)]
pub enum JoinClusterError {
    #[error("this host is already a member of the cluster {cluster_id}")]
    AlreadyMember { cluster_id: String },
    /// The state directory is not writable.
    #[error("cannot prepare {}", path.display())]
    Directory {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The join request failed.
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error("cannot use or save the new identity")]
    Credentials(#[from] CredentialsError),
}

/// Joins this host to a cluster, and saves its new identity.
pub async fn join_cluster(state_directory: &Path, target: &JoinTarget) -> Result<NodeIdentity, JoinClusterError> {
    if let Some(identity) = NodeIdentity::load(state_directory)? {
        return Err(JoinClusterError::AlreadyMember { cluster_id: identity.cluster_id });
    }
    prepare_new_member(state_directory)
        .map_err(|source| JoinClusterError::Directory { path: state_directory.to_owned(), source })?;
    let candidate = Candidate::take(state_directory)?;
    let identity = join(target, &candidate, None).await?;
    Credentials::new(identity.clone())?;
    identity.save(state_directory)?;
    Candidate::forget(state_directory);
    Ok(identity)
}

/// Removes what an unfinished bootstrap or join has left on a host without an identity.
fn prepare_new_member(state_directory: &Path) -> io::Result<()> {
    // The agent starts only after the identity is written, and a host that leaves removes its directory.
    if state_directory.join("agent").exists()
        && let Some(log) = raft_directories(state_directory)?.first()
    {
        return Err(io::Error::other(format!(
            "this host was a controller and has lost identity.json; {} may be the only copy of its cluster's state. Put that file \
             back and restart stackd. If the cluster has other controllers or a backup, remove the directory instead",
            log.display()
        )));
    }
    remove_leftovers(state_directory)?;
    Credentials::forget_document(state_directory)
}

fn raft_directories(state_directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut directories = Vec::new();
    for entry in std::fs::read_dir(state_directory)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with("raft-") {
            directories.push(entry.path());
        }
    }
    Ok(directories)
}

/// Removes the Raft logs of a host that is no controller.
pub fn remove_leftovers(state_directory: &Path) -> io::Result<()> {
    use std::os::unix::fs::DirBuilderExt as _;
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(state_directory)?;
    raft_directories(state_directory)?.iter().try_for_each(std::fs::remove_dir_all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_log_of_an_unfinished_bootstrap_is_removed() {
        let place = tempfile::tempdir().unwrap();
        let (log, agent) = (place.path().join("raft-1"), place.path().join("agent"));
        [&log, &agent].into_iter().try_for_each(std::fs::create_dir).unwrap();
        assert!(prepare_new_member(place.path()).is_err() && log.exists());
        std::fs::remove_dir(agent).unwrap();
        prepare_new_member(place.path()).unwrap();
        assert!(!log.exists());
    }

    /// The daemon spawns these futures, so they must be `Send`.
    #[test]
    fn spawned_futures_are_send() {
        const fn is_send<T: Send>(_: &T) {}
        fn futures(controller: &Controller) {
            is_send(&controller.failed());
            is_send(&controller.shutdown());
        }
        let _: fn(&Controller) = futures;
    }
}
