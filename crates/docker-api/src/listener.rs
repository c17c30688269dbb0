//! Listener for the local socket. It accepts unescaped `"`, `<` and `>` in URLs, such as
//! `/containers/json?filters={"name":["web"]}`, because Docker does and scripts rely on it.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::task::{Context, Poll, ready};

use axum::extract::connect_info::Connected;
use axum::serve::{IncomingStream, Listener};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::unix::SocketAddr;
use tokio::net::{UnixListener, UnixStream};

/// What the requests of one connection share. The Docker CLI sends all requests of a command on one.
#[derive(Debug, Clone, Default)]
pub struct ConnectionState {
    /// The revision of its last change of a service.
    pub last_change: Arc<AtomicU64>,
}

impl Connected<IncomingStream<'_, DockerListener>> for ConnectionState {
    fn connect_info(_stream: IncomingStream<'_, DockerListener>) -> Self {
        Self::default()
    }
}

/// A local socket for [`axum::serve`].
#[derive(Debug)]
pub struct DockerListener(UnixListener);

impl DockerListener {
    /// Wraps a bound socket.
    #[must_use]
    pub fn new(listener: UnixListener) -> Self {
        Self(listener)
    }
}

impl Listener for DockerListener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        let (stream, address) = Listener::accept(&mut self.0).await;
        (Connection { stream, heads: Some(Heads::default()), ready: Vec::new(), taken: 0 }, address)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

#[derive(Debug)]
pub struct Connection {
    stream: UnixStream,
    /// Parser state for HTTP request headers. `None` once a body or another protocol starts, after which input passes
    /// through unchanged.
    heads: Option<Heads>,
    /// Data that was read but not yet returned.
    ready: Vec<u8>,
    taken: usize,
}

impl Connection {
    /// Returns the buffered data and the underlying connection.
    pub(crate) fn into_parts(mut self) -> (Vec<u8>, UnixStream) {
        (self.ready.split_off(self.taken), self.stream)
    }
}

/// Read buffer size.
const READ: usize = 8 << 10;

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.taken == this.ready.len() {
            let Some(heads) = &mut this.heads else { return Pin::new(&mut this.stream).poll_read(context, buffer) };
            let mut bytes = [0; READ];
            let mut read = ReadBuf::new(&mut bytes);
            ready!(Pin::new(&mut this.stream).poll_read(context, &mut read))?;
            (this.ready, this.taken) = (Vec::with_capacity(read.filled().len()), 0);
            if heads.pass(read.filled(), &mut this.ready) {
                this.heads = None;
            }
        }
        let rest = this.ready.get(this.taken..).unwrap_or_default();
        let rest = rest.get(..buffer.remaining()).unwrap_or(rest);
        buffer.put_slice(rest);
        this.taken += rest.len();
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

/// Pure. Tracks the parser position within a connection's request heads.
#[derive(Debug, Default)]
struct Heads {
    /// Number of complete lines in the current head.
    lines: usize,
    /// The start of the current line, lowercased.
    line: Vec<u8>,
    /// Whether this request head is followed by a body or another protocol instead of another request.
    is_last: bool,
}

/// Number of bytes inspected per line.
const INSPECTED_BYTES: usize = 40;

impl Heads {
    /// Copies bytes, percent-encoding the special characters in request lines. Returns true once a body or another
    /// protocol starts, because that data must not be rewritten.
    fn pass(&mut self, bytes: &[u8], to: &mut Vec<u8>) -> bool {
        for (index, &byte) in bytes.iter().enumerate() {
            match byte {
                b'"' if self.lines == 0 => to.extend(b"%22"),
                b'<' if self.lines == 0 => to.extend(b"%3C"),
                b'>' if self.lines == 0 => to.extend(b"%3E"),
                byte => to.push(byte),
            }
            if byte != b'\n' {
                if self.line.len() < INSPECTED_BYTES && byte != b'\r' {
                    self.line.push(byte.to_ascii_lowercase());
                }
                continue;
            }
            if self.line.is_empty() && self.lines > 0 {
                if self.is_last {
                    to.extend_from_slice(bytes.get(index + 1..).unwrap_or_default());
                    return true;
                }
                self.lines = 0;
                continue;
            }
            // Ignore empty lines before a request.
            self.lines += usize::from(!self.line.is_empty());
            self.is_last |= self.brings_more();
            self.line.clear();
        }
        false
    }

    fn brings_more(&self) -> bool {
        let length = self.line.strip_prefix(b"content-length:").map(|value| value.trim_ascii() != b"0");
        // Binary frames follow the HTTP/2 preface.
        let is_http2 = self.line == b"pri * http/2.0";
        is_http2
            || length.unwrap_or(false)
            || self.line.starts_with(b"transfer-encoding:")
            || self.line.starts_with(b"upgrade:")
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn passed(text: &str, at: usize) -> String {
        let (mut heads, mut to, mut is_over) = (Heads::default(), Vec::new(), false);
        for piece in text.as_bytes().chunks(at) {
            if is_over {
                to.extend_from_slice(piece);
            } else {
                is_over = heads.pass(piece, &mut to);
            }
        }
        String::from_utf8(to).unwrap()
    }

    #[test]
    fn request_lines_are_escaped_and_bodies_are_unchanged() {
        let get = "GET /x?f={\"a\":[\"b\"]} HTTP/1.1\r\nHost: \"d\"\r\nContent-Length: 0\r\n\r\n";
        let written = "GET /x?f={%22a%22:[%22b%22]} HTTP/1.1\r\nHost: \"d\"\r\nContent-Length: 0\r\n\r\n";
        let post = "POST /x?a=<b> HTTP/1.1\r\ncontent-length: 9\r\n\r\n\"GET \"\r\n\"";
        let sent = "POST /x?a=%3Cb%3E HTTP/1.1\r\ncontent-length: 9\r\n\r\n\"GET \"\r\n\"";
        for at in [1, 7, 1000] {
            assert_eq!(passed(&format!("{get}{get}{post}{get}"), at), format!("{written}{written}{sent}{get}"));
        }
    }

    #[test]
    fn http2_frames_are_unchanged() {
        let text = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\"<>";
        assert_eq!(passed(text, 5), text);
    }

    proptest! {
        #[test]
        fn input_without_special_characters_is_unchanged(text in "[A-Za-z:\r\n 0-9]{0,200}", at in 1usize..20) {
            prop_assert_eq!(passed(&text, at), text);
        }
    }
}
