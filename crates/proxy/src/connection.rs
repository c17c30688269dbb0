//! Connections of clients: worker threads, TLS, and the timeouts between requests.

use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::HeaderValue;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use crate::{Error, Shared, handler, milliseconds, now, tls};

const MAX_CONNECTIONS: usize = 50_000;
/// The maximum size of a request line with its headers, in bytes.
pub const MAX_HEAD_BYTES: u32 = 64 << 10;
/// The maximum number of concurrent requests on an HTTP/2 connection.
const MAX_STREAMS: u32 = 128;
/// Timeouts are checked at most this far apart. One coarse timer for each connection is cheaper than one for each request.
const MAX_TICK: Duration = Duration::from_secs(5);
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// One connection. It counts until this is dropped, also after an upgrade.
pub struct Client {
    pub shared: &'static Shared,
    pub worker: usize,
    pub address: IpAddr,
    /// `address` as text.
    pub address_value: HeaderValue,
    pub is_tls: bool,
    is_http2: AtomicBool,
    active_requests: AtomicUsize,
    /// When the last request ended; 0 before the first one.
    idle_since: AtomicU64,
    /// The bytes read since the last HTTP/1 request ended. hyper removes a `Content-Length` that conflicts with
    /// `Transfer-Encoding`, so only these show it.
    raw_head: Mutex<Vec<u8>>,
}

impl Client {
    /// Returns the bytes that ended with this request's head, as far as they are known.
    pub fn begin_request(&self, is_http2: bool) -> Vec<u8> {
        self.active_requests.fetch_add(1, Relaxed);
        self.is_http2.store(is_http2, Relaxed);
        std::mem::take(&mut self.raw_head.lock())
    }

    pub fn end_request(&self, now: u64) {
        self.idle_since.store(now, Relaxed);
        self.active_requests.fetch_sub(1, Relaxed);
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.shared.connections.fetch_sub(1, Relaxed);
    }
}

pub fn start_workers(
    shared: &'static Shared,
    listeners: &[std::net::TcpListener],
    stop: &watch::Sender<bool>,
) -> Result<(), Error> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder.http1().max_buf_size(MAX_HEAD_BYTES as usize).writev(true);
    builder.http2().max_concurrent_streams(MAX_STREAMS).max_header_list_size(MAX_HEAD_BYTES);
    let builder: &'static _ = Box::leak(Box::new(builder));
    let acceptor: &'static _ = Box::leak(Box::new(tls::acceptor(shared)?));
    for worker in 0..shared.workers {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        for (listener, acceptor) in listeners.iter().zip([None, Some(acceptor)]) {
            let _context = runtime.enter();
            let (listener, mut stop) = (TcpListener::from_std(listener.try_clone()?)?, stop.subscribe());
            runtime.spawn(async move {
                tokio::select! {
                    () = accept(shared, worker, listener, acceptor, builder) => {}
                    _ = stop.changed() => {}
                }
            });
        }
        std::thread::Builder::new()
            .name("worker".to_owned())
            .spawn(move || runtime.block_on(std::future::pending::<()>()))?;
    }
    Ok(())
}

async fn accept(
    shared: &'static Shared,
    worker: usize,
    listener: TcpListener,
    acceptor: Option<&'static TlsAcceptor>,
    builder: &'static Builder<TokioExecutor>,
) {
    loop {
        let (stream, peer) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => continue,
            Err(_no_file_descriptor) => {
                tokio::time::sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        let address = peer.ip().to_canonical();
        let Ok(address_value) = HeaderValue::try_from(address.to_string()) else { continue };
        let is_over_limit = shared.connections.fetch_add(1, Relaxed) >= MAX_CONNECTIONS;
        let client = Arc::new(Client {
            shared,
            worker,
            address,
            address_value,
            is_tls: acceptor.is_some(),
            is_http2: AtomicBool::new(false),
            active_requests: AtomicUsize::new(0),
            idle_since: AtomicU64::new(0),
            raw_head: Mutex::default(),
        });
        match acceptor {
            _ if is_over_limit => {}
            Some(acceptor) => drop(tokio::spawn(serve_tls(stream, client, acceptor, builder))),
            None => drop(tokio::spawn(serve(stream, client, now(), builder))),
        }
        // Lets other workers take their share of a burst.
        tokio::task::yield_now().await;
    }
}

async fn serve_tls(
    stream: TcpStream,
    client: Arc<Client>,
    acceptor: &TlsAcceptor,
    builder: &'static Builder<TokioExecutor>,
) {
    let (accepted_at, timeout) = (now(), client.shared.table.load().timeouts.first_request);
    if let Ok(Ok(stream)) = tokio::time::timeout(timeout, acceptor.accept(stream)).await {
        // A new task frees the state of the handshake.
        tokio::spawn(serve(Box::new(stream), client, accepted_at, builder));
    }
}

async fn serve<S>(stream: S, client: Arc<Client>, accepted_at: u64, builder: &Builder<TokioExecutor>)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let timeouts = client.shared.table.load().timeouts;
    let tick = MAX_TICK.min(timeouts.first_request / 2);
    let service = hyper::service::service_fn(|request| handler::handle(Arc::clone(&client), request));
    let stream = TokioIo::new(Recorder { stream, client: Arc::clone(&client) });
    let mut connection = pin!(builder.serve_connection_with_upgrades(stream, service));
    let mut closing_since = None;
    while tokio::time::timeout(tick, connection.as_mut()).await.is_err() {
        let is_stopping = client.shared.is_stopping.load(Relaxed);
        let is_idle_for = |since: u64, limit: Duration| {
            client.active_requests.load(Relaxed) == 0 && now().saturating_sub(since) >= milliseconds(limit)
        };
        let idle_since = client.idle_since.load(Relaxed);
        if idle_since == 0 && is_idle_for(accepted_at, timeouts.first_request) {
            return;
        }
        if let Some(since) = closing_since {
            // The end of the last response may still be in a buffer.
            if is_idle_for(idle_since.max(since), timeouts.upload) {
                return;
            }
            continue;
        }
        // Closing an HTTP/1 connection races with the client's next request. A busy one ends with `Connection: close` instead.
        let is_idle = idle_since > 0 && is_idle_for(idle_since, if is_stopping { tick } else { timeouts.idle });
        if is_idle || (is_stopping && client.is_http2.load(Relaxed)) {
            connection.as_mut().graceful_shutdown();
            closing_since = Some(now());
        }
    }
}

/// Fills [`Client::raw_head`].
struct Recorder<S> {
    stream: S,
    client: Arc<Client>,
}

impl<S: AsyncRead + Unpin> AsyncRead for Recorder<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        if self.client.active_requests.load(Relaxed) == 0 && !self.client.is_http2.load(Relaxed) {
            let mut head = self.client.raw_head.lock();
            if head.len() <= MAX_HEAD_BYTES as usize {
                head.extend_from_slice(&buffer.filled()[start..]);
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Recorder<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
