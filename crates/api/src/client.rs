//! The typed client: for the local socket, several controllers, or one host, over mutual TLS.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::stream::FuturesUnordered;
use futures::{Stream, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde::Serialize;
use serde::de::DeserializeOwned;
use stack_model::TaskId;

use crate::bodies::{LogQuery, PullRequest};
use crate::error::{ErrorBody, ErrorCode};
use crate::routes::{self, Route};
use crate::stale_read::{self, OLD_STATE_HEADER, StaleRead};
use crate::task_log::{LOG_RECORDS, TaskLog};
use crate::tasks::FRAMES;
use crate::tasks::frames::{Frame, FrameReader, MAX_PAYLOAD};
use crate::token::AccessToken;
use crate::views::{ImageView, PullLine};
use crate::{CONTROLLERS_HEADER, JSON_LINES, RENEW_HEADER, REQUEST_ID_HEADER, TIMEOUT_HEADER, pinned};

/// The client's TLS credentials and trusted CA, as PEM.
#[derive(Clone)]
pub struct Identity {
    /// The cluster's CA certificate.
    pub ca_certificate: String,
    /// The client certificate.
    pub certificate: String,
    /// Its private key.
    pub key: String,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Identity(..)")
    }
}

/// What a client connects to.
#[derive(Debug, Clone)]
pub enum Endpoint {
    /// A `stackd` on this machine.
    Socket(PathBuf),
    /// Controllers. The client sticks to the first one that responds.
    Controllers(Vec<SocketAddr>),
    /// One specific host, regardless of its Raft role.
    Node(stack_model::NodeId, SocketAddr),
}

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The server returned an error.
    #[error(transparent)]
    Refused(#[from] ErrorBody),
    /// The server did not respond.
    #[error("cannot reach {target}")]
    Unreachable {
        /// The address or path that was used.
        target: String,
        #[source]
        source: Box<reqwest::Error>,
    },
    /// The socket does not exist or cannot be opened.
    #[error("cannot reach the daemon at {}: {source}", path.display())]
    Socket { path: PathBuf, source: std::io::Error },
    /// The response violates the API contract.
    #[error("unexpected response from {target}: {reason}")]
    Unexpected { target: String, reason: String },
    /// The caller's certificate or key cannot be used.
    #[error("the client certificate cannot be used: {reason}")]
    Identity { reason: String },
}

impl ClientError {
    /// The server's error body, if it returned one.
    #[must_use]
    pub const fn refused(&self) -> Option<&ErrorBody> {
        match self {
            Self::Refused(body) => Some(body),
            _ => None,
        }
    }

    /// Whether a retry may succeed, because the server was unreachable or there was no leader.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::Socket { .. } => true,
            Self::Refused(body) => {
                matches!(body.code, ErrorCode::Unavailable | ErrorCode::NotLeader | ErrorCode::NotController)
            }
            Self::Unexpected { .. } | Self::Identity { .. } => false,
        }
    }
}

/// A callback for stale reads.
type OnStale = Arc<dyn Fn(&StaleRead) + Send + Sync>;

struct Target {
    /// The target's name, for error messages.
    name: String,
    /// `None` for a local socket.
    address: Option<SocketAddr>,
    /// Scheme, host and port.
    base: String,
    http: reqwest::Client,
    socket: Option<PathBuf>,
}

/// A client. Cheap to clone; connections are kept and shared.
#[derive(Clone)]
pub struct Client {
    targets: Arc<Vec<Target>>,
    /// The index of the target that responded last; shared by all clones.
    preferred: Arc<AtomicUsize>,
    request_id: Option<Arc<str>>,
    /// The controller addresses from the latest response; shared by all clones.
    present: Arc<Mutex<Option<Vec<SocketAddr>>>>,
    /// A controller has asked for the renewal of the certificate; shared by all clones.
    is_renewal_due: Arc<AtomicBool>,
    /// If set, stale reads are allowed and reported to this callback.
    on_stale: Option<OnStale>,
}

/// The HTTP/2 flow-control window of one stream, in bytes.
pub const STREAM_WINDOW: u32 = 1024 * 1024;
/// The flow-control window of a connection: the maximum of HTTP/2, so that an unread stream does not block the others.
pub const CONNECTION_WINDOW: u32 = (1 << 31) - 1;

#[derive(Clone, Copy)]
enum Purpose {
    Calls,
    Session,
}

