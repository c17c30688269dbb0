//! Connections of clients: worker threads, TLS, and the timeouts between requests.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use http::HeaderValue;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use rustls::ServerConfig;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::client_stream::ClientStream;
use crate::coalescing::Coalescing;
use crate::tls::{self, Session};
use crate::transport::Stream;
use crate::{Error, Shared, handler, milliseconds, now};

const MAX_CONNECTIONS: usize = 50_000;
/// The maximum size of a request line with its headers, in bytes.
pub const MAX_HEAD_BYTES: u32 = 64 << 10;
/// The maximum number of concurrent requests on an HTTP/2 connection.
const MAX_STREAMS: u32 = 128;
/// The flow-control window of an upload. That of the connection has room for all streams, so that none can stall another.
const STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// An HTTP/1 connection that is idle for this long gives up its buffers.
const PARK_AFTER: Duration = Duration::from_secs(1);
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
    accepted_at: u64,
    /// Request bodies that were not read to their end.
    pub open_uploads: AtomicUsize,
    /// A part of a response is in a buffer, or the connection is closing.
    pub is_writing: AtomicBool,
    /// Its host name has moved to a TCP route, which only a new connection reaches.
    pub is_misdirected: AtomicBool,
    active_requests: AtomicUsize,
    /// When the last request ended; 0 before the first one.
    idle_since: AtomicU64,
    /// The bytes read since the last HTTP/1 request ended. hyper removes a `Content-Length` that conflicts with
    /// `Transfer-Encoding`, so only these show it.
    pub raw_head: Mutex<Vec<u8>>,
}

impl Client {
    /// Returns the bytes that ended with this request's head, as far as they are known.
    pub fn begin_request(&self) -> Vec<u8> {
        self.active_requests.fetch_add(1, Relaxed);
        std::mem::take(&mut self.raw_head.lock())
    }

    pub fn should_close(&self) -> bool {
        self.is_misdirected.load(Relaxed) || self.shared.is_stopping.load(Relaxed)
    }

    pub fn has_requests(&self) -> bool {
        self.active_requests.load(Relaxed) > 0
    }

    fn is_idle_for(&self, since: u64, limit: Duration) -> bool {
        !self.has_requests() && now().saturating_sub(since.max(self.idle_since.load(Relaxed))) >= milliseconds(limit)
    }

    /// Whether the connection has waited too long for a request.
    fn has_expired(&self) -> bool {
        let timeouts = self.shared.table.load().timeouts;
        let limit = match self.idle_since.load(Relaxed) {
            0 => timeouts.first_request,
            // Closing races with the client's next request. A busy connection ends with `Connection: close` instead.
            _ if self.shared.is_stopping.load(Relaxed) => self.tick(),
            _ => timeouts.idle,
        };
        self.is_idle_for(self.accepted_at, limit)
    }

    fn tick(&self) -> Duration {
        MAX_TICK.min(self.shared.table.load().timeouts.first_request / 2)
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
    let tls: &'static _ = Box::leak(Box::new(tls::server_config(shared)?));
    for worker in 0..shared.workers {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        for (listener, tls) in listeners.iter().zip([None, Some(tls)]) {
            let _context = runtime.enter();
            let (listener, mut stop) = (TcpListener::from_std(listener.try_clone()?)?, stop.subscribe());
            runtime.spawn(async move {
                tokio::select! {
                    () = accept(shared, worker, listener, tls) => {}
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
    tls: Option<&'static Arc<ServerConfig>>,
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
            is_tls: tls.is_some(),
            accepted_at: now(),
            open_uploads: AtomicUsize::new(0),
            is_writing: AtomicBool::new(false),
            is_misdirected: AtomicBool::new(false),
            active_requests: AtomicUsize::new(0),
            idle_since: AtomicU64::new(0),
            raw_head: Mutex::default(),
        });
        match tls {
            _ if is_over_limit => {}
            Some(config) => drop(stack_spawn::spawn(serve_tls(stream, client, config))),
            None => drop(stack_spawn::spawn(serve(Box::new(stream), client))),
        }
        // Lets other workers take their share of a burst.
        tokio::task::yield_now().await;
    }
}

async fn serve_tls(stream: TcpStream, client: Arc<Client>, config: &Arc<ServerConfig>) -> Option<()> {
    let limit = client.shared.table.load().timeouts.first_request;
    // A new task frees the state of the handshake.
    match timeout(limit, tls::accept(stream, client.shared, config)).await.ok()?? {
        Session::Http(stream) => stack_spawn::spawn(serve(stream, client)),
        Session::Tcp(relay) => stack_spawn::spawn(relay.run(client)),
    };
    Some(())
}

/// Between requests it waits without hyper, whose buffers would be most of the memory of an idle connection.
async fn serve(stream: Box<dyn Stream>, client: Arc<Client>) {
    let mut stream = ClientStream::new(stream, Arc::clone(&client));
    loop {
        match timeout(client.tick(), stream.wait_for_request()).await {
            Ok(Ok(())) if stream.is_http2() => return Box::pin(serve_http2(stream, &client)).await,
            Ok(Ok(())) => match Box::pin(serve_http1(stream, &client)).await {
                Some(idle) => stream = idle,
                None => return,
            },
            Ok(Err(_closed)) => return,
            Err(_) if client.has_expired() => return drop(timeout(MAX_TICK, stream.shutdown()).await),
            Err(_) => {}
        }
    }
}

/// Returns the stream when the connection is idle.
async fn serve_http1(stream: ClientStream, client: &Arc<Client>) -> Option<ClientStream> {
    let service = service_fn(|request| handler::handle(Arc::clone(client), request));
    let mut builder = http1::Builder::new();
    builder.max_buf_size(MAX_HEAD_BYTES as usize).writev(true);
    let mut connection = builder.serve_connection(TokioIo::new(stream), service).with_upgrades();
    while timeout(PARK_AFTER, &mut connection).await.is_err() {
        // TCP's user timeout ends a connection whose client does not read.
        if client.is_writing.load(Relaxed) {
            continue;
        }
        if client.has_expired() {
            return None;
        }
        let is_between_requests = client.open_uploads.load(Relaxed) == 0 && client.raw_head.lock().is_empty();
        if is_between_requests && client.is_idle_for(0, PARK_AFTER / 2) {
            return connection.into_parts().map(|parts| parts.io.into_inner().with_unread(&parts.read_buf));
        }
    }
    None
}

async fn serve_http2(stream: ClientStream, client: &Arc<Client>) {
    let service = service_fn(|request| handler::handle(Arc::clone(client), request));
    let mut builder = http2::Builder::new(TokioExecutor::new());
    builder.max_concurrent_streams(MAX_STREAMS).max_header_list_size(MAX_HEAD_BYTES);
    builder
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(MAX_STREAMS * STREAM_WINDOW_BYTES);
    let stream = Coalescing::new(stream);
    let (mut connection, mut closing_since) = (builder.serve_connection(TokioIo::new(stream.clone()), service), None);
    while timeout(client.tick(), stream.drive(&mut connection)).await.is_err() {
        match closing_since {
            _ if client.idle_since.load(Relaxed) == 0 && client.has_expired() => return,
            // The end of the last response may still be in a buffer.
            Some(since) if client.is_idle_for(since, client.shared.table.load().timeouts.upload) => return,
            None if client.has_expired() || client.should_close() => {
                Pin::new(&mut connection).graceful_shutdown();
                closing_since = Some(now());
            }
            _ => {}
        }
    }
}
