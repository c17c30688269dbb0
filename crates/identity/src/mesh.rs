//! Connections to other hosts: HTTP/2 over mutual TLS. The name in the certificate identifies a host, regardless of its
//! address. Each host gets two connections, one for requests and one for long streams (logs, images), so streams never
//! delay Raft. A host that accepts no connection is reached through a [relay](crate::relay).

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fmt;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use reqwest::dns::{Name, Resolve, Resolving};
use stack_api::{ErrorBody, REQUEST_ID_HEADER, routes};
use stack_model::{NodeId, NodeRole};

use crate::dialer::Dialer;
use crate::empty_chunks::WithoutEmptyChunks;
use crate::relay::{Listening, Relays};
use crate::{Credentials, CredentialsError};

/// The keepalive timeout for the request connection. It is short because elections depend on it.
const CALL_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The keepalive timeout for the stream connection. A host that is writing an image can be busy for seconds, which must
/// not abort the transfer.
const STREAM_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a direct connection is tried before a controller is asked for a relay.
const HEAD_START: Duration = Duration::from_millis(250);
/// It covers a lost SYN, which is sent again after a second.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// No host boots faster than this.
const MIN_BOOT_TIME: Duration = Duration::from_millis(250);

/// Why a call to another host failed.
#[derive(Debug, thiserror::Error)]
pub enum MeshError {
    /// The call timed out. It may or may not have taken effect.
    #[error("{node} at {address} did not respond within {} ms", timeout.as_millis())]
    Timeout { node: NodeId, address: SocketAddr, timeout: Duration },
    /// The connection failed, so the call had no effect.
    #[error("cannot connect to {node} at {address}: {reason}")]
    Connect { node: NodeId, address: SocketAddr, reason: String },
    /// The connection was lost. The call may or may not have taken effect.
    #[error("the connection to {node} at {address} was lost: {reason}")]
    Broken { node: NodeId, address: SocketAddr, reason: String },
    /// The host returned an error.
    #[error("{node} at {address} rejected the request")]
    Refused {
        node: NodeId,
        address: SocketAddr,
        #[source]
        source: Box<ErrorBody>,
    },
    #[error("the response from {node} at {address} is invalid: {reason}")]
    Answer { node: NodeId, address: SocketAddr, reason: String },
}

impl MeshError {
    /// The message with the name of the host instead of its id.
    #[must_use]
    pub fn naming(&self, node: &stack_model::Node) -> String {
        stack_api::error::full_text(self).replace(&node.id.to_string(), &node.name)
    }

    /// Whether the other host responded.
    #[must_use]
    pub const fn is_answer(&self) -> bool {
        match self {
            Self::Refused { .. } | Self::Answer { .. } => true,
            Self::Timeout { .. } | Self::Connect { .. } | Self::Broken { .. } => false,
        }
    }
}

/// Maps server names to addresses. Each call updates it, so address changes take effect.
#[derive(Debug, Default)]
struct Addresses(RwLock<HashMap<String, SocketAddr>>);

#[derive(Clone)]
struct Resolver(Arc<Addresses>);

impl Resolve for Resolver {
    fn resolve(&self, name: Name) -> Resolving {
        let found = self.0.0.read().get(name.as_str()).copied();
        Box::pin(async move {
            match found {
                Some(address) => Ok(Box::new(std::iter::once(address)) as Box<dyn Iterator<Item = SocketAddr> + Send>),
                None => Err("the name does not belong to a cluster host".into()),
            }
        })
    }
}

/// One connection to each host.
#[derive(Clone)]
struct Pool {
    client: reqwest::Client,
    last_responses: Arc<RwLock<HashMap<NodeId, Instant>>>,
}

impl Pool {
    fn new(builder: reqwest::ClientBuilder) -> Result<Self, reqwest::Error> {
        Ok(Self { client: builder.build()?, last_responses: Arc::default() })
    }

    async fn execute(
        &self,
        (node, address): (NodeId, SocketAddr),
        request: reqwest::RequestBuilder,
        timeout: Option<Duration>,
    ) -> Result<reqwest::Response, MeshError> {
        let response = request.send().await.map_err(|error| failure(node, address, timeout, &error))?;
        self.last_responses.write().insert(node, Instant::now());
        Ok(response)
    }
}

/// Which of the two connections to a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Lane {
    Calls,
    Streams,
}

/// The client for calls to other hosts. Cheap to clone.
#[derive(Clone)]
pub struct Mesh {
    calls: Pool,
    streams: Pool,
    stream_timeout: Duration,
    addresses: Arc<Addresses>,
    dialer: Arc<Dialer>,
    relays: Arc<Relays>,
    /// The connections through each controller.
    relayed: Arc<Mutex<HashMap<(SocketAddr, Lane), Pool>>>,
}

impl fmt::Debug for Mesh {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Mesh").finish_non_exhaustive()
    }
}

impl Mesh {
    /// Creates a client that authenticates with these credentials.
    pub fn new(credentials: &Credentials) -> Result<Self, CredentialsError> {
        Self::with_stream_timeout(credentials, STREAM_KEEPALIVE_TIMEOUT)
    }

