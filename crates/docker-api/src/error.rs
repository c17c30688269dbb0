//! All errors of the API with their status and body.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use bollard_stubs::models::ErrorResponse;
use stack_build::BuildError;
use stack_engine::ConnectError;
use stack_engine::container::{
    AttachError, ChangeError, CommitError, CreateError, ExecError, KillError, PauseError, RemoveError, RenameError,
    RestartError, StartError, StopError, WaitError,
};
use stack_engine::copying::CopyError;
use stack_engine::selinux::{RelabelError, SelinuxError};
use stack_engine::volume::VolumeError;
use stack_images::unpack::UnpackError;
use stack_images::{
    CommitError as ImageCommitError, GetError, LoadError, ParseReferenceError, PullError, RecordError,
    RemoveError as ImageRemoveError, SaveError, SelectError, TagError,
};
use stack_network::{self as network, NetworkError};

use crate::cluster::ClusterError;
use crate::decode::DecodeError;
use crate::decode::create::CreationError;
use crate::decode::image::ImageRequestError;
use crate::detach::DetachKeysError;
use crate::version::VersionError;

/// Why a request was rejected. The messages are the ones that Docker's clients expect.
#[derive(Debug, thiserror::Error)]
pub enum ApiError {
    #[error("page not found")]
    PageNotFound,
    /// A Docker feature that this daemon does not implement.
    #[error("{what} is not supported by this daemon yet")]
    NotSupported {
        /// The route, or the route's parameter.
        what: String,
    },
    #[error(transparent)]
    Build(#[from] BuildError),
    /// A cluster route was called on a host outside a cluster.
    #[error(
        "This node is not a swarm manager. Use \"docker swarm init\" or \"docker swarm join\" to connect this node to swarm and try again."
    )]
    NoManager,
    /// A cluster route was called on a worker.
    #[error(
        "This node is not a swarm manager. Worker nodes can't be used to view or modify cluster state. Please run this command on a manager node or promote the current node to a manager."
    )]
    WorkerNode,
    /// The socket is read-only.
    #[error("{what} is not permitted: this socket is read-only")]
    ReadOnly {
        /// The route.
        what: String,
    },
    /// A Swarm request failed.
    #[error("{message}")]
    Swarm { status: StatusCode, message: String },
    /// The overlay network is not attachable.
    #[error(
        "Could not attach to network {name}: rpc error: code = PermissionDenied desc = network {name} not manually attachable"
    )]
    NotAttachable { name: String },
    /// The cluster rejected the request or was unreachable.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Version(#[from] VersionError),
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("No such container: {name}")]
    NoSuchContainer { name: String },
    #[error("multiple IDs found with provided prefix: {prefix}")]
    AmbiguousContainer { prefix: String },
    #[error("container {name} is not running")]
    NotRunning { name: String },
    #[error("configured logging driver does not support reading")]
    LogNotReadable,
    #[error("could not read the container's changes")]
    Changes(#[source] std::io::Error),
    #[error("No such image: {name}")]
    NoSuchImage { name: String },
    #[error("could not look up the image")]
    Image(#[source] GetError),
    #[error("could not list the images")]
    Images(#[from] RecordError),
    #[error("the configuration of image {name} is corrupt: remove it and fetch it again")]
    ImageConfiguration { name: String, source: serde_json::Error },
    #[error("Renaming a container with the same name as its current name")]
    SameName,
    #[error("cannot remove the link {name}: remove the container that defines it")]
    NoSuchLink { name: String },
    #[error(transparent)]
    Pause(#[from] PauseError),
    #[error(transparent)]
    Rename(RenameError),
    #[error(transparent)]
    Change(#[from] ChangeError),
    #[error(transparent)]
    ImageRequest(#[from] ImageRequestError),
    #[error("invalid reference format: {source}")]
    Reference { text: String, source: ParseReferenceError },
    /// The image is in use or has other names.
    #[error("{text}")]
    ImageConflict {
        /// The message in Docker's wording.
        text: String,
    },
    #[error(transparent)]
    Pull(#[from] PullError),
    /// The registry denied a pull. Clients match on this text: docker-py raises `ImageNotFound`.
    #[error("pull access denied for {name}, repository does not exist or may require 'docker login'")]
    PullDenied {
        /// The repository.
        name: String,
        /// The registry's response.
        source: Box<PullError>,
    },
    /// A registry does not have the tag or digest.
    #[error("manifest for {name} not found: manifest unknown")]
    ManifestUnknown {
        /// The reference.
        name: String,
        /// The registry's response.
        source: Box<PullError>,
    },
    #[error("cannot start a paused container, try unpause instead")]
    StartPaused,
    #[error(
        "volume `{name}` is on another host, and a new one here would block its failover to this host: use the host that \
         `stack volume ls` shows, or another name"
    )]
    StandbyHost { name: String },
    #[error("{}", search_text(.0))]
    Search(#[source] PullError),
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error("could not save the images")]
    Save(#[source] SaveError),
    #[error("could not tag the image")]
    Tag(#[source] TagError),
    #[error("could not remove the image")]
    ImageRemove(#[source] ImageRemoveError),
    #[error("error looking up {kind} plugin {name}: plugin \"{name}\" not found: only the local driver is built in")]
    NoSuchDriver { kind: &'static str, name: String },
    #[error(transparent)]
    Start(#[from] StartError),
    #[error(transparent)]
    Stop(#[from] StopError),
    #[error(transparent)]
    Kill(#[from] KillError),
    #[error(transparent)]
    Remove(#[from] RemoveError),
    #[error(transparent)]
    Wait(#[from] WaitError),
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    Creation(#[from] CreationError),
    #[error(transparent)]
    Create(#[from] CreateError),
    #[error(
        "Conflict. The container name \"/{name}\" is already in use by container \"{other}\". You have to remove (or rename) that container to be able to reuse that name."
    )]
    NameTaken {
        name: String,
        /// The container that already uses the name.
        other: String,
    },
    /// The request body is invalid.
    #[error("invalid JSON: {problem}")]
    Body { problem: String },
    /// A WebSocket was expected.
    #[error("no WebSocket: {problem}")]
    WebSocket { problem: String },
    #[error("operation is not permitted on predefined {name} network")]
    PredefinedNetwork { name: String },
    #[error("configuration network {name:?} does not exist")]
    NoTemplate { name: String },
    /// Containers cannot join a config-only network.
    #[error("configuration network {name} cannot have containers: create a network from it with --config-from {name}")]
    TemplateAlone { name: String },
    #[error("{name} is a pre-defined network and cannot be removed")]
    NetworkStays { name: String },
    #[error("error while removing network: network {name} has active endpoints ({users})")]
    NetworkInUse { name: String, users: String },
    #[error("network {prefix} is ambiguous ({count} matches found based on ID prefix)")]
    AmbiguousNetwork { prefix: String, count: usize },
    #[error("plugin \"{name}\" not found")]
    NoSuchPlugin { name: String },
    #[error(transparent)]
    Network(#[from] NetworkError),
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error("network {name} not found")]
    NoSuchNetwork { name: String },
    #[error(
        "image with reference {image} was found but does not match the specified platform: wanted {wanted}, actual: {actual}"
    )]
    Platform { image: String, wanted: String, actual: String },
    #[error(transparent)]
    Attach(#[from] AttachError),
    #[error("No such exec instance: {id}")]
    NoSuchExec { id: String },
    #[error(transparent)]
    Exec(#[from] ExecError),
    #[error(transparent)]
    DetachKeys(#[from] DetachKeysError),
    #[error(transparent)]
    Copy(CopyError),
    #[error(transparent)]
    Commit(CommitError),
    #[error("Could not find the file {path} in container {name}")]
    NoSuchPath {
        path: String,
        /// The container, as the client named it.
        name: String,
    },
    /// The daemon is shutting down.
    #[error("the operation was interrupted: the daemon is shutting down")]
    Interrupted,
}

/// Adds the default tag, as Docker does when it reports a missing image.
fn with_tag(name: String) -> String {
    let last = name.rsplit('/').next().unwrap_or(&name);
    if last.contains([':', '@']) { name } else { format!("{name}:latest") }
}

impl From<GetError> for ApiError {
    fn from(error: GetError) -> Self {
        match error {
            GetError::Select(SelectError::Missing { text }) => Self::NoSuchImage { name: with_tag(text) },
            other => Self::Image(other),
        }
    }
}

impl From<RenameError> for ApiError {
    fn from(error: RenameError) -> Self {
        match error {
            RenameError::Taken { name, other } => Self::NameTaken { name, other: other.to_string() },
            other => Self::Rename(other),
        }
    }
}

impl From<RestartError> for ApiError {
    fn from(error: RestartError) -> Self {
        match error {
            RestartError::Stop(error) => error.into(),
            RestartError::Start(error) => error.into(),
        }
    }
}

impl From<SaveError> for ApiError {
    fn from(error: SaveError) -> Self {
        match error {
            SaveError::Select(SelectError::Missing { text }) => Self::NoSuchImage { name: with_tag(text) },
            other => Self::Save(other),
        }
    }
}

impl From<TagError> for ApiError {
    fn from(error: TagError) -> Self {
        match error {
            TagError::Get(error) => error.into(),
            other => Self::Tag(other),
        }
    }
}

impl From<ImageRemoveError> for ApiError {
    fn from(error: ImageRemoveError) -> Self {
        match error {
            ImageRemoveError::Select(SelectError::Missing { text }) => Self::NoSuchImage { name: with_tag(text) },
            other => Self::ImageRemove(other),
        }
    }
}

impl ApiError {
    /// Converts a copy error, using the client's name for the container.
    pub fn copy(error: CopyError, name: &str) -> Self {
        match error {
            CopyError::Missing { .. } => Self::NoSuchContainer { name: name.to_owned() },
            CopyError::NotFound { path, .. } => Self::NoSuchPath { path, name: name.to_owned() },
            other => Self::Copy(other),
        }
    }

    /// Converts a commit error.
    pub fn commit(error: CommitError) -> Self {
        match error {
            CommitError::Missing { id } => Self::NoSuchContainer { name: id.to_string() },
            CommitError::Image(ImageCommitError::Base(error)) => error.into(),
            other => Self::Commit(other),
        }
    }

    /// The HTTP status for this error.
    pub fn status(&self) -> StatusCode {
        match self {
            Self::Changes(_) => StatusCode::INTERNAL_SERVER_ERROR,
            Self::PageNotFound | Self::NoSuchContainer { .. } | Self::NoSuchImage { .. } => StatusCode::NOT_FOUND,
            Self::NotSupported { .. } | Self::LogNotReadable => StatusCode::NOT_IMPLEMENTED,
            Self::Build(BuildError::Context(_) | BuildError::Dockerfile(_)) => StatusCode::BAD_REQUEST,
            Self::Build(BuildError::NotSupported { .. }) => StatusCode::NOT_IMPLEMENTED,
            Self::Build(_) => StatusCode::INTERNAL_SERVER_ERROR,
            Self::NoManager | Self::WorkerNode => StatusCode::SERVICE_UNAVAILABLE,
            Self::Swarm { status, .. } => *status,
            Self::ReadOnly { .. } => StatusCode::FORBIDDEN,
            Self::NotAttachable { .. } => StatusCode::FORBIDDEN,
            Self::Cluster(error) => match error {
                ClusterError::NotFound(_) => StatusCode::NOT_FOUND,
                ClusterError::Invalid(_) => StatusCode::BAD_REQUEST,
                ClusterError::Conflict(_) => StatusCode::FORBIDDEN,
                ClusterError::Unreachable(_) => StatusCode::INTERNAL_SERVER_ERROR,
            },
            Self::Version(_) | Self::Decode(_) | Self::AmbiguousContainer { .. } => StatusCode::BAD_REQUEST,
            Self::NotRunning { .. } | Self::StartPaused | Self::StandbyHost { .. } => StatusCode::CONFLICT,
            Self::PullDenied { .. } | Self::ManifestUnknown { .. } => StatusCode::NOT_FOUND,
            Self::NoSuchPath { .. } => StatusCode::NOT_FOUND,
            Self::Commit(error) => match error {
                CommitError::Missing { .. } | CommitError::Image(ImageCommitError::Base(_)) => StatusCode::NOT_FOUND,
                CommitError::Image(ImageCommitError::Name { .. } | ImageCommitError::Document(_)) => {
                    StatusCode::BAD_REQUEST
                }
                CommitError::Pause(_) | CommitError::Image(_) | CommitError::Interrupted => {
                    StatusCode::INTERNAL_SERVER_ERROR
                }
            },
            Self::Copy(error) => match error {
                CopyError::Missing { .. } | CopyError::NotFound { .. } => StatusCode::NOT_FOUND,
                CopyError::ReadOnlyRoot | CopyError::ReadOnlyVolume => StatusCode::FORBIDDEN,
                CopyError::ExtractionPoint | CopyError::NotADirectory { .. } | CopyError::User { .. } => {
                    StatusCode::BAD_REQUEST
                }
                CopyError::Unpack(
                    UnpackError::Archive(_) | UnpackError::Refused { .. } | UnpackError::OtherKind { .. },
                ) => StatusCode::BAD_REQUEST,
                CopyError::Unpack(UnpackError::Io { .. } | UnpackError::TooLarge { .. })
                | CopyError::Path { .. }
                | CopyError::MountSource { .. }
                | CopyError::Volume { .. }
                | CopyError::View { .. }
                | CopyError::Pack(_)
                | CopyError::Broken => StatusCode::INTERNAL_SERVER_ERROR,
            },
            Self::Image(error) => match error {
                GetError::Select(SelectError::Missing { .. }) => StatusCode::NOT_FOUND,
                GetError::Select(SelectError::Ambiguous { .. } | SelectError::BadName { .. }) => {
                    StatusCode::BAD_REQUEST
                }
                GetError::Records(_) | GetError::Damaged { .. } => StatusCode::INTERNAL_SERVER_ERROR,
            },
            Self::SameName => StatusCode::BAD_REQUEST,
            Self::NoSuchLink { .. } => StatusCode::NOT_FOUND,
            Self::Pause(error) => match error {
                PauseError::Missing { .. } => StatusCode::NOT_FOUND,
                PauseError::NotRunning { .. } | PauseError::Paused { .. } | PauseError::NotPaused { .. } => {
                    StatusCode::CONFLICT
                }
                PauseError::Kernel { .. } => StatusCode::INTERNAL_SERVER_ERROR,
            },
            Self::Rename(error) => match error {
                RenameError::Missing { .. } => StatusCode::NOT_FOUND,
                RenameError::Taken { .. } => StatusCode::CONFLICT,
                RenameError::Record { .. } => StatusCode::INTERNAL_SERVER_ERROR,
            },
            Self::Change(error) => match error {
                ChangeError::Missing { .. } => StatusCode::NOT_FOUND,
                ChangeError::AutoRemove { .. } => StatusCode::CONFLICT,
                ChangeError::Device { .. } | ChangeError::Spec { .. } => StatusCode::BAD_REQUEST,
                ChangeError::Limit { source, .. } if source.is_refused_value() => StatusCode::BAD_REQUEST,
                ChangeError::Limit { .. } | ChangeError::Record { .. } => StatusCode::INTERNAL_SERVER_ERROR,
            },
            Self::ImageRequest(_) | Self::Reference { .. } => StatusCode::BAD_REQUEST,
            Self::ImageConflict { .. } => StatusCode::CONFLICT,
            Self::NoSuchDriver { .. } => StatusCode::NOT_FOUND,
            Self::Pull(error) => match error {
                PullError::NotFound { .. } | PullError::Unauthorized { .. } | PullError::Denied { .. } => {
                    StatusCode::NOT_FOUND
                }
                _ => StatusCode::INTERNAL_SERVER_ERROR,
            },
            Self::Search(PullError::NoRegistry { .. }) => StatusCode::BAD_REQUEST,
            Self::Search(_) => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Load(error) => match error {
                LoadError::DiskFull | LoadError::Interrupted => StatusCode::INTERNAL_SERVER_ERROR,
                _ => StatusCode::BAD_REQUEST,
            },
            Self::Save(SaveError::Select(error))
            | Self::Tag(TagError::Get(GetError::Select(error)))
            | Self::ImageRemove(ImageRemoveError::Select(error)) => match error {
                SelectError::Missing { .. } => StatusCode::NOT_FOUND,
                SelectError::Ambiguous { .. } | SelectError::BadName { .. } => StatusCode::BAD_REQUEST,
            },
            Self::Tag(TagError::NotATag { .. }) => StatusCode::BAD_REQUEST,
            Self::ImageRemove(ImageRemoveError::InUse { .. }) => StatusCode::CONFLICT,
            Self::Save(_) | Self::Tag(_) | Self::ImageRemove(_) => StatusCode::INTERNAL_SERVER_ERROR,
            Self::Start(error) => match error {
                StartError::Missing { .. } => StatusCode::NOT_FOUND,
                StartError::Peer { kind: "PID", .. } => StatusCode::INTERNAL_SERVER_ERROR,
                StartError::State { .. } | StartError::Peer { .. } => StatusCode::CONFLICT,
                StartError::Spec { .. }
                | StartError::Runtime { .. }
                | StartError::Users { .. }
                | StartError::MountSource { .. }
                | StartError::Relabel { source: RelabelError::Refused { .. }, .. }
                | StartError::Device { .. } => StatusCode::BAD_REQUEST,
                // The network existed when the container was created.
                StartError::Network { source: network::AttachError::Network(NetworkError::Missing { .. }), .. } => {
                    StatusCode::NOT_FOUND
                }
                // The program is missing or not executable.
                StartError::Container { .. } if matches!(error.exit_code(), 126 | 127) => StatusCode::BAD_REQUEST,
                StartError::Container { .. }
                | StartError::Variable { .. }
                | StartError::Volume { .. }
                | StartError::Filter { .. }
                | StartError::AppArmor { .. }
                | StartError::Selinux { .. }
                | StartError::Relabel { .. }
                | StartError::Cdi { .. }
                | StartError::Cgroup { .. }
                | StartError::Network { .. }
                | StartError::Between { .. }
                | StartError::Overlay { .. }
                | StartError::Names { .. }
                | StartError::Logging { .. }
                | StartError::Shim { .. }
                | StartError::Record { .. } => StatusCode::INTERNAL_SERVER_ERROR,
            },
            Self::Stop(error) => stop_status(error),
            Self::Kill(error) => match error {
                KillError::Missing { .. } => StatusCode::NOT_FOUND,
                KillError::NotRunning { .. } => StatusCode::CONFLICT,
                KillError::Shim { .. } => StatusCode::INTERNAL_SERVER_ERROR,
            },
            Self::Remove(error) => match error {
                RemoveError::Missing { .. } => StatusCode::NOT_FOUND,
                RemoveError::Running { .. } | RemoveError::Restarting { .. } => StatusCode::CONFLICT,
                RemoveError::Stop { source, .. } => stop_status(source),
                RemoveError::Left { .. } => StatusCode::INTERNAL_SERVER_ERROR,
            },
            Self::Wait(WaitError::Missing { .. }) => StatusCode::NOT_FOUND,
            Self::Volume(error) => match error {
                VolumeError::Name { .. } => StatusCode::BAD_REQUEST,
                VolumeError::Missing { .. } => StatusCode::NOT_FOUND,
                VolumeError::Options { .. } => StatusCode::BAD_REQUEST,
                VolumeError::Busy { .. }
                | VolumeError::NoLease { .. }
                | VolumeError::Superseded { .. }
                | VolumeError::Gone { .. }
                | VolumeError::NotMounted { .. }
                | VolumeError::Kept { .. }
                | VolumeError::InUse { .. }
                | VolumeError::Exists { .. } => StatusCode::CONFLICT,
                VolumeError::Disk { .. } | VolumeError::Mount { .. } => StatusCode::INTERNAL_SERVER_ERROR,
            },
            Self::Creation(error) => error.status(),
            Self::PredefinedNetwork { .. } | Self::NetworkStays { .. } | Self::NetworkInUse { .. } => {
                StatusCode::FORBIDDEN
            }
            Self::AmbiguousNetwork { .. } => StatusCode::BAD_REQUEST,
            Self::NoSuchPlugin { .. } | Self::NoTemplate { .. } => StatusCode::NOT_FOUND,
            Self::TemplateAlone { .. } => StatusCode::FORBIDDEN,
            Self::Network(error) => network_status(error),
            Self::Connect(error) => match error {
                ConnectError::Missing { .. } => StatusCode::NOT_FOUND,
                ConnectError::Removing { .. } => StatusCode::CONFLICT,
                ConnectError::Host | ConnectError::Private | ConnectError::Shared => StatusCode::BAD_REQUEST,
                ConnectError::Connected { .. } | ConnectError::NotConnected { .. } => StatusCode::FORBIDDEN,
                ConnectError::Network(error) => endpoint_status(error),
                ConnectError::Between(_)
                | ConnectError::Left(_)
                | ConnectError::Record { .. }
                | ConnectError::Names(_)
                | ConnectError::System { .. } => StatusCode::INTERNAL_SERVER_ERROR,
            },
            Self::Body { .. } | Self::WebSocket { .. } | Self::DetachKeys(_) => StatusCode::BAD_REQUEST,
            Self::NameTaken { .. } => StatusCode::CONFLICT,
            Self::NoSuchNetwork { .. } | Self::Platform { .. } | Self::NoSuchExec { .. } => StatusCode::NOT_FOUND,
            Self::Create(error) => match error {
                CreateError::Id(_)
                | CreateError::Spec { .. }
                | CreateError::AppArmor { .. }
                | CreateError::SizeLimit(_) => StatusCode::BAD_REQUEST,
                // SELinux categories are released when a container is removed.
                CreateError::Selinux { source: SelinuxError::Exhausted, .. }
                | CreateError::Exists { .. }
                | CreateError::NameTaken { .. } => StatusCode::CONFLICT,
                CreateError::Selinux { source: SelinuxError::Ask { .. }, .. } => StatusCode::INTERNAL_SERVER_ERROR,
                CreateError::Selinux { .. } => StatusCode::BAD_REQUEST,
                CreateError::Root { .. } | CreateError::Record { .. } => StatusCode::INTERNAL_SERVER_ERROR,
            },
            Self::Attach(error) => match error {
                AttachError::Missing { .. } => StatusCode::NOT_FOUND,
                AttachError::NotRunning { .. } => StatusCode::CONFLICT,
                AttachError::Refused { .. } => StatusCode::BAD_REQUEST,
                AttachError::Shim { .. } => StatusCode::INTERNAL_SERVER_ERROR,
            },
            Self::Exec(error) => match error {
                ExecError::Missing { .. } | ExecError::NoSuchExec { .. } => StatusCode::NOT_FOUND,
                ExecError::NotRunning { .. }
                | ExecError::Paused { .. }
                | ExecError::Started { .. }
                | ExecError::ExecNotRunning { .. } => StatusCode::CONFLICT,
                ExecError::Spec { .. }
                | ExecError::User { .. }
                | ExecError::Resize { .. }
                | ExecError::Command { .. } => StatusCode::BAD_REQUEST,
                ExecError::Filter { .. } | ExecError::Shim { .. } => StatusCode::INTERNAL_SERVER_ERROR,
            },
            Self::Images(_) | Self::ImageConfiguration { .. } | Self::Interrupted => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }

    /// The error and its causes on one line, because Docker's error body has only a message.
    pub fn full_text(&self) -> String {
        full_text(self)
    }
}

fn network_status(error: &NetworkError) -> StatusCode {
    match error {
        NetworkError::Name { .. } | NetworkError::Settings { .. } | NetworkError::NoParent { .. } => {
            StatusCode::BAD_REQUEST
        }
        NetworkError::NoSuchLinks { .. } => StatusCode::NOT_IMPLEMENTED,
        NetworkError::Exists { .. } => StatusCode::CONFLICT,
        NetworkError::Missing { .. } => StatusCode::NOT_FOUND,
        NetworkError::NoSubnet { .. }
        | NetworkError::NoSubnet6 { .. }
        | NetworkError::BridgeTaken { .. }
        | NetworkError::ParentTaken { .. }
        | NetworkError::TemplateInUse { .. }
        | NetworkError::Overlap { .. }
        | NetworkError::InUse { .. } => StatusCode::FORBIDDEN,
        NetworkError::Record { .. } | NetworkError::Setting { .. } | NetworkError::Kernel { .. } => {
            StatusCode::INTERNAL_SERVER_ERROR
        }
    }
}

fn endpoint_status(error: &network::AttachError) -> StatusCode {
    use network::AttachError;
    match error {
        AttachError::Id { .. }
        | AttachError::NetworkTwice { .. }
        | AttachError::OutsideSubnet { .. }
        | AttachError::NoMac { .. }
        | AttachError::NoIpv4 { .. }
        | AttachError::NoIpv6 { .. } => StatusCode::BAD_REQUEST,
        AttachError::AddressTaken { .. }
        | AttachError::ForOne { .. }
        | AttachError::Connected { .. }
        | AttachError::NotConnected { .. } => StatusCode::FORBIDDEN,
        AttachError::AlreadyAttached { .. } | AttachError::NotAttached { .. } => StatusCode::CONFLICT,
        AttachError::Network(error) => network_status(error),
        AttachError::PortsWithoutNetwork { .. }
        | AttachError::NoAddress { .. }
        | AttachError::NoLinkName { .. }
        | AttachError::Port(_)
        | AttachError::Reservation(_)
        | AttachError::Record { .. }
        | AttachError::Kernel { .. } => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

fn stop_status(error: &StopError) -> StatusCode {
    match error {
        StopError::Missing { .. } => StatusCode::NOT_FOUND,
        StopError::Signal { .. } => StatusCode::BAD_REQUEST,
        StopError::Hangs { .. } => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// Docker's message for a failed registry search.
fn search_text(error: &PullError) -> String {
    let status = match error {
        PullError::NotFound { .. } => Some(404),
        PullError::Unauthorized { .. } => Some(401),
        PullError::Denied { .. } => Some(403),
        PullError::RateLimited { .. } => Some(429),
        PullError::Registry { status, .. } => Some(*status).filter(|status| *status != 200),
        _ => None,
    };
    status.map_or_else(|| "the search failed".to_owned(), |status| format!("Unexpected status code {status}"))
}

pub use stack_faults::full_text;

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let (status, message) = (self.status(), self.full_text());
        if status.is_server_error()
            && !matches!(self, Self::NotSupported { .. } | Self::NoManager | Self::WorkerNode | Self::Swarm { .. })
        {
            tracing::warn!(%status, message, "a Docker API request failed");
        }
        (status, Json(ErrorResponse { message })).into_response()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_has_the_status_and_all_causes() {
        let id: stack_engine::container::ContainerId = "web".parse().unwrap();
        let running = ApiError::from(RemoveError::Running { name: "web".to_owned() });
        assert_eq!(running.status(), StatusCode::CONFLICT);
        let source = StopError::Hangs { id: id.clone(), seconds: 30 };
        let stop = ApiError::from(RemoveError::Stop { id, source });
        assert_eq!(stop.status(), StatusCode::INTERNAL_SERVER_ERROR);
        assert!(stop.full_text().contains("could not remove container web: container web has not exited"), "{stop}");
        for (name, message) in [("a", "a:latest"), ("r.io:5/a", "r.io:5/a:latest"), ("a@sha256:0", "a@sha256:0")] {
            let missing = ApiError::from(GetError::Select(SelectError::Missing { text: name.to_owned() }));
            assert_eq!(missing.full_text(), format!("No such image: {message}"));
        }
        let missing = ApiError::from(GetError::Select(SelectError::Missing { text: "a:1".to_owned() }));
        assert_eq!((missing.status(), missing.full_text().as_str()), (StatusCode::NOT_FOUND, "No such image: a:1"));
    }
}
