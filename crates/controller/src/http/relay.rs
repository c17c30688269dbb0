//! The controller's side of [`stack_identity::relay`]. It needs neither the leadership nor a quorum.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{Query, Request, State};
use axum::http::{Method, StatusCode};
use axum::{Extension, Json, Router};
use futures::channel::mpsc;
use futures::{SinkExt as _, StreamExt as _, TryStreamExt as _};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use stack_api::ErrorCode;
use stack_identity::Peer;
use stack_identity::relay::{AddressQuery, CHUNK, DETECT_NAT, LISTEN, LOOKUP, Listening, NodeQuery, write_all};
use stack_model::NodeId;
use stack_routing::{any, get, post};
use stack_store::Store;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::Notify;
use tokio_util::io::ReaderStream;
use tokio_util::sync::CancellationToken;

use super::connection::Connection;
use crate::service::Failure;

const CONNECT: &str = "/internal/relay/connect";
/// How long a caller waits for a host to open a stream, as after a burst of connections or a restart of its daemon.
const STREAM_TIMEOUT: Duration = Duration::from_millis(1500);
const DIAL_TIMEOUT: Duration = Duration::from_millis(1500);
const MAX_IDLE_STREAMS: usize = 16;

/// A stream that waits for a connection.
struct Idle {
    to_host: mpsc::Sender<io::Result<Bytes>>,
    from_host: Body,
}

/// The newest connection of a host.
struct Listener {
    address: SocketAddr,
    idle: Vec<Idle>,
    /// Ends what the connection carries. After a change of the host's address nothing else would, until a timeout.
    superseded: CancellationToken,
}

#[derive(Clone)]
struct Relay {
    store: Store,
    listeners: Arc<Mutex<HashMap<NodeId, Listener>>>,
    opened: Arc<Notify>,
}

pub(super) fn router(store: Store) -> Router {
    Router::new()
        .route(LOOKUP, get(look_up))
        .route(LISTEN, post(listen))
        .route(CONNECT, any(connect))
        .route(DETECT_NAT, get(detect_nat))
        .with_state(Relay { store, listeners: Arc::default(), opened: Arc::default() })
}

/// The target of a `CONNECT` has no path, by which it could be routed and guarded.
pub(super) fn give_path<B>(mut request: Request<B>) -> Request<B> {
    if request.method() == Method::CONNECT
        && let Some((node, _)) = request.uri().host().and_then(|host| host.split_once('.'))
        && let Ok(node) = node.parse::<NodeId>()
        && let Ok(uri) = format!("{CONNECT}?node={node}").parse()
    {
        *request.uri_mut() = uri;
    }
    request
}

impl Relay {
    /// The node's address, unless it is behind NAT.
    fn address(&self, node: NodeId) -> Result<Option<SocketAddr>, Failure> {
        let state = self.store.state();
        let unknown = || Failure::new(ErrorCode::NotFound, format!("node {node} is not a member"));
        let node = state.nodes.get(&node).ok_or_else(unknown)?;
        Ok((!node.description.behind_nat).then_some(node.address))
    }

    /// Calls `use_it` once the node has an idle stream.
    async fn with_idle<T>(
        &self,
        node: NodeId,
        timeout: Duration,
        use_it: impl Fn(&mut Listener) -> Option<T>,
    ) -> Option<T> {
        let deadline = tokio::time::Instant::now() + timeout;
        loop {
            let opened = self.opened.notified();
            let used = self.listeners.lock().get_mut(&node).and_then(|listener| {
                listener.idle.retain(|idle| !idle.to_host.is_closed());
                if listener.idle.is_empty() { None } else { use_it(listener) }
            });
            if used.is_some() || tokio::time::Instant::now() >= deadline {
                return used;
            }
            let _ = tokio::time::timeout_at(deadline, opened).await;
        }
    }
}

const fn timeout_for(address: Option<SocketAddr>) -> Duration {
    if address.is_some() { Duration::ZERO } else { STREAM_TIMEOUT }
}

fn caller(peer: &Peer) -> Result<NodeId, Failure> {
    peer.node().map(|(node, _)| node).ok_or_else(|| Failure::new(ErrorCode::Forbidden, "only nodes use the relay"))
}