    /// Its streams fail after the other host has been silent for `stream_timeout`.
    pub fn with_stream_timeout(credentials: &Credentials, stream_timeout: Duration) -> Result<Self, CredentialsError> {
        let (addresses, dialer) = (Arc::new(Addresses::default()), Arc::new(credentials.dialer()?));
        let connections = |silence: Duration| {
            Pool::new(dialer.client(silence).dns_resolver(Arc::new(Resolver(Arc::clone(&addresses)))))
                .map_err(|error| CredentialsError::Tls(rustls::Error::General(innermost(&error))))
        };
        let (calls, streams) = (connections(CALL_KEEPALIVE_TIMEOUT)?, connections(stream_timeout)?);
        let relays = Arc::new(Relays::new(Arc::clone(&dialer)));
        Ok(Self { calls, streams, stream_timeout, addresses, dialer, relays, relayed: Arc::default() })
    }

    /// Whether this node, and no other host, accepts a new connection at the address. No relay is used.
    pub async fn is_reachable(&self, (node, address): (NodeId, SocketAddr)) -> bool {
        let name = routes::node_server_name(node);
        let client = self.dialer.client(CALL_KEEPALIVE_TIMEOUT).connect_timeout(PROBE_TIMEOUT).resolve(&name, address);
        let Ok(client) = client.build() else { return false };
        client.head(format!("https://{name}:{}/", address.port())).send().await.is_ok()
    }

    /// Whether the node responds now through the relay of this controller.
    pub async fn responds_through(&self, controller: SocketAddr, target: (NodeId, SocketAddr)) -> bool {
        let Ok(pool) = self.relayed_pool(controller, Lane::Calls, target) else { return false };
        let request = self.request(&pool, target, http::Method::HEAD, "/", "".into());
        pool.execute(target, request, None).await.is_ok()
    }

    /// Sends a request. The response may have any status, and should be read promptly.
    pub async fn send(
        &self,
        target: (NodeId, SocketAddr),
        method: http::Method,
        path_and_query: &str,
        headers: http::HeaderMap,
        body: reqwest::Body,
        timeout: Duration,
    ) -> Result<reqwest::Response, MeshError> {
        let (started, (node, address)) = (Instant::now(), target);
        let connected = tokio::time::timeout(timeout, self.connect(Lane::Calls, target)).await;
        let pool = connected.map_err(|_| MeshError::Timeout { node, address, timeout })??;
        let request = self.request(&pool, target, method, path_and_query, body).headers(headers);
        pool.execute(target, request.timeout(timeout.saturating_sub(started.elapsed())), Some(timeout)).await
    }

    /// [`Self::send`] in one round trip and without a relay, for a caller that repeats its requests.
    pub async fn send_at_once(
        &self,
        target: (NodeId, SocketAddr),
        method: http::Method,
        path_and_query: &str,
        headers: http::HeaderMap,
        body: reqwest::Body,
        timeout: Duration,
    ) -> Result<reqwest::Response, MeshError> {
        let request = self.request(&self.calls, target, method, path_and_query, body).headers(headers);
        self.calls.execute(target, request.timeout(timeout), Some(timeout)).await
    }

    /// Sends a request whose body or response is an unbounded stream that may stall.
    pub async fn stream(
        &self,
        target: (NodeId, SocketAddr),
        method: http::Method,
        path_and_query: &str,
        headers: http::HeaderMap,
        body: reqwest::Body,
    ) -> Result<reqwest::Response, MeshError> {
        let pool = self.connect(Lane::Streams, target).await?;
        let request = self.request(&pool, target, method, path_and_query, body).headers(headers);
        pool.execute(target, request, None).await
    }

    /// The pool that reaches a host: directly, or else through a controller.
    async fn connect(&self, lane: Lane, target: (NodeId, SocketAddr)) -> Result<Pool, MeshError> {
        let (node, address) = target;
        if let Some(controller) = self.relays.last_used(node) {
            match self.connect_through(controller, lane, target).await {
                Ok(pool) => return Ok(pool),
                Err(_) => self.relays.forget(node),
            }
        }
        let pool = if lane == Lane::Calls { &self.calls } else { &self.streams };
        let direct = async {
            match self.greet(pool, target).await {
                Ok(()) | Err(MeshError::Broken { .. }) => Ok(pool.clone()),
                Err(error) => Err(error),
            }
        };
        let own = self.dialer.identity();
        if node == own.node || own.controllers.contains(&address) {
            return direct.await;
        }
        let (mut direct, mut lookup) = (pin!(direct), pin!(self.relays.look_up(node)));
        let found = tokio::select! {
            connected = &mut direct => Err(connected),
            found = async { tokio::time::sleep(HEAD_START).await; (&mut lookup).await } => Ok(found),
        };
        let (found, error) = match found {
            Err(Ok(pool)) => return Ok(pool),
            Err(Err(error)) => (lookup.await, error),
            Ok(Some((controller, Listening::Here))) => return self.use_relay(controller, lane, target).await,
            Ok(found) => match direct.await {
                Ok(pool) => return Ok(pool),
                Err(error) => (found, error),
            },
        };
        match found {
            Some((controller, Listening::Here)) => self.use_relay(controller, lane, target).await,
            // A firewall may admit controllers and no other hosts.
            Some((controller, Listening::AtItsAddress)) if own.role == NodeRole::Worker => {
                self.use_relay(controller, lane, target).await.map_err(|_| error)
            }
            Some((_, Listening::Elsewhere)) => {
                let reason = "it is behind NAT, and has no connection to a controller".to_owned();
                Err(MeshError::Connect { node, address, reason })
            }
            Some((_, Listening::AtItsAddress)) | None => Err(error),
        }
    }

