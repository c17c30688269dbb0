//! h2 flushes after each DATA frame. Joining the frames of one poll saves a TLS record and a system call for each small response.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::transport::Stream;

/// The payload of a TLS record.
const CAPACITY: usize = 16 << 10;

/// Ignores flushes. The future that writes to it must run in [`Self::drive`].
pub struct Coalescing<S>(Arc<Mutex<Buffered<S>>>);

struct Buffered<S> {
    stream: S,
    /// Without an allocation while it is empty.
    unsent: BytesMut,
}

impl<S: Stream> Buffered<S> {
    fn poll_drain(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.unsent.advance(count),
            }
        }
        self.unsent = BytesMut::new();
        Poll::Ready(Ok(()))
    }

    fn poll_flush(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_drain(context))?;
        Pin::new(&mut self.stream).poll_flush(context)
    }
}

impl<S> Clone for Coalescing<S> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<S: Stream> Coalescing<S> {
    pub fn new(stream: S) -> Self {
        Self(Arc::new(Mutex::new(Buffered { stream, unsent: BytesMut::new() })))
    }

    /// Flushes after each poll of `connection`, until that ends or the stream fails. Cancel-safe.
    pub async fn drive(&self, connection: &mut (impl Future + Unpin)) {
        std::future::poll_fn(|context| {
            let outcome = Pin::new(&mut *connection).poll(context).map(drop);
            let has_failed = matches!(self.0.lock().poll_flush(context), Poll::Ready(Err(_)));
            if has_failed { Poll::Ready(()) } else { outcome }
        })
        .await;
    }
}

impl<S: Stream> AsyncRead for Coalescing<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(context, buffer)
    }
}

impl<S: Stream> AsyncWrite for Coalescing<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let (mut buffered, size) = (self.0.lock(), data.iter().map(|slice| slice.len()).sum::<usize>());
        if buffered.unsent.len() + size > CAPACITY {
            ready!(buffered.poll_drain(context))?;
        }
        if size >= CAPACITY {
            return Pin::new(&mut buffered.stream).poll_write_vectored(context, data);
        }
        let room = CAPACITY - buffered.unsent.len();
        buffered.unsent.reserve(room);
        data.iter().for_each(|slice| buffered.unsent.extend_from_slice(slice));
        Poll::Ready(Ok(size))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut buffered = self.0.lock();
        ready!(buffered.poll_flush(context))?;
        Pin::new(&mut buffered.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn a_slow_reader_gets_all_bytes_in_order_while_the_writer_waits() {
        let (near, mut far) = tokio::io::duplex(1000);
        let sizes = [9, CAPACITY - 9, 1, CAPACITY, 3 * CAPACITY, 5000, 7];
        let parts: Vec<Vec<u8>> = (0..).zip(sizes).map(|(byte, size)| vec![byte; size]).collect();
        let (stream, mut received) = (Coalescing::new(near), vec![0; sizes.iter().sum()]);
        let mut writer = Box::pin(async {
            for part in &parts {
                stream.clone().write_all(part).await.unwrap();
            }
            std::future::pending::<()>().await;
        });
        tokio::select! {
            () = stream.drive(&mut writer) => {}
            _ = far.read_exact(&mut received) => {}
        }
        assert_eq!(received, parts.concat());
    }
}