/// No target has responded yet.
const UNKNOWN: usize = usize::MAX;
/// A controller that does not accept a connection within this time is skipped while others remain.
const CONNECT_PROBE_TIMEOUT: Duration = Duration::from_millis(400);

/// A TLS configuration that presents `identity` and trusts only its CA.
///
/// # Errors
/// Fails if a certificate or key is invalid, or the key does not match.
pub fn tls_config(identity: &Identity) -> Result<rustls::ClientConfig, ClientError> {
    let reject = |reason: String| ClientError::Identity { reason };
    let mut roots = rustls::RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(identity.ca_certificate.as_bytes()) {
        let certificate = certificate.map_err(|error| reject(format!("invalid CA certificate: {error}")))?;
        roots.add(certificate).map_err(|error| reject(format!("invalid CA certificate: {error}")))?;
    }
    let chain = CertificateDer::pem_slice_iter(identity.certificate.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|error| reject(format!("invalid certificate: {error}")))?;
    let key = PrivateKeyDer::from_pem_slice(identity.key.as_bytes())
        .map_err(|error| reject(format!("invalid private key: {error}")))?;
    let provider = stack_tls::provider();
    let mut config = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| reject(error.to_string()))?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)
        .map_err(|error| reject(error.to_string()))?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(config)
}

/// An HTTP client for a local Unix socket.
///
/// # Errors
/// Fails if the TLS library rejects its default settings.
pub fn local_client(socket: &Path) -> Result<reqwest::Client, ClientError> {
    // A socket needs no TLS, but a backend must be configured because there is no process-wide default.
    let roots = rustls::RootCertStore::empty();
    let provider = stack_tls::provider();
    let tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| ClientError::Identity { reason: error.to_string() })?
        .with_root_certificates(roots)
        .with_no_client_auth();
    reqwest::Client::builder()
        .no_proxy()
        .connect_timeout(Duration::from_secs(3))
        .tls_backend_preconfigured(tls)
        .unix_socket(socket.to_owned())
        .build()
        .map_err(|error| ClientError::Identity { reason: error.to_string() })
}

impl Client {
    /// Creates a client for an endpoint. `identity` is required except for the local socket.
    ///
    /// # Errors
    /// Fails if the identity is missing or invalid.
    pub fn new(endpoint: Endpoint, identity: Option<&Identity>) -> Result<Self, ClientError> {
        let missing = || ClientError::Identity { reason: "none was provided".to_owned() };
        let tls = || tls_config(identity.ok_or_else(missing)?);
        Self::with_tls(endpoint, &tls, &http::HeaderMap::new(), Purpose::Calls)
    }

    /// Creates the client of a node's session with one controller. It sends no HTTP/2 pings, which would outnumber the heartbeats of a
    /// large cluster, so its owner must replace it when heartbeats keep failing.
    ///
    /// # Errors
    /// Fails if the identity is invalid.
    pub fn for_session(controller: SocketAddr, identity: &Identity) -> Result<Self, ClientError> {
        Self::with_tls(
            Endpoint::Controllers(vec![controller]),
            &|| tls_config(identity),
            &http::HeaderMap::new(),
            Purpose::Session,
        )
    }

    /// Creates a client for the controllers in an access token.
    ///
    /// # Errors
    /// Fails if the TLS library rejects its settings.
    pub fn with_token(token: &AccessToken) -> Result<Self, ClientError> {
        let reject = |error: &dyn std::fmt::Display| ClientError::Identity { reason: error.to_string() };
        let mut bearer =
            http::HeaderValue::from_str(&format!("Bearer {}", token.reveal())).map_err(|error| reject(&error))?;
        bearer.set_sensitive(true);
        let tls = || {
            let mut config = pinned::builder(token.ca().clone()).map_err(|error| reject(&error))?.with_no_client_auth();
            config.alpn_protocols = vec![b"h2".to_vec()];
            Ok(config)
        };
        let headers = http::HeaderMap::from_iter([(http::header::AUTHORIZATION, bearer)]);
        Self::with_tls(Endpoint::Controllers(token.controllers().to_vec()), &tls, &headers, Purpose::Calls)
    }

