//! Serves blobs from local disk, or proxies them from another host.

use std::io::{Seek as _, SeekFrom};
use std::ops::Range;
use std::sync::Arc;

use axum::body::Body;
use axum::http::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG, IF_NONE_MATCH, IF_RANGE, RANGE,
};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use stack_oci::Digest;
use tokio::io::AsyncReadExt as _;
use tokio_util::io::ReaderStream;

use crate::download::Download;
use crate::error::Rejection;
use crate::ranges::{RequestedRange, asked};
use crate::registry::Inner;
use crate::upstream::{Places, Source, places};

/// Read chunk size in bytes.
const CHUNK_SIZE: usize = 256 << 10;

/// The location of a blob.
pub(crate) enum BlobLocation {
    Here,
    /// On another host of the cluster.
    Elsewhere,
    /// In an upstream registry.
    Upstream(Source),
}

/// A request header as a string.
pub(crate) fn text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name).and_then(|value| value.to_str().ok())
}

/// Converts a string to a header value.
pub(crate) fn value(text: &str) -> HeaderValue {
    // Digests and manifest media types are always valid header values.
    HeaderValue::from_str(text).unwrap_or_else(|_| HeaderValue::from_static(""))
}

/// The response headers that identify content by digest.
pub(crate) fn described(digest: &Digest) -> [(HeaderName, HeaderValue); 2] {
    [
        (HeaderName::from_static("docker-content-digest"), value(digest.as_str())),
        (ETAG, value(&format!("\"{digest}\""))),
    ]
}

/// Whether a list of ETags contains this digest.
fn has(tags: Option<&str>, digest: &Digest) -> bool {
    let mut tags = tags.into_iter().flat_map(|tags| tags.split(',')).map(str::trim);
    tags.any(|tag| tag == "*" || tag.trim_start_matches("W/").trim_matches('"') == digest.as_str())
}

/// A 304 response if the client already has the content.
pub(crate) fn unchanged(headers: &HeaderMap, digest: &Digest) -> Option<Response> {
    has(text(headers, IF_NONE_MATCH), digest).then(|| (StatusCode::NOT_MODIFIED, described(digest)).into_response())
}

impl Inner {
    /// The location and size of a blob in this registry. The host's own images are not part of the registry.
    pub(crate) async fn find_blob(&self, digest: &Digest) -> Result<Option<(BlobLocation, u64)>, Rejection> {
        let here = self.store.blob_bytes(digest).map(|bytes| (BlobLocation::Here, bytes));
        let source = self.mirror.blob(digest);
        if here.is_some() && (self.is_pushed(digest) || source.is_some()) {
            return Ok(here);
        }
        let upstream = source.map(|(source, bytes)| (BlobLocation::Upstream(source), bytes));
        match self.catalogue.blob_bytes(digest).await {
            Ok(Some(bytes)) => Ok(Some(here.unwrap_or((BlobLocation::Elsewhere, bytes)))),
            Ok(None) => Ok(upstream),
            Err(error) => upstream.map(Some).ok_or_else(|| error.into()),
        }
    }

