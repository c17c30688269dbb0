//! Pure. Refusals of the cluster's half of the API, in the words that Docker's clients know.

use axum::http::StatusCode;
use stack_api::ErrorCode;
use stack_controller::service::Failure;
use stack_docker_api::{ApiError, ClusterError};

/// Why a request about the cluster is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// There is none of this name or id.
    #[error("{kind} {name} not found")]
    NotFound {
        /// `service`.
        kind: &'static str,
        /// As it was given.
        name: String,
    },
    /// Several ids begin so.
    #[error("{kind} {name} is ambiguous ({count} matches found)")]
    Ambiguous {
        /// `service`.
        kind: &'static str,
        /// As it was given.
        name: String,
        /// Their number.
        count: usize,
    },
    /// There is one already.
    #[error("name conflicts with an existing object: {kind} {name} already exists")]
    Exists {
        /// `service`.
        kind: &'static str,
        /// Its name.
        name: String,
    },
    /// Somebody else changed it since it was read.
    #[error("update out of sequence: it was changed since it was read")]
    OutOfSequence,
    /// It cannot be as it is asked for.
    #[error("{0}")]
    Invalid(String),
    /// Swarm has it, this cluster has not.
    #[error("{0}")]
    NotSupported(String),
    /// It does not fit to what there is.
    #[error("{0}")]
    Conflict(String),
    /// This host cannot join or leave now.
    #[error("{0}")]
    Membership(String),
}

impl Refused {
    /// The status of the answer.
    pub const fn status(&self) -> StatusCode {
        match self {
            Self::NotFound { .. } => StatusCode::NOT_FOUND,
            Self::Ambiguous { .. } | Self::Invalid(_) | Self::NotSupported(_) => StatusCode::BAD_REQUEST,
            Self::Exists { .. } | Self::OutOfSequence | Self::Conflict(_) => StatusCode::CONFLICT,
            Self::Membership(_) => StatusCode::SERVICE_UNAVAILABLE,
        }
    }

    /// With a text about a field.
    pub fn of(field: &str, problem: impl std::fmt::Display) -> Self {
        Self::Invalid(format!("{field}: {problem}"))
    }
}

impl From<Refused> for ApiError {
    fn from(refused: Refused) -> Self {
        Self::Swarm { status: refused.status(), message: refused.to_string() }
    }
}

/// Docker's error responses have no field for a hint, so it becomes part of the message.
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
