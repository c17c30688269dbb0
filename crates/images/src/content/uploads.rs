//! In-progress registry uploads: files that grow across requests and survive restarts. A finished upload becomes a
//! blob.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use tempfile::TempPath;

use super::store::{BlobStore, ContentError, StagedBlob};
use stack_oci::{Digest, Hasher};

/// Maximum number of in-progress uploads.
const MAX_UPLOADS: usize = 1000;
/// Read chunk size in bytes.
const CHUNK_SIZE: usize = 256 << 10;

#[derive(Debug, thiserror::Error)]
pub enum UploadError {
    /// The upload finished, was cancelled or expired.
    #[error("there is no such upload")]
    Missing,
    #[error("this host has {MAX_UPLOADS} unfinished uploads; cancel some, or wait until they expire")]
    TooMany,
    #[error(transparent)]
    Content(#[from] ContentError),
}

/// A host's in-progress uploads, stored as `uploads/ID` under the image store.
#[derive(Debug, Clone)]
pub struct Uploads {
    directory: PathBuf,
    blobs: BlobStore,
}

/// An upload that is open for writing.
pub struct Upload {
    path: PathBuf,
    file: File,
    hasher: Hasher,
}

/// Ids are 32 hex digits, which rules out path traversal.
fn is_id(text: &str) -> bool {
    text.len() == 32 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

impl Uploads {
    /// Opens the uploads under `root`, the parent directory of `blobs`. Existing uploads are kept.
    pub fn open(root: &Path, blobs: BlobStore) -> Result<Self, ContentError> {
        let directory = root.join("uploads");
        fs::create_dir_all(&directory).map_err(ContentError::io("create the directory", &directory))?;
        Ok(Self { directory, blobs })
    }

    fn path(&self, id: &str) -> Result<PathBuf, UploadError> {
        if is_id(id) { Ok(self.directory.join(id)) } else { Err(UploadError::Missing) }
    }

    /// Starts an upload and returns its unguessable id.
    ///
    /// # Errors
    /// Fails if there are too many uploads or the file cannot be created.
    pub fn start(&self) -> Result<String, UploadError> {
        let present = fs::read_dir(&self.directory).map_err(ContentError::io("list", &self.directory))?.count();
        if present >= MAX_UPLOADS {
            return Err(UploadError::TooMany);
        }
        let id = format!("{:032x}", rand::random::<u128>());
        let path = self.path(&id)?;
        File::create_new(&path).map_err(ContentError::io("make", path))?;
        Ok(id)
    }

    /// Number of bytes received so far.
    ///
    /// # Errors
    /// Fails if the upload does not exist.
    pub fn bytes(&self, id: &str) -> Result<u64, UploadError> {
        fs::metadata(self.path(id)?).map(|metadata| metadata.len()).map_err(|_| UploadError::Missing)
    }

    /// Reopens an upload for appending. `known` is the hash state of the data so far. Without it, for example after a
    /// restart, the file is hashed again.
    ///
    /// # Errors
    /// Fails if the upload does not exist or cannot be read.
    pub fn resume(&self, id: &str, known: Option<Hasher>) -> Result<Upload, UploadError> {
        let path = self.path(id)?;
        let mut file = match OpenOptions::new().read(true).append(true).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(UploadError::Missing),
            opened => opened.map_err(ContentError::io("open", &path))?,
        };
        let length = file.metadata().map_err(ContentError::io("examine", &path))?.len();
        let hasher = match known.filter(|known| known.bytes() == length) {
            Some(known) => known,
            None => {
                let mut hasher = Hasher::new();
                let mut piece = vec![0; CHUNK_SIZE];
                loop {
                    let count = file.read(&mut piece).map_err(ContentError::io("read", &path))?;
                    if count == 0 {
                        break hasher;
                    }
                    hasher.update(&piece[..count]);
                }
            }
        };
        Ok(Upload { path, file, hasher })
    }

    /// Durably commits an upload as a blob. Pin or lease its digest first. On failure the upload is discarded.
    ///
    /// # Errors
    /// Fails if the digest differs from `expected`, or if the fsync or rename fails.
    pub fn commit(&self, upload: Upload, expected: &Digest) -> Result<(), ContentError> {
        let Upload { path, file, hasher } = upload;
        drop(file);
        let bytes = hasher.bytes();
        let file = TempPath::try_from_path(&path).map_err(ContentError::io("find", path))?;
        self.blobs.commit_staged(StagedBlob { file, digest: hasher.finish(), bytes }, Some(expected)).map(drop)
    }

    /// Removes an upload.
    ///
    /// # Errors
    /// Fails if the upload does not exist, or on an I/O error.
    pub fn remove(&self, id: &str) -> Result<(), UploadError> {
        let path = self.path(id)?;
        match fs::remove_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(UploadError::Missing),
            removed => Ok(removed.map_err(ContentError::io("remove", path))?),
        }
    }

