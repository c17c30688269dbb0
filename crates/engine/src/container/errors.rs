//! Pure. Container errors, one enum per operation.

use std::io;
use std::path::PathBuf;

use stack_shim::protocol::{Failure, FailureKind};

use super::exec::ExecId;
use super::roots::RootError;
use super::spec::SpecError;
use crate::apparmor::AppArmorError;
use crate::cdi::CdiError;
use crate::cgroup::CgroupError;
use crate::config::{ContainerId, ContainerIdError};
use crate::seccomp::FilterError;
use crate::selinux::{RelabelError, SelinuxError, SelinuxRequired};
use crate::volume::VolumeError;
use stack_network as network;
use stack_network::dns::ServeError;
use stack_network::overlay::{OverlayAttachError, OverlayOpenError};

/// An error accessing the records on disk.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error("could not {what} {path}")]
    Disk {
        /// The failed operation: `make`, `read`, `write`, `move` or `remove`.
        what: &'static str,
        path: PathBuf,
        source: io::Error,
    },
}

/// An error opening the engine.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("could not create {path}")]
    Directory { path: PathBuf, source: io::Error },
    #[error("could not load the shim binary {path}: install stack-shim there or configure its path")]
    ShimProgram { path: PathBuf, source: io::Error },
    #[error("could not query the shim of container {id}")]
    Shim { id: ContainerId, source: io::Error },
    #[error("could not load the containers")]
    Records(#[from] RecordError),
    /// SELinux labels are required but unavailable.
    #[error("could not label containers for SELinux")]
    Selinux(#[from] SelinuxRequired),
    #[error("could not detect the cgroup hierarchies")]
    Cgroups(#[from] CgroupError),
    #[error("could not open the overlay networks")]
    Overlay(#[from] OverlayOpenError),
    #[error("could not open the networks")]
    Networks(#[from] network::OpenError),
    #[error("could not open the images")]
    Images(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// An error creating a container.
#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    #[error(transparent)]
    Id(#[from] ContainerIdError),
    #[error("container {id} already exists")]
    Exists { id: ContainerId },
    #[error(
        "the name {name} is already in use by container {other}: remove or rename that one, or choose another name"
    )]
    NameTaken { name: String, other: ContainerId },
    #[error("invalid configuration for container {id}")]
    Spec { id: ContainerId, source: SpecError },
    #[error("the AppArmor profile of container {id} cannot be applied")]
    AppArmor { id: ContainerId, source: AppArmorError },
    #[error("the SELinux label of container {id} cannot be applied")]
    Selinux { id: ContainerId, source: SelinuxError },
    #[error("could not create the root file system of container {id}")]
    Root { id: ContainerId, source: RootError },
    /// The host's file system cannot limit the size of the writable layer.
    #[error(transparent)]
    SizeLimit(RootError),
    #[error("could not save container {id}")]
    Record { id: ContainerId, source: RecordError },
}

impl CreateError {
    /// Whether a retry may succeed without changing the configuration.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Id(_)
            | Self::Exists { .. }
            | Self::NameTaken { .. }
            | Self::Spec { .. }
            | Self::AppArmor { .. }
            | Self::Selinux { .. } => false,
            Self::Root { source, .. } | Self::SizeLimit(source) => source.retryable,
            Self::Record { .. } => true,
        }
    }
}

/// An error starting a container.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("container {id} does not exist")]
    Missing { id: ContainerId },
    #[error("failed to initialize logging driver")]
    Logging { source: crate::logs::delivery::SendError },
    /// The container is already running or is being removed.
    #[error("container {id} is {state}")]
    State {
        id: ContainerId,
        /// The container's state: `running` or `being removed`.
        state: &'static str,
    },
    #[error("invalid configuration for container {id}")]
    Spec { id: ContainerId, source: SpecError },
    #[error("container {id}: {path} does not exist on this host: create it, or correct the mount")]
    MountSource { id: ContainerId, path: PathBuf },
    /// The file with a variable's value could not be read.
    #[error("container {id}: could not read the variable `{name}`")]
    Variable { id: ContainerId, name: String, source: io::Error },
    #[error("container {id}: error gathering device information while adding custom device \"{path}\": {}", no_device(cause.as_ref()))]
    Device {
        id: ContainerId,
        path: String,
        /// `None` if the path exists but is not a device.
        cause: Option<io::Error>,
    },
    #[error("could not set up the devices of container {id}")]
    Cdi { id: ContainerId, source: CdiError },
    #[error("could not set up the volumes of container {id}")]
    Volume { id: ContainerId, source: VolumeError },
    #[error("could not set up the seccomp filter of container {id}")]
    Filter { id: ContainerId, source: FilterError },
    #[error("could not apply the AppArmor profile of container {id}")]
    AppArmor { id: ContainerId, source: AppArmorError },
    #[error("could not apply the SELinux labels of container {id}")]
    Selinux { id: ContainerId, source: SelinuxError },
    #[error("could not relabel the mounts of container {id} for SELinux")]
    Relabel { id: ContainerId, source: RelabelError },
    #[error("could not set up the cgroups of container {id}")]
    Cgroup { id: ContainerId, source: CgroupError },
    #[error("could not set up the networks of container {id}")]
    Network { id: ContainerId, source: network::AttachError },
    /// A standalone container could not join an overlay network.
    #[error("could not set up the networks of container {id}")]
    Between { id: ContainerId, source: network::GrantError },
    #[error("could not set up the networks of container {id}")]
    Overlay { id: ContainerId, source: OverlayAttachError },
    #[error("could not start the DNS server of container {id}")]
    Names { id: ContainerId, source: ServeError },
    /// The shim could not be started or reached.
    #[error("container {id}: could not {what}")]
    Shim {
        id: ContainerId,
        /// The failed operation.
        what: &'static str,
        source: io::Error,
    },
    /// The shim could not create the container or run its program.
    #[error("container {id} could not be started")]
    Container { id: ContainerId, source: Failure },
    /// The container cannot be expressed as an OCI specification.
    #[error("container {id} cannot be run by an external runtime")]
    Runtime { id: ContainerId, source: super::oci::OciError },
    /// The container whose namespace is to be joined is not running.
    #[error("container {id} could not be started: failed to join {kind} namespace: container {other} is not running")]
    Peer {
        id: ContainerId,
        other: ContainerId,
        /// The namespace type: `network`, `PID` or `IPC`.
        kind: &'static str,
    },
    #[error("could not set up the user namespace of container {id}")]
    Users { id: ContainerId, source: UsersError },
    #[error("could not save container {id}")]
    Record { id: ContainerId, source: RecordError },
}

/// A container's user namespace cannot be set up.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UsersError {
    #[error(
        "this host does not support user namespaces for containers ({reason}): fix that, or start the container \
         with `--userns=host` (`userns_mode: host`)"
    )]
    Unsupported {
        /// The failed operation and the kernel's error.
        reason: String,
    },
    #[error(
        "it joins the namespaces of container {other}, which has no user namespace: enable user namespaces for \
         that container too"
    )]
    JoinsHost { other: ContainerId },
    #[error(
        "it joins namespaces of container {other}, which has a user namespace: start that container with \
         `--userns=host` too"
    )]
    JoinsPrivate { other: ContainerId },
    #[error("it joins namespaces of containers {one} and {other}, which have different user namespaces")]
    JoinsTwo { one: ContainerId, other: ContainerId },
}

