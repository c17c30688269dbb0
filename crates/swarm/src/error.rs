//! Pure. Errors of the Swarm API, with the wording that Docker's clients expect.

use axum::http::StatusCode;
use stack_api::ErrorCode;
use stack_controller::service::Failure;
use stack_docker_api::{ApiError, ClusterError};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SwarmError {
    #[error("{kind} {name} not found")]
    NotFound {
        /// The object type, such as `service`.
        kind: &'static str,
        /// The name or id as given.
        name: String,
    },
    #[error("{kind} {name} is ambiguous ({count} matches found)")]
    Ambiguous {
        /// The object type, such as `service`.
        kind: &'static str,
        /// The name or id as given.
        name: String,
        count: usize,
    },
    #[error("name conflicts with an existing object: {kind} {name} already exists")]
    Exists {
        /// The object type, such as `service`.
        kind: &'static str,
        name: String,
    },
    /// The object was modified since the client read it.
    #[error("update out of sequence: it was changed since it was read")]
    OutOfSequence,
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// A Swarm feature that this cluster does not support.
    #[error("{0}")]
    NotSupported(String),
    /// The request conflicts with existing state.
    #[error("{0}")]
    Conflict(String),
    /// This host cannot join or leave now.
    #[error("{0}")]
    Membership(String),
}

impl SwarmError {
    /// The HTTP status for this error.
    pub const fn status(&self) -> StatusCode {
        match self {
            Self::NotFound { .. } => StatusCode::NOT_FOUND,
            Self::Ambiguous { .. } | Self::Invalid(_) | Self::NotSupported(_) => StatusCode::BAD_REQUEST,
            Self::Exists { .. } | Self::OutOfSequence | Self::Conflict(_) => StatusCode::CONFLICT,
            Self::Membership(_) => StatusCode::SERVICE_UNAVAILABLE,
        }
    }

    /// An error about a specific field.
    pub fn of(field: &str, problem: impl std::fmt::Display) -> Self {
        Self::Invalid(format!("{field}: {problem}"))
    }
}

impl From<SwarmError> for ApiError {
    fn from(rejected: SwarmError) -> Self {
        Self::Swarm { status: rejected.status(), message: rejected.to_string() }
    }
}

/// Converts a service layer failure. Docker's error responses have no field for a hint, so the hint is included in the
/// message.
pub fn cluster_error(Failure(body): Failure) -> ClusterError {
    let text = match body.hint {
        Some(hint) => format!("{} ({hint})", body.message),
        None => body.message,
    };
    match body.code {
        ErrorCode::NotFound => ClusterError::NotFound(text),
        ErrorCode::Conflict => ClusterError::Conflict(text),
        ErrorCode::BadRequest | ErrorCode::Unprocessable | ErrorCode::TooLarge | ErrorCode::Forbidden => {
            ClusterError::Invalid(text)
        }
        ErrorCode::Unauthenticated
        | ErrorCode::NotLeader
        | ErrorCode::NotController
        | ErrorCode::Internal
        | ErrorCode::Upstream
        | ErrorCode::Unavailable => ClusterError::Unreachable(text),
    }
}
