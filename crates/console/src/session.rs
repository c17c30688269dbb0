//! Signing in, and the client that acts for a request.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use axum::Json;
use axum::extract::{FromRequestParts, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, header};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use stack_api::access::CallerView;
use stack_api::routes::{self, decode, encode};
use stack_api::token::AccessToken;
use stack_api::{Client, ErrorCode};
use stack_model::Digest;

use crate::guard::PublicUrl;
use crate::{Console, Rejection};

const KEY_HEADER: &str = "x-console-key";
/// A page cannot set headers of a WebSocket, so it offers the key as a second subprotocol.
const KEY_PROTOCOL_PREFIX: &str = "key.";
const PUBLISHED_COOKIE: &str = "__Host-stack-console";
const PUBLISHED_COOKIE_SECONDS: u32 = 12 * 3600;
const MAX_SESSIONS: usize = 100;
const SIGN_IN_TIMEOUT: Duration = Duration::from_secs(15);

pub(crate) enum Access {
    Local(Local),
    Published(Published),
}

/// Browsers send cookies to every port of a host, such as one of `stack port-forward`. So a session also has a key, which the page
/// keeps in the storage of its own origin.
pub(crate) struct Local {
    client: Client,
    cookie: String,
    announce: Box<dyn Fn(&str) + Send + Sync>,
    /// Secrets are compared as digests, so the time of a comparison reveals nothing.
    token: Mutex<Digest>,
    sessions: Mutex<VecDeque<Digest>>,
}

/// The cookie is the access token itself, so any replica can serve any request, also after the loss of a host.
pub(crate) struct Published {
    pub url: PublicUrl,
    controllers: Vec<SocketAddr>,
    /// Keeps the connections of recent users.
    clients: Mutex<BTreeMap<Digest, Client>>,
}

fn new_secret() -> String {
    hex::encode(rand::random::<[u8; 32]>())
}

fn signed_out(message: impl Into<String>) -> Rejection {
    Rejection::new(ErrorCode::Unauthenticated, message)
}

fn values(headers: &HeaderMap, name: HeaderName, separator: char) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    lines.flat_map(move |line| line.split(separator)).map(str::trim)
}

fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    values(headers, header::COOKIE, ';').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
}

fn session_digest(cookie: &str, key: &str) -> Digest {
    Digest::of(format!("{cookie} {key}").as_bytes())
}

impl Local {
    pub fn new(client: &Client, port: u16, announce: Box<dyn Fn(&str) + Send + Sync>) -> Self {
        let token = new_secret();
        announce(&token);
        Self {
            client: client.with_stale_reads(|_| {}),
            cookie: format!("stack-console-{port}"),
            announce,
            token: Mutex::new(Digest::of(token.as_bytes())),
            sessions: Mutex::default(),
        }
    }

    fn session_of(&self, headers: &HeaderMap) -> Option<Digest> {
        let offered = || {
            values(headers, header::SEC_WEBSOCKET_PROTOCOL, ',').find_map(|one| one.strip_prefix(KEY_PROTOCOL_PREFIX))
        };
        let key = headers.get(KEY_HEADER).and_then(|key| key.to_str().ok()).or_else(offered)?;
        Some(session_digest(cookie(headers, &self.cookie)?, key))
            .filter(|session| self.sessions.lock().contains(session))
    }

    /// Returns the cookie and the key of a new session.
    fn redeem(&self, token: &str) -> Result<(String, String), Rejection> {
        let mut expected = self.token.lock();
        if *expected != Digest::of(token.as_bytes()) {
            return Err(signed_out("this link was used already, or belongs to an earlier run of `stack console`"));
        }
        let (next, cookie, key) = (new_secret(), new_secret(), new_secret());
        *expected = Digest::of(next.as_bytes());
        let mut sessions = self.sessions.lock();
        sessions.truncate(MAX_SESSIONS - 1);
        sessions.push_front(session_digest(&cookie, &key));
        (self.announce)(&next);
        Ok((cookie, key))
    }
}

impl Published {
    pub fn new(url: PublicUrl, controllers: Vec<SocketAddr>) -> Self {
        Self { url, controllers, clients: Mutex::default() }
    }

