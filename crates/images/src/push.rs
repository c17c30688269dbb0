//! Pushes images: first the missing layers (concurrently), then the configuration, then the manifest.

use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::{StreamExt as _, TryStreamExt as _};

use super::events::ImageEvent;
use super::load::MAX_CONCURRENT_LAYERS;
use super::records::{RecordError, Records};
use super::registry::{Credentials, Placed, PullError, Session};
use super::store::ImageStore;
use crate::content::store::ContentError;
use stack_faults::crash_point;
use stack_oci::Digest;
use stack_oci::document::{Document, DocumentError, MANIFEST_LIMIT, OCI_MANIFEST, parse_document};
use stack_oci::reference::Reference;

/// Maximum number of other repositories to try for a cross-repository mount.
const MAX_MOUNT_SOURCES: usize = 3;

/// A progress event of a push.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PushProgress {
    /// The layer is queued.
    Preparing {
        /// The digest of the compressed layer.
        layer: Digest,
    },
    /// The layer already exists in the repository.
    Present {
        /// The digest of the compressed layer.
        layer: Digest,
    },
    /// The layer was mounted from another repository.
    Mounted {
        /// The digest of the compressed layer.
        layer: Digest,
        from: String,
    },
    /// The layer is uploading.
    Transferred {
        /// The digest of the compressed layer.
        layer: Digest,
        /// Bytes sent so far.
        bytes: u64,
        /// Total size in bytes.
        total_bytes: u64,
    },
    /// The upload has finished.
    Pushed {
        /// The digest of the compressed layer.
        layer: Digest,
    },
}

