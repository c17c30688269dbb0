//! Access control: logins, a short-lived login cache, and throttling against brute force.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::HeaderValue;
use axum::http::header::{AUTHORIZATION, CACHE_CONTROL, HOST};
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};
use parking_lot::Mutex;
use stack_oci::reference::is_repository;
use stack_oci::{Digest, Hasher};

use crate::blobs::{text, value};
use crate::catalogue::{Access, Login};
use crate::error::Rejection;
use crate::listener::PeerAddress;
use crate::login::{ANONYMOUS_TOKEN, Authorization, claimed, pause, token};
use crate::registry::{Inner, Parameters};

/// How long the result of a login check by the cluster is cached.
const CACHE_TTL: Duration = Duration::from_secs(5);
/// Maximum number of cached logins, and of tracked addresses.
const MAX_ENTRIES: usize = 1024;
/// An address's failed logins are forgotten after this long without another failure.
const FAILURE_TTL: Duration = Duration::from_secs(60);
/// Maximum number of queued logins per address.
const MAX_QUEUED: usize = 32;

/// Login cache and throttling state.
pub(crate) struct Logins {
    /// Salt for the credential hashes, so that they are useless outside this process.
    salt: [u8; 32],
    answers: Mutex<HashMap<Digest, (Instant, Option<Access>)>>,
    sources: Mutex<HashMap<IpAddr, Throttle>>,
}

struct Throttle {
    failures: u32,
    last: Instant,
    /// Serializes login checks for an address.
    turn: Arc<tokio::sync::Mutex<()>>,
}

/// Groups IPv6 addresses by /64, since a client usually controls the whole prefix.
fn source_of(address: Option<&PeerAddress>) -> IpAddr {
    match address.map(|address| address.0.ip().to_canonical()) {
        Some(IpAddr::V6(address)) => Ipv6Addr::from(u128::from(address) >> 64 << 64).into(),
        Some(address) => address,
        None => Ipv4Addr::UNSPECIFIED.into(),
    }
}

/// Whether the request has no login, token or certificate. `/v2/` responds to such a client with a challenge that
/// points to the token endpoint.
pub(crate) fn is_unauthenticated(parts: &Parts) -> bool {
    parts.extensions.get::<Access>().is_none() && !parts.headers.contains_key(AUTHORIZATION)
}

impl Logins {
    pub(crate) fn new() -> Self {
        Self { salt: rand::random(), answers: Mutex::default(), sources: Mutex::default() }
    }

    fn key(&self, login: &Login) -> Digest {
        let mut hasher = Hasher::new();
        hasher.update(&self.salt);
        // The length prefix keeps the username and password unambiguous.
        hasher.update(&login.username.len().to_le_bytes());
        hasher.update(login.username.as_bytes());
        hasher.update(login.password.as_bytes());
        hasher.finish()
    }

    fn cached(&self, key: &Digest) -> Option<Option<Access>> {
        self.answers.lock().get(key).filter(|(at, _)| at.elapsed() < CACHE_TTL).map(|(_, access)| *access)
    }

    fn remember(&self, key: Digest, access: Option<Access>) {
        let mut responses = self.answers.lock();
        if responses.len() >= MAX_ENTRIES {
            responses.retain(|_, (at, _)| at.elapsed() < CACHE_TTL);
        }
        if responses.len() < MAX_ENTRIES {
            responses.insert(key, (Instant::now(), access));
        }
    }

    /// Updates an address's failure count with `change`. Returns the count and the address's lock.
    fn source(&self, mut address: IpAddr, change: impl FnOnce(u32) -> u32) -> (u32, Arc<tokio::sync::Mutex<()>>) {
        let mut sources = self.sources.lock();
        if sources.len() >= MAX_ENTRIES && !sources.contains_key(&address) {
            sources.retain(|_, source| source.last.elapsed() < FAILURE_TTL || Arc::strong_count(&source.turn) > 1);
            if sources.len() >= MAX_ENTRIES {
                // Once the table is full, all new addresses share one entry.
                address = Ipv4Addr::UNSPECIFIED.into();
            }
        }
        let source = sources.entry(address).or_insert_with(|| Throttle {
            failures: 0,
            last: Instant::now(),
            turn: Arc::default(),
        });
        let before = if source.last.elapsed() < FAILURE_TTL { source.failures } else { 0 };
        let after = change(before);
        if after > before {
            source.last = Instant::now();
        }
        source.failures = after;
        (after, Arc::clone(&source.turn))
    }
}

impl Inner {
    /// Authorizes a request and returns its access level, which must be at least `needed`.
    pub(crate) async fn access(&self, parts: &Parts, needed: Access) -> Result<Access, Rejection> {
        let access = match parts.extensions.get::<Access>() {
            Some(access) => *access,
            None => {
                let header = parts.headers.get(AUTHORIZATION).map(|value| value.to_str().unwrap_or("-"));
                match claimed(header) {
                    // For writes, send a challenge, because the client may have credentials.
                    Authorization::Anonymous | Authorization::Nothing
                        if self.settings.anonymous_pull && needed == Access::Read =>
                    {
                        Access::Read
                    }
                    Authorization::Anonymous | Authorization::Nothing | Authorization::Unclear => {
                        return Err(Rejection::Unauthorized);
                    }
                    Authorization::Login(login) => {
                        let address = source_of(parts.extensions.get());
                        self.logged_in(&login, address).await?.ok_or(Rejection::Unauthorized)?
                    }
                }
            }
        };
        if access < needed {
            return Err(Rejection::Denied("this login has pull access only; use one with push access".to_owned()));
        }
        Ok(access)
    }

