//! Unpacked layers on disk, keyed by the digest of the uncompressed archive (diff id). `layers/<hex>/root` is an
//! overlayfs lower directory. A layer is unpacked into a temporary directory, synced and renamed, so every published
//! layer is complete.
//!
//! `root` either contains the files or is the mount point of an EROFS image (`layer.erofs`) that is mounted on first
//! use. See [`LayerForm`].

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tempfile::TempDir;

use super::compression::decoder;
use super::erofs;
use super::layer_mounts::{LayerForm, Mounts};
use super::originals::Originals;
use super::tar_reader::TarReader;
use super::unpack::{UnpackError, UnpackLimits, Unpacked, unpack_beside};
use crate::content::Writing;
use crate::content::store::{ContentError, is_disk_full, list_digests, sync_directory};
use crate::snapshot::removal::remove_tree;
use stack_faults::crash_point;
use stack_oci::{Digest, Hasher};

#[derive(Debug, thiserror::Error)]
pub enum LayerError {
    /// The archive is corrupt or malicious, or the file system rejected an entry.
    #[error("cannot unpack layer {diff_id}")]
    Unpack { diff_id: Digest, source: UnpackError },
    #[error("cannot decompress layer {diff_id}")]
    Decompress { diff_id: Digest, source: io::Error },
    #[error("the uncompressed layer has digest {actual}, but the image configuration expects {expected}")]
    WrongDiffId { expected: Digest, actual: Digest },
    /// An I/O error in the store's own directories.
    #[error("cannot {action} {path}")]
    Io {
        /// The failed operation, as a verb.
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error(transparent)]
    Content(#[from] ContentError),
}

impl LayerError {
    fn io(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { action, path, source }
    }

    /// Wraps a failure to store received data.
    pub(super) fn from_write(source: io::Error) -> Self {
        Self::Io { action: "store the received data", path: PathBuf::from("ingest"), source }
    }

    /// Whether the disk (or a quota) is full.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        match self {
            Self::Unpack { source, .. } => source.is_disk_full(),
            Self::Io { source, .. } => is_disk_full(source),
            Self::Content(source) => source.is_disk_full(),
            Self::Decompress { .. } | Self::WrongDiffId { .. } => false,
        }
    }
}

/// A host's unpacked layers.
#[derive(Debug, Clone)]
pub struct LayerStore {
    layers: PathBuf,
    unpacking: PathBuf,
    trash: PathBuf,
    /// Layer directories that were moved to the trash and that no caller has started deleting yet.
    discarded: Arc<Mutex<Vec<PathBuf>>>,
    limits: UnpackLimits,
    mounts: Arc<Mounts>,
}

/// The result of [`LayerStore::verify`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LayerCondition {
    /// No corruption found. For a directory layer this only means that every file is readable.
    Whole,
    Missing,
    /// The layer differs from what was unpacked, or cannot be read.
    Damaged {
        /// Human-readable description.
        problem: String,
    },
}

/// Metadata stored with a layer.
#[derive(serde::Serialize, serde::Deserialize)]
struct LayerMetadata {
    #[serde(flatten)]
    unpacked: Unpacked,
    /// Set if the layer is an EROFS image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    image: Option<erofs::ImageChecksum>,
}

/// An unpacked but unpublished layer. Dropping it without `publish` deletes it.
pub struct UnpackedLayer {
    directory: TempDir,
    diff_id: Digest,
}

/// The outcome of [`LayerStore::stage`].
pub(crate) struct StagedLayer {
    directory: TempDir,
    unpacked: Result<LayerMetadata, UnpackError>,
}

impl StagedLayer {
    pub(crate) fn named(self, diff_id: &Digest) -> Result<UnpackedLayer, LayerError> {
        let note = self.unpacked.map_err(|source| LayerError::Unpack { diff_id: diff_id.clone(), source })?;
        let path = self.directory.path().join(METADATA_FILES[usize::from(note.image.is_none())]);
        serde_json::to_vec(&note)
            .map_err(io::Error::from)
            .and_then(|text| fs::write(&path, text))
            .map_err(LayerError::io("write", &path))?;
        Ok(UnpackedLayer { directory: self.directory, diff_id: diff_id.clone() })
    }
}

