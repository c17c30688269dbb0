//! Basic authentication against bcrypt hashes.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;
use std::sync::{Arc, LazyLock, Weak};
use std::time::Duration;

use base64::Engine as _;
use http::{HeaderValue, StatusCode};
use parking_lot::Mutex;
use ring::hmac;
use tokio::sync::Semaphore;

use crate::responses::Rejection;

const UNAUTHORIZED: Rejection = Rejection(StatusCode::UNAUTHORIZED, "a user name and a password are required");
const BUSY: Rejection = Rejection(StatusCode::TOO_MANY_REQUESTS, "too many logins at once");
const QUEUE_TIMEOUT: Duration = Duration::from_secs(15);

/// Wrong passwords can keep only one CPU busy.
static HASHING: Semaphore = Semaphore::const_new(1);
/// A client has only one place in the queue for [`HASHING`], so its wrong passwords do not keep others out.
static TURNS: LazyLock<Mutex<HashMap<IpAddr, Weak<Semaphore>>>> = LazyLock::new(Mutex::default);
static CACHE_KEY: LazyLock<Option<hmac::Key>> =
    LazyLock::new(|| hmac::Key::generate(hmac::HMAC_SHA256, &ring::rand::SystemRandom::new()).ok());

pub struct Users {
    hashes: BTreeMap<String, String>,
    /// A MAC of each user's verified password, because bcrypt is too slow for every request.
    verified: Arc<Mutex<HashMap<String, hmac::Tag>>>,
}

fn credentials(header: &HeaderValue) -> Option<(String, Vec<u8>)> {
    let (_, encoded) =
        header.to_str().ok()?.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("basic"))?;
    let decoded = base64::engine::general_purpose::STANDARD.decode(encoded.trim()).ok()?;
    let colon = decoded.iter().position(|byte| *byte == b':')?;
    Some((str::from_utf8(&decoded[..colon]).ok()?.to_owned(), decoded[colon + 1..].to_vec()))
}

fn turn_of(client: IpAddr) -> Arc<Semaphore> {
    let mut turns = TURNS.lock();
    if turns.len() == turns.capacity() {
        turns.retain(|_, turn| turn.strong_count() > 0);
    }
    let turn = turns.get(&client).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(Semaphore::new(1)));
    turns.insert(client, Arc::downgrade(&turn));
    turn
}

impl Users {
    pub fn new(hashes: BTreeMap<String, String>) -> Self {
        Self { hashes, verified: Arc::default() }
    }

    fn is_verified(&self, user: &str, password: &[u8]) -> bool {
        let cached = self.verified.lock().get(user).copied();
        CACHE_KEY.as_ref().zip(cached).is_some_and(|(key, tag)| hmac::verify(key, password, tag.as_ref()).is_ok())
    }

    /// Returns the user's name.
    pub async fn authenticate(&self, header: Option<&HeaderValue>, client: IpAddr) -> Result<String, Rejection> {
        let (user, password) = header.and_then(credentials).ok_or(UNAUTHORIZED)?;
        // A parallel request may have verified the password during each wait.
        let unverified = || (!self.is_verified(&user, &password)).then_some(());
        let queue = async {
            unverified()?;
            let turn = turn_of(client).acquire_owned().await;
            unverified()?;
            let permit = HASHING.acquire().await;
            unverified().map(|()| (turn, permit))
        };
        let Some(permits) = tokio::time::timeout(QUEUE_TIMEOUT, queue).await.map_err(|_| BUSY)? else {
            return Ok(user);
        };
        // An unknown user takes as long as a wrong password.
        let hash = self.hashes.get(&user).or(self.hashes.values().next()).ok_or(UNAUTHORIZED)?.clone();
        let (is_known, verified) = (self.hashes.contains_key(&user), Arc::clone(&self.verified));
        let verify = move || {
            let _permits = permits;
            (bcrypt::verify(&password, &hash).unwrap_or(false) && is_known).then_some(())?;
            verified.lock().extend(CACHE_KEY.as_ref().map(|key| (user.clone(), hmac::sign(key, &password))));
            Some(user)
        };
        stack_spawn::spawn_blocking(verify).await.ok().flatten().ok_or(UNAUTHORIZED)
    }
}
