//! Bodies for the loss of controllers: backups, restores, recovery, and the end of a membership.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use stack_model::Timestamp;
use utoipa::ToSchema;

/// `GET /v1/cluster/backup`: the whole state of a cluster, with its authority and secrets.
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
    /// Where other hosts reach this one; the configured address unless said otherwise.
    #[schema(value_type = Option<String>)]
    pub advertise: Option<SocketAddr>,
    /// A backup.
    pub backup: ClusterBackup,
}

/// `GET /v1/cluster/recovery` (local socket only): the state that a recovery on this host would go on with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RecoveryView {
    /// A majority of controllers works, so there is nothing to recover.
    pub has_majority: bool,
    /// The time of the last change that this host has.
    pub last_change: Timestamp,
    /// The number of stacks.
    pub stacks: usize,
    /// The other controllers: they lose their place.
    pub lost: Vec<LostController>,
}

/// A controller that a recovery leaves behind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LostController {
    /// Name of the node.
    pub name: String,
    /// Where it was reached last.
    #[schema(value_type = String)]
    pub address: SocketAddr,
    /// It answers now.
    pub answers: bool,
}

/// `POST /v1/cluster/leave` (local socket only).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LeaveRequest {
    /// Also with tasks on the host, and without an answer of the cluster.
    #[serde(default)]
    pub force: bool,
}

/// `POST /v1/cluster/confirm-upgrade`: one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ConfirmedView {
    /// Name of the node.
    pub node: String,
    /// It had records of an earlier release. None: it did not answer.
    pub removed: Option<bool>,
    /// The reason why it did not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}
