//! Exports the cache of a build.

use std::collections::BTreeSet;

use stack_images::{ImageStore, StepLayer};
use stack_oci::Digest;
use stack_oci::document::{Descriptor, Manifest, OCI_MANIFEST};

use super::listing::{Listing, Steps};
use super::{CacheLocation, CacheTarget, Imported, LISTING};
use crate::client::Client;

#[derive(Debug, thiserror::Error)]
#[error("cannot export the cache to {place}: {reason}")]
pub struct CacheError {
    pub place: String,
    pub reason: String,
}

/// A build's steps, and the guards that retain their layers.
pub struct Written<'a> {
    pub images: &'a ImageStore,
    pub client: &'a dyn Client,
    pub imported: &'a Imported,
    pub steps: &'a Steps,
    /// The layers of the image.
    pub result: BTreeSet<Digest>,
}

impl Written<'_> {
    /// Exports a cache. Returns the digest and size of its manifest.
    pub async fn to(&self, target: &CacheTarget) -> Result<(Digest, u64), CacheError> {
        let wrong = |reason| CacheError { place: target.place.to_string(), reason };
        self.put(target).await.map_err(wrong)
    }

    async fn put(&self, target: &CacheTarget) -> Result<(Digest, u64), String> {
        let reported = |error: &dyn std::error::Error| stack_faults::full_text(error);
        let listing = Listing::new(self.steps, (!target.is_whole).then_some(&self.result));
        let mut lease = self.images.lease_layers(listing.layers());
        // The layers of steps from an imported cache may not be stored on this host.
        let is_away = |layer: &&StepLayer| self.images.blob_bytes(&layer.blob).is_none();
        let away: Vec<StepLayer> = listing.layers().iter().filter(is_away).cloned().collect();
        let _fetched = match away.is_empty() {
            true => None,
            false => Some(self.imported.fetch(self.images, self.client, &away).await?),
        };
        let text = serde_json::to_vec(&listing).map_err(|error| error.to_string())?;
        let config = Digest::of(&text);
        lease.add(&config);
        let manifest = manifest((config.clone(), text.len() as u64), listing.layers())?;
        let digest = Digest::of(&manifest);
        lease.add(&digest);
        for document in [&text, &manifest] {
            self.images.put_blob(document).map_err(|error| reported(&error))?;
        }
        let mut blobs: BTreeSet<Digest> = listing.layers().iter().map(|layer| layer.blob.clone()).collect();
        blobs.insert(config);
        match &target.place {
            CacheLocation::Registry(reference) => {
                let credentials = self.client.credentials(reference.registry()).await;
                let document = (OCI_MANIFEST, manifest.as_slice());
                let pushed = self.images.push_manifest(reference, credentials.as_ref(), &blobs, document).await;
                pushed.map_err(|error| reported(&error))?;
            }
            CacheLocation::Client { store, .. } => {
                for blob in blobs.iter().chain([&digest]) {
                    let file = self.images.open_blob(blob).map_err(|error| reported(&error))?;
                    self.client.write_content(store, blob, file).await.map_err(|error| reported(&error))?;
                }
            }
        }
        drop(lease);
        Ok((digest, manifest.len() as u64))
    }
}

fn manifest(config: (Digest, u64), layers: &[StepLayer]) -> Result<Vec<u8>, String> {
    let descriptor = |media_type: &str, digest: &Digest, size| Descriptor {
        media_type: media_type.to_owned(),
        digest: digest.clone(),
        size,
        platform: None,
        annotations: None,
    };
    let manifest = Manifest {
        schema_version: 2,
        media_type: Some(OCI_MANIFEST.to_owned()),
        config: descriptor(LISTING, &config.0, config.1),
        layers: layers.iter().map(|layer| descriptor(&layer.media_type, &layer.blob, layer.size)).collect(),
    };
    serde_json::to_vec(&manifest).map_err(|error| error.to_string())
}
