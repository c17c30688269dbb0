//! Sends a request to a backend. It is repeated only if no task has received it, or if it is idempotent and has no body.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use http::{Request, Response, StatusCode, Version};
use hyper::body::Incoming;
use hyper::client::conn::TrySendError;
use tokio::net::TcpStream;

use crate::admission::Admission;
use crate::body::{Progress, RequestBody};
use crate::responses::Rejection;
use crate::table::Route;
use crate::transport::{self, Sender, Transport};
use crate::upstream::{Affinity, Backend, Lease, Upstream};
use crate::{milliseconds, now};

/// How often a waiting request checks its timeout, and whether its backend is lost.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often a held request looks for a backend.
const HOLD_INTERVAL: Duration = Duration::from_millis(50);
/// The maximum number of held requests for each upstream.
const MAX_HELD: usize = 2_000;
/// A request that crashes tasks must not reach all of them.
const MAX_REPEATS: usize = 2;

const NO_BACKEND: Rejection = Rejection(StatusCode::SERVICE_UNAVAILABLE, "the service has no ready task");
pub const REROUTED: Rejection = Rejection(StatusCode::SERVICE_UNAVAILABLE, "the route has changed; try again");
const REFUSED: Rejection = Rejection(StatusCode::BAD_GATEWAY, "no task accepts connections on the port of this route");
const NO_TLS: Rejection = Rejection(StatusCode::BAD_GATEWAY, "the TLS handshake with the task failed");
const BROKEN: Rejection = Rejection(StatusCode::BAD_GATEWAY, "the task sent no valid response");
const TIMED_OUT: Rejection = Rejection(StatusCode::GATEWAY_TIMEOUT, "the task did not respond in time");

