//! On-disk blob storage. A blob is written to a temporary file, hashed, fsynced, and then renamed to its digest, so a
//! crash never leaves a partial blob under its final name.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _, Write};
use std::path::{Path, PathBuf};

use tempfile::{NamedTempFile, TempPath};

use stack_faults::crash_point;
use stack_oci::{Digest, Hasher};

use super::deferred::Writing;

#[derive(Debug, thiserror::Error)]
pub enum ContentError {
    #[error("cannot {action} {path}")]
    Io {
        /// The failed operation, as a verb.
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("digest mismatch: got {actual}, expected {expected}")]
    WrongDigest { expected: Digest, actual: Digest },
    #[error("there is no blob {0}")]
    Missing(Digest),
    /// A blob to be read into memory exceeds the size limit.
    #[error("blob {digest} is {bytes} bytes, which exceeds the document size limit of {limit}")]
    TooLarge { digest: Digest, bytes: u64, limit: u64 },
}

impl ContentError {
    pub(super) fn io(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        let path = path.into();
        move |source| Self::Io { action, path, source }
    }

    /// Whether the disk (or a quota) is full.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Io { source, .. } if is_disk_full(source))
    }
}

/// Whether the error indicates a full disk or an exhausted quota.
#[must_use]
pub fn is_disk_full(error: &io::Error) -> bool {
    // Match on the kind, because tempfile errors are wrapped and have no errno.
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Fsyncs a directory to make added and removed entries durable.
pub(crate) fn sync_directory(path: &Path) -> Result<(), ContentError> {
    File::open(path).and_then(|directory| directory.sync_all()).map_err(ContentError::io("sync the directory", path))
}

/// A host's blobs: `blobs/sha256/<hex>`, plus `ingest/` for those still being written.
#[derive(Debug, Clone)]
pub struct BlobStore {
    blobs: PathBuf,
    ingest: PathBuf,
}

/// A blob being written. Dropping it without `commit` deletes the temporary file.
pub struct BlobWriter {
    file: NamedTempFile,
    hasher: Hasher,
}

/// A finished but uncommitted blob. It holds no file descriptor, so many can exist at once. Dropping it deletes the
/// temporary file.
pub struct StagedBlob {
    pub(super) file: TempPath,
    pub(super) digest: Digest,
    pub(super) bytes: u64,
}

impl StagedBlob {
    #[must_use]
    pub fn digest(&self) -> &Digest {
        &self.digest
    }

    /// Size in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Reopens the temporary file for reading.
    pub fn open(&self) -> Result<File, ContentError> {
        File::open(&self.file).map_err(ContentError::io("open", self.file.to_path_buf()))
    }
}

impl BlobStore {
    /// Opens the store under `root`, creates its directories, and removes partial writes left by a crash. Only one
    /// process may have the store open.
    ///
    /// # Errors
    /// Fails if a directory cannot be created or cleared.
    pub fn open(root: &Path) -> Result<Self, ContentError> {
        let store = Self { blobs: root.join("blobs/sha256"), ingest: root.join("ingest") };
        if store.ingest.exists() {
            fs::remove_dir_all(&store.ingest).map_err(ContentError::io("clear", &store.ingest))?;
        }
        for directory in [&store.blobs, &store.ingest] {
            fs::create_dir_all(directory).map_err(ContentError::io("create the directory", directory))?;
        }
        sync_directory(root)?;
        Ok(store)
    }

    /// The path of a blob, whether or not it exists.
    #[must_use]
    pub fn path(&self, digest: &Digest) -> PathBuf {
        self.blobs.join(digest.hex())
    }

    /// Whether the blob exists. A blob that exists is always complete.
    #[must_use]
    pub fn contains(&self, digest: &Digest) -> bool {
        self.path(digest).is_file()
    }

    /// The blob's size in bytes, if it exists.
    #[must_use]
    pub fn size_bytes(&self, digest: &Digest) -> Option<u64> {
        fs::metadata(self.path(digest)).ok().map(|metadata| metadata.len())
    }

    /// Opens a blob for reading.
    ///
    /// # Errors
    /// Fails if the blob is missing or cannot be opened.
    pub fn open_blob(&self, digest: &Digest) -> Result<File, ContentError> {
        let path = self.path(digest);
        match File::open(&path) {
            Ok(file) => Ok(file),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(ContentError::Missing(digest.clone())),
            Err(error) => Err(ContentError::io("open", path)(error)),
        }
    }

    /// Reads a document (such as a manifest or configuration) of at most `limit` bytes and verifies its digest.
    ///
    /// # Errors
    /// Fails if the blob is missing, too large or corrupt.
    pub fn read(&self, digest: &Digest, limit: u64) -> Result<Vec<u8>, ContentError> {
        let file = self.open_blob(digest)?;
        let path = self.path(digest);
        let bytes = file.metadata().map_err(ContentError::io("examine", &path))?.len();
        if bytes > limit {
            return Err(ContentError::TooLarge { digest: digest.clone(), bytes, limit });
        }
        let mut content = Vec::new();
        file.take(limit).read_to_end(&mut content).map_err(ContentError::io("read", &path))?;
        let actual = Digest::of(&content);
        if actual != *digest {
            return Err(ContentError::WrongDigest { expected: digest.clone(), actual });
        }
        Ok(content)
    }

    /// Starts writing a blob to a temporary file.
    pub fn writer(&self) -> Result<BlobWriter, ContentError> {
        let file = NamedTempFile::with_prefix_in("blob-", &self.ingest)
            .map_err(ContentError::io("create a temporary file in", &self.ingest))?;
        Ok(BlobWriter { file, hasher: Hasher::new() })
    }

    /// Durably stores an in-memory document.
    pub fn put(&self, content: &[u8]) -> Result<Digest, ContentError> {
        let digest = Digest::of(content);
        // Rewrite the blob if it is missing or corrupt.
        if self.read(&digest, content.len() as u64).is_err() {
            let mut writer = self.writer()?;
            let path = writer.file.path().to_owned();
            writer.write_all(content).map_err(ContentError::io("write", path))?;
            self.commit(writer, Some(&digest))?;
        }
        Ok(digest)
    }

    /// Durably stores a finished blob under its digest, which must match `expected` if given.
    ///
    /// # Errors
    /// Fails on a digest mismatch, or if the fsync or rename fails.
    pub fn commit(&self, writer: BlobWriter, expected: Option<&Digest>) -> Result<Digest, ContentError> {
        self.commit_staged(writer.set_aside(), expected)
    }

    /// Like `commit`, for a staged blob.
    pub fn commit_staged(&self, blob: StagedBlob, expected: Option<&Digest>) -> Result<Digest, ContentError> {
        File::open(&blob.file)
            .and_then(|file| file.sync_all())
            .map_err(ContentError::io("sync", blob.file.to_path_buf()))?;
        let digest = self.name(blob, expected)?;
        sync_directory(&self.blobs)?;
        crash_point!("blob.named");
        Ok(digest)
    }

    /// Like `commit`, but defers the fsync until a record is about to reference the blob.
    pub fn commit_later(&self, writer: BlobWriter, expected: &Digest, _: &Writing<'_>) -> Result<(), ContentError> {
        self.name(writer.set_aside(), Some(expected)).map(drop)
    }

    /// Like `put`, but defers the fsync until a record is about to reference the blob.
    pub fn put_later(&self, content: &[u8], writing: &Writing<'_>) -> Result<(), ContentError> {
        let digest = Digest::of(content);
        // Rewrite the blob if it is missing or corrupt.
        if self.read(&digest, content.len() as u64).is_err() {
            let mut writer = self.writer()?;
            let path = writer.file.path().to_owned();
            writer.write_all(content).map_err(ContentError::io("write", path))?;
            self.commit_later(writer, &digest, writing)?;
        }
        Ok(())
    }

    fn name(&self, blob: StagedBlob, expected: Option<&Digest>) -> Result<Digest, ContentError> {
        let StagedBlob { file, digest, .. } = blob;
        if let Some(expected) = expected
            && *expected != digest
        {
            return Err(ContentError::WrongDigest { expected: expected.clone(), actual: digest });
        }
        let path = self.path(&digest);
        crash_point!("blob.written");
        file.persist(&path).map_err(|error| ContentError::io("name", &path)(error.error))?;
        Ok(digest)
    }

    /// Removes a blob. A missing blob is not an error.
    pub fn remove(&self, digest: &Digest) -> Result<(), ContentError> {
        let path = self.path(digest);
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(ContentError::io("remove", path)(error)),
            _ => Ok(()),
        }
    }

    /// Lists all stored blobs.
    pub fn list(&self) -> Result<BTreeSet<Digest>, ContentError> {
        list_digests(&self.blobs)
    }
}

