//! The listeners: TLS for other hosts, and the local socket.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::Router;
use axum::http::Request;
use axum::response::Response;
use futures::future::BoxFuture;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use rustls_pki_types::CertificateDer;
use stack_api::client::{CONNECTION_WINDOW, STREAM_WINDOW};
use stack_api::routes::CONTROLLER_SERVER_NAME;
use stack_identity::empty_chunks::WithoutEmptyChunks;
use stack_identity::{Credentials, CredentialsError, Peer, PeerCertificate, Trust, link};
use stack_model::NodeId;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::Instant;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::server::Acceptor;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::util::{MapRequest, MapResponse};

use super::connection::Connection;
use super::crowd::{self, Crowd};
use super::{guard, relay};

/// The TLS handshake timeout.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of concurrent TLS handshakes. Further connections are closed immediately, and their peers retry.
const MAX_HANDSHAKES: usize = 1024;
/// The maximum number of connections without a valid certificate: joining hosts, and any other client that reaches the
/// port.
const MAX_ANONYMOUS: usize = 64;
/// The maximum lifetime of a connection without a valid certificate.
const ANONYMOUS_LIFETIME: Duration = Duration::from_secs(60);
/// The maximum number of concurrent HTTP/2 streams on one connection.
const MAX_STREAMS: u32 = 1024;
/// The silence after which a connection gets an HTTP/2 ping. It is closed if the response takes twice as long.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// Longer than the heartbeat interval of 10,000 nodes.
const CROWD_KEEP_ALIVE: Duration = Duration::from_secs(25);
/// The grace period for open connections when the listener shuts down.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(2);

/// Once for a listener, because a layer copies every route. Without `with_state`, each request would build its middleware.
fn finished(router: Router) -> Router {
    router.layer(axum::middleware::from_fn(guard::follow)).with_state(())
}

/// Returns once the CA of a connection's certificate has another status, so that the peer connects again and is judged anew.
async fn trust_changed(
    mut trust: watch::Receiver<Arc<Trust>>,
    chain: &[CertificateDer<'static>],
    known: Option<&PeerCertificate>,
) {
    while known.is_some() && trust.changed().await.is_ok() {
        let current = Arc::clone(&trust.borrow_and_update());
        if current.identify(chain).ok().map(|(_, certificate)| certificate).as_ref() != known {
            return;
        }
    }
    std::future::pending().await
}

const fn is_stranger(peer: &Peer) -> bool {
    matches!(peer, Peer::Anonymous | Peer::Ended(_))
}

/// Serves one connection. Its streams do not block each other, unless the peer is a stranger.
async fn serve_connection<I>(
    stream: I,
    router: Router,
    (peer, connection): (Peer, Option<Connection>),
    keep_alive: Duration,
    stop: CancellationToken,
) where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http2()
        .timer(hyper_util::rt::TokioTimer::new())
        .keep_alive_interval(Some(keep_alive))
        .keep_alive_timeout(2 * keep_alive)
        .max_concurrent_streams(MAX_STREAMS);
    if is_stranger(&peer) {
        builder.http2().adaptive_window(true);
    } else {
        builder
            .http2()
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            // Raft cancels each request that times out. With the default of 20, a host that stalls for two seconds
            // would treat its leader as a rapid reset attack and close the connection.
            .max_pending_accept_reset_streams(MAX_STREAMS as usize);
    }
    let prepare = move |mut request: Request<_>| {
        request.extensions_mut().insert(peer.clone());
        if let Some(connection) = &connection {
            request.extensions_mut().insert(connection.clone());
        }
        relay::give_path(request)
    };
    let service =
        MapResponse::new(MapRequest::new(router, prepare), |response: Response| response.map(WithoutEmptyChunks));
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), TowerToHyperService::new(service));
    tokio::pin!(connection);
    let result = tokio::select! {
        result = connection.as_mut() => result,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            tokio::time::timeout(SHUTDOWN_GRACE, connection).await.unwrap_or(Ok(()))
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "a connection failed");
    }
}

/// Serves a router over mutual TLS until stopped, then returns once all connections have closed. Handlers find the
/// [`Peer`] in the request extensions.
///
/// # Errors
/// Fails if the credentials are invalid for TLS.
pub async fn serve_tls(
    listener: TcpListener,
    credentials: &Credentials,
    router: Router,
    stop: CancellationToken,
) -> Result<(), CredentialsError> {
    serve_tls_and_links(listener, credentials, router, None, stop).await
}

/// Takes a [link](stack_identity::link) from the node with this certificate.
pub type LinkHandler = Arc<dyn Fn(NodeId, TlsStream<TcpStream>) -> BoxFuture<'static, ()> + Send + Sync>;

