//! Drains the rest of a request body after an early response, such as an error. Otherwise the connection closes while
//! the client is still sending, and the client reports "broken pipe" instead of the real reason.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use http_body_util::BodyExt as _;
use hyper::body::{Frame, SizeHint};

/// Timeout for draining a body.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Wraps a body so that its unread remainder is drained on drop.
pub fn taken(body: Body) -> Body {
    if body.is_end_stream() { body } else { Body::new(DrainOnDrop { body, ended: false }) }
}

struct DrainOnDrop {
    body: Body,
    ended: bool,
}

impl HttpBody for DrainOnDrop {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        self.ended = !matches!(frame, Some(Ok(_)));
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for DrainOnDrop {
    fn drop(&mut self) {
        if self.ended || self.body.is_end_stream() {
            return;
        }
        // There is no runtime during shutdown, which closes all connections anyway.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let mut body = std::mem::take(&mut self.body);
        runtime
            .spawn(tokio::time::timeout(DRAIN_TIMEOUT, async move { while let Some(Ok(_)) = body.frame().await {} }));
    }
}
