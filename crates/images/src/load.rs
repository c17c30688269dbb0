//! Loads images from an OCI image layout or the output of `docker save`. The manifest may be at the end of the stream,
//! so all files are first stored by digest, and the images are identified afterwards.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::{self, Read, Write as _};
use std::sync::Arc;

use serde::Deserialize;

use super::compression::{Compression, MAGIC_LENGTH, decoder};
use super::events::ImageEvent;
use super::layer::LayerError;
use super::records::{Origin, Record, RecordError};
use super::store::{GetError, Image, ImageStore, Inner};
use super::stream::{channel, pump};
use super::tar_reader::{Kind, TarError, TarReader};
use crate::content::store::{ContentError, is_disk_full};
use crate::content::{Lease, StagedBlob};
use stack_oci::Digest;
use stack_oci::document::{
    CONFIGURATION_LIMIT, Document, DocumentError, Index, MANIFEST_LIMIT, Manifest, OCI_LAYER, OCI_LAYER_GZIP,
    OCI_LAYER_ZSTD, build_manifest, choose, parse_configuration, parse_document,
};
use stack_oci::reference::{ParseReferenceError, Reference};

/// Maximum number of files in an image archive.
const FILE_LIMIT: usize = 100_000;
/// Maximum size of an archive's metadata files.
const DOCUMENT_LIMIT: u64 = 16 << 20;
/// Maximum number of links followed to resolve a name in the archive.
const LINK_LIMIT: usize = 8;
/// Maximum nesting depth of indexes.
const NESTING_LIMIT: usize = 4;
/// Number of layers unpacked concurrently.
pub(super) const MAX_CONCURRENT_LAYERS: usize = 4;