    fn with_tls(
        endpoint: Endpoint,
        tls: &dyn Fn() -> Result<rustls::ClientConfig, ClientError>,
        headers: &http::HeaderMap,
        purpose: Purpose,
    ) -> Result<Self, ClientError> {
        let builder = || reqwest::Client::builder().no_proxy().connect_timeout(Duration::from_secs(3));
        let broken = |error: reqwest::Error| ClientError::Identity { reason: error.to_string() };
        let remote = |name: &str, address: SocketAddr| -> Result<Target, ClientError> {
            let http = builder()
                .tls_backend_preconfigured(tls()?)
                .default_headers(headers.clone())
                .resolve(name, address)
                .tcp_keepalive(Duration::from_secs(5))
                .http2_initial_stream_window_size(STREAM_WINDOW)
                .http2_initial_connection_window_size(CONNECTION_WINDOW);
            let http = match purpose {
                Purpose::Calls => http
                    .http2_keep_alive_interval(Duration::from_secs(2))
                    .http2_keep_alive_timeout(Duration::from_secs(4)),
                // Otherwise each loop of a session makes a handshake of its own, until one of them has found HTTP/2.
                Purpose::Session => http.http2_prior_knowledge(),
            };
            let http = http.build().map_err(broken)?;
            let base = format!("https://{name}:{}", address.port());
            Ok(Target { name: address.to_string(), address: Some(address), base, http, socket: None })
        };
        let targets = match endpoint {
            Endpoint::Socket(path) => {
                let http = local_client(&path)?;
                vec![Target {
                    name: path.display().to_string(),
                    address: None,
                    base: "http://localhost".to_owned(),
                    http,
                    socket: Some(path),
                }]
            }
            Endpoint::Controllers(addresses) => addresses
                .into_iter()
                .map(|address| remote(routes::CONTROLLER_SERVER_NAME, address))
                .collect::<Result<_, _>>()?,
            Endpoint::Node(node, address) => vec![remote(&routes::node_server_name(node), address)?],
        };
        Ok(Self {
            targets: Arc::new(targets),
            preferred: Arc::new(AtomicUsize::new(UNKNOWN)),
            request_id: None,
            present: Arc::default(),
            is_renewal_due: Arc::default(),
            on_stale: None,
        })
    }

    /// A clone whose calls carry this request id.
    #[must_use]
    pub fn with_request_id(&self, id: &str) -> Self {
        Self { request_id: Some(Arc::from(id)), ..self.clone() }
    }

    /// A clone that accepts stale reads when there is no quorum. `on_stale` is called for each stale response.
    #[must_use]
    pub fn with_stale_reads(&self, on_stale: impl Fn(&StaleRead) + Send + Sync + 'static) -> Self {
        Self { on_stale: Some(Arc::new(on_stale)), ..self.clone() }
    }

    #[deprecated = "renamed to `with_stale_reads`"]
    #[must_use]
    pub fn with_old_reads(&self, on_stale: impl Fn(&StaleRead) + Send + Sync + 'static) -> Self {
        self.with_stale_reads(on_stale)
    }

    #[deprecated = "renamed to `current_controllers`"]
    #[must_use]
    pub fn present_controllers(&self) -> Option<Vec<SocketAddr>> {
        self.current_controllers()
    }

    /// The current controller addresses, as reported by a controller that was reached directly at its listen address.
    /// Addresses reported through NAT are ignored because they may be unusable.
    #[must_use]
    pub fn current_controllers(&self) -> Option<Vec<SocketAddr>> {
        let index = self.preferred.load(Ordering::Relaxed);
        let reached = self.targets.get(index)?.address?;
        let present = self.present.lock().clone()?;
        present.contains(&reached).then_some(present)
    }

    /// Whether a controller has asked for the renewal of the certificate, with [`routes::RENEW_OPERATOR`].
    #[must_use]
    pub fn is_renewal_due(&self) -> bool {
        self.is_renewal_due.load(Ordering::Relaxed)
    }

    /// Calls a route and parses the JSON response. `values` fill in the path parameters.
    ///
    /// # Errors
    /// See [`ClientError`]. With several controllers, returns the last failure.
    pub async fn call<Q, B, A>(
        &self,
        route: Route,
        values: &[&str],
        query: Option<&Q>,
        body: Option<&B>,
        timeout: Duration,
    ) -> Result<A, ClientError>
    where
        Q: Serialize + Sync + ?Sized,
        B: Serialize + Sync + ?Sized,
        A: DeserializeOwned,
    {
        let body = body
            .map(serde_json::to_vec)
            .transpose()
            .map_err(|error| self.unexpected(format!("cannot serialize the request: {error}")))?
            .map(Bytes::from);
        let response = self
            .send(route, values, query, Some(timeout), |request| match &body {
                Some(body) => request
                    .header(http::header::CONTENT_TYPE, "application/json")
                    .body(reqwest::Body::from(body.clone())),
                None => request,
            })
            .await?;
        let target = response.url().to_string();
        let bytes = response
            .bytes()
            .await
            .map_err(|source| ClientError::Unreachable { target: target.clone(), source: Box::new(source) })?;
        serde_json::from_slice(&bytes)
            .map_err(|error| ClientError::Unexpected { target, reason: format!("{error} in the response body") })
    }

