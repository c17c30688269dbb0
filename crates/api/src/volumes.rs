//! Named volumes: their hosts, sizes and users.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use stack_model::inventory::VolumeIdentity;
use stack_model::spec::BackupSpec;
use stack_model::{Content, NodeId, ServiceKey, TaskId, Timestamp};
use utoipa::{IntoParams, ToSchema};

/// `GET /v1/volumes`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct VolumesQuery {
    /// The hosts are asked for the sizes.
    #[serde(default)]
    pub sizes: bool,
}

/// `GET /v1/host/volumes`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct HostVolumesQuery {
    /// Only this volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

/// Selects one of the hosts of a volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct VolumeNodeQuery {
    /// Name or id of the node. Without it: every host with the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// The content type of an archive.
pub const TAR: &str = "application/x-tar";

/// `GET /v1/volumes/{volume}/data`, answered by a tar archive.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct BackupQuery {
    /// Name or id of the node, if several have data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The containers with the volume are not paused.
    #[serde(default)]
    pub live: bool,
}

/// `GET /v1/host/volumes/{volume}/data`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct HostBackupQuery {
    /// The containers with the volume are not paused.
    #[serde(default)]
    pub live: bool,
}

/// `PUT /v1/volumes/{volume}/data`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RestoreQuery {
    /// Name or id of the node that gets the data. Without it: the host of the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The services with the volume are stopped, and started again whatever the result is.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stop: bool,
}

/// `PUT /v1/host/volumes/{volume}/data`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct HostRestoreQuery {
    /// The revision of the state. Older orders to remove the volume do not mean the new data.
    pub generation: u64,
    /// Labels for a volume that is not there, as a JSON object.
    pub labels: String,
    /// The replaced data stays, as another volume. The response is its name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep: bool,
}

/// `DELETE /v1/host/volumes/{volume}`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct HostRemoveQuery {
    /// A volume with a newer generation is not meant, and answered as missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<u64>,
}

/// A volume with the data of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RestoredVolumeView {
    /// The name of its host.
    pub node: String,
    /// The names of hosts with former data.
    pub outdated: Vec<String>,
    /// The volume that has the replaced data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced: Option<String>,
    /// The services that were stopped for the restore, and start again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restarted: Vec<ServiceKey>,
}

/// `POST /v1/volumes/{volume}/move`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MoveVolumeRequest {
    /// Name or id of the node that gets the data. None: the best one for its task.
    #[serde(default)]
    pub to: Option<String>,
}

/// `POST /v1/host/volumes/{volume}/offer`, answered by the labels of the volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OfferVolumeRequest {
    /// The host that may have the data.
    pub to: NodeId,
    /// The revision of the command that began the move.
    pub generation: u64,
}

/// `GET /v1/host/volumes/{volume}/transfer`, answered by a tar archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct TransferQuery {
    /// As in the offer.
    pub generation: u64,
}

/// `POST /v1/host/volumes/{volume}/fetch`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct FetchVolumeRequest {
    /// The host with the data.
    pub from: NodeId,
    /// Its address.
    #[schema(value_type = String)]
    pub address: SocketAddr,
    /// The revision of the command that began the move.
    pub generation: u64,
    /// Labels of the volume.
    pub labels: BTreeMap<String, String>,
}

/// `POST /v1/host/volumes/{volume}/save`: a backup by the schedule of a volume.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SaveVolumeRequest {
    /// The begin of its name. The time follows.
    pub stem: String,
    /// Its time in the schedule. A backup of this time that is there already is complete.
    pub due: Timestamp,
    /// The place of the backups, and their number.
    pub spec: BackupSpec,
    /// The content of the secret that `spec` names.
    pub key: Option<Content>,
    /// The task that runs the commands of `spec`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<TaskId>,
    /// Another volume of the name is not backed up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected: Option<VolumeIdentity>,
}

