//! One request: its checks, its route, and its response.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{Method, Request, Response, StatusCode, Version};
use http_body::Body as _;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use stack_proxy::protocol::HEALTH_PATH;

use crate::access_log::Entry;
use crate::admission::Admission;
use crate::body::{Content, RequestBody, ResponseBody};
use crate::connection::Client;
use crate::forward::Forward;
use crate::headers::{self, Origin};
use crate::options::forward_auth::Verdict;
use crate::options::{self, compression, replacement};
use crate::responses::{self, BAD_TARGET, Rejection, own};
use crate::table::{AmbiguousPath, Route, Table};
use crate::upstream::{Affinity, Backend, Lease};
use crate::{now, transport};

const CHALLENGE_PATH: &str = "/.well-known/acme-challenge/";
/// nginx's status for a request whose client left before the response.
const CLIENT_CLOSED: u16 = 499;
const NOT_FOUND: Rejection = Rejection(StatusCode::NOT_FOUND, "no route matches this host and path");

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<ResponseBody>, Infallible>> + Send>>;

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
    let (raw_head, table) = (client.begin_request(), client.shared.table.load());
    let (request, body) = request.into_parts();
    let body = RequestBody::new(body, &client, (!headers::is_grpc(&request)).then_some(table.timeouts.upload));
    let expects_continue = !body.is_end_stream() && request.headers.contains_key(header::EXPECT);
    let mut exchange =
        Exchange { client, started: now(), route: None, lease: None, entry: None, status: CLIENT_CLOSED, bytes: 0 };
    let decision = decide(&mut exchange, &table, &request, &raw_head);
    let origin = exchange.route.as_ref().and_then(|route| route.options.cors.as_ref()?.permitted_origin(&request));
    Box::pin(async move {
        let response = match decision {
            Ok(Decision::Forward(target)) => forward(&mut exchange, target, request, body).await,
            Ok(Decision::Health) => Box::pin(crate::health::respond(exchange.client.shared, &request)).await,
            Ok(Decision::Respond(response)) => Ok(response),
            Err(rejection) => Err(rejection),
        };
        let is_malformed = matches!(response, Err(Rejection(StatusCode::BAD_REQUEST | StatusCode::REQUEST_TIMEOUT, _)));
        let mut response = response.unwrap_or_else(Rejection::response);
        if let Some(route) = &exchange.route {
            route.options.edit_response(response.headers_mut(), origin);
        }
        exchange.status = response.status().as_u16();
        // It is unknown whether such a client goes on with its body, or with the next request.
        let is_undecided = expects_continue && exchange.client.open_uploads.load(Relaxed) > 0;
        let is_last = is_malformed || is_undecided || exchange.client.should_close();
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

/// Where a request goes.
enum Decision {
    Respond(Response<Content>),
    Health,
    Forward(Target),
}

pub struct Target {
    /// That of the table with `route`.
    epoch: u64,
    pub route: Arc<Route>,
    pub authority: HeaderValue,
    pub origin: Origin,
}

impl Target {
    /// The scheme and authority of the request.
    pub fn base_url(&self) -> String {
        format!("{}://{}", self.origin.scheme(), self.authority.to_str().unwrap_or_default())
    }
}

fn redirect(location: String) -> Result<Decision, Rejection> {
    responses::redirect(StatusCode::PERMANENT_REDIRECT, location).map(Decision::Respond)
}

fn decide(exchange: &mut Exchange, table: &Table, request: &Parts, raw_head: &[u8]) -> Result<Decision, Rejection> {
    let (client, path) = (&exchange.client, request.uri.path());
    if path == HEALTH_PATH {
        return Ok(Decision::Health);
    }
    let origin = headers::origin(&request.headers, client.address, client.is_tls, &table.trusted_proxies);
    exchange.entry = table.access_log.then(|| Box::new(Entry::new(request, origin)));
    if request.method == Method::CONNECT {
        return Err(Rejection(StatusCode::METHOD_NOT_ALLOWED, "this is not a forward proxy"));
    }
    if !path.starts_with('/') {
        let is_ping = request.method == Method::OPTIONS && path == "*";
        return is_ping.then(|| Decision::Respond(responses::empty(StatusCode::NO_CONTENT))).ok_or(BAD_TARGET);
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
        return redirect(format!("https://{name}{}", with_query(path, request)));
    }
    if client.is_tls && (!host.https || host.tcp.is_some()) {
        client.is_misdirected.store(true, Relaxed);
        return Err(Rejection(StatusCode::MISDIRECTED_REQUEST, "this host is not served on this connection"));
    }
    let route = route.ok_or(NOT_FOUND)?;
    options::admit(route, origin)?;
    if let Some(page) = &host.maintenance {
        return Ok(Decision::Respond(own(StatusCode::SERVICE_UNAVAILABLE, "text/html; charset=utf-8", page.clone())));
    }
    drop(name);
    let target = Target { epoch: table.epoch, route: Arc::clone(route), authority, origin };
    match (route.options.respond(&target, request)?, &route.config.redirect) {
        (Some(response), _) => Ok(Decision::Respond(response)),
        (None, Some(base)) => redirect(format!("{base}{}", with_query(stripped(path, route), request))),
        (None, None) => Ok(Decision::Forward(target)),
    }
}

/// The path without the route's prefix, if that is stripped.
fn stripped<'a>(path: &'a str, route: &Route) -> &'a str {
    let prefix = if route.config.strip_path { route.prefix().trim_end_matches('/') } else { "" };
    path.strip_prefix(prefix).filter(|rest| !rest.is_empty()).unwrap_or("/")
}

