//! Basic authentication against bcrypt hashes.

use std::collections::{BTreeMap, HashMap};
use std::sync::LazyLock;
use std::time::Duration;

use base64::Engine as _;
use http::{HeaderValue, StatusCode};
use parking_lot::Mutex;
use ring::hmac;
use tokio::sync::Semaphore;

use crate::handler::Rejection;

const UNAUTHORIZED: Rejection = Rejection(StatusCode::UNAUTHORIZED, "a user name and a password are required");
const BUSY: Rejection = Rejection(StatusCode::TOO_MANY_REQUESTS, "too many logins at once");
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

/// Wrong passwords can keep only one CPU busy.
static HASHING: Semaphore = Semaphore::const_new(1);
static CACHE_KEY: LazyLock<Option<hmac::Key>> =
    LazyLock::new(|| hmac::Key::generate(hmac::HMAC_SHA256, &ring::rand::SystemRandom::new()).ok());

pub struct Users {
    hashes: BTreeMap<String, String>,
    /// A MAC of each user's verified password, because bcrypt is too slow for every request.
    verified: Mutex<HashMap<String, hmac::Tag>>,
}

fn credentials(header: &HeaderValue) -> Option<(String, Vec<u8>)> {
    let (_, encoded) =
        header.to_str().ok()?.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))?;
    let decoded = base64::engine::general_purpose::STANDARD.decode(encoded.trim()).ok()?;
    let colon = decoded.iter().position(|byte| *byte == b':')?;
    Some((str::from_utf8(&decoded[..colon]).ok()?.to_owned(), decoded[colon + 1..].to_vec()))
}

impl Users {
    pub fn new(hashes: BTreeMap<String, String>) -> Self {
        Self { hashes, verified: Mutex::default() }
    }

    /// Returns the user's name.
    pub async fn authenticate(&self, header: Option<&HeaderValue>) -> Result<String, Rejection> {
        let (user, password) = header.and_then(credentials).ok_or(UNAUTHORIZED)?;
        let cached = self.verified.lock().get(&user).copied();
        if CACHE_KEY.as_ref().zip(cached).is_some_and(|(key, tag)| hmac::verify(key, &password, tag.as_ref()).is_ok()) {
            return Ok(user);
        }
        let tag = CACHE_KEY.as_ref().map(|key| hmac::sign(key, &password));
        // An unknown user takes as long as a wrong password.
        let hash = self.hashes.get(&user).or(self.hashes.values().next()).ok_or(UNAUTHORIZED)?.clone();
        let permit = tokio::time::timeout(QUEUE_TIMEOUT, HASHING.acquire()).await.map_err(|_| BUSY)?;
        let verify = move || {
            let _permit = permit;
            bcrypt::verify(password, &hash).unwrap_or(false)
        };
        if !tokio::task::spawn_blocking(verify).await.unwrap_or(false) || !self.hashes.contains_key(&user) {
            return Err(UNAUTHORIZED);
        }
        self.verified.lock().extend(tag.map(|tag| (user.clone(), tag)));
        Ok(user)
    }
}
