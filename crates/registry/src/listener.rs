//! The listener: TLS, with HTTP/1.1 and HTTP/2.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::Request;
use axum::middleware::{map_request, map_response};
use axum::response::Response;
use axum::{Extension, Router};
use http_body_util::BodyExt as _;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use rustls::ServerConfig;
use rustls_pki_types::CertificateDer;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// TLS handshake timeout.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of concurrent TLS handshakes. Further connections are closed immediately.
const MAX_HANDSHAKES: usize = 256;
/// Maximum number of connections. Further ones are closed immediately.
const MAX_CONNECTIONS: usize = 1024;
/// Timeout for reading the request headers.
const HEADER_TIMEOUT: Duration = Duration::from_secs(30);
/// A connection that is idle for this long accepts no more requests.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// A connection that is idle for this long is closed even with requests in flight. Disk and cluster operations finish
/// well before then.
const STALL_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Grace period for open connections at shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);
/// HTTP/2 flow-control windows per stream and per connection, in bytes. Unauthenticated clients can fill them too.
const WINDOWS: (u32, u32) = (512 << 10, 1 << 20);

/// The client's address, stored as a request extension.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerAddress(pub SocketAddr);

/// The verified certificate chain of a client, leaf first. A layer around the router may grant it an [`Access`](crate::Access).
#[derive(Debug, Clone)]
pub struct PeerCertificates(pub Arc<[CertificateDer<'static>]>);

/// TLS settings.
#[derive(Clone)]
pub struct Tls {
    /// Called for each connection, so that certificates can be rotated. The ALPN protocols must be `h2` and `http/1.1`.
    pub config: Arc<dyn Fn() -> Arc<ServerConfig> + Send + Sync>,
}

/// Serves a router over TLS until cancelled. Returns once all connections are closed.
pub async fn serve(listener: TcpListener, tls: Tls, router: Router, stop: CancellationToken) {
    let tracker = TaskTracker::new();
    let (handshakes, connections) =
        (Arc::new(Semaphore::new(MAX_HANDSHAKES)), Arc::new(Semaphore::new(MAX_CONNECTIONS)));
    while let Some((stream, address)) = accept(&stop, &listener).await {
        let (Ok(handshake), Ok(connection)) =
            (Arc::clone(&handshakes).try_acquire_owned(), Arc::clone(&connections).try_acquire_owned())
        else {
            tracing::warn!(%address, "refused: the registry has too many connections");
            continue;
        };
        let (tls, router, stop) = (tls.clone(), router.clone(), stop.clone());
        tracker.spawn(async move {
            let acceptor = TlsAcceptor::from((tls.config)());
            let shaken = stop.run_until_cancelled(tls_handshake(stream, address, &acceptor)).await;
            drop(handshake);
            let Some(stream) = shaken.flatten() else { return };
            let router = match stream.get_ref().1.peer_certificates() {
                Some(chain) => router.layer(Extension(PeerCertificates(chain.into()))),
                None => router,
            };
            serve_connection(stream, router.layer(Extension(PeerAddress(address))), stop).await;
            drop(connection);
        });
    }
    // Stop accepting before waiting for the open connections.
    drop(listener);
    tracker.close();
    tracker.wait().await;
}

/// Accepts the next connection, or returns `None` on shutdown. Retries after a short delay if the host is out of file
/// descriptors.
async fn accept(stop: &CancellationToken, listener: &TcpListener) -> Option<(TcpStream, SocketAddr)> {
    loop {
        match stop.run_until_cancelled(listener.accept()).await? {
            Ok(connection) => return Some(connection),
            Err(error) => {
                tracing::warn!(error = stack_faults::full_text(&error), "the registry cannot accept a connection");
                stop.run_until_cancelled(tokio::time::sleep(Duration::from_millis(100))).await?;
            }
        }
    }
}

async fn tls_handshake(stream: TcpStream, address: SocketAddr, acceptor: &TlsAcceptor) -> Option<TlsStream<TcpStream>> {
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%address, %error, "a connection was closed");
        return None;
    }
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
        Ok(Ok(stream)) => Some(stream),
        Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
            tracing::info!(%address, reason = stack_faults::full_text(&error), "refused: the TLS handshake with the registry failed");
            None
        }
        Ok(Err(error)) => {
            tracing::debug!(%address, %error, "a TLS handshake was aborted");
            None
        }
        Err(_elapsed) => {
            tracing::debug!(%address, "a TLS handshake timed out");
            None
        }
    }
}

/// Tracks the last activity on a connection.
#[derive(Clone)]
struct Activity {
    start: Instant,
    /// Seconds since the connection was opened.
    last: Arc<AtomicU64>,
}

impl Activity {
    fn new() -> Self {
        Self { start: Instant::now(), last: Arc::default() }
    }

    fn note(&self) {
        self.last.store(self.start.elapsed().as_secs(), Ordering::Relaxed);
    }

    /// Records activity for each body chunk.
    fn follow(self, body: Body) -> Body {
        self.note();
        Body::new(body.map_frame(move |frame| {
            self.note();
            frame
        }))
    }

    /// Completes once the connection has been idle for `limit`.
    async fn ended(&self, limit: Duration) {
        loop {
            let quiet = self.start.elapsed().saturating_sub(Duration::from_secs(self.last.load(Ordering::Relaxed)));
            match limit.checked_sub(quiet) {
                Some(rest) if !rest.is_zero() => tokio::time::sleep(rest).await,
                _ => return,
            }
        }
    }
}

async fn serve_connection(stream: TlsStream<TcpStream>, router: Router, stop: CancellationToken) {
    let activity = Activity::new();
    let (received, sent) = (activity.clone(), activity.clone());
    let router = router
        .layer(map_request(move |request: Request| {
            let received = received.clone();
            async move { request.map(|body| received.follow(body)) }
        }))
        .layer(map_response(move |response: Response| {
            let sent = sent.clone();
            async move { response.map(|body| sent.follow(body)) }
        }));
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(Some(Duration::from_secs(20)))
        .keep_alive_timeout(Duration::from_secs(20))
        .max_concurrent_streams(100)
        .initial_stream_window_size(WINDOWS.0)
        .initial_connection_window_size(WINDOWS.1);
    let connection = builder.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    tokio::pin!(connection);
    let finished = tokio::select! {
        result = connection.as_mut() => Some(result),
        () = stop.cancelled() => None,
        () = activity.ended(IDLE_TIMEOUT) => None,
    };
    let result = match finished {
        Some(result) => result,
        None => {
            // Let in-flight requests finish.
            connection.as_mut().graceful_shutdown();
            let farewell = async {
                stop.cancelled().await;
                tokio::time::sleep(SHUTDOWN_GRACE).await;
            };
            tokio::select! {
                result = connection => result,
                () = activity.ended(STALL_TIMEOUT) => Ok(()),
                () = farewell => Ok(()),
            }
        }
    };
    if let Err(error) = result {
        tracing::debug!(error, "a registry connection failed");
    }
}