/// The last backup by the schedule of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LastBackupView {
    /// Its time in the schedule.
    pub due: Timestamp,
    /// The reason, for people, if it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// After a failure, the time of the last backup that succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub succeeded: Option<Timestamp>,
}

/// A move that is not complete.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeMoveView {
    /// The name of the host with the data.
    pub from: String,
    /// The name of the host that gets it.
    pub to: String,
    /// Begin of the move.
    pub since: Timestamp,
    /// `pre-copies its data`, `stops its tasks`, `copies its data`.
    pub step: String,
}

/// The last move, if it was given up.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FailedMoveView {
    /// The name of the host that should have got the data.
    pub to: String,
    /// The revision that began it.
    pub generation: u64,
    /// The reason, for people.
    pub reason: String,
}

/// The state of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VolumeUserState {
    /// It was not started yet.
    Created,
    /// It runs, or starts now.
    Running,
    /// It has ended.
    Exited,
}

/// A container with a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeUserView {
    /// Its name.
    pub container: String,
    /// The task that it belongs to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<TaskId>,
    /// Its state.
    pub state: VolumeUserState,
}

impl VolumeUserView {
    /// Whether the volume must stay for it. The ended container of a task is only kept for its log.
    #[must_use]
    pub const fn needs_volume(&self) -> bool {
        self.task.is_none() || !matches!(self.state, VolumeUserState::Exited)
    }
}

/// A volume on one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostVolumeView {
    /// Unique on the host.
    pub name: String,
    /// `local`.
    pub driver: String,
    /// Options of the driver.
    pub options: BTreeMap<String, String>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Creation on this host.
    pub created_at: Timestamp,
    /// The last start or end of a container with it.
    pub last_used_at: Option<Timestamp>,
    /// Bytes of its files on the disk. None: counting takes too long.
    pub size_bytes: Option<u64>,
    /// The containers with it, also ended ones.
    pub containers: Vec<VolumeUserView>,
}

/// A task with a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeTaskView {
    /// Its id.
    pub id: TaskId,
    /// Its service.
    pub service: ServiceKey,
    /// The name of its host.
    pub node: String,
    /// Whether it is ready.
    pub ready: bool,
}

/// A host with a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeHostView {
    /// The name of the host.
    pub node: String,
    /// The volume there. None: the host did not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<HostVolumeView>,
    /// The reason why the host did not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// One volume with its hosts and users.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeDetail {
    /// Its full name, as on the hosts.
    pub name: String,
    /// `local`.
    pub driver: String,
    /// Options of the driver.
    pub options: BTreeMap<String, String>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Bytes on all hosts that answered.
    pub size_bytes: Option<u64>,
    /// The last start or end of a container with it.
    pub last_used_at: Option<Timestamp>,
    /// The services with it.
    pub services: Vec<ServiceKey>,
    /// The services among them whose only task must run on one host, by that host's name.
    pub bound: BTreeMap<String, Vec<ServiceKey>>,
    /// The tasks with it that have not ended.
    pub tasks: Vec<VolumeTaskView>,
    /// The hosts with it.
    pub hosts: Vec<VolumeHostView>,
    /// The move that is not complete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<VolumeMoveView>,
    /// The last move, if it was given up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_move: Option<FailedMoveView>,
    /// The last backup by its schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<LastBackupView>,
    /// Its standby copy, if it has one or shall have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<crate::standby::StandbyView>,
}

/// A volume without a service and without a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UnusedVolumeView {
    /// Its name on the host.
    pub name: String,
    /// Id of the host.
    pub node: NodeId,
    /// Name of the host.
    pub node_name: String,
    /// Bytes of its files on the disk. None: counting takes too long.
    pub size_bytes: Option<u64>,
    /// The last start or end of a container with it.
    pub last_used_at: Option<Timestamp>,
}

/// Data that was removed from a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RemovedVolumeView {
    /// Name of the host.
    pub node: String,
    /// Freed bytes. None: counting takes too long.
    pub freed_bytes: Option<u64>,
}