    pub(crate) async fn get_blob(
        self: &Arc<Self>,
        parts: &Parts,
        repository: &str,
        digest: &Digest,
        namespace: Option<&str>,
    ) -> Result<Response, Rejection> {
        let mut found = self.find_blob(digest).await?;
        let Places { own, source } = places(repository, namespace, &self.settings.upstreams);
        // Behind a load balancer, a different host may have fetched the manifest, so also check the upstream. Skip this
        // for the HEAD probe of a push, which must still upload the blob.
        if let Some(source) = source.filter(|_| found.is_none() && (own.is_none() || parts.method == Method::GET)) {
            found =
                self.mirrored_blob_bytes(&source, digest).await?.map(|bytes| (BlobLocation::Upstream(source), bytes));
        }
        let (place, length) = found.ok_or_else(|| Rejection::BlobUnknown(digest.clone()))?;
        if let Some(unchanged) = unchanged(&parts.headers, digest) {
            return Ok(unchanged);
        }
        let is_same = text(&parts.headers, IF_RANGE).is_none_or(|tag| has(Some(tag), digest));
        let range = text(&parts.headers, RANGE).filter(|_| is_same && parts.method == Method::GET);
        let (status, range, note) = match asked(range, length) {
            RequestedRange::All => (StatusCode::OK, 0..length, None),
            RequestedRange::Part(range) => {
                let note = format!("bytes {}-{}/{length}", range.start, range.end - 1);
                (StatusCode::PARTIAL_CONTENT, range, Some(note))
            }
            RequestedRange::Outside => {
                let note = [(CONTENT_RANGE, value(&format!("bytes */{length}")))];
                return Ok((StatusCode::RANGE_NOT_SATISFIABLE, note).into_response());
            }
        };
        let count = range.end - range.start;
        let body = match place {
            _ if parts.method == Method::HEAD || count == 0 => Body::empty(),
            BlobLocation::Here => self.read_here(digest, range).await?,
            BlobLocation::Elsewhere => {
                let part = (count < length).then(|| range.clone());
                match (self.catalogue.read(digest, part).await, self.mirror.blob(digest)) {
                    (Ok(pieces), _) => Body::from_stream(pieces),
                    (Err(_), Some((source, _))) => self.read_upstream(&source, digest, length, range).await?,
                    (Err(error), None) => return Err(error.into()),
                }
            }
            BlobLocation::Upstream(source) => self.read_upstream(&source, digest, length, range).await?,
        };
        let mut response = (status, described(digest), body).into_response();
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
        headers.insert(CONTENT_LENGTH, count.into());
        headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
        // Content addressed by digest is immutable.
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("private, max-age=31536000, immutable"));
        headers.extend(note.map(|note| (CONTENT_RANGE, value(&note))));
        Ok(response)
    }

    async fn read_here(&self, digest: &Digest, range: Range<u64>) -> Result<Body, Rejection> {
        let (store, digest, start) = (self.store.clone(), digest.clone(), range.start);
        let open = move || {
            let mut file = store.open_blob(&digest)?;
            file.seek(SeekFrom::Start(start)).map_err(|error| Rejection::internal(&error))?;
            Ok::<_, Rejection>(file)
        };
        let file = tokio::fs::File::from_std(stack_spawn::spawn_blocking(open).await??);
        Ok(Body::from_stream(ReaderStream::with_capacity(file.take(range.end - range.start), CHUNK_SIZE)))
    }

    /// Streams a blob while it downloads from an upstream registry.
    async fn read_upstream(
        self: &Arc<Self>,
        source: &Source,
        digest: &Digest,
        length: u64,
        range: Range<u64>,
    ) -> Result<Body, Rejection> {
        match self.download(source, digest, length)? {
            Some(download) => Ok(Body::from_stream(download.read(range).await?)),
            None => self.read_here(digest, range).await,
        }
    }

    /// Downloads a blob from an upstream registry. `None` if it has been stored in the meantime.
    pub(crate) fn download(
        self: &Arc<Self>,
        source: &Source,
        digest: &Digest,
        length: u64,
    ) -> Result<Option<Download>, Rejection> {
        let reference = source.pinned(digest).ok_or_else(|| Rejection::BlobUnknown(digest.clone()))?;
        let (inner, name) = (Arc::clone(self), source.name());
        let done = async move { inner.publish(&name).await };
        self.mirror.downloads.get(&self.store, &reference, digest, length, done)
    }

    pub(crate) async fn delete_blob(self: &Arc<Self>, digest: &Digest) -> Result<Response, Rejection> {
        if self.catalogue.blob_bytes(digest).await?.is_some() {
            let reason = "this blob is referenced by manifests; it is removed when the last of them is deleted";
            return Err(Rejection::Unsupported(reason.to_owned()));
        }
        match self.give_up(digest).await? {
            true => Ok(StatusCode::ACCEPTED.into_response()),
            false => Err(Rejection::BlobUnknown(digest.clone())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entity_tags_are_found_in_lists() {
        let digest = Digest::of(b"x");
        assert!(has(Some(&format!("\"a\", W/\"{digest}\"")), &digest));
        assert!(has(Some("*"), &digest));
        assert!(!has(Some("\"a\""), &digest) && !has(None, &digest));
    }
}
