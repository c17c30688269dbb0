//! Containers. `spec` holds the pure logic, `launch` starts them, with one `stack-shim` each, and `record` stores them.

mod attach;
mod errors;
pub(crate) mod exec;
mod execute;
mod files;
mod health;
mod image_roots;
mod launch;
mod links;
mod network_files;
pub mod oci;
mod pause_deadline;
mod phases;
mod probe;
mod record;
mod restart;
mod roots;
mod runtimes;
mod shim;
mod spec;
mod users;

pub use crate::config::RestartPolicy;
pub use crate::config::{
    AppArmorChoice, BlkioLimit, BlkioThrottle, BlkioWeight, ContainerConfig, ContainerId, ContainerIdError,
    ContainerMount, ContainerMountSource, Logging, NamespaceMode, NetworkMode, Resources, SeccompChoice, TerminalSize,
    UserNamespaceMode,
};
pub use crate::confinement::{ResolvedDevice, capability};
pub use attach::{AttachedInput, AttachedOutput, Attachment, Chunk};
pub(crate) use attach::{Waiting, connect as attach};
pub use errors::{
    AttachError, ChangeError, CommitError, CreateError, DescribeError, DialError, ExecError, KillError, OpenError,
    PauseError, RecordError, RemoveError, RenameError, RestartError, StartError, StopError, UsersError, WaitError,
};
pub use exec::{Exec, ExecConfig, ExecId, ExecIdError, ExecState};
pub use execute::{ExecCommand, ExecOutcome};
pub(crate) use execute::{request as exec_request, run as run_command, started};
pub use health::{HealthState, ProbeOutcome};
pub(crate) use image_roots::ImageRoots;
pub(crate) use launch::{Confining, Launched, Launcher, Networking, effective_endpoint, name_client, overlay_names};
pub(crate) use pause_deadline::PauseDeadline;
pub(crate) use phases::Phases;
pub(crate) use probe::Prober;
pub use record::is_record_file;
pub(crate) use record::{MountedImage, Record, RecordedState, Records, exit_status, is_resource_exhaustion};
pub(crate) use restart::next_backoff;
pub use roots::{BoxFuture, OverlayDirectories, RootError, RootImage, Roots};
pub use runtimes::{RuntimeProgram, Runtimes};
pub(crate) use shim::{Shim, ShimProgram, is_absent, kill_shims_of, spawn as spawn_shim, try_user_namespace};
pub use spec::{
    ContainerVolume, DEFAULT_MASKED_PATHS, DEFAULT_READ_ONLY_PATHS, SpecError, check, stop_signal, volumes,
};
pub(crate) use spec::{arguments, disambiguate_volumes, environment, hostname};
pub use stack_oci::{DeviceMapping, Health, Healthcheck, ImageDefaults, Ulimit, image_defaults};
pub use stack_shim::launch::IdRange;
pub use stack_shim::protocol::Attach;
pub use users::{LOWEST_ID, MIN_ID_COUNT, UserNamespaces};
pub(crate) use users::{check as check_users, is_wanted as is_user_namespace_requested, joins_others};

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// A snapshot of a container.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Container {
    /// Unique on the host.
    pub id: ContainerId,
    pub name: String,
    /// The image's labels merged with the container's.
    pub labels: std::collections::BTreeMap<String, String>,
    /// The digest of the image's manifest.
    pub image_digest: String,
    /// The manifest digests of mounted images, by mount target.
    pub mounted_images: std::collections::BTreeMap<String, String>,
    pub config: ContainerConfig,
    /// Milliseconds since the Unix epoch.
    pub created_at: u64,
    pub state: ContainerState,
    /// `None` when it has no health check.
    pub health: Option<HealthState>,
    /// Its addresses on all networks.
    pub addresses: Vec<IpAddr>,
    /// The currently published ports.
    pub ports: Vec<stack_network::PortBinding>,
    /// The number of times the container was started.
    pub starts: u64,
    /// Restarts by policy since the last manual start.
    pub restarts: u32,
    /// Its processes are frozen.
    pub paused: bool,
    /// They stay frozen until a user resumes them, unlike during a copy of their volumes.
    pub paused_by_user: bool,
    /// Its latest run was told to stop, by a stop or by its stop signal.
    pub stopped: bool,
    /// The container has exited and is waiting to be restarted.
    pub restarting: bool,
    /// How the run before the latest start ended. Failed starts do not count as runs.
    pub previous_run: Option<ExitStatus>,
    /// Set if this host labels containers.
    pub selinux: Option<crate::selinux::SelinuxLabels>,
    /// Warnings about settings that this host could not apply.
    pub notes: Vec<String>,
}

