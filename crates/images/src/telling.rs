//! Events of images.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock};

use serde::Serialize;
use stack_oci::Reference;
use stack_oci::document::CONFIGURATION_LIMIT;

use super::records::{Record, Records};
use super::selection::is_tag;
use super::store::{Image, Inner};

/// What happens to images.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageEvent {
    /// It came from a registry.
    Pulled,
    /// It went to one.
    Pushed,
    /// It has one more name.
    Tagged,
    /// It has one name less.
    Untagged,
    /// It is gone.
    Removed,
    /// It came out of an archive of images.
    Loaded,
    /// It was made of an archive of files.
    Imported,
    /// It was written into an archive.
    Saved,
    /// A build made it.
    Created,
}

/// An image to which something happened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangedImage {
    /// Its identifier; where it comes from or goes to a registry, its name.
    pub id: String,
    /// As people call it.
    pub name: String,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// The event.
    pub kind: ImageEvent,
}

/// Hears what happens to images.
pub trait ImageWitness: fmt::Debug + Send + Sync {
    /// It has just happened.
    fn image_changed(&self, image: ChangedImage);
}

/// The witness, once there is one. Only the first counts.
#[derive(Debug, Clone, Default)]
pub(super) struct Teller(pub(super) Arc<OnceLock<Arc<dyn ImageWitness>>>);

impl Teller {
    fn tell(&self, image: impl FnOnce() -> ChangedImage) {
        if let Some(witness) = self.0.get() {
            witness.image_changed(image());
        }
    }
}

/// A full name as people write it.
pub(super) fn familiar(name: &str) -> String {
    name.parse().map_or_else(|_| name.to_owned(), |name: Reference| name.familiar())
}

impl Inner {
    /// Tells of an image that is kept.
    pub(super) fn tell(&self, record: &Record, name: &str, kind: ImageEvent) {
        self.teller.tell(|| {
            let text = self.blobs.read(&record.config, CONFIGURATION_LIMIT).unwrap_or_default();
            let labels = stack_oci::image_defaults(&text).map(|found| found.labels).unwrap_or_default();
            ChangedImage { id: record.config.to_string(), name: name.to_owned(), labels, kind }
        });
    }

    /// Tells of names that images have no more. `before` is what was recorded when they had them.
    pub(super) fn tell_untagged(&self, before: &Records, names: &[String]) {
        for name in names.iter().filter(|name| is_tag(name)) {
            let record = before.names.get(name).and_then(|manifest| before.images.get(manifest));
            if let Some(record) = record {
                self.tell(record, record.config.as_str(), ImageEvent::Untagged);
            }
        }
    }

    /// Tells of an image that has just been made or read.
    pub(super) fn tell_image(&self, image: &Image, name: &str, kind: ImageEvent) {
        self.teller.tell(|| {
            let labels = stack_oci::image_defaults(&image.raw_config).map(|found| found.labels).unwrap_or_default();
            ChangedImage { id: image.id.to_string(), name: name.to_owned(), labels, kind }
        });
    }

    /// Tells of an image that came from a registry or went to one: it is called by its name alone.
    pub(super) fn tell_transfer(&self, reference: &Reference, kind: ImageEvent) {
        self.teller.tell(|| {
            let name = familiar(&reference.name());
            let name = name.strip_suffix(":latest").unwrap_or(&name).to_owned();
            ChangedImage { id: reference.familiar(), name, labels: BTreeMap::new(), kind }
        });
    }
}
