//! Bodies and streams of the task routes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stack_model::{AssignedTask, Contents, RegistryCredential, ServiceName, TaskId};
use utoipa::{IntoParams, ToSchema};

use crate::error::ErrorBody;

pub mod detach_keys;
pub mod frames;
pub mod usage;

pub use frames::{Frame, FrameError, FrameReader, Frames, ReadFrameError, WindowSize};

/// The content type of bidirectional task streams; see [`frames`].
pub const FRAMES: &str = "application/vnd.stack.frames";

/// The content of the first frame of `POST /v1/tasks/{task}/exec`.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ExecRequest {
    /// The program and its arguments.
    pub command: Vec<String>,
    /// Added to the container's environment.
    #[serde(default)]
    pub environment: BTreeMap<String, String>,
    /// `USER[:GROUP]`; overrides the container's user.
    #[serde(default)]
    pub user: Option<String>,
    /// Overrides the container's working directory.
    #[serde(default)]
    pub working_dir: Option<String>,
    /// Run with all capabilities and no seccomp filter.
    #[serde(default)]
    pub privileged: bool,
    /// Allocate a TTY.
    #[serde(default)]
    pub tty: bool,
    /// Standard input follows in frames; otherwise it is empty.
    #[serde(default)]
    pub input: bool,
    /// End the response once the command has started, and leave it running.
    #[serde(default)]
    pub detach: bool,
    /// The initial terminal size.
    #[serde(default)]
    pub size: Option<WindowSize>,
}

impl std::fmt::Debug for ExecRequest {
    /// Omits the values of environment variables.
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("ExecRequest")
            .field("command", &self.command)
            .field("environment", &self.environment.keys().collect::<Vec<_>>())
            .field("user", &self.user)
            .field("privileged", &self.privileged)
            .finish_non_exhaustive()
    }
}

/// The content of the first frame of `POST /v1/tasks/{task}/attach`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AttachRequest {
    /// Standard input follows in frames.
    #[serde(default)]
    pub input: bool,
    /// The size of the client's terminal.
    #[serde(default)]
    pub size: Option<WindowSize>,
}

/// The content of the first frame of the response to [`AttachRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AttachedView {
    /// The process has a TTY.
    pub tty: bool,
    /// The process reads standard input.
    pub input: bool,
}

/// The content of the last frame of a stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Ended {
    /// The process's exit code: 128 + signal if it was killed, and 126 or 127 if the program could not be run.
    #[serde(default)]
    pub exit_code: Option<i32>,
    /// Why there is no exit code, or why the program could not be run.
    #[serde(default)]
    pub error: Option<ErrorBody>,
}

/// `GET /v1/tasks/{task}/path` and `GET /v1/tasks/{task}/files`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub struct PathQuery {
    /// The path in the container.
    pub path: String,
}

/// `PUT /v1/tasks/{task}/files`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub struct PutFilesQuery {
    /// A directory in the container.
    pub path: String,
    /// Make the container's user the owner of the files, instead of the owners in the archive.
    #[serde(default)]
    pub as_container_user: bool,
    /// Do not replace a file with a directory, or a directory with a file.
    #[serde(default)]
    pub keeps_kinds: bool,
}

/// File metadata for a path in a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PathView {
    /// The last component of the path.
    pub name: String,
    /// In bytes.
    pub size_bytes: u64,
    /// File type and permissions; see inode(7).
    pub mode: u32,
    /// Seconds since the Unix epoch.
    pub modified: i64,
    /// The target of a symlink, as a path in the container.
    #[serde(default)]
    pub link_target: Option<String>,
}

impl PathView {
    /// Whether it is a directory. A symlink to one does not count.
    #[must_use]
    pub const fn is_directory(&self) -> bool {
        const KIND: u32 = 0o170_000;
        const DIRECTORY: u32 = 0o040_000;
        self.mode & KIND == DIRECTORY
    }
}

/// The content of the first frame of `POST /v1/tasks/{task}/forward`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ForwardRequest {
    /// A TCP port in the task's network namespace.
    pub port: u16,
}

/// The content of the first frame of `POST /v1/stacks/{stack}/run`: a one-off container for one command.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RunRequest {
    /// The service whose image, environment, networks, volumes, secrets and configs it uses.
    pub service: ServiceName,
    /// Overrides the service's command unless it is empty.
    #[serde(default)]
    pub command: Vec<String>,
    /// Overrides the service's entrypoint.
    #[serde(default)]
    pub entrypoint: Option<String>,
    /// Added to the service's environment.
    #[serde(default)]
    pub environment: BTreeMap<String, String>,
    /// `USER[:GROUP]`; overrides the service's user.
    #[serde(default)]
    pub user: Option<String>,
    /// Overrides the service's working directory.
    #[serde(default)]
    pub working_dir: Option<String>,
    /// The host's name or id. Defaults to one that has the service's data or runs one of its tasks.
    #[serde(default)]
    pub node: Option<String>,
    /// Allocate a TTY.
    #[serde(default)]
    pub tty: bool,
    /// Standard input follows in frames; otherwise it is empty.
    #[serde(default)]
    pub input: bool,
    /// The initial terminal size.
    #[serde(default)]
    pub size: Option<WindowSize>,
}

/// The content of the first frame of `POST /v1/host/run`. Contains secrets.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HostRunRequest {
    /// The operator's request.
    pub run: RunRequest,
    /// The id used in the container's name and in placeholders.
    pub id: TaskId,
    /// The host's node name.
    pub node_name: String,
    /// The assignment that a task of the service would have on this host.
    pub assigned: AssignedTask,
    /// The contents of its secrets and configs.
    #[schema(value_type = std::collections::BTreeMap<String, stack_model::Content>)]
    pub contents: Contents,
    /// The registry credentials, by registry.
    pub credentials: BTreeMap<String, RegistryCredential>,
    /// The task whose network namespace the container shares. If `None`, the container gets its own addresses.
    pub joins: Option<TaskId>,
}
