//! Finds routes whose tasks accept connections, and speak another protocol. Only proof counts: a task may be slow, or drop requests
//! that it does not like.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use http::uri::PathAndQuery;
use http::{Request, StatusCode, header};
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
    NoHandshake,
    Closed,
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

/// Whether a task answers a `ClientHello` with anything but TLS. An alert is TLS, too: the probe has no server name or certificate.
async fn lacks_tls(probe: &ProtocolProbe, address: SocketAddr) -> Option<bool> {
    let mut stream = transport::connect(address).await.ok()?;
    let mut hello = crate::tcp::proxy_header(probe.proxy_protocol, &stream).ok()?;
    let config = Arc::new(Verifier::insecure().client().ok()?.with_no_client_auth());
    rustls::ClientConnection::new(config, address.ip().into()).ok()?.write_tls(&mut hello).ok()?;
    stream.write_all(&hello).await.ok()?;
    Some(stream.read_u8().await.is_ok_and(|first| matches!(ContentType::from(first), ContentType::Unknown(_))))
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
        return is_mismatch(&probe, address).await;
    }
    if passthrough || !own.tls {
        return Some(false);
    }
    let (transport, stream) = (&route.options.transport, transport::connect(address).await.ok()?);
    Some(transport.handshake(stream, transport.key(own.http2)).await.is_err())
}

/// `None` if the task does not react.
pub async fn is_mismatch(probe: &ProtocolProbe, address: SocketAddr) -> Option<bool> {
    if probe.passthrough {
        return timeout(ATTEMPT_TIMEOUT, lacks_tls(probe, address)).await.ok()?;
    }
    let (own, host) = (&probe.transport, probe.host.replace('*', "probe"));
    let attempt =
        async |config: &protocol::Transport| timeout(ATTEMPT_TIMEOUT, request(config, &host, address)).await.ok()?;
    let outcome = attempt(own).await?;
    match outcome {
        // nginx, Apache and Go answer plain HTTP on a TLS port with 400.
        Outcome::Response(status) if own.tls || status != StatusCode::BAD_REQUEST => return Some(false),
        Outcome::NoHandshake => return Some(true),
        Outcome::Response(_) | Outcome::Closed => {}
    }
    let responds = async |config| matches!(attempt(&config).await, Some(Outcome::Response(_)));
    if !own.tls && responds(protocol::Transport { tls: true, server_name: Some(host.clone()), ..own.clone() }).await {
        return Some(true);
    }
    // The reverse is no fault: a route for HTTP/1 also serves gRPC.
    let http1 = protocol::Transport { http2: false, ..own.clone() };
    Some(own.http2 && outcome == Outcome::Closed && matches!(attempt(&http1).await?, Outcome::Response(_)))
}

async fn request(config: &protocol::Transport, host: &str, address: SocketAddr) -> Option<Outcome> {
    let (transport, stream) = (Transport::new(config).ok()?, transport::connect(address).await.ok()?);
    let Ok(connection) = transport.handshake(stream, transport.key(config.http2)).await else {
        return Some(if config.tls { Outcome::NoHandshake } else { Outcome::Closed });
    };
    let head = Request::options("/").header(header::HOST, host).header(header::USER_AGENT, "stack-proxy");
    let (mut head, body) = head.body(RequestBody::default()).ok()?.into_parts();
    transport::set_target(&mut head, PathAndQuery::from_static(HEALTH_PATH), config.http2, config.tls)?;
    let response = match connection.sender {
        Sender::Http1(mut sender) => sender.send_request(Request::from_parts(head, body)).await,
        Sender::Http2(mut sender) => sender.send_request(Request::from_parts(head, body)).await,
    };
    Some(response.map_or(Outcome::Closed, |response| Outcome::Response(response.status())))
}
