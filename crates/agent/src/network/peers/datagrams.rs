//! Carries the datagrams of WireGuard over the connection between two daemons, if UDP has no path between them.
//!
//! A socket on loopback stands for one key of the peer. Each direction is the body of one request. A frame has the source port and
//! the length in two bytes each, and the datagram.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use futures::StreamExt as _;
use stack_faults::Backoff;
use stack_model::NodeId;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::net::UdpSocket;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::other_hosts::OpenHost;

pub(super) const PATH: &str = "/internal/tunnel/datagrams";
const MAX_DATAGRAM: usize = u16::MAX as usize;
/// A chunk of the body takes further datagrams up to this size.
const BATCH: usize = 32 * 1024;
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

/// The socket's receive buffer is the only queue: it drops what the connection cannot carry.
pub(super) struct Forwarder {
    pub(super) socket: Arc<UdpSocket>,
    pub(super) endpoint: SocketAddr,
    /// The peer relays, too, for as long as it has such a request.
    pub(super) requests_relay: bool,
    _sending: AbortOnDropHandle<()>,
}

impl Forwarder {
    /// `port` is that of the peer's key. Only datagrams from `own_ports` are sent.
    pub(super) fn start(
        open: OpenHost,
        host: (NodeId, SocketAddr),
        port: u16,
        own_ports: [u16; 2],
        requests_relay: bool,
    ) -> io::Result<Self> {
        let socket = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
        socket.set_nonblocking(true)?;
        let (endpoint, socket) = (socket.local_addr()?, Arc::new(UdpSocket::from_std(socket)?));
        let sending =
            send(open, host, format!("{PATH}?port={port}&relay={requests_relay}"), Arc::clone(&socket), own_ports);
        Ok(Self { socket, endpoint, requests_relay, _sending: AbortOnDropHandle::new(stack_spawn::spawn(sending)) })
    }
}

async fn send(open: OpenHost, host: (NodeId, SocketAddr), path: String, socket: Arc<UdpSocket>, own_ports: [u16; 2]) {
    let mut backoff = BACKOFF;
    loop {
        // The connection owns the body, and would go on reading from the socket.
        let attempt = CancellationToken::new();
        let _end = attempt.clone().drop_guard();
        let frames = futures::stream::unfold(
            (Arc::clone(&socket), vec![0; MAX_DATAGRAM]),
            move |(socket, mut buffer)| async move {
                Some((read_batch(&socket, &mut buffer, own_ports).await, (socket, buffer)))
            },
        );
        match open(host, path.clone(), Some(frames.take_until(attempt.cancelled_owned()).boxed())).await {
            Ok(mut response) => {
                backoff.reset();
                while let Some(Ok(_)) = response.next().await {}
            }
            Err(error) => tracing::debug!(node = %host.0, %error, "cannot relay a tunnel"),
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

async fn read_batch(socket: &UdpSocket, buffer: &mut [u8], own_ports: [u16; 2]) -> io::Result<Bytes> {
    let mut batch = Vec::new();
    while batch.len() < BATCH {
        let (length, from) = match socket.try_recv_from(buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock && !batch.is_empty() => break,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => socket.recv_from(buffer).await?,
            received => received?,
        };
        if let (true, Ok(size), Some(datagram)) =
            (own_ports.contains(&from.port()), u16::try_from(length), buffer.get(..length))
        {
            batch.extend(from.port().to_be_bytes());
            batch.extend(size.to_be_bytes());
            batch.extend(datagram);
        }
    }
    Ok(batch.into())
}

/// Passes each datagram to WireGuard at `port`, from the socket that stands for its source port. Returns with the end of the body.
pub(super) async fn receive(
    mut frames: impl AsyncRead + Unpin,
    port: u16,
    socket_of: impl Fn(u16) -> Option<Arc<UdpSocket>>,
) -> io::Result<()> {
    let mut datagram = Vec::new();
    loop {
        let source = frames.read_u16().await?;
        datagram.resize(frames.read_u16().await?.into(), 0);
        frames.read_exact(&mut datagram).await?;
        if let Some(socket) = socket_of(source) {
            // Like any link, this one may lose packets.
            let _ = socket.send_to(&datagram, (Ipv4Addr::LOCALHOST, port)).await;
        }
    }
}
