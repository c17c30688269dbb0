//! Hijacked connections, which carry a process's streams in both directions after the response head.

use std::io;
use std::os::fd::AsRawFd as _;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use hyper_util::server::conn::auto::upgrade::{Parts, downcast};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};
use tokio::net::unix::OwnedWriteHalf;
use tokio::time::Sleep;

use crate::frame::Framing;
use crate::listener::Connection;
use crate::version::ApiVersion;

/// Since this API version, the content type indicates whether a stream is multiplexed.
const MULTIPLEXED_CONTENT_TYPE_SINCE: ApiVersion = ApiVersion { major: 1, minor: 42 };
/// Timeout for draining a client's input after the output has ended. Closing with unread input resets the connection,
/// and the client loses output.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between checks of the socket's send queue.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Maximum number of checks.
const MAX_POLLS: u32 = 500;

/// Input from the client.
pub(super) type Reader = Box<dyn AsyncRead + Send + Unpin>;
/// Output to the client.
pub(super) type Writer = Box<dyn AsyncWrite + Send + Unpin>;
/// A session on a hijacked connection.
pub(super) type BoxedFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A connection that the client asked to upgrade after the response.
pub(super) struct Hijack(Option<OnUpgrade>);

impl Hijack {
    pub fn of(request: &mut Request) -> Self {
        let asks = request.headers().contains_key(header::UPGRADE);
        Self(request.extensions_mut().remove::<OnUpgrade>().filter(|_| asks))
    }

    /// Whether the client requested an upgrade. Without one it cannot send input.
    pub fn has_connection(&self) -> bool {
        self.0.is_some()
    }

    /// Switches protocols and hands over the connection.
    pub fn exchange(
        self,
        protocol: &'static str,
        serve: impl FnOnce(Reader, Writer) -> BoxedFuture + Send + 'static,
    ) -> Response {
        if let Some(upgrade) = self.0 {
            stack_spawn::spawn(async move {
                match upgrade.await {
                    Ok(upgraded) => {
                        let (reader, writer) = halves(upgraded);
                        serve(reader, writer).await;
                    }
                    Err(error) => tracing::debug!(%error, "a client disconnected before its connection was upgraded"),
                }
            });
        }
        let headers = [(header::CONNECTION, "Upgrade"), (header::UPGRADE, protocol)];
        (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
    }

    /// Responds and runs `conversation` on the connection. A client that did not request an upgrade gets the output as
    /// the response body and cannot send input.
    pub fn serve(
        self,
        framing: Framing,
        version: ApiVersion,
        conversation: impl FnOnce(Reader, Writer) -> BoxedFuture + Send + 'static,
    ) -> Response {
        let content = match framing {
            Framing::Multiplexed if version >= MULTIPLEXED_CONTENT_TYPE_SINCE => {
                "application/vnd.docker.multiplexed-stream"
            }
            Framing::Multiplexed | Framing::Raw => "application/vnd.docker.raw-stream",
        };
        let Some(upgrade) = self.0 else {
            let (ours, theirs) = tokio::io::duplex(64 * 1024);
            stack_spawn::spawn(conversation(Box::new(tokio::io::empty()), Box::new(ours)));
            let chunks = tokio_util::io::ReaderStream::new(theirs);
            return ([(header::CONTENT_TYPE, content)], Body::from_stream(chunks)).into_response();
        };
        stack_spawn::spawn(async move {
            match upgrade.await {
                Ok(upgraded) => {
                    let (reader, writer) = halves(upgraded);
                    conversation(reader, writer).await;
                }
                Err(error) => tracing::debug!(%error, "a client disconnected before its connection was upgraded"),
            }
        });
        let headers = [(header::CONTENT_TYPE, content), (header::CONNECTION, "Upgrade"), (header::UPGRADE, "tcp")];
        (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
    }
}

fn halves(upgraded: Upgraded) -> (Reader, Writer) {
    match downcast::<TokioIo<Connection>>(upgraded) {
        Ok(Parts { io, read_buf, .. }) => {
            let (rest, stream) = io.into_inner().into_parts();
            let (reader, writer) = stream.into_split();
            let read = io::Cursor::new(read_buf).chain(io::Cursor::new(rest));
            (Box::new(read.chain(reader)), Box::new(AfterHead::new(writer)))
        }
        Err(upgraded) => {
            let (reader, writer) = tokio::io::split(TokioIo::new(upgraded));
            (Box::new(reader), Box::new(writer))
        }
    }
}

/// Drains a client's remaining input in the background, so that the client can read all output.
pub(super) fn take_rest(mut reader: impl AsyncRead + Send + Unpin + 'static) {
    stack_spawn::spawn(async move {
        // The client may have disconnected, or may never stop sending.
        let _ = tokio::time::timeout(FLUSH_TIMEOUT, tokio::io::copy(&mut reader, &mut tokio::io::sink())).await;
    });
}

/// Delays the first write until the client has read the response headers. Some clients read the headers through a
/// buffer and discard the rest of that buffer. This affects docker-py, and therefore Testcontainers and Ansible.
struct AfterHead {
    writer: OwnedWriteHalf,
    /// The timer for the next check and the number of checks left. `None` once the head has been read.
    waits: Option<(Pin<Box<Sleep>>, u32)>,
}

impl AfterHead {
    fn new(writer: OwnedWriteHalf) -> Self {
        Self { writer, waits: Some((Box::pin(tokio::time::sleep(Duration::ZERO)), MAX_POLLS)) }
    }
}

nix::ioctl_read_bad!(
    /// The size of a local socket's send queue, which is the memory used by data that the peer has not read.
    unread_bytes,
    nix::libc::TIOCOUTQ,
    nix::libc::c_int
);

fn is_read(writer: &OwnedWriteHalf) -> bool {
    let mut left = 0;
    // SAFETY: the file descriptor stays open while `writer` is borrowed, and the call writes one integer.
    let asked = unsafe { unread_bytes(writer.as_ref().as_raw_fd(), &raw mut left) };
    asked.is_err() || left == 0
}

impl AsyncWrite for AfterHead {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        while let Some((look, left)) = &mut this.waits {
            if *left == 0 || is_read(&this.writer) {
                this.waits = None;
                break;
            }
            ready!(look.as_mut().poll(context));
            look.as_mut().reset(tokio::time::Instant::now() + POLL_INTERVAL);
            *left -= 1;
        }
        Pin::new(&mut this.writer).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;
    use tokio::net::UnixStream;

    use super::*;

    #[tokio::test]
    async fn nothing_is_written_until_the_head_is_read() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        let (_reader, mut writer) = ours.into_split();
        writer.write_all(b"head").await.unwrap();
        let mut writer = AfterHead::new(writer);
        let mut writing = std::pin::pin!(writer.write_all(b"output"));
        assert!(futures::poll!(&mut writing).is_pending(), "the head is still unread");
        let mut buffer = [0; 64];
        let length = theirs.read(&mut buffer).await.unwrap();
        assert_eq!(&buffer[..length], b"head");
        writing.await.unwrap();
        let length = theirs.read(&mut buffer).await.unwrap();
        assert_eq!(&buffer[..length], b"output");
    }

    #[tokio::test]
    async fn waiting_for_a_client_that_never_reads_times_out() {
        let (ours, _theirs) = UnixStream::pair().unwrap();
        let (_reader, mut writer) = ours.into_split();
        writer.write_all(b"head").await.unwrap();
        tokio::time::timeout(Duration::from_secs(60), AfterHead::new(writer).write_all(b"output"))
            .await
            .unwrap()
            .unwrap();
    }
}
