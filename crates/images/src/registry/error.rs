//! User-facing registry errors.

use std::time::Duration;

use super::credential_helper::HelperError;
use super::session::MAX_BACKOFF;
use crate::content::store::ContentError;
use crate::layer::LayerError;
use crate::records::RecordError;
use crate::store::GetError;
use stack_oci::Digest;
use stack_oci::document::DocumentError;

#[derive(Debug, thiserror::Error)]
pub enum PullError {
    #[error("{registry} has no {what}")]
    NotFound {
        registry: String,
        /// Description of the requested object.
        what: String,
    },
    #[error("`{registry}` is not a valid registry: expected a host, or a host and a port")]
    NoRegistry { registry: String },
    /// The registry requires credentials or rejected the ones given.
    #[error("{registry} denied access to {what}: {}{}", if *with_credentials { "the username or password is incorrect" } else { "it does not exist, or it requires credentials and none are configured" }, detail_suffix(detail))]
    Unauthorized {
        registry: String,
        /// Description of the requested object.
        what: String,
        /// Whether credentials were sent.
        with_credentials: bool,
        /// The registry's message, truncated.
        detail: String,
    },
    /// The user is authenticated but lacks permission.
    #[error("{registry} denied this user access to {what}{}", detail_suffix(detail))]
    Denied {
        registry: String,
        /// Description of the requested object.
        what: String,
        /// The registry's message, truncated.
        detail: String,
    },
    /// The credential helper failed.
    #[error("no credentials for {registry}: {helper} failed")]
    Helper { registry: String, helper: String, source: HelperError },
    /// Neither a live host in the cluster nor a registry has the content.
    #[error("no host can provide {what}: {reason}")]
    NoHost { what: String, reason: String },
    /// Status 429.
    #[error("{registry} is rate limiting requests (too many requests{}){}", retry_in(*retry_after), detail_suffix(detail))]
    RateLimited {
        registry: String,
        /// The `Retry-After` value, or zero if absent.
        retry_after: Duration,
        /// The registry's message, truncated.
        detail: String,
    },
    /// The connection failed or was dropped repeatedly.
    #[error("cannot reach {registry}{}", plain_http_suffix(&**source))]
    Unreachable {
        registry: String,
        /// The last failure.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The registry returned an unexpected response.
    #[error("{registry} responded with {status} to the request for {what}{}", detail_suffix(detail))]
    Registry {
        registry: String,
        /// Description of the requested object.
        what: String,
        status: u16,
        /// The registry's message, truncated.
        detail: String,
    },
    /// The registry redirected to a disallowed URL.
    #[error("{registry} redirected to a URL that is not allowed: {problem}")]
    BadRedirect { registry: String, problem: String },
    #[error("{registry} sent content with digest {actual}, expected {expected}")]
    DigestMismatch { registry: String, expected: Digest, actual: Digest },
    #[error("{registry} sent {actual} bytes for {digest}, expected {expected}")]
    SizeMismatch {
        registry: String,
        digest: Digest,
        /// The expected size.
        expected: u64,
        /// A lower bound on the size received.
        actual: u64,
    },
    #[error("{registry} sent more than {limit} bytes for {what}")]
    TooLarge {
        registry: String,
        /// Description of the requested object.
        what: String,
        limit: u64,
    },
    /// A manifest, index or configuration is invalid, or none matches this host's platform.
    #[error(transparent)]
    Document(#[from] DocumentError),
    #[error("the indexes of {what} are nested too deeply")]
    TooNested {
        /// Description of the requested object.
        what: String,
    },
    #[error(transparent)]
    Layer(#[from] LayerError),
    #[error(transparent)]
    Content(#[from] ContentError),
    #[error("the disk is full")]
    DiskFull,
    #[error(transparent)]
    Records(#[from] RecordError),
    /// The image was stored but cannot be read back.
    #[error(transparent)]
    Get(#[from] GetError),
    /// The process is shutting down.
    #[error("pulling was interrupted")]
    Interrupted,
}

/// rustls reads the start of an HTTP response as a record of an unknown type. Its error is not a `source` of the I/O error around it.
fn plain_http_suffix(error: &(dyn std::error::Error + 'static)) -> &'static str {
    if stack_faults::full_text(error).contains("InvalidContentType") {
        ", which does not speak TLS (add it to `insecure_registries` in stackd.toml)"
    } else {
        ""
    }
}

fn retry_in(pause: Duration) -> String {
    if pause.is_zero() { String::new() } else { format!(", retry in {} s", pause.as_secs()) }
}

/// Formats the registry's message as a suffix for the error message.
fn detail_suffix(detail: &str) -> String {
    if detail.is_empty() { String::new() } else { format!(": {detail}") }
}

impl PullError {
    /// Whether the same request may succeed later without any change to the request or the image.
    #[must_use]
    pub fn is_retryable(&self) -> bool {
        match self {
            Self::RateLimited { .. }
            | Self::Unreachable { .. }
            | Self::NoHost { .. }
            | Self::DiskFull
            | Self::Interrupted => true,
            Self::Registry { status, .. } => matches!(status, 408 | 429 | 500..),
            Self::Content(_) | Self::Records(_) | Self::Get(_) => true,
            Self::Layer(error) => matches!(error, LayerError::Io { .. } | LayerError::Content(_)),
            // The helper may depend on a service that is temporarily unavailable.
            Self::Helper { .. } => true,
            Self::NotFound { .. }
            | Self::NoRegistry { .. }
            | Self::Unauthorized { .. }
            | Self::Denied { .. }
            | Self::BadRedirect { .. }
            | Self::DigestMismatch { .. }
            | Self::SizeMismatch { .. }
            | Self::TooLarge { .. }
            | Self::Document(_)
            | Self::TooNested { .. } => false,
        }
    }

    /// Whether this is a rate limit error that was returned without retrying, so that another request is cheap.
    pub(crate) fn is_prompt_rate_limit(&self) -> bool {
        matches!(self, Self::RateLimited { retry_after, .. } if retry_after.is_zero() || *retry_after > MAX_BACKOFF)
    }

    /// A suggested remedy.
    #[must_use]
    pub fn hint(&self) -> Option<&'static str> {
        match self {
            Self::NotFound { .. } => {
                Some("check the name and the tag; a private image may appear to be missing until you log in")
            }
            Self::Unauthorized { with_credentials: false, .. } => {
                Some("provide a username and password for this registry")
            }
            Self::Unauthorized { .. } | Self::Denied { .. } => {
                Some("check the username, the password and the user's permissions")
            }
            Self::Helper { .. } => Some("test the helper on that host with `echo REGISTRY | PROGRAM get`"),
            Self::RateLimited { .. } => Some("wait, or log in: registries have higher limits for authenticated users"),
            Self::Unreachable { .. } => Some(
                "check the address, DNS and firewall; a registry without TLS must be configured as insecure, and a \
                 private certificate authority must be configured as trusted",
            ),
            Self::DiskFull => Some("free some space, for instance by removing unused images"),
            Self::Document(DocumentError::NoPlatform { .. }) => {
                Some("build the image for this platform too, or place the service on other nodes")
            }
            _ => None,
        }
    }

    /// Converts the error to `DiskFull` if that is the root cause.
    pub(crate) fn detect_disk_full(self) -> Self {
        let is_full = match &self {
            Self::Layer(error) => error.is_disk_full(),
            Self::Content(error) => error.is_disk_full(),
            _ => false,
        };
        if is_full { Self::DiskFull } else { self }
    }
}
