//! Image records and names, stored in one redb file. A record is written after all the data it references, in the same
//! transaction as its names. Reads are served from an in-memory cache.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use redb::backends::InMemoryBackend;
use redb::{
    Database, ReadableDatabase as _, ReadableTable as _, StorageBackend as _, TableDefinition, WriteTransaction,
};
use serde::{Deserialize, Serialize};

use crate::content::{Deferred, ImageLinks};
use stack_durable::Replacement;
use stack_oci::Digest;

/// Manifest digest -> `Record` as JSON.
const IMAGES: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("images");
/// `registry/repository:tag` or `registry/repository@digest` -> manifest digest.
const NAMES: TableDefinition<'_, &str, &str> = TableDefinition::new("names");
/// Index digest -> digest of the manifest selected from it for this host.
const INDEXES: TableDefinition<'_, &str, &str> = TableDefinition::new("indexes");
/// Pin name -> `Pin` as JSON.
const PINS: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("pins");

#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    #[error("cannot {action} the image records")]
    Database {
        /// The failed operation, as a verb.
        action: &'static str,
        source: Box<redb::Error>,
    },
    #[error("cannot sync image content to disk")]
    Sync(#[source] std::io::Error),
    #[error("the record of image `{key}` is corrupt; remove the image and fetch it again")]
    Damaged { key: String },
}

impl RecordError {
    /// Whether the database was already unusable because of an earlier I/O error.
    fn is_previous_io_error(&self) -> bool {
        matches!(self, Self::Database { source, .. } if matches!(**source, redb::Error::PreviousIo))
    }
}

fn failed<E: Into<redb::Error>>(action: &'static str) -> impl FnOnce(E) -> RecordError {
    move |error| RecordError::Database { action, source: Box::new(error.into()) }
}

/// Creates an empty database atomically. redb writes its magic number last, and rejects a file that a crash has left without it.
fn create(path: &Path) -> Result<(), RecordError> {
    let replacement = Replacement::new(path, stack_durable::PRIVATE).map_err(failed("create"))?;
    drop(Database::create(replacement.path()).map_err(failed("create"))?);
    replacement.commit().map_err(failed("create"))
}

/// Where an image came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// Pulled from a registry.
    Registry,
    /// Loaded from an image archive.
    Loaded,
    /// Imported from a root file system archive.
    Imported,
    /// Committed from a container.
    Committed,
}

/// The stored record of an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Record {
    pub manifest: Digest,
    pub config: Digest,
    /// Digests of the compressed layers, bottom first.
    pub layers: Vec<Digest>,
    /// Digests of the uncompressed layers, in the same order.
    pub diff_ids: Vec<Digest>,
    /// Where the image originally came from.
    pub origin: Origin,
}

/// Name prefix for the pins of pushed content, followed by a digest.
pub const UPLOAD_PIN: &str = "upload/";

/// Blobs that are kept even though no local image references them: cluster replicas, and uploads that have no manifest
/// yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pin {
    pub blobs: BTreeSet<Digest>,
    /// Time of the last write, in Unix seconds.
    pub at: u64,
    /// The build step image that this pin keeps alive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub step: Option<Step>,
}

/// The image of a build step. It can be looked up only by digest and is never listed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    pub image: Record,
    /// Human-readable description of the step.
    pub description: String,
    /// Size of the step's own layer, compressed plus unpacked.
    pub bytes: u64,
}

/// All records.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Records {
    /// Image records, keyed by manifest digest.
    pub images: BTreeMap<Digest, Record>,
    /// Name -> manifest digest.
    pub names: BTreeMap<String, Digest>,
    /// Index digest -> manifest digest.
    pub indexes: BTreeMap<Digest, Digest>,
    /// Pins, keyed by name.
    pub pins: BTreeMap<String, Pin>,
}

impl Records {
    /// The names of an image, sorted.
    pub fn names_of<'a>(&'a self, manifest: &'a Digest) -> impl Iterator<Item = &'a str> {
        self.names.iter().filter(move |(_, target)| *target == manifest).map(|(name, _)| name.as_str())
    }

    /// The build step image whose manifest digest is `text`.
    pub fn step(&self, text: &str) -> Option<&Record> {
        let mut steps = self.pins.values().filter_map(|pin| pin.step.as_ref());
        steps.find(|step| step.image.manifest.as_str() == text).map(|step| &step.image)
    }

    /// The indexes that an image was selected from.
    pub fn indexes_of<'a>(&'a self, manifest: &'a Digest) -> impl Iterator<Item = &'a Digest> {
        self.indexes.iter().filter(move |(_, target)| *target == manifest).map(|(index, _)| index)
    }

