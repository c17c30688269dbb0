//! Imports caches and fetches the layers of their steps.

use std::collections::BTreeSet;

use stack_images::steps::{NewStep, bare_configuration};
use stack_images::{ImageStore, StepLayer};
use stack_oci::document::{Document, MANIFEST_LIMIT, Manifest, parse_document};
use stack_oci::{Digest, Reference};

use super::listing::{KnownStep, Listing, Steps};
use super::{CacheLocation, LISTING};
use crate::client::Client;
use crate::error::BuildError;

/// Maximum size of a cache listing, in bytes.
const LISTING_LIMIT: u64 = 16 << 20;
/// Maximum number of images in an index whose inline caches are read.
const MAX_IMAGES: usize = 16;

/// The caches that a build may read.
#[derive(Default)]
pub struct Imported {
    caches: Vec<(CacheLocation, Steps)>,
}

impl Imported {
    /// Imports a cache.
    pub async fn read(
        &mut self,
        images: &ImageStore,
        client: &dyn Client,
        place: &CacheLocation,
    ) -> Result<(), String> {
        let listings = match place {
            CacheLocation::Registry(reference) => of_registry(images, client, reference).await?,
            CacheLocation::Client { store, digest } => {
                let digest = digest.as_ref().ok_or("it has no manifest")?;
                let text = document(client, store, digest, MANIFEST_LIMIT).await?;
                let manifest = manifest(digest, &text)?;
                let config = &manifest.config;
                let text = document(client, store, &config.digest, LISTING_LIMIT).await?;
                listing(&config.media_type, &text)?.into_iter().collect()
            }
        };
        if listings.is_empty() {
            return Err("it has no cache; `--cache-to type=inline` embeds one in an image".to_owned());
        }
        for listing in listings {
            self.caches.push((place.clone(), listing.steps().map_err(|error| error.to_string())?));
        }
        Ok(())
    }

    /// Finds the result for a key, preferring one that has layers.
    pub fn find(&self, key: &Digest) -> Option<&KnownStep> {
        let all = || self.caches.iter().filter_map(|(_, steps)| steps.get(key));
        all().find(|known| known.layers.is_some()).or_else(|| all().next())
    }

    /// Fetches and pins the result for a key. `None` if no cache has its layers.
    pub async fn bring(
        &self,
        images: &ImageStore,
        client: &dyn Client,
        (key, id): (&Digest, &Digest),
        pin: &str,
    ) -> Result<Option<Digest>, String> {
        let mut problem = None;
        for (place, steps) in &self.caches {
            // Another cache may hold a different run of the same step.
            let known = steps.get(key).filter(|known| known.id == *id);
            let Some(KnownStep { description, layers: Some(layers), .. }) = known else { continue };
            match bring(images, client, place, layers, (pin, description)).await {
                Ok(image) => return Ok(Some(image)),
                Err(reason) => problem = Some(format!("{place}: {reason}")),
            }
        }
        problem.map_or(Ok(None), Err)
    }

    /// Fetches layers without recording a step.
    pub async fn fetch(
        &self,
        images: &ImageStore,
        client: &dyn Client,
        layers: &[StepLayer],
    ) -> Result<stack_images::content::Lease, String> {
        let mut problem = "the layers are not in any cache".to_owned();
        for (place, steps) in &self.caches {
            let has = |layer: &StepLayer| {
                steps.values().any(|known| known.layers.as_ref().is_some_and(|own| own.contains(layer)))
            };
            if !layers.iter().all(has) {
                continue;
            }
            match fetch(images, client, place, layers).await {
                Ok(lease) => return Ok(lease),
                Err(reason) => problem = format!("{place}: {reason}"),
            }
        }
        Err(problem)
    }
}

fn error_text(error: &dyn std::error::Error) -> String {
    stack_faults::full_text(error)
}

async fn bring(
    images: &ImageStore,
    client: &dyn Client,
    place: &CacheLocation,
    layers: &[StepLayer],
    (pin, description): (&str, &str),
) -> Result<Digest, String> {
    let lease = fetch(images, client, place, layers).await?;
    let (images, layers) = (images.clone(), layers.to_vec());
    let (pin, description) = (pin.to_owned(), description.to_owned());
    let restore = move || {
        let configuration = &bare_configuration;
        let new = NewStep { pin: &pin, description: &description, parts: &[], configuration };
        let image = images.restore_step(&new, &layers).map_err(|error| error_text(&error))?;
        drop(lease);
        Ok(image)
    };
    stack_spawn::spawn_blocking(restore).await.map_err(|_| BuildError::Interrupted.to_string())?
}