    fn client(&self, token: &str) -> Result<Client, Rejection> {
        let (digest, mut clients) = (Digest::of(token.as_bytes()), self.clients.lock());
        if let Some(client) = clients.get(&digest) {
            return Ok(client.clone());
        }
        let token = token.parse::<AccessToken>().map_err(|error| signed_out(error.to_string()))?;
        // The addresses in the token are ignored: with them, anybody could make the console connect to anything.
        let client = Client::with_token(&token.with_controllers(self.controllers.clone()))?.with_stale_reads(|_| {});
        if clients.len() >= MAX_SESSIONS {
            clients.pop_first();
        }
        clients.insert(digest, client.clone());
        Ok(client)
    }
}

impl Access {
    fn client(&self, headers: &HeaderMap) -> Result<Client, Rejection> {
        match self {
            Self::Local(local) => local.session_of(headers).map(|_| Ok(local.client.clone())),
            Self::Published(published) => {
                cookie(headers, PUBLISHED_COOKIE).map(|token| published.client(&decode(token)))
            }
        }
        .unwrap_or_else(|| Err(signed_out("you are not signed in")))
    }

    fn set_cookie(&self, value: &str) -> [(HeaderName, String); 1] {
        let cookie = match (self, value.is_empty()) {
            (Self::Local(local), false) => format!("{}={value}", local.cookie),
            (Self::Local(local), true) => format!("{}=; Max-Age=0", local.cookie),
            (Self::Published(_), false) => {
                format!("{PUBLISHED_COOKIE}={value}; Secure; Max-Age={PUBLISHED_COOKIE_SECONDS}")
            }
            (Self::Published(_), true) => format!("{PUBLISHED_COOKIE}=; Secure; Max-Age=0"),
        };
        [(header::SET_COOKIE, format!("{cookie}; Path=/; HttpOnly; SameSite=Strict"))]
    }
}

/// The client of the user who sent the request.
pub(crate) struct User(pub Client);

impl FromRequestParts<Console> for User {
    type Rejection = Rejection;

    async fn from_request_parts(parts: &mut Parts, console: &Console) -> Result<Self, Rejection> {
        // The client of the CLI has one id for its whole run, which would stand for all changes in the history and the audit log.
        let request_id = hex::encode(rand::random::<[u8; 8]>());
        console.access.client(&parts.headers).map(|client| Self(client.with_request_id(&request_id)))
    }
}

#[derive(Serialize)]
pub(crate) struct SessionView {
    published: bool,
    signed_in: bool,
}

#[derive(Deserialize)]
pub(crate) struct SignInRequest {
    token: String,
}

#[derive(Serialize)]
pub(crate) struct SignInResponse {
    key: Option<String>,
}

pub(crate) async fn show(State(console): State<Console>, headers: HeaderMap) -> Json<SessionView> {
    let published = matches!(*console.access, Access::Published(_));
    Json(SessionView { published, signed_in: console.access.client(&headers).is_ok() })
}

pub(crate) async fn sign_in(
    State(console): State<Console>,
    Json(SignInRequest { token }): Json<SignInRequest>,
) -> Result<([(HeaderName, String); 1], Json<SignInResponse>), Rejection> {
    let (cookie, key) = match &*console.access {
        Access::Local(local) => local.redeem(&token).map(|(cookie, key)| (cookie, Some(key)))?,
        Access::Published(published) => {
            let caller =
                published.client(token.trim())?.invoke::<CallerView>(routes::CALLER, &[], SIGN_IN_TIMEOUT).await;
            caller.map_err(|error| match Rejection::from(error) {
                rejection if rejection.0.message.contains("UnknownIssuer") => {
                    signed_out("this token is for another cluster")
                }
                rejection => rejection,
            })?;
            (encode(token.trim()), None)
        }
    };
    Ok((console.access.set_cookie(&cookie), Json(SignInResponse { key })))
}

pub(crate) async fn sign_out(
    State(console): State<Console>,
    headers: HeaderMap,
) -> ([(HeaderName, String); 1], Json<()>) {
    if let Access::Local(local) = &*console.access
        && let Some(session) = local.session_of(&headers)
    {
        local.sessions.lock().retain(|other| *other != session);
    }
    (console.access.set_cookie(""), Json(()))
}
