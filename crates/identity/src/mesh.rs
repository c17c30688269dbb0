//! Connections to other hosts: HTTP/2 over mutual TLS. The name in the certificate identifies a host, regardless of its
//! address. Each host gets two connections, one for requests and one for long streams (logs, images), so streams never
//! delay Raft.

use std::collections::HashMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::RwLock;
use reqwest::dns::{Name, Resolve, Resolving};
use stack_api::client::{CONNECTION_WINDOW, STREAM_WINDOW};
use stack_api::{ErrorBody, REQUEST_ID_HEADER, routes};
use stack_model::NodeId;

use crate::empty_chunks::WithoutEmptyChunks;
use crate::{Credentials, CredentialsError};

/// The keepalive timeout for the request connection. It is short because elections depend on it.
const CALL_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The keepalive timeout for the stream connection. A host that is writing an image can be busy for seconds, which must
/// not abort the transfer.
const STREAM_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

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

/// The client for calls to other hosts. Cheap to clone.
#[derive(Clone)]
pub struct Mesh {
    calls: Pool,
    streams: Pool,
    addresses: Arc<Addresses>,
}

impl fmt::Debug for Mesh {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Mesh").finish_non_exhaustive()
    }
}

impl Mesh {
    /// Creates a client that authenticates with these credentials.
    pub fn new(credentials: &Credentials) -> Result<Self, CredentialsError> {
        let addresses = Arc::new(Addresses::default());
        let connections = |silence: Duration| -> Result<Pool, CredentialsError> {
            reqwest::Client::builder()
                .tls_backend_preconfigured(credentials.client_config()?)
                .no_proxy()
                .redirect(reqwest::redirect::Policy::none())
                .http2_prior_knowledge()
                .http2_initial_stream_window_size(STREAM_WINDOW)
                .http2_initial_connection_window_size(CONNECTION_WINDOW)
                .http2_keep_alive_interval(Duration::from_secs(1))
                .http2_keep_alive_timeout(silence)
                .http2_keep_alive_while_idle(true)
                .tcp_nodelay(true)
                .tcp_user_timeout(2 * silence)
                .connect_timeout(Duration::from_millis(1500))
                .dns_resolver(Arc::new(Resolver(Arc::clone(&addresses))))
                .build()
                .map(|client| Pool { client, last_responses: Arc::default() })
                .map_err(|error| CredentialsError::Tls(rustls::Error::General(innermost(&error))))
        };
        let (calls, streams) = (connections(CALL_KEEPALIVE_TIMEOUT)?, connections(STREAM_KEEPALIVE_TIMEOUT)?);
        Ok(Self { calls, streams, addresses })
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
        let verified = tokio::time::timeout(timeout, self.drop_stale_connection(&self.calls, target)).await;
        verified.map_err(|_| MeshError::Timeout { node, address, timeout })??;
        let request = self.request(&self.calls, target, method, path_and_query, body).headers(headers);
        self.calls.execute(target, request.timeout(timeout.saturating_sub(started.elapsed())), Some(timeout)).await
    }

    /// [`Self::send`] in one round trip, for a caller that repeats its requests.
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
        self.drop_stale_connection(&self.streams, target).await?;
        let request = self.request(&self.streams, target, method, path_and_query, body).headers(headers);
        self.streams.execute(target, request, None).await
    }

    /// A host that lost power has closed no connection, and resets it at its next use. Few requests can be repeated, so one without
    /// an effect goes first.
    async fn drop_stale_connection(&self, pool: &Pool, target: (NodeId, SocketAddr)) -> Result<(), MeshError> {
        if pool.last_responses.read().get(&target.0).is_some_and(|at| at.elapsed() < MIN_BOOT_TIME) {
            return Ok(());
        }
        match pool.execute(target, self.request(pool, target, http::Method::HEAD, "/", "".into()), None).await {
            Ok(_) | Err(MeshError::Broken { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }

    fn request(
        &self,
        pool: &Pool,
        (node, address): (NodeId, SocketAddr),
        method: http::Method,
        path_and_query: &str,
        body: reqwest::Body,
    ) -> reqwest::RequestBuilder {
        let name = routes::node_server_name(node);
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
