//! Bodies for disaster recovery: backups, restores, quorum recovery, and leaving a cluster.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use stack_model::Timestamp;
use utoipa::ToSchema;

/// `GET /v1/cluster/backup`: the whole state of a cluster, including its CA and secrets.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ClusterBackup {
    /// The format of the state.
    pub format: u32,
    /// The version of `stackd` that wrote it.
    pub release: String,
    /// The time of the backup.
    pub created_at: Timestamp,
    /// Id of the cluster.
    pub cluster_id: String,
    /// The state, as controllers store it.
    #[schema(value_type = Object)]
    pub state: Box<RawValue>,
}

/// `POST /v1/cluster/restore` (local socket only).
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RestoreRequest {
    /// The address to advertise to other hosts; defaults to the configured one.
    #[schema(value_type = Option<String>)]
    pub advertise: Option<SocketAddr>,
    /// The backup to restore.
    pub backup: ClusterBackup,
}

/// `GET /v1/cluster/recovery` (local socket only): the state that a recovery on this host would continue from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryView {
    /// The controllers have quorum, so there is nothing to recover.
    pub has_majority: bool,
    /// The time of the last change that this host has.
    pub last_change: Timestamp,
    /// The number of stacks.
    pub stacks: usize,
    /// The other controllers, which would be removed from the Raft group.
    pub lost: Vec<LostController>,
}

/// A controller that a recovery drops.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LostController {
    /// Name of the node.
    pub name: String,
    /// Its last known address.
    #[schema(value_type = String)]
    pub address: SocketAddr,
    /// Whether it currently responds.
    pub answers: bool,
}

/// `POST /v1/cluster/leave` (local socket only).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LeaveRequest {
    /// Leave even if the host has tasks or the cluster is unreachable.
    #[serde(default)]
    pub force: bool,
}

/// The result of `POST /v1/cluster/confirm-upgrade` for one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConfirmedView {
    /// Name of the node.
    pub node: String,
    /// Whether the host had pre-upgrade backups of its state files. `None` if it did not respond.
    pub removed: Option<bool>,
    /// Why it did not respond.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}
