//! Sends a request to a backend. It is repeated only if no task has received it, or if it is idempotent and has no body.

use std::error::Error as _;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper::client::conn::{TrySendError, http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpStream;

use crate::body::{RequestBody, UploadTimeout};
use crate::handler::Rejection;
use crate::sockets::KEEPALIVE;
use crate::table::Route;
use crate::upstream::Lease;
use crate::{milliseconds, now};

/// Allows for one retransmission of the SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a waiting request checks its timeout, and whether its backend is lost.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often a held request looks for a backend.
const HOLD_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum number of held requests for each upstream.
const MAX_HELD: usize = 2_000;
/// A request that crashes tasks must not reach all of them.
const MAX_REPEATS: usize = 2;
const MAX_BUFFER_BYTES: usize = 128 << 10;

const NO_BACKEND: Rejection = Rejection(StatusCode::SERVICE_UNAVAILABLE, "the service has no ready task");
const REFUSED: Rejection = Rejection(StatusCode::BAD_GATEWAY, "no task accepts connections on the port of this route");
const BROKEN: Rejection = Rejection(StatusCode::BAD_GATEWAY, "the task sent no valid response");
const TIMED_OUT: Rejection = Rejection(StatusCode::GATEWAY_TIMEOUT, "the task did not respond in time");

pub struct Forward<'a> {
    pub route: &'a Route,
    pub worker: usize,
    /// The value of the client's sticky cookie.
    pub sticky: Option<&'a str>,
    /// gRPC needs HTTP/2, and has deadlines of its own.
    pub is_grpc: bool,
}

enum Failure {
    /// The backend accepts no connection.
    Unreachable(Box<Request<RequestBody>>),
    /// The connection was closed before it took the request.
    Unsent(Box<Request<RequestBody>>),
    /// The backend may have acted on the request.
    Broken,
    Final(Rejection),
}

/// Counts a held request.
struct Held<'a>(&'a AtomicUsize);

impl Drop for Held<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl Forward<'_> {
    pub async fn send(
        &self,
        mut request: Request<RequestBody>,
        started: u64,
    ) -> Result<(Response<Incoming>, Lease), Rejection> {
        let upstream = &self.route.upstream;
        let progress = request.body().progress();
        let is_repeatable = progress.is_none() && request.method().is_idempotent();
        let (mut tried, mut repeats, mut may_reuse, mut at) = (Vec::new(), 0, true, started);
        loop {
            let Some(mut lease) = upstream.lease(self.worker, self.sticky, &tried, at) else {
                self.hold(started).await.ok_or(if tried.is_empty() { NO_BACKEND } else { REFUSED })?;
                (tried, at) = (Vec::new(), now());
                continue;
            };
            let copy = (is_repeatable && repeats < MAX_REPEATS).then(|| without_body(&request));
            let waiting = Waiting { since: at, progress: progress.as_deref(), can_repeat: copy.is_some() };
            request = match self.attempt(&mut lease, request, may_reuse, waiting).await {
                Ok(response) => {
                    if upstream.unavailable_since.load(Relaxed) != 0 {
                        upstream.unavailable_since.store(0, Relaxed);
                    }
                    return Ok((response, lease));
                }
                Err(Failure::Unsent(request)) if may_reuse => *request,
                Err(Failure::Unreachable(request) | Failure::Unsent(request)) => {
                    lease.backend.eject();
                    tried.push(lease.backend.address);
                    *request
                }
                Err(Failure::Broken) => {
                    repeats += 1;
                    if upstream.backends() > tried.len() + 1 {
                        tried.push(lease.backend.address);
                    }
                    copy.ok_or(BROKEN)?
                }
                Err(Failure::Final(rejection)) => return Err(rejection),
            };
            (may_reuse, at) = (false, now());
        }
    }

    /// Waits a moment for a backend. `None` once the upstream has been unavailable for too long, so that a broken service fails fast.
    async fn hold(&self, started: u64) -> Option<()> {
        let (upstream, now) = (&self.route.upstream, now());
        let since = upstream.unavailable_since.compare_exchange(0, now, Relaxed, Relaxed).err().unwrap_or(now);
        let is_full = upstream.held.fetch_add(1, Relaxed) >= MAX_HELD;
        let _held = Held(&upstream.held);
        if is_full || now >= since.min(started) + milliseconds(self.route.config.hold) {
            return None;
        }
        tokio::time::sleep(HOLD_INTERVAL).await;
        Some(())
    }

    async fn attempt(
        &self,
        lease: &mut Lease,
        request: Request<RequestBody>,
        may_reuse: bool,
        waiting: Waiting<'_>,
    ) -> Result<Response<Incoming>, Failure> {
        // Connecting is boxed, because it would make the future of every request several times as large.
        if self.is_grpc {
            let sender = match lease.http2().filter(|_| may_reuse) {
                Some(sender) => Ok(sender),
                None => Box::pin(connect_http2(lease)).await,
            };
            let Ok(mut sender) = sender else { return Err(Failure::Unreachable(Box::new(request))) };
            let response = self.wait(lease, Box::pin(sender.try_send_request(request)), waiting).await;
            return response.inspect_err(|_| lease.set_http2(None));
        }
        let sender = match may_reuse.then(|| lease.idle_http1(waiting.since)).flatten() {
            Some(sender) => Ok(sender),
            None => Box::pin(connect_http1(lease)).await,
        };
        let Ok(mut sender) = sender else { return Err(Failure::Unreachable(Box::new(request))) };
        let response = self.wait(lease, sender.try_send_request(request), waiting).await?;
        lease.connection = Some(sender);
        Ok(response)
    }

    async fn wait(
        &self,
        lease: &Lease,
        response: impl Future<Output = Result<Response<Incoming>, TrySendError<Request<RequestBody>>>>,
        waiting: Waiting<'_>,
    ) -> Result<Response<Incoming>, Failure> {
        let mut response = pin!(response);
        loop {
            if let Ok(result) = tokio::time::timeout(CHECK_INTERVAL, &mut response).await {
                return result.map_err(classify);
            }
            if waiting.can_repeat && lease.backend.is_lost.load(Relaxed) {
                return Err(Failure::Broken);
            }
            let silent_since = waiting.progress.map_or(0, |progress| progress.load(Relaxed)).max(waiting.since);
            if !self.is_grpc && now() >= silent_since + milliseconds(self.route.config.timeout) {
                return Err(Failure::Final(TIMED_OUT));
            }
        }
    }
}

