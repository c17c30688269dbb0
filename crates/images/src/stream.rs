//! Bridges an async stream to a blocking reader, because unpacking runs on its own thread.

use std::io::{self, Read};

use bytes::Bytes;
use futures::FutureExt as _;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::mpsc;

/// Channel capacity in chunks.
const MAX_QUEUED_CHUNKS: usize = 8;
/// Read chunk size in bytes.
const CHUNK_SIZE: usize = 128 << 10;

/// The sending half. Dropping it without `finish` makes the reader fail instead of seeing a truncated stream.
pub struct ChannelWriter {
    sender: mpsc::Sender<Option<Bytes>>,
}

/// The blocking half. Must not be read on an async runtime thread.
pub struct ChannelReader {
    receiver: mpsc::Receiver<Option<Bytes>>,
    piece: Bytes,
    ended: bool,
}

/// Creates a connected writer and reader.
pub fn channel() -> (ChannelWriter, ChannelReader) {
    let (sender, receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
    (ChannelWriter { sender }, ChannelReader { receiver, piece: Bytes::new(), ended: false })
}

impl ChannelWriter {
    /// Sends a chunk. Returns false if the reader was dropped.
    pub async fn send(&self, piece: Bytes) -> bool {
        piece.is_empty() || self.sender.send(Some(piece)).await.is_ok()
    }

    /// [`Self::send`] for a blocking thread.
    pub(crate) fn blocking_send(&self, piece: Bytes) -> bool {
        self.sender.blocking_send(Some(piece)).is_ok()
    }

    /// Signals the end of the stream.
    pub async fn finish(self) {
        // Ignore the error if the reader was dropped.
        let _ = self.sender.send(None).await;
    }
}

impl Read for ChannelReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.piece.is_empty() && !self.ended {
            match self.receiver.blocking_recv() {
                Some(Some(piece)) => self.piece = piece,
                Some(None) => self.ended = true,
                None => return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the transfer was interrupted")),
            }
        }
        let count = self.piece.len().min(buffer.len());
        buffer[..count].copy_from_slice(&self.piece.split_to(count));
        Ok(count)
    }
}

/// Copies `reader` into the channel. A read error is returned, and also makes the channel's reader fail.
pub async fn pump(mut reader: impl AsyncRead + Unpin, writer: ChannelWriter) -> io::Result<()> {
    let mut buffer = bytes::BytesMut::new();
    loop {
        // Small chunks share one allocation.
        if buffer.capacity() < CHUNK_SIZE / 4 {
            buffer = bytes::BytesMut::with_capacity(CHUNK_SIZE);
        }
        let mut count = reader.read_buf(&mut buffer).await?;
        // Clients send each file header in a separate packet, so coalesce the available packets into one chunk.
        while count > 0 && buffer.len() < buffer.capacity() {
            match reader.read_buf(&mut buffer).now_or_never() {
                Some(next) => count = next?,
                None => break,
            }
        }
        if !writer.send(buffer.split().freeze()).await {
            return Ok(());
        }
        if count == 0 {
            writer.finish().await;
            return Ok(());
        }
    }
}
