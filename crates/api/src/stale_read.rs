//! Pure. Stale reads, for when there is no quorum. A client opts in with a header, and stale responses carry the same
//! header.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::routes::{self, Route};

/// The stale-read header. It contains `allowed` in a request, and a [`StaleRead`] in a response.
pub const OLD_STATE_HEADER: &str = "x-stack-old-state";
/// The request header value that allows a stale read.
pub const ALLOWED: &str = "allowed";

/// Describes how stale a response may be.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StaleRead {
    /// The latest revision that the controller has.
    pub revision: u64,
    /// The names of the controllers that it cannot reach.
    pub missing: Vec<String>,
}

#[deprecated = "renamed to `StaleRead`"]
pub type OldState = StaleRead;

/// Whether a route is read-only, so that it can be retried on any controller or served from stale state.
#[must_use]
pub fn is_read(route: &Route) -> bool {
    route.method == "GET" || route.path == routes::DOCTOR.path
}

impl fmt::Display for StaleRead {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let missing: Vec<String> = self.missing.iter().map(|name| routes::encode(name)).collect();
        write!(formatter, "revision={};missing={}", self.revision, missing.join(","))
    }
}

/// A malformed stale-read header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("expected `revision=NUMBER;missing=NAME,…`")]
pub struct NoOldState;

impl FromStr for StaleRead {
    type Err = NoOldState;

    fn from_str(text: &str) -> Result<Self, NoOldState> {
        let (revision, missing) = text.split_once(';').ok_or(NoOldState)?;
        let revision = revision.strip_prefix("revision=").and_then(|number| number.parse().ok()).ok_or(NoOldState)?;
        let missing = missing.strip_prefix("missing=").ok_or(NoOldState)?;
        let missing = missing.split(',').filter(|name| !name.is_empty()).map(routes::decode).collect();
        Ok(Self { revision, missing })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stale_read_header_round_trips() {
        for missing in [vec![], vec!["node1".to_owned(), "häuschen; 2,5%".to_owned()]] {
            let old = StaleRead { revision: 7, missing };
            let text = old.to_string();
            assert!(text.is_ascii(), "{text}");
            assert_eq!(text.parse(), Ok(old));
        }
        assert_eq!(ALLOWED.parse::<StaleRead>(), Err(NoOldState));
    }

    #[test]
    fn only_side_effect_free_routes_are_reads() {
        assert!(is_read(&routes::TASKS) && is_read(&routes::DOCTOR));
        assert!(!is_read(&routes::DEPLOY) && !is_read(&routes::SCALE));
    }
}
