//! Unpacked layers on disk, by the digest of the uncompressed archive (diff id): `layers/<hex>/root` is a lower directory of
//! overlayfs. A layer is unpacked to a temporary directory, synced and renamed, so every named layer is complete.
//!
//! `root` has the files itself, or an image (`layer.erofs`) is mounted on it before its first use: see [`LayerForm`].

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tempfile::TempDir;

use super::compression::decoder;
use super::erofs;
use super::layer_mounts::{LayerForm, Mounts};
use super::tar_reader::TarReader;
use super::unpack::{UnpackError, UnpackLimits, Unpacked, unpack};
use crate::content::Writing;
use crate::content::store::{ContentError, is_disk_full, list_digests, sync_directory};
use crate::snapshot::removal::remove_tree;
use stack_faults::crash_point;
use stack_oci::{Digest, Hasher};

/// Why a layer could not be stored.
#[derive(Debug, thiserror::Error)]
pub enum LayerError {
    /// Its archive is damaged or hostile, or the file system refuses an entry.
    #[error("cannot unpack layer {diff_id}")]
    Unpack {
        /// Which layer, by the configuration.
        diff_id: Digest,
        /// The cause.
        source: UnpackError,
    },
    /// Its compressed form cannot be read.
    #[error("cannot decompress layer {diff_id}")]
    Decompress {
        /// Which layer, by the configuration.
        diff_id: Digest,
        /// The cause.
        source: io::Error,
    },
    /// It is not the layer that the configuration names.
    #[error("the uncompressed layer is {actual}, but the image's configuration names {expected}")]
    WrongDiffId {
        /// What the configuration names.
        expected: Digest,
        /// The real value.
        actual: Digest,
    },
    /// The store's own directories refuse.
    #[error("cannot {action} {path}")]
    Io {
        /// What was attempted, as a verb.
        action: &'static str,
        /// On which path.
        path: PathBuf,
        /// The answer.
        source: io::Error,
    },
    /// The store's own directories refuse.
    #[error(transparent)]
    Content(#[from] ContentError),
}

impl LayerError {
    fn io(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { action, path, source }
    }