    /// Whether a blob belongs to an image, which may be an index.
    #[must_use]
    pub fn has_in_image(&self, image: &Digest, blob: &Digest) -> bool {
        let manifest = self.indexes.get(image).unwrap_or(image);
        let is_in = |record: &Record| {
            [&record.manifest, &record.config].contains(&blob) || record.layers.contains(blob) || image == blob
        };
        self.images.get(manifest).is_some_and(is_in)
    }

    /// The content referenced by each image and pin, for garbage collection.
    #[must_use]
    pub fn links(&self) -> Vec<ImageLinks> {
        let pinned = self.pins.values().map(|pin| {
            let layers = pin.step.iter().flat_map(|step| step.image.diff_ids.iter().cloned()).collect();
            ImageLinks { blobs: pin.blobs.clone(), layers }
        });
        self.images
            .values()
            .map(|record| {
                let mut blobs: BTreeSet<_> = record.layers.iter().cloned().collect();
                blobs.insert(record.manifest.clone());
                blobs.insert(record.config.clone());
                blobs.extend(self.indexes_of(&record.manifest).cloned());
                ImageLinks { blobs, layers: record.diff_ids.iter().cloned().collect() }
            })
            .chain(pinned)
            .collect()
    }
}

/// A host's record database. Cheap to clone.
///
/// After a failed write the database rejects all operations until it is reopened, which happens on next use.
#[derive(Clone)]
pub struct RecordStore {
    path: PathBuf,
    /// `None` after a failure, until the database is reopened.
    database: Arc<RwLock<Option<Database>>>,
    memory: Arc<Mutex<RecordCache>>,
    /// Serializes changes, so that the cache applies them in the same order as the file.
    changing: Arc<Mutex<()>>,
    deferred: Arc<Deferred>,
}

#[derive(Default)]
struct RecordCache {
    /// Cached records, including the unwritten pins. `None` if they must be reloaded.
    known: Option<Arc<Records>>,
    /// Pins that are not in the file yet.
    unwritten: BTreeMap<String, Pin>,
}

impl RecordStore {
    /// Fails if [`RecordStore::open`] would find the file corrupt. It opens a copy in memory, because opening may repair the file.
    pub fn check(path: &Path) -> Result<(), RecordError> {
        let content = match std::fs::read(path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            content => content.map_err(failed("read"))?,
        };
        // redb takes an empty file for a new database. The directory of blobs is created only after that is written.
        if content.is_empty() && path.with_file_name("blobs").exists() {
            return Err(failed("read")(std::io::Error::from(std::io::ErrorKind::UnexpectedEof)));
        }
        let copy = InMemoryBackend::new();
        copy.set_len(content.len() as u64).and_then(|()| copy.write(0, &content)).map_err(failed("read"))?;
        Database::builder().create_with_backend(copy).map(drop).map_err(failed("open"))
    }

    /// Opens or creates the database.
    ///
    /// # Errors
    /// Fails if the file cannot be created, is corrupt, or is open in another process.
    pub fn open(path: &Path, deferred: Arc<Deferred>) -> Result<Self, RecordError> {
        if !path.try_exists().map_err(failed("open"))? {
            create(path)?;
        }
        let database = Database::create(path).map_err(failed("open"))?;
        let transaction = database.begin_write().map_err(failed("open"))?;
        transaction.open_table(IMAGES).map_err(failed("open"))?;
        transaction.open_table(NAMES).map_err(failed("open"))?;
        transaction.open_table(INDEXES).map_err(failed("open"))?;
        transaction.open_table(PINS).map_err(failed("open"))?;
        transaction.commit().map_err(failed("open"))?;
        Ok(Self {
            path: path.to_owned(),
            database: Arc::new(RwLock::new(Some(database))),
            memory: Arc::default(),
            changing: Arc::default(),
            deferred,
        })
    }

    /// Runs `work` on the database, reopening it first if necessary.
    fn with<T>(&self, work: impl Fn(&Database) -> Result<T, RecordError>) -> Result<T, RecordError> {
        let mut outcome = self.try_with(&work);
        // Retry if the failure was caused by an earlier I/O error in a concurrent operation.
        if outcome.as_ref().is_err_and(RecordError::is_previous_io_error) {
            outcome = self.try_with(&work);
        }
        outcome
    }

