//! A TCP connection between two hosts that the daemons authenticate, and then hand over to processes that outlive them.
//!
//! It begins as mutual TLS on the cluster's port, with its own ALPN protocol, for one request and its response. Both ends then export
//! a secret from the session (RFC 8446, section 7.5) and leave TLS. The client marks that with one byte, so that neither end reads too far.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use stack_api::routes;
use stack_model::NodeId;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::server::TlsStream;

use crate::Credentials;

pub const PROTOCOL: &[u8] = b"stack-link/1";
const LABEL: &[u8] = b"EXPORTER-stack-link";
const MAX_MESSAGE_BYTES: u32 = 1 << 20;

/// The socket, and the secret that protects what follows on it.
pub type Link = (std::net::TcpStream, [u8; 64]);

async fn send(stream: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> io::Result<()> {
    let length = u32::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), message].concat()).await?;
    stream.flush().await
}

/// Reads the request of a connection with [`PROTOCOL`].
pub async fn receive(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = Some(stream.read_u32().await?).filter(|length| *length <= MAX_MESSAGE_BYTES);
    let mut message = vec![0; length.ok_or(io::ErrorKind::InvalidData)? as usize];
    stream.read_exact(&mut message).await.map(|_| message)
}

/// Returns the response, and the link.
pub async fn connect(
    credentials: &Credentials,
    (node, address): (NodeId, SocketAddr),
    request: &[u8],
) -> io::Result<(Vec<u8>, Link)> {
    let mut config = credentials.client_config().map_err(io::Error::other)?;
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    let name = routes::node_server_name(node).try_into().map_err(io::Error::other)?;
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    let mut stream = TlsConnector::from(Arc::new(config)).connect(name, socket).await?;
    send(&mut stream, request).await?;
    let response = receive(&mut stream).await?;
    let (mut socket, session) = stream.into_inner();
    let secret = session.export_keying_material([0; 64], LABEL, None).map_err(io::Error::other)?;
    socket.write_u8(0).await?;
    Ok((response, (socket.into_std()?, secret)))
}

pub async fn respond(mut stream: TlsStream<TcpStream>, response: &[u8]) -> io::Result<Link> {
    send(&mut stream, response).await?;
    let (mut socket, session) = stream.into_inner();
    let secret = session.export_keying_material([0; 64], LABEL, None).map_err(io::Error::other)?;
    socket.read_u8().await?;
    Ok((socket.into_std()?, secret))
}
