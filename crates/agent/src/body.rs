//! Request bodies as byte streams.

use axum::body::{Body, Bytes};
use futures::TryStreamExt;
use tokio_util::io::StreamReader;

pub(crate) fn reader(body: Body) -> impl tokio::io::AsyncRead + Send + Unpin + 'static {
    let stream = body.into_data_stream().map_err(std::io::Error::other).map_ok(|bytes: Bytes| bytes);
    StreamReader::new(Box::pin(stream))
}
