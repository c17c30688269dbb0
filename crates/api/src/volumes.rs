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
    /// Query the hosts for volume sizes.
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
    /// Name or id of the node; defaults to every host with the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// The content type of an archive.
pub const TAR: &str = "application/x-tar";

/// `GET /v1/volumes/{volume}/data`, which returns a tar archive.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct BackupQuery {
    /// Name or id of the node, if several have data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Do not pause the containers that use the volume.
    #[serde(default)]
    pub live: bool,
}

/// `GET /v1/host/volumes/{volume}/data`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct HostBackupQuery {
    /// Do not pause the containers that use the volume.
    #[serde(default)]
    pub live: bool,
}

/// `PUT /v1/volumes/{volume}/data`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RestoreQuery {
    /// Name or id of the node to restore on; defaults to the volume's host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Stop the services that use the volume, and restart them whatever the result.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stop: bool,
}

/// `PUT /v1/host/volumes/{volume}/data`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct HostRestoreQuery {
    /// The state revision. Older removal requests do not apply to the new data.
    pub generation: u64,
    /// Labels for the volume if it must be created, as a JSON object.
    pub labels: String,
    /// Keep the replaced data as another volume, and return its name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep: bool,
    /// For a synchronous volume: unpack into an image of at least this many bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_size: Option<u64>,
}

/// `DELETE /v1/host/volumes/{volume}`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct HostRemoveQuery {
    /// A volume with a newer generation is left alone and reported as missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<u64>,
    /// So is one whose id is not in this comma-separated list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ids: Option<String>,
}

/// A volume restored from a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RestoredVolumeView {
    /// The name of its host.
    pub node: String,
    /// The names of hosts that still have the previous data.
    pub outdated: Vec<String>,
    /// The volume that has the replaced data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced: Option<String>,
    /// The services that were stopped for the restore and are restarting.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub restarted: Vec<ServiceKey>,
    /// The other volumes of its services that are on other hosts. The services start once those have followed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub apart: Vec<String>,
}

/// `POST /v1/volumes/{volume}/move`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MoveVolumeRequest {
    /// Name or id of the target node; defaults to the best one for its task.
    #[serde(default)]
    pub to: Option<String>,
}

/// `POST /v1/host/volumes/{volume}/offer`, which returns the volume's labels.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OfferVolumeRequest {
    /// The host that may fetch the data.
    pub to: NodeId,
    /// The revision of the command that started the move.
    pub generation: u64,
}

/// `GET /v1/host/volumes/{volume}/transfer`, which returns a tar archive.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct TransferQuery {
    /// The generation from the offer.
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
    /// The revision of the command that started the move.
    pub generation: u64,
    /// Labels of the volume.
    pub labels: BTreeMap<String, String>,
}

/// `POST /v1/host/volumes/{volume}/save`: a scheduled backup of a volume.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SaveVolumeRequest {
    /// The prefix of the backup's name, which is followed by the time.
    pub stem: String,
    /// The scheduled time. An existing backup for this time counts as complete.
    pub due: Timestamp,
    /// The backup destination and retention settings.
    pub spec: BackupSpec,
    /// The content of the secret that `spec` names.
    pub key: Option<Content>,
    /// The task that runs the hooks of `spec`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<TaskId>,
    /// The expected volume identity. A different volume with the same name is not backed up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected: Option<VolumeIdentity>,
}

/// The last scheduled backup of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LastBackupView {
    /// The time that it was scheduled for.
    pub due: Timestamp,
    /// A human-readable error, if it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// After a failure, the time of the last backup that succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub succeeded: Option<Timestamp>,
}

/// A move in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeMoveView {
    /// The name of the source host.
    pub from: String,
    /// The name of the target host.
    pub to: String,
    /// When the move started.
    pub since: Timestamp,
    /// The current step: `pre-copies its data`, `stops its tasks`, `copies its data`, or `waits until …` during a drain.
    pub step: String,
}

