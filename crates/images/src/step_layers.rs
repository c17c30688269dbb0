//! Build step layers in remote caches, either in a registry or on a client.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use serde::{Deserialize, Serialize};
use stack_oci::document::{Descriptor, Document, MANIFEST_LIMIT, parse_document};
use stack_oci::reference::{DEFAULT_TAG, Reference};
use stack_oci::{Digest, Platform};

use super::commit::CommitError;
use super::load::MAX_CONCURRENT_LAYERS;
use super::peers::Sources;
use super::push::PushError;
use super::registry::{Credentials, PullError, Session};
use super::selection::SelectError;
use super::steps::{NewStep, layer_type, part_of};
use super::store::{GetError, ImageStore, Inner};
use crate::content::Lease;

/// A layer of a build step.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StepLayer {
    /// The digest of the compressed archive.
    pub blob: Digest,
    /// The digest of the uncompressed archive.
    pub diff_id: Digest,
    /// The length of the compressed archive in bytes.
    pub size: u64,
    /// The media type of the compressed archive.
    pub media_type: String,
}

impl ImageStore {
    /// The layers of an image or step, by manifest digest. Blocking.
    ///
    /// # Errors
    /// Fails if the image is missing or corrupt.
    pub fn step_layers(&self, image: &Digest) -> Result<Vec<StepLayer>, CommitError> {
        let record = part_of(&*self.inner.records.all()?, image)?.clone();
        let text = self.inner.blobs.read(&record.manifest, MANIFEST_LIMIT)?;
        let Document::Manifest(manifest) = parse_document(&record.manifest, &text)? else {
            return Err(GetError::from(SelectError::Missing { text: image.to_string() }).into());
        };
        let layer = |(layer, diff_id): (&Descriptor, &Digest)| StepLayer {
            blob: layer.digest.clone(),
            diff_id: diff_id.clone(),
            size: layer.size,
            media_type: layer_type(layer).to_owned(),
        };
        Ok(manifest.layers.iter().zip(&record.diff_ids).map(layer).collect())
    }

    /// Fetches missing layers from a repository. The lease protects them until a step references them.
    ///
    /// # Errors
    /// Fails if the registry does not have them or sends the wrong content.
    pub async fn fetch_step_layers(
        &self,
        reference: &Reference,
        credentials: Option<&Credentials>,
        layers: &[StepLayer],
    ) -> Result<Lease, PullError> {
        let lease = self.lease_layers(layers);
        let session = Session::new(&self.inner.registries, reference, credentials);
        let sources = Sources::new(session, None, None, false);
        let requested: BTreeSet<&StepLayer> = layers.iter().collect();
        let requested: Vec<(Descriptor, &Digest)> =
            requested.into_iter().map(|layer| (layer.descriptor(), &layer.diff_id)).collect();
        // Box the futures, because the compiler cannot otherwise prove that they are `Send`.
        let fetches: Vec<BoxFuture<'_, Result<(), PullError>>> = requested
            .iter()
            .map(|(layer, diff_id)| self.fetch_layer(&sources, layer, diff_id, &|_| ()).boxed())
            .collect();
        futures::stream::iter(fetches).buffer_unordered(MAX_CONCURRENT_LAYERS).try_collect::<()>().await?;
        Ok(lease)
    }

    /// Leases layers, including ones that are not stored yet.
    pub fn lease_layers(&self, layers: &[StepLayer]) -> Lease {
        let mut lease = self.inner.leases.lease();
        for layer in layers {
            lease.add(&layer.blob);
            lease.add(&layer.diff_id);
        }
        lease
    }

    /// Recreates a step's image from locally stored layer blobs. The digest is the same on every host. Blocking.
    ///
    /// # Errors
    /// Fails if a blob is missing or corrupt, or the image cannot be stored.
    pub fn restore_step(&self, new: &NewStep<'_>, layers: &[StepLayer]) -> Result<Digest, CommitError> {
        let lease = self.lease_layers(layers);
        for layer in layers {
            self.inner.unpack_again(layer)?;
        }
        let descriptors = layers.iter().map(StepLayer::descriptor);
        let descriptors = descriptors.map(|layer| (layer_type(&layer), layer.digest, layer.size)).collect();
        let own = match layers.last() {
            Some(last) => last.size + self.inner.layers.note(&last.diff_id)?.bytes,
            None => 0,
        };
        let diff_ids = layers.iter().map(|layer| layer.diff_id.clone()).collect();
        self.inner.record_step(new, lease, (descriptors, diff_ids), own)
    }

    /// Pushes the referenced blobs and then a manifest or index that does not belong to a local image.
    ///
    /// # Errors
    /// Fails if a blob is missing locally or the registry rejects the push.
    pub async fn push_manifest(
        &self,
        reference: &Reference,
        credentials: Option<&Credentials>,
        blobs: &BTreeSet<Digest>,
        (media_type, text): (&str, &[u8]),
    ) -> Result<(), PushError> {
        let session = Session::to_registry(&self.inner.registries, reference, credentials);
        let transfers: Vec<BoxFuture<'_, Result<_, PushError>>> =
            blobs.iter().map(|blob| self.put(&session, blob, &[], &|_| ()).boxed()).collect();
        futures::stream::iter(transfers).buffer_unordered(MAX_CONCURRENT_LAYERS).try_collect::<Vec<_>>().await?;
        let place = match reference.digest() {
            Some(digest) => digest.as_str(),
            None => reference.tag().unwrap_or(DEFAULT_TAG),
        };
        Ok(session.put_manifest(place, media_type, text).await?)
    }

    /// The platform of this host.
    #[must_use]
    pub fn platform(&self) -> &Platform {
        &self.inner.platform
    }
}

impl StepLayer {
    fn descriptor(&self) -> Descriptor {
        Descriptor {
            media_type: self.media_type.clone(),
            digest: self.blob.clone(),
            size: self.size,
            platform: None,
            annotations: None,
        }
    }
}

impl Inner {
    /// Unpacks a layer if only its blob is stored.
    fn unpack_again(&self, layer: &StepLayer) -> Result<(), CommitError> {
        let lock = self.locks.of(&layer.diff_id);
        let _held = lock.blocking_lock();
        if !self.layers.contains(&layer.diff_id) {
            let mut content = self.blobs.open_blob(&layer.blob)?;
            self.layers.publish(self.layers.unpack(&mut content, &layer.diff_id)?)?;
        }
        Ok(())
    }
}
