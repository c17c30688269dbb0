//! Assembles the final images of a build from the files of the last steps, a configuration and names.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use stack_dockerfile::{BuildResult, ImageConfiguration};
use stack_images::steps::NewStep;
use stack_images::{ImageStore, Reference, StepFormat};
use stack_oci::Digest;

use crate::error::BuildError;
use crate::exchange::{CacheError, CacheTarget, INLINE, Imported, Listing, Steps, Written};
use crate::execute::{Job, Made};
use crate::step::key;
use crate::{Builder, Built, Caches, Client, PlatformImage, epoch};

/// A build's steps, retained for cache export.
pub struct Kept {
    steps: Steps,
    imported: Arc<Imported>,
    _made: Vec<Option<Arc<Made>>>,
}

/// Creates the images for all platforms. The tags are applied to the image for this host's platform, or to the first
/// image if there is none.
pub async fn finish(
    job: &Arc<Job>,
    results: Vec<Option<Arc<Made>>>,
    names: Option<Vec<Reference>>,
    caches: &Caches,
) -> Result<Built, BuildError> {
    let mut steps = match caches.inline || caches.is_written {
        true => {
            let job = Arc::clone(job);
            stack_spawn::spawn_blocking(move || job.known_steps()).await.map_err(|_| BuildError::Interrupted)?
        }
        false => Steps::new(),
    };
    let host = job.builder.engine.images().platform();
    let suits = |(_, result): &(usize, &BuildResult)| host.suits(&result.platform);
    // On a tie, pick the first.
    let main = job.graph.results.iter().enumerate().rev().max_by_key(suits).map_or(0, |(index, _)| index);
    let (mut roots, mut clamped) = (Vec::new(), BTreeMap::new());
    for result in &job.graph.results {
        let Some(made) = result.root.and_then(|root| results.get(root.0)).and_then(Option::as_ref) else {
            roots.push(Vec::new());
            continue;
        };
        let root = made.ready(job).await?.image().cloned().ok_or(BuildError::Interrupted)?;
        roots.push(match job.graph.source_date_epoch {
            Some(seconds) => epoch::clamp(job, (result, &root), seconds, &mut clamped).await?,
            None => vec![root],
        });
    }
    // Exported caches share their layers with the image.
    for layer in steps.values_mut().filter_map(|known| known.layers.as_mut()).flatten() {
        if let Some(new) = clamped.get(&layer.blob) {
            layer.clone_from(new);
        }
    }
    let mut platforms = Vec::new();
    for (index, (result, parts)) in job.graph.results.iter().zip(roots).enumerate() {
        let names = names.clone().filter(|_| index == main);
        platforms.push(one(job, result, parts, names, caches.inline.then_some(&steps)).await?);
    }
    let PlatformImage { image, hold, .. } = platforms.get(main).ok_or(BuildError::Interrupted)?;
    let (image, hold) = (image.clone(), hold.clone());
    let kept = caches.is_written.then(|| Kept { steps, imported: Arc::clone(&job.imported), _made: results });
    Ok(Built { image, hold, platforms, graph: Arc::clone(&job.graph), kept })
}

/// Creates the image for one platform from the layers of `parts`.
async fn one(
    job: &Job,
    result: &BuildResult,
    parts: Vec<Digest>,
    names: Option<Vec<Reference>>,
    inline: Option<&Steps>,
) -> Result<PlatformImage, BuildError> {
    let (cache, images) = (&job.builder.cache, job.builder.engine.images().clone());
    let text = serde_json::to_string(&result.configuration).map_err(|_| BuildError::Interrupted)?;
    let listing = match inline {
        Some(steps) => {
            let mut blobs = BTreeSet::new();
            for part in &parts {
                blobs.extend(layers(&images, part)?);
            }
            Some(serde_json::to_value(Listing::new(steps, Some(&blobs))).map_err(|_| BuildError::Interrupted)?)
        }
        None => None,
    };
    let epoch_text = job.graph.source_date_epoch.map(|seconds| seconds.to_string()).unwrap_or_default();
    let inline_text = listing.as_ref().map(ToString::to_string).unwrap_or_default();
    let parts_text: String = parts.iter().map(Digest::as_str).collect();
    let own = key(&["image", &text, &parts_text, &epoch_text, &inline_text]);
    let _turn = cache.turn(&own).await;
    let hold = match cache.find(&own).await? {
        Some(found) => found.hold,
        None => cache.name(&own, &own),
    };
    let epoch = job.graph.source_date_epoch.and_then(|seconds| jiff::Timestamp::from_second(seconds).ok());
    let created = epoch.unwrap_or_else(jiff::Timestamp::now).to_string();
    let (platform, configuration) = (result.platform.clone(), result.configuration.clone());
    let work = move || {
        let finished = |layers: &[Digest]| finished(configuration.clone(), layers, &created, listing.as_ref());
        let known = images.last_step(&hold.pin)?.and_then(|(_, pin)| pin.step);
        let image = match known {
            Some(step) if names.is_none() => {
                images.get(step.image.manifest.as_str()).map_err(stack_images::CommitError::from)?
            }
            Some(_) => images.publish_step(&hold.pin, names.as_deref().unwrap_or_default())?,
            None => {
                let description = "the image".to_owned();
                let new =
                    NewStep { pin: &hold.pin, description: &description, parts: &parts, configuration: &finished };
                let made = images.make_step(&new, None)?;
                match &names {
                    Some(names) => images.publish_step(&hold.pin, names)?,
                    None => images.get(made.as_str()).map_err(stack_images::CommitError::from)?,
                }
            }
        };
        Ok(PlatformImage { platform, image, hold: Arc::new(hold) })
    };
    stack_spawn::spawn_blocking(work).await.map_err(|_| BuildError::Interrupted)?
}

