//! Pure. Parses the `Authorization` header and computes the backoff for failed logins.
//!
//! Docker asks for a login only if `/v2/` returns 401, and then requires one for every request. A registry that allows
//! anonymous pulls therefore uses the distribution project's token authentication. Its tokens are either the
//! credentials in HTTP Basic encoding or [`ANONYMOUS_TOKEN`].

use std::time::Duration;

use base64::Engine as _;

use crate::catalogue::Login;

/// Maximum length of the `Authorization` header. No valid login is longer.
const MAX_HEADER_BYTES: usize = 4096;
/// Number of failed logins per address before throttling starts.
const FREE: u32 = 5;
/// Initial backoff. It doubles with each further failure.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
/// Maximum backoff.
const MAX_BACKOFF: Duration = Duration::from_secs(4);

/// The token for anonymous clients: an empty username and password.
pub(crate) const ANONYMOUS_TOKEN: &str = "Og==";

/// The identity that a client claims.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Authorization {
    /// There is no header.
    Nothing,
    /// Explicitly anonymous.
    Anonymous,
    /// A username and token.
    Login(Login),
    /// The header is malformed.
    Unclear,
}

/// The token for a login.
pub(crate) fn token(login: &Login) -> String {
    base64::engine::general_purpose::STANDARD.encode(format!("{}:{}", login.username, login.password))
}

/// Parses HTTP Basic authentication (RFC 7617) and our bearer tokens.
pub(crate) fn claimed(authorization: Option<&str>) -> Authorization {
    let Some(header) = authorization.map(str::trim).filter(|header| !header.is_empty()) else {
        return Authorization::Nothing;
    };
    let Some((scheme, encoded)) = header.split_once(' ').filter(|_| header.len() <= MAX_HEADER_BYTES) else {
        return Authorization::Unclear;
    };
    if !["basic", "bearer"].iter().any(|known| scheme.eq_ignore_ascii_case(known)) {
        return Authorization::Unclear;
    }
    let text = base64::engine::general_purpose::STANDARD.decode(encoded.trim()).ok();
    let text = text.and_then(|text| String::from_utf8(text).ok());
    match text.as_deref().and_then(|text| text.split_once(':')) {
        // This is how clients without credentials respond to a challenge.
        Some(("", "")) => Authorization::Anonymous,
        Some((username, password)) => {
            Authorization::Login(Login { username: username.to_owned(), password: password.to_owned() })
        }
        None => Authorization::Unclear,
    }
}

/// The delay before an address's next login, given its number of failures.
pub(crate) fn pause(failures: u32) -> Duration {
    match failures.checked_sub(FREE) {
        None => Duration::ZERO,
        Some(more) => FIRST_PAUSE.saturating_mul(1 << more.min(10)).min(MAX_BACKOFF),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn basic(text: &str) -> String {
        format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(text))
    }

    #[test]
    fn parses_client_headers() {
        let login = |username: &str, password: &str| {
            Authorization::Login(Login { username: username.into(), password: password.into() })
        };
        assert_eq!(claimed(None), Authorization::Nothing);
        assert_eq!(claimed(Some(&format!("Bearer {ANONYMOUS_TOKEN}"))), Authorization::Anonymous);
        assert_eq!(claimed(Some(&basic(":"))), Authorization::Anonymous);
        assert_eq!(claimed(Some(&basic("a:b:c"))), login("a", "b:c"));
        assert_eq!(claimed(Some(&basic("a:b").replace("Basic", "bAsIc"))), login("a", "b"));
        for unclear in ["Basic", "Basic !", "Bearer a.b.c", "Digest a", &basic("a"), &basic(&"a:".repeat(4000))] {
            assert_eq!(claimed(Some(unclear)), Authorization::Unclear);
        }
    }

    #[test]
    fn backoff_grows_with_failures() {
        assert_eq!(pause(0), Duration::ZERO);
        assert_eq!(pause(FREE), FIRST_PAUSE);
        assert_eq!(pause(u32::MAX), MAX_BACKOFF);
    }

    proptest! {
        #[test]
        fn no_header_panics(header in "([Bb]asic )?\\PC{0,60}") {
            let _ = claimed(Some(&header));
        }

        #[test]
        fn logins_round_trip(username in "[^:\\pC]{1,20}", password in "\\PC{0,20}") {
            let login = Login { username, password };
            let header = format!("Bearer {}", token(&login));
            prop_assert_eq!(claimed(Some(&header)), Authorization::Login(login));
        }
    }
}