    /// Sends another client's request, whose query and JSON body are already encoded, and returns the successful response.
    ///
    /// # Errors
    /// As for [`Self::call`].
    pub async fn relay(
        &self,
        route: Route,
        values: &[&str],
        query: &[(String, String)],
        body: Bytes,
    ) -> Result<reqwest::Response, ClientError> {
        self.send(route, values, Some(query), None, |request| {
            if body.is_empty() {
                return request;
            }
            request.header(http::header::CONTENT_TYPE, "application/json").body(body.clone())
        })
        .await
    }

    /// Calls a route without a query or body.
    pub async fn invoke<A: DeserializeOwned>(
        &self,
        route: Route,
        values: &[&str],
        timeout: Duration,
    ) -> Result<A, ClientError> {
        self.call(route, values, None::<&()>, None::<&()>, timeout).await
    }

    /// Sends a streaming body, such as an image archive, and parses the JSON response. Only the first target is tried,
    /// because a stream cannot be replayed.
    pub async fn upload<Q, A>(
        &self,
        route: Route,
        values: &[&str],
        query: Option<&Q>,
        body: reqwest::Body,
    ) -> Result<A, ClientError>
    where
        Q: Serialize + Sync + ?Sized,
        A: DeserializeOwned,
    {
        let Some(target) = self.order().await.first().and_then(|&index| self.targets.get(index)) else {
            return Err(self.unexpected("no endpoint is configured".to_owned()));
        };
        let request = self.request(target, route, values, query).body(body);
        let response = check(target, request.send().await).await?;
        let bytes = response.bytes().await.map_err(|source| target.unreachable(source))?;
        serde_json::from_slice(&bytes).map_err(|error| ClientError::Unexpected {
            target: target.name.clone(),
            reason: format!("{error} in the response body"),
        })
    }

    /// Sends a request to a controller's registry API (`/v2/`) and returns the response, whatever its status. All
    /// requests of one client go to the same controller, because an upload must continue where it started.
    ///
    /// # Errors
    /// Fails if the controller is unreachable.
    pub async fn registry(
        &self,
        method: http::Method,
        path: &str,
        headers: http::HeaderMap,
        body: reqwest::Body,
    ) -> Result<reqwest::Response, ClientError> {
        let index = self.order().await.first().copied();
        let Some((index, target)) = index.and_then(|index| Some((index, self.targets.get(index)?))) else {
            return Err(self.unexpected("no endpoint is configured".to_owned()));
        };
        let request = target.http.request(method, format!("{}{path}", target.base)).headers(headers).body(body);
        let response = request.send().await.map_err(|source| target.unreachable(source))?;
        self.preferred.store(index, Ordering::Relaxed);
        Ok(response)
    }

