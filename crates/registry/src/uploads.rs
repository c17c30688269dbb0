//! Blob uploads, monolithic or chunked, and resumable after a dropped connection. Only one request writes to an upload
//! at a time. A new request cancels the previous one, whose client is usually gone.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::header::{CONTENT_LENGTH, CONTENT_RANGE, LOCATION, RANGE};
use axum::http::request::Parts;
use axum::http::{HeaderName, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::StreamExt as _;
use parking_lot::Mutex;
use stack_images::content::Upload;
use stack_oci::{Digest, Hasher};
use tokio::sync::OwnedMutexGuard;
use tokio_util::sync::CancellationToken;

use crate::blobs::{BlobLocation, described, text, value};
use crate::error::Rejection;
use crate::ranges::chunk;
use crate::registry::{Inner, Parameters};
use crate::route;

/// Number of bytes buffered before each write.
const BATCH: usize = 1 << 20;
/// Idle timeout for a request body. The client must then resume in a new request.
const STALLED: Duration = Duration::from_secs(60);

/// An upload that has been written to since startup.
#[derive(Default)]
struct Session {
    /// Hash state of the data so far, locked while a request writes. `None` means that the file must be hashed again.
    known: Arc<tokio::sync::Mutex<Option<Hasher>>>,
    /// Cancels the request that is currently writing.
    writer: CancellationToken,
}

/// The sessions by id.
#[derive(Default)]
pub(crate) struct Sessions(Mutex<HashMap<String, Session>>);

/// Exclusive write access to an upload.
struct Turn {
    known: OwnedMutexGuard<Option<Hasher>>,
    ended: CancellationToken,
}

impl Sessions {
    async fn turn(&self, id: &str) -> Turn {
        let (known, ended) = {
            let mut sessions = self.0.lock();
            let session = sessions.entry(id.to_owned()).or_default();
            session.writer.cancel();
            session.writer = CancellationToken::new();
            (Arc::clone(&session.known), session.writer.clone())
        };
        Turn { known: known.lock_owned().await, ended }
    }

    pub(crate) fn forget(&self, id: &str) {
        if let Some(session) = self.0.lock().remove(id) {
            session.writer.cancel();
        }
    }
}

/// The response that reports an upload's progress.
fn progress(status: StatusCode, repository: &str, id: &str, bytes: u64) -> Response {
    let location = value(&format!("/v2/{repository}/blobs/uploads/{id}"));
    // The `Range` header cannot express an empty upload, so that is also reported as `0-0`.
    let range = value(&format!("0-{}", bytes.saturating_sub(1)));
    let name = HeaderName::from_static("docker-upload-uuid");
    (status, [(LOCATION, location), (RANGE, range), (name, value(id))]).into_response()
}

fn created(repository: &str, digest: &Digest) -> Response {
    let location = value(&format!("/v2/{repository}/blobs/{digest}"));
    (StatusCode::CREATED, described(digest), [(LOCATION, location)]).into_response()
}

/// Writes on a blocking thread.
async fn write(mut upload: Upload, pieces: Vec<Bytes>) -> Result<Upload, Rejection> {
    let work = move || {
        for piece in &pieces {
            upload.append(piece)?;
        }
        Ok(upload)
    };
    stack_spawn::spawn_blocking(work).await?
}

/// Appends a body to an upload. Data received before an interruption is kept.
async fn receive(
    mut upload: Upload,
    body: Body,
    ended: &CancellationToken,
) -> (Result<Upload, Rejection>, Option<Rejection>) {
    let mut body = body.into_data_stream();
    let (mut pieces, mut bytes) = (Vec::new(), 0);
    let problem = loop {
        let next = tokio::select! {
            () = ended.cancelled() => break Some("another request took over this upload"),
            next = tokio::time::timeout(STALLED, body.next()) => next,
        };
        match next {
            Ok(None) => break None,
            Ok(Some(Ok(piece))) => {
                bytes += piece.len();
                pieces.push(piece);
            }
            Ok(Some(Err(_))) => break Some("the connection was interrupted"),
            Err(_elapsed) => break Some("no data received for a minute"),
        }
        if bytes >= BATCH {
            upload = match write(upload, std::mem::take(&mut pieces)).await {
                Ok(upload) => upload,
                rejected => return (rejected, None),
            };
            bytes = 0;
        }
    };
    (write(upload, pieces).await, problem.map(|problem| Rejection::UploadInvalid(problem.to_owned())))
}

impl Inner {
    /// `POST`: starts an upload, accepts a whole blob, or mounts an existing one.
    pub(crate) async fn start_upload(
        self: &Arc<Self>,
        parts: &Parts,
        repository: &str,
        query: &Parameters,
        body: Body,
    ) -> Result<Response, Rejection> {
        self.note_name(repository);
        if let Some(mounted) = query.get("mount") {
            let digest = route::digest(mounted)?;
            match self.find_blob(&digest).await? {
                Some((BlobLocation::Here, _)) => {
                    let (inner, kept) = (Arc::clone(self), digest.clone());
                    // Pin the blob until its manifest arrives.
                    stack_spawn::spawn_blocking(move || inner.keep(&kept, BTreeSet::from([kept.clone()]))).await??;
                    return Ok(created(repository, &digest));
                }
                Some((BlobLocation::Elsewhere, _)) => return Ok(created(repository, &digest)),
                // Do not cross-mount a blob that exists only upstream, because it may never be downloaded.
                Some((BlobLocation::Upstream(_), _)) | None => {}
            }
        }
        let digest = query.get("digest").map(|digest| route::digest(digest)).transpose()?;
        let inner = Arc::clone(self);
        let id = stack_spawn::spawn_blocking(move || inner.uploads.start()).await??;
        let Some(digest) = digest else { return Ok(progress(StatusCode::ACCEPTED, repository, &id, 0)) };
        let done = self.take(parts, &id, Some(&digest), body).await;
        if done.is_err() {
            // Remove the upload, because the client never received its URL and cannot resume it.
            self.remove_upload(&id).await;
        }
        done.map(|_| created(repository, &digest))
    }

    /// `GET`: reports the upload's progress.
    pub(crate) fn upload_status(&self, repository: &str, id: &str) -> Result<Response, Rejection> {
        Ok(progress(StatusCode::NO_CONTENT, repository, id, self.uploads.bytes(id)?))
    }

    /// `PATCH`: appends a chunk.
    pub(crate) async fn add_chunk(
        self: &Arc<Self>,
        parts: &Parts,
        repository: &str,
        id: &str,
        body: Body,
    ) -> Result<Response, Rejection> {
        let taken = self.take(parts, id, None, body).await;
        respond(taken, repository, id, |bytes| progress(StatusCode::ACCEPTED, repository, id, bytes))
    }

    /// `PUT`: appends the last chunk and verifies the digest.
    pub(crate) async fn finish_upload(
        self: &Arc<Self>,
        parts: &Parts,
        repository: &str,
        id: &str,
        query: &Parameters,
        body: Body,
    ) -> Result<Response, Rejection> {
        let digest =
            query.get("digest").ok_or_else(|| Rejection::DigestInvalid("the parameter `digest` is missing".into()))?;
        let digest = route::digest(digest)?;
        let taken = self.take(parts, id, Some(&digest), body).await;
        respond(taken, repository, id, |_| created(repository, &digest))
    }

    /// `DELETE`: cancels an upload.
    pub(crate) async fn cancel_upload(self: &Arc<Self>, id: &str) -> Result<Response, Rejection> {
        self.uploads.bytes(id)?;
        self.remove_upload(id).await;
        Ok(StatusCode::NO_CONTENT.into_response())
    }

    async fn remove_upload(self: &Arc<Self>, id: &str) {
        let (inner, name) = (Arc::clone(self), id.to_owned());
        // The upload may already have finished, or been removed by another request.
        let _ = stack_spawn::spawn_blocking(move || inner.uploads.remove(&name)).await;
        self.sessions.forget(id);
    }

    /// Appends the request body, and commits the blob if `digest` is given. Keeps running if the request is dropped, so
    /// no data is lost. Returns the upload's size.
    async fn take(
        self: &Arc<Self>,
        parts: &Parts,
        id: &str,
        digest: Option<&Digest>,
        body: Body,
    ) -> Result<u64, Rejection> {
        // Do not create a session for an unknown id.
        self.uploads.bytes(id)?;
        let length = text(&parts.headers, CONTENT_LENGTH).and_then(|length| length.parse::<u64>().ok());
        let range = match text(&parts.headers, CONTENT_RANGE) {
            // Some clients send a range with an empty body.
            Some(_) if length == Some(0) => None,
            Some(range) => {
                let unclear = || Rejection::UploadInvalid("`Content-Range` must have the form 0-99".to_owned());
                Some(chunk(range).ok_or_else(unclear)?)
            }
            None => None,
        };
        if let (Some(range), Some(length)) = (&range, length)
            && range.end - range.start != length
        {
            let stated = range.end - range.start;
            let reason = format!("`Content-Range` specifies {stated} bytes, but the body has {length}");
            return Err(Rejection::SizeInvalid(reason));
        }
        let (inner, id, digest) = (Arc::clone(self), id.to_owned(), digest.cloned());
        let start = range.map(|range| range.start);
        stack_spawn::spawn(async move { inner.take_all(&id, start, digest, body).await }).await?
    }

    async fn take_all(
        self: Arc<Self>,
        id: &str,
        start: Option<u64>,
        digest: Option<Digest>,
        body: Body,
    ) -> Result<u64, Rejection> {
        let Turn { mut known, ended } = self.sessions.turn(id).await;
        let (inner, name, hashed) = (Arc::clone(&self), id.to_owned(), known.take());
        let upload = match stack_spawn::spawn_blocking(move || inner.uploads.resume(&name, hashed)).await? {
            Ok(upload) => upload,
            Err(error) => {
                self.sessions.forget(id);
                return Err(error.into());
            }
        };
        let before = upload.bytes();
        if start.is_some_and(|start| start != before) {
            *known = Some(upload.pause());
            return Err(Rejection::OutOfOrder(before));
        }
        let (upload, problem) = receive(upload, body, &ended).await;
        let upload = match upload {
            Ok(upload) => upload,
            Err(rejection) => {
                // Remove the partial upload, which would otherwise keep the disk full.
                self.remove_upload(id).await;
                drop(known);
                return Err(rejection);
            }
        };
        let bytes = upload.bytes();
        let Some(digest) = digest.filter(|_| problem.is_none()) else {
            *known = Some(upload.pause());
            return problem.map_or(Ok(bytes), Err);
        };
        let inner = Arc::clone(&self);
        let finish = move || {
            // Pin the digest only if the uploaded data matches it.
            if upload.digest() == digest {
                inner.keep(&digest, BTreeSet::from([digest.clone()]))?;
            }
            inner.uploads.commit(upload, &digest)?;
            Ok::<_, Rejection>(())
        };
        let finished = stack_spawn::spawn_blocking(finish).await?;
        drop(known);
        self.sessions.forget(id);
        finished.map(|()| bytes)
    }
}

/// An out-of-order chunk is rejected with the upload's current progress.
fn respond(
    taken: Result<u64, Rejection>,
    repository: &str,
    id: &str,
    done: impl FnOnce(u64) -> Response,
) -> Result<Response, Rejection> {
    match taken {
        Err(Rejection::OutOfOrder(bytes)) => {
            let state = progress(StatusCode::RANGE_NOT_SATISFIABLE, repository, id, bytes);
            let mut response = Rejection::OutOfOrder(bytes).into_response();
            for name in [LOCATION, RANGE, HeaderName::from_static("docker-upload-uuid")] {
                response.headers_mut().extend(state.headers().get(&name).cloned().map(|value| (name, value)));
            }
            Ok(response)
        }
        taken => taken.map(done),
    }
}
