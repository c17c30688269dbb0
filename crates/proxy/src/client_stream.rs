//! The bytes of a client before hyper parses them.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use percent_encoding::percent_encode_byte;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::connection::{Client, MAX_HEAD_BYTES};
use crate::transport::Stream;

/// The start of the connection preface.
const HTTP2: &[u8] = b"PRI *";

/// Fills [`Client::raw_head`] and [`Client::is_writing`], and escapes request targets.
pub struct ClientStream {
    stream: Box<dyn Stream>,
    client: Arc<Client>,
    /// Read from the stream, and not yet by hyper.
    unread: Vec<u8>,
    /// `None` until the first bytes have arrived.
    is_http2: Option<bool>,
    position: Position,
}

/// The position in the head of an HTTP/1 request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    Method,
    Path,
    Query,
    Rest,
}

impl Position {
    /// Pure. Copies a part of a head, and percent-encodes the characters of the target that servers accept and the URI parser
    /// does not.
    fn escape(&mut self, mut input: &[u8], output: &mut Vec<u8>) {
        while let Some((&byte, rest)) = input.split_first().filter(|_| *self != Self::Rest) {
            match (*self, byte) {
                (Self::Path, b'<' | b'>' | b'`') | (Self::Query, b'<' | b'>' | b'"') => {
                    output.extend_from_slice(percent_encode_byte(byte).as_bytes());
                }
                _ => output.push(byte),
            }
            *self = match (*self, byte) {
                (Self::Method, b'A'..=b'Z') => Self::Method,
                (Self::Method, b' ') => Self::Path,
                (Self::Method, _) | (_, ..=b' ') => Self::Rest,
                (Self::Path, b'?') => Self::Query,
                (same, _) => same,
            };
            input = rest;
        }
        output.extend_from_slice(input);
    }
}

impl ClientStream {
    pub fn new(stream: Box<dyn Stream>, client: Arc<Client>) -> Self {
        Self { stream, client, unread: Vec::new(), is_http2: None, position: Position::Method }
    }

    /// Takes back what hyper has read and not used.
    pub fn with_unread(self, bytes: &[u8]) -> Self {
        Self { unread: [bytes, &self.unread].concat(), ..self }
    }

    pub fn is_http2(&self) -> bool {
        self.is_http2 == Some(true)
    }

    /// Waits without a buffer. Cancel-safe.
    pub async fn wait_for_request(&mut self) -> io::Result<()> {
        std::future::poll_fn(|context| {
            while self.unread.len() < HTTP2.len() {
                let mut bytes = [0; 1024];
                let mut buffer = ReadBuf::new(&mut bytes);
                ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer))?;
                if buffer.filled().is_empty() {
                    return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
                }
                let escaped = self.record(buffer.filled());
                self.unread.extend_from_slice(escaped.as_deref().unwrap_or(buffer.filled()));
            }
            self.is_http2.get_or_insert(self.unread.starts_with(HTTP2));
            Poll::Ready(Ok(()))
        })
        .await
    }

    /// Returns the bytes that replace these, if they differ.
    fn record(&mut self, bytes: &[u8]) -> Option<Vec<u8>> {
        if self.is_http2() || self.client.has_requests() {
            return None;
        }
        let mut head = self.client.raw_head.lock();
        let start = head.len();
        // A body must never change.
        if start > MAX_HEAD_BYTES as usize || self.client.open_uploads.load(Relaxed) > 0 {
            return None;
        }
        if start == 0 {
            self.position = Position::Method;
        }
        head.reserve(bytes.len());
        self.position.escape(bytes, &mut head);
        (head.len() - start > bytes.len()).then(|| head[start..].to_vec())
    }
}

impl AsyncRead for ClientStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.is_empty() {
            let start = buffer.filled().len();
            ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
            let Some(escaped) = self.record(&buffer.filled()[start..]) else { return Poll::Ready(Ok(())) };
            buffer.set_filled(start);
            self.unread = escaped;
        }
        let (taken, rest) = self.unread.split_at(self.unread.len().min(buffer.remaining()));
        buffer.put_slice(taken);
        self.unread = rest.to_vec();
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for ClientStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(data)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.client.is_writing.store(true, Relaxed);
        Pin::new(&mut self.stream).poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context).map_ok(|()| self.client.is_writing.store(false, Relaxed))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.client.is_writing.store(true, Relaxed);
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_target_is_escaped_however_it_arrives() {
        let request = "POST /`\"?q=<\"`> HTTP/1.1\r\nA: \"<\r\n\r\nGET /< ";
        for size in 1..=request.len() {
            let (mut position, mut output) = (Position::Method, Vec::new());
            request.as_bytes().chunks(size).for_each(|part| position.escape(part, &mut output));
            assert_eq!(output, b"POST /%60\"?q=%3C%22`%3E HTTP/1.1\r\nA: \"<\r\n\r\nGET /< ");
        }
    }
}