/// The last move, if it was abandoned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FailedMoveView {
    /// The name of the intended target host.
    pub to: String,
    /// The revision that started it.
    pub generation: u64,
    /// A human-readable reason.
    pub reason: String,
}

/// The state of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VolumeUserState {
    /// It has not been started yet.
    Created,
    /// It is running or starting.
    Running,
    /// It has exited.
    Exited,
}

/// A container that uses a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeUserView {
    /// The container's name.
    pub container: String,
    /// The task that it belongs to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<TaskId>,
    pub state: VolumeUserState,
}

impl VolumeUserView {
    /// Whether the container still needs the volume. That of a task stays after the task has ended, also if it
    /// never started, and no user can remove it.
    #[must_use]
    pub const fn needs_volume(&self) -> bool {
        self.task.is_none() || matches!(self.state, VolumeUserState::Running)
    }
}

/// A volume on one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostVolumeView {
    /// Unique on the host.
    pub name: String,
    /// `local`.
    pub driver: String,
    /// Driver options.
    pub options: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    /// When it was created on this host.
    pub created_at: Timestamp,
    /// The last time that a container using it started or exited.
    pub last_used_at: Option<Timestamp>,
    /// Its size on disk in bytes. `None` if measuring it took too long.
    pub size_bytes: Option<u64>,
    /// The containers that use it, including exited ones.
    pub containers: Vec<VolumeUserView>,
}

/// A task that uses a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VolumeTaskView {
    pub id: TaskId,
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
    /// The volume on that host. `None` if the host did not respond.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<HostVolumeView>,
    /// Why the host did not respond.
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
    /// Driver options.
    pub options: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    /// The total size on all hosts that responded.
    pub size_bytes: Option<u64>,
    /// The last time that a container using it started or exited.
    pub last_used_at: Option<Timestamp>,
    /// The services that mount it.
    pub services: Vec<ServiceKey>,
    /// The services whose only task is pinned to a host by this volume, by host name.
    pub bound: BTreeMap<String, Vec<ServiceKey>>,
    /// The unfinished tasks that mount it.
    pub tasks: Vec<VolumeTaskView>,
    /// The hosts that have it.
    pub hosts: Vec<VolumeHostView>,
    /// The move in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<VolumeMoveView>,
    /// The last move, if it was abandoned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_move: Option<FailedMoveView>,
    /// The last scheduled backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<LastBackupView>,
    /// Its standby copy, if it has or should have one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<crate::standby::StandbyView>,
}

/// A volume that no service or container uses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UnusedVolumeView {
    /// Its name on the host.
    pub name: String,
    /// Id of the host.
    pub node: NodeId,
    /// Name of the host.
    pub node_name: String,
    /// Its size on disk in bytes. `None` if measuring it took too long.
    pub size_bytes: Option<u64>,
    /// The last time that a container using it started or exited.
    pub last_used_at: Option<Timestamp>,
}

/// Data that was removed from a host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RemovedVolumeView {
    /// Name of the host.
    pub node: String,
    /// The bytes freed. `None` if measuring them took too long.
    pub freed_bytes: Option<u64>,
}

/// The data of a volume on one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CopyView {
    /// The name of the host.
    pub node: String,
    pub state: CopyStateView,
    /// Its service continues without this data, and no user has asked for that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stranded: bool,
}

/// The state of a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum CopyStateView {
    /// Tasks mount it.
    Current,
    /// It follows the current copy in rounds.
    Standby,
    /// It is the target of a move.
    Incoming,
    /// A move has left it, and it is being removed.
    Outdated,
    /// No task mounts it, and only a user removes it.
    Kept,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_container_of_a_task_needs_a_volume_only_while_it_runs() {
        let needs = |task: Option<TaskId>| {
            [VolumeUserState::Created, VolumeUserState::Running, VolumeUserState::Exited]
                .map(|state| VolumeUserView { container: "db".to_owned(), task, state }.needs_volume())
        };
        assert_eq!(needs(Some("1896sn8wyqlbjlaldtlcsigfr".parse().unwrap())), [false, true, false]);
        assert_eq!(needs(None), [true; 3]);
    }
}