impl LayerStore {
    /// Opens the store under `root`, creates its directories, and removes partial layers left by a crash.
    ///
    /// # Errors
    /// Fails if a directory cannot be created or cleared.
    pub fn open(root: &Path, limits: UnpackLimits, form: LayerForm) -> Result<Self, LayerError> {
        let (layers, unpacking) = (root.join("layers"), root.join("unpacking"));
        let store = Self {
            mounts: Arc::new(
                Mounts::open(layers.clone(), &unpacking, form).map_err(LayerError::io("unmount", &layers))?,
            ),
            layers,
            unpacking,
            trash: root.join("trash"),
            discarded: Arc::default(),
            limits,
        };
        for directory in [&store.unpacking, &store.trash] {
            remove_tree(directory).map_err(LayerError::io("clear", directory))?;
        }
        for directory in [&store.layers, &store.unpacking, &store.trash] {
            fs::create_dir_all(directory).map_err(LayerError::io("create the directory", directory))?;
        }
        sync_directory(root)?;
        Ok(store)
    }

    /// The staging directory and the directory of published layers.
    #[must_use]
    pub fn places(&self) -> [&Path; 2] {
        [&self.unpacking, &self.layers]
    }

    /// The lower directory of a stored layer.
    #[must_use]
    pub fn directory(&self, diff_id: &Digest) -> PathBuf {
        self.layers.join(diff_id.hex()).join("root")
    }

    /// Whether the layer exists. A layer that exists is always complete.
    #[must_use]
    pub fn contains(&self, diff_id: &Digest) -> bool {
        let home = self.layers.join(diff_id.hex());
        METADATA_FILES.iter().any(|name| home.join(name).is_file())
    }

    /// The metadata recorded when the layer was unpacked.
    ///
    /// # Errors
    /// Fails if the layer is missing or its metadata is corrupt.
    pub fn note(&self, diff_id: &Digest) -> Result<Unpacked, LayerError> {
        Ok(self.read_metadata(diff_id)?.unpacked)
    }

    fn read_metadata(&self, diff_id: &Digest) -> Result<LayerMetadata, LayerError> {
        let home = self.layers.join(diff_id.hex());
        let [image, directory] = METADATA_FILES.map(|name| home.join(name));
        let path = if image.is_file() { image } else { directory };
        let text = fs::read(&path).map_err(LayerError::io("read", &path))?;
        serde_json::from_slice(&text).map_err(|error| LayerError::io("understand", &path)(error.into()))
    }

    /// Reads the whole layer to detect corruption. An EROFS image is verified against its checksum.
    #[must_use]
    pub fn verify(&self, diff_id: &Digest) -> LayerCondition {
        if !self.contains(diff_id) {
            return LayerCondition::Missing;
        }
        let home = self.layers.join(diff_id.hex());
        let read = || match self.read_metadata(diff_id)?.image {
            Some(note) => {
                let path = home.join(IMAGE);
                let is_whole = fs::File::open(&path).and_then(|image| erofs::is_whole(&image, note));
                is_whole.map_err(LayerError::io("read", &path))
            }
            None => read_all(&home.join("root")).map(|()| true),
        };
        match read() {
            Ok(true) => LayerCondition::Whole,
            Ok(false) => LayerCondition::Damaged { problem: "checksum mismatch".to_owned() },
            Err(error) => LayerCondition::Damaged { problem: stack_faults::full_text(&error) },
        }
    }

    /// Lists all stored layers.
    pub fn list(&self) -> Result<BTreeSet<Digest>, LayerError> {
        Ok(list_digests(&self.layers)?)
    }