    /// Opens a bidirectional frame stream. `begin` is the payload of the first frame.
    pub async fn converse<B: Serialize + Sync>(
        &self,
        route: Route,
        values: &[&str],
        begin: &B,
    ) -> Result<Conversation, ClientError> {
        let begin = serde_json::to_vec(begin)
            .map_err(|error| self.unexpected(format!("cannot serialize the request: {error}")))?;
        if begin.len() > MAX_PAYLOAD {
            let message =
                format!("the command and its environment are {} bytes; the limit is {MAX_PAYLOAD}", begin.len());
            return Err(ErrorBody::new(ErrorCode::TooLarge, message).into());
        }
        let begin = Frame::Begin(begin.into()).encode();
        let mut last = None;
        for index in self.order().await {
            let Some(target) = self.targets.get(index) else { continue };
            let (sender, frames) = tokio::sync::mpsc::channel(QUEUED_FRAMES);
            let following = futures::stream::unfold(frames, |mut frames: Frames| async move {
                frames.recv().await.map(|frame| (Ok(frame.encode()), frames))
            });
            let first = futures::stream::iter([Ok::<_, std::io::Error>(begin.clone())]);
            let request = self.request(target, route, values, None::<&()>).header(http::header::CONTENT_TYPE, FRAMES);
            let request = request.body(reqwest::Body::wrap_stream(first.chain(following)));
            match check(target, request.send().await).await {
                Ok(response) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    self.learn(&response);
                    return Ok(Conversation { sender, reader: FrameReader::new(response.bytes_stream().boxed()) });
                }
                Err(error) if was_not_sent(&error) => last = Some(error),
                Err(error) => return Err(error),
            }
        }
        Err(last.unwrap_or_else(|| self.unexpected("no endpoint is configured".to_owned())))
    }

    /// Calls a route that returns a possibly endless byte stream.
    ///
    /// # Errors
    /// As for [`Self::call`]. The stream yields an error if the connection is lost.
    pub async fn stream<Q>(
        &self,
        route: Route,
        values: &[&str],
        query: Option<&Q>,
    ) -> Result<impl Stream<Item = Result<Bytes, ClientError>> + Send + Unpin + use<Q>, ClientError>
    where
        Q: Serialize + Sync + ?Sized,
    {
        let response = self.send(route, values, query, None, |request| request).await?;
        let target = response.url().to_string();
        Ok(Box::pin(
            response
                .bytes_stream()
                .map_err(move |source| ClientError::Unreachable { target: target.clone(), source: Box::new(source) }),
        ))
    }

    /// Calls a route that returns JSON lines.
    ///
    /// # Errors
    /// As for [`Self::call`]. The stream yields an error if the connection is lost or a line cannot be parsed.
    pub async fn lines<A: DeserializeOwned + Send>(
        &self,
        route: Route,
        values: &[&str],
        body: Vec<u8>,
    ) -> Result<impl Stream<Item = Result<A, ClientError>> + Send + Unpin + use<A>, ClientError> {
        let body = Bytes::from(body);
        let response = self
            .send(route, values, None::<&()>, None, |request| {
                let kind = (http::header::CONTENT_TYPE, "application/json");
                request.header(kind.0, kind.1).header(http::header::ACCEPT, JSON_LINES).body(body.clone())
            })
            .await?;
        let target = response.url().to_string();
        let mut buffer = BytesMut::new();
        let whole_lines = move |chunk: Result<Bytes, reqwest::Error>| {
            let chunk = match chunk {
                Ok(chunk) => chunk,
                Err(source) => {
                    return vec![Err(ClientError::Unreachable { target: target.clone(), source: Box::new(source) })];
                }
            };
            buffer.extend_from_slice(&chunk);
            let end = buffer.iter().rposition(|&byte| byte == b'\n').map_or(0, |end| end + 1);
            let whole = buffer.split_to(end);
            let read = |line: &[u8]| {
                let unexpected = |error: serde_json::Error| ClientError::Unexpected {
                    target: target.clone(),
                    reason: format!("{error} in the response body"),
                };
                serde_json::from_slice(line).map_err(unexpected)
            };
            whole[..].split(|&byte| byte == b'\n').filter(|line| !line.is_empty()).map(read).collect::<Vec<_>>()
        };
        Ok(Box::pin(response.bytes_stream().map(whole_lines).flat_map(futures::stream::iter)))
    }

    /// Streams the log of a task.
    pub async fn task_log(&self, task: TaskId, query: &LogQuery) -> Result<TaskLog, ClientError> {
        let response = self
            .send(routes::TASK_LOGS, &[&task.to_string()], Some(query), None, |request| {
                request.header(http::header::ACCEPT, LOG_RECORDS)
            })
            .await?;
        Ok(TaskLog::from_response(task, response))
    }

    /// Pulls an image on a node. `hear` is called with the transferred and total bytes.
    pub async fn pull(
        &self,
        node: &str,
        request: &PullRequest,
        timeout: Duration,
        hear: impl Fn(u64, u64) + Sync,
    ) -> Result<ImageView, ClientError> {
        let response = self
            .send(routes::NODE_IMAGE_PULL, &[node], None::<&()>, Some(timeout), |builder| {
                builder.header(http::header::ACCEPT, JSON_LINES).json(request)
            })
            .await?;
        let target = response.url().to_string();
        let broken = |source| ClientError::Unreachable { target: target.clone(), source: Box::new(source) };
        let unexpected = |reason: String| ClientError::Unexpected { target: target.clone(), reason };
        let unreadable = |error: serde_json::Error| unexpected(format!("{error} in the response body"));
        if response.headers().get(http::header::CONTENT_TYPE).is_none_or(|kind| kind != JSON_LINES) {
            // An older host sends no progress, only the final result.
            return serde_json::from_slice(&response.bytes().await.map_err(broken)?).map_err(unreadable);
        }
        let mut chunks = response.bytes_stream();
        let mut buffer = Vec::new();
        while let Some(chunk) = chunks.next().await {
            buffer.extend_from_slice(&chunk.map_err(broken)?);
            while let Some(end) = buffer.iter().position(|&byte| byte == b'\n') {
                let line: Vec<u8> = buffer.drain(..=end).collect();
                match serde_json::from_slice(&line).map_err(unreadable)? {
                    PullLine::Progress { transferred_bytes, total_bytes } => hear(transferred_bytes, total_bytes),
                    PullLine::Image(image) => return Ok(image),
                    PullLine::Error(error) => return Err(ClientError::Refused(error)),
                }
            }
        }
        Err(unexpected("the pull ended without a result".to_owned()))
    }

    fn unexpected(&self, reason: String) -> ClientError {
        let target = self.targets.first().map_or_else(String::new, |target| target.name.clone());
        ClientError::Unexpected { target, reason }
    }

    fn request<Q: Serialize + ?Sized>(
        &self,
        target: &Target,
        route: Route,
        values: &[&str],
        query: Option<&Q>,
    ) -> reqwest::RequestBuilder {
        let method = reqwest::Method::from_bytes(route.method.as_bytes()).unwrap_or_default();
        let url = format!("{}{}", target.base, routes::fill(route.path, values));
        let mut request = target.http.request(method, url);
        if let Some(query) = query {
            request = request.query(query);
        }
        if let Some(id) = &self.request_id {
            request = request.header(REQUEST_ID_HEADER, id.as_ref());
        }
        if self.on_stale.is_some() && stale_read::is_read(&route) {
            request = request.header(OLD_STATE_HEADER, stale_read::ALLOWED);
        }
        request
    }

    /// The order in which to try the targets: the one that responded last, then those that accept a connection now,
    /// then those that may just be slow. This keeps a powered-off host from adding a timeout to every call.
    async fn order(&self) -> Vec<usize> {
        let mut order: Vec<usize> = (0..self.targets.len()).collect();
        if order.len() < 2 {
            return order;
        }
        let preferred = self.preferred.load(Ordering::Relaxed);
        let candidates: Vec<usize> = if preferred == UNKNOWN { order.clone() } else { vec![preferred] };
        let mut attempts: FuturesUnordered<_> = candidates
            .into_iter()
            .filter_map(|index| Some((index, self.targets.get(index)?.address?)))
            .map(|(index, address)| async move { accepts(address).await.then_some(index) })
            .collect();
        while let Some(response) = attempts.next().await {
            if let Some(index) = response {
                order.retain(|other| *other != index);
                order.insert(0, index);
                return order;
            }
        }
        if preferred != UNKNOWN {
            // The preferred target has stopped responding, so try the others first.
            self.preferred.store(UNKNOWN, Ordering::Relaxed);
            order.retain(|other| *other != preferred);
            order.push(preferred);
        }
        order
    }

    async fn send<Q: Serialize + Sync + ?Sized>(
        &self,
        route: Route,
        values: &[&str],
        query: Option<&Q>,
        timeout: Option<Duration>,
        finish: impl Fn(reqwest::RequestBuilder) -> reqwest::RequestBuilder + Sync,
    ) -> Result<reqwest::Response, ClientError> {
        self.send_to_any(route, timeout, &|target| finish(self.request(target, route, values, query))).await
    }

    /// Sends a request to the first target that responds. Not generic, so that it is compiled only once.
    async fn send_to_any(
        &self,
        route: Route,
        timeout: Option<Duration>,
        build: &(dyn Fn(&Target) -> reqwest::RequestBuilder + Sync),
    ) -> Result<reqwest::Response, ClientError> {
        let is_read = stale_read::is_read(&route);
        let mut last = None;
        let mut newest: Option<(StaleRead, reqwest::Response)> = None;
        for index in self.order().await {
            let Some(target) = self.targets.get(index) else { continue };
            if let (Some(_), Some(address)) = (&newest, target.address)
                && !accepts(address).await
            {
                continue;
            }
            let mut request = build(target);
            if let Some(timeout) = timeout {
                request = request.header(TIMEOUT_HEADER, timeout.as_millis().to_string()).timeout(timeout);
            }
            match check(target, request.send().await).await {
                Ok(response) => match old_state_of(&response) {
                    None => {
                        self.preferred.store(index, Ordering::Relaxed);
                        self.learn(&response);
                        return Ok(response);
                    }
                    // Another controller may have quorum or a newer revision.
                    Some(old) if newest.as_ref().is_none_or(|(known, _)| known.revision < old.revision) => {
                        newest = Some((old, response));
                    }
                    Some(_older) => {}
                },
                // Fail over only if the call certainly had no effect or is safe to repeat; otherwise the caller
                // decides.
                Err(error) if was_not_sent(&error) || (is_read && error.is_transient()) => {
                    // Prefer a controller's error response over another one's connection failure.
                    if last.is_none() || error.refused().is_some() {
                        last = Some(error);
                    }
                }
                Err(error) => return Err(error),
            }
        }
        if let Some((old, response)) = newest {
            if let Some(on_stale) = &self.on_stale {
                on_stale(&old);
            }
            return Ok(response);
        }
        Err(last.unwrap_or_else(|| self.unexpected("no endpoint is configured".to_owned())))
    }

    fn learn(&self, response: &reqwest::Response) {
        self.is_renewal_due.fetch_or(response.headers().contains_key(RENEW_HEADER), Ordering::Relaxed);
        let message = response.headers().get(CONTROLLERS_HEADER).and_then(|message| message.to_str().ok());
        let Some(message) = message else { return };
        let present: Vec<SocketAddr> = message.split(',').filter_map(|address| address.trim().parse().ok()).collect();
        if !present.is_empty() {
            *self.present.lock() = Some(present);
        }
    }
}

