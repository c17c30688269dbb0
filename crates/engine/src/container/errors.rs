//! Pure. Errors of containers, one enum for each operation.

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
use crate::dns::ServeError;
use crate::network;
use crate::overlay::{OverlayAttachError, OverlayOpenError};
use crate::seccomp::FilterError;
use crate::selinux::{RelabelError, SelinuxError, SelinuxRequired};
use crate::volume::VolumeError;

/// The records on disk.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// The disk.
    #[error("could not {what} {path}")]
    Disk {
        /// `make`, `read`, `write`, `move`, `remove`.
        what: &'static str,
        /// Which file or directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

/// Why the engine could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// A directory.
    #[error("could not make {path}")]
    Directory {
        /// Its path.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The program of the shim.
    #[error("could not take the shim's program {path}: install stack-shim there or say where it is")]
    ShimProgram {
        /// Its path.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A container's shim could not be asked.
    #[error("could not ask the shim of container {id}")]
    Shim {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: io::Error,
    },
    /// The containers' records.
    #[error("could not open the containers")]
    Records(#[from] RecordError),
    /// Containers must have labels of SELinux, and cannot.
    #[error("could not label containers for SELinux")]
    Selinux(#[from] SelinuxRequired),
    /// The control groups.
    #[error("could not find the control groups")]
    Cgroups(#[from] CgroupError),
    /// The networks between hosts.
    #[error("could not open the overlay networks")]
    Overlay(#[from] OverlayOpenError),
    /// The networks.
    #[error("could not open the networks")]
    Networks(#[from] network::OpenError),
    /// The images.
    #[error("could not open the images")]
    Images(#[source] Box<dyn std::error::Error + Send + Sync>),
}

/// Why a container could not be made.
#[derive(Debug, thiserror::Error)]
pub enum CreateError {
    /// Its id.
    #[error(transparent)]
    Id(#[from] ContainerIdError),
    /// There is one already.
    #[error("there is a container {id} already")]
    Exists {
        /// Id of the container.
        id: ContainerId,
    },
    /// Another one has its name.
    #[error(
        "the name {name} is already in use by container {other}: remove or rename that one, or choose another name"
    )]
    NameTaken {
        /// Its name.
        name: String,
        /// Who has it.
        other: ContainerId,
    },
    /// The configuration.
    #[error("the configuration of container {id} cannot be run")]
    Spec {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: SpecError,
    },
    /// The profile of AppArmor.
    #[error("container {id} cannot be confined as it asks")]
    AppArmor {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: AppArmorError,
    },
    /// The labels of SELinux.
    #[error("container {id} cannot be labelled as it asks")]
    Selinux {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: SelinuxError,
    },
    /// The image or the snapshot.
    #[error("no root file system for container {id}")]
    Root {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: RootError,
    },
    /// The file system of the host cannot limit what a container writes.
    #[error(transparent)]
    SizeLimit(RootError),
    /// The disk.
    #[error("could not record container {id}")]
    Record {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: RecordError,
    },
}

impl CreateError {
    /// Whether the same attempt may succeed later without a change of the configuration.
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

/// Why a container could not be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// There is none.
    #[error("there is no container {id}")]
    Missing {
        /// Id of the container.
        id: ContainerId,
    },
    /// Nobody takes its log.
    #[error("failed to initialize logging driver")]
    Logging {
        /// The cause.
        source: crate::logs::delivery::SendError,
    },
    /// It runs already, or is being removed.
    #[error("container {id} is {state}")]
    State {
        /// Id of the container.
        id: ContainerId,
        /// `running`, `being removed`.
        state: &'static str,
    },
    /// The configuration.
    #[error("the configuration of container {id} cannot be run")]
    Spec {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: SpecError,
    },
    /// The source of a bind mount.
    #[error("container {id}: there is no {path} on this host: make it, or correct the mount")]
    MountSource {
        /// Id of the container.
        id: ContainerId,
        /// Its path.
        path: PathBuf,
    },
    /// The file with the value of a variable.
    #[error("container {id} did not get the variable `{name}`")]
    Variable {
        /// Id of the container.
        id: ContainerId,
        /// The name.
        name: String,
        /// The cause.
        source: io::Error,
    },
    /// A device of the host.
    #[error("container {id}: error gathering device information while adding custom device \"{path}\": {}", no_device(cause.as_ref()))]
    Device {
        /// Id of the container.
        id: ContainerId,
        /// Its path.
        path: String,
        /// Why it cannot be looked at; `None`: it is no device.
        cause: Option<io::Error>,
    },
    /// A device by its name.
    #[error("container {id} did not get its devices")]
    Cdi {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: CdiError,
    },
    /// A volume.
    #[error("container {id} did not get its volumes")]
    Volume {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: VolumeError,
    },
    /// The seccomp filter.
    #[error("container {id} did not get its system-call filter")]
    Filter {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: FilterError,
    },
    /// The profile of AppArmor.
    #[error("container {id} did not get its AppArmor profile")]
    AppArmor {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: AppArmorError,
    },
    /// The labels of SELinux.
    #[error("container {id} did not get its SELinux labels")]
    Selinux {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: SelinuxError,
    },
    /// The labels of files of the host.
    #[error("container {id} did not get its mounts labelled for SELinux")]
    Relabel {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: RelabelError,
    },
    /// The control groups.
    #[error("container {id} did not get its control groups")]
    Cgroup {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: CgroupError,
    },
    /// The networks.
    #[error("container {id} did not get its networks")]
    Network {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: network::AttachError,
    },
    /// A network between hosts, for a container that belongs to no stack.
    #[error("container {id} did not get its networks")]
    Between {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: network::GrantError,
    },
    /// A network between hosts.
    #[error("container {id} did not get its networks")]
    Overlay {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: OverlayAttachError,
    },
    /// The name server.
    #[error("container {id} did not get its name server")]
    Names {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: ServeError,
    },
    /// The shim could not be started or asked.
    #[error("container {id}: could not {what}")]
    Shim {
        /// Id of the container.
        id: ContainerId,
        /// What was being done.
        what: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// The container itself could not be made or its program not be run.
    #[error("container {id} could not be started")]
    Container {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: Failure,
    },
    /// Another runtime cannot be told.
    #[error("container {id} cannot be made by another runtime")]
    Runtime {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: super::oci::OciError,
    },
    /// A container whose namespace it joins does not run.
    #[error("container {id} could not be started: failed to join {kind} namespace: container {other} is not running")]
    Peer {
        /// Id of the container.
        id: ContainerId,
        /// The other one.
        other: ContainerId,
        /// `network`, `PID`, `IPC`.
        kind: &'static str,
    },
    /// It cannot have the user namespace that it shall have.
    #[error("container {id} cannot have its user namespace")]
    Users {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: UsersError,
    },
    /// The disk.
    #[error("could not record container {id}")]
    Record {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: RecordError,
    },
}

/// Why a container cannot have the user namespace that it shall have.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UsersError {
    /// The host has none to give.
    #[error(
        "this host cannot give containers user namespaces ({reason}): correct that, or start the container with \
         `--userns=host` (`userns_mode: host`)"
    )]
    Unsupported {
        /// What was tried, and the kernel's answer.
        reason: String,
    },
    /// It wants one, and joins a container that has none.
    #[error("it joins namespaces of container {other}, which has no user namespace: give that container one too")]
    JoinsHost {
        /// The other container.
        other: ContainerId,
    },
    /// It wants none, and joins a container that has one.
    #[error(
        "it joins namespaces of container {other}, which has a user namespace: start that one with `--userns=host`, too"
    )]
    JoinsPrivate {
        /// The other container.
        other: ContainerId,
    },
    /// It joins containers that do not share one.
    #[error("it joins namespaces of containers {one} and {other}, which have different user namespaces")]
    JoinsTwo {
        /// The one.
        one: ContainerId,
        /// The other.
        other: ContainerId,
    },
}

impl StartError {
    /// Whether the same attempt may succeed later without a change of the configuration: the disk has room again, a port
    /// is free again. A missing mount source, profile or user, or a program that cannot be run, is for the user to correct.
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
            Self::Volume { source, .. } => matches!(source, VolumeError::Disk { .. } | VolumeError::Busy { .. }),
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

    /// The exit code that the container gets: 127 when its program is not there, 126 when it cannot be run.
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

/// Why a container cannot be described to another runtime.
#[derive(Debug, thiserror::Error)]
pub enum DescribeError {
    /// It could not be started here either.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The document cannot say what it is.
    #[error(transparent)]
    Document(#[from] super::oci::OciError),
}

/// Why a signal could not be sent.
#[derive(Debug, thiserror::Error)]
pub enum KillError {
    /// There is none.
    #[error("there is no container {id}")]
    Missing {
        /// Id of the container.
        id: ContainerId,
    },
    /// It does not run.
    #[error("container {id} is not running")]
    NotRunning {
        /// Id of the container.
        id: ContainerId,
    },
    /// The shim could not be asked, or does not know the signal.
    #[error("could not send signal {signal} to container {id}")]
    Shim {
        /// Id of the container.
        id: ContainerId,
        /// Which signal.
        signal: i32,
        /// The cause.
        source: io::Error,
    },
}

/// Why a container could not be stopped.
#[derive(Debug, thiserror::Error)]
pub enum StopError {
    /// There is none.
    #[error("there is no container {id}")]
    Missing {
        /// Id of the container.
        id: ContainerId,
    },
    /// The stop signal that the image names does not exist.
    #[error("container {id} cannot be asked to stop")]
    Signal {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: SpecError,
    },
    /// It was killed and has not ended.
    #[error("container {id} has not ended {seconds} seconds after it was killed: a process of it hangs in the kernel")]
    Hangs {
        /// Id of the container.
        id: ContainerId,
        /// How long was waited.
        seconds: u64,
    },
}

/// Why no image was made of a container.
#[derive(Debug, thiserror::Error)]
pub enum CommitError {
    /// There is no such container.
    #[error("there is no container {id}")]
    Missing {
        /// Its identifier.
        id: ContainerId,
    },
    /// It could not be held still.
    #[error("the container cannot be paused")]
    Pause(#[source] PauseError),
    /// The image could not be made.
    #[error(transparent)]
    Image(#[from] crate::image::CommitError),
    /// Work of this program was cut short.
    #[error("the commit was interrupted")]
    Interrupted,
}

/// Why a container could not be paused, or let go on.
#[derive(Debug, thiserror::Error)]
pub enum PauseError {
    /// There is none.
    #[error("there is no container {id}")]
    Missing {
        /// Id of the container.
        id: ContainerId,
    },
    /// It does not run.
    #[error("container {id} is not running")]
    NotRunning {
        /// Id of the container.
        id: ContainerId,
    },
    /// It is paused already.
    #[error("Container {id} is already paused")]
    Paused {
        /// Id of the container.
        id: ContainerId,
    },
    /// It is not paused.
    #[error("Container {id} is not paused")]
    NotPaused {
        /// Id of the container.
        id: ContainerId,
    },
    /// The kernel refuses.
    #[error("container {id} cannot be paused or resumed")]
    Kernel {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: io::Error,
    },
}

/// Why a container could not be stopped and started.
#[derive(Debug, thiserror::Error)]
pub enum RestartError {
    /// It could not be stopped.
    #[error(transparent)]
    Stop(#[from] StopError),
    /// It could not be started.
    #[error(transparent)]
    Start(#[from] StartError),
}

/// Why a container could not be given another name.
#[derive(Debug, thiserror::Error)]
pub enum RenameError {
    /// There is none.
    #[error("there is no container {id}")]
    Missing {
        /// Id of the container.
        id: ContainerId,
    },
    /// Another one has it.
    #[error("the name `{name}` is container {other}'s")]
    Taken {
        /// Its name.
        name: String,
        /// Who has it.
        other: ContainerId,
    },
    /// It cannot be recorded.
    #[error("the new name of container {id} could not be recorded")]
    Record {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: RecordError,
    },
}

/// Why a container could not be changed.
#[derive(Debug, thiserror::Error)]
pub enum ChangeError {
    /// There is none.
    #[error("there is no container {id}")]
    Missing {
        /// Id of the container.
        id: ContainerId,
    },
    /// It goes when it ends, so it cannot be started again.
    #[error("Restart policy cannot be updated because AutoRemove is enabled for the container {id}")]
    AutoRemove {
        /// Id of the container.
        id: ContainerId,
    },
    /// A device that a limit names.
    #[error("a limit of container {id} names a device that is not there")]
    Device {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: Box<StartError>,
    },
    /// A limit that no container of this host can have.
    #[error("the limits of container {id} could not be changed")]
    Spec {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: SpecError,
    },
    /// The kernel refuses a limit.
    #[error("the limits of container {id} could not be changed")]
    Limit {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: crate::cgroup::CgroupError,
    },
    /// It cannot be recorded.
    #[error("the change of container {id} could not be recorded")]
    Record {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: RecordError,
    },
}

/// Why a container could not be removed.
#[derive(Debug, thiserror::Error)]
pub enum RemoveError {
    /// There is none.
    #[error("there is no container {id}")]
    Missing {
        /// Id of the container.
        id: ContainerId,
    },
    /// It runs.
    #[error(
        "cannot remove container \"{name}\": container is running: stop the container before removing or force remove"
    )]
    Running {
        /// Its name.
        name: String,
    },
    /// Its restart policy is about to start it again.
    #[error(
        "cannot remove container \"{name}\": container is restarting: stop the container before removing or force remove"
    )]
    Restarting {
        /// Its name.
        name: String,
    },
    /// It could not be stopped.
    #[error("could not remove container {id}")]
    Stop {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: StopError,
    },
    /// Not everything could be removed. Everything was tried; what is left is tried again at the next attempt.
    #[error("could not remove everything of container {id}: {}", failures.join("; "))]
    Left {
        /// Id of the container.
        id: ContainerId,
        /// Each failure, with its causes.
        failures: Vec<String>,
    },
}

/// Why nobody can wait for a container.
#[derive(Debug, thiserror::Error)]
pub enum WaitError {
    /// There is none, or it was removed while somebody waited.
    #[error("there is no container {id}")]
    Missing {
        /// Id of the container.
        id: ContainerId,
    },
}

/// Why there is no connection to a port of a container.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// It does not run.
    #[error("container {id} is not running")]
    NotRunning {
        /// Id of the container.
        id: ContainerId,
    },
    /// Its network namespace cannot be entered.
    #[error("cannot enter the network namespace of container {id}")]
    Namespace {
        /// Id of the container.
        id: ContainerId,
        /// The answer.
        source: io::Error,
    },
    /// Nothing listens there.
    #[error("container {id} does not accept connections on port {port}")]
    Refused {
        /// Id of the container.
        id: ContainerId,
        /// The port.
        port: u16,
        /// The last answer.
        source: io::Error,
    },
}

/// Why a process could not be run in a container.
#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    /// There is no such exec, or it has been forgotten.
    #[error("there is no exec {id}")]
    NoSuchExec {
        /// Id of the exec.
        id: ExecId,
    },
    /// It was started before.
    #[error("exec {id} was started already")]
    Started {
        /// Id of the exec.
        id: ExecId,
    },
    /// Its process does not run.
    #[error("the process of exec {id} does not run")]
    ExecNotRunning {
        /// Id of the exec.
        id: ExecId,
    },
    /// It has no terminal.
    #[error("exec {id} cannot be resized: {reason}")]
    Resize {
        /// Id of the exec.
        id: ExecId,
        /// The reason, for people.
        reason: String,
    },
    /// There is none.
    #[error("there is no container {id}")]
    Missing {
        /// Id of the container.
        id: ContainerId,
    },
    /// It does not run.
    #[error("container {id} is not running")]
    NotRunning {
        /// Id of the container.
        id: ContainerId,
    },
    /// It is paused: the command would not run before it goes on.
    #[error("Container {id} is paused, unpause the container before exec")]
    Paused {
        /// Id of the container.
        id: ContainerId,
    },
    /// The container has no such user.
    #[error("{reason}")]
    User {
        /// Who is not there.
        reason: String,
    },
    /// What is asked for makes no sense.
    #[error("the command cannot be run in container {id}")]
    Spec {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: SpecError,
    },
    /// The filter.
    #[error("the command in container {id} did not get its system-call filter")]
    Filter {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: FilterError,
    },
    /// The helper could not be started or asked.
    #[error("could not {what} in container {id}")]
    Shim {
        /// Id of the container.
        id: ContainerId,
        /// What was being done.
        what: &'static str,
        /// The cause.
        source: io::Error,
    },
    /// The program could not be run.
    #[error("the command could not be run in container {id}")]
    Command {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: Failure,
    },
}

/// Why nobody can be attached to a container, or its terminal not be resized.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    /// There is none.
    #[error("there is no container {id}")]
    Missing {
        /// Id of the container.
        id: ContainerId,
    },
    /// It does not run.
    #[error("container {id} is not running")]
    NotRunning {
        /// Id of the container.
        id: ContainerId,
    },
    /// The shim refuses.
    #[error("container {id} cannot be resized: {reason}")]
    Refused {
        /// Id of the container.
        id: ContainerId,
        /// The reason, for people.
        reason: String,
    },
    /// The shim could not be asked.
    #[error("could not reach the streams of container {id}")]
    Shim {
        /// Id of the container.
        id: ContainerId,
        /// The cause.
        source: io::Error,
    },
}

/// Why something is no device, in Docker's words: its client tells by them what it exits with.
fn no_device(cause: Option<&io::Error>) -> String {
    match cause {
        None => "not a device node".to_owned(),
        Some(error) if error.kind() == io::ErrorKind::NotFound => "no such file or directory".to_owned(),
        Some(error) => error.to_string(),
    }
}