impl StartError {
    /// Whether a retry may succeed without changing the configuration, e.g. once disk space or a port is free. The user
    /// must fix a missing mount source, profile or user, or a program that cannot be run.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::Missing { .. }
            | Self::State { .. }
            | Self::Spec { .. }
            | Self::Runtime { .. }
            | Self::Users { .. }
            | Self::MountSource { .. }
            | Self::Variable { .. }
            | Self::Device { .. }
            | Self::Cdi { .. } => false,
            Self::Volume { source, .. } => matches!(
                source,
                VolumeError::Disk { .. }
                    | VolumeError::Busy { .. }
                    | VolumeError::NoLease { .. }
                    | VolumeError::NotMounted { .. }
            ),
            Self::Filter { source, .. } => matches!(source, FilterError::Keep { .. }),
            Self::Cgroup { source, .. } => !source.is_refused_value(),
            Self::AppArmor { source, .. } => {
                matches!(source, AppArmorError::Default { .. } | AppArmorError::List(_))
            }
            Self::Selinux { source, .. } => matches!(source, SelinuxError::Ask { .. }),
            Self::Relabel { source, .. } => matches!(source, RelabelError::File { .. }),
            Self::Network { .. }
            | Self::Between { .. }
            | Self::Overlay { .. }
            | Self::Names { .. }
            | Self::Logging { .. }
            | Self::Shim { .. }
            | Self::Record { .. }
            | Self::Peer { .. } => true,
            Self::Container { source, .. } => matches!(source.kind, FailureKind::HostExhausted | FailureKind::Kernel),
        }
    }

    /// The container's exit code: 127 if its program is missing, 126 if it is not executable.
    #[must_use]
    pub fn exit_code(&self) -> i32 {
        match self {
            Self::Container { source, .. } => source.kind.exit_code(),
            _ => 128,
        }
    }

    /// The error and its causes in one line.
    #[must_use]
    pub fn full_text(&self) -> String {
        stack_faults::full_text(self)
    }
}

