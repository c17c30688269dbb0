//! Finds routes whose tasks accept connections, and speak another protocol. Only proof counts: a task may be slow, or drop requests
//! that it does not like.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use http::uri::PathAndQuery;
use http::{Method, Request, StatusCode, header};
use rustls::ContentType;
use stack_proxy::protocol::{self, HEALTH_PATH, ProtocolProbe};
use stack_tls::Verifier;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout, timeout_at};

use crate::body::RequestBody;
use crate::table::{Route, Table};
use crate::transport::{self, Sender, Transport};

/// For all backends of a route.
const TIMEOUT: Duration = Duration::from_secs(2);
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(600);

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Response(StatusCode),
    /// The successful response to [`Question::Page`].
    Page,
    /// The response of a gRPC server to [`Question::Call`].
    Grpc,
    NoHandshake,
    Closed,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Question {
    Options,
    OptionsAfterProxyHeader,
    Page,
    Call,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Occasion {
    Routine,
    RouteChange,
}

/// Those of these upstreams whose backends all speak another protocol than a route.
pub async fn mismatches(table: &Table, upstreams: &BTreeSet<String>) -> BTreeSet<String> {
    let routes = table.routes().filter(|route| !route.is_tcp() || route.config.options.passthrough);
    let routes = routes.filter(|route| upstreams.contains(&route.config.upstream));
    let mut seen = BTreeSet::new();
    let distinct = routes.filter(|route| seen.insert((&route.config.upstream, protocol_id(route))));
    let probes = distinct
        .map(Arc::clone)
        .map(|route| async move { has_only_mismatches(&route).await.then(|| route.config.upstream.clone()) });
    probes.collect::<JoinSet<_>>().join_all().await.into_iter().flatten().collect()
}

fn protocol_id(route: &Route) -> u64 {
    let options = &route.config.options;
    route.options.transport.id() ^ u64::from(options.passthrough) ^ (u64::from(options.proxy_protocol) << 1)
}

/// Whether a task answers a `ClientHello` with anything but TLS, or only with the other setting of the PROXY protocol.
async fn lacks_tls(probe: &ProtocolProbe, address: SocketAddr) -> Option<bool> {
    let attempt = async |with_header| timeout(ATTEMPT_TIMEOUT, client_hello(with_header, address)).await.ok()?;
    Some(match attempt(probe.proxy_protocol).await? {
        HelloOutcome::Tls => false,
        HelloOutcome::Other => true,
        HelloOutcome::Alert | HelloOutcome::Closed => attempt(!probe.proxy_protocol).await == Some(HelloOutcome::Tls),
    })
}

#[derive(PartialEq, Eq)]
enum HelloOutcome {
    Tls,
    /// No proof of anything: the probe has no server name or certificate.
    Alert,
    Other,
    Closed,
}

async fn client_hello(proxy_protocol: bool, address: SocketAddr) -> Option<HelloOutcome> {
    let mut stream = transport::connect(address).await.ok()?;
    let mut hello = crate::tcp::proxy_header(proxy_protocol, &stream).ok()?;
    let config = Arc::new(Verifier::insecure().client().ok()?.with_no_client_auth());
    rustls::ClientConnection::new(config, address.ip().into()).ok()?.write_tls(&mut hello).ok()?;
    stream.write_all(&hello).await.ok()?;
    Some(match stream.read_u8().await.map(ContentType::from) {
        Ok(ContentType::Unknown(_)) => HelloOutcome::Other,
        Ok(ContentType::Alert) => HelloOutcome::Alert,
        Ok(_) => HelloOutcome::Tls,
        Err(_) => HelloOutcome::Closed,
    })
}

/// A backend that does not react, as on a host that has just died, is no evidence that the route works.
async fn has_only_mismatches(route: &Route) -> bool {
    let (backends, id) = (route.upstream.members(), protocol_id(route));
    if backends.iter().any(|backend| route.options.older.route_of(backend).is_some()) {
        return false;
    }
    let (deadline, mut has_mismatch) = (Instant::now() + TIMEOUT, false);
    for backend in &backends {
        // The request appears in the log of the task. A certificate can expire, so TLS is tried each time.
        let is_known = backend.verified_transport.load(Relaxed) == id;
        match timeout_at(deadline, probe_backend(route, backend.address, is_known)).await {
            Ok(Some(true)) => has_mismatch = true,
            Ok(Some(false)) => {
                backend.verified_transport.store(id, Relaxed);
                return false;
            }
            Ok(None) => {}
            Err(_) => break,
        }
    }
    has_mismatch
}

async fn probe_backend(route: &Route, address: SocketAddr, is_known: bool) -> Option<bool> {
    let protocol::Options { transport: ref own, passthrough, proxy_protocol, .. } = route.config.options;
    if !is_known {
        let probe = ProtocolProbe { host: route.host.to_string(), transport: own.clone(), passthrough, proxy_protocol };
        return is_mismatch(&probe, address, Occasion::Routine).await;
    }
    if passthrough || !own.tls {
        return Some(false);
    }
    let (transport, stream) = (&route.options.transport, transport::connect(address).await.ok()?);
    Some(transport.handshake(stream, transport.key(own.http2)).await.is_err())
}

/// `None` if the task does not react.
pub async fn is_mismatch(probe: &ProtocolProbe, address: SocketAddr, occasion: Occasion) -> Option<bool> {
    if probe.passthrough {
        return lacks_tls(probe, address).await;
    }
    let (own, host) = (&probe.transport, probe.host.replace('*', "probe"));
    let ask = async |config: &protocol::Transport, question| {
        timeout(ATTEMPT_TIMEOUT, request(config, &host, address, question)).await.ok()?
    };
    let attempt = async |config: &protocol::Transport| ask(config, Question::Options).await;
    let outcome = attempt(own).await?;
    match outcome {
        // nginx, Apache and Go answer plain HTTP on a TLS port with 400.
        Outcome::Response(status) if own.tls || status != StatusCode::BAD_REQUEST => return Some(false),
        Outcome::NoHandshake => return Some(true),
        Outcome::Response(_) | Outcome::Page | Outcome::Grpc | Outcome::Closed => {}
    }
    let responds = async |config| matches!(attempt(&config).await, Some(Outcome::Response(_)));
    if !own.tls && responds(protocol::Transport { tls: true, server_name: Some(host.clone()), ..own.clone() }).await {
        return Some(true);
    }
    if outcome != Outcome::Closed {
        return Some(false);
    }
    let after_header = ask(own, Question::OptionsAfterProxyHeader).await;
    // A server that does not expect the header takes it for a malformed request.
    if matches!(after_header, Some(Outcome::Response(status)) if status != StatusCode::BAD_REQUEST && !status.is_server_error())
    {
        return Some(true);
    }
    let other = protocol::Transport { http2: !own.http2, ..own.clone() };
    if own.http2 {
        return Some(matches!(attempt(&other).await?, Outcome::Response(_)));
    }
    // A route for HTTP/1 also serves gRPC, so an existing one may work as it is meant to.
    Some(
        ask(&other, Question::Page).await == Some(Outcome::Page)
            && ask(own, Question::Page).await == Some(Outcome::Closed)
            && (occasion == Occasion::RouteChange
                || matches!(ask(&other, Question::Call).await, Some(Outcome::Response(_)))),
    )
}

async fn request(config: &protocol::Transport, host: &str, address: SocketAddr, question: Question) -> Option<Outcome> {
    let (transport, mut stream) = (Transport::new(config).ok()?, transport::connect(address).await.ok()?);
    let proxy_header = crate::tcp::proxy_header(question == Question::OptionsAfterProxyHeader, &stream).ok()?;
    stream.write_all(&proxy_header).await.ok()?;
    let Ok(connection) = transport.handshake(stream, transport.key(config.http2)).await else {
        return Some(if config.tls { Outcome::NoHandshake } else { Outcome::Closed });
    };
    let (method, path) = match question {
        Question::Options | Question::OptionsAfterProxyHeader => (Method::OPTIONS, HEALTH_PATH),
        Question::Page => (Method::GET, "/"),
        Question::Call => (Method::POST, HEALTH_PATH),
    };
    let head = Request::builder().method(method).header(header::HOST, host).header(header::USER_AGENT, "stack-proxy");
    let head = if question == Question::Call {
        head.header(header::CONTENT_TYPE, "application/grpc").header(header::TE, "trailers")
    } else {
        head
    };
    let (mut head, body) = head.body(RequestBody::default()).ok()?.into_parts();
    transport::set_target(&mut head, PathAndQuery::from_static(path), config.http2, config.tls)?;
    let response = match connection.sender {
        Sender::Http1(mut sender) => sender.send_request(Request::from_parts(head, body)).await,
        Sender::Http2(mut sender) => sender.send_request(Request::from_parts(head, body)).await,
    };
    let Ok(response) = response else { return Some(Outcome::Closed) };
    let is_grpc = response
        .headers()
        .get(header::CONTENT_TYPE)
        .is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
    Some(match question {
        Question::Page if response.status() < StatusCode::BAD_REQUEST && !is_grpc => Outcome::Page,
        Question::Call if is_grpc => Outcome::Grpc,
        _ => Outcome::Response(response.status()),
    })
}
