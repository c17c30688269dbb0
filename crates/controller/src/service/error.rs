//! Maps every error of this crate to an error code and an HTTP status.

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use stack_api::{ErrorBody, ErrorCode};
use stack_identity::IssueError;
use stack_identity::mesh::MeshError;
use stack_planner::Rejected;
use stack_store::{ProposeError, ReadError};

use super::images::ResolveImageError;

/// An error response.
#[derive(Debug, Clone)]
pub struct Failure(pub ErrorBody);

impl Failure {
    /// An error without a hint.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self(ErrorBody::new(code, message))
    }

    /// Marks the request as having had no effect, so the client may try another controller.
    #[must_use]
    pub(super) fn without_effect(mut self) -> Self {
        self.0.nothing_done = true;
        self
    }

    #[must_use]
    pub fn with_hint(self, hint: impl Into<String>) -> Self {
        Self(self.0.with_hint(hint))
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.0.code.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        // The outermost layer rewrites the body to add the request id.
        let mut response = (status, axum::Json(&self.0)).into_response();
        response.extensions_mut().insert(self);
        response
    }
}

const fn code_of(rejected: &Rejected) -> ErrorCode {
    match rejected {
        Rejected::AlreadyInitialized
        | Rejected::Conflict { .. }
        | Rejected::OtherProject { .. }
        | Rejected::OutOfSequence { .. }
        | Rejected::LastController { .. }
        | Rejected::ImageInUse { .. }
        | Rejected::NodeInUse { .. }
        | Rejected::NewerThanBackup { .. }
        | Rejected::NetworkTaken { .. }
        | Rejected::NetworkInUse { .. }
        | Rejected::NetworkHasStandalone { .. }
        | Rejected::VolumeInUse { .. }
        | Rejected::VolumeStays { .. }
        | Rejected::NoPromotion { .. }
        | Rejected::FileExists { .. }
        | Rejected::Locked { .. }
        | Rejected::NotPossible { .. }
        | Rejected::FileInUse { .. } => ErrorCode::Conflict,
        Rejected::UnknownStack { .. }
        | Rejected::UnknownUser { .. }
        | Rejected::UnknownReceiver { .. }
        | Rejected::UnknownSilence { .. }
        | Rejected::UnknownRoute { .. }
        | Rejected::UnknownService { .. }
        | Rejected::UnknownNode { .. }
        | Rejected::UnknownClusterNetwork { .. }
        | Rejected::UnknownClusterVolume { .. }
        | Rejected::UnknownImage { .. }
        | Rejected::UnknownStoredFile { .. } => ErrorCode::NotFound,
        Rejected::RoleMismatch { .. } => ErrorCode::Forbidden,
        Rejected::NotInitialized => ErrorCode::Unavailable,
        Rejected::NoDigest { .. }
        | Rejected::TooManyReplicas { .. }
        | Rejected::OutOfBounds { .. }
        | Rejected::PortTaken { .. }
        | Rejected::NoFreePort { .. }
        | Rejected::UnknownVolume { .. }
        | Rejected::UnknownNetwork { .. }
        | Rejected::NoExternalNetwork { .. }
        | Rejected::NoContent { .. }
        | Rejected::NoExternalFile { .. }
        | Rejected::UnknownFile { .. }
        | Rejected::SubnetTaken { .. }
        | Rejected::SubnetTooSmall { .. }
        | Rejected::SubnetOfNoFamily { .. }
        | Rejected::NoFreeSubnet { .. }
        | Rejected::AddressRefused { .. }
        | Rejected::NotReplicated { .. } => ErrorCode::Unprocessable,
    }
}

impl From<Rejected> for Failure {
    fn from(rejected: Rejected) -> Self {
        let failure = Self::new(code_of(&rejected), rejected.to_string());
        match rejected.hint() {
            Some(hint) => failure.with_hint(hint),
            None => failure,
        }
    }
}

impl From<ProposeError> for Failure {
    fn from(error: ProposeError) -> Self {
        let message = error.to_string();
        match error {
            ProposeError::Rejected(rejected) => rejected.into(),
            ProposeError::NoLeader | ProposeError::Stopped { .. } => {
                Self::new(ErrorCode::Unavailable, message).without_effect()
            }
            ProposeError::Unknown => {
                Self::new(ErrorCode::Unavailable, message).with_hint("check the current state before you retry")
            }
            ProposeError::OutdatedController { .. } => {
                Self::new(ErrorCode::Conflict, message).with_hint("upgrade `stackd` on all controllers first")
            }
            ProposeError::TooLarge { .. } => Self::new(ErrorCode::TooLarge, message),
            ProposeError::Encoding(_) => Self::new(ErrorCode::Internal, message),
        }
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Self {
        // Handlers read before they write, so nothing has been changed yet.
        Self::new(ErrorCode::Unavailable, error.to_string()).without_effect()
    }
}

impl From<IssueError> for Failure {
    fn from(error: IssueError) -> Self {
        let code = match &error {
            IssueError::Request(_) | IssueError::Name { .. } => ErrorCode::BadRequest,
            IssueError::CertificateAuthority(_) | IssueError::Sign(_) => ErrorCode::Internal,
        };
        Self::new(code, error.to_string())
    }
}

impl Failure {
    /// For a request to a known host.
    pub(super) fn of_host(node: &stack_model::Node, error: MeshError) -> Self {
        match error {
            MeshError::Refused { .. } => error.into(),
            other => Self::new(ErrorCode::Upstream, other.naming(node)),
        }
    }
}

impl From<MeshError> for Failure {
    fn from(error: MeshError) -> Self {
        match error {
            MeshError::Refused { source, .. } => Self(*source),
            other => Self::new(ErrorCode::Upstream, other.to_string()),
        }
    }
}

impl From<ResolveImageError> for Failure {
    fn from(error: ResolveImageError) -> Self {
        Self::new(ErrorCode::Unprocessable, error.to_string())
            .with_hint("check the name and `stack registry`, or load it on a host with `stack image load`")
    }
}
