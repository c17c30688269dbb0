//! Pinned blobs: replicas held for the cluster and uploads to its registry. They are not unpacked and do not belong to
//! any local image.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use stack_oci::Digest;

use super::records::{Pin, RecordError};
use super::store::{ImageStore, RemoveError};
use crate::content::{BlobWriter, ContentError, Lease, Uploads};

impl ImageStore {
    /// Durably pins blobs under a name, replacing any existing pin with that name. The blobs do not have to exist yet.
    pub fn pin(&self, name: &str, blobs: BTreeSet<Digest>) -> Result<(), RecordError> {
        let at = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |passed| passed.as_secs());
        self.inner.records.change_pins(Some((name, &Pin { blobs, at, step: None })), &[])
    }

    /// Removes pins. [`ImageStore::collect`] frees the space.
    pub fn unpin(&self, names: &[String]) -> Result<(), RecordError> {
        if names.is_empty() {
            return Ok(());
        }
        self.inner.records.change_pins(None, names)
    }

    /// All pins, by name.
    pub fn pins(&self) -> Result<BTreeMap<String, Pin>, RecordError> {
        Ok(self.inner.records.all()?.pins.clone())
    }

    /// Deletes all content that no image, pin or lease references. Returns the total size of the deleted blobs.
    pub async fn collect(&self) -> Result<u64, RemoveError> {
        let inner = Arc::clone(&self.inner);
        let work = move || inner.collect().map_err(RemoveError::Free);
        stack_spawn::spawn_blocking(work).await.map_err(|_| RemoveError::Interrupted)?
    }

    /// The size of a blob in bytes, if it is stored.
    #[must_use]
    pub fn blob_bytes(&self, digest: &Digest) -> Option<u64> {
        self.inner.blobs.size_bytes(digest)
    }

    /// Opens a blob for reading.
    ///
    /// # Errors
    /// Fails if the blob is missing or cannot be opened.
    pub fn open_blob(&self, digest: &Digest) -> Result<File, ContentError> {
        self.inner.blobs.open_blob(digest)
    }

    /// Reads and verifies a document of at most `limit` bytes.
    ///
    /// # Errors
    /// Fails if the blob is missing, too large or corrupt.
    pub fn read_blob(&self, digest: &Digest, limit: u64) -> Result<Vec<u8>, ContentError> {
        self.inner.blobs.read(digest, limit)
    }

    /// Durably stores a document. Pin or lease its digest first.
    pub fn put_blob(&self, content: &[u8]) -> Result<Digest, ContentError> {
        self.inner.blobs.put(content)
    }

    /// Starts writing a blob to a temporary file.
    pub fn write_blob(&self) -> Result<BlobWriter, ContentError> {
        self.inner.blobs.writer()
    }

    /// Durably commits a finished blob. Pin or lease its digest first.
    ///
    /// # Errors
    /// Fails if the digest differs from `expected`, or if the fsync or rename fails.
    pub fn commit_blob(&self, writer: BlobWriter, expected: &Digest) -> Result<(), ContentError> {
        self.inner.blobs.commit(writer, Some(expected)).map(drop)
    }

    /// The in-progress uploads of this host's registry.
    ///
    /// # Errors
    /// Fails if their directory cannot be created.
    pub fn uploads(&self) -> Result<Uploads, ContentError> {
        Uploads::open(&self.inner.root, self.inner.blobs.clone())
    }

    /// Creates an empty lease, which protects the digests added to it.
    pub fn lease_blobs(&self) -> Lease {
        self.inner.leases.lease()
    }
}
