//! Uploads of backups.

use std::sync::Arc;

use futures::StreamExt as _;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use stack_api::routes::Route;
use stack_api::{Client, ErrorCode};
use stack_backup::ByteStream;

use crate::commands::transfers::Transfers;
use crate::failure::{ExitCode, Failure, chain};

/// What is uploaded.
pub struct Archive {
    /// For progress and messages.
    pub name: String,
    pub content: ByteStream,
    /// 0 if it is unknown.
    pub bytes: u64,
}

/// Why an upload failed.
pub enum UploadError {
    /// The server has responded with a reason.
    Rejected(Failure),
    /// The server has not got the end of the archive.
    Incomplete(Failure),
    /// All was sent, but a connection broke before the response.
    Unconfirmed(Failure),
}

impl From<UploadError> for Failure {
    fn from(error: UploadError) -> Self {
        match error {
            UploadError::Rejected(failure) | UploadError::Incomplete(failure) | UploadError::Unconfirmed(failure) => {
                failure
            }
        }
    }
}

/// Uploads an archive. A read error takes precedence over the connection error that it causes.
pub async fn upload<A: DeserializeOwned>(
    client: &Client,
    (route, values): (Route, &[&str]),
    query: Option<&(impl Serialize + Sync)>,
    Archive { name, mut content, bytes }: Archive,
) -> Result<A, UploadError> {
    // How the content has ended, once it has.
    let end = Arc::new(Mutex::new(None));
    let (noted, transfers, shown) = (Arc::clone(&end), Transfers::default(), name.clone());
    let content = futures::stream::poll_fn(move |context| {
        let next = std::task::ready!(content.poll_next_unpin(context));
        let note = |end| {
            noted.lock().get_or_insert(end);
        };
        match &next {
            Some(Ok(chunk)) => transfers.add(&shown, chunk.len(), bytes),
            Some(Err(error)) => note(Err(chain(error))),
            None => note(Ok(())),
        }
        next.into()
    });
    let uploaded = client.upload(route, values, query, reqwest::Body::wrap_stream(content)).await;
    let end = end.lock().take();
    match (uploaded, end) {
        (_, Some(Err(cause))) => {
            Err(UploadError::Incomplete(Failure::new(ExitCode::Failed, format!("{name}: {cause}"))))
        }
        (Ok(response), _) => Ok(response),
        (Err(error), _) if error.refused().is_some_and(|body| body.code != ErrorCode::Upstream) => {
            Err(UploadError::Rejected(error.into()))
        }
        (Err(error), None) => Err(UploadError::Incomplete(error.into())),
        (Err(error), Some(Ok(()))) => Err(UploadError::Unconfirmed(error.into())),
    }
}