/// Makes the request for one backend from its body, and says how to connect to that.
type Adapt<'a, 'r> =
    dyn Fn(&Backend, RequestBody) -> Result<(Request<RequestBody>, &'r Transport), Rejection> + Sync + 'a;

pub struct Forward<'a, 'r> {
    pub upstream: &'a Upstream,
    /// The upstream that has taken its place since the request began.
    pub successor: &'a (dyn Fn() -> Option<Arc<Upstream>> + Sync),
    /// `None` for the proxy's own requests.
    pub admission: Option<Admission<'a>>,
    pub transport: &'a Transport,
    /// `None` if all backends get the same request.
    pub adapt: Option<&'a Adapt<'a, 'r>>,
    pub worker: usize,
    pub affinity: Affinity<'a>,
    pub hold: Duration,
    /// `None` for gRPC, which has deadlines of its own.
    pub timeout: Option<Duration>,
}

enum Failure {
    /// The backend accepts no connection.
    Unreachable(Box<Request<RequestBody>>, Rejection),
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

impl Forward<'_, '_> {
    pub async fn send(
        &self,
        mut request: Request<RequestBody>,
        started: u64,
    ) -> Result<(Response<Incoming>, Lease), Rejection> {
        let (mut successor, mut refusal) = (None::<Arc<Upstream>>, REFUSED);
        let progress = request.body().progress();
        let is_repeatable = progress.is_none() && request.method().is_idempotent();
        let (mut tried, mut repeats, mut may_reuse, mut at) = (Vec::new(), 0, true, started);
        loop {
            let upstream = successor.as_deref().unwrap_or(self.upstream);
            let Some(mut lease) = upstream.lease(self.worker, self.affinity, &tried, at) else {
                self.hold(upstream, started, if tried.is_empty() { NO_BACKEND } else { refusal }).await?;
                (tried, at, successor) = (Vec::new(), now(), (self.successor)());
                continue;
            };
            self.check(&lease.backend)?;
            let mut transport = self.transport;
            if let Some(adapt) = self.adapt {
                (request, transport) = adapt(&lease.backend, request.into_body())?;
            }
            let copy = (is_repeatable && repeats < MAX_REPEATS).then(|| without_body(&request));
            let waiting = Waiting { since: at, progress: progress.as_deref() };
            request = match self.attempt(&mut lease, transport, request, may_reuse, waiting).await {
                Ok(response) => {
                    if upstream.unavailable_since.load(Relaxed) != 0 {
                        upstream.unavailable_since.store(0, Relaxed);
                    }
                    return Ok((response, lease));
                }
                Err(Failure::Unsent(request)) if may_reuse => *request,
                Err(Failure::Unsent(request)) => {
                    tried.push(lease.backend.address);
                    *request
                }
                Err(Failure::Unreachable(request, reason)) => {
                    refusal = reason;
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

    /// Holds a request that is still as the client has sent it, until the upstream has a backend or the route is replaced.
    pub async fn wait_for_backend(&self, started: u64) -> Result<Option<(u64, Arc<Route>)>, Rejection> {
        loop {
            // In this order, because the backends of an update appear before its table.
            let has_backend = self.upstream.backends() > 0;
            let replacement = self.admission.as_ref().map_or(Ok(None), Admission::replacement)?;
            if has_backend || replacement.is_some() {
                return Ok(replacement);
            }
            self.pause(self.upstream, started, NO_BACKEND).await?;
        }
    }

    /// The connection of a TCP route.
    pub async fn connect(&self, started: u64) -> Result<(TcpStream, Lease), Rejection> {
        let mut tried = Vec::new();
        loop {
            let successor = (self.successor)();
            let upstream = successor.as_deref().unwrap_or(self.upstream);
            let Some(lease) = upstream.lease(self.worker, self.affinity, &tried, now()) else {
                self.hold(upstream, started, if tried.is_empty() { NO_BACKEND } else { REFUSED }).await?;
                tried.clear();
                continue;
            };
            self.check(&lease.backend)?;
            if let Ok(stream) = transport::connect(lease.backend.address).await {
                lease.backend.restore();
                upstream.unavailable_since.store(0, Relaxed);
                return Ok((stream, lease.into_stream()));
            }
            lease.backend.eject();
            tried.push(lease.backend.address);
        }
    }

    fn check(&self, backend: &Backend) -> Result<(), Rejection> {
        self.admission.as_ref().is_none_or(|admission| admission.covers(backend)).then_some(()).ok_or(REROUTED)
    }

    async fn hold(&self, upstream: &Upstream, started: u64, reason: Rejection) -> Result<(), Rejection> {
        if self.admission.as_ref().is_some_and(Admission::is_revoked) {
            return Err(REROUTED);
        }
        self.pause(upstream, started, reason).await
    }

    /// Waits a moment for a backend. Fails once the upstream has been unavailable for too long, so that a broken service fails fast.
    async fn pause(&self, upstream: &Upstream, started: u64, reason: Rejection) -> Result<(), Rejection> {
        let now = now();
        let since = upstream.unavailable_since.compare_exchange(0, now, Relaxed, Relaxed).err().unwrap_or(now);
        let is_full = upstream.held.fetch_add(1, Relaxed) >= MAX_HELD;
        let _held = Held(&upstream.held);
        if is_full || now >= since.min(started) + milliseconds(self.hold) {
            return Err(reason);
        }
        tokio::time::sleep(HOLD_INTERVAL).await;
        Ok(())
    }

    async fn attempt(
        &self,
        lease: &mut Lease,
        transport: &Transport,
        request: Request<RequestBody>,
        may_reuse: bool,
        waiting: Waiting<'_>,
    ) -> Result<Response<Incoming>, Failure> {
        let key = transport.key(request.version() == Version::HTTP_2);
        let connection = match may_reuse.then(|| lease.idle_connection(key, waiting.since)).flatten() {
            Some(connection) => Ok(connection),
            // Boxed, because it would make the future of every request several times as large.
            None => {
                Box::pin(async {
                    let stream = transport::connect(lease.backend.address).await.map_err(|_| REFUSED)?;
                    transport.handshake(stream, key).await.map_err(|_| NO_TLS).inspect(|_| lease.backend.restore())
                })
                .await
            }
        };
        let mut connection = match connection {
            Ok(connection) => connection,
            Err(reason) => return Err(Failure::Unreachable(Box::new(request), reason)),
        };
        let response = match &mut connection.sender {
            Sender::Http1(sender) => self.wait(lease, sender.try_send_request(request), waiting).await?,
            Sender::Http2(sender) => self.wait(lease, Box::pin(sender.try_send_request(request)), waiting).await?,
        };
        lease.connection = Some(connection);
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
                return result.map_err(|error| classify(error, waiting.progress));
            }
            if lease.backend.is_lost.load(Relaxed) {
                return Err(Failure::Broken);
            }
            let silent_since = waiting.progress.map_or(0, |progress| progress.at.load(Relaxed)).max(waiting.since);
            if self.timeout.is_some_and(|timeout| now() >= silent_since + milliseconds(timeout)) {
                return Err(Failure::Final(TIMED_OUT));
            }
        }
    }
}

#[derive(Clone, Copy)]
struct Waiting<'a> {
    since: u64,
    progress: Option<&'a Progress>,
}

fn classify(mut error: TrySendError<Request<RequestBody>>, progress: Option<&Progress>) -> Failure {
    if let Some(request) = error.take_message() {
        return Failure::Unsent(Box::new(request));
    }
    progress.and_then(|progress| progress.failure.get().copied()).map_or(Failure::Broken, Failure::Final)
}

fn without_body(request: &Request<RequestBody>) -> Request<RequestBody> {
    let mut copy = Request::new(RequestBody::default());
    *copy.method_mut() = request.method().clone();
    *copy.uri_mut() = request.uri().clone();
    *copy.version_mut() = request.version();
    *copy.headers_mut() = request.headers().clone();
    copy
}