/// [`serve_tls`], where other hosts may also open links.
///
/// # Errors
/// Fails if the credentials are invalid for TLS.
pub async fn serve_tls_and_links(
    listener: TcpListener,
    credentials: &Credentials,
    router: Router,
    links: Option<LinkHandler>,
    stop: CancellationToken,
) -> Result<(), CredentialsError> {
    let mut config = credentials.server_config()?;
    config.alpn_protocols.extend(links.as_ref().map(|_| link::PROTOCOL.to_vec()));
    let server = Arc::new(TlsServer {
        config: Arc::new(config),
        router: finished(router),
        trust: credentials.trust(),
        links,
        strangers: Semaphore::new(MAX_ANONYMOUS),
        connections: TaskTracker::new(),
        runtime: Handle::current(),
        crowd: Crowd::default(),
        crowd_handshakes: Arc::new(Semaphore::new(MAX_HANDSHAKES)),
        stop,
    });
    let (handshakes, connections) = (Arc::new(Semaphore::new(MAX_HANDSHAKES)), &server.connections);
    while let Some((stream, address)) = accept(&server.stop, || listener.accept()).await {
        let Ok(permit) = Arc::clone(&handshakes).try_acquire_owned() else {
            tracing::warn!(%address, "refused: too many connections are in the TLS handshake");
            continue;
        };
        let handshake = Handshake { address, deadline: Instant::now() + HANDSHAKE_TIMEOUT, permit };
        connections.spawn(stack_spawn::boxed(Arc::clone(&server).greet(stream, handshake)));
    }
    // Stop accepting connections before waiting for the open ones.
    drop(listener);
    connections.close();
    connections.wait().await;
    Ok(())
}

/// What the connections of a TLS listener share.
struct TlsServer {
    config: Arc<ServerConfig>,
    router: Router,
    trust: watch::Receiver<Arc<Trust>>,
    links: Option<LinkHandler>,
    strangers: Semaphore,
    connections: TaskTracker,
    /// That of the listener.
    runtime: Handle,
    crowd: Crowd,
    /// A limit of their own, so that they leave room for those of Raft.
    crowd_handshakes: Arc<Semaphore>,
    stop: CancellationToken,
}

/// A connection whose TLS handshake is unfinished.
struct Handshake {
    address: SocketAddr,
    deadline: Instant,
    permit: OwnedSemaphorePermit,
}

impl Handshake {
    async fn step<T>(&self, stop: &CancellationToken, step: impl Future<Output = io::Result<T>>) -> Option<T> {
        let address = self.address;
        match stop.run_until_cancelled(tokio::time::timeout_at(self.deadline, step)).await? {
            Ok(Ok(result)) => return Some(result),
            Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                tracing::warn!(%address, reason = stack_api::error::full_text(&error), "refused: the TLS handshake failed");
            }
            Ok(Err(error)) => tracing::debug!(%address, %error, "a TLS handshake was aborted"),
            Err(_elapsed) => tracing::debug!(%address, "a TLS handshake timed out"),
        }
        None
    }
}

impl TlsServer {
    /// Reads the client's hello, and chooses the runtime for the rest. Controllers name a node there, so Raft never joins the crowd.
    async fn greet(self: Arc<Self>, stream: TcpStream, mut handshake: Handshake) {
        let hello = async {
            stream.set_nodelay(true)?;
            LazyConfigAcceptor::new(Acceptor::default(), stream).await
        };
        let Some(hello) = handshake.step(&self.stop, hello).await else { return };
        let is_crowded = self.connections.len() > crowd::MAX_UNCROWDED
            && hello.client_hello().server_name() == Some(CONTROLLER_SERVER_NAME);
        let Some(runtime) = is_crowded.then(|| self.crowd.handle()).flatten() else {
            return self.identify(hello, handshake, false).await;
        };
        let Ok(permit) = Arc::clone(&self.crowd_handshakes).try_acquire_owned() else {
            return tracing::debug!(address = %handshake.address, "refused: too many sessions are in the TLS handshake");
        };
        drop(std::mem::replace(&mut handshake.permit, permit));
        let (server, StartHandshake { accepted, io, .. }) = (Arc::clone(&self), hello);
        let Ok(stream) = io.into_std() else { return };
        let resume = async move || {
            if let Ok(stream) = TcpStream::from_std(stream) {
                server.identify(StartHandshake::from_parts(accepted, stream), handshake, true).await;
            }
        };
        self.connections.spawn_on(stack_spawn::boxed(crowd::admit(resume)), runtime);
    }

