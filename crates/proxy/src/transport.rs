//! Connections to tasks. Each carries one request at a time, also in HTTP/2, so that clients share no flow-control window.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::request::Parts;
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{Uri, Version, header};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, ServerName};
use stack_proxy::protocol;
use stack_tls::Verifier;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::Error;
use crate::body::RequestBody;
use crate::sending::poll_send;
use crate::sockets::KEEPALIVE;

/// Allows for one retransmission of the SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// It also limits the head of a response.
const MAX_BUFFER_BYTES: u32 = 128 << 10;
const MAX_RESPONSE_HEADERS: usize = 500;
/// What a client that does not read can keep in memory.
const STREAM_WINDOW_BYTES: u32 = 512 << 10;

pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// Routes to the same backend share only connections with the same key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct PoolKey {
    transport: u64,
    is_http2: bool,
}

pub struct Connection {
    pub key: PoolKey,
    pub sender: Sender,
}

pub enum Sender {
    Http1(http1::SendRequest<RequestBody>),
    Http2(http2::SendRequest<RequestBody>),
}

impl Connection {
    pub fn is_ready(&self) -> bool {
        match &self.sender {
            Sender::Http1(sender) => sender.is_ready(),
            Sender::Http2(sender) => sender.is_ready(),
        }
    }

    pub fn is_closed(&self) -> bool {
        match &self.sender {
            Sender::Http1(sender) => sender.is_closed(),
            Sender::Http2(sender) => sender.is_closed(),
        }
    }
}

#[derive(Default)]
pub struct Transport {
    hash: u64,
    tls: Option<TlsConnector>,
    server_name: Option<ServerName<'static>>,
}

impl Transport {
    pub fn new(config: &protocol::Transport) -> Result<Self, Error> {
        let connector = || -> Result<_, Error> {
            let verifier = match &config.roots {
                Some(pem) => {
                    Verifier::with_roots(CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<_, _>>()?)?
                }
                None => Verifier::insecure(),
            };
            Ok(Arc::new(verifier.client()?.with_no_client_auth()).into())
        };
        Ok(Self {
            hash: BuildHasherDefault::<DefaultHasher>::new().hash_one(config),
            tls: config.tls.then(connector).transpose()?,
            server_name: config.server_name.clone().map(ServerName::try_from).transpose()?,
        })
    }

    pub const fn id(&self) -> u64 {
        self.hash
    }

    pub const fn key(&self, is_http2: bool) -> PoolKey {
        PoolKey { transport: self.hash, is_http2 }
    }

    pub async fn handshake(&self, stream: TcpStream, key: PoolKey) -> Result<Connection, Error> {
        let stream: Box<dyn Stream> = match &self.tls {
            None => Box::new(TaskStream(stream)),
            Some(connector) => {
                let name = self.server_name.clone().unwrap_or(stream.peer_addr()?.ip().into());
                let protocols = vec![if key.is_http2 { b"h2".to_vec() } else { b"http/1.1".to_vec() }];
                Box::new(
                    timeout(HANDSHAKE_TIMEOUT, connector.with_alpn(protocols).connect(name, TaskStream(stream)))
                        .await??,
                )
            }
        };
        let sender = if key.is_http2 {
            let mut builder = http2::Builder::new(TokioExecutor::new());
            builder.initial_stream_window_size(STREAM_WINDOW_BYTES).max_header_list_size(MAX_BUFFER_BYTES);
            let (sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
            stack_spawn::spawn(connection);
            Sender::Http2(sender)
        } else {
            let mut builder = http1::Builder::new();
            // Some servers look headers up by their customary case.
            builder.title_case_headers(true).max_buf_size(MAX_BUFFER_BYTES as usize).max_headers(MAX_RESPONSE_HEADERS);
            let (sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
            stack_spawn::spawn(connection.with_upgrades());
            Sender::Http1(sender)
        };
        Ok(Connection { key, sender })
    }
}

/// Pure. The URI is in origin form for HTTP/1. In HTTP/2 it is absolute, and replaces `Host`.
pub fn set_target(request: &mut Parts, target: PathAndQuery, is_http2: bool, is_tls: bool) -> Option<()> {
    let mut uri = http::uri::Parts::default();
    uri.path_and_query = Some(target);
    if is_http2 {
        uri.scheme = Some(if is_tls { Scheme::HTTPS } else { Scheme::HTTP });
        uri.authority = Some(Authority::try_from(request.headers.remove(header::HOST)?.as_bytes()).ok()?);
    }
    request.version = if is_http2 { Version::HTTP_2 } else { Version::HTTP_11 };
    request.uri = Uri::from_parts(uri).ok()?;
    Some(())
}

pub async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await??;
    stream.set_nodelay(true)?;
    socket2::SockRef::from(&stream).set_tcp_keepalive(&KEEPALIVE)?;
    Ok(stream)
}

/// Ignores failed writes. A task may respond and close in the middle of an upload, and hyper would not read that response.
struct TaskStream(TcpStream);

impl AsyncRead for TaskStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for TaskStream {
    /// Relays of upgraded connections use this, and must notice a failure.
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = poll_send(&mut self.0, context, data);
        written.map(|result| result.or_else(|_| Ok(data.iter().map(|slice| slice.len()).sum())))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}
