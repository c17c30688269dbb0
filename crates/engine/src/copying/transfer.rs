//! Streams an archive from the writing thread to the client, with backpressure.

use std::io::{self, Write};
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::Stream;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// Maximum number of queued chunks.
const PIECES: usize = 8;
/// Minimum size of every chunk but the last.
const PIECE: usize = 64 << 10;

/// A stream of archive chunks. It fails if the writer does not finish, so that a truncated archive is not mistaken for
/// a complete one.
pub struct ArchiveStream {
    receiver: mpsc::Receiver<Option<Bytes>>,
    over: bool,
}

impl Stream for ArchiveStream {
    type Item = io::Result<Bytes>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<io::Result<Bytes>>> {
        if self.over {
            return Poll::Ready(None);
        }
        self.receiver.poll_recv(context).map(|piece| match piece {
            Some(Some(piece)) => Some(Ok(piece)),
            Some(None) => {
                self.over = true;
                None
            }
            None => {
                self.over = true;
                Some(Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the copy was interrupted")))
            }
        })
    }
}

/// The blocking writer side. Dropping it without [`ChunkWriter::finish`] makes the stream fail.
pub struct ChunkWriter {
    sender: mpsc::Sender<Option<Bytes>>,
    buffer: Vec<u8>,
}

/// Creates both sides of an archive stream. Cancellation aborts it even if the reader or writer is stalled.
#[must_use]
pub fn outgoing(cancelled: CancellationToken) -> (ChunkWriter, ArchiveStream) {
    let (sender, mut written) = mpsc::channel(PIECES);
    let (out, receiver) = mpsc::channel(1);
    stack_spawn::spawn(cancelled.run_until_cancelled_owned(async move {
        while let Some(piece) = written.recv().await {
            if out.send(piece).await.is_err() {
                return;
            }
        }
    }));
    (ChunkWriter { sender, buffer: Vec::with_capacity(PIECE) }, ArchiveStream { receiver, over: false })
}

impl ChunkWriter {
    fn send(&self, piece: Option<Bytes>) -> io::Result<()> {
        self.sender.blocking_send(piece).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    /// Marks the archive as complete.
    ///
    /// # Errors
    /// Fails if the reader is gone.
    pub fn finish(mut self) -> io::Result<()> {
        self.flush()?;
        self.send(None)
    }
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() >= PIECE {
            self.flush()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let piece = std::mem::replace(&mut self.buffer, Vec::with_capacity(PIECE));
        self.send(Some(piece.into()))
    }
}

#[cfg(test)]
mod tests {
    use futures::StreamExt as _;

    use super::*;

    #[tokio::test]
    async fn interrupted_archive_fails_the_stream() {
        let (mut writer, stream) = outgoing(CancellationToken::new());
        let writing = std::thread::spawn(move || {
            writer.write_all(&[1; 3 * PIECE]).unwrap();
            writer.finish().unwrap();
        });
        let pieces: Vec<_> = stream.collect().await;
        writing.join().unwrap();
        assert_eq!(pieces.iter().map(|piece| piece.as_ref().unwrap().len()).sum::<usize>(), 3 * PIECE);

        let (mut writer, stream) = outgoing(CancellationToken::new());
        std::thread::spawn(move || writer.write_all(&[1; PIECE]).unwrap());
        let pieces: Vec<_> = stream.collect().await;
        assert!(pieces.last().unwrap().is_err());
    }

    #[tokio::test]
    async fn cancellation_unblocks_the_writer_of_a_stalled_reader() {
        let cancel = CancellationToken::new();
        let (mut writer, stream) = outgoing(cancel.clone());
        let writing = std::thread::spawn(move || {
            loop {
                if writer.write_all(&[1; PIECE]).is_err() {
                    return;
                }
            }
        });
        cancel.cancel();
        stack_spawn::spawn_blocking(move || writing.join().unwrap()).await.unwrap();
        let pieces: Vec<_> = stream.collect().await;
        assert!(pieces.last().unwrap().is_err());
    }
}
