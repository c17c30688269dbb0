//! Bodies and streams of the routes of tasks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stack_model::{AssignedTask, Contents, RegistryCredential, ServiceName, TaskId};
use utoipa::{IntoParams, ToSchema};

use crate::error::ErrorBody;

pub mod detach_keys;
pub mod frames;
pub mod usage;

pub use frames::{Frame, FrameError, FrameReader, Frames, ReadFrameError, WindowSize};

/// What the streams of tasks are in both directions: [`frames`].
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
    /// `USER[:GROUP]`, in place of the container's.
    #[serde(default)]
    pub user: Option<String>,
    /// In place of the container's.
    #[serde(default)]
    pub working_dir: Option<String>,
    /// All capabilities and no filter of system calls.
    #[serde(default)]
    pub privileged: bool,
    /// The command has a terminal.
    #[serde(default)]
    pub tty: bool,
    /// Standard input follows in frames; otherwise it is empty.
    #[serde(default)]
    pub input: bool,
    /// The answer ends when the command runs, and the command goes on.
    #[serde(default)]
    pub detach: bool,
    /// Of the terminal at the start.
    #[serde(default)]
    pub size: Option<WindowSize>,
}

impl std::fmt::Debug for ExecRequest {
    /// Without the values of the environment.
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
    /// Of the client's terminal.
    #[serde(default)]
    pub size: Option<WindowSize>,
}

/// The content of the first frame of the answer to [`AttachRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AttachedView {
    /// The process has a terminal.
    pub tty: bool,
    /// The process reads standard input.
    pub input: bool,
}

/// The content of the last frame of a stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Ended {
    /// Of the process: 128 and the number after a signal, 126 or 127 if the program could not be run.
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
    /// In the container.
    pub path: String,
}

/// `PUT /v1/tasks/{task}/files`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
pub struct PutFilesQuery {
    /// A directory in the container.
    pub path: String,
    /// The files belong to the user that the container runs as, and not to those that the archive names.
    #[serde(default)]
    pub as_container_user: bool,
    /// A directory does not replace a file, nor a file a directory.
    #[serde(default)]
    pub keeps_kinds: bool,
}

/// What is at a path of a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PathView {
    /// The last part of the path.
    pub name: String,
    /// In bytes.
    pub size_bytes: u64,
    /// Kind and permissions, see inode(7).
    pub mode: u32,
    /// Seconds since the Unix epoch.
    pub modified: i64,
    /// Where a symbolic link leads: a path in the container.
    #[serde(default)]
    pub link_target: Option<String>,
}

impl PathView {
    /// Whether it is a directory, and no link to one.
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

/// The content of the first frame of `POST /v1/stacks/{stack}/run`: a container that is made for one command.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RunRequest {
    /// Whose image, environment, networks, volumes, secrets and configs it has.
    pub service: ServiceName,
    /// In place of the service's command. Empty: the service's.
    #[serde(default)]
    pub command: Vec<String>,
    /// In place of the service's entrypoint.
    #[serde(default)]
    pub entrypoint: Option<String>,
    /// Added to the service's environment.
    #[serde(default)]
    pub environment: BTreeMap<String, String>,
    /// `USER[:GROUP]`, in place of the service's.
    #[serde(default)]
    pub user: Option<String>,
    /// In place of the service's.
    #[serde(default)]
    pub working_dir: Option<String>,
    /// The host, by name or id; otherwise one that has the service's data, or runs one of its tasks.
    #[serde(default)]
    pub node: Option<String>,
    /// It has a terminal.
    #[serde(default)]
    pub tty: bool,
    /// Standard input follows in frames; otherwise it is empty.
    #[serde(default)]
    pub input: bool,
    /// Of the terminal at the start.
    #[serde(default)]
    pub size: Option<WindowSize>,
}

/// The content of the first frame of `POST /v1/host/run`. It has secrets in it.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HostRunRequest {
    /// What the operator wants.
    pub run: RunRequest,
    /// For the container's name, and for placeholders.
    pub id: TaskId,
    /// The host's own name.
    pub node_name: String,
    /// What a task of the service would be here.
    pub assigned: AssignedTask,
    /// What its secrets and configs hold.
    pub contents: Contents,
    /// By registry.
    pub credentials: BTreeMap<String, RegistryCredential>,
    /// The task whose network namespace it shares; otherwise it has addresses of its own.
    pub joins: Option<TaskId>,
}