/// An error generating a container's OCI specification.
#[derive(Debug, thiserror::Error)]
pub enum DescribeError {
    /// The built-in runtime could not start the container either.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The specification cannot express the container.
    #[error(transparent)]
    Document(#[from] super::oci::OciError),
}

/// An error sending a signal.
#[derive(Debug, thiserror::Error)]
pub enum KillError {
    #[error("container {id} does not exist")]
    Missing { id: ContainerId },
    #[error("container {id} is not running")]
    NotRunning { id: ContainerId },
    /// The shim is unreachable or rejected the signal.
    #[error("could not send signal {signal} to container {id}")]
    Shim { id: ContainerId, signal: i32, source: io::Error },
}

/// An error stopping a container.
#[derive(Debug, thiserror::Error)]
pub enum StopError {
    #[error("container {id} does not exist")]
    Missing { id: ContainerId },
    /// The image's stop signal is invalid.
    #[error("could not send the stop signal to container {id}")]
    Signal { id: ContainerId, source: SpecError },
    #[error(
        "container {id} has not exited {seconds} seconds after it was killed: one of its processes is stuck in the \
         kernel"
    )]
    Hangs { id: ContainerId, seconds: u64 },
}

/// An error committing a container to an image.
#[derive(Debug, thiserror::Error)]
pub enum CommitError {
    #[error("container {id} does not exist")]
    Missing { id: ContainerId },
    #[error("could not pause the container")]
    Pause(#[source] PauseError),
    #[error(transparent)]
    Image(#[from] stack_images::CommitError),
    #[error("the commit was interrupted")]
    Interrupted,
}

/// An error pausing or resuming a container.
#[derive(Debug, thiserror::Error)]
pub enum PauseError {
    #[error("container {id} does not exist")]
    Missing { id: ContainerId },
    #[error("container {id} is not running")]
    NotRunning { id: ContainerId },
    #[error("Container {id} is already paused")]
    Paused { id: ContainerId },
    #[error("Container {id} is not paused")]
    NotPaused { id: ContainerId },
    #[error("could not pause or resume container {id}")]
    Kernel { id: ContainerId, source: io::Error },
}

/// An error restarting a container.
#[derive(Debug, thiserror::Error)]
pub enum RestartError {
    #[error(transparent)]
    Stop(#[from] StopError),
    #[error(transparent)]
    Start(#[from] StartError),
}

/// An error renaming a container.
#[derive(Debug, thiserror::Error)]
pub enum RenameError {
    #[error("container {id} does not exist")]
    Missing { id: ContainerId },
    #[error("the name `{name}` belongs to container {other}")]
    Taken { name: String, other: ContainerId },
    #[error("could not save the new name of container {id}")]
    Record { id: ContainerId, source: RecordError },
}

/// An error updating a container.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    #[error("container {id} does not exist")]
    Missing { id: ContainerId },
    /// The container is removed on exit, so it cannot be restarted.
    #[error("Restart policy cannot be updated because AutoRemove is enabled for the container {id}")]
    AutoRemove { id: ContainerId },
    #[error("a limit of container {id} refers to a device that does not exist")]
    Device { id: ContainerId, source: Box<StartError> },
    /// A limit that this host does not support.
    #[error("could not update the limits of container {id}")]
    Spec { id: ContainerId, source: SpecError },
    /// The kernel rejected a limit.
    #[error("could not update the limits of container {id}")]
    Limit { id: ContainerId, source: crate::cgroup::CgroupError },
    #[error("could not save the update of container {id}")]
    Record { id: ContainerId, source: RecordError },
}

/// An error removing a container.
#[derive(Debug, thiserror::Error)]
pub enum RemoveError {
    #[error("container {id} does not exist")]
    Missing { id: ContainerId },
    #[error(
        "cannot remove container \"{name}\": container is running: stop the container before removing or force remove"
    )]
    Running { name: String },
    /// The container is about to be restarted by its restart policy.
    #[error(
        "cannot remove container \"{name}\": container is restarting: stop the container before removing or force remove"
    )]
    Restarting { name: String },
    #[error("could not remove container {id}")]
    Stop { id: ContainerId, source: StopError },
    /// Some steps failed. All were attempted, and the next removal retries the rest.
    #[error("could not completely remove container {id}: {}", failures.join("; "))]
    Left {
        id: ContainerId,
        /// Each failure, with its causes.
        failures: Vec<String>,
    },
}