    async fn identify(self: Arc<Self>, hello: StartHandshake<TcpStream>, handshake: Handshake, is_crowded: bool) {
        let (stream, address) = (hello.into_stream(Arc::clone(&self.config)), handshake.address);
        let Some(stream) = handshake.step(&self.stop, stream).await else { return };
        drop(handshake);
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
        let mut trust = self.trust.clone();
        let current = Arc::clone(&trust.borrow_and_update());
        let (peer, certificate) = match (!chain.is_empty()).then(|| current.identify(&chain)).transpose() {
            Ok(identified) => {
                identified.map_or((Peer::Anonymous, None), |(peer, certificate)| (peer, Some(certificate)))
            }
            Err(error) => {
                let reason = stack_api::error::full_text(&error);
                return tracing::warn!(%address, reason, "refused: the certificate is not valid");
            }
        };
        if stream.get_ref().1.alpn_protocol() == Some(link::PROTOCOL) {
            if let (Peer::Node { id, .. }, Some(links)) = (&peer, &self.links) {
                self.stop.run_until_cancelled(links(*id, stream)).await;
            }
            return;
        }
        // An operator must be able to look at an overloaded cluster.
        let is_session = is_crowded && peer.node().is_some();
        let runtime = if is_session { Handle::current() } else { self.runtime.clone() };
        let authenticated = CancellationToken::new();
        let connection = Connection { address, socket: Weak::new(), certificate, trust, authenticated };
        let keep_alive = if is_session { CROWD_KEEP_ALIVE } else { KEEP_ALIVE };
        let served = Arc::clone(&self).serve(stream, (peer, chain), connection, keep_alive);
        self.connections.spawn_on(stack_spawn::boxed(served), &runtime);
    }

    async fn serve(
        self: Arc<Self>,
        stream: TlsStream<TcpStream>,
        (peer, chain): (Peer, Vec<CertificateDer<'static>>),
        mut connection: Connection,
        keep_alive: Duration,
    ) {
        let Connection { address, certificate, trust, authenticated, .. } = connection.clone();
        let socket = peer.node().and_then(|_| stream.get_ref().0.as_fd().try_clone_to_owned().ok()).map(Arc::new);
        connection.socket = socket.as_ref().map(Arc::downgrade).unwrap_or_default();
        let Ok(permit) = is_stranger(&peer).then(|| self.strangers.try_acquire()).transpose() else {
            return tracing::warn!(%address, "refused: too many peers without a valid certificate are connected");
        };
        let close = self.stop.child_token();
        let limit = async {
            if permit.is_some() && tokio::time::timeout(ANONYMOUS_LIFETIME, authenticated.cancelled()).await.is_err() {
                return tracing::debug!(%address, "closed an unauthenticated connection after its timeout");
            }
            drop(permit);
            trust_changed(trust, &chain, certificate.as_ref()).await;
            close.cancel();
            std::future::pending().await
        };
        tokio::select! {
            () = serve_connection(stream, self.router.clone(), (peer, Some(connection)), keep_alive, close.clone()) => {}
            () = limit => {}
        }
    }
}

/// Serves a router on a local socket until stopped. Any process that can open the socket is trusted.
pub async fn serve_local(listener: UnixListener, router: Router, stop: CancellationToken) {
    let (router, connections) = (finished(router), TaskTracker::new());
    while let Some((stream, _address)) = accept(&stop, || listener.accept()).await {
        connections.spawn(serve_connection(
            stream,
            router.clone(),
            (Peer::LocalSocket, None),
            KEEP_ALIVE,
            stop.clone(),
        ));
    }
    drop(listener);
    connections.close();
    connections.wait().await;
}

/// The next connection, or `None` on shutdown. Retries shortly if the process is out of file descriptors.
async fn accept<T, F: Future<Output = io::Result<T>>>(stop: &CancellationToken, next: impl Fn() -> F) -> Option<T> {
    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => return None,
            accepted = next() => accepted,
        };
        match accepted {
            Ok(connection) => return Some(connection),
            Err(error) => {
                tracing::warn!(error = stack_api::error::full_text(&error), "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::UnixStream;

    use super::*;

    #[tokio::test]
    async fn a_connection_copies_no_routes() {
        let (directory, copies) = (tempfile::tempdir().unwrap(), Arc::new(()));
        let (path, captured) = (directory.path().join("socket"), Arc::clone(&copies));
        let router = Router::new().route("/unused", get(async move || drop(captured))).route("/", get(async || ()));
        stack_spawn::spawn(serve_local(UnixListener::bind(&path).unwrap(), router, CancellationToken::new()));
        let (mut open, mut counts) = (Vec::new(), Vec::new());
        for _ in 0..2 {
            let (mut stream, mut status) = (UnixStream::connect(&path).await.unwrap(), [0; 12]);
            stream.write_all(b"GET / HTTP/1.1\r\nhost: stack\r\n\r\n").await.unwrap();
            stream.read_exact(&mut status).await.unwrap();
            assert_eq!(&status, b"HTTP/1.1 200");
            open.push(stream);
            counts.push(Arc::strong_count(&copies));
        }
        assert_eq!(counts[0], counts[1]);
    }
}
