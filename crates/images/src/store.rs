//! A host's image store: find, tag and remove images.

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use oci_spec::image::ImageConfiguration;
use parking_lot::Mutex;

use super::arrivals::InFlightBlobs;
use super::events::familiar;
use super::events::{EventEmitter, ImageEvent, ImageListener};
use super::layer::{LayerError, LayerStore};
use super::layer_mounts::LayerForm;
use super::peers::Peers;
use super::records::{Origin, Record, RecordError, RecordStore, Records};
use super::registry::{Registries, RegistryConfig, RegistryConfigError};
use super::selection::{SelectError, is_tag, plan_removal, select};
use super::unpack::UnpackLimits;
use crate::content::store::ContentError;
use crate::content::{BlobStore, Deferred, Garbage, Lease, Leases, StoredContent, garbage};
use stack_faults::crash_point;
use stack_oci::Digest;
use stack_oci::document::{CONFIGURATION_LIMIT, DocumentError, Platform, parse_configuration};
use stack_oci::reference::Reference;

#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot create the directory {path}")]
    Directory { path: PathBuf, source: std::io::Error },
    #[error("cannot open the image store {path}")]
    Content { path: PathBuf, source: ContentError },
    #[error("cannot open the layers of the image store {path}")]
    Layers { path: PathBuf, source: LayerError },
    #[error("cannot open the records of the image store {path}")]
    Records { path: PathBuf, source: RecordError },
    #[error("the registry configuration is invalid")]
    Registries(#[from] RegistryConfigError),
}

