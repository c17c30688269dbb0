//! Manifests. Their content is stored as blobs, and their names in the cluster state.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::body::Body;
use axum::http::header::{CONTENT_LENGTH, CONTENT_TYPE, LOCATION, WARNING};
use axum::http::request::Parts;
use axum::http::{HeaderName, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::TryStreamExt as _;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use stack_faults::full_text;
use stack_oci::document::MANIFEST_LIMIT;
use stack_oci::{Digest, ManifestSummary};

use crate::blobs::{BlobLocation, described, text, unchanged, value};
use crate::catalogue::{Found, Replication, Target};
use crate::error::Rejection;
use crate::registry::{Inner, Parameters};
use crate::upstream::{Places, places};

/// A `Warning` header in the form that the OCI distribution specification prescribes.
const UNDER_REPLICATED: &str = "299 - \"too few hosts have a copy so far; replication continues in the background\"";

fn unknown(repository: &str, target: &Target) -> Rejection {
    let target = match target {
        Target::Tag(tag) => tag.clone(),
        Target::Digest(digest) => digest.to_string(),
    };
    Rejection::ManifestUnknown { repository: repository.to_owned(), target }
}

/// Reads a request body, rejecting one that is too large.
async fn read(body: Body) -> Result<Bytes, Rejection> {
    let limit = usize::try_from(MANIFEST_LIMIT).unwrap_or(usize::MAX);
    match Limited::new(body, limit).collect().await {
        Ok(text) => Ok(text.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(Rejection::ManifestTooLarge(MANIFEST_LIMIT)),
        Err(_) => Err(Rejection::ManifestInvalid("the connection was interrupted".to_owned())),
    }
}

impl Inner {
    /// Looks up a manifest in the catalogue, then in the upstream registry indicated by its name or `namespace`.
    async fn find_manifest(
        self: &Arc<Self>,
        repository: &str,
        target: &Target,
        namespace: Option<&str>,
    ) -> Result<Option<Found>, Rejection> {
        let Places { own, source } = places(repository, namespace, &self.settings.upstreams);
        if let Some(own) = own
            && let Some(found) = self.catalogue.find(&own, target).await?
        {
            return Ok(Some(found));
        }
        match source {
            Some(source) => self.mirrored(&source, target).await,
            None => Ok(None),
        }
    }

    pub(crate) async fn get_manifest(
        self: &Arc<Self>,
        parts: &Parts,
        repository: &str,
        target: &Target,
        query: &Parameters,
    ) -> Result<Response, Rejection> {
        let found = self.find_manifest(repository, target, query.get("ns").map(String::as_str)).await?;
        let found = found.ok_or_else(|| unknown(repository, target))?;
        if let Some(unchanged) = unchanged(&parts.headers, &found.digest) {
            return Ok(unchanged);
        }
        let body = match parts.method {
            Method::HEAD => Body::empty(),
            _ => Body::from(self.manifest_text(&found.digest).await?),
        };
        let mut response = (described(&found.digest), body).into_response();
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, value(&found.summary.media_type));
        headers.insert(CONTENT_LENGTH, found.summary.bytes.into());
        Ok(response)
    }

    /// Reads and verifies a manifest from this host or another one.
    async fn manifest_text(&self, digest: &Digest) -> Result<Bytes, Rejection> {
        let (store, requested) = (self.store.clone(), digest.clone());
        match stack_spawn::spawn_blocking(move || store.read_blob(&requested, MANIFEST_LIMIT)).await? {
            Ok(text) => return Ok(text.into()),
            Err(stack_images::content::ContentError::Missing(_)) => {}
            // Another host may have an intact copy.
            Err(error) => tracing::error!(
                error = &error as &dyn std::error::Error,
                "could not read a manifest locally; trying another host"
            ),
        }
        let mut pieces = self.catalogue.read(digest, None).await?;
        let mut text = Vec::new();
        let broken = |reason: String| Rejection::Unavailable(format!("manifest {digest} cannot be read: {reason}"));
        while let Some(piece) = pieces.try_next().await.map_err(|error| broken(error.to_string()))? {
            if text.len() as u64 + piece.len() as u64 > MANIFEST_LIMIT {
                return Err(broken("it is too large".to_owned()));
            }
            text.extend_from_slice(&piece);
        }
        if Digest::of(&text) != *digest {
            return Err(broken("another host sent content with the wrong digest".to_owned()));
        }
        Ok(text.into())
    }

    pub(crate) async fn put_manifest(
        self: &Arc<Self>,
        parts: &Parts,
        repository: &str,
        target: &Target,
        body: Body,
    ) -> Result<Response, Rejection> {
        let text_of_manifest = read(body).await?;
        let digest = Digest::of(&text_of_manifest);
        let tag = match target {
            Target::Tag(tag) => Some(tag.as_str()),
            Target::Digest(expected) if *expected == digest => None,
            Target::Digest(expected) => {
                return Err(Rejection::DigestInvalid(format!(
                    "the manifest has digest {digest}, but the URL specifies {expected}"
                )));
            }
        };
        let summary = ManifestSummary::read(text(&parts.headers, CONTENT_TYPE), &text_of_manifest)
            .map_err(|error| Rejection::ManifestInvalid(full_text(&error)))?;
        let found = Found { digest, summary };
        self.take_manifest(repository, &found, text_of_manifest).await?;
        let replication = self.catalogue.put(repository, tag, &found, false).await?;
        tracing::info!(repository, tag, digest = %found.digest, "a manifest was pushed");
        let location = value(&format!("/v2/{repository}/manifests/{}", found.digest));
        let mut response = (StatusCode::CREATED, described(&found.digest), [(LOCATION, location)]).into_response();
        if replication == Replication::Pending {
            response.headers_mut().insert(WARNING, value(UNDER_REPLICATED));
        }
        if let Some(subject) = &found.summary.subject {
            response.headers_mut().insert(HeaderName::from_static("oci-subject"), value(subject.as_str()));
        }
        Ok(response)
    }

    /// Stores a manifest whose content is complete, and pins it along with its local content.
    async fn take_manifest(self: &Arc<Self>, repository: &str, found: &Found, text: Bytes) -> Result<(), Rejection> {
        let mut kept: BTreeSet<Digest> = found.summary.blobs.keys().cloned().collect();
        kept.insert(found.digest.clone());
        // Take the lease before checking, so that the content cannot be collected afterwards.
        let mut lease = self.store.lease_blobs();
        for digest in &kept {
            lease.add(digest);
        }
        for (digest, stated) in &found.summary.blobs {
            let unknown = || Rejection::ContentUnknown { what: "blob", digest: digest.clone() };
            let (place, bytes) = self.find_blob(digest).await?.ok_or_else(unknown)?;
            if bytes != *stated {
                let reason = format!("it lists {digest} as {stated} bytes, but the blob is {bytes}");
                return Err(Rejection::ManifestInvalid(reason));
            }
            // This is a base image layer that the client found through the mirror and therefore did not push, so
            // download it.
            if let BlobLocation::Upstream(source) = place
                && let Some(download) = self.download(&source, digest, bytes)?
            {
                download.wait().await?;
            }
        }
        for digest in &found.summary.manifests {
            let target = Target::Digest(digest.clone());
            if self.catalogue.find(repository, &target).await?.is_none() {
                return Err(Rejection::ContentUnknown { what: "manifest", digest: digest.clone() });
            }
        }
        let (inner, name) = (Arc::clone(self), found.digest.clone());
        stack_spawn::spawn_blocking(move || {
            kept.retain(|digest| *digest == name || inner.store.blob_bytes(digest).is_some());
            inner.keep(&name, kept)?;
            inner.store.put_blob(&text)?;
            drop(lease);
            Ok::<_, Rejection>(())
        })
        .await?
    }

    pub(crate) async fn delete_manifest(&self, repository: &str, target: &Target) -> Result<Response, Rejection> {
        if !self.catalogue.remove(repository, target).await? {
            return Err(unknown(repository, target));
        }
        self.note_name(repository);
        Ok(StatusCode::ACCEPTED.into_response())
    }
}