/// The result of a push.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pushed {
    pub tag: String,
    /// The manifest digest.
    pub digest: Digest,
    /// The manifest size in bytes.
    pub bytes: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum PushError {
    #[error("tag does not exist: {name}")]
    NoSuchTag { name: String },
    /// No local image is tagged with this repository.
    #[error("An image does not exist locally with the tag: {name}")]
    NoSuchRepository { name: String },
    #[error("cannot push a digest reference")]
    Pinned,
    #[error(transparent)]
    Records(#[from] RecordError),
    /// The image content cannot be read.
    #[error("the image is corrupt; remove it and fetch it again")]
    Content(#[from] ContentError),
    #[error(transparent)]
    Document(#[from] DocumentError),
    /// The registry rejected the push.
    #[error(transparent)]
    Registry(#[from] PullError),
    /// The process is shutting down.
    #[error("pushing was interrupted")]
    Interrupted,
}

/// An image to push under a tag.
struct PushJob {
    tag: String,
    digest: Digest,
    manifest: Vec<u8>,
    media_type: String,
    config: Digest,
    layers: Vec<Digest>,
}

impl ImageStore {
    /// Pushes the named image or, with `all`, every tag of its repository.
    ///
    /// # Errors
    /// Fails if there is no such image, or the registry is unreachable or rejects the push.
    pub async fn push(
        &self,
        reference: &Reference,
        all: bool,
        credentials: Option<&Credentials>,
        progress: &(dyn Fn(PushProgress) + Send + Sync),
    ) -> Result<Vec<Pushed>, PushError> {
        let (store, name) = (self.clone(), reference.clone());
        // Hold the lease so that the content is not removed during the push.
        let (works, records, _lease) = stack_spawn::spawn_blocking(move || store.to_push(&name, all))
            .await
            .map_err(|_| PushError::Interrupted)??;
        let session = Session::to_registry(&self.inner.registries, reference, credentials);
        crash_point!("push.begun");
        let mut pushed = Vec::new();
        for work in works {
            pushed.push(self.push_one(&session, reference, work, &records, progress).await?);
        }
        Ok(pushed)
    }

    fn to_push(
        &self,
        reference: &Reference,
        all: bool,
    ) -> Result<(Vec<PushJob>, Arc<Records>, crate::content::Lease), PushError> {
        if reference.digest().is_some() {
            return Err(PushError::Pinned);
        }
        let mut lease = self.inner.leases.lease();
        let records = self.inner.records.all()?;
        let prefix = format!("{}:", reference.name());
        let tags: Vec<(String, Digest)> = match reference.tag().filter(|_| !all) {
            Some(tag) => {
                let found = records.names.get(&format!("{prefix}{tag}"));
                let missing = || PushError::NoSuchTag { name: reference.familiar() };
                vec![(tag.to_owned(), found.ok_or_else(missing)?.clone())]
            }
            None => records
                .names
                .iter()
                .filter_map(|(name, digest)| Some((name.strip_prefix(&prefix)?.to_owned(), digest.clone())))
                .collect(),
        };
        if tags.is_empty() {
            return Err(PushError::NoSuchRepository { name: repository(reference) });
        }
        let mut works = Vec::new();
        for (tag, digest) in tags {
            let missing = || PushError::NoSuchTag { name: format!("{}:{tag}", repository(reference)) };
            let record = records.images.get(&digest).ok_or_else(missing)?;
            lease.add_record(record);
            let manifest = self.inner.blobs.read(&digest, MANIFEST_LIMIT)?;
            let Document::Manifest(parsed) = parse_document(&digest, &manifest)? else { return Err(missing()) };
            works.push(PushJob {
                media_type: parsed.media_type.unwrap_or_else(|| OCI_MANIFEST.to_owned()),
                tag,
                digest,
                manifest,
                config: record.config.clone(),
                layers: record.layers.clone(),
            });
        }
        Ok((works, records, lease))
    }

    async fn push_one(
        &self,
        session: &Session<'_>,
        reference: &Reference,
        work: PushJob,
        records: &Records,
        progress: &(dyn Fn(PushProgress) + Send + Sync),
    ) -> Result<Pushed, PushError> {
        let mut layers = work.layers.clone();
        layers.sort();
        layers.dedup();
        // Top layer first, the order in which clients display them.
        layers.sort_by_key(|layer| std::cmp::Reverse(work.layers.iter().position(|other| other == layer)));
        for layer in &layers {
            progress(PushProgress::Preparing { layer: layer.clone() });
        }
        // Box the futures, because the compiler cannot otherwise prove that they are `Send`.
        let transfers: Vec<BoxFuture<'_, Result<(), PushError>>> = layers
            .into_iter()
            .map(|layer| self.push_layer(session, layer, others(records, reference, &work.layers), progress).boxed())
            .collect();
        futures::stream::iter(transfers).buffer_unordered(MAX_CONCURRENT_LAYERS).try_collect::<()>().await?;
        crash_point!("push.layers");
        self.put(session, &work.config, &[], &|_| ()).await?;
        crash_point!("push.content");
        session.put_manifest(&work.tag, &work.media_type, &work.manifest).await?;
        crash_point!("push.named");
        self.inner.emit_transfer_event(reference, ImageEvent::Pushed);
        tracing::info!(%reference, tag = work.tag, digest = %work.digest, "image pushed");
        Ok(Pushed { tag: work.tag, digest: work.digest, bytes: work.manifest.len() as u64 })
    }

    async fn push_layer(
        &self,
        session: &Session<'_>,
        layer: Digest,
        others: Vec<(String, Vec<Digest>)>,
        progress: &(dyn Fn(PushProgress) + Send + Sync),
    ) -> Result<(), PushError> {
        let others: Vec<String> = others
            .into_iter()
            .filter(|(_, has)| has.contains(&layer))
            .map(|(name, _)| name)
            .take(MAX_MOUNT_SOURCES)
            .collect();
        let total_bytes = self.inner.blobs.size_bytes(&layer).unwrap_or(0);
        let reported = |bytes| progress(PushProgress::Transferred { layer: layer.clone(), bytes, total_bytes });
        let placed = self.put(session, &layer, &others, &reported).await?;
        progress(match placed {
            Placed::Present => PushProgress::Present { layer },
            Placed::Mounted { from } => PushProgress::Mounted { layer, from },
            Placed::Sent => PushProgress::Pushed { layer },
        });
        Ok(())
    }

    pub(super) async fn put(
        &self,
        session: &Session<'_>,
        digest: &Digest,
        others: &[String],
        progress: &(dyn Fn(u64) + Send + Sync),
    ) -> Result<Placed, PushError> {
        let file = self.inner.blobs.path(digest);
        let size = self.inner.blobs.size_bytes(digest);
        let missing = || ContentError::Io {
            action: "find",
            path: file.clone(),
            source: std::io::Error::from(std::io::ErrorKind::NotFound),
        };
        let size = size.ok_or_else(missing)?;
        Ok(session.put_blob(digest, (&file, size), others, progress).await?)
    }
}

/// The short form of the name, without its tag.
fn repository(reference: &Reference) -> String {
    let familiar = reference.familiar();
    let tag = reference.tag().map(|tag| format!(":{tag}"));
    tag.and_then(|tag| familiar.strip_suffix(&tag).map(str::to_owned)).unwrap_or(familiar)
}

/// Finds other repositories on the same registry that local images are tagged with, and which of `layers` each
/// repository has.
fn others(records: &Records, reference: &Reference, layers: &[Digest]) -> Vec<(String, Vec<Digest>)> {
    let mut found: Vec<(String, Vec<Digest>)> = Vec::new();
    for (name, manifest) in &records.names {
        let Ok(name) = name.parse::<Reference>() else { continue };
        let is_other = name.registry() == reference.registry() && name.repository() != reference.repository();
        let Some(record) = records.images.get(manifest).filter(|_| is_other) else { continue };
        let has: Vec<Digest> = record.layers.iter().filter(|layer| layers.contains(layer)).cloned().collect();
        match found.iter_mut().find(|(other, _)| other == name.repository()) {
            Some((_, known)) => known.extend(has),
            None if !has.is_empty() => found.push((name.repository().to_owned(), has)),
            None => {}
        }
    }
    found
}
