//! Reads an upload while its request waits. The end of a client's connection is noticed only behind the data that it has sent.

use futures::{StreamExt as _, stream};
use http_body_util::BodyExt as _;
use stack_api::ErrorCode;

use super::Failure;
use super::proxy::Forwarded;

/// More than the socket buffers hold, so a client that ends cannot have sent a longer upload completely.
const MAX_BYTES: usize = 32 << 20;

/// Returns the whole upload once `wait` has succeeded.
pub(super) async fn during(
    upload: Forwarded,
    wait: impl Future<Output = Result<(), Failure>>,
) -> Result<Forwarded, Failure> {
    let (mut rest, mut chunks, mut bytes) = (upload.body.into_data_stream().fuse(), Vec::new(), 0);
    let read = async {
        while bytes < MAX_BYTES
            && let Some(chunk) = rest.next().await
        {
            let Ok(chunk) = chunk else { return Failure::new(ErrorCode::BadRequest, "the upload was interrupted") };
            bytes += chunk.len();
            chunks.push(Ok(chunk));
        }
        std::future::pending().await
    };
    tokio::select! {
        biased;
        waited = wait => waited?,
        failure = read => return Err(failure),
    }
    Ok(Forwarded { body: reqwest::Body::wrap_stream(stream::iter(chunks).chain(rest)), ..upload })
}
