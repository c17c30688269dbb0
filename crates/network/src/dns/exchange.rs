//! One query to one upstream server, over UDP, or TCP for large answers.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, UdpSocket};

use super::message::{ParsedQuery, Reply, UpstreamPacket, parse_response, question};
use crate::in_namespace;

/// An upstream query failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExchangeError {
    #[error("could not encode the query")]
    Question(#[source] hickory_proto::ProtoError),
    #[error("the server is unreachable")]
    Network(#[from] io::Error),
    #[error("no response within {} ms", timeout.as_millis())]
    Timeout { timeout: Duration },
    #[error("the response is malformed")]
    Malformed,
}

/// The network namespace that a query is sent from.
#[derive(Debug, Clone)]
pub(crate) enum QueryNamespace {
    /// The network namespace of this process.
    Host,
    /// A container's network namespace.
    Namespace(Arc<File>),
}

impl QueryNamespace {
    /// Creates a socket in the namespace. Entering another namespace needs a dedicated thread.
    async fn make<T: Send + 'static>(&self, make: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
        match self {
            Self::Host => make(),
            Self::Namespace(netns) => {
                let netns = Arc::clone(netns);
                stack_spawn::spawn_blocking(move || in_namespace(&netns, make)).await.map_err(io::Error::other)?
            }
        }
    }
}

/// Queries a server. The timeout covers the whole exchange, including a retry over TCP.
pub(crate) async fn ask(
    place: &QueryNamespace,
    server: SocketAddr,
    asked: &ParsedQuery,
    extended: bool,
    timeout: Duration,
) -> Result<Reply, ExchangeError> {
    let id = rand::random();
    let bytes = question(asked, id, extended).map_err(ExchangeError::Question)?;
    let exchange = async {
        match ask_udp(place, server, asked, id, &bytes).await? {
            Some(reply) => Ok(reply),
            None => ask_tcp(place, server, asked, id, &bytes).await,
        }
    };
    tokio::time::timeout(timeout, exchange).await.unwrap_or(Err(ExchangeError::Timeout { timeout }))
}

/// Returns `None` if the response is truncated.
async fn ask_udp(
    place: &QueryNamespace,
    server: SocketAddr,
    asked: &ParsedQuery,
    id: u16,
    bytes: &[u8],
) -> Result<Option<Reply>, ExchangeError> {
    // Each query gets its own connected socket on a random port, so a spoofed response must guess the port as well as
    // the id.
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let socket = place.make(move || std::net::UdpSocket::bind((any, 0))).await?;
    socket.set_nonblocking(true)?;
    let socket = UdpSocket::from_std(socket)?;
    socket.connect(server).await?;
    socket.send(bytes).await?;
    let mut buffer = vec![0; 4096];
    loop {
        let length = socket.recv(&mut buffer).await?;
        match parse_response(buffer.get(..length).unwrap_or_default(), asked, id) {
            UpstreamPacket::Reply(reply) => return Ok(Some(*reply)),
            UpstreamPacket::Truncated => return Ok(None),
            UpstreamPacket::Malformed => return Err(ExchangeError::Malformed),
            UpstreamPacket::Other => {}
        }
    }
}

async fn ask_tcp(
    place: &QueryNamespace,
    server: SocketAddr,
    asked: &ParsedQuery,
    id: u16,
    bytes: &[u8],
) -> Result<Reply, ExchangeError> {
    let socket = place
        .make(move || match server {
            SocketAddr::V4(_) => TcpSocket::new_v4(),
            SocketAddr::V6(_) => TcpSocket::new_v6(),
        })
        .await?;
    let mut stream = socket.connect(server).await?;
    let length = u16::try_from(bytes.len()).map_err(|_| ExchangeError::Malformed)?;
    let mut frame = Vec::with_capacity(2 + bytes.len());
    frame.extend(length.to_be_bytes());
    frame.extend(bytes);
    stream.write_all(&frame).await?;
    let length = stream.read_u16().await?;
    let mut buffer = vec![0; usize::from(length)];
    stream.read_exact(&mut buffer).await?;
    match parse_response(&buffer, asked, id) {
        UpstreamPacket::Reply(reply) => Ok(*reply),
        UpstreamPacket::Truncated | UpstreamPacket::Malformed | UpstreamPacket::Other => Err(ExchangeError::Malformed),
    }
}