    /// What came could not be kept.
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

/// The unpacked layers of one host.
#[derive(Debug, Clone)]
pub struct LayerStore {
    layers: PathBuf,
    unpacking: PathBuf,
    trash: PathBuf,
    /// Directories in the trash that nobody frees yet.
    discarded: Arc<Mutex<Vec<PathBuf>>>,
    limits: UnpackLimits,
    mounts: Arc<Mounts>,
}

/// What [`LayerStore::verify`] finds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LayerCondition {
    /// Nothing is wrong. Of a directory this says only that everything can be read.
    Whole,
    /// It is not here.
    Missing,
    /// It differs from what was unpacked, or cannot be read.
    Damaged {
        /// The problem, for people.
        problem: String,
    },
}

/// What is noted of a layer.
#[derive(serde::Serialize, serde::Deserialize)]
struct Note {
    #[serde(flatten)]
    unpacked: Unpacked,
    /// Of a layer that is an image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    image: Option<erofs::ImageNote>,
}

/// A layer that is unpacked and not yet named. Dropped without `publish`, it leaves nothing behind.
pub struct UnpackedLayer {
    directory: TempDir,
    diff_id: Digest,
}

impl LayerStore {
    /// Opens the store under `root`, makes its directories, and removes what dead processes left half done.
    ///
    /// # Errors
    /// When a directory cannot be made or cleared.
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
            fs::create_dir_all(directory).map_err(LayerError::io("make the directory", directory))?;
        }
        sync_directory(root)?;
        Ok(store)
    }

    /// The directories in which layers come to be, and in which they are.
    #[must_use]
    pub fn places(&self) -> [&Path; 2] {
        [&self.unpacking, &self.layers]
    }

    /// The lower directory of a layer that is here.
    #[must_use]
    pub fn directory(&self, diff_id: &Digest) -> PathBuf {
        self.layers.join(diff_id.hex()).join("root")
    }

    /// Whether the layer is here; if it is, it is whole.
    #[must_use]
    pub fn contains(&self, diff_id: &Digest) -> bool {
        let home = self.layers.join(diff_id.hex());
        NOTES.iter().any(|name| home.join(name).is_file())
    }

    /// What was noted when the layer was unpacked.
    ///
    /// # Errors
    /// When the layer is not here or its note is damaged.
    pub fn note(&self, diff_id: &Digest) -> Result<Unpacked, LayerError> {
        Ok(self.whole_note(diff_id)?.unpacked)
    }

    fn whole_note(&self, diff_id: &Digest) -> Result<Note, LayerError> {
        let home = self.layers.join(diff_id.hex());
        let [image, directory] = NOTES.map(|name| home.join(name));
        let path = if image.is_file() { image } else { directory };
        let text = fs::read(&path).map_err(LayerError::io("read", &path))?;
        serde_json::from_slice(&text).map_err(|error| LayerError::io("understand", &path)(error.into()))
    }

    /// Reads a whole layer and looks for damage. An image is compared with its checksum.
    #[must_use]
    pub fn verify(&self, diff_id: &Digest) -> LayerCondition {
        if !self.contains(diff_id) {
            return LayerCondition::Missing;
        }
        let home = self.layers.join(diff_id.hex());
        let read = || match self.whole_note(diff_id)?.image {
            Some(note) => {
                let path = home.join(IMAGE);
                let is_whole = fs::File::open(&path).and_then(|image| erofs::is_whole(&image, note));
                is_whole.map_err(LayerError::io("read", &path))
            }
            None => read_all(&home.join("root")).map(|()| true),
        };
        match read() {
            Ok(true) => LayerCondition::Whole,
            Ok(false) => LayerCondition::Damaged { problem: "its checksum is wrong".to_owned() },
            Err(error) => LayerCondition::Damaged { problem: stack_faults::full_text(&error) },
        }
    }

    /// Every layer that is here.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub fn list(&self) -> Result<BTreeSet<Digest>, LayerError> {
        Ok(list_digests(&self.layers)?)
    }

    /// Mounts those of the directories that are layers and not mounted yet. A layer must be mounted before anybody looks into its
    /// directory, and then stays so while the store is open.
    ///
    /// # Errors
    /// When the kernel refuses, or a layer is damaged.
    pub fn mount<'a>(&self, directories: impl IntoIterator<Item = &'a PathBuf>) -> Result<(), LayerError> {
        directories.into_iter().try_for_each(|directory| {
            self.mounts.ensure(directory).map_err(LayerError::io("mount the layer", directory))
        })
    }

    /// Unmounts all layers. Containers that run keep theirs, and the next use mounts them again.
    pub fn unmount(&self) {
        self.mounts.end_all();
    }

    /// Sets what SELinux takes the files of layers for that are mounted from now on.
    pub fn set_label(&self, label: String) {
        self.mounts.set_label(label);
    }

    /// Decompresses (by the content's own first bytes) and unpacks a layer, and reads `compressed` to its end.
    ///
    /// # Errors
    /// When the layer is damaged, hostile or another than `diff_id`, or the disk refuses; nothing is left then.
    pub fn unpack(&self, compressed: &mut dyn Read, diff_id: &Digest) -> Result<UnpackedLayer, LayerError> {
        let decompress = |source| LayerError::Decompress { diff_id: diff_id.clone(), source };
        let directory = TempDir::with_prefix_in("layer-", &self.unpacking)
            .map_err(LayerError::io("make a temporary directory in", &self.unpacking))?;
        let root = directory.path().join("root");
        fs::create_dir(&root).map_err(LayerError::io("make the directory", &root))?;
        fs::set_permissions(&root, fs::Permissions::from_mode(0o755))
            .map_err(LayerError::io("set the mode of", &root))?;

        let decoded = decoder(compressed).map_err(decompress)?;
        let hashing = HashingReader { reader: decoded, hasher: Hasher::new() };
        let mut archive = TarReader::new(BufReader::with_capacity(128 << 10, hashing));
        let unpacked = if self.mounts.makes_images(&self.unpacking) {
            let path = directory.path().join(IMAGE);
            let file = fs::File::create_new(&path).map_err(LayerError::io("make the file", &path))?;
            erofs::unpack(&mut archive, file, uuid(diff_id), now(), self.limits)
                .map(|(unpacked, image)| Note { unpacked, image: Some(image) })
        } else {
            unpack(&mut archive, &root, self.limits).map(|unpacked| Note { unpacked, image: None })
        };
        let note = unpacked.map_err(|source| LayerError::Unpack { diff_id: diff_id.clone(), source })?;
        // What follows the archive's end belongs to the digest as well.
        let mut rest = archive.into_inner();
        io::copy(&mut rest, &mut io::sink()).map_err(decompress)?;
        let HashingReader { hasher, reader } = rest.into_inner();
        drop(reader);
        let actual = hasher.finish();
        if actual != *diff_id {
            return Err(LayerError::WrongDiffId { expected: diff_id.clone(), actual });
        }
        let path = directory.path().join(NOTES[usize::from(note.image.is_none())]);
        serde_json::to_vec(&note)
            .map_err(io::Error::from)
            .and_then(|text| fs::write(&path, text))
            .map_err(LayerError::io("write", &path))?;
        Ok(UnpackedLayer { directory, diff_id: diff_id.clone() })
    }

    /// Makes an unpacked layer durable and gives it its name. If it came twice, the first stays.
    ///
    /// # Errors
    /// When it cannot be synced or renamed.
    pub fn publish(&self, layer: UnpackedLayer) -> Result<(), LayerError> {
        let source = layer.directory.path();
        sync(source).map_err(LayerError::io("sync", source))?;
        self.name(layer)?;
        Ok(sync_directory(&self.layers)?)
    }

    /// Gives an unpacked layer its name. It is synced before a record refers to it.
    ///
    /// # Errors
    /// When it cannot be renamed.
    pub fn publish_later(&self, layer: UnpackedLayer, _: &Writing<'_>) -> Result<(), LayerError> {
        self.name(layer)
    }

    fn name(&self, layer: UnpackedLayer) -> Result<(), LayerError> {
        let source = layer.directory.path().to_owned();
        crash_point!("layer.unpacked");
        let target = self.layers.join(layer.diff_id.hex());
        match fs::rename(&source, &target) {
            Ok(()) => {
                // The temporary name is gone; there is nothing to remove any more.
                let _ = layer.directory.keep();
            }
            Err(error) if matches!(error.raw_os_error(), Some(libc::EEXIST | libc::ENOTEMPTY)) => {
                // Whole, it is the same layer; damaged, it makes room.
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

    /// Takes a layer's name away at once. What it held is freed by whoever takes it from [`LayerStore::take_discarded`].
    ///
    /// # Errors
    /// When it cannot be renamed. A layer that is not here is no error.
    pub fn discard(&self, diff_id: &Digest) -> Result<(), LayerError> {
        let from = self.layers.join(diff_id.hex());
        self.mounts.end(&from).map_err(LayerError::io("unmount", &from))?;
        let trash = TempDir::with_prefix_in("layer-", &self.trash)
            .map_err(LayerError::io("make a temporary directory in", &self.trash))?;
        match fs::rename(&from, trash.path()) {
            Ok(()) => {
                self.discarded().push(trash.keep());
                crash_point!("layer.discarded");
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(LayerError::io("discard", from)(error)),
        }
    }

    fn discarded(&self) -> MutexGuard<'_, Vec<PathBuf>> {
        // A panic elsewhere cannot leave this list half changed.
        self.discarded.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The discarded layers that nobody frees yet: the caller does, by [`LayerStore::free`]. So nobody waits for, or stumbles
    /// over, what another one frees.
    #[must_use = "what is not freed takes space until the store is opened again"]
    pub fn take_discarded(&self) -> Vec<PathBuf> {
        std::mem::take(&mut self.discarded())
    }

    /// Frees what discarded layers hold.
    ///
    /// # Errors
    /// When something cannot be removed. The rest is freed, and this is tried again with the next ones.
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

/// What is noted of a layer, if it is an image and if it is a directory. Earlier releases know only the second name. They fetch
/// a layer again that is an image, and do not take its empty `root` for the layer.
const NOTES: [&str; 2] = ["image.json", "layer.json"];

/// The name of a layer's image beside its `root`.
pub(super) const IMAGE: &str = "layer.erofs";

/// Reads every file below a directory.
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

/// Makes a layer that is about to get its name durable.
fn sync(layer: &Path) -> io::Result<()> {
    match fs::File::open(layer.join(IMAGE)) {
        Ok(image) => {
            // Few files: the rest of the file system need not be waited for.
            image.sync_all()?;
            fs::File::open(layer.join(NOTES[0]))?.sync_all()?;
            fs::File::open(layer)?.sync_all()
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(nix::unistd::syncfs(fs::File::open(layer)?)?),
        Err(error) => Err(error),
    }
}

/// Identifies the file system of a layer.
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

/// Hashes what is read through it.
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