    /// The challenge for unauthenticated clients, for a path under `/v2/`.
    pub(crate) fn challenge(&self, parts: &Parts, path: &str) -> HeaderValue {
        let host = parts.uri.authority().map(|authority| authority.as_str());
        let host = host.or_else(|| text(&parts.headers, HOST)).filter(|_| self.settings.anonymous_pull);
        let is_host = |host: &&str| host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.:[]_".contains(&byte));
        let Some(host) = host.filter(is_host) else {
            return HeaderValue::from_static(r#"Basic realm="stack registry", charset="UTF-8""#);
        };
        let repository = ["/blobs/", "/manifests/"].iter().find_map(|part| Some(path.rsplit_once(part)?.0));
        // Anonymous pulls need no token, so a challenge always asks for push scope as well.
        let scope = match repository.filter(|repository| is_repository(repository)) {
            Some(repository) => format!(r#",scope="repository:{repository}:pull,push""#),
            None => String::new(),
        };
        value(&format!(r#"Bearer realm="https://{host}/v2/_token",service="stack registry"{scope}"#))
    }

    /// Issues a token to an authorized client.
    pub(crate) async fn token(&self, parts: &Parts, query: &Parameters) -> Result<Response, Rejection> {
        if !self.settings.anonymous_pull {
            return Err(Rejection::NoRoute);
        }
        let pulls = query.get("scope").is_some_and(|scope| scope.split(' ').all(|scope| scope.ends_with(":pull")));
        let header = parts.headers.get(AUTHORIZATION).map(|value| value.to_str().unwrap_or("-"));
        let token = match claimed(header) {
            Authorization::Nothing | Authorization::Anonymous => ANONYMOUS_TOKEN.to_owned(),
            Authorization::Unclear => return Err(Rejection::Unauthorized),
            // Docker sends its Docker Hub credentials to mirrors.
            Authorization::Login(_) if pulls => ANONYMOUS_TOKEN.to_owned(),
            Authorization::Login(login) => {
                self.logged_in(&login, source_of(parts.extensions.get())).await?.ok_or(Rejection::Unauthorized)?;
                token(&login)
            }
        };
        let response = serde_json::json!({ "token": token, "access_token": token, "expires_in": 3600 });
        Ok(([(CACHE_CONTROL, "no-store")], axum::Json(response)).into_response())
    }

    async fn logged_in(&self, login: &Login, address: IpAddr) -> Result<Option<Access>, Rejection> {
        let key = self.logins.key(login);
        if let Some(access) = self.logins.cached(&key) {
            return Ok(access);
        }
        let (_, turn) = self.logins.source(address, |failures| failures);
        if Arc::strong_count(&turn) > MAX_QUEUED + 2 {
            return Err(Rejection::TooManyLogins);
        }
        let _turn = turn.lock().await;
        // Another request may have checked the same login while this one waited.
        if let Some(access) = self.logins.cached(&key) {
            return Ok(access);
        }
        let (failures, _) = self.logins.source(address, |failures| failures);
        tokio::time::sleep(pause(failures)).await;
        let access = self.catalogue.authorize(login).await?;
        self.logins.remember(key, access);
        if access.is_none() {
            let (failures, _) = self.logins.source(address, |failures| failures.saturating_add(1));
            tracing::warn!(%address, username = login.username, failures, "refused: invalid registry credentials");
        }
        Ok(access)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_in_one_prefix_are_throttled_together() {
        let source = |text: &str| source_of(Some(&PeerAddress(text.parse().unwrap())));
        assert_eq!(source("[2001:db8::1]:5"), source("[2001:db8::ffff:1]:6"));
        assert_ne!(source("[2001:db8::1]:5"), source("[2001:db8:0:1::1]:5"));
        assert_eq!(source("[::ffff:192.0.2.1]:5"), source("192.0.2.1:6"));
    }

    #[test]
    fn table_size_is_bounded() {
        let logins = Logins::new();
        for number in 0..2 * u32::try_from(MAX_ENTRIES).unwrap() {
            logins.source(Ipv4Addr::from(number + 1).into(), |failures| failures + 1);
            logins.remember(Digest::of(&number.to_le_bytes()), None);
        }
        assert!(logins.sources.lock().len() <= MAX_ENTRIES + 1);
        assert_eq!(logins.answers.lock().len(), MAX_ENTRIES);
        // Addresses that do not fit are throttled together.
        assert!(logins.source(Ipv4Addr::new(192, 0, 2, 1).into(), |failures| failures).0 > 1000);
    }
}