impl Container {
    /// The digests of the images that it uses: its own and any mounted ones.
    pub fn images(&self) -> impl Iterator<Item = &str> {
        std::iter::once(self.image_digest.as_str()).chain(self.mounted_images.values().map(String::as_str))
    }

    /// Whether it uses the image with this digest.
    #[must_use]
    pub fn needs_image(&self, digest: &str) -> bool {
        self.images().any(|own| own == digest)
    }
}

/// A container's lifecycle state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ContainerState {
    /// Never started.
    Created,
    Starting,
    Running {
        /// The pid on the host.
        pid: i32,
        /// Milliseconds since the Unix epoch.
        started_at: u64,
    },
    /// It has exited, or failed to start.
    Exited(ExitStatus),
    Removing,
}

/// How a container exited.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitStatus {
    /// The exit code: 128 plus the signal number after a signal, or 125 to 128, as in Docker, if the container failed
    /// to start.
    pub code: i32,
    /// The signal that killed it.
    pub signal: Option<i32>,
    /// One of its processes was OOM-killed.
    pub oom: bool,
    /// Milliseconds since the Unix epoch.
    pub started_at: Option<u64>,
    /// Milliseconds since the Unix epoch.
    pub finished_at: u64,
    /// Why it failed to start, or why the code is unknown.
    pub error: Option<String>,
}

/// The container details in an event, which remain available after it is removed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct EventSubject {
    pub name: String,
    /// The image as requested.
    pub image: String,
    /// The image's labels merged with the container's.
    pub labels: std::collections::BTreeMap<String, String>,
    /// Only for an exit: its restart policy or a restart in progress will start it again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub restarting: bool,
}

/// The type of a container event.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    Created,
    Started,
    /// It exited, or failed to start.
    Exited(ExitStatus),
    /// Its health changed.
    Health(Health),
    Removed,
    /// A client sent it a signal.
    Killed {
        signal: i32,
    },
    /// A client stopped it.
    Stopped,
    /// A client restarted it.
    Restarted,
    Paused,
    Unpaused,
    Renamed {
        /// The previous name.
        before: String,
    },
    /// Its limits or restart policy changed.
    Updated,
    /// Files were copied out of it.
    Archived,
    /// Files were copied into it.
    Extracted,
    /// Its whole file system was copied out.
    Exported,
    /// Its processes were listed.
    Top,
    /// It was committed to an image.
    Committed {
        image: String,
        /// The name given to the image.
        name: String,
    },
    /// A client attached to its streams.
    Attached,
    /// A client detached with its detach keys.
    Detached,
    Resized(TerminalSize),
    ExecCreated {
        exec: ExecId,
        /// The program and its arguments.
        command: String,
    },
    ExecStarted {
        exec: ExecId,
        /// The program and its arguments.
        command: String,
    },
    /// A client detached from an exec with its detach keys.
    ExecDetached {
        exec: ExecId,
    },
    ExecEnded {
        exec: ExecId,
        /// The exit code, if known.
        code: Option<i32>,
    },
}

impl ExitStatus {
    /// Whether the program was never executed. An exit without a shim record also has no start time, but is
    /// distinguished by code 137.
    #[must_use]
    pub fn is_failed_start(&self) -> bool {
        self.started_at.is_none() && (126..=128).contains(&self.code)
    }
}

impl Container {
    /// Whether all its starts have failed. Docker shows such a container as created.
    #[must_use]
    pub fn has_only_failed_starts(&self) -> bool {
        self.previous_run.is_none() && matches!(&self.state, ContainerState::Exited(exit) if exit.is_failed_start())
    }
}