    /// Mounts the EROFS layers among `directories` that are not mounted yet. A layer must be mounted before its
    /// directory is read, and stays mounted while the store is open.
    ///
    /// # Errors
    /// Fails if a mount fails or a layer is corrupt.
    pub fn mount<'a>(&self, directories: impl IntoIterator<Item = &'a PathBuf>) -> Result<(), LayerError> {
        directories.into_iter().try_for_each(|directory| {
            self.mounts.ensure(directory).map_err(LayerError::io("mount the layer", directory))
        })
    }

    /// Unmounts all layers. Running containers keep their mounts, and layers are mounted again on next use.
    pub fn unmount(&self) {
        self.mounts.end_all();
    }

    /// Sets the SELinux context for layers mounted from now on.
    pub fn set_label(&self, label: String) {
        self.mounts.set_label(label);
    }

    /// Decompresses and unpacks a layer, detecting the compression from the magic bytes. Reads `compressed` to EOF.
    ///
    /// # Errors
    /// Fails if the layer is corrupt, malicious or does not match `diff_id`, or on an I/O error. Nothing is left
    /// behind.
    pub fn unpack(&self, compressed: &mut dyn Read, diff_id: &Digest) -> Result<UnpackedLayer, LayerError> {
        let decompress = |source| LayerError::Decompress { diff_id: diff_id.clone(), source };
        let hashing = HashingReader { reader: decoder(compressed).map_err(decompress)?, hasher: Hasher::new() };
        let mut archive = TarReader::new(BufReader::with_capacity(128 << 10, hashing));
        let layer = self.stage(&mut archive, uuid(diff_id), None)?.named(diff_id)?;
        // The digest also covers any data after the end-of-archive marker.
        let mut rest = archive.into_inner();
        io::copy(&mut rest, &mut io::sink()).map_err(decompress)?;
        let HashingReader { hasher, reader } = rest.into_inner();
        drop(reader);
        let actual = hasher.finish();
        if actual != *diff_id {
            return Err(LayerError::WrongDiffId { expected: diff_id.clone(), actual });
        }
        Ok(layer)
    }

    /// Unpacks an archive whose digest need not be known yet. `uuid` is for an EROFS image.
    pub(crate) fn stage<R: Read>(
        &self,
        archive: &mut TarReader<R>,
        uuid: [u8; 16],
        originals: Option<&Path>,
    ) -> Result<StagedLayer, LayerError> {
        let directory = TempDir::with_prefix_in("layer-", &self.unpacking)
            .map_err(LayerError::io("create a temporary directory in", &self.unpacking))?;
        let root = directory.path().join("root");
        fs::create_dir(&root).map_err(LayerError::io("create the directory", &root))?;
        fs::set_permissions(&root, fs::Permissions::from_mode(0o755))
            .map_err(LayerError::io("set the mode of", &root))?;
        let unpacked = if self.mounts.makes_images(&self.unpacking) {
            let path = directory.path().join(IMAGE);
            let file = fs::File::create_new(&path).map_err(LayerError::io("create the file", &path))?;
            erofs::unpack(archive, file, uuid, now(), self.limits)
                .map(|(unpacked, image)| LayerMetadata { unpacked, image: Some(image) })
        } else {
            unpack_beside(archive, &root, self.limits, originals.and_then(Originals::open))
                .map(|unpacked| LayerMetadata { unpacked, image: None })
        };
        Ok(StagedLayer { directory, unpacked })
    }

    /// Syncs an unpacked layer and renames it into place. If the layer already exists, the existing one is kept.
    pub fn publish(&self, layer: UnpackedLayer) -> Result<(), LayerError> {
        let source = layer.directory.path();
        sync(source).map_err(LayerError::io("sync", source))?;
        self.name(layer)?;
        Ok(sync_directory(&self.layers)?)
    }

    /// Like `publish`, but defers the sync until a record is about to reference the layer.
    pub fn publish_later(&self, layer: UnpackedLayer, _: &Writing<'_>) -> Result<(), LayerError> {
        self.name(layer)
    }

    fn name(&self, layer: UnpackedLayer) -> Result<(), LayerError> {
        let source = layer.directory.path().to_owned();
        crash_point!("layer.unpacked");
        let target = self.layers.join(layer.diff_id.hex());
        match fs::rename(&source, &target) {
            Ok(()) => {
                // The temporary directory was renamed, so disable its cleanup.
                let _ = layer.directory.keep();
            }
            Err(error) if matches!(error.raw_os_error(), Some(libc::EEXIST | libc::ENOTEMPTY)) => {
                // If the layer already exists and is intact, it is identical to the new one. If it is corrupt, replace
                // it.
                if !self.contains(&layer.diff_id) {
                    self.discard(&layer.diff_id)?;
                    fs::rename(&source, &target).map_err(LayerError::io("name", &target))?;
                    let _ = layer.directory.keep();
                }
            }
            Err(error) => return Err(LayerError::io("name", target)(error)),
        }
        crash_point!("layer.named");
        Ok(())
    }

    /// Moves a layer to the trash. The caller of [`LayerStore::take_discarded`] deletes its files later.
    ///
    /// # Errors
    /// Fails if the rename fails. A missing layer is not an error.
    pub fn discard(&self, diff_id: &Digest) -> Result<(), LayerError> {
        let from = self.layers.join(diff_id.hex());
        self.mounts.end(&from).map_err(LayerError::io("unmount", &from))?;
        // A full disk has no room for a temporary directory.
        let trash = self.trash.join(format!("layer-{:016x}", rand::random::<u64>()));
        match fs::rename(&from, &trash) {
            Ok(()) => {
                self.discarded().push(trash);
                crash_point!("layer.discarded");
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(LayerError::io("discard", from)(error)),
        }
    }

    fn discarded(&self) -> MutexGuard<'_, Vec<PathBuf>> {
        self.discarded.lock()
    }

    /// Claims the discarded layers, which the caller must pass to [`LayerStore::free`]. Each layer is claimed once, so
    /// concurrent callers neither block nor race each other.
    #[must_use = "unreferenced layers keep using disk space until the store is reopened"]
    pub fn take_discarded(&self) -> Vec<PathBuf> {
        std::mem::take(&mut self.discarded())
    }

    /// Deletes discarded layers.
    ///
    /// # Errors
    /// Fails if a layer cannot be removed. The others are still deleted, and the failed one is retried with the next
    /// batch.
    pub fn free(&self, discarded: Vec<PathBuf>) -> Result<(), LayerError> {
        let mut outcome = Ok(());
        for path in discarded {
            if let Err(error) = remove_tree(&path) {
                outcome = outcome.and(Err(LayerError::io("remove", &path)(error)));
                self.discarded().push(path);
            }
        }
        outcome
    }
}

