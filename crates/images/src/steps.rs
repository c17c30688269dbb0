//! Images of build steps. Each image is retained by a pin, and a build tags the image of its last step.

use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use stack_oci::document::{
    Descriptor, Document, DocumentError, MANIFEST_LIMIT, OCI_LAYER, OCI_LAYER_GZIP, OCI_LAYER_ZSTD, Platform,
    build_manifest, parse_configuration, parse_document,
};
use stack_oci::{Digest, Reference};

use super::commit::{CommitError, Layer};
use super::events::{ImageEvent, familiar};
use super::records::{Origin, Pin, Record, RecordError, Records, Step};
use super::selection::{SelectError, select};
use super::store::{GetError, Image, ImageStore, Inner, lower_directories};
use crate::content::Lease;

/// An image to assemble from locally stored layers.
pub struct NewStep<'a> {
    /// The pin that holds the image.
    pub pin: &'a str,
    /// Human-readable description of the step.
    pub description: &'a str,
    /// Manifest digests of the images whose layers make up the new image, bottom first.
    pub parts: &'a [Digest],
    /// Produces the image configuration for the given layers.
    pub configuration: &'a (dyn Fn(&[Digest]) -> Vec<u8> + Send + Sync),
}

/// A minimal configuration for an image that contains only files.
#[must_use]
pub fn bare_configuration(layers: &[Digest]) -> Vec<u8> {
    let platform = Platform::of_this_host();
    let document = serde_json::json!({
        "architecture": platform.architecture, "os": "linux", "config": {},
        "rootfs": { "type": "layers", "diff_ids": layers },
    });
    document.to_string().into_bytes()
}

impl ImageStore {
    /// Creates an image, optionally adding one layer on top. Returns its manifest digest. Blocking.
    ///
    /// # Errors
    /// Fails if a part is missing or the image cannot be stored.
    pub fn make_step(&self, new: &NewStep<'_>, layer: Option<Layer<'_>>) -> Result<Digest, CommitError> {
        self.inner.make_step(new, layer, None)
    }

    /// [`Self::make_step`] for a layer that packs files of `directory` under their own paths. The layer takes hard links to them, so
    /// nothing may write to them any more.
    pub fn make_step_of(&self, new: &NewStep<'_>, layer: Layer<'_>, directory: &Path) -> Result<Digest, CommitError> {
        self.inner.make_step(new, Some(layer), Some(directory))
    }

    /// Leases an image or step, and returns its overlayfs lower directories. Unlike [`ImageStore::get`] it reads no file,
    /// which matters in a build with many layers.
    ///
    /// # Errors
    /// Fails if there is no such image.
    pub fn lease_directories(&self, digest: &Digest) -> Result<(Lease, Vec<PathBuf>), GetError> {
        let mut lease = self.inner.leases.lease();
        lease.add_record(part_of(&*self.inner.records.all()?, digest)?);
        // The image may have been removed before the lease was taken.
        let records = self.inner.records.all()?;
        let diff_ids = &part_of(&records, digest)?.diff_ids;
        let layers: Vec<PathBuf> = diff_ids.iter().map(|diff_id| self.inner.layers.directory(diff_id)).collect();
        Ok((lease, lower_directories(&layers)))
    }

    /// Returns the last pin whose name starts with `start`, if that pin belongs to a build step.
    pub fn last_step(&self, start: &str) -> Result<Option<(String, Pin)>, RecordError> {
        let records = self.inner.records.all()?;
        let of_start = records.pins.range(start.to_owned()..).take_while(|(name, _)| name.starts_with(start));
        let last = of_start.filter(|(_, pin)| pin.step.is_some()).last();
        Ok(last.map(|(name, pin)| (name.clone(), pin.clone())))
    }

    /// Persists step pins that exist only in memory. If the process crashes before this, those steps run again.
    /// Blocking.
    pub fn write_steps(&self) -> Result<(), RecordError> {
        self.inner.records.settle()
    }

    /// Sets a pin's timestamp to now. Blocking.
    pub fn touch_step(&self, pin: &str) -> Result<(), RecordError> {
        let found = self.inner.records.all()?.pins.get(pin).cloned();
        match found {
            Some(found) => self.inner.records.pin_later(pin, Pin { at: now(), ..found }),
            None => Ok(()),
        }
    }

    /// Adds a second pin for the same image. Blocking.
    pub fn share_step(&self, pin: &str, other: &str) -> Result<(), RecordError> {
        let Some(mut found) = self.inner.records.all()?.pins.get(pin).cloned() else { return Ok(()) };
        if let Some(step) = &mut found.step {
            // Count the size only once.
            step.bytes = 0;
        }
        self.inner.records.pin_later(other, found)
    }

