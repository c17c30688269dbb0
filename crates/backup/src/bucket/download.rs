//! Downloads a backup from a bucket, resuming after interruptions.

use std::io;
use std::time::SystemTime;

use bytes::Bytes;
use futures::StreamExt as _;
use reqwest::header::{ETAG, HeaderValue, IF_MATCH, RANGE};
use reqwest::redirect::Policy;
use reqwest::{Response, StatusCode};
use rusty_s3::S3Action as _;

use super::{ATTEMPTS, Bucket, BucketError, MAX_REDIRECTS, URL_LIFETIME, client, rejection};
use crate::ByteStream;

const ACTION: &str = "read a backup";

struct Download {
    bucket: Bucket,
    object: String,
    response: Option<Response>,
    offset: u64,
    /// Ensures that all ranges come from the same object.
    etag: Option<HeaderValue>,
}

fn transport(error: reqwest::Error) -> BucketError {
    // Strip the URL, which contains a signature.
    BucketError::Transport { action: ACTION, source: error.without_url() }
}

impl Download {
    async fn request(&mut self) -> Result<Response, BucketError> {
        let Bucket { client, bucket, credentials, .. } = &self.bucket;
        let mut request = client.get(bucket.get_object(Some(credentials), &self.object).sign(URL_LIFETIME));
        let mut expected = StatusCode::OK;
        if self.offset > 0 {
            (request, expected) =
                (request.header(RANGE, format!("bytes={}-", self.offset)), StatusCode::PARTIAL_CONTENT);
            request = self.etag.iter().fold(request, |request, etag| request.header(IF_MATCH, etag));
        }
        let response = request.send().await.map_err(transport)?;
        let status = response.status();
        if status != expected {
            let headers = response.headers().clone();
            let text = if status.is_success() { String::new() } else { response.text().await.unwrap_or_default() };
            return Err(rejection::error(ACTION, status, &headers, &text, SystemTime::now()));
        }
        self.etag = response.headers().get(ETAG).cloned();
        Ok(response)
    }

    async fn next_once(&mut self) -> Result<Option<Bytes>, BucketError> {
        let mut response = match self.response.take() {
            Some(response) => response,
            None => self.request().await?,
        };
        let chunk = response.chunk().await.map_err(transport)?;
        self.offset += chunk.as_ref().map_or(0, |chunk| chunk.len() as u64);
        self.response = Some(response);
        Ok(chunk)
    }

    async fn next(&mut self) -> Result<Option<Bytes>, BucketError> {
        let (mut attempt, mut backoff) = (1, self.bucket.backoff());
        loop {
            let next = tokio::time::timeout(self.bucket.timeout, self.next_once()).await;
            match next.unwrap_or(Err(BucketError::Timeout { action: ACTION })) {
                Err(error) if error.is_temporary() && attempt < ATTEMPTS => {
                    tokio::time::sleep(backoff.next_delay()).await
                }
                result => return result,
            }
            attempt += 1;
        }
    }
}

impl Bucket {
    pub(crate) async fn read(&self, name: &str) -> Result<ByteStream, BucketError> {
        // No redirect harms a download, and a gateway may send it to the storage behind it.
        let bucket = Self { client: client(Policy::limited(MAX_REDIRECTS))?, ..self.clone() };
        let mut download = Download { bucket, object: self.object(name), response: None, offset: 0, etag: None };
        let first = download.next().await?;
        let rest = futures::stream::try_unfold(download, async |mut download| {
            Ok(download.next().await.map_err(io::Error::other)?.map(|chunk| (chunk, download)))
        });
        Ok(futures::stream::iter(first.map(Ok)).chain(rest).boxed())
    }
}
