//! In-flight blob downloads. Other hosts in the cluster can stream a blob while it is still downloading.
//!
//! The last byte is sent only after the digest is verified, so a host never serves a complete corrupt blob.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::BoxStream;
use parking_lot::{Mutex, MutexGuard};
use stack_oci::Digest;
use tokio::sync::watch;

use crate::content::BlobStore;

/// Read chunk size in bytes.
const CHUNK_SIZE: u64 = 256 << 10;

/// Download progress of a blob.
#[derive(Debug, Clone, Default)]
struct Received {
    /// `None` until the download starts.
    file: Option<Arc<File>>,
    bytes: u64,
    /// The blob is verified and in the store.
    whole: bool,
}

struct Entry {
    /// The images whose pulls are waiting for this blob, with one entry per pull.
    images: Vec<Digest>,
    received: watch::Sender<Received>,
}

type Entries = HashMap<Digest, Entry>;

/// All in-flight blob downloads. Clones share the same state.
#[derive(Clone, Default)]
pub(crate) struct InFlightBlobs(Arc<Mutex<Entries>>);

/// Keeps a blob registered as in flight until dropped.
pub(crate) struct InFlightBlob {
    entries: InFlightBlobs,
    image: Digest,
    blob: Digest,
}

impl InFlightBlobs {
    fn lock(&self) -> MutexGuard<'_, Entries> {
        self.0.lock()
    }

    /// Registers that a pull of `image` is waiting for `blob`.
    pub fn begin(&self, image: &Digest, blob: &Digest) -> InFlightBlob {
        let mut entries = self.lock();
        let entry = entries
            .entry(blob.clone())
            .or_insert_with(|| Entry { images: Vec::new(), received: watch::Sender::new(Received::default()) });
        entry.images.push(image.clone());
        InFlightBlob { entries: self.clone(), image: image.clone(), blob: blob.clone() }
    }

    fn of(&self, image: &Digest, blob: &Digest) -> Option<watch::Receiver<Received>> {
        let entries = self.lock();
        let entry = entries.get(blob).filter(|entry| entry.images.contains(image))?;
        Some(entry.received.subscribe())
    }

    /// Streams the blob from an offset as it downloads. The stream fails if the download does not complete.
    pub fn read(
        &self,
        blobs: &BlobStore,
        (image, blob): (&Digest, &Digest),
        from: u64,
    ) -> Option<BoxStream<'static, io::Result<Bytes>>> {
        let reader =
            Reader { received: self.of(image, blob)?, blobs: blobs.clone(), blob: blob.clone(), at: from, file: None };
        Some(Box::pin(futures::stream::try_unfold(reader, |mut reader| async move {
            let piece = reader.next().await?;
            Ok((!piece.is_empty()).then_some((piece, reader)))
        })))
    }
}

impl InFlightBlob {
    /// Starts a new attempt with an empty file.
    pub fn restart(&self, file: File) {
        self.change(|received| *received = Received { file: Some(Arc::new(file)), bytes: 0, whole: false });
    }

    /// Publishes the current file size.
    pub fn received(&self, bytes: u64) {
        self.change(|received| received.bytes = bytes);
    }

    /// Marks the blob as stored. The blob stays registered as in flight until the image record is written.
    pub fn complete(&self) {
        self.change(|received| received.whole = true);
    }

    fn change(&self, change: impl FnOnce(&mut Received)) {
        if let Some(entry) = self.entries.lock().get(&self.blob) {
            entry.received.send_modify(change);
        }
    }
}

impl Drop for InFlightBlob {
    fn drop(&mut self) {
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(&self.blob) else { return };
        if let Some(at) = entry.images.iter().position(|image| *image == self.image) {
            entry.images.swap_remove(at);
        }
        if entry.images.is_empty() {
            entries.remove(&self.blob);
        }
    }
}

/// A reader of an in-flight blob.
struct Reader {
    received: watch::Receiver<Received>,
    blobs: BlobStore,
    blob: Digest,
    at: u64,
    file: Option<Arc<File>>,
}