    fn try_with<T>(&self, work: impl Fn(&Database) -> Result<T, RecordError>) -> Result<T, RecordError> {
        let opened = self.database.read();
        let opened = if opened.is_some() {
            opened
        } else {
            drop(opened);
            let mut database = self.database.write();
            if database.is_none() {
                *database = Some(Database::open(&self.path).map_err(failed("open"))?);
                tracing::info!(path = %self.path.display(), "reopened the image records");
            }
            drop(database);
            self.database.read()
        };
        // Another caller may have failed in the meantime. The next attempt reopens the database.
        let Some(database) = opened.as_ref() else {
            return Err(failed("open")(redb::Error::PreviousIo));
        };
        let outcome = work(database);
        drop(opened);
        if matches!(outcome, Err(RecordError::Database { .. })) {
            // Dropping the database releases its file lock.
            *self.database.write() = None;
        }
        outcome
    }

    /// Returns a consistent snapshot of all records.
    ///
    /// # Errors
    /// Fails if the database cannot be read or a record is corrupt.
    pub fn all(&self) -> Result<Arc<Records>, RecordError> {
        if let Some(known) = &self.memory.lock().known {
            return Ok(Arc::clone(known));
        }
        let _changing = self.changing.lock();
        if let Some(known) = &self.memory.lock().known {
            return Ok(Arc::clone(known));
        }
        let mut records = self.with(read)?;
        let mut memory = self.memory.lock();
        records.pins.extend(memory.unwritten.clone());
        let records = Arc::new(records);
        memory.known = Some(Arc::clone(&records));
        Ok(records)
    }

    /// Atomically and durably records an image, its names and the indexes that resolve to it. Existing names are moved
    /// to this image.
    pub fn put(&self, record: &Record, names: &[String], indexes: &[Digest]) -> Result<(), RecordError> {
        let apply = |records: &mut Records| {
            records.images.entry(record.manifest.clone()).or_insert_with(|| record.clone());
            records.names.extend(names.iter().map(|name| (name.clone(), record.manifest.clone())));
            records.indexes.extend(indexes.iter().map(|index| (index.clone(), record.manifest.clone())));
        };
        self.change(|transaction| put(transaction, record, names, indexes), apply)
    }

    /// Atomically and durably removes names, and images along with their indexes.
    pub fn remove(&self, names: &[String], images: &[Digest]) -> Result<(), RecordError> {
        let apply = |records: &mut Records| {
            records.names.retain(|name, target| !names.contains(name) && !images.contains(target));
            records.indexes.retain(|_, target| !images.contains(target));
            records.images.retain(|manifest, _| !images.contains(manifest));
        };
        self.change(|transaction| remove(transaction, names, images), apply)
    }

    /// Atomically and durably adds or replaces one pin and removes others.
    pub fn change_pins(&self, added: Option<(&str, &Pin)>, removed: &[String]) -> Result<(), RecordError> {
        let apply = |records: &mut Records| {
            removed.iter().for_each(|name| _ = records.pins.remove(name));
            records.pins.extend(added.map(|(name, pin)| (name.to_owned(), pin.clone())));
        };
        for name in removed.iter().map(String::as_str).chain(added.map(|(name, _)| name)) {
            self.memory.lock().unwritten.remove(name);
        }
        self.change(|transaction| change_pins(transaction, added, removed), apply)
    }

    /// Adds or replaces a pin in memory. It is persisted by the next change or by [`Self::settle`].
    ///
    /// # Errors
    /// Fails if the other records cannot be read.
    pub fn pin_later(&self, name: &str, pin: Pin) -> Result<(), RecordError> {
        self.all()?;
        let mut memory = self.memory.lock();
        memory.unwritten.insert(name.to_owned(), pin.clone());
        if let Some(known) = &mut memory.known {
            Arc::make_mut(known).pins.insert(name.to_owned(), pin);
        }
        Ok(())
    }

    /// Persists pending in-memory changes.
    pub fn settle(&self) -> Result<(), RecordError> {
        if self.memory.lock().unwritten.is_empty() {
            return Ok(());
        }
        self.change(|_| Ok(()), |_| ())
    }

    /// Updates the file and then the cache. Pending pins are written in the same transaction.
    fn change(
        &self,
        write: impl Fn(&WriteTransaction) -> Result<(), RecordError>,
        apply: impl FnOnce(&mut Records),
    ) -> Result<(), RecordError> {
        let _changing = self.changing.lock();
        let waiting = self.memory.lock().unwritten.clone();
        // Content must be durable before its record is written.
        self.deferred.settle().map_err(RecordError::Sync)?;
        let written = self.with(|database| {
            let transaction = database.begin_write().map_err(failed("write"))?;
            for (name, pin) in &waiting {
                change_pins(&transaction, Some((name, pin)), &[])?;
            }
            write(&transaction)?;
            transaction.commit().map_err(failed("write"))
        });
        let mut memory = self.memory.lock();
        if written.is_ok() {
            memory.unwritten.retain(|name, pin| waiting.get(name) != Some(pin));
            if let Some(known) = &mut memory.known {
                apply(Arc::make_mut(known));
            }
        } else {
            // Invalidate the cache, because the file is the source of truth.
            memory.known = None;
        }
        written
    }
}