/// A bidirectional frame stream. Dropping it notifies the host.
pub struct Conversation {
    /// To the host.
    pub sender: tokio::sync::mpsc::Sender<Frame>,
    /// From the host.
    pub reader: FrameReader<futures::stream::BoxStream<'static, Result<Bytes, reqwest::Error>>>,
}

/// Frames queued for the connection.
type Frames = tokio::sync::mpsc::Receiver<Frame>;
/// The maximum number of queued frames.
const QUEUED_FRAMES: usize = 4;

/// Whether a host accepts a connection quickly.
async fn accepts(address: SocketAddr) -> bool {
    matches!(tokio::time::timeout(CONNECT_PROBE_TIMEOUT, tokio::net::TcpStream::connect(address)).await, Ok(Ok(_)))
}

fn old_state_of(response: &reqwest::Response) -> Option<StaleRead> {
    response.headers().get(OLD_STATE_HEADER)?.to_str().ok()?.parse().ok()
}

fn was_not_sent(error: &ClientError) -> bool {
    match error {
        ClientError::Unreachable { source, .. } => source.is_connect(),
        ClientError::Socket { .. } => true,
        ClientError::Refused(body) => {
            body.nothing_done || matches!(body.code, ErrorCode::NotLeader | ErrorCode::NotController)
        }
        ClientError::Unexpected { .. } | ClientError::Identity { .. } => false,
    }
}

impl Target {
    fn unreachable(&self, source: reqwest::Error) -> ClientError {
        if let Some(path) = &self.socket
            && let Some(error) = socket_error(path)
        {
            return ClientError::Socket { path: path.clone(), source: error };
        }
        ClientError::Unreachable { target: self.name.clone(), source: Box::new(source) }
    }
}

/// The OS error for the socket, which is clearer than the HTTP library's error.
fn socket_error(path: &Path) -> Option<std::io::Error> {
    std::os::unix::net::UnixStream::connect(path).err()
}

async fn check(
    target: &Target,
    sent: Result<reqwest::Response, reqwest::Error>,
) -> Result<reqwest::Response, ClientError> {
    let response = sent.map_err(|source| target.unreachable(source))?;
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let bytes = response.bytes().await.map_err(|source| target.unreachable(source))?;
    match serde_json::from_slice::<ErrorBody>(&bytes) {
        Ok(body) => Err(ClientError::Refused(body)),
        Err(_) => Err(ClientError::Unexpected {
            target: target.name.clone(),
            reason: format!("status {status} without an error body"),
        }),
    }
}
