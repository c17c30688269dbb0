//! Pure. Checks SSH host keys against `/etc/ssh/ssh_known_hosts`, as described in `sshd(8)`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::hmac::{HMAC_SHA1_FOR_LEGACY_USE_ONLY, Key, verify};

/// The result of checking a host key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HostKeyStatus {
    /// known_hosts has this key for the server.
    Known,
    /// known_hosts has no entry for the server.
    New,
    /// known_hosts lists the server, but with different keys.
    Other,
    /// known_hosts marks the key as revoked.
    Revoked,
}

/// Checks the base64 `key` of a server, given as `host` or `[host]:port`.
pub fn check_host_key(list: &str, server: &str, key: &str) -> HostKeyStatus {
    let mut verdict = HostKeyStatus::New;
    for line in list.lines().filter(|line| !line.starts_with('#')) {
        let mut fields = line.split_whitespace().peekable();
        let marker = fields.next_if(|field| field.starts_with('@'));
        let (Some(names), Some(_), Some(listed)) = (fields.next(), fields.next(), fields.next()) else { continue };
        if !is_named(names, server) {
            continue;
        }
        match (marker, listed == key) {
            (None, true) if verdict != HostKeyStatus::Revoked => verdict = HostKeyStatus::Known,
            (None, false) if verdict == HostKeyStatus::New => verdict = HostKeyStatus::Other,
            (Some("@revoked"), true) => verdict = HostKeyStatus::Revoked,
            // Host certificates are never requested.
            _ => {}
        }
    }
    verdict
}

fn is_named(names: &str, server: &str) -> bool {
    let mut is_found = false;
    for name in names.split(',') {
        if let Some(hashed) = name.strip_prefix("|1|") {
            let parts = hashed.split_once('|');
            let parts = parts.and_then(|(salt, hash)| Some((STANDARD.decode(salt).ok()?, STANDARD.decode(hash).ok()?)));
            is_found |= parts.is_some_and(|(salt, hash)| {
                verify(&Key::new(HMAC_SHA1_FOR_LEGACY_USE_ONLY, &salt), server.as_bytes(), &hash).is_ok()
            });
        } else if let Some(name) = name.strip_prefix('!') {
            if fits(name.as_bytes(), server.as_bytes()) {
                return false;
            }
        } else {
            is_found |= fits(name.as_bytes(), server.as_bytes());
        }
    }
    is_found
}

/// Whether a name matches a pattern with `*` and `?`.
fn fits(mut pattern: &[u8], mut name: &[u8]) -> bool {
    // Backtracking point: where the last `*` can consume one more byte.
    let mut again = None;
    loop {
        match (pattern, name) {
            ([b'*', rest @ ..], _) => (again, pattern) = (Some((rest, name)), rest),
            ([], []) => return true,
            ([first, rest @ ..], [byte, others @ ..]) if *first == b'?' || first.eq_ignore_ascii_case(byte) => {
                (pattern, name) = (rest, others);
            }
            _ => match again {
                Some((rest, [_, others @ ..])) => (again, pattern, name) = (Some((rest, others)), rest, others),
                _ => return false,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The hashed name is `example.com`, generated with `ssh-keygen -H`.
    const LIST: &str = "# a comment\n\
        one,two ssh-ed25519 AAAA words\n\
        one ssh-rsa BBBB\n\
        [one]:2222\tssh-ed25519  CCCC\n\
        *.example.org,!bad.example.org ssh-ed25519 DDDD\n\
        |1|O33ESRMWPVkMYIwJ1Uw+n877jTo=|nuuC5vEqXlEZ/8BXQR7m619W6Ak= ssh-ed25519 EEEE\n\
        @revoked * ssh-ed25519 FFFF\n\
        old ssh-ed25519 FFFF\n\
        @cert-authority * ssh-ed25519 GGGG\n\
        damaged\n";

    #[test]
    fn keys_are_compared() {
        for (server, key, expected) in [
            ("one", "AAAA", HostKeyStatus::Known),
            ("one", "BBBB", HostKeyStatus::Known),
            ("one", "CCCC", HostKeyStatus::Other),
            ("[one]:2222", "CCCC", HostKeyStatus::Known),
            ("[two]:2222", "CCCC", HostKeyStatus::New),
            ("a.example.org", "DDDD", HostKeyStatus::Known),
            ("a.example.org", "AAAA", HostKeyStatus::Other),
            ("bad.example.org", "AAAA", HostKeyStatus::New),
            ("example.com", "EEEE", HostKeyStatus::Known),
            ("example.com", "AAAA", HostKeyStatus::Other),
            ("old", "FFFF", HostKeyStatus::Revoked),
            ("new", "FFFF", HostKeyStatus::Revoked),
            ("new", "GGGG", HostKeyStatus::New),
        ] {
            assert_eq!(check_host_key(LIST, server, key), expected, "{server} {key}");
        }
    }
}