fn read(database: &Database) -> Result<Records, RecordError> {
    let transaction = database.begin_read().map_err(failed("read"))?;
    let mut records = Records::default();
    for row in transaction.open_table(IMAGES).map_err(failed("read"))?.iter().map_err(failed("read"))? {
        let (key, value) = row.map_err(failed("read"))?;
        let record: Record =
            serde_json::from_slice(value.value()).map_err(|_| RecordError::Damaged { key: key.value().to_owned() })?;
        records.images.insert(record.manifest.clone(), record);
    }
    for row in transaction.open_table(NAMES).map_err(failed("read"))?.iter().map_err(failed("read"))? {
        let (name, target) = row.map_err(failed("read"))?;
        records.names.insert(name.value().to_owned(), digest(target.value())?);
    }
    for row in transaction.open_table(INDEXES).map_err(failed("read"))?.iter().map_err(failed("read"))? {
        let (index, target) = row.map_err(failed("read"))?;
        records.indexes.insert(digest(index.value())?, digest(target.value())?);
    }
    for row in transaction.open_table(PINS).map_err(failed("read"))?.iter().map_err(failed("read"))? {
        let (name, value) = row.map_err(failed("read"))?;
        let pin =
            serde_json::from_slice(value.value()).map_err(|_| RecordError::Damaged { key: name.value().to_owned() })?;
        records.pins.insert(name.value().to_owned(), pin);
    }
    Ok(records)
}

fn put(
    transaction: &WriteTransaction,
    record: &Record,
    names: &[String],
    indexes: &[Digest],
) -> Result<(), RecordError> {
    let mut images = transaction.open_table(IMAGES).map_err(failed("write"))?;
    let known = images.get(record.manifest.as_str()).map_err(failed("write"))?.is_some();
    // Do not overwrite an existing record, so that its origin is preserved.
    if !known {
        let text = serde_json::to_vec(record).map_err(|_| RecordError::Damaged { key: record.manifest.to_string() })?;
        images.insert(record.manifest.as_str(), text.as_slice()).map_err(failed("write"))?;
    }
    let mut table = transaction.open_table(NAMES).map_err(failed("write"))?;
    for name in names {
        table.insert(name.as_str(), record.manifest.as_str()).map_err(failed("write"))?;
    }
    let mut table = transaction.open_table(INDEXES).map_err(failed("write"))?;
    for index in indexes {
        table.insert(index.as_str(), record.manifest.as_str()).map_err(failed("write"))?;
    }
    Ok(())
}

fn remove(transaction: &WriteTransaction, names: &[String], images: &[Digest]) -> Result<(), RecordError> {
    let mut table = transaction.open_table(NAMES).map_err(failed("write"))?;
    for name in names {
        table.remove(name.as_str()).map_err(failed("write"))?;
    }
    let gone = |target: &str| images.iter().any(|image| image.as_str() == target);
    table.retain(|_, target| !gone(target)).map_err(failed("write"))?;
    let mut table = transaction.open_table(INDEXES).map_err(failed("write"))?;
    table.retain(|_, target| !gone(target)).map_err(failed("write"))?;
    let mut table = transaction.open_table(IMAGES).map_err(failed("write"))?;
    for image in images {
        table.remove(image.as_str()).map_err(failed("write"))?;
    }
    Ok(())
}

fn change_pins(
    transaction: &WriteTransaction,
    added: Option<(&str, &Pin)>,
    removed: &[String],
) -> Result<(), RecordError> {
    let mut table = transaction.open_table(PINS).map_err(failed("write"))?;
    for name in removed {
        table.remove(name.as_str()).map_err(failed("write"))?;
    }
    if let Some((name, pin)) = added {
        let text = serde_json::to_vec(pin).map_err(|_| RecordError::Damaged { key: name.to_owned() })?;
        table.insert(name, text.as_slice()).map_err(failed("write"))?;
    }
    Ok(())
}

fn digest(text: &str) -> Result<Digest, RecordError> {
    text.parse().map_err(|_| RecordError::Damaged { key: text.to_owned() })
}