async fn look_up(
    State(relay): State<Relay>,
    Query(NodeQuery { node }): Query<NodeQuery>,
) -> Result<Json<Listening>, Failure> {
    let address = relay.address(node)?;
    let here = relay.with_idle(node, timeout_for(address), |_| Some(Listening::Here)).await;
    Ok(Json(here.unwrap_or(address.map_or(Listening::Elsewhere, |_| Listening::AtItsAddress))))
}

async fn listen(
    State(relay): State<Relay>,
    Extension(peer): Extension<Peer>,
    Extension(Connection { address, .. }): Extension<Connection>,
    from_host: Body,
) -> Result<Body, Failure> {
    let new = || Listener { address, idle: Vec::new(), superseded: CancellationToken::new() };
    let mut listeners = relay.listeners.lock();
    let listener = listeners.entry(caller(&peer)?).or_insert_with(new);
    if listener.address != address {
        std::mem::replace(listener, new()).superseded.cancel();
    }
    listener.idle.retain(|idle| !idle.to_host.is_closed());
    if listener.idle.len() >= MAX_IDLE_STREAMS {
        return Err(Failure::new(ErrorCode::Conflict, "this node has enough idle streams"));
    }
    let (to_host, body) = mpsc::channel(1);
    listener.idle.push(Idle { to_host, from_host });
    relay.opened.notify_waiters();
    Ok(Body::from_stream(body))
}

async fn connect(
    State(relay): State<Relay>,
    Query(NodeQuery { node }): Query<NodeQuery>,
    request: Request,
) -> Result<StatusCode, Failure> {
    let address = relay.address(node)?;
    let caller = async { hyper::upgrade::on(request).await.map(TokioIo::new).map_err(io::Error::other) };
    let take = |listener: &mut Listener| Some((listener.idle.pop()?, listener.superseded.clone()));
    if let Some((idle, superseded)) = relay.with_idle(node, timeout_for(address), take).await {
        stack_spawn::spawn(superseded.run_until_cancelled_owned(async { splice(caller.await?, idle).await }));
        return Ok(StatusCode::OK);
    }
    let unreachable = || Failure::new(ErrorCode::Upstream, format!("this controller cannot reach node {node}"));
    let dialled = tokio::time::timeout(DIAL_TIMEOUT, TcpStream::connect(address.ok_or_else(unreachable)?)).await;
    let mut host = dialled.ok().and_then(Result::ok).ok_or_else(unreachable)?;
    stack_spawn::spawn(async move {
        host.set_nodelay(true)?;
        let (mut caller, mut host) = (tokio::io::split(caller.await?), host.split());
        tokio::select! {
            ended = tokio::io::copy(&mut caller.0, &mut host.1) => ended,
            ended = tokio::io::copy(&mut host.0, &mut caller.1) => ended,
        }
    });
    Ok(StatusCode::OK)
}

/// It ends with either direction, because HTTP/2 has no use for a half-closed connection.
async fn splice(caller: impl AsyncRead + AsyncWrite, Idle { mut to_host, from_host }: Idle) -> io::Result<()> {
    let (reader, writer) = tokio::io::split(caller);
    let mut requests = ReaderStream::with_capacity(reader, CHUNK).map(Ok);
    tokio::select! {
        ended = to_host.send_all(&mut requests) => ended.map_err(io::Error::other),
        ended = write_all(from_host.into_data_stream().map_err(io::Error::other), writer) => ended,
    }
}

/// A firewall in front of the address from which a host connects is a fault, which `stack doctor` names, and no NAT.
async fn detect_nat(
    State(relay): State<Relay>,
    Extension(peer): Extension<Peer>,
    Extension(connection): Extension<Connection>,
    Query(AddressQuery { address }): Query<AddressQuery>,
) -> Result<Json<bool>, Failure> {
    let is_translated = connection.address.ip().to_canonical() != address.ip();
    Ok(Json(is_translated && !relay.store.mesh().is_reachable((caller(&peer)?, address)).await))
}
