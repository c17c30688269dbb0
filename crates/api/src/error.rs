//! The body of error responses.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The machine-readable kind of an error. Each maps to one HTTP status.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ErrorCode {
    /// The request is malformed. 400
    BadRequest,
    /// No certificate, or one that the cluster does not accept. 401
    Unauthenticated,
    /// The peer is not allowed to do this. 403
    Forbidden,
    /// The object does not exist. 404
    NotFound,
    /// The request conflicts with the current state. 409
    Conflict,
    /// The body exceeds the route's size limit. 413
    TooLarge,
    /// Only the leader serves this route; `leader` has its address. 421
    NotLeader,
    /// No controller is running on this host. The request had no effect and can be sent to any controller. 421
    NotController,
    /// The request is valid but cannot be fulfilled; the message says why. 422
    Unprocessable,
    /// An internal error. 500
    Internal,
    /// A request to a host or registry failed. 502
    Upstream,
    /// There is no leader, or the request timed out; retry later. 503
    Unavailable,
}

impl ErrorCode {
    /// The HTTP status for this code.
    #[must_use]
    pub const fn status(self) -> u16 {
        match self {
            Self::BadRequest => 400,
            Self::Unauthenticated => 401,
            Self::Forbidden => 403,
            Self::NotFound => 404,
            Self::Conflict => 409,
            Self::TooLarge => 413,
            Self::NotLeader | Self::NotController => 421,
            Self::Unprocessable => 422,
            Self::Internal => 500,
            Self::Upstream => 502,
            Self::Unavailable => 503,
        }
    }
}

/// The body of every error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema, thiserror::Error)]
#[error("{message}")]
pub struct ErrorBody {
    /// The machine-readable error code.
    pub code: ErrorCode,
    /// A human-readable description of the error.
    pub message: String,
    /// A suggested fix.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hint: Option<String>,
    /// With [`ErrorCode::NotLeader`]: `host:port` of the leader, if one is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,
    /// The request id, which appears in the logs of every hop.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// The request certainly had no effect, so it can be sent to another controller.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub nothing_done: bool,
}

impl ErrorBody {
    /// An error without a hint.
    #[must_use]
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), hint: None, leader: None, request_id: None, nothing_done: false }
    }

    #[must_use]
    pub fn with_hint(self, hint: impl Into<String>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }
}

pub use stack_faults::full_text;
