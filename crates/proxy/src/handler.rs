//! One request: its checks, its route, and its response.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use http::header::{self, HeaderValue};
use http::request::Parts;
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{Method, Request, Response, StatusCode, Uri, Version};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use stack_proxy::protocol::HEALTH_PATH;

use crate::access_log::Entry;
use crate::body::{Content, RequestBody, ResponseBody};
use crate::connection::Client;
use crate::forward::Forward;
use crate::headers::{self, Origin};
use crate::now;
use crate::table::{AmbiguousPath, Route, Table};
use crate::upstream::Lease;

const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
/// nginx's status for a request whose client left before the response.
const CLIENT_CLOSED: u16 = 499;
const NOT_FOUND: Rejection = Rejection(StatusCode::NOT_FOUND, "no route matches this host and path");
const BAD_TARGET: Rejection = Rejection(StatusCode::BAD_REQUEST, "the request target is invalid");

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<ResponseBody>, Infallible>> + Send>>;

/// An error response of the proxy. Its text never repeats a part of the request.
#[derive(Debug, Clone, Copy)]
pub struct Rejection(pub StatusCode, pub &'static str);

/// A request and its response. It is counted and logged when it is dropped.
pub struct Exchange {
    client: Arc<Client>,
    started: u64,
    route: Option<Arc<Route>>,
    lease: Option<Lease>,
    entry: Option<Box<Entry>>,
    status: u16,
    /// The size of the response body so far.
    pub bytes: u64,
}

impl Drop for Exchange {
    fn drop(&mut self) {
        let now = now();
        self.client.end_request(now);
        let (route, duration) = (self.route.as_deref(), now - self.started);
        if let Some(route) = route {
            route.metrics.record(self.status, duration, self.bytes);
        }
        if let Some(entry) = &self.entry {
            self.client.shared.log.append(self.client.worker, entry, route, (self.status, duration, self.bytes));
        }
    }
}

/// The future is boxed, because hyper moves it several times for each request, and keeps room for it in each idle connection.
pub fn handle(client: Arc<Client>, request: Request<Incoming>) -> ResponseFuture {
    let (is_http1, is_head) = (request.version() < Version::HTTP_2, request.method() == Method::HEAD);
    let raw_head = client.begin_request(!is_http1);
    let table = client.shared.table.load();
    let mut exchange =
        Exchange { client, started: now(), route: None, lease: None, entry: None, status: CLIENT_CLOSED, bytes: 0 };
    let (request, body) = request.into_parts();
    let decision = decide(&mut exchange, &table, &request, &raw_head);
    let request = Request::from_parts(request, body);
    Box::pin(async move {
        let response = match decision {
            Ok(Decision::Forward(target)) => forward(&mut exchange, target, request).await,
            Ok(Decision::Respond(response)) => Ok(response),
            Err(rejection) => Err(rejection),
        };
        let is_malformed = matches!(response, Err(Rejection(StatusCode::BAD_REQUEST | StatusCode::REQUEST_TIMEOUT, _)));
        let mut response = response.unwrap_or_else(rejection);
        exchange.status = response.status().as_u16();
        let is_last = is_malformed || exchange.client.shared.is_stopping.load(Relaxed);
        if is_http1 && is_last && response.status() != StatusCode::SWITCHING_PROTOCOLS {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        // hyper omits the body only in HTTP/1.
        let omits_body = is_head && !is_http1;
        Ok(response.map(|content| ResponseBody {
            content: if omits_body { Content::Own(Bytes::new()) } else { content },
            exchange,
        }))
    })
}

fn own(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response<Content> {
    let mut response = Response::new(Content::Own(body.into()));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    if status == StatusCode::SERVICE_UNAVAILABLE {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("30"));
    }
    response
}

fn rejection(Rejection(status, reason): Rejection) -> Response<Content> {
    let mut response = own(status, "text/plain", format!("{status}: {reason}\n"));
    if status == StatusCode::UNAUTHORIZED {
        let challenge = HeaderValue::from_static("Basic realm=\"restricted\", charset=\"UTF-8\"");
        response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
    }
    response
}

/// 308 keeps the method and the body.
fn redirect(location: String) -> Result<Response<Content>, Rejection> {
    let mut response = Response::new(Content::Own(Bytes::new()));
    *response.status_mut() = StatusCode::PERMANENT_REDIRECT;
    response.headers_mut().insert(header::LOCATION, HeaderValue::try_from(location).map_err(|_| BAD_TARGET)?);
    Ok(response)
}

/// Where a request goes.
enum Decision {
    Respond(Response<Content>),
    Forward(Target),
}

struct Target {
    route: Arc<Route>,
    authority: HeaderValue,
    origin: Origin,
}

fn decide(exchange: &mut Exchange, table: &Table, request: &Parts, raw_head: &[u8]) -> Result<Decision, Rejection> {
    let (client, path) = (&exchange.client, request.uri.path());
    if path == HEALTH_PATH {
        return Ok(Decision::Respond(own(StatusCode::OK, "text/plain", "ok\n")));
    }
    let origin = headers::origin(&request.headers, client.address, client.is_tls, &table.trusted_proxies);
    exchange.entry = table.access_log.then(|| Box::new(Entry::new(request, origin)));
    if request.method == Method::CONNECT {
        return Err(Rejection(StatusCode::METHOD_NOT_ALLOWED, "this is not a forward proxy"));
    }
    if !path.starts_with('/') {
        return Err(BAD_TARGET);
    }
    headers::check_framing(request, raw_head)?;
    let authority = headers::authority(request)?;
    let name = headers::host_name(&authority)?;
    if let Some(proof) = path.strip_prefix(CHALLENGE_PATH).and_then(|token| table.challenges.get(token)) {
        return Ok(Decision::Respond(own(StatusCode::OK, "application/octet-stream", proof.clone())));
    }
    let host = table.host(&name).ok_or(NOT_FOUND)?;
    let ambiguous = |AmbiguousPath| Rejection(StatusCode::BAD_REQUEST, "the decoded path belongs to another route");
    let route = host.route(path).map_err(ambiguous)?;
    exchange.route = route.cloned();
    if host.https && !origin.is_https {
        return redirect(format!("https://{name}{}", path_and_query(request, None))).map(Decision::Respond);
    }
    if client.is_tls && !host.https {
        return Err(Rejection(StatusCode::MISDIRECTED_REQUEST, "this host has no TLS"));
    }
    let route = route.ok_or(NOT_FOUND)?;
    let allow = &route.config.allow;
    if !allow.is_empty() && !allow.iter().any(|network| network.contains(&origin.client)) {
        return Err(Rejection(StatusCode::FORBIDDEN, "your address may not use this route"));
    }
    if let Some(page) = &host.maintenance {
        return Ok(Decision::Respond(own(StatusCode::SERVICE_UNAVAILABLE, "text/html; charset=utf-8", page.clone())));
    }
    if let Some(base) = &route.config.redirect {
        return redirect(format!("{base}{}", path_and_query(request, Some(route)))).map(Decision::Respond);
    }
    drop(name);
    Ok(Decision::Forward(Target { route: Arc::clone(route), authority, origin }))
}

/// The path and query, without the route's prefix if that is stripped.
fn path_and_query(request: &Parts, route: Option<&Route>) -> String {
    let prefix = route.filter(|route| route.config.strip_path).map_or("", |route| route.path.trim_end_matches('/'));
    let path = request.uri.path().strip_prefix(prefix).filter(|rest| !rest.is_empty()).unwrap_or("/");
    request.uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"))
}

/// The URI for the task: in origin form for HTTP/1, and absolute for HTTP/2.
fn backend_uri(request: &Parts, route: &Route, authority: Option<&HeaderValue>) -> Option<Uri> {
    let mut parts = http::uri::Parts::default();
    parts.path_and_query = match request.uri.path_and_query() {
        Some(unchanged)
            if !route.config.strip_path && request.uri.query().is_none_or(|_| unchanged.as_str().starts_with('/')) =>
        {
            Some(unchanged.clone())
        }
        _ => Some(PathAndQuery::try_from(path_and_query(request, Some(route))).ok()?),
    };
    if let Some(authority) = authority {
        (parts.scheme, parts.authority) = (Some(Scheme::HTTP), Some(Authority::try_from(authority.as_bytes()).ok()?));
    }
    Uri::from_parts(parts).ok()
}

async fn forward(
    exchange: &mut Exchange,
    target: Target,
    mut request: Request<Incoming>,
) -> Result<Response<Content>, Rejection> {
    let route = &target.route;
    let user = match &route.users {
        Some(users) => Some(Box::pin(users.authenticate(request.headers().get(header::AUTHORIZATION))).await?),
        None => None,
    };
    let sticky = route
        .config
        .sticky
        .then(|| headers::cookie(request.headers(), &route.upstream.cookie))
        .flatten()
        .map(str::to_owned);
    let upgrade = request.extensions_mut().remove::<OnUpgrade>();
    let request = backend_request(request, &target, &exchange.client, user)?;
    let upgrade = upgrade.filter(|_| request.headers().contains_key(header::UPGRADE));
    let is_grpc = request.version() == Version::HTTP_2;
    let forward = Forward { route, worker: exchange.client.worker, sticky: sticky.as_deref(), is_grpc };
    let (mut response, lease) = forward.send(request, exchange.started).await?;

    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let upgrade = upgrade.ok_or(Rejection(StatusCode::BAD_GATEWAY, "the task switched protocols unasked"))?;
        tokio::spawn(relay(upgrade, hyper::upgrade::on(&mut response), Arc::clone(&exchange.client)));
    } else {
        headers::remove_hop_by_hop(response.headers_mut(), |_| false);
    }
    *response.version_mut() = Version::HTTP_11;
    if route.config.sticky && sticky.as_ref() != Some(&lease.backend.cookie) {
        let secure = if target.origin.is_https { "; Secure" } else { "" };
        let cookie =
            format!("{}={}; Path=/; HttpOnly; SameSite=Lax{secure}", route.upstream.cookie, lease.backend.cookie);
        response.headers_mut().append(header::SET_COOKIE, HeaderValue::try_from(cookie).map_err(|_| BAD_TARGET)?);
    }
    if let Some(entry) = &mut exchange.entry {
        entry.backend = Some(lease.backend.address);
    }
    // An event stream never ends, so a draining task must not wait for it.
    let content_type = response.headers().get(header::CONTENT_TYPE);
    if !content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/event-stream")) {
        exchange.lease = Some(lease);
    }
    Ok(response.map(Content::Backend))
}

