//! Keeps empty DATA frames off the connections between hosts.
//!
//! h2 takes the 101st of them in the lifetime of a connection for an attack, and closes it with all its streams. Each relayed
//! stream would add one, because the empty frame that ends it arrives as an ordinary chunk.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};

pub struct WithoutEmptyChunks<B>(pub B);

impl<B: Body<Data = Bytes> + Unpin> Body for WithoutEmptyChunks<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        loop {
            match ready!(Pin::new(&mut self.0).poll_frame(context)) {
                Some(Ok(frame)) if frame.data_ref().is_some_and(Bytes::is_empty) => {}
                other => return Poll::Ready(other),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}
