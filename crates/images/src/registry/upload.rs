//! Uploads to a registry. Existing blobs are skipped, blobs in another repository are mounted, and the rest are sent in
//! one request each (OCI distribution specification 1.1, "Push").

use std::path::Path;

use futures::TryStreamExt as _;
use reqwest::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderMap, HeaderValue, LOCATION};
use reqwest::{Method, Response, StatusCode, Url};
use tokio_util::io::ReaderStream;

use super::error::PullError;
use super::session::{Endpoint, Failure, MAX_BACKOFF, MakeBody, Session, host_and_port, is_plain_allowed};
use stack_oci::Digest;

/// Read chunk size in bytes.
const CHUNK_SIZE: usize = 128 << 10;

/// Time allowed for the registry to store an uploaded blob, as a multiple of the stall timeout.
const COMMIT_TIMEOUT_FACTOR: u32 = 20;

/// How a blob got into the repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Placed {
    /// It already existed.
    Present,
    /// It was mounted from another repository.
    Mounted { from: String },
    /// It was uploaded.
    Sent,
}

impl Session<'_> {
    fn registry(&self) -> Result<&Endpoint, PullError> {
        self.endpoints.first().ok_or(PullError::Interrupted)
    }

    /// Pushes a blob from a file to the repository. `others` lists repositories that it may be mounted from.
    pub(crate) async fn put_blob(
        &self,
        digest: &Digest,
        (file, size): (&Path, u64),
        others: &[String],
        progress: &(dyn Fn(u64) + Send + Sync),
    ) -> Result<Placed, PullError> {
        let what = format!("layer {digest} of {}", self.repository);
        match self.send(&Method::HEAD, &format!("blobs/{digest}"), None, &HeaderMap::new(), &what).await {
            Ok(_) => return Ok(Placed::Present),
            // A user without read access may still have write access, so try the upload anyway.
            Err(PullError::NotFound { .. } | PullError::Denied { .. }) => {}
            Err(error) => return Err(error),
        }
        let mut failures = 0;
        loop {
            let error = match self.upload(digest, (file, size), others, progress, &what).await {
                Ok(placed) => return Ok(placed),
                Err(error) => error,
            };
            failures += 1;
            if failures >= self.registries.config.attempts.max(1) || !error.is_retryable() {
                return Err(error);
            }
            tracing::debug!(%digest, failures, error = &error as &dyn std::error::Error, "retrying a blob upload");
            tokio::time::sleep(self.pause(failures)).await;
        }
    }

    async fn upload(
        &self,
        digest: &Digest,
        (file, size): (&Path, u64),
        others: &[String],
        progress: &(dyn Fn(u64) + Send + Sync),
        what: &str,
    ) -> Result<Placed, PullError> {
        let empty: MakeBody<'_> = &|| reqwest::Body::from("");
        let mut started = None;
        for other in others {
            let path = format!("blobs/uploads/?mount={digest}&from={other}");
            match self.send(&Method::POST, &path, Some(empty), &HeaderMap::new(), what).await {
                Ok(response) if response.status() == StatusCode::CREATED => {
                    return Ok(Placed::Mounted { from: other.clone() });
                }
                // The mount failed and the registry started a regular upload instead.
                Ok(response) => {
                    started = Some(response);
                    break;
                }
                // Without read access to the other repository, fall back to uploading.
                Err(PullError::Unauthorized { .. } | PullError::Denied { .. } | PullError::NotFound { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        let response = match started {
            Some(response) => response,
            None => self.send(&Method::POST, "blobs/uploads/", Some(empty), &HeaderMap::new(), what).await?,
        };
        let mut url = self.location(&response, what)?;
        url.query_pairs_mut().append_pair("digest", digest.as_str());
        let (reported, mut received) = tokio::sync::watch::channel(0);
        // Each attempt creates a new body from the start of the file.
        let body = || {
            let (reported, mut sent) = (reported.clone(), 0);
            let opened = futures::stream::once(tokio::fs::File::open(file.to_owned()));
            let pieces = opened.map_ok(|file| ReaderStream::with_capacity(file, CHUNK_SIZE)).try_flatten();
            reqwest::Body::wrap_stream(pieces.inspect_ok(move |piece| {
                sent += piece.len() as u64;
                reported.send_replace(sent);
            }))
        };
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
        headers.insert(CONTENT_LENGTH, HeaderValue::from(size));
        let sending = self.once(&Method::PUT, &url, Some(&body), &headers, what);
        tokio::pin!(sending);
        let stall = self.registries.config.stall_timeout;
        let mut sent = 0;
        loop {
            // After the upload the registry still has to verify and store the blob, which is slow for large layers.
            let timeout = if sent < size { stall } else { stall * COMMIT_TIMEOUT_FACTOR };
            tokio::select! {
                response = &mut sending => {
                    return match response {
                        Ok(_) => Ok(Placed::Sent),
                        Err(Failure::Transient(error, _) | Failure::Final(error)) => Err(error),
                    };
                }
                Ok(()) = received.changed() => {
                    sent = *received.borrow_and_update();
                    progress(sent);
                }
                () = tokio::time::sleep(timeout) => {
                    let problem = format!("the upload to the registry stalled for {} s", timeout.as_secs());
                    let source = std::io::Error::new(std::io::ErrorKind::TimedOut, problem).into();
                    return Err(PullError::Unreachable { registry: self.registry()?.shown.clone(), source });
                }
            }
        }
    }

    /// Pushes a manifest under a tag or its digest.
    pub(crate) async fn put_manifest(
        &self,
        tag_or_digest: &str,
        media_type: &str,
        content: &[u8],
    ) -> Result<(), PullError> {
        let what = format!("image {}:{tag_or_digest}", self.repository);
        let mut headers = HeaderMap::new();
        if let Ok(media_type) = HeaderValue::from_str(media_type) {
            headers.insert(CONTENT_TYPE, media_type);
        }
        let body = || reqwest::Body::from(content.to_vec());
        let path = format!("manifests/{tag_or_digest}");
        self.send(&Method::PUT, &path, Some(&body), &headers, &what).await.map(drop)
    }

    /// The upload URL from the Location header.
    fn location(&self, response: &Response, what: &str) -> Result<Url, PullError> {
        let registry = self.registry()?.shown.clone();
        let location = response.headers().get(LOCATION).and_then(|value| value.to_str().ok());
        location.and_then(|location| response.url().join(location).ok()).ok_or_else(|| PullError::Registry {
            registry,
            what: what.to_owned(),
            status: response.status().as_u16(),
            detail: "the response has no valid Location header".to_owned(),
        })
    }

    /// Sends a request, retrying transient failures.
    async fn send(
        &self,
        method: &Method,
        path: &str,
        body: Option<MakeBody<'_>>,
        headers: &HeaderMap,
        what: &str,
    ) -> Result<Response, PullError> {
        let mut failures = 0;
        loop {
            let (error, pause) = match self.ask(self.registry()?, method, path, headers, body, what).await {
                Ok(response) => return Ok(response),
                Err(Failure::Final(error)) => return Err(error),
                Err(Failure::Transient(error, pause)) => (error, pause),
            };
            failures += 1;
            if failures >= self.registries.config.attempts.max(1) {
                return Err(error);
            }
            tokio::time::sleep(self.pause(failures).max(pause.min(MAX_BACKOFF))).await;
        }
    }

    /// Sends one request to a URL provided by the registry. Credentials are sent only to the registry itself.
    async fn once(
        &self,
        method: &Method,
        url: &Url,
        body: Option<MakeBody<'_>>,
        headers: &HeaderMap,
        what: &str,
    ) -> Result<Response, Failure> {
        let endpoint = self.registry().map_err(Failure::Final)?;
        let bases = endpoint.bases.lock().clone();
        let bad =
            |problem: String| Failure::Final(PullError::BadRedirect { registry: endpoint.shown.clone(), problem });
        if bases.iter().any(|base| base.origin() == url.origin()) {
            return self.ask_authorized(endpoint, method, url.clone(), headers, body, what).await;
        }
        match url.scheme() {
            "https" => {}
            "http" if is_plain_allowed(self.registries, &host_and_port(url)) => {}
            "http" => return Err(bad(format!("{} would be accessed without TLS", host_and_port(url)))),
            other => return Err(bad(format!("unsupported scheme `{other}`"))),
        }
        let response = self.follow(endpoint, method, url.clone(), headers, body, None).await?;
        self.check_status(endpoint, response, what).await
    }
}
