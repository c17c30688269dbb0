//! Bodies in both directions. They are streamed, never buffered.

use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use tokio::time::{Sleep, timeout};

use crate::connection::Client;
use crate::handler::Exchange;
use crate::options::compression::Gzip;
use crate::responses::Rejection;
use crate::{Error, now};

pub const TOO_LARGE: Rejection =
    Rejection(StatusCode::PAYLOAD_TOO_LARGE, "the request body exceeds the limit of this route");
const TOO_SLOW: Rejection = Rejection(StatusCode::REQUEST_TIMEOUT, "the request body did not arrive in time");
const MALFORMED: Rejection = Rejection(StatusCode::BAD_REQUEST, "the request body is incomplete or malformed");
/// How long an unwanted body is read, and how long it may pause.
const LINGERING_TIME: Duration = Duration::from_secs(30);
const LINGERING_PAUSE: Duration = Duration::from_secs(5);

/// `None` is an empty body, or one that has ended.
#[derive(Default)]
pub struct RequestBody(Option<Box<Upload>>);

#[derive(Default)]
pub struct Progress {
    /// When the backend last took data.
    pub at: AtomicU64,
    /// Why the body was cut off.
    pub failure: OnceLock<Rejection>,
}

struct Upload {
    body: Incoming,
    client: Arc<Client>,
    progress: Arc<Progress>,
    /// `None` for a gRPC stream.
    timeout: Option<Duration>,
    /// Runs while the client is silent.
    timer: Option<Pin<Box<Sleep>>>,
    permitted_bytes: u64,
}

impl RequestBody {
    /// `timeout` limits the client's silence, not the duration of the upload.
    pub fn new(body: Incoming, client: &Arc<Client>, timeout: Option<Duration>) -> Self {
        Self((!body.is_end_stream()).then(|| {
            client.open_uploads.fetch_add(1, Relaxed);
            let (client, progress) = (Arc::clone(client), Arc::default());
            Box::new(Upload { body, client, progress, timeout, timer: None, permitted_bytes: u64::MAX })
        }))
    }

    /// A body without a length fails when it reaches the limit.
    pub fn limit(&mut self, bytes: u64) -> Result<(), Rejection> {
        self.0.iter_mut().for_each(|upload| upload.permitted_bytes = bytes);
        if self.size_hint().lower() > bytes { Err(TOO_LARGE) } else { Ok(()) }
    }

    /// `None` for an empty body.
    pub fn progress(&self) -> Option<Arc<Progress>> {
        self.0.as_ref().map(|upload| Arc::clone(&upload.progress))
    }
}

/// Closing a socket with unread data resets the connection, and the client would lose an early response.
impl Drop for RequestBody {
    fn drop(&mut self) {
        let Some(mut upload) = self.0.take().filter(|upload| upload.timeout.is_some()) else { return };
        let has_stopped = upload.progress.failure.get().is_some_and(|failure| failure.0 != TOO_LARGE.0);
        if let (false, Ok(runtime)) = (has_stopped, tokio::runtime::Handle::try_current()) {
            runtime.spawn(async move {
                if discard(&mut upload.body).await {
                    upload.client.open_uploads.fetch_sub(1, Relaxed);
                }
            });
        }
    }
}

/// Returns whether the body has ended in time.
pub async fn discard(body: &mut Incoming) -> bool {
    let all = async {
        loop {
            match timeout(LINGERING_PAUSE, std::future::poll_fn(|context| Pin::new(&mut *body).poll_frame(context)))
                .await
            {
                Ok(Some(Ok(_))) => {}
                last => return matches!(last, Ok(None)),
            }
        }
    };
    timeout(LINGERING_TIME, all).await.unwrap_or(false)
}

impl Upload {
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Frame<Bytes>>, Rejection>> {
        if let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(context) {
            self.timer = None;
            self.progress.at.store(now(), Relaxed);
            let frame = frame.transpose().map_err(|_| MALFORMED)?;
            let size = frame.as_ref().and_then(Frame::data_ref).map_or(0, Bytes::len);
            self.permitted_bytes = self.permitted_bytes.checked_sub(size as u64).ok_or(TOO_LARGE)?;
            return Poll::Ready(Ok(frame));
        }
        let Some(timeout) = self.timeout else { return Poll::Pending };
        ready!(self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout))).as_mut().poll(context));
        Poll::Ready(Err(TOO_SLOW))
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let Some(upload) = &mut self.0 else { return Poll::Ready(None) };
        let frame =
            ready!(upload.poll(context)).map_err(|failure| upload.progress.failure.get_or_init(|| failure).1)?;
        if frame.is_none() || upload.body.is_end_stream() {
            upload.client.open_uploads.fetch_sub(1, Relaxed);
            self.0 = None;
        }
        Poll::Ready(frame.map(Ok))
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
    Compressed(Box<Gzip>),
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
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        let frame = match &mut self.content {
            Content::Backend(body) => ready!(Pin::new(body).poll_frame(context).map_err(Into::into)),
            Content::Compressed(body) => ready!(body.poll_frame(context)),
            Content::Own(bytes) => (!bytes.is_empty()).then(|| Ok(Frame::data(std::mem::take(bytes)))),
        };
        self.exchange.bytes +=
            frame.iter().flatten().filter_map(Frame::data_ref).map(|data| data.len() as u64).sum::<u64>();
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match &self.content {
            Content::Backend(body) => body.is_end_stream(),
            Content::Compressed(_) => false,
            Content::Own(bytes) => bytes.is_empty(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.content {
            Content::Backend(body) => body.size_hint(),
            Content::Compressed(_) => SizeHint::default(),
            Content::Own(bytes) => SizeHint::with_exact(bytes.len() as u64),
        }
    }
}