/// An error waiting for a container.
#[derive(Debug, thiserror::Error)]
pub enum WaitError {
    /// The container does not exist, or was removed during the wait.
    #[error("container {id} does not exist")]
    Missing { id: ContainerId },
}

/// An error connecting to a container's port.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("container {id} is not running")]
    NotRunning { id: ContainerId },
    #[error("cannot enter the network namespace of container {id}")]
    Namespace { id: ContainerId, source: io::Error },
    #[error("container {id} does not accept connections on port {port}")]
    Refused {
        id: ContainerId,
        port: u16,
        /// The error of the last attempt.
        source: io::Error,
    },
}

/// An error running a process in a container.
#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    /// The exec does not exist or has expired.
    #[error("exec {id} not found")]
    NoSuchExec { id: ExecId },
    #[error("exec {id} has already been started")]
    Started { id: ExecId },
    #[error("the process of exec {id} is not running")]
    ExecNotRunning { id: ExecId },
    /// The exec has no terminal.
    #[error("exec {id} cannot be resized: {reason}")]
    Resize { id: ExecId, reason: String },
    #[error("container {id} does not exist")]
    Missing { id: ContainerId },
    #[error("container {id} is not running")]
    NotRunning { id: ContainerId },
    /// The command would not run until the container is resumed.
    #[error("Container {id} is paused, unpause the container before exec")]
    Paused { id: ContainerId },
    /// The container has no such user.
    #[error("{reason}")]
    User { reason: String },
    #[error("invalid command for container {id}")]
    Spec { id: ContainerId, source: SpecError },
    #[error("could not set up the seccomp filter for the command in container {id}")]
    Filter { id: ContainerId, source: FilterError },
    /// The helper could not be started or reached.
    #[error("could not {what} in container {id}")]
    Shim {
        id: ContainerId,
        /// The failed operation.
        what: &'static str,
        source: io::Error,
    },
    #[error("could not run the command in container {id}")]
    Command { id: ContainerId, source: Failure },
}

/// An error attaching to a container or resizing its terminal.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    #[error("container {id} does not exist")]
    Missing { id: ContainerId },
    #[error("container {id} is not running")]
    NotRunning { id: ContainerId },
    #[error("container {id} cannot be resized: {reason}")]
    Refused { id: ContainerId, reason: String },
    #[error("could not connect to the streams of container {id}")]
    Shim { id: ContainerId, source: io::Error },
}

/// Explains why a path is not a device, using Docker's error text. The Docker CLI derives its exit code from that text.
fn no_device(cause: Option<&io::Error>) -> String {
    match cause {
        None => "not a device node".to_owned(),
        Some(error) if error.kind() == io::ErrorKind::NotFound => "no such file or directory".to_owned(),
        Some(error) => error.to_string(),
    }
}