#[derive(Debug, thiserror::Error)]
pub enum GetError {
    #[error(transparent)]
    Select(#[from] SelectError),
    #[error(transparent)]
    Records(#[from] RecordError),
    #[error("image {manifest} is corrupt; remove it and fetch it again")]
    Damaged { manifest: Digest, source: Box<dyn std::error::Error + Send + Sync> },
}

#[derive(Debug, thiserror::Error)]
pub enum TagError {
    #[error(transparent)]
    Get(#[from] GetError),
    #[error("cannot tag as `{name}`: a new name must have a tag and no digest")]
    NotATag { name: String },
    #[error(transparent)]
    Records(#[from] RecordError),
}

#[derive(Debug, thiserror::Error)]
pub enum RemoveError {
    #[error(transparent)]
    Select(#[from] SelectError),
    #[error("image {manifest} is in use by {user}")]
    InUse {
        manifest: Digest,
        /// A description of what is using the image.
        user: String,
    },
    #[error(transparent)]
    Records(#[from] RecordError),
    /// The image was removed but its content could not be deleted. The next removal retries.
    #[error("cannot free the space of removed images")]
    Free(#[source] LayerError),
    /// The process is shutting down.
    #[error("removing images was interrupted")]
    Interrupted,
}

/// An image on this host.
#[derive(Debug, Clone)]
pub struct Image {
    /// The manifest digest. A `name@digest` reference uses either this digest or the digest of an index.
    pub digest: Digest,
    /// The configuration digest, which Docker calls the image id.
    pub id: Digest,
    /// Fully qualified tagged names (`docker.io/library/busybox:1`), sorted.
    pub references: Vec<String>,
    /// Fully qualified names with the digest used to pull the image (`docker.io/library/busybox@sha256:…`), sorted.
    pub repository_digests: Vec<String>,
    /// The indexes that the image was selected from.
    pub indexes: Vec<Digest>,
    /// The parsed configuration.
    pub config: ImageConfiguration,
    /// The configuration exactly as fetched.
    pub raw_config: Vec<u8>,
    /// The layer directories, bottom first. They are empty until [`ImageStore::mount_layers`] is called.
    pub layers: Vec<PathBuf>,
    /// The topmost layer with an entry for the root directory. It determines the mode and owner of the image's root.
    pub root_template: Option<PathBuf>,
    /// Unpacked size. Shared layers count toward every image that uses them.
    pub size_bytes: u64,
    /// Unpacked size of each layer, in the order of `layers`.
    pub layer_bytes: Vec<u64>,
    /// Build time from the configuration (RFC 3339).
    pub created: Option<String>,
    /// Where the image originally came from.
    pub origin: Origin,
}

impl Image {
    /// The overlayfs lower directories of this image, top first. overlayfs rejects duplicate directories, so only the
    /// topmost of identical layers is kept; it shadows every entry of the others.
    #[must_use]
    pub fn lower_directories(&self) -> Vec<PathBuf> {
        lower_directories(&self.layers)
    }
}

pub(super) fn lower_directories(layers: &[PathBuf]) -> Vec<PathBuf> {
    let mut seen = std::collections::HashSet::new();
    layers.iter().rev().filter(|layer| seen.insert(layer.as_os_str())).cloned().collect()
}

/// The result of a removal.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Removed {
    /// Removed names.
    pub untagged: Vec<String>,
    /// Manifest digests of the deleted images.
    pub deleted: Vec<Digest>,
    /// Size of the deleted blobs, excluding unpacked layers.
    pub freed_bytes: u64,
}

/// Which images to prune.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PruneScope {
    /// Images without a name.
    Unnamed,
    /// Images that are not in use.
    Unused,
}

/// A host's images. Only one process may have the store open. Clones share the same store.
#[derive(Clone)]
pub struct ImageStore {
    pub(super) inner: Arc<Inner>,
}

pub(super) struct Inner {
    pub(super) root: PathBuf,
    pub(super) blobs: BlobStore,
    pub(super) layers: LayerStore,
    pub(super) records: RecordStore,
    /// Content that is not yet synced.
    pub(super) deferred: Arc<Deferred>,
    pub(super) leases: Leases,
    pub(super) locks: LayerLocks,
    pub(super) registries: Registries,
    pub(super) platform: Platform,
    pub(super) emitter: EventEmitter,
    pub(super) new_names: Arc<super::new_names::NewNames>,
    /// In-flight blob downloads for task images.
    pub(super) arrivals: InFlightBlobs,
    /// The manifests that were chosen from indexes for other platforms. Those indexes are not stored.
    pub(super) chosen_manifests: Mutex<Vec<(Digest, Platform, Digest)>>,
    /// Other hosts to fetch images from.
    pub(super) peers: Mutex<Option<Arc<dyn Peers>>>,
}

impl ImageStore {
    /// Opens or creates the store under `root` and cleans up after a crash.
    ///
    /// # Errors
    /// Fails if the directories or records cannot be created or read, or the configuration is invalid.
    pub fn open(root: &Path, config: RegistryConfig) -> Result<Self, OpenError> {
        Self::open_with(root, config, LayerForm::default())
    }

    /// Like [`ImageStore::open`], with a choice of storage format for new layers.
    pub fn open_with(root: &Path, config: RegistryConfig, form: LayerForm) -> Result<Self, OpenError> {
        let path = || root.to_owned();
        // Layers contain setuid root binaries, so deny access to other users.
        fs::create_dir_all(root)
            .and_then(|()| fs::set_permissions(root, fs::Permissions::from_mode(0o700)))
            .map_err(|source| OpenError::Directory { path: path(), source })?;
        // Open the records first, because that fails if another process has the store open.
        let deferred = Arc::new(Deferred::new(root));
        let records = RecordStore::open(&root.join("images.redb"), Arc::clone(&deferred))
            .map_err(|source| OpenError::Records { path: path(), source })?;
        let blobs = BlobStore::open(root).map_err(|source| OpenError::Content { path: path(), source })?;
        let layers = LayerStore::open(root, UnpackLimits::default(), form)
            .map_err(|source| OpenError::Layers { path: path(), source })?;
        let platform = config.platform.clone().unwrap_or_else(Platform::of_this_host);
        let registries = Registries::new(config)?;
        let inner = Inner {
            root: root.to_owned(),
            blobs,
            layers,
            records,
            deferred,
            leases: Leases::default(),
            locks: LayerLocks::default(),
            registries,
            platform,
            emitter: EventEmitter::default(),
            new_names: Arc::default(),
            arrivals: InFlightBlobs::default(),
            chosen_manifests: Mutex::default(),
            peers: Mutex::default(),
        };
        let was_interrupted = inner.deferred.was_interrupted();
        if inner.collecting().exists() || was_interrupted {
            match inner.collect() {
                Ok(_) if was_interrupted => inner
                    .deferred
                    .forget_interrupted()
                    .map_err(|source| OpenError::Directory { path: path(), source })?,
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(
                        error = &error as &dyn std::error::Error,
                        "could not free the space of removed images"
                    );
                }
            }
        }
        Ok(Self { inner: Arc::new(inner) })
    }

    /// The staging directory and the directory of published layers.
    #[must_use]
    pub fn layer_directories(&self) -> [PathBuf; 2] {
        self.inner.layers.places().map(Path::to_owned)
    }

    /// Mounts the EROFS layers among `directories` that are not mounted yet. Call this before reading the directories.
    ///
    /// # Errors
    /// Fails if a mount fails or a layer is corrupt.
    pub fn mount_layers<'a>(&self, directories: impl IntoIterator<Item = &'a PathBuf>) -> Result<(), LayerError> {
        self.inner.layers.mount(directories)
    }

    /// Unmounts all layers at shutdown. Running containers keep their mounts.
    pub fn unmount_layers(&self) {
        self.inner.layers.unmount();
    }

    /// Sets the SELinux context for layers mounted from now on.
    pub fn set_layers_label(&self, label: String) {
        self.inner.layers.set_label(label);
    }

    /// Lists all images, sorted by digest.
    ///
    /// # Errors
    /// Fails if the records cannot be read. Corrupt images are logged and skipped.
    pub fn list(&self) -> Result<Vec<Image>, RecordError> {
        let records = self.inner.records.all()?;
        let assemble = |record| match self.inner.assemble(&records, record) {
            Ok(image) => Some(image),
            Err(error) => {
                tracing::error!(error = &error as &dyn std::error::Error, "omitting an unreadable image from the list");
                None
            }
        };
        Ok(records.images.values().filter_map(assemble).collect())
    }

    /// Registers a listener for image events.
    pub fn set_listener(&self, listener: Arc<dyn ImageListener>) {
        // Only the first listener is registered.
        let _ = self.inner.emitter.0.set(listener);
    }

    /// Looks up an image by name, digest or id prefix.
    ///
    /// # Errors
    /// Fails if no image or more than one image matches, or the image is corrupt.
    pub fn get(&self, text: &str) -> Result<Image, GetError> {
        match self.inner.find(text) {
            // Retry, because the image may have been removed concurrently and should then be reported as missing.
            Err(GetError::Damaged { .. }) => self.inner.find(text),
            found => found,
        }
    }

    /// Protects an image's content from garbage collection until the lease is dropped, even if the image is removed.
    ///
    /// # Errors
    /// Fails if there is no such image.
    pub fn lease(&self, digest: &Digest) -> Result<Lease, GetError> {
        let mut lease = self.inner.leases.lease();
        let records = self.inner.records.all()?;
        match select(&records, digest.as_str()) {
            Ok(selected) => {
                records.images.get(&selected.manifest).into_iter().for_each(|record| lease.add_record(record))
            }
            Err(missing) => {
                let all = self.inner.records.all()?;
                lease.add_record(all.step(digest.as_str()).ok_or(missing)?);
            }
        }
        // The image may have been removed before the lease was taken.
        self.get(digest.as_str())?;
        Ok(lease)
    }

    /// Adds a name to an image. Blocking.
    ///
    /// # Errors
    /// Fails if there is no such image, the name contains a digest, or the records cannot be written.
    pub fn tag(&self, text: &str, name: &Reference) -> Result<(), TagError> {
        let name = match (name.digest(), name.tagged_name()) {
            (None, Some(name)) => name,
            _ => return Err(TagError::NotATag { name: name.to_string() }),
        };
        let records = self.inner.records.all().map_err(GetError::from)?;
        let selected = select(&records, text).map_err(GetError::from)?;
        let record = records.images.get(&selected.manifest);
        let record = record.ok_or_else(|| GetError::from(SelectError::Missing { text: text.to_owned() }))?;
        self.inner.records.put(record, std::slice::from_ref(&name), &[])?;
        self.inner.emit(record, &familiar(&name), ImageEvent::Tagged);
        self.inner.new_names.announce([(&name, &record.manifest)]);
        Ok(())
    }

    /// Removes a name, or an image with all its names (see `selection::plan_removal`), and frees unreferenced content.
    /// `in_use` returns the user of an image by manifest digest; it is not called when only one of several names is
    /// removed.
    ///
    /// # Errors
    /// Fails if there is no such image, it is in use, or its space cannot be freed.
    pub async fn remove(
        &self,
        text: &str,
        in_use: &(dyn Fn(&Digest) -> Option<String> + Send + Sync),
    ) -> Result<Removed, RemoveError> {
        let records = self.inner.records.all()?;
        let selected = select(&records, text)?;
        let removal = plan_removal(&records, &selected);
        if let Some(manifest) = removal.image {
            if let Some(user) = in_use(&manifest) {
                return Err(RemoveError::InUse { manifest, user });
            }
            return self.execute_removal(removal.names, vec![manifest]).await;
        }
        // Untagging frees no space, so it does not wait for garbage collection.
        let untagged = self.remove_names(records, removal.names).await?;
        // If the other tags were removed concurrently, this was the last one and the image must be deleted.
        let records = self.inner.records.all()?;
        let left: Vec<String> = records.names_of(&selected.manifest).map(str::to_owned).collect();
        let is_left = records.images.contains_key(&selected.manifest) && !left.iter().any(|name| is_tag(name));
        if !is_left || in_use(&selected.manifest).is_some() {
            return Ok(Removed { untagged, ..Removed::default() });
        }
        let mut removed = self.execute_removal(left, vec![selected.manifest]).await?;
        removed.untagged.splice(..0, untagged);
        Ok(removed)
    }

    async fn remove_names(&self, before: Arc<Records>, names: Vec<String>) -> Result<Vec<String>, RemoveError> {
        let inner = Arc::clone(&self.inner);
        let work = move || {
            inner.records.remove(&names, &[])?;
            inner.emit_untagged(&before, &names);
            Ok(names)
        };
        stack_spawn::spawn_blocking(work).await.map_err(|_| RemoveError::Interrupted)?
    }

    /// Removes all names of the image selected by name, digest or id prefix. If a tag is given and the image has
    /// several, only that tag is removed. The image itself is kept.
    ///
    /// # Errors
    /// Fails if there is no such image or the records cannot be written.
    pub fn untag(&self, text: &str) -> Result<Vec<String>, RemoveError> {
        let records = self.inner.records.all()?;
        let removal = plan_removal(&records, &select(&records, text)?);
        self.inner.records.remove(&removal.names, &[])?;
        self.inner.emit_untagged(&records, &removal.names);
        Ok(removal.names)
    }

    /// Removes all images in the scope that `in_use` does not report as used, and frees unreferenced content.
    ///
    /// # Errors
    /// Fails if the records cannot be written or space cannot be freed.
    pub async fn prune(
        &self,
        scope: PruneScope,
        in_use: &(dyn Fn(&Digest) -> Option<String> + Send + Sync),
    ) -> Result<Removed, RemoveError> {
        let records = self.inner.records.all()?;
        let mut names = Vec::new();
        let mut images = Vec::new();
        for manifest in records.images.keys() {
            let of_image: Vec<_> = records.names_of(manifest).map(str::to_owned).collect();
            let in_scope = match scope {
                PruneScope::Unnamed => !of_image.iter().any(|name| is_tag(name)),
                PruneScope::Unused => true,
            };
            if in_scope && in_use(manifest).is_none() {
                names.extend(of_image);
                images.push(manifest.clone());
            }
        }
        self.execute_removal(names, images).await
    }

    async fn execute_removal(&self, names: Vec<String>, images: Vec<Digest>) -> Result<Removed, RemoveError> {
        let inner = Arc::clone(&self.inner);
        let work = move || {
            let before = inner.records.all()?;
            // Write the marker first, so that the next startup finishes the collection after a crash.
            fs::write(inner.collecting(), "").map_err(|source| {
                RemoveError::Free(LayerError::Io { action: "write", path: inner.collecting(), source })
            })?;
            inner.records.remove(&names, &images)?;
            crash_point!("image.forgotten");
            inner.emit_untagged(&before, &names);
            for record in images.iter().filter_map(|manifest| before.images.get(manifest)) {
                inner.emit(record, record.config.as_str(), ImageEvent::Removed);
            }
            let freed_bytes = inner.collect().map_err(RemoveError::Free)?;
            Ok(Removed { untagged: names, deleted: images, freed_bytes })
        };
        stack_spawn::spawn_blocking(work).await.map_err(|_| RemoveError::Interrupted)?
    }
}

impl Lease {
    pub(super) fn add_record(&mut self, record: &Record) {
        for digest in [&record.manifest, &record.config].into_iter().chain(&record.layers).chain(&record.diff_ids) {
            self.add(digest);
        }
    }
}

impl Inner {
    /// The marker file that exists during garbage collection.
    fn collecting(&self) -> PathBuf {
        self.root.join("collecting")
    }

    /// Deletes all content that no record or lease references. Returns the total size of the deleted blobs.
    pub(super) fn collect(&self) -> Result<u64, LayerError> {
        let (freed, discarded) = self.leases.while_held(|leased| {
            let records = self.records.all().map_err(|error| {
                // Nothing can safely be collected without the records.
                LayerError::Io {
                    action: "read",
                    path: PathBuf::from("images.redb"),
                    source: std::io::Error::other(error),
                }
            })?;
            let stored = StoredContent { blobs: self.blobs.list()?, layers: self.layers.list()? };
            let Garbage { blobs, layers } = garbage(stored, &records.links(), leased);
            let mut freed = 0;
            for blob in &blobs {
                freed += self.blobs.size_bytes(blob).unwrap_or(0);
                self.blobs.remove(blob)?;
            }
            for layer in &layers {
                self.layers.discard(layer)?;
            }
            Ok::<_, LayerError>((freed, self.layers.take_discarded()))
        })?;
        crash_point!("image.collected");
        self.layers.free(discarded)?;
        match fs::remove_file(self.collecting()) {
            Err(source) if source.kind() != std::io::ErrorKind::NotFound => {
                Err(LayerError::Io { action: "remove", path: self.collecting(), source })
            }
            _ => Ok(freed),
        }
    }

    fn find(&self, text: &str) -> Result<Image, GetError> {
        let records = self.records.all()?;
        let selected = match select(&records, text) {
            Err(SelectError::Missing { text }) => {
                let all = self.records.all()?;
                let step = all.step(&text).ok_or(SelectError::Missing { text: text.clone() })?;
                return self.assemble(&all, step);
            }
            selected => selected?,
        };
        let record = records.images.get(&selected.manifest);
        let record = record.ok_or_else(|| SelectError::Missing { text: text.to_owned() })?;
        self.assemble(&records, record)
    }

    pub(super) fn assemble(&self, records: &Records, record: &Record) -> Result<Image, GetError> {
        let damaged = |source| GetError::Damaged { manifest: record.manifest.clone(), source };
        let raw_config = self.blobs.read(&record.config, CONFIGURATION_LIMIT).map_err(|error| damaged(error.into()))?;
        let config = parse_configuration(&record.config, &raw_config, record.layers.len())
            .map_err(|error: DocumentError| damaged(error.into()))?
            .document;
        let mut size_bytes = 0;
        let mut root_template = None;
        let mut layers = Vec::new();
        let mut layer_bytes = Vec::new();
        for diff_id in &record.diff_ids {
            let note = self.layers.note(diff_id).map_err(|error| damaged(error.into()))?;
            let directory = self.layers.directory(diff_id);
            size_bytes += note.bytes;
            layer_bytes.push(note.bytes);
            if note.describes_root {
                root_template = Some(directory.clone());
            }
            layers.push(directory);
        }
        let (references, repository_digests) =
            records.names_of(&record.manifest).map(str::to_owned).partition(|name| is_tag(name));
        Ok(Image {
            digest: record.manifest.clone(),
            id: record.config.clone(),
            references,
            repository_digests,
            indexes: records.indexes_of(&record.manifest).cloned().collect(),
            created: config.created().clone(),
            config,
            raw_config,
            layers,
            root_template,
            size_bytes,
            layer_bytes,
            origin: record.origin,
        })
    }
}

/// Per-layer locks, so that a layer shared by two images is unpacked only once.
#[derive(Default)]
pub(super) struct LayerLocks {
    locks: Mutex<HashMap<Digest, Weak<tokio::sync::Mutex<()>>>>,
}

impl LayerLocks {
    pub(super) fn of(&self, diff_id: &Digest) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.locks.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(diff_id).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(diff_id.clone(), Arc::downgrade(&lock));
        lock
    }
}
