//! Error responses, with the codes of the distribution specification.

use axum::Json;
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use stack_images::RecordError;
use stack_images::content::{ContentError, UploadError};
use stack_oci::Digest;

use crate::catalogue::CatalogueError;

/// Why a request was rejected. [`Rejection::code`] gives the status and code of each variant.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Rejection {
    #[error("this host has no blob {0} for this registry")]
    BlobUnknown(Digest),
    #[error("{0}")]
    UploadInvalid(String),
    #[error("there is no such upload; start again")]
    UploadUnknown,
    /// A chunk does not start at the current offset.
    #[error("the upload has {0} bytes; the next chunk must start at that offset")]
    OutOfOrder(u64),
    #[error("{0}")]
    DigestInvalid(String),
    #[error("the manifest refers to {what} {digest}, which this registry does not have; push it first")]
    ContentUnknown { what: &'static str, digest: Digest },
    #[error("the manifest is invalid: {0}")]
    ManifestInvalid(String),
    #[error("a manifest must not exceed {0} bytes")]
    ManifestTooLarge(u64),
    #[error("{repository} has no manifest {target}")]
    ManifestUnknown { repository: String, target: String },
    #[error("{0}")]
    NameInvalid(String),
    #[error("there is no repository {0}")]
    NameUnknown(String),
    #[error("`n` must be a number")]
    PageInvalid,
    #[error("{0}")]
    SizeInvalid(String),
    #[error("log in with a username and token for this cluster: `docker login`")]
    Unauthorized,
    #[error("{0}")]
    Denied(String),
    #[error("{0}")]
    Unsupported(String),
    #[error("too many failed logins from your address; wait a minute")]
    TooManyLogins,
    #[error("{0}")]
    Busy(String),
    #[error("unknown path; the registry API is at /v2/")]
    NoRoute,
    #[error("the disk of this host is full; remove unused images, then push again")]
    DiskFull,
    #[error("{0}")]
    Unavailable(String),
    #[error("internal error; see this host's log for details")]
    Internal,
}

impl Rejection {
    /// The HTTP status and the specification's error code. `UNAVAILABLE` and `UNKNOWN` come from the distribution
    /// project.
    fn code(&self) -> (StatusCode, &'static str) {
        match self {
            Self::BlobUnknown(_) => (StatusCode::NOT_FOUND, "BLOB_UNKNOWN"),
            Self::UploadInvalid(_) => (StatusCode::BAD_REQUEST, "BLOB_UPLOAD_INVALID"),
            Self::UploadUnknown => (StatusCode::NOT_FOUND, "BLOB_UPLOAD_UNKNOWN"),
            Self::OutOfOrder(_) => (StatusCode::RANGE_NOT_SATISFIABLE, "BLOB_UPLOAD_INVALID"),
            Self::DigestInvalid(_) => (StatusCode::BAD_REQUEST, "DIGEST_INVALID"),
            Self::ContentUnknown { .. } => (StatusCode::BAD_REQUEST, "MANIFEST_BLOB_UNKNOWN"),
            Self::ManifestInvalid(_) => (StatusCode::BAD_REQUEST, "MANIFEST_INVALID"),
            Self::ManifestTooLarge(_) => (StatusCode::PAYLOAD_TOO_LARGE, "MANIFEST_INVALID"),
            Self::ManifestUnknown { .. } => (StatusCode::NOT_FOUND, "MANIFEST_UNKNOWN"),
            Self::NameInvalid(_) => (StatusCode::BAD_REQUEST, "NAME_INVALID"),
            Self::NameUnknown(_) => (StatusCode::NOT_FOUND, "NAME_UNKNOWN"),
            Self::PageInvalid => (StatusCode::BAD_REQUEST, "PAGINATION_NUMBER_INVALID"),
            Self::SizeInvalid(_) => (StatusCode::BAD_REQUEST, "SIZE_INVALID"),
            Self::Unauthorized => (StatusCode::UNAUTHORIZED, "UNAUTHORIZED"),
            Self::Denied(_) => (StatusCode::FORBIDDEN, "DENIED"),
            Self::Unsupported(_) => (StatusCode::METHOD_NOT_ALLOWED, "UNSUPPORTED"),
            Self::TooManyLogins | Self::Busy(_) => (StatusCode::TOO_MANY_REQUESTS, "TOOMANYREQUESTS"),
            Self::NoRoute => (StatusCode::NOT_FOUND, "UNSUPPORTED"),
            Self::DiskFull => (StatusCode::INSUFFICIENT_STORAGE, "UNAVAILABLE"),
            Self::Unavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE"),
            Self::Internal => (StatusCode::INTERNAL_SERVER_ERROR, "UNKNOWN"),
        }
    }

    /// Logs an internal error without exposing its details to the client.
    pub(crate) fn internal(error: &(dyn std::error::Error + 'static)) -> Self {
        tracing::error!(error, "a registry request failed");
        Self::Internal
    }
}

impl From<ContentError> for Rejection {
    fn from(error: ContentError) -> Self {
        match error {
            error if error.is_disk_full() => Self::DiskFull,
            ContentError::WrongDigest { .. } => Self::DigestInvalid(error.to_string()),
            error => Self::internal(&error),
        }
    }
}

impl From<UploadError> for Rejection {
    fn from(error: UploadError) -> Self {
        match error {
            UploadError::Missing => Self::UploadUnknown,
            UploadError::TooMany => Self::Busy(error.to_string()),
            UploadError::Content(error) => error.into(),
        }
    }
}

impl From<RecordError> for Rejection {
    fn from(error: RecordError) -> Self {
        Self::internal(&error)
    }
}

impl From<CatalogueError> for Rejection {
    fn from(error: CatalogueError) -> Self {
        match error {
            CatalogueError::Refused(reason) => Self::Denied(reason),
            CatalogueError::Unavailable(reason) => Self::Unavailable(reason),
        }
    }
}

impl From<tokio::task::JoinError> for Rejection {
    fn from(error: tokio::task::JoinError) -> Self {
        Self::internal(&error)
    }
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        let (status, code) = self.code();
        let text = serde_json::json!({ "errors": [{ "code": code, "message": self.to_string(), "detail": null }] });
        let mut response = (status, Json(text)).into_response();
        let retry = HeaderName::from_static("retry-after");
        if matches!(self, Self::TooManyLogins | Self::Busy(_) | Self::Unavailable(_)) {
            response.headers_mut().insert(retry, HeaderValue::from_static("10"));
        }
        response
    }
}
