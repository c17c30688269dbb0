//! Downloads from upstream registries. Clients can read a blob while it is being stored, and concurrent requests share
//! one download.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt as _};
use parking_lot::Mutex;
use stack_faults::full_text;
use stack_images::stream::{ChannelReader, channel};
use stack_images::{ImageStore, PullError, Reference};
use stack_oci::Digest;
use tokio::sync::{Semaphore, watch};

use crate::error::Rejection;

/// Maximum number of concurrent downloads. Further ones are queued.
const MAX_CONCURRENT: usize = 16;
/// Read chunk size in bytes.
const CHUNK_SIZE: usize = 256 << 10;

/// The progress of a download.
#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    /// This many bytes are readable.
    Downloading(u64),
    /// Complete and verified.
    Done,
    /// Failed, with a user-facing reason.
    Failed(String),
}

/// A download in progress.
#[derive(Clone)]
pub(crate) struct Download {
    file: Arc<File>,
    state: watch::Receiver<State>,
    size: u64,
}

/// All downloads of this host.
pub(crate) struct Downloads {
    present: Mutex<HashMap<Digest, Download>>,
    slots: Arc<Semaphore>,
}

impl Default for Downloads {
    fn default() -> Self {
        Self { present: Mutex::default(), slots: Arc::new(Semaphore::new(MAX_CONCURRENT)) }
    }
}

impl Downloads {
    /// Joins or starts the download of a blob. `None` if it has been stored in the meantime. `done` runs after the blob
    /// is stored.
    pub(crate) fn get<D: Future<Output = ()> + Send + 'static>(
        self: &Arc<Self>,
        store: &ImageStore,
        reference: &Reference,
        digest: &Digest,
        size: u64,
        done: D,
    ) -> Result<Option<Download>, Rejection> {
        let mut present = self.present.lock();
        if let Some(download) = present.get(digest) {
            return Ok(Some(download.clone()));
        }
        if store.blob_bytes(digest).is_some() {
            return Ok(None);
        }
        let writer = store.write_blob()?;
        let file = Arc::new(writer.reopen()?);
        let (sender, state) = watch::channel(State::Downloading(0));
        let download = Download { file, state, size };
        present.insert(digest.clone(), download.clone());
        let (downloads, store, reference, digest) =
            (Arc::clone(self), store.clone(), reference.clone(), digest.clone());
        stack_spawn::spawn(async move {
            let _slot = downloads.slots.acquire().await;
            let (target, source) = channel();
            let (into, requested, reported) = (store.clone(), digest.clone(), sender.clone());
            let stored = stack_spawn::spawn_blocking(move || {
                let mut writer = writer;
                copy(source, &mut writer, size, &reported)?;
                into.commit_blob(writer, &requested).map_err(io::Error::other)
            });
            let sent = store.upstream_blob(&reference, &digest, size, target).await;
            let stored = stored.await.map_err(io::Error::other).flatten();
            let end = match (sent, stored) {
                (_, Ok(())) => State::Done,
                // A failed receiver interrupts the transfer, so report its error.
                (Ok(()) | Err(PullError::Interrupted), Err(error)) => State::Failed(full_text(&error)),
                (Err(error), _) => State::Failed(full_text(&error)),
            };
            if let State::Failed(reason) = &end {
                tracing::warn!(%reference, %digest, reason, "could not download a blob from an upstream registry");
            }
            let is_done = end == State::Done;
            // New clients either find the stored blob or start another download.
            downloads.present.lock().remove(&digest);
            sender.send_replace(end);
            if is_done {
                done.await;
            }
        });
        Ok(Some(download))
    }
}

/// Writes incoming data and publishes progress. The last byte becomes readable only after verification, so a client
/// never receives a complete corrupt blob.
fn copy(
    mut source: ChannelReader,
    writer: &mut impl io::Write,
    size: u64,
    state: &watch::Sender<State>,
) -> io::Result<()> {
    let (mut piece, mut bytes) = (vec![0; CHUNK_SIZE], 0);
    loop {
        let count = source.read(&mut piece)?;
        if count == 0 {
            return Ok(());
        }
        writer.write_all(&piece[..count])?;
        bytes += count as u64;
        state.send_replace(State::Downloading(bytes.min(size.saturating_sub(1))));
    }
}

impl Download {
    /// Waits until the blob is stored.
    pub(crate) async fn wait(mut self) -> Result<(), Rejection> {
        match self.state.wait_for(|state| !matches!(state, State::Downloading(_))).await.as_deref() {
            Ok(State::Failed(reason)) => Err(Rejection::Unavailable(reason.clone())),
            Ok(_) => Ok(()),
            Err(_) => Err(Rejection::Unavailable("the registry is shutting down".to_owned())),
        }
    }

    /// Waits for the first bytes and returns a stream of the range.
    pub(crate) async fn read(mut self, range: Range<u64>) -> Result<BoxStream<'static, io::Result<Bytes>>, Rejection> {
        let first = self.state.wait_for(|state| *state != State::Downloading(0)).await.map(|state| state.clone());
        if let Ok(State::Failed(reason)) = first {
            return Err(Rejection::Unavailable(reason));
        }
        let next = async |(mut download, range): (Self, Range<u64>)| {
            if range.is_empty() {
                return Ok(None);
            }
            let failed = |reason: String| Err(io::Error::other(reason));
            let end = match download
                .state
                .wait_for(|state| !matches!(state, State::Downloading(bytes) if *bytes <= range.start))
                .await
            {
                Err(_) => return failed("the registry is shutting down".to_owned()),
                Ok(state) => match &*state {
                    State::Downloading(bytes) => *bytes,
                    State::Done => download.size,
                    State::Failed(reason) => return failed(reason.clone()),
                },
            };
            let count = usize::try_from(end.min(range.end) - range.start).unwrap_or(CHUNK_SIZE).min(CHUNK_SIZE);
            let (file, start) = (Arc::clone(&download.file), range.start);
            let read = move || {
                let mut piece = vec![0; count];
                file.read_exact_at(&mut piece, start).map(|()| Bytes::from(piece))
            };
            let piece = stack_spawn::spawn_blocking(read).await.map_err(io::Error::other)??;
            let rest = range.start + piece.len() as u64..range.end;
            Ok(Some((piece, (download, rest))))
        };
        Ok(futures::stream::try_unfold((self, range), next).boxed())
    }
}
