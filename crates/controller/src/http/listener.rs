//! The listeners: TLS for other hosts, and the local socket.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::sync::Arc;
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
use stack_identity::empty_chunks::WithoutEmptyChunks;
use stack_identity::{Credentials, CredentialsError, Peer, PeerCertificate, Trust, link};
use stack_model::NodeId;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener};
use tokio::sync::{Semaphore, watch};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::util::{MapRequest, MapResponse};

use super::connection::Connection;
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
    peer: Peer,
    connection: Option<Connection>,
    stop: CancellationToken,
) where
    I: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http2()
        .timer(hyper_util::rt::TokioTimer::new())
        .keep_alive_interval(Some(Duration::from_secs(5)))
        .keep_alive_timeout(Duration::from_secs(10))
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
pub type LinkHandler =
    Arc<dyn Fn(NodeId, tokio_rustls::server::TlsStream<TcpStream>) -> BoxFuture<'static, ()> + Send + Sync>;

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
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let (router, connections) = (finished(router), TaskTracker::new());
    let (handshakes, strangers) = (Arc::new(Semaphore::new(MAX_HANDSHAKES)), Arc::new(Semaphore::new(MAX_ANONYMOUS)));
    while let Some((stream, address)) = accept(&stop, || listener.accept()).await {
        let Ok(handshake) = Arc::clone(&handshakes).try_acquire_owned() else {
            tracing::warn!(%address, "refused: too many connections are in the TLS handshake");
            continue;
        };
        let (acceptor, router, stop) = (acceptor.clone(), router.clone(), stop.clone());
        let (strangers, mut trust, links) = (Arc::clone(&strangers), credentials.trust(), links.clone());
        connections.spawn(async move {
            let shaken = stop.run_until_cancelled(tls_handshake(stream, address, &acceptor)).await;
            drop(handshake);
            let Some(stream) = shaken.flatten() else { return };
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
            let current = Arc::clone(&trust.borrow_and_update());
            let (peer, certificate) = match (!chain.is_empty()).then(|| current.identify(&chain)).transpose() {
                Ok(identified) => {
                    identified.map_or((Peer::Anonymous, None), |(peer, certificate)| (peer, Some(certificate)))
                }
                Err(error) => return tracing::warn!(%address, reason = stack_api::error::full_text(&error), "refused: the certificate is not valid"),
            };
            if stream.get_ref().1.alpn_protocol() == Some(link::PROTOCOL) {
                if let (Peer::Node { id, .. }, Some(links)) = (&peer, links) {
                    stop.run_until_cancelled(links(*id, stream)).await;
                }
                return;
            }
            let (authenticated, close) = (CancellationToken::new(), stop.child_token());
            let socket = peer.node().and_then(|_| stream.get_ref().0.as_fd().try_clone_to_owned().ok()).map(Arc::new);
            let connection = Connection {
                address,
                socket: socket.as_ref().map(Arc::downgrade).unwrap_or_default(),
                certificate: certificate.clone(),
                trust: trust.clone(),
                authenticated: authenticated.clone(),
            };
            let Ok(permit) = is_stranger(&peer).then(|| strangers.try_acquire()).transpose() else {
                return tracing::warn!(%address, "refused: too many peers without a valid certificate are connected");
            };
            let limit = async {
                if permit.is_some()
                    && tokio::time::timeout(ANONYMOUS_LIFETIME, authenticated.cancelled()).await.is_err()
                {
                    return tracing::debug!(%address, "closed an unauthenticated connection after its timeout");
                }
                drop(permit);
                trust_changed(trust, &chain, certificate.as_ref()).await;
                close.cancel();
                std::future::pending().await
            };
            tokio::select! {
                () = serve_connection(stream, router, peer, Some(connection), close.clone()) => {}
                () = limit => {}
            }
        });
    }
    // Stop accepting connections before waiting for the open ones.
    drop(listener);
    connections.close();
    connections.wait().await;
    Ok(())
}

/// Serves a router on a local socket until stopped. Any process that can open the socket is trusted.
pub async fn serve_local(listener: UnixListener, router: Router, stop: CancellationToken) {
    let (router, connections) = (finished(router), TaskTracker::new());
    while let Some((stream, _address)) = accept(&stop, || listener.accept()).await {
        connections.spawn(serve_connection(stream, router.clone(), Peer::LocalSocket, None, stop.clone()));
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

async fn tls_handshake(
    stream: TcpStream,
    address: SocketAddr,
    acceptor: &TlsAcceptor,
) -> Option<tokio_rustls::server::TlsStream<TcpStream>> {
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%address, %error, "a connection was closed");
        return None;
    }
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, acceptor.accept(stream)).await {
        Ok(Ok(stream)) => return Some(stream),
        Ok(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
            tracing::warn!(%address, reason = stack_api::error::full_text(&error), "refused: the TLS handshake failed");
        }
        Ok(Err(error)) => tracing::debug!(%address, %error, "a TLS handshake was aborted"),
        Err(_elapsed) => tracing::debug!(%address, "a TLS handshake timed out"),
    }
    None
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
