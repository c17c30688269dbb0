//! Recovery from quorum loss, and restores of backups: one host continues with the whole state in a new Raft group.

use std::net::SocketAddr;
use std::path::Path;

use rand::RngExt as _;
use stack_api::recovery::ClusterBackup;
use stack_identity::authority::CertificateAuthority;
use stack_identity::join::{self, Candidate, JoinError, JoinTarget, join};
use stack_identity::{Credentials, CredentialsError, JoinToken, NodeIdentity};
use stack_model::FORMAT;
use stack_planner::State;
use stack_planner::apply::recovery::recover_without_controllers;
use stack_store::raft::renewed::SalvageError;
use stack_store::raft::types::{Member, RaftId};
use stack_store::tuning::Tuning;
use stack_store::{Store, stopped};

use crate::controller::{
    BootstrapError, FirstHost, JoinClusterError, add_first, first_identity, prepare, remove_leftovers,
};

/// Why recovery as the only controller failed.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// The host is a worker.
    #[error("this host is a worker: only controllers store the cluster state")]
    Worker,
    /// The controller never received the state.
    #[error("this controller has not received the cluster state: recover on another controller, or restore a backup")]
    Empty,
    #[error("cannot read or write this controller's state")]
    State(#[from] SalvageError),
    #[error("cannot write the identity of this host")]
    Credentials(#[from] CredentialsError),
}

/// Makes a stopped controller the only one. The identity is written last, so the controller is unchanged until then.
pub async fn recover_alone(
    state_directory: &Path,
    identity: &NodeIdentity,
    address: SocketAddr,
) -> Result<NodeIdentity, RecoverError> {
    let previous = identity.raft_id.ok_or(RecoverError::Worker)?;
    let mut state = stopped::read(state_directory, previous).await?;
    if state.identity.is_none() || !state.nodes.contains_key(&identity.node) {
        return Err(RecoverError::Empty);
    }
    let raft_id: RaftId = rand::rng().random_range(1..u64::MAX);
    recover_without_controllers(&mut state, stack_store::now(), Some((identity.node, raft_id)));
    let member = Member { node: identity.node, address };
    stopped::write(state_directory, raft_id, member, &state).await?;
    let renewed = NodeIdentity { raft_id: Some(raft_id), controllers: vec![address], ..identity.clone() };
    renewed.save(state_directory)?;
    if let Err(error) = std::fs::remove_dir_all(stack_store::directory_of(state_directory, previous)) {
        tracing::warn!(error = stack_api::error::full_text(&error), "could not remove the previous raft log");
    }
    Ok(renewed)
}

/// Why a backup cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum DocumentError {
    /// The controller is new and has no state yet.
    #[error("this controller has not yet received the cluster's state")]
    NoState,
    #[error("the state cannot be serialized")]
    Encoding(#[from] serde_json::Error),
    /// The background task was interrupted.
    #[error("the backup was interrupted")]
    Interrupted,
}

/// A backup of the current state, with its metadata.
pub async fn document(store: &Store) -> Result<ClusterBackup, DocumentError> {
    let state = store.state();
    let cluster_id = state.identity.as_ref().ok_or(DocumentError::NoState)?.cluster_id.clone();
    let release = state.nodes.get(&store.node()).map(|node| node.description.version.clone()).unwrap_or_default();
    let created_at = store.time();
    let write = move || serde_json::value::to_raw_value(&*state);
    let state = stack_spawn::spawn_blocking(write).await.map_err(|_| DocumentError::Interrupted)??;
    Ok(ClusterBackup { format: FORMAT, release, created_at, cluster_id, state })
}

/// Why a backup cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The backup was written by a newer release.
    #[error("the backup has format {format} from stackd {release}; this release reads up to format {FORMAT}")]
    Newer {
        format: u32,
        /// The release that wrote the backup.
        release: String,
    },
    #[error("the state in the backup is corrupt")]
    Damaged(#[from] serde_json::Error),
}

/// Parses the state in a backup.
pub fn state_of(backup: &ClusterBackup) -> Result<State, BackupError> {
    if backup.format > FORMAT {
        return Err(BackupError::Newer { format: backup.format, release: backup.release.clone() });
    }
    // `from_str` would compile a second deserializer of the whole state.
    Ok(serde_json::from_slice(backup.state.get().as_bytes())?)
}

/// Restores a backup with this host as the only controller. The identity is written last, so a host that crashes
/// earlier is not in a cluster.
pub async fn restore(
    state_directory: &Path,
    mut state: State,
    host: FirstHost,
    tuning: &Tuning,
) -> Result<NodeIdentity, BootstrapError> {
    let cluster = state.identity.clone().ok_or(BootstrapError::NoCluster)?;
    prepare(state_directory).await?;
    let ca = CertificateAuthority::load(&cluster.ca_certificate, &cluster.ca_key.0, &cluster.cluster_id)?;
    let mut identity = first_identity(&ca, cluster.cluster_id, host.address, tuning)?;
    identity.certificate.push_str(&stack_planner::access::ca::chain(&state));
    identity.ca_certificate = stack_planner::access::ca::trusted(&state);
    recover_without_controllers(&mut state, stack_store::now(), None);
    state.restored_at = Some(state.time);
    let member = Member { node: identity.node, address: host.address };
    let raft_id = identity.raft_id.unwrap_or_default();
    stopped::write(state_directory, raft_id, member, &state).await.map_err(BootstrapError::State)?;
    add_first(state_directory, identity, host, tuning, None).await
}

/// Rejoins a host whose cluster was recovered or restored without it. The host keeps its node id, tasks and
/// volumes; if it was a controller, its Raft state is discarded. Returns `None` if the token is for another cluster.
///
/// # Errors
/// On failure the host is unchanged.
pub async fn join_again(
    state_directory: &Path,
    previous: &NodeIdentity,
    target: &JoinTarget,
) -> Result<Option<NodeIdentity>, JoinClusterError> {
    let token: JoinToken = target.token.parse().map_err(JoinError::Token)?;
    if !join::is_same_cluster(previous, &token, &target.controllers).await {
        return Ok(None);
    }
    let candidate = Candidate::again(state_directory, previous)?;
    let identity = join(target, &candidate, Some(previous)).await?;
    Credentials::new(identity.clone())?;
    Credentials::forget_document(state_directory)
        .map_err(|source| JoinClusterError::Directory { path: state_directory.to_owned(), source })?;
    identity.save(state_directory)?;
    Candidate::forget(state_directory);
    if let Some(raft_id) = previous.raft_id.filter(|raft_id| identity.raft_id != Some(*raft_id))
        && let Err(error) = std::fs::remove_dir_all(stack_store::directory_of(state_directory, raft_id))
    {
        tracing::warn!(error = stack_api::error::full_text(&error), "could not remove the previous raft log");
    }
    Ok(Some(identity))
}

/// Removes all of a host's membership data. The identity is removed first, because the rest is useless without it.
pub fn forget_membership(state_directory: &Path) -> std::io::Result<()> {
    let gone = |result: std::io::Result<()>| match result {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        result => result,
    };
    gone(std::fs::remove_file(state_directory.join("identity.json")))?;
    Credentials::forget_document(state_directory)?;
    gone(std::fs::remove_dir_all(state_directory.join("agent")))?;
    remove_leftovers(state_directory)
}
