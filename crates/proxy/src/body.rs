//! Bodies in both directions. They are streamed, never buffered.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use tokio::time::Sleep;

use crate::handler::Exchange;
use crate::{Error, now};

#[derive(Debug, thiserror::Error)]
#[error("the client stopped sending the request body")]
pub struct UploadTimeout;

/// `None` is an empty body.
#[derive(Default)]
pub struct RequestBody(Option<Box<Upload>>);

struct Upload {
    body: Incoming,
    /// When the backend last took data.
    progress: Arc<AtomicU64>,
    timeout: Option<Duration>,
    /// Runs while the client is silent.
    timer: Option<Pin<Box<Sleep>>>,
}

impl RequestBody {
    /// `timeout` limits the client's silence, not the duration of the upload.
    pub fn new(body: Incoming, timeout: Option<Duration>) -> Self {
        Self((!body.is_end_stream()).then(|| Box::new(Upload { body, progress: Arc::default(), timeout, timer: None })))
    }

    /// When the backend last took data. `None` for an empty body.
    pub fn progress(&self) -> Option<Arc<AtomicU64>> {
        self.0.as_ref().map(|upload| Arc::clone(&upload.progress))
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let Some(upload) = &mut self.0 else { return Poll::Ready(None) };
        if let Poll::Ready(frame) = Pin::new(&mut upload.body).poll_frame(context) {
            upload.timer = None;
            upload.progress.store(now(), Relaxed);
            return Poll::Ready(frame.map(|frame| frame.map_err(Into::into)));
        }
        let Some(timeout) = upload.timeout else { return Poll::Pending };
        ready!(upload.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout))).as_mut().poll(context));
        Poll::Ready(Some(Err(UploadTimeout.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.0.as_ref().is_none_or(|upload| upload.body.is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.0.as_ref().map_or(SizeHint::with_exact(0), |upload| upload.body.size_hint())
    }
}

pub enum Content {
    Backend(Incoming),
    /// A response of the proxy itself.
    Own(Bytes),
}

/// The exchange ends when hyper drops this.
pub struct ResponseBody {
    pub content: Content,
    pub exchange: Exchange,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let frame = match &mut self.content {
            Content::Backend(body) => ready!(Pin::new(body).poll_frame(context)),
            Content::Own(bytes) => (!bytes.is_empty()).then(|| Ok(Frame::data(std::mem::take(bytes)))),
        };
        self.exchange.bytes +=
            frame.iter().flatten().filter_map(Frame::data_ref).map(|data| data.len() as u64).sum::<u64>();
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match &self.content {
            Content::Backend(body) => body.is_end_stream(),
            Content::Own(bytes) => bytes.is_empty(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            Content::Backend(body) => body.size_hint(),
            Content::Own(bytes) => SizeHint::with_exact(bytes.len() as u64),
        }
    }
}