#[derive(Clone, Copy)]
struct Waiting<'a> {
    since: u64,
    /// When the backend last took a part of the body.
    progress: Option<&'a AtomicU64>,
    can_repeat: bool,
}

fn classify(mut error: TrySendError<Request<RequestBody>>) -> Failure {
    if let Some(request) = error.take_message() {
        return Failure::Unsent(Box::new(request));
    }
    let error = error.into_error();
    if error.source().is_some_and(|source| source.is::<UploadTimeout>()) {
        Failure::Final(Rejection(StatusCode::REQUEST_TIMEOUT, "the request body did not arrive in time"))
    } else if error.is_user() {
        Failure::Final(Rejection(StatusCode::BAD_REQUEST, "the request body is incomplete or malformed"))
    } else {
        Failure::Broken
    }
}

fn without_body(request: &Request<RequestBody>) -> Request<RequestBody> {
    let mut copy = Request::new(RequestBody::default());
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.version_mut() = request.version();
    *copy.headers_mut() = request.headers().clone();
    copy
}

async fn connect(address: SocketAddr) -> io::Result<TokioIo<TcpStream>> {
    let stream = tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await??;
    stream.set_nodelay(true)?;
    socket2::SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE)?;
    Ok(TokioIo::new(stream))
}

async fn connect_http1(lease: &Lease) -> io::Result<http1::SendRequest<RequestBody>> {
    let stream = connect(lease.backend.address).await?;
    lease.backend.restore();
    // Some servers look headers up by their customary case.
    let handshake = http1::Builder::new().title_case_headers(true).max_buf_size(MAX_BUFFER_BYTES).handshake(stream);
    let (sender, connection) = handshake.await.map_err(io::Error::other)?;
    tokio::spawn(connection.with_upgrades());
    Ok(sender)
}

async fn connect_http2(lease: &Lease) -> io::Result<http2::SendRequest<RequestBody>> {
    let stream = connect(lease.backend.address).await?;
    lease.backend.restore();
    let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await.map_err(io::Error::other)?;
    tokio::spawn(connection);
    lease.set_http2(Some(sender.clone()));
    Ok(sender)
}