    /// Records a pin's image as a regular image and tags it. Blocking.
    ///
    /// # Errors
    /// Fails if there is no such pin or the records cannot be written.
    pub fn publish_step(&self, pin: &str, names: &[Reference]) -> Result<Image, CommitError> {
        let records = self.inner.records.all()?;
        let step = records.pins.get(pin).and_then(|pin| pin.step.as_ref());
        let missing = || GetError::from(SelectError::Missing { text: pin.to_owned() });
        let record = &step.ok_or_else(missing)?.image.clone();
        let tags: Vec<String> = names.iter().filter_map(Reference::tagged_name).collect();
        let is_named = tags.iter().all(|name| records.names.get(name) == Some(&record.manifest));
        let is_published = is_named && records.images.contains_key(&record.manifest);
        // While this snapshot exists, a change would copy all records.
        drop(records);
        if !is_published {
            self.inner.records.put(record, &tags, &[])?;
        }
        let image = self.inner.assemble(&*self.inner.records.all()?, record)?;
        self.inner.emit_image_event(&image, image.id.as_str(), ImageEvent::Created);
        for name in &tags {
            self.inner.emit_image_event(&image, &familiar(name), ImageEvent::Tagged);
        }
        self.inner.new_names.announce(tags.iter().map(|name| (name, &image.digest)));
        Ok(image)
    }
}

impl Inner {
    fn make_step(
        &self,
        new: &NewStep<'_>,
        layer: Option<Layer<'_>>,
        originals: Option<&Path>,
    ) -> Result<Digest, CommitError> {
        let mut lease = self.leases.lease();
        let records = self.records.all()?;
        let mut descriptors = Vec::new();
        let mut diff_ids = Vec::new();
        for part in new.parts {
            let record = part_of(&records, part)?;
            lease.add_record(record);
            let text = self.blobs.read(&record.manifest, MANIFEST_LIMIT)?;
            let Document::Manifest(manifest) = parse_document(&record.manifest, &text)? else {
                return Err(missing(part).into());
            };
            descriptors.extend(manifest.layers.iter().map(described));
            diff_ids.extend(record.diff_ids.iter().cloned());
        }
        // While this snapshot exists, adding the pin would copy all records.
        drop(records);
        let mut bytes = 0;
        if let Some(layer) = layer {
            // Keep nanoseconds, because several steps can run within a second and `make` compares mtimes.
            let write: Layer<'_> = &mut |packer| {
                packer.keep_nanoseconds();
                layer(packer)
            };
            let (diff_id, blob, size) = self.pack_layer(&mut lease, write, originals)?;
            bytes = size + self.layers.note(&diff_id)?.bytes;
            descriptors.push((OCI_LAYER_GZIP, blob, size));
            diff_ids.push(diff_id);
        }
        self.record_step(new, lease, (descriptors, diff_ids), bytes)
    }

    /// Writes the documents and pin of a step whose layers are already stored. `bytes` is the size of its own layer.
    pub(super) fn record_step(
        &self,
        new: &NewStep<'_>,
        mut lease: Lease,
        (descriptors, diff_ids): (Vec<(&'static str, Digest, u64)>, Vec<Digest>),
        bytes: u64,
    ) -> Result<Digest, CommitError> {
        let text = (new.configuration)(&diff_ids);
        let config = Digest::of(&text);
        parse_configuration(&config, &text, diff_ids.len())?;
        let layers = descriptors.iter().map(|(_, digest, _)| digest.clone()).collect();
        let malformed = |source| DocumentError::Malformed { digest: config.clone(), what: "image manifest", source };
        let manifest = build_manifest((config.clone(), text.len() as u64), descriptors).map_err(malformed)?;
        let image = Record { manifest: Digest::of(&manifest), config, layers, diff_ids, origin: Origin::Committed };
        lease.add_record(&image);
        let writing = self.deferred.begin().map_err(RecordError::Sync)?;
        self.blobs.put_later(&text, &writing)?;
        self.blobs.put_later(&manifest, &writing)?;
        drop(writing);
        let blobs = image.layers.iter().chain([&image.manifest, &image.config]).cloned().collect();
        let digest = image.manifest.clone();
        let step = Step { image, description: new.description.to_owned(), bytes };
        self.records.pin_later(new.pin, Pin { blobs, at: now(), step: Some(step) })?;
        Ok(digest)
    }
}

/// The current time in Unix seconds.
pub(super) fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |passed| passed.as_secs())
}

pub(super) fn missing(digest: &Digest) -> GetError {
    SelectError::Missing { text: digest.to_string() }.into()
}

/// The record of an image or step, by manifest digest.
pub(super) fn part_of<'a>(records: &'a Records, digest: &Digest) -> Result<&'a Record, GetError> {
    if let Some(record) = records.step(digest.as_str()) {
        return Ok(record);
    }
    let selected = select(records, digest.as_str())?;
    records.images.get(&selected.manifest).ok_or_else(|| missing(digest))
}

fn described(layer: &Descriptor) -> (&'static str, Digest, u64) {
    (layer_type(layer), layer.digest.clone(), layer.size)
}

/// The OCI media type of a layer.
pub(super) fn layer_type(layer: &Descriptor) -> &'static str {
    match layer.media_type.as_str() {
        kind if kind.ends_with("zstd") => OCI_LAYER_ZSTD,
        kind if kind.ends_with("gzip") => OCI_LAYER_GZIP,
        _ => OCI_LAYER,
    }
}