#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("cannot read the archive")]
    Read(#[source] io::Error),
    /// The input is not a tar archive.
    #[error("cannot read the archive: expected the output of `docker save` or `skopeo copy`")]
    Archive(#[from] TarError),
    #[error(
        "the archive contains neither `index.json` nor `manifest.json`; use import instead of load for a root file \
         system"
    )]
    NoImages,
    #[error("the archive contains more than {FILE_LIMIT} files; use import instead of load for a root file system")]
    TooManyFiles,
    #[error("the archive is missing `{name}`, which `{by}` references")]
    MissingFile {
        name: String,
        /// The document that references the missing file.
        by: String,
    },
    #[error("`{name}` in the archive is invalid")]
    BadDocument { name: String, source: serde_json::Error },
    #[error("`{name}` in the archive is {bytes} bytes; the limit is {limit}")]
    DocumentTooLarge { name: String, bytes: u64, limit: u64 },
    /// A manifest or configuration is invalid.
    #[error(transparent)]
    Document(#[from] DocumentError),
    #[error("the archive contains an invalid image name")]
    BadName(#[from] ParseReferenceError),
    #[error("the archive's indexes are nested too deeply")]
    TooNested,
    /// A requested configuration change is invalid.
    #[error("cannot create the image configuration: {problem}")]
    BadChange { problem: String },
    #[error(transparent)]
    Layer(#[from] LayerError),
    #[error(transparent)]
    Content(#[from] ContentError),
    #[error(transparent)]
    Records(#[from] RecordError),
    /// The image was stored but cannot be read back.
    #[error(transparent)]
    Get(#[from] GetError),
    #[error("the disk is full; free some space, for instance by removing unused images, and try again")]
    DiskFull,
    /// The process is shutting down.
    #[error("loading was interrupted")]
    Interrupted,
}

impl LoadError {
    /// Converts the error to `DiskFull` if that is the root cause.
    pub(super) fn detect_disk_full(self) -> Self {
        let is_full = match &self {
            Self::Layer(error) => error.is_disk_full(),
            Self::Content(error) => error.is_disk_full(),
            Self::Read(error) => is_disk_full(error),
            _ => false,
        };
        if is_full { Self::DiskFull } else { self }
    }
}

impl ImageStore {
    /// Loads every image in an archive that can run on this host. Accepts an OCI image layout or a `docker save`
    /// archive, either uncompressed or compressed with gzip or Zstandard. An image without a manifest gets a
    /// deterministic one. Each returned image lists only the names given by the archive.
    ///
    /// # Errors
    /// Fails if the archive is corrupt or has no image for this host, or on an I/O error. Images that were already
    /// loaded are kept.
    pub async fn load(
        &self,
        reader: impl tokio::io::AsyncRead + Send + Unpin + 'static,
    ) -> Result<Vec<Image>, LoadError> {
        let (writer, mut blocking) = channel();
        let inner = Arc::clone(&self.inner);
        let work = stack_spawn::spawn_blocking(move || {
            let images = inner.load(&mut blocking).map_err(LoadError::detect_disk_full)?;
            drop(blocking);
            let names = images.iter().flat_map(|image| image.references.iter().map(|name| (name, &image.digest)));
            inner.new_names.announce(names);
            Ok(images)
        });
        let images = finish(pump(reader, writer).await, work.await)?;
        for image in &images {
            self.inner.emit_image_event(image, image.id.as_str(), ImageEvent::Loaded);
        }
        Ok(images)
    }
}

/// Combines the results of a blocking reader and the task that feeds it data. An error from the feeding task takes
/// precedence because it is the root cause.
pub(super) fn finish<T>(
    pumped: io::Result<()>,
    outcome: Result<Result<T, LoadError>, tokio::task::JoinError>,
) -> Result<T, LoadError> {
    let outcome = outcome.map_err(|_| LoadError::Interrupted)?;
    match (pumped, outcome) {
        (Err(error), Err(_)) => Err(LoadError::Read(error)),
        (_, outcome) => outcome,
    }
}

/// An archive's files, spooled to temporary storage.
struct Spool {
    files: HashMap<String, File>,
    links: HashMap<String, String>,
}

enum File {
    Stored(StagedBlob),
    /// Already committed to the store.
    Kept(Digest, u64),
}

/// An image in an archive, before its layers are unpacked.
struct ArchivedImage {
    record: Record,
    names: Vec<String>,
    indexes: Vec<Digest>,
}

/// An entry of `manifest.json` as `docker save` writes it.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct SavedManifest {
    config: String,
    #[serde(default)]
    repo_tags: Option<Vec<String>>,
    #[serde(default)]
    layers: Option<Vec<String>>,
}

impl Inner {
    fn load(&self, reader: &mut dyn Read) -> Result<Vec<Image>, LoadError> {
        let mut spool = self.spool(reader)?;
        let mut lease = self.leases.lease();
        let saved: Option<Vec<SavedManifest>> = match spool.document("manifest.json")? {
            Some(text) => Some(serde_json::from_slice(&text).map_err(bad_document("manifest.json"))?),
            None => None,
        };
        let found = match (spool.document("index.json")?, saved) {
            // Prefer the OCI layout: it has the original manifests, so the digests match the registry's.
            (Some(text), saved) if spool.has("oci-layout") => {
                self.found_in_layout(&mut spool, &mut lease, &text, saved)?
            }
            (_, Some(saved)) => {
                let mut found = Vec::new();
                for image in saved {
                    found.push(self.found_saved(&mut spool, &mut lease, &image)?);
                }
                found
            }
            _ => return Err(LoadError::NoImages),
        };
        let mut images = Vec::new();
        for ArchivedImage { record, mut names, indexes } in found {
            // An archive may list the same name twice.
            names.sort();
            names.dedup();
            self.unpack_stored(&record)?;
            self.records.put(&record, &names, &indexes)?;
            images.push((record, names));
        }
        let records = self.records.all()?;
        let with_names = |(record, names): (Record, Vec<String>)| {
            let image = self.assemble(&records, &record)?;
            Ok(Image { references: names, ..image })
        };
        images.into_iter().map(with_names).collect()
    }

    fn spool(&self, reader: &mut dyn Read) -> Result<Spool, LoadError> {
        let mut archive =
            TarReader::new(io::BufReader::with_capacity(128 << 10, decoder(reader).map_err(LoadError::Read)?));
        let mut spool = Spool { files: HashMap::new(), links: HashMap::new() };
        while let Some(entry) = archive.next_entry()? {
            let Ok(path) = String::from_utf8(entry.path) else { continue };
            let name = resolved("", &path);
            match entry.kind {
                Kind::File if entry.segments.is_none() => {
                    let mut writer = self.blobs.writer()?;
                    io::copy(&mut archive, &mut writer).map_err(LoadError::Read)?;
                    spool.files.insert(name, File::Stored(writer.set_aside()));
                }
                Kind::Symlink => {
                    let above = name.rfind('/').map_or("", |at| &name[..at]).to_owned();
                    spool.links.insert(name, resolved(&above, &String::from_utf8_lossy(&entry.link)));
                }
                Kind::HardLink => {
                    spool.links.insert(name, resolved("", &String::from_utf8_lossy(&entry.link)));
                }
                _ => {}
            }
            if spool.files.len() + spool.links.len() > FILE_LIMIT {
                return Err(LoadError::TooManyFiles);
            }
        }
        // Drain the input, because the sender may block until it is fully read.
        io::copy(&mut archive.into_inner(), &mut io::sink()).map_err(LoadError::Read)?;
        Ok(spool)
    }

    fn found_in_layout(
        &self,
        spool: &mut Spool,
        lease: &mut Lease,
        index: &[u8],
        saved: Option<Vec<SavedManifest>>,
    ) -> Result<Vec<ArchivedImage>, LoadError> {
        let index: Index = serde_json::from_slice(index).map_err(bad_document("index.json"))?;
        let mut tags: HashMap<String, Vec<String>> = HashMap::new();
        for image in saved.into_iter().flatten() {
            tags.entry(resolved("", &image.config)).or_default().extend(image.repo_tags.unwrap_or_default());
        }
        let mut found: BTreeMap<Digest, ArchivedImage> = BTreeMap::new();
        let mut rejected = None;
        for descriptor in &index.manifests {
            // The index may also list attestations and images for other platforms.
            let suits = descriptor.platform.as_ref().is_none_or(|platform| self.platform.suits(platform).is_some());
            if !suits {
                rejected.get_or_insert_with(|| choose(&index, &self.platform).err());
                continue;
            }
            let mut image = self.found_by_descriptor(spool, lease, &descriptor.digest)?;
            if let Some(name) = layout_name(descriptor.annotations.as_ref()) {
                image.names.extend(name.parse::<Reference>()?.tagged_name());
            }
            for tag in tags.get(&blob_name(&image.record.config)).into_iter().flatten() {
                image.names.extend(tag.parse::<Reference>()?.tagged_name());
            }
            match found.get_mut(&image.record.manifest) {
                Some(same) => {
                    same.names.extend(image.names);
                    same.indexes.extend(image.indexes);
                }
                None => {
                    found.insert(image.record.manifest.clone(), image);
                }
            }
        }
        if found.is_empty() {
            return Err(rejected.flatten().map_or(LoadError::NoImages, LoadError::Document));
        }
        Ok(found.into_values().collect())
    }

    fn found_by_descriptor(
        &self,
        spool: &mut Spool,
        lease: &mut Lease,
        digest: &Digest,
    ) -> Result<ArchivedImage, LoadError> {
        let mut indexes = Vec::new();
        let mut digest = digest.clone();
        let (manifest, bytes) = loop {
            let bytes = spool.blob(&digest, MANIFEST_LIMIT, "index.json")?;
            match parse_document(&digest, &bytes)? {
                Document::Manifest(manifest) => break (manifest, bytes),
                Document::Index(_) if indexes.len() == NESTING_LIMIT => return Err(LoadError::TooNested),
                Document::Index(index) => {
                    lease.add(&digest);
                    self.blobs.put(&bytes)?;
                    indexes.push(digest);
                    digest = choose(&index, &self.platform)?.digest.clone();
                }
            }
        };
        let Manifest { config, layers, .. } = manifest;
        let text = spool.blob(&config.digest, CONFIGURATION_LIMIT, "manifest")?;
        let diff_ids = parse_configuration(&config.digest, &text, layers.len())?.diff_ids;
        let layers: Vec<_> = layers.into_iter().map(|layer| layer.digest).collect();
        let record = Record { manifest: digest, config: config.digest, layers, diff_ids, origin: Origin::Loaded };
        lease.add_record(&record);
        for layer in &record.layers {
            if !self.blobs.contains(layer) {
                spool.keep(self, &blob_name(layer), "manifest")?;
            }
        }
        self.blobs.put(&text)?;
        self.blobs.put(&bytes)?;
        Ok(ArchivedImage { record, names: Vec::new(), indexes })
    }

    fn found_saved(
        &self,
        spool: &mut Spool,
        lease: &mut Lease,
        saved: &SavedManifest,
    ) -> Result<ArchivedImage, LoadError> {
        const BY: &str = "manifest.json";
        let name = resolved("", &saved.config);
        let text = spool.read(&name, CONFIGURATION_LIMIT)?.ok_or_else(|| missing(&name, BY))?;
        let config = Digest::of(&text);
        let diff_ids = parse_configuration(&config, &text, saved.layers.iter().flatten().count())?.diff_ids;
        lease.add(&config);
        self.blobs.put(&text)?;
        let mut layers = Vec::new();
        for name in saved.layers.iter().flatten() {
            let (media_type, digest, size) = {
                let name = resolved("", name);
                let digest = spool.digest(&name).ok_or_else(|| missing(&name, BY))?;
                lease.add(&digest);
                let (digest, size) = spool.keep(self, &name, BY)?;
                let mut start = Vec::new();
                let blob = self.blobs.open_blob(&digest)?;
                blob.take(MAGIC_LENGTH).read_to_end(&mut start).map_err(LoadError::Read)?;
                match Compression::of(&start) {
                    Compression::None => (OCI_LAYER, digest, size),
                    Compression::Gzip => (OCI_LAYER_GZIP, digest, size),
                    Compression::Zstandard => (OCI_LAYER_ZSTD, digest, size),
                    // Manifests have no media type for these formats, and registry clients would not expect them.
                    Compression::Bzip2 | Compression::Xz => {
                        let (digest, size) = self.decompressed(&digest)?;
                        lease.add(&digest);
                        (OCI_LAYER, digest, size)
                    }
                }
            };
            layers.push((media_type, digest, size));
        }
        let digests = layers.iter().map(|(_, digest, _)| digest.clone()).collect();
        let manifest = build_manifest((config.clone(), text.len() as u64), layers).map_err(bad_document(BY))?;
        let digest = Digest::of(&manifest);
        let record = Record { manifest: digest, config, layers: digests, diff_ids, origin: Origin::Loaded };
        lease.add_record(&record);
        self.blobs.put(&manifest)?;
        let mut names = Vec::new();
        for tag in saved.repo_tags.iter().flatten() {
            names.extend(tag.parse::<Reference>()?.tagged_name());
        }
        Ok(ArchivedImage { record, names, indexes: Vec::new() })
    }

    /// Stores an uncompressed copy of a blob.
    fn decompressed(&self, digest: &Digest) -> Result<(Digest, u64), LoadError> {
        let mut plain = decoder(self.blobs.open_blob(digest)?).map_err(LoadError::Read)?;
        let mut writer = self.blobs.writer()?;
        io::copy(&mut plain, &mut writer).and_then(|_| writer.flush()).map_err(LoadError::Read)?;
        let bytes = writer.bytes();
        Ok((self.blobs.commit(writer, None)?, bytes))
    }

    /// Concurrently unpacks the layers of an image whose blobs are all stored.
    pub(super) fn unpack_stored(&self, record: &Record) -> Result<(), LoadError> {
        let mut seen = HashSet::new();
        let requested: Vec<_> =
            record.layers.iter().zip(&record.diff_ids).filter(|(_, diff_id)| seen.insert(*diff_id)).collect();
        let next = std::sync::atomic::AtomicUsize::new(0);
        let work = || {
            while let Some((blob, diff_id)) = requested.get(next.fetch_add(1, std::sync::atomic::Ordering::Relaxed)) {
                let lock = self.locks.of(diff_id);
                let _held = lock.blocking_lock();
                if !self.layers.contains(diff_id) {
                    let mut content = self.blobs.open_blob(blob)?;
                    self.layers.publish(self.layers.unpack(&mut content, diff_id)?)?;
                }
            }
            Ok::<_, LoadError>(())
        };
        std::thread::scope(|scope| {
            let threads: Vec<_> = (0..MAX_CONCURRENT_LAYERS.min(requested.len())).map(|_| scope.spawn(work)).collect();
            let mut outcome = Ok(());
            for thread in threads {
                let response = thread.join().unwrap_or(Err(LoadError::Interrupted));
                outcome = outcome.and(response);
            }
            outcome
        })
    }
}

impl Spool {
    /// Resolves links to the real file name.
    fn follow(&self, name: &str) -> String {
        let mut name = name.to_owned();
        for _ in 0..LINK_LIMIT {
            match self.links.get(&name) {
                Some(target) => name.clone_from(target),
                None => break,
            }
        }
        name
    }

    fn has(&self, name: &str) -> bool {
        self.files.contains_key(&self.follow(name))
    }

    fn digest(&self, name: &str) -> Option<Digest> {
        match self.files.get(&self.follow(name))? {
            File::Stored(blob) => Some(blob.digest().clone()),
            File::Kept(digest, _) => Some(digest.clone()),
        }
    }

    fn document(&self, name: &str) -> Result<Option<Vec<u8>>, LoadError> {
        self.read(name, DOCUMENT_LIMIT)
    }

    fn read(&self, name: &str, limit: u64) -> Result<Option<Vec<u8>>, LoadError> {
        let Some(File::Stored(blob)) = self.files.get(&self.follow(name)) else { return Ok(None) };
        if blob.bytes() > limit {
            return Err(LoadError::DocumentTooLarge { name: name.to_owned(), bytes: blob.bytes(), limit });
        }
        let mut text = Vec::new();
        blob.open()?.take(limit).read_to_end(&mut text).map_err(LoadError::Read)?;
        Ok(Some(text))
    }

    /// Reads a document by digest and verifies its content.
    fn blob(&self, digest: &Digest, limit: u64, by: &str) -> Result<Vec<u8>, LoadError> {
        let name = blob_name(digest);
        let text = self.read(&name, limit)?.ok_or_else(|| missing(&name, by))?;
        let actual = Digest::of(&text);
        if actual == *digest {
            Ok(text)
        } else {
            Err(ContentError::WrongDigest { expected: digest.clone(), actual }.into())
        }
    }

    /// Moves a file into the store. If its name is a digest, the content must match.
    fn keep(&mut self, inner: &Inner, name: &str, by: &str) -> Result<(Digest, u64), LoadError> {
        let expected = name.strip_prefix("blobs/sha256/").and_then(|hex| Digest::from_hex(hex).ok());
        let name = self.follow(name);
        let kept = match self.files.remove(&name) {
            Some(File::Kept(digest, bytes)) => (digest, bytes),
            Some(File::Stored(blob)) => {
                let bytes = blob.bytes();
                (inner.blobs.commit_staged(blob, expected.as_ref())?, bytes)
            }
            None => return Err(missing(&name, by)),
        };
        self.files.insert(name, File::Kept(kept.0.clone(), kept.1));
        Ok(kept)
    }
}

/// The image name from an OCI layout's annotations. A bare tag without a repository is ignored.
fn layout_name(annotations: Option<&BTreeMap<String, String>>) -> Option<&str> {
    let annotations = annotations?;
    if let Some(name) = annotations.get("io.containerd.image.name") {
        return Some(name);
    }
    let name = annotations.get("org.opencontainers.image.ref.name")?;
    name.contains(['/', ':']).then_some(name.as_str())
}

fn blob_name(digest: &Digest) -> String {
    format!("blobs/sha256/{}", digest.hex())
}

/// Normalizes a path relative to the archive root, removing `.`, `..` and repeated slashes.
fn resolved(directory: &str, name: &str) -> String {
    let mut parts: Vec<&str> = directory.split('/').filter(|part| !part.is_empty()).collect();
    if name.starts_with('/') {
        parts.clear();
    }
    for part in name.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            part => parts.push(part),
        }
    }
    parts.join("/")
}

fn missing(name: &str, by: &str) -> LoadError {
    LoadError::MissingFile { name: name.chars().take(300).collect(), by: by.to_owned() }
}

fn bad_document(name: &str) -> impl FnOnce(serde_json::Error) -> LoadError {
    let name = name.to_owned();
    move |source| LoadError::BadDocument { name, source }
}
