//! The options of a route, parsed once. One that a route lacks costs its requests one comparison.

mod basic_auth;
pub mod compression;
mod cors;
pub mod forward_auth;
mod older_tasks;
mod rate_limit;
pub mod replacement;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::{Response, StatusCode};
use stack_proxy::protocol;

use self::basic_auth::Users;
use self::cors::Cors;
use self::forward_auth::{ForwardAuth, Verdict};
use self::older_tasks::OlderTasks;
use self::rate_limit::RateLimiter;
use self::replacement::Replacement;
use crate::Error;
use crate::body::Content;
use crate::connection::Client;
use crate::handler::Target;
use crate::headers::{FORWARDED_USER, Origin};
use crate::responses::{BAD_TARGET, Rejection};
use crate::table::Route;
use crate::transport::Transport;
use crate::upstream::Upstreams;

pub const TOO_MANY: Rejection =
    Rejection(StatusCode::TOO_MANY_REQUESTS, "you have exceeded the rate limit of this route");

#[derive(Default)]
pub struct Options {
    /// False for a closed route, and for one with an invalid option.
    pub is_open: bool,
    pub transport: Transport,
    pub older: OlderTasks,
    pub request_headers: HeaderEdits,
    response_headers: HeaderEdits,
    pub cors: Option<Box<Cors>>,
    rate_limiter: Option<Box<RateLimiter>>,
    users: Option<Users>,
    forward_auth: Option<Box<ForwardAuth>>,
    redirects: Vec<Replacement>,
    pub rewrites: Vec<Replacement>,
}

impl Options {
    pub fn new(route: &protocol::Route, upstreams: &mut Upstreams) -> Self {
        Self::parse(route, upstreams).unwrap_or_default()
    }

    fn parse(
        protocol::Route { options, users, .. }: &protocol::Route,
        upstreams: &mut Upstreams,
    ) -> Result<Self, Error> {
        let forward_auth = options.forward_auth.as_ref().map(|config| ForwardAuth::new(config, upstreams));
        Ok(Self {
            is_open: !options.is_closed,
            transport: Transport::new(&options.transport)?,
            older: OlderTasks::new(&options.older, upstreams),
            request_headers: HeaderEdits::new(&options.request_headers)?,
            response_headers: HeaderEdits::new(&options.response_headers)?,
            cors: options.cors.as_ref().map(Cors::new).transpose()?.map(Box::new),
            rate_limiter: options.rate_limit.map(RateLimiter::new).map(Box::new),
            users: users.clone().map(Users::new),
            forward_auth: forward_auth.transpose()?.map(Box::new),
            redirects: options.redirects.iter().map(Replacement::new).collect::<Result<_, _>>()?,
            rewrites: options.rewrites.iter().map(Replacement::new).collect::<Result<_, _>>()?,
        })
    }

    /// Counts a request, or returns how long its client must wait.
    pub fn delay(&self, origin: Origin) -> Option<Duration> {
        self.rate_limiter.as_ref()?.delay(origin.subscriber(), Instant::now())
    }

    /// The response that needs neither a login nor a task.
    pub fn respond(&self, target: &Target, request: &Parts) -> Result<Option<Response<Content>>, Rejection> {
        if let Some(delay) = self.delay(target.origin) {
            let mut response = TOO_MANY.response();
            response.headers_mut().insert(header::RETRY_AFTER, (delay.as_secs() + 1).into());
            return Ok(Some(response));
        }
        let preflight = self.cors.as_ref().and_then(|cors| cors.preflight(request)).map(Ok);
        preflight.or_else(|| self.redirects.iter().find_map(|rule| rule.redirect(target, request))).transpose()
    }

    pub const fn needs_login(&self) -> bool {
        self.users.is_some() || self.forward_auth.is_some()
    }

    /// `origin` is that of the request, if CORS permits it.
    pub fn edit_response(&self, headers: &mut HeaderMap, origin: Option<HeaderValue>) {
        if let Some(cors) = &self.cors {
            cors.edit_response(headers, origin);
        }
        self.response_headers.apply(headers);
    }
}

/// The rules that need only the client's address.
pub fn admit(route: &Route, origin: Origin) -> Result<(), Rejection> {
    let allow = &route.config.allow;
    if !allow.is_empty() && !allow.iter().any(|network| network.contains(&origin.client)) {
        return Err(Rejection(StatusCode::FORBIDDEN, "your address may not use this route"));
    }
    let closed = Rejection(StatusCode::SERVICE_UNAVAILABLE, "this route is closed; the status of its cluster says why");
    route.options.is_open.then_some(()).ok_or(closed)
}

/// CGI, WSGI and PHP read other punctuation in a name as `-`.
fn remove_spellings(headers: &mut HeaderMap, header: &str) {
    let folded = |byte: u8| if byte.is_ascii_alphanumeric() { byte } else { b'-' };
    let is_same = |name: &&HeaderName| name.as_str().bytes().map(folded).eq(header.bytes().map(folded));
    while let Some(name) = headers.keys().find(is_same).cloned() {
        headers.remove(name);
    }
}

pub fn remove_identity(route: &Route, headers: &mut HeaderMap) {
    route.config.options.identity_headers.iter().for_each(|identity| remove_spellings(headers, identity));
}

/// Adds the identity of an admitted client to its request.
pub async fn authenticate(target: &Target, request: &mut Parts, client: &Client) -> Result<Verdict, Rejection> {
    let options = &target.route.options;
    if let Some(users) = &options.users {
        let login = request.headers.remove(header::AUTHORIZATION);
        let user = users.authenticate(login.as_ref(), target.origin.subscriber()).await?;
        request.headers.insert(FORWARDED_USER, HeaderValue::try_from(user).map_err(|_| BAD_TARGET)?);
    }
    match &options.forward_auth {
        Some(service) => service.ask(target, request, client).await,
        None => Ok(Verdict::Admit { set_cookies: Vec::new() }),
    }
}

/// An empty value removes its header.
#[derive(Default)]
pub struct HeaderEdits(Vec<(HeaderName, HeaderValue)>);

impl HeaderEdits {
    fn new(edits: &BTreeMap<String, String>) -> Result<Self, Error> {
        edits.iter().map(|(name, value)| Ok((name.try_into()?, value.try_into()?))).collect::<Result<_, _>>().map(Self)
    }

    /// A client must not set these headers in another spelling.
    pub fn apply_to_request(&self, headers: &mut HeaderMap) {
        self.0.iter().for_each(|(name, _)| remove_spellings(headers, name.as_str()));
        self.apply(headers);
    }

    fn apply(&self, headers: &mut HeaderMap) {
        for (name, value) in &self.0 {
            if value.is_empty() {
                headers.remove(name);
            } else if name == header::SET_COOKIE || name == header::VARY {
                headers.append(name, value.clone());
            } else {
                headers.insert(name, value.clone());
            }
        }
    }
}
