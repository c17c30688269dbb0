//! Drains the rest of a rejected request's body, within limits. If the server closed the connection instead, a client
//! that is still sending would see a connection error rather than the reason.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;

/// The maximum number of bytes to drain before closing the connection.
const MAX_DRAIN_BYTES: usize = 64 * 1024 * 1024;
/// The maximum time to spend draining.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// A body shared between the handler and the middleware that drains it.
#[derive(Clone)]
struct Shared(Arc<Mutex<Body>>);

impl HttpBody for Shared {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut *self.0.lock()).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.0.lock().is_end_stream()
    }

    fn size_hint(&self) -> http_body::SizeHint {
        self.0.lock().size_hint()
    }
}

/// The part of the body that the handler may leave unread.
pub(super) struct Rest(Option<Shared>);

/// Gives the handler the body while keeping a handle to it.
pub(super) fn share(request: Request) -> (Request, Rest) {
    if request.body().is_end_stream() {
        return (request, Rest(None));
    }
    let (parts, body) = request.into_parts();
    let shared = Shared(Arc::new(Mutex::new(body)));
    (Request::from_parts(parts, Body::new(shared.clone())), Rest(Some(shared)))
}

impl Rest {
    /// Drains the rest in the background while the response is sent.
    pub(super) fn discard(self) {
        let Some(mut body) = self.0.filter(|body| !body.is_end_stream()) else { return };
        stack_spawn::spawn(tokio::time::timeout(DRAIN_TIMEOUT, async move {
            let mut left = MAX_DRAIN_BYTES;
            while let Some(Ok(frame)) = body.frame().await {
                left = left.saturating_sub(frame.data_ref().map_or(0, Bytes::len));
                if left == 0 {
                    return;
                }
            }
        }));
    }
}
