//! Previews of relative mounts. Before a deploy, the client learns what it must upload and which data is affected.

use serde::{Deserialize, Serialize};
use stack_model::shipping::{Conflict, Listing, ShippedFiles};
use stack_model::{Digest, ServiceName, TaskId};
use utoipa::ToSchema;

/// `POST /v1/stacks/{stack}/mounts/preview`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MountRequest {
    /// The key of its volume in the stack.
    pub volume: String,
    /// The services that mount it, each with the path in the container.
    pub targets: Vec<(ServiceName, String)>,
    /// The digest of `listing`.
    pub digest: Option<Digest>,
    /// `None`: the path does not exist on the client.
    #[schema(value_type = Option<std::collections::BTreeMap<String, stack_model::shipping::Entry>>)]
    pub listing: Option<Listing>,
    /// The mount is writable, and contains only placeholder files such as `.gitkeep`.
    pub is_for_data: bool,
}

/// The response to a [`MountRequest`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MountPreview {
    /// Set if the cluster already has these files. For a missing path, the files of the last deploy.
    pub stored: Option<ShippedFiles>,
    /// The hosts with the volume, or with a task that mounts the path.
    pub hosts: Vec<MountHost>,
    /// The path has no volume of its own yet, so it can be a directory in that of an enclosing path.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_nest: bool,
}

/// One host of a [`MountPreview`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MountHost {
    /// The name of the node.
    pub node: String,
    /// The host's response. An unreachable host is assumed to have no conflicts and to have data in every tmpfs.
    pub preview: HostMountPreview,
    /// The host has written files in a copy of the volume that no task uses or would return to.
    pub has_stranded_data: bool,
    /// Why the host could not be queried.
    pub problem: Option<String>,
}

/// A path in the container of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TaskPath {
    /// Id of the task.
    pub task: TaskId,
    /// An absolute path.
    pub path: String,
}

/// `POST /v1/host/volumes/{volume}/preview`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HostMountRequest {
    /// The new files.
    #[schema(value_type = Option<std::collections::BTreeMap<String, stack_model::shipping::Entry>>)]
    pub listing: Option<Listing>,
    /// The mount is writable, and contains only placeholder files such as `.gitkeep`.
    pub is_for_data: bool,
    /// The tmpfs mounts that the volume replaces.
    pub tmpfs: Vec<TaskPath>,
}

/// The response to a [`HostMountRequest`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HostMountPreview {
    /// The changes that the host would not apply.
    pub conflicts: Vec<Conflict>,
    /// A container has written to the volume.
    pub is_written: bool,
    /// The tmpfs mounts with data that is lost when their tasks stop.
    pub tmpfs_with_data: Vec<TaskPath>,
}

/// Client content that a deploy needs. `stack plan` lists it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Upload {
    /// `mount`, `config`, `secret` or `build context`.
    pub kind: String,
    /// The path, or the key of a config or secret.
    pub source: String,
    /// The size of a mount or config.
    pub bytes: Option<u64>,
    /// The entries of a mounted directory. Directory names end with `/`.
    pub files: Vec<String>,
    /// The cluster already has this content, so it is not sent again.
    pub stored: bool,
}