impl Reader {
    /// Returns the next chunk, or an empty one at EOF.
    async fn next(&mut self) -> io::Result<Bytes> {
        loop {
            let Received { file, bytes, whole } = self.received.borrow_and_update().clone();
            if whole {
                return self.rest().await;
            }
            if let (Some(had), Some(now)) = (&self.file, &file)
                && !Arc::ptr_eq(had, now)
            {
                return Err(io::Error::other("the transfer restarted"));
            }
            self.file = self.file.take().or(file);
            // Hold back the last byte until the blob is verified.
            let sendable = bytes.saturating_sub(1);
            if let Some(file) = self.file.clone().filter(|_| self.at < sendable) {
                return self.piece(file, sendable - self.at).await;
            }
            if self.received.changed().await.is_err() {
                // All pulls waiting for the blob have ended. If the download completed, the blob is in the store.
                return self.rest().await;
            }
        }
    }

    async fn rest(&mut self) -> io::Result<Bytes> {
        let file = self.blobs.open_blob(&self.blob).map_err(io::Error::other)?;
        self.piece(Arc::new(file), CHUNK_SIZE).await
    }

    async fn piece(&mut self, file: Arc<File>, max: u64) -> io::Result<Bytes> {
        let at = self.at;
        let read = move || {
            let mut piece = vec![0; usize::try_from(max.min(CHUNK_SIZE)).unwrap_or(0)];
            let count = file.read_at(&mut piece, at)?;
            piece.truncate(count);
            Ok::<_, io::Error>(Bytes::from(piece))
        };
        let piece = stack_spawn::spawn_blocking(read).await.map_err(io::Error::other)??;
        self.at += piece.len() as u64;
        Ok(piece)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use futures::StreamExt as _;

    use super::*;

    #[tokio::test]
    async fn blob_streams_during_download_and_last_byte_waits_for_verification() {
        let root = tempfile::tempdir().unwrap();
        let store = BlobStore::open(root.path()).unwrap();
        let arrivals = InFlightBlobs::default();
        let (image, blob) = (Digest::of(b"image"), Digest::of(b"hello world"));
        assert!(arrivals.read(&store, (&image, &blob), 0).is_none());
        let arrival = arrivals.begin(&image, &blob);
        assert!(arrivals.read(&store, (&blob, &blob), 0).is_none(), "another image");
        let mut stream = arrivals.read(&store, (&image, &blob), 1).unwrap();

        let mut writer = store.writer().unwrap();
        arrival.restart(writer.reopen().unwrap());
        writer.write_all(b"hello").unwrap();
        arrival.received(5);
        assert_eq!(stream.next().await.unwrap().unwrap(), "ell");
        writer.write_all(b" world").unwrap();
        arrival.received(11);
        assert_eq!(stream.next().await.unwrap().unwrap(), "o worl");
        store.commit(writer, Some(&blob)).unwrap();
        arrival.complete();
        assert_eq!(stream.next().await.unwrap().unwrap(), "d");
        assert!(stream.next().await.is_none());
        let mut late = arrivals.read(&store, (&image, &blob), 6).unwrap();
        drop(arrival);
        assert_eq!(late.next().await.unwrap().unwrap(), "world");
    }

    #[tokio::test]
    async fn failed_or_restarted_transfer_fails_the_stream() {
        let root = tempfile::tempdir().unwrap();
        let store = BlobStore::open(root.path()).unwrap();
        let arrivals = InFlightBlobs::default();
        let (image, blob) = (Digest::of(b"image"), Digest::of(b"never"));
        let arrival = arrivals.begin(&image, &blob);
        let mut writer = store.writer().unwrap();
        writer.write_all(b"other").unwrap();
        arrival.restart(writer.reopen().unwrap());
        arrival.received(5);
        let mut early = arrivals.read(&store, (&image, &blob), 0).unwrap();
        assert_eq!(early.next().await.unwrap().unwrap(), "othe");
        arrival.restart(store.writer().unwrap().reopen().unwrap());
        assert!(early.next().await.unwrap().is_err());
        let mut late = arrivals.read(&store, (&image, &blob), 0).unwrap();
        drop(arrival);
        assert!(late.next().await.unwrap().is_err());
    }
}