/// Names of the metadata file for EROFS layers and for directory layers. Older releases know only the second name, so
/// they fetch an EROFS layer again instead of mistaking its empty `root` for the layer.
const METADATA_FILES: [&str; 2] = ["image.json", "layer.json"];

/// File name of a layer's EROFS image, next to `root`.
pub(super) const IMAGE: &str = "layer.erofs";

/// Reads every file under a directory.
fn read_all(root: &Path) -> Result<(), LayerError> {
    let mut left = vec![root.to_owned()];
    while let Some(directory) = left.pop() {
        let failed = || LayerError::io("read", &directory);
        for entry in fs::read_dir(&directory).map_err(failed())? {
            let entry = entry.map_err(failed())?;
            let (path, kind) = (entry.path(), entry.file_type().map_err(failed())?);
            if kind.is_dir() {
                left.push(path);
            } else if kind.is_file() {
                let read = fs::File::open(&path).and_then(|mut file| io::copy(&mut file, &mut io::sink()));
                read.map_err(LayerError::io("read", &path))?;
            }
        }
    }
    Ok(())
}

/// Makes a layer durable before it is published.
fn sync(layer: &Path) -> io::Result<()> {
    match fs::File::open(layer.join(IMAGE)) {
        Ok(image) => {
            // There are only a few files, so fsync them instead of the whole file system.
            image.sync_all()?;
            fs::File::open(layer.join(METADATA_FILES[0]))?.sync_all()?;
            fs::File::open(layer)?.sync_all()
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(nix::unistd::syncfs(fs::File::open(layer)?)?),
        Err(error) => Err(error),
    }
}

/// The file system UUID of a layer.
fn uuid(diff_id: &Digest) -> [u8; 16] {
    let mut uuid = [0; 16];
    for (byte, digits) in uuid.iter_mut().zip(diff_id.hex().as_bytes().chunks(2)) {
        *byte = digits.iter().fold(0, |value, digit| value << 4 | (*digit as char).to_digit(16).unwrap_or(0) as u8);
    }
    uuid
}

fn now() -> (i64, u32) {
    let passed = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    (i64::try_from(passed.as_secs()).unwrap_or_default(), passed.subsec_nanos())
}

/// A reader that hashes the data passing through it.
struct HashingReader<R> {
    reader: R,
    hasher: Hasher,
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.reader.read(buffer)?;
        self.hasher.update(&buffer[..count]);
        Ok(count)
    }
}