    /// Removes uploads that have been idle for `age` and returns their ids.
    ///
    /// # Errors
    /// Fails if the directory cannot be read. Failures to remove a file are only logged.
    pub fn expire(&self, age: Duration) -> Result<Vec<String>, ContentError> {
        let mut expired = Vec::new();
        for entry in fs::read_dir(&self.directory).map_err(ContentError::io("list", &self.directory))? {
            let entry = entry.map_err(ContentError::io("list", &self.directory))?;
            // Skip files that were removed concurrently, and files with a future mtime after the clock went backwards.
            let changed = entry.metadata().and_then(|metadata| metadata.modified()).ok();
            let is_old = changed.and_then(|changed| SystemTime::now().duration_since(changed).ok());
            if is_old.is_none_or(|passed| passed < age) {
                continue;
            }
            match fs::remove_file(entry.path()) {
                Ok(()) => expired.extend(entry.file_name().into_string()),
                Err(error) => {
                    tracing::warn!(path = %entry.path().display(), error = stack_faults::full_text(&error), "could not remove an expired upload")
                }
            }
        }
        Ok(expired)
    }
}

impl Upload {
    /// Number of bytes received so far.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.hasher.bytes()
    }

    /// The digest of the data received so far.
    #[must_use]
    pub fn digest(&self) -> Digest {
        self.hasher.clone().finish()
    }

    /// Appends data.
    ///
    /// # Errors
    /// Fails on an I/O error. Bytes written before the error remain part of the upload.
    pub fn append(&mut self, mut piece: &[u8]) -> Result<(), ContentError> {
        while !piece.is_empty() {
            match self.file.write(piece) {
                Ok(0) => return Err(ContentError::io("write", &self.path)(io::ErrorKind::WriteZero.into())),
                Ok(count) => {
                    self.hasher.update(&piece[..count]);
                    piece = &piece[count..];
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(ContentError::io("write", &self.path)(error)),
            }
        }
        Ok(())
    }

    /// Closes the file and returns the hash state to pass to [`Uploads::resume`].
    #[must_use]
    pub fn pause(self) -> Hasher {
        self.hasher
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(root: &Path) -> (BlobStore, Uploads) {
        let blobs = BlobStore::open(root).unwrap();
        (blobs.clone(), Uploads::open(root, blobs).unwrap())
    }

    #[test]
    fn upload_resumes_after_a_restart_and_becomes_a_blob() {
        let root = tempfile::tempdir().unwrap();
        let (_, uploads) = open(root.path());
        let id = uploads.start().unwrap();
        let mut upload = uploads.resume(&id, None).unwrap();
        upload.append(b"hel").unwrap();
        let known = upload.pause();
        let mut upload = uploads.resume(&id, Some(known)).unwrap();
        upload.append(b"l").unwrap();
        drop(upload);

        let (blobs, uploads) = open(root.path());
        assert_eq!(uploads.bytes(&id).unwrap(), 4);
        let mut upload = uploads.resume(&id, None).unwrap();
        upload.append(b"o").unwrap();
        let digest = Digest::of(b"hello");
        assert!(!blobs.contains(&digest));
        uploads.commit(upload, &digest).unwrap();
        assert_eq!(blobs.read(&digest, 5).unwrap(), b"hello");
        assert!(matches!(uploads.resume(&id, None), Err(UploadError::Missing)));
    }

    #[test]
    fn digest_mismatch_leaves_nothing_behind() {
        let root = tempfile::tempdir().unwrap();
        let (blobs, uploads) = open(root.path());
        let id = uploads.start().unwrap();
        let mut upload = uploads.resume(&id, None).unwrap();
        upload.append(b"other").unwrap();
        let error = uploads.commit(upload, &Digest::of(b"hello")).unwrap_err();
        assert!(matches!(error, ContentError::WrongDigest { .. }));
        assert!(blobs.list().unwrap().is_empty());
        assert!(matches!(uploads.bytes(&id), Err(UploadError::Missing)));
    }

    #[test]
    fn id_cannot_be_a_path() {
        let root = tempfile::tempdir().unwrap();
        let (_, uploads) = open(root.path());
        fs::write(root.path().join("kept"), "x").unwrap();
        for id in ["", "..", "../kept", "/etc/passwd", "0123456789abcdef0123456789abcde/"] {
            assert!(matches!(uploads.remove(id), Err(UploadError::Missing)), "{id}");
            assert!(matches!(uploads.resume(id, None), Err(UploadError::Missing)), "{id}");
        }
    }

    #[test]
    fn old_uploads_expire_and_their_number_is_limited() {
        let root = tempfile::tempdir().unwrap();
        let (_, uploads) = open(root.path());
        let ids: Vec<_> = (0..MAX_UPLOADS).map(|_| uploads.start().unwrap()).collect();
        assert!(matches!(uploads.start(), Err(UploadError::TooMany)));
        assert!(uploads.expire(Duration::from_secs(3600)).unwrap().is_empty());
        assert_eq!(uploads.expire(Duration::ZERO).unwrap().len(), ids.len());
        uploads.start().unwrap();
    }
}