/// The request as the task gets it. It is HTTP/2 only for gRPC.
fn backend_request(
    request: Request<Incoming>,
    Target { route, authority, origin }: &Target,
    client: &Client,
    user: Option<String>,
) -> Result<Request<RequestBody>, Rejection> {
    let (mut request, body) = request.into_parts();
    let (is_grpc, upgrade) = (headers::is_grpc(&request), headers::upgrade(&request));
    request.uri = backend_uri(&request, route, is_grpc.then_some(authority)).ok_or(BAD_TARGET)?;
    request.version = if is_grpc { Version::HTTP_2 } else { Version::HTTP_11 };
    request.extensions.clear();
    let fields = &mut request.headers;
    headers::prepare(fields, authority, &client.address_value, *origin);
    if let Some(protocol) = upgrade {
        fields.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        fields.insert(header::UPGRADE, protocol);
    }
    if let Some(user) = user {
        fields.remove(header::AUTHORIZATION);
        fields.insert(headers::FORWARDED_USER, HeaderValue::try_from(user).map_err(|_| BAD_TARGET)?);
    }
    if route.config.strip_path {
        fields.insert(headers::FORWARDED_PREFIX, HeaderValue::from_str(&route.path).map_err(|_| BAD_TARGET)?);
    }
    if is_grpc {
        fields.remove(header::HOST);
    } else if !body.is_end_stream() && body.size_hint().exact().is_none() {
        // Without it, hyper would drop the body of a GET.
        fields.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    let timeout = (!is_grpc && !body.is_end_stream()).then(|| client.shared.table.load().timeouts.upload);
    Ok(Request::from_parts(request, RequestBody::new(body, timeout)))
}

/// Copies the bytes of an upgraded connection, such as a WebSocket.
async fn relay(client_side: OnUpgrade, backend_side: OnUpgrade, client: Arc<Client>) {
    let (Ok(client_side), Ok(backend_side)) = (client_side.await, backend_side.await) else { return };
    // It stays one active request, so that its bytes are not recorded as a head.
    client.begin_request(false);
    // An error only means that one side is gone.
    let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(client_side), &mut TokioIo::new(backend_side)).await;
}
