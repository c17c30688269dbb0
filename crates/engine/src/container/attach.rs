//! Attached clients: each has a connection to the shim. The shim limits the buffer of a connection and disconnects slow clients,
//! so nothing accumulates here.

use std::io;
use std::path::{Path, PathBuf};

use bytes::{Buf, Bytes, BytesMut};
use parking_lot::Mutex;
use stack_shim::log_record::Stream;
use stack_shim::protocol::{Request, Response};
use stack_shim::stream::{HEADER, MAX_PACKET, Packet, header, read_header};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::oneshot;

use super::shim::Shim;

/// A client's streams to a process, from attaching until the process exits.
#[derive(Debug)]
pub struct Attachment {
    pub input: AttachedInput,
    pub output: AttachedOutput,
    /// Output logged before this time is not sent. Nanoseconds since the Unix epoch; `None` if the process has not
    /// started.
    pub at: Option<u64>,
}

/// A piece of output.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk {
    /// Always stdout if there is a terminal.
    pub source: Stream,
    /// The raw bytes.
    pub bytes: Bytes,
}

/// One half of a connection that may only be established when the container starts.
#[derive(Debug)]
enum Side<T> {
    Waiting(oneshot::Receiver<T>),
    Ready(T),
    Gone,
}

impl<T> Side<T> {
    /// Returns `None` if there will never be a connection. Cancel-safe.
    async fn ready(&mut self) -> Option<&mut T> {
        if let Self::Waiting(receiver) = self {
            *self = receiver.await.map_or(Self::Gone, Self::Ready);
        }
        match self {
            Self::Ready(ready) => Some(ready),
            Self::Waiting(_) | Self::Gone => None,
        }
    }
}

/// Receives output.
#[derive(Debug)]
pub struct AttachedOutput {
    from: Side<OwnedReadHalf>,
    received: BytesMut,
}

impl AttachedOutput {
    /// The next chunk. `None` when the process exits, or when the shim disconnects a slow reader. Cancel-safe.
    ///
    /// # Errors
    /// Fails if the connection breaks or the data violates the protocol.
    pub async fn next(&mut self) -> io::Result<Option<Chunk>> {
        let Some(from) = self.from.ready().await else { return Ok(None) };
        loop {
            if let Some(prefix) = self.received.first_chunk::<HEADER>() {
                let (packet, length) = read_header(*prefix)?;
                if self.received.len() >= HEADER + length {
                    self.received.advance(HEADER);
                    let source = match packet {
                        Packet::Output => Stream::Stdout,
                        Packet::Error => Stream::Stderr,
                        Packet::Input | Packet::EndOfInput => return Err(io::ErrorKind::InvalidData.into()),
                    };
                    return Ok(Some(Chunk { source, bytes: self.received.split_to(length).freeze() }));
                }
            }
            self.received.reserve(MAX_PACKET / 2);
            match from.read_buf(&mut self.received).await {
                Ok(0) => return Ok(None),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return Ok(None),
                Err(error) => return Err(error),
            }
        }
    }
}

/// Sends input. Dropping it does not close the process's stdin; use [`AttachedInput::end`].
#[derive(Debug)]
pub struct AttachedInput {
    to: Side<OwnedWriteHalf>,
}

impl AttachedInput {
    async fn send(&mut self, packet: Packet, content: &[u8]) -> io::Result<()> {
        let gone = || io::Error::new(io::ErrorKind::BrokenPipe, "the process has exited");
        let to = self.to.ready().await.ok_or_else(gone)?;
        let mut bytes = Vec::with_capacity(HEADER + content.len());
        bytes.extend_from_slice(&header(packet, content.len())?);
        bytes.extend_from_slice(content);
        to.write_all(&bytes).await
    }

    /// Sends input, waiting while the process has not read earlier input.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub async fn write(&mut self, input: &[u8]) -> io::Result<()> {
        for part in input.chunks(MAX_PACKET) {
            self.send(Packet::Input, part).await?;
        }
        Ok(())
    }

    /// Closes the process's stdin for all clients, after the pending input. Has no effect on a terminal.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub async fn end(&mut self) -> io::Result<()> {
        self.send(Packet::EndOfInput, &[]).await
    }
}

/// Connects to the shim in `directory`. `request` must be an attach request.
pub(crate) async fn connect(directory: &Path, request: Request) -> io::Result<Attachment> {
    let (at, stream) = converse(directory, request).await?;
    let (reader, writer) = stream.into_split();
    Ok(Attachment {
        input: AttachedInput { to: Side::Ready(writer) },
        output: AttachedOutput { from: Side::Ready(reader), received: BytesMut::new() },
        at: Some(at),
    })
}

async fn converse(directory: &Path, request: Request) -> io::Result<(u64, tokio::net::UnixStream)> {
    let mut shim = Shim::connect(directory).await?;
    match shim.ask(&request).await? {
        Some(Response::Attached { at }) => Ok((at, shim.into_stream())),
        None => Err(io::ErrorKind::ConnectionRefused.into()),
        Some(Response::BadRequest { .. }) => Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "it was started by an older version that does not support attach: restart the container",
        )),
        Some(_) => Err(io::Error::new(io::ErrorKind::InvalidData, "its shim sent an unexpected response")),
    }
}

/// Clients that attached before the process existed.
#[derive(Debug, Default)]
pub(crate) struct Waiting {
    all: Mutex<Vec<Waiter>>,
}

#[derive(Debug)]
struct Waiter {
    request: Request,
    reader: oneshot::Sender<OwnedReadHalf>,
    writer: oneshot::Sender<OwnedWriteHalf>,
}

impl Waiting {
    fn locked(&self) -> parking_lot::MutexGuard<'_, Vec<Waiter>> {
        self.all.lock()
    }

    /// Attaches to a process that has not started yet.
    pub fn add(&self, request: Request) -> Attachment {
        let (reader, from) = oneshot::channel();
        let (writer, to) = oneshot::channel();
        let mut all = self.locked();
        // Drop clients that have disconnected.
        all.retain(|waiter| !waiter.reader.is_closed() || !waiter.writer.is_closed());
        all.push(Waiter { request, reader, writer });
        Attachment {
            input: AttachedInput { to: Side::Waiting(to) },
            output: AttachedOutput { from: Side::Waiting(from), received: BytesMut::new() },
            at: None,
        }
    }

    /// Connects all waiting clients to the shim in `directory`.
    pub async fn connect(&self, directory: PathBuf) {
        let all = std::mem::take(&mut *self.locked());
        for waiter in all {
            match converse(&directory, waiter.request).await {
                Ok((_, stream)) => {
                    let (reader, writer) = stream.into_split();
                    // The client may have disconnected meanwhile.
                    let _ = (waiter.reader.send(reader), waiter.writer.send(writer));
                }
                // The client's streams end immediately.
                Err(error) => tracing::debug!(%error, "could not attach a client"),
            }
        }
    }

    /// Releases all waiting clients, because the process will not start.
    pub fn dismiss(&self) {
        self.locked().clear();
    }
}
