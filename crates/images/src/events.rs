//! Image events.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock};

use serde::Serialize;
use stack_oci::Reference;
use stack_oci::document::CONFIGURATION_LIMIT;

use super::records::{Record, Records};
use super::selection::is_tag;
use super::store::{Image, Inner};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageEvent {
    Pulled,
    Pushed,
    Tagged,
    Untagged,
    Removed,
    /// Loaded from an image archive.
    Loaded,
    /// Imported from a root file system archive.
    Imported,
    /// Saved to an archive.
    Saved,
    /// Created by a build.
    Created,
}

/// An event and the image it concerns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangedImage {
    /// The image id, or its name for pull and push events.
    pub id: String,
    /// The short form of the name.
    pub name: String,
    pub labels: BTreeMap<String, String>,
    pub kind: ImageEvent,
}

/// Receives image events.
pub trait ImageListener: fmt::Debug + Send + Sync {
    fn image_changed(&self, image: ChangedImage);
}

/// Holds the listener, which can be set only once.
#[derive(Debug, Clone, Default)]
pub(super) struct EventEmitter(pub(super) Arc<OnceLock<Arc<dyn ImageListener>>>);

impl EventEmitter {
    fn emit(&self, image: impl FnOnce() -> ChangedImage) {
        if let Some(listener) = self.0.get() {
            listener.image_changed(image());
        }
    }
}

/// The short form of a fully qualified name.
pub(super) fn familiar(name: &str) -> String {
    name.parse().map_or_else(|_| name.to_owned(), |name: Reference| name.familiar())
}

impl Inner {
    /// Emits an event for a stored image.
    pub(super) fn emit(&self, record: &Record, name: &str, kind: ImageEvent) {
        self.emitter.emit(|| {
            let text = self.blobs.read(&record.config, CONFIGURATION_LIMIT).unwrap_or_default();
            let labels = stack_oci::image_defaults(&text).map(|found| found.labels).unwrap_or_default();
            ChangedImage { id: record.config.to_string(), name: name.to_owned(), labels, kind }
        });
    }

    /// Emits events for removed names. `before` holds the records from before the removal.
    pub(super) fn emit_untagged(&self, before: &Records, names: &[String]) {
        for name in names.iter().filter(|name| is_tag(name)) {
            let record = before.names.get(name).and_then(|manifest| before.images.get(manifest));
            if let Some(record) = record {
                self.emit(record, record.config.as_str(), ImageEvent::Untagged);
            }
        }
    }

    /// Emits an event for an image that was just created or loaded.
    pub(super) fn emit_image_event(&self, image: &Image, name: &str, kind: ImageEvent) {
        self.emitter.emit(|| {
            let labels = stack_oci::image_defaults(&image.raw_config).map(|found| found.labels).unwrap_or_default();
            ChangedImage { id: image.id.to_string(), name: name.to_owned(), labels, kind }
        });
    }

    /// Emits a pull or push event, which identifies the image only by name.
    pub(super) fn emit_transfer_event(&self, reference: &Reference, kind: ImageEvent) {
        self.emitter.emit(|| {
            let name = familiar(&reference.name());
            let name = name.strip_suffix(":latest").unwrap_or(&name).to_owned();
            ChangedImage { id: reference.familiar(), name, labels: BTreeMap::new(), kind }
        });
    }
}
