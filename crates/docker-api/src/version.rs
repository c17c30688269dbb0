//! Pure. The API version of a request: `/v1.41/containers/json`, or the newest one.
//!
//! Responses keep the fields that Docker has dropped since 1.52. Programs that negotiate, or send no version, would otherwise break
//! when the daemon is upgraded.

use std::fmt;

/// The newest supported version.
pub const NEWEST: ApiVersion = ApiVersion { major: 1, minor: 57 };
/// The oldest supported version.
pub const OLDEST: ApiVersion = ApiVersion { major: 1, minor: 24 };
/// Since this version, containers share their IPC namespace only on request.
pub const PRIVATE_IPC: ApiVersion = ApiVersion { major: 1, minor: 40 };
/// Since this version, the bridge netfilter fields are omitted.
pub const WITHOUT_BRIDGE_FILTER: ApiVersion = ApiVersion { major: 1, minor: 50 };
/// The first version of Docker 29. It adds summaries of disk usage, the status of networks, and swap settings of services.
pub const DOCKER_29: ApiVersion = ApiVersion { major: 1, minor: 52 };
/// Since this version, an update changes the I/O limits of devices.
pub const DEVICE_UPDATES: ApiVersion = ApiVersion { major: 1, minor: 55 };
/// The Docker release whose API this implements. Clients compare it with their minimum version.
pub const DOCKER_RELEASE: &str = "29.9.3";
/// [`NEWEST`] as a string.
pub const NEWEST_TEXT: &str = "1.57";
/// [`OLDEST`] as a string.
pub const OLDEST_TEXT: &str = "1.24";

/// A version of Docker's API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ApiVersion {
    /// Always 1 so far.
    pub major: u32,
    /// Increases with each release that changes the API.
    pub minor: u32,
}

impl fmt::Display for ApiVersion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{}", self.major, self.minor)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum VersionError {
    #[error("client version {asked} is too new. Maximum supported API version is {NEWEST}")]
    TooNew { asked: ApiVersion },
    #[error(
        "client version {asked} is too old. Minimum supported API version is {OLDEST}, please upgrade your client to a newer version"
    )]
    TooOld { asked: ApiVersion },
}

/// Splits a path into its version and the rest. A prefix that only resembles a version stays part of the path.
pub fn negotiate(path: &str) -> Result<(ApiVersion, &str), VersionError> {
    let Some((asked, rest)) = split(path) else { return Ok((NEWEST, path)) };
    if asked > NEWEST {
        return Err(VersionError::TooNew { asked });
    }
    if asked < OLDEST {
        return Err(VersionError::TooOld { asked });
    }
    Ok((asked, rest))
}

fn split(path: &str) -> Option<(ApiVersion, &str)> {
    let after = path.strip_prefix("/v")?;
    let (version, _) = after.split_once('/')?;
    let (major, minor) = version.split_once('.')?;
    let number = |text: &str| {
        let plain = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
        plain.then(|| text.parse().unwrap_or(u32::MAX))
    };
    let asked = ApiVersion { major: number(major)?, minor: number(minor)? };
    Some((asked, &after[version.len()..]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_stripped_from_the_path() {
        assert_eq!(negotiate("/_ping"), Ok((NEWEST, "/_ping")));
        assert_eq!(negotiate("/v1.41/containers/json"), Ok((ApiVersion { major: 1, minor: 41 }, "/containers/json")));
        assert_eq!(negotiate("/v1.24/_ping"), Ok((OLDEST, "/_ping")));
        for plain in ["/volumes", "/v1/x", "/v1.x/y", "/v1.30", "/v.1/x", "", "/v1.+3/x"] {
            assert_eq!(negotiate(plain), Ok((NEWEST, plain)));
        }
        assert_eq!((NEWEST.to_string().as_str(), OLDEST.to_string().as_str()), (NEWEST_TEXT, OLDEST_TEXT));
    }

    #[test]
    fn too_new_and_too_old_versions_are_reported() {
        let text = |path| negotiate(path).unwrap_err().to_string();
        assert_eq!(text("/v1.58/_ping"), "client version 1.58 is too new. Maximum supported API version is 1.57");
        assert!(
            text("/v1.23/_ping").starts_with("client version 1.23 is too old. Minimum supported API version is 1.24")
        );
        assert!(text("/v99999999999.0/_ping").contains("too new"));
    }
}