/// The configuration of an image with these layers.
fn finished(
    mut configuration: ImageConfiguration,
    layers: &[Digest],
    created: &str,
    listing: Option<&serde_json::Value>,
) -> Vec<u8> {
    configuration.rootfs.diff_ids.clear();
    let whole = configuration.finished(layers, created);
    let text = match listing {
        None => serde_json::to_vec(&whole),
        Some(listing) => serde_json::to_value(&whole).and_then(|mut whole| {
            if let Some(members) = whole.as_object_mut() {
                members.insert(INLINE.to_owned(), listing.clone());
            }
            serde_json::to_vec(&whole)
        }),
    };
    // Serialization cannot fail, because the value contains only strings and numbers.
    text.unwrap_or_default()
}

/// The compressed layers of an image.
fn layers(images: &ImageStore, image: &Digest) -> Result<BTreeSet<Digest>, BuildError> {
    Ok(images.step_layers(image)?.into_iter().map(|layer| layer.blob).collect())
}

impl Builder {
    /// Rewrites the manifests of a build's images. `formats` has one entry per platform.
    ///
    /// # Errors
    /// Fails if a layer is corrupt, or on an I/O error.
    pub async fn reformat(&self, built: &Built, formats: Vec<StepFormat>) -> Result<Built, BuildError> {
        let mut platforms = Vec::new();
        for (one, format) in built.platforms.iter().zip(formats) {
            let text = serde_json::to_string(&format).map_err(|_| BuildError::Interrupted)?;
            let (key, image) = (key(&["format", one.image.digest.as_str(), &text]), one.image.digest.clone());
            let stored = self
                .cache
                .find_or_make(&key, move |images, pin| Ok(images.reformat_step(&image, &format, pin)?.digest))
                .await?;
            let image = self.engine.images().get(stored.image.as_str()).map_err(stack_images::CommitError::from)?;
            platforms.push(PlatformImage { platform: one.platform.clone(), image, hold: Arc::new(stored.hold) });
        }
        let main = platforms.iter().find(|one| one.image.id == built.image.id).ok_or(BuildError::Interrupted)?;
        let (image, hold) = (main.image.clone(), Arc::clone(&main.hold));
        Ok(Built { image, hold, platforms, graph: Arc::clone(&built.graph), kept: None })
    }

    /// Exports the cache of a build that retained its steps. Returns the digest and size of the cache manifest.
    ///
    /// # Errors
    /// Fails if the destination rejects the cache.
    pub async fn write_cache(
        &self,
        built: &Built,
        client: &dyn Client,
        target: &CacheTarget,
    ) -> Result<(Digest, u64), CacheError> {
        let wrong = |reason: String| CacheError { place: target.place.to_string(), reason };
        let kept =
            built.kept.as_ref().ok_or_else(|| wrong("the intermediate build results were not kept".to_owned()))?;
        let images = self.engine.images();
        let mut result = BTreeSet::new();
        for one in &built.platforms {
            result.extend(layers(images, &one.image.digest).map_err(|error| wrong(error.reason()))?);
        }
        Written { images, client, imported: &kept.imported, steps: &kept.steps, result }.to(target).await
    }
}