/// Fetches the layer blobs that are missing locally.
pub async fn fetch(
    images: &ImageStore,
    client: &dyn Client,
    place: &CacheLocation,
    layers: &[StepLayer],
) -> Result<stack_images::content::Lease, String> {
    match place {
        CacheLocation::Registry(reference) => {
            let credentials = client.credentials(reference.registry()).await;
            let fetched = images.fetch_step_layers(reference, credentials.as_ref(), layers).await;
            fetched.map_err(|error| error_text(&error))
        }
        CacheLocation::Client { store, .. } => {
            let lease = images.lease_layers(layers);
            let blobs: BTreeSet<&Digest> = layers.iter().map(|layer| &layer.blob).collect();
            for blob in blobs.into_iter().filter(|blob| images.blob_bytes(blob).is_none()) {
                let mut writer = images.write_blob().map_err(|error| error_text(&error))?;
                client.read_content(store, blob, &mut writer).await.map_err(|error| error_text(&error))?;
                let (images, blob) = (images.clone(), blob.clone());
                let commit = move || images.commit_blob(writer, &blob).map_err(|error| error_text(&error));
                stack_spawn::spawn_blocking(commit).await.map_err(|_| BuildError::Interrupted.to_string())??;
            }
            Ok(lease)
        }
    }
}

/// Reads a document from a cache directory on the client.
pub async fn document(client: &dyn Client, store: &str, digest: &Digest, limit: u64) -> Result<Vec<u8>, String> {
    let mut text = LimitedBuffer { text: Vec::new(), limit };
    client.read_content(store, digest, &mut text).await.map_err(|error| error_text(&error))?;
    if Digest::of(&text.text) != *digest {
        return Err(format!("the document {digest} is corrupt"));
    }
    Ok(text.text)
}

/// A size-limited buffer.
struct LimitedBuffer {
    text: Vec<u8>,
    limit: u64,
}

impl std::io::Write for LimitedBuffer {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        if (self.text.len() + bytes.len()) as u64 > self.limit {
            return Err(std::io::Error::other(format!("the document is larger than {} bytes", self.limit)));
        }
        self.text.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

fn manifest(digest: &Digest, text: &[u8]) -> Result<Manifest, String> {
    match parse_document(digest, text).map_err(|error| error_text(&error))? {
        Document::Manifest(manifest) => Ok(manifest),
        Document::Index(_) => Err("it was written by a different builder".to_owned()),
    }
}

fn listing(media_type: &str, text: &[u8]) -> Result<Option<Listing>, String> {
    let read = if media_type == LISTING { Listing::read(text).map(Some) } else { Listing::read_inline(text) };
    read.map_err(|error| error.to_string())
}

/// Fetches the cache listings for an image reference: a single listing, or one per image if the reference is an index.
/// A local image may also contain a listing.
async fn of_registry(images: &ImageStore, client: &dyn Client, reference: &Reference) -> Result<Vec<Listing>, String> {
    let credentials = client.credentials(reference.registry()).await;
    let credentials = credentials.as_ref();
    let (digest, text) = match images.manifest(reference, credentials).await {
        Ok(found) => found,
        Err(error) => {
            let image = images.get(&reference.to_string()).map_err(|_| error_text(&error))?;
            return Ok(listing("", &image.raw_config)?.into_iter().collect());
        }
    };
    let mut manifests = Vec::new();
    match parse_document(&digest, &text).map_err(|error| error_text(&error))? {
        Document::Manifest(manifest) => manifests.push(manifest),
        Document::Index(index) => {
            let is_image = |platform: &stack_oci::Platform| platform.architecture != "unknown";
            let found = index.manifests.iter().filter(|one| one.platform.as_ref().is_some_and(is_image));
            for one in found.take(MAX_IMAGES) {
                let own = reference.pinned(&one.digest);
                let (digest, text) = images.manifest(&own, credentials).await.map_err(|error| error_text(&error))?;
                manifests.push(manifest(&digest, &text)?);
            }
        }
    }
    let mut listings = Vec::new();
    for Manifest { config, .. } in manifests {
        let text = images.document(reference, config.digest.as_str(), credentials).await;
        listings.extend(listing(&config.media_type, &text.map_err(|error| error_text(&error))?)?);
    }
    Ok(listings)
}