/// Appends the query of a request.
pub fn with_query(target: &str, request: &Parts) -> String {
    let separator = if target.contains('?') { '&' } else { '?' };
    request.uri.query().map_or_else(|| target.to_owned(), |query| format!("{target}{separator}{query}"))
}

/// The path and query for the task.
fn backend_target(request: &Parts, route: &Route) -> Result<PathAndQuery, Rejection> {
    let path = stripped(request.uri.path(), route);
    match (replacement::rewrite(&route.options.rewrites, path)?, request.uri.path_and_query()) {
        (None, Some(unchanged)) if !route.config.strip_path && unchanged.as_str().starts_with('/') => {
            Ok(unchanged.clone())
        }
        (rewritten, _) => with_query(rewritten.as_deref().unwrap_or(path), request).try_into().map_err(|_| BAD_TARGET),
    }
}

async fn forward(
    exchange: &mut Exchange,
    target: Target,
    mut request: Parts,
    mut body: RequestBody,
) -> Result<Response<Content>, Rejection> {
    let (route, worker, shared) = (&*target.route, exchange.client.worker, exchange.client.shared);
    let original = (route.upstream.backends() == 0).then(|| Box::new(request.clone()));
    route.config.options.max_body_bytes.map_or(Ok(()), |bytes| body.limit(bytes))?;
    let (is_grpc, protocol) = (headers::is_grpc(&request), headers::upgrade(&request));
    let upgrade = protocol.as_ref().and_then(|_| request.extensions.remove::<OnUpgrade>());
    let accepts_gzip = route.config.options.compress.then(|| compression::is_accepted(&request));
    let session =
        route.config.sticky.then(|| headers::cookie(&request.headers, &route.upstream.cookie).map(str::to_owned));
    // It is hop-by-hop, and the login is that hop.
    let credentials =
        route.options.needs_login().then(|| request.headers.remove(header::PROXY_AUTHORIZATION)).flatten();
    headers::prepare(&mut request.headers, &target.authority, &exchange.client.address_value, target.origin);
    options::remove_identity(route, &mut request.headers);
    let mut cookies = Vec::new();
    if route.options.needs_login() {
        request.headers.extend(credentials.map(|value| (header::PROXY_AUTHORIZATION, value)));
        match Box::pin(options::authenticate(&target, &mut request, &exchange.client)).await? {
            Verdict::Admit { set_cookies } => cookies = set_cookies,
            Verdict::Deny(response) => return Ok(*response),
        }
        request.headers.remove(header::PROXY_AUTHORIZATION);
    }
    let adapt = (!route.options.older.is_empty()).then(|| {
        let (head, protocol) = (Box::new(request.clone()), protocol.clone());
        move |backend: &Backend, body| {
            let route = route.options.older.route_of(backend).unwrap_or(route);
            Ok((backend_request(Parts::clone(&head), body, route, protocol.clone())?, &route.options.transport))
        }
    });
    let (path, is_tls) = (request.uri.path_and_query().cloned(), exchange.client.is_tls);
    let lookup = |table: &Table| {
        let host = table.host(&headers::host_name(&target.authority).ok()?);
        host.filter(|host| !is_tls || host.tcp.is_none())?.route(path.as_ref()?.path()).ok()?.cloned()
    };
    let forward = Forward {
        admission: Some(Admission { shared, epoch: target.epoch, route, origin: target.origin, lookup: &lookup }),
        upstream: &route.upstream,
        successor: &|| Some(Arc::clone(&route.successor(&shared.table.load())?.upstream)),
        transport: &route.options.transport,
        adapt: adapt.as_ref().map(|adapt| adapt as _),
        worker,
        affinity: session.as_ref().map_or(Affinity::Local, |cookie| Affinity::Session(cookie.as_deref())),
        hold: route.config.hold,
        timeout: (!is_grpc).then_some(route.config.timeout),
    };
    if let Some(original) = original
        && let Some((epoch, route)) = Box::pin(forward.wait_for_backend(exchange.started)).await?
    {
        let target = Target { epoch, route, authority: target.authority.clone(), origin: target.origin };
        return forward_again(exchange, target, *original, body).await;
    }
    let (mut response, lease) =
        forward.send(backend_request(request, body, route, protocol)?, exchange.started).await?;

    if session.is_some_and(|cookie| cookie.as_ref() != Some(&lease.backend.cookie)) {
        let secure = if target.origin.is_https { "; Secure" } else { "" };
        let cookie =
            format!("{}={}; Path=/; HttpOnly; SameSite=Lax{secure}", route.upstream.cookie, lease.backend.cookie);
        cookies.extend(HeaderValue::try_from(cookie));
    }
    cookies.into_iter().for_each(|cookie| _ = response.headers_mut().append(header::SET_COOKIE, cookie));
    if let Some(entry) = &mut exchange.entry {
        entry.backend = Some(lease.backend.address);
    }
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let upgrade = upgrade.ok_or(Rejection(StatusCode::BAD_GATEWAY, "the task switched protocols unasked"))?;
        stack_spawn::spawn(relay(
            upgrade,
            hyper::upgrade::on(&mut response),
            Arc::clone(&exchange.client),
            lease.into_stream(),
        ));
    } else {
        headers::remove_hop_by_hop(response.headers_mut(), |_| false);
        exchange.lease = Some(if is_event_stream(response.headers()) { lease.into_stream() } else { lease });
    }
    *response.version_mut() = Version::HTTP_11;
    Ok(match accepts_gzip {
        Some(is_accepted) => compression::apply(response, is_accepted),
        None => response.map(Content::Backend),
    })
}