/// Parses the file names in a directory as digests, ignoring other names.
pub(crate) fn list_digests(directory: &Path) -> Result<BTreeSet<Digest>, ContentError> {
    let mut digests = BTreeSet::new();
    for entry in fs::read_dir(directory).map_err(ContentError::io("list", directory))? {
        let entry = entry.map_err(ContentError::io("list", directory))?;
        if let Some(digest) = entry.file_name().to_str().and_then(|name| Digest::from_hex(name).ok()) {
            digests.insert(digest);
        }
    }
    Ok(digests)
}

impl BlobWriter {
    /// Number of bytes written so far.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.hasher.bytes()
    }

    /// Closes the file so that it can be committed later.
    #[must_use]
    pub fn set_aside(self) -> StagedBlob {
        let bytes = self.hasher.bytes();
        StagedBlob { file: self.file.into_temp_path(), digest: self.hasher.finish(), bytes }
    }

    /// The digest of the data written so far.
    #[must_use]
    pub fn digest(&self) -> Digest {
        self.hasher.clone().finish()
    }

    /// Opens the data written so far for reading from the start.
    pub fn reopen(&self) -> Result<File, ContentError> {
        self.file.reopen().map_err(ContentError::io("open", self.file.path()))
    }
}

impl Write for BlobWriter {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        let written = self.file.write(buffer)?;
        self.hasher.update(&buffer[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blob_exists_only_after_commit_with_matching_digest() {
        let root = tempfile::tempdir().unwrap();
        let store = BlobStore::open(root.path()).unwrap();
        let mut writer = store.writer().unwrap();
        writer.write_all(b"hello").unwrap();
        let digest = Digest::of(b"hello");
        assert!(!store.contains(&digest));
        store.commit(writer, Some(&digest)).unwrap();
        assert_eq!(store.read(&digest, 5).unwrap(), b"hello");
        assert!(matches!(store.read(&digest, 4), Err(ContentError::TooLarge { bytes: 5, limit: 4, .. })));

        let mut writer = store.writer().unwrap();
        writer.write_all(b"other").unwrap();
        assert!(matches!(store.commit(writer, Some(&digest)), Err(ContentError::WrongDigest { .. })));
        assert_eq!(store.list().unwrap(), BTreeSet::from([digest.clone()]));
        assert_eq!(fs::read_dir(root.path().join("ingest")).unwrap().count(), 0);

        store.remove(&digest).unwrap();
        store.remove(&digest).unwrap();
        assert!(matches!(store.read(&digest, 5), Err(ContentError::Missing(_))));
    }

    #[test]
    fn open_removes_leftovers_from_a_crash() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir_all(root.path().join("ingest/half")).unwrap();
        fs::write(root.path().join("ingest/half/file"), b"x").unwrap();
        let store = BlobStore::open(root.path()).unwrap();
        assert_eq!(fs::read_dir(root.path().join("ingest")).unwrap().count(), 0);
        assert!(store.list().unwrap().is_empty());
    }

    #[test]
    fn on_disk_corruption_is_detected() {
        let root = tempfile::tempdir().unwrap();
        let store = BlobStore::open(root.path()).unwrap();
        let digest = store.put(b"whole").unwrap();
        fs::write(store.path(&digest), b"whale").unwrap();
        assert!(matches!(store.read(&digest, 100), Err(ContentError::WrongDigest { .. })));
        store.put(b"whole").unwrap();
        assert_eq!(store.read(&digest, 100).unwrap(), b"whole");
    }
}
