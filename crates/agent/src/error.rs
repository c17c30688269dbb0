//! The error responses of a host's API.

use axum::Json;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use stack_api::error::full_text;
use stack_api::{ErrorBody, ErrorCode};
use stack_engine::volume::{VolumeDataError, VolumeError};

/// An error response.
#[derive(Debug)]
pub struct Rejection(pub(crate) ErrorBody);

impl Rejection {
    pub(crate) fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self(ErrorBody::new(code, message))
    }

    pub(crate) fn of(code: ErrorCode, error: &(dyn std::error::Error + 'static)) -> Self {
        Self::new(code, full_text(error))
    }
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.0.code.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        (status, Json(self.0)).into_response()
    }
}

pub(crate) fn volume_rejection(error: &VolumeDataError) -> Rejection {
    let code = match error {
        VolumeDataError::Volume(error) => code_of(error),
        VolumeDataError::Elsewhere { .. }
        | VolumeDataError::InUse { .. }
        | VolumeDataError::Taken { .. }
        | VolumeDataError::Overtaken { .. } => ErrorCode::Conflict,
        VolumeDataError::Archive(_)
        | VolumeDataError::Compression(_)
        | VolumeDataError::CutOff
        | VolumeDataError::TrailingData
        | VolumeDataError::Empty
        | VolumeDataError::NoSingleFile { .. }
        | VolumeDataError::NoDirectory { .. }
        | VolumeDataError::TooLarge { .. }
        | VolumeDataError::Damaged
        | VolumeDataError::Unpack(_) => ErrorCode::Unprocessable,
        VolumeDataError::Pause(_)
        | VolumeDataError::Pack(_)
        | VolumeDataError::Resumed
        | VolumeDataError::PauseTimeout
        | VolumeDataError::Disk { .. }
        | VolumeDataError::Interrupted => ErrorCode::Internal,
    };
    Rejection::of(code, error)
}

pub(crate) const fn code_of(error: &VolumeError) -> ErrorCode {
    match error {
        VolumeError::Missing { .. } => ErrorCode::NotFound,
        VolumeError::InUse { .. }
        | VolumeError::Kept { .. }
        | VolumeError::Exists { .. }
        | VolumeError::NoLease { .. }
        | VolumeError::Superseded { .. }
        | VolumeError::Gone { .. }
        | VolumeError::NotMounted { .. }
        | VolumeError::Busy { .. } => ErrorCode::Conflict,
        VolumeError::Name { .. } | VolumeError::Options { .. } => ErrorCode::BadRequest,
        VolumeError::Mount { .. } | VolumeError::Disk { .. } => ErrorCode::Internal,
    }
}