/// A held request whose route was replaced starts over, because the new tasks may expect another path or other headers.
fn forward_again(
    exchange: &mut Exchange,
    target: Target,
    request: Parts,
    body: RequestBody,
) -> Pin<Box<dyn Future<Output = Result<Response<Content>, Rejection>> + Send + '_>> {
    exchange.route = Some(Arc::clone(&target.route));
    Box::pin(forward(exchange, target, request, body))
}

fn is_event_stream(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"text/event-stream"))
}

/// The request as the task gets it. `upgrade` is the protocol that the client wants to switch to, which needs HTTP/1.
fn backend_request(
    mut request: Parts,
    body: RequestBody,
    route: &Route,
    upgrade: Option<HeaderValue>,
) -> Result<Request<RequestBody>, Rejection> {
    let is_http2 = headers::is_grpc(&request) || (route.config.options.transport.http2 && upgrade.is_none());
    let (target, fields) = (backend_target(&request, route)?, &mut request.headers);
    if let Some(protocol) = upgrade {
        fields.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        fields.insert(header::UPGRADE, protocol);
    }
    if route.config.strip_path {
        fields.insert(headers::FORWARDED_PREFIX, HeaderValue::from_str(route.prefix()).map_err(|_| BAD_TARGET)?);
    }
    if !is_http2 && !body.is_end_stream() && body.size_hint().exact().is_none() {
        // Without it, hyper would drop the body of a GET.
        fields.insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    route.options.request_headers.apply_to_request(fields);
    request.extensions.clear();
    transport::set_target(&mut request, target, is_http2, route.config.options.transport.tls).ok_or(BAD_TARGET)?;
    Ok(Request::from_parts(request, body))
}

/// Copies the bytes of an upgraded connection, such as a WebSocket.
async fn relay(client_side: OnUpgrade, backend_side: OnUpgrade, client: Arc<Client>, _load: Lease) {
    let (Ok(client_side), Ok(backend_side)) = (client_side.await, backend_side.await) else { return };
    // It stays one active request, so that its bytes are not recorded as a head.
    client.begin_request();
    // An error only means that one side is gone.
    let _ = tokio::io::copy_bidirectional(&mut TokioIo::new(client_side), &mut TokioIo::new(backend_side)).await;
}
