//! Pure. Turns an unsuccessful response into an error.

use std::time::{Duration, SystemTime};

use reqwest::header::{DATE, HeaderMap, LOCATION};
use reqwest::{StatusCode, Url};

use super::{BucketError, URL_LIFETIME};

/// How far the time of a signature may be in the future of a server.
const MAX_CLOCK_AHEAD: Duration = Duration::from_secs(15 * 60);
/// How Amazon, MinIO and others report a signature that is outside its time. The code is mostly `AccessDenied`.
const CLOCK_MESSAGES: [&str; 4] = ["not yet valid", "not valid yet", "Request has expired", "RequestTimeTooSkewed"];

/// Extracts the reason from an S3 XML error response.
pub(super) fn reason(text: &str) -> String {
    let part = |tag: &str| {
        let (_, rest) = text.split_once(&format!("<{tag}>"))?;
        rest.split_once(&format!("</{tag}>")).map(|(inside, _)| inside.chars().take(200).collect::<String>())
    };
    match (part("Code"), part("Message")) {
        (Some(code), Some(message)) => format!(" {code}: {message}"),
        (Some(code), None) => format!(" {code}"),
        _ => String::new(),
    }
}

/// `now` is this host's clock.
pub(super) fn error(
    action: &'static str,
    status: StatusCode,
    headers: &HeaderMap,
    text: &str,
    now: SystemTime,
) -> BucketError {
    let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
    if status.is_redirection()
        && let Some(location) = header(LOCATION)
    {
        // The query may contain a signature.
        let to = location.parse::<Url>().map(|url| url.origin().ascii_serialization());
        return BucketError::Redirect { action, status, to: to.unwrap_or_else(|_| "another path".to_owned()) };
    }
    let reason = reason(text);
    if status.is_client_error() {
        let offset =
            header(DATE).and_then(|date| httpdate::parse_http_date(date).ok()).and_then(|date| offset(now, date));
        let is_named = CLOCK_MESSAGES.iter().any(|message| reason.contains(message));
        if is_named || (offset.is_some() && status == StatusCode::FORBIDDEN) {
            return BucketError::Clock { action, offset: offset.unwrap_or_else(|| "differs from".to_owned()), reason };
        }
    }
    BucketError::Refused { action, status, reason }
}

/// Describes a difference between the clocks that makes every signature invalid.
fn offset(own: SystemTime, server: SystemTime) -> Option<String> {
    let (span, limit, direction) = match own.duration_since(server) {
        Ok(ahead) => (ahead, MAX_CLOCK_AHEAD, "ahead of"),
        Err(behind) => (behind.duration(), URL_LIFETIME, "behind"),
    };
    (span > limit).then(|| format!("is {} minutes {direction}", span.as_secs() / 60))
}