    async fn use_relay(
        &self,
        controller: SocketAddr,
        lane: Lane,
        target: (NodeId, SocketAddr),
    ) -> Result<Pool, MeshError> {
        let pool = self.connect_through(controller, lane, target).await?;
        self.relays.remember(target.0, controller);
        Ok(pool)
    }

    fn relayed_pool(
        &self,
        controller: SocketAddr,
        lane: Lane,
        target: (NodeId, SocketAddr),
    ) -> Result<Pool, MeshError> {
        Ok(match self.relayed.lock().entry((controller, lane)) {
            Entry::Occupied(known) => known.get().clone(),
            Entry::Vacant(new) => {
                // Calls share the host's connection to the controller with streams, and may wait behind them.
                let pool = self.relays.proxied(controller, self.stream_timeout).and_then(Pool::new);
                new.insert(pool.map_err(|error| failure(target.0, target.1, None, &error))?).clone()
            }
        })
    }

    async fn connect_through(
        &self,
        controller: SocketAddr,
        lane: Lane,
        target: (NodeId, SocketAddr),
    ) -> Result<Pool, MeshError> {
        let pool = self.relayed_pool(controller, lane, target)?;
        if let Err(error) = self.greet(&pool, target).await {
            // The second attempt shows whether it was the connection that broke, or the relay.
            let MeshError::Broken { .. } = error else { return Err(error) };
            self.greet(&pool, target).await?;
        }
        Ok(pool)
    }

    /// A host that lost power has closed no connection, and resets it at its next use. Few requests can be repeated, so one without
    /// an effect goes first.
    async fn greet(&self, pool: &Pool, target: (NodeId, SocketAddr)) -> Result<(), MeshError> {
        if pool.last_responses.read().get(&target.0).is_some_and(|at| at.elapsed() < MIN_BOOT_TIME) {
            return Ok(());
        }
        pool.execute(target, self.request(pool, target, http::Method::HEAD, "/", "".into()), None).await.map(drop)
    }

    fn request(
        &self,
        pool: &Pool,
        (node, address): (NodeId, SocketAddr),
        method: http::Method,
        path_and_query: &str,
        body: reqwest::Body,
    ) -> reqwest::RequestBuilder {
        let (name, address) = (routes::node_server_name(node), self.dialer.dial(address));
        let known = self.addresses.0.read().get(&name).copied();
        if known != Some(address) {
            self.addresses.0.write().insert(name.clone(), address);
        }
        // reqwest can retry only a body that it knows to be in memory.
        let body = if body.as_bytes().is_some() { body } else { reqwest::Body::wrap(WithoutEmptyChunks(body)) };
        pool.client.request(method, format!("https://{name}:{}{path_and_query}", address.port())).body(body)
    }

    /// Posts bytes and returns the body of a successful response.
    pub async fn post(
        &self,
        target: (NodeId, SocketAddr),
        path: &str,
        headers: http::HeaderMap,
        body: reqwest::Body,
        timeout: Duration,
    ) -> Result<Bytes, MeshError> {
        let (node, address) = target;
        let response = self.send(target, http::Method::POST, path, headers, body, timeout).await?;
        let status = response.status();
        let bytes = response.bytes().await.map_err(|error| failure(node, address, Some(timeout), &error))?;
        if status.is_success() {
            return Ok(bytes);
        }
        Err(match serde_json::from_slice::<ErrorBody>(&bytes) {
            Ok(body) => MeshError::Refused { node, address, source: Box::new(body) },
            Err(_) => MeshError::Answer { node, address, reason: format!("status {status} without an error body") },
        })
    }
}

/// Headers that propagate a request id.
#[must_use]
pub fn with_request_id(id: &str) -> http::HeaderMap {
    let mut headers = http::HeaderMap::new();
    if let Ok(value) = http::HeaderValue::from_str(id) {
        headers.insert(REQUEST_ID_HEADER, value);
    }
    headers
}

fn innermost(error: &reqwest::Error) -> String {
    let mut innermost: &dyn std::error::Error = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    stack_api::error::full_text(innermost)
}

fn failure(node: NodeId, address: SocketAddr, timeout: Option<Duration>, error: &reqwest::Error) -> MeshError {
    if error.is_connect() {
        MeshError::Connect { node, address, reason: innermost(error) }
    } else if let (true, Some(timeout)) = (error.is_timeout(), timeout) {
        MeshError::Timeout { node, address, timeout }
    } else {
        MeshError::Broken { node, address, reason: innermost(error) }
    }
}
