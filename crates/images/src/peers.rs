//! Peer-to-peer image distribution within the cluster, so that many hosts need only one download from the registry.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use stack_oci::Digest;

use super::arrivals::InFlightBlob;
use super::pull::StoreFailure;
use super::registry::{PullError, Session};
use super::store::{ImageStore, Inner};
use super::stream::{ChannelWriter, channel};
use crate::content::store::ContentError;

/// Maximum number of peers tried per blob.
const MAX_HOSTS: usize = 16;

/// A requested blob. `image` is the manifest or index that a task is pinned to.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Wanted {
    pub image: Digest,
    pub blob: Digest,
}

/// Another host in the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    pub id: String,
    pub address: SocketAddr,
}

/// Where to fetch a blob from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// A peer that has the blob or is downloading it.
    Peer(Peer),
    /// This host downloads the blob from the registry on behalf of its peers.
    Registry,
    /// No live host has the blob, and it never came from a registry.
    Nowhere(String),
}

/// The result of a transfer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The blob is stored locally.
    Received,
    /// The download from the registry failed.
    Failed,
    /// These peers sent corrupt content.
    WrongContent(Vec<Peer>),
}

/// The content of a blob, starting at an offset.
pub type PeerStream = BoxStream<'static, io::Result<Bytes>>;

/// Access to the other hosts in the cluster.
pub trait Peers: Send + Sync + 'static {
    /// Picks a source for a blob. `passed` lists the peers that already failed.
    fn source<'a>(&'a self, requested: &'a Wanted, passed: &'a [Peer]) -> BoxFuture<'a, Source>;

    /// Streams a blob from a peer.
    fn open<'a>(&'a self, peer: &'a Peer, requested: &'a Wanted, from: u64) -> BoxFuture<'a, io::Result<PeerStream>>;

    /// Reports the result of a transfer.
    fn ended(&self, requested: &Wanted, outcome: Outcome);
}

/// The sources that sent a blob.
#[derive(Debug, Default)]
pub(super) struct Senders {
    /// Peers that sent part of the blob.
    pub peers: Vec<Peer>,
    /// The registry or mirror that sent the last part.
    pub endpoint: Option<usize>,
}

/// Sources to skip for a blob.
#[derive(Debug, Default)]
pub(super) struct Passed {
    peers: Vec<Peer>,
    /// Mirrors before this index are skipped.
    endpoint: usize,
}

/// The sources that a pull can fetch from.
pub(super) struct Sources<'a> {
    pub session: Session<'a>,
    cluster: Option<(Arc<dyn Peers>, Digest)>,
    /// Never contact the registry.
    is_offline: bool,
    /// Keeps finished blobs available to peers until the image record is written.
    received: Mutex<Vec<Arc<InFlightBlob>>>,
}

impl<'a> Sources<'a> {
    /// `image` is the digest that a task is pinned to. With `None`, only the registry is used.
    pub fn new(session: Session<'a>, peers: Option<&Arc<dyn Peers>>, image: Option<&Digest>, is_offline: bool) -> Self {
        Self { session, cluster: peers.cloned().zip(image.cloned()), is_offline, received: Mutex::default() }
    }

    /// Fails if the registry must not be contacted.
    fn allows_registry(&self, digest: &Digest) -> Result<(), PullError> {
        if self.is_offline { Err(nowhere(digest, "no host has a copy".to_owned())) } else { Ok(()) }
    }

    /// The image that peers may read during this pull.
    pub fn shared_image(&self) -> Option<&Digest> {
        self.cluster.as_ref().map(|(_, image)| image)
    }

    /// Fetches a manifest, index or configuration, and stores it immediately so that peers can read it.
    pub async fn document(
        &self,
        inner: &Inner,
        digest: &Digest,
        limit: u64,
        is_manifest: bool,
    ) -> Result<Vec<u8>, PullError> {
        let ask_registry = async || match is_manifest {
            true => self.session.manifest(digest.as_str()).await.map(|(_, content)| content),
            false => self.session.blob(digest, limit).await,
        };
        let Some((peers, image)) = &self.cluster else {
            self.allows_registry(digest)?;
            return ask_registry().await;
        };
        let arrival = Arc::new(inner.arrivals.begin(image, digest));
        if let Ok(content) = inner.blobs.read(digest, limit) {
            self.keep(arrival);
            return Ok(content);
        }
        let requested = Wanted { image: image.clone(), blob: digest.clone() };
        let mut passed = Vec::new();
        while passed.len() < MAX_HOSTS {
            let peer = match peers.source(&requested, &passed).await {
                Source::Peer(peer) => peer,
                Source::Registry => break,
                Source::Nowhere(reason) => return Err(nowhere(digest, reason)),
            };
            match read_document(peers.as_ref(), &peer, &requested, limit).await {
                Ok(content) if Digest::of(&content) == *digest => {
                    inner.blobs.put(&content)?;
                    self.keep(arrival);
                    peers.ended(&requested, Outcome::Received);
                    return Ok(content);
                }
                Ok(_) => report_corrupt(peers.as_ref(), &requested, vec![peer.clone()]),
                Err(error) => {
                    tracing::debug!(%error, host = peer.id, %digest, "could not fetch a document from a peer")
                }
            }
            passed.push(peer);
        }
        let response = match self.allows_registry(digest) {
            Ok(()) => ask_registry().await,
            Err(error) => Err(error),
        };
        if let Ok(content) = &response {
            inner.blobs.put(content)?;
            self.keep(arrival);
        }
        peers.ended(&requested, if response.is_ok() { Outcome::Received } else { Outcome::Failed });
        response
    }

    /// Keeps a stored blob available to peers.
    pub fn keep(&self, arrival: Arc<InFlightBlob>) {
        arrival.complete();
        self.received.lock().push(arrival);
    }

    /// Streams exactly `size` bytes of a layer from peers, falling back to the registry. The receiver verifies the
    /// digest.
    pub async fn transfer(
        &self,
        (digest, size): (&Digest, u64),
        passed: &Passed,
        writer: ChannelWriter,
        progress: &(dyn Fn(u64) + Send + Sync),
    ) -> (Senders, Result<(), PullError>) {
        let mut senders = Senders::default();
        let mut done = 0;
        if let Some((peers, image)) = &self.cluster {
            let requested = Wanted { image: image.clone(), blob: digest.clone() };
            let mut tried = passed.peers.clone();
            while tried.len() < MAX_HOSTS {
                let peer = match peers.source(&requested, &tried).await {
                    Source::Peer(peer) => peer,
                    Source::Registry => break,
                    Source::Nowhere(reason) => return (senders, Err(nowhere(digest, reason))),
                };
                let before = done;
                let received =
                    receive(peers.as_ref(), &peer, &requested, (&mut done, Some(size)), &writer, progress).await;
                if done > before {
                    senders.peers.push(peer.clone());
                }
                match received {
                    Ok(true) => {
                        writer.finish().await;
                        return (senders, Ok(()));
                    }
                    // The receiver failed and reports its own error.
                    Ok(false) => return (senders, Err(PullError::Interrupted)),
                    Err(error) => {
                        tracing::info!(error = stack_faults::full_text(&error), host = peer.id, %digest, done, size, "a peer stopped sending a layer; resuming from another source");
                    }
                }
                tried.push(peer);
            }
        }
        if let Err(error) = self.allows_registry(digest) {
            return (senders, Err(error));
        }
        match self.session.transfer(digest, size, (passed.endpoint, done), writer, progress).await {
            Ok(at) => {
                senders.endpoint = Some(at);
                (senders, Ok(()))
            }
            Err(error) => (senders, Err(error)),
        }
    }

    /// The source's name for error messages.
    pub fn shown(&self, senders: &Senders) -> String {
        match (senders.endpoint, senders.peers.first()) {
            (Some(at), _) => self.session.shown(at),
            (None, Some(peer)) => format!("the host {} ({})", peer.id, peer.address),
            (None, None) => String::new(),
        }
    }

    /// Excludes the sources that sent corrupt content. Returns false if no other source remains.
    pub fn pass_over(&self, digest: &Digest, senders: &Senders, passed: &mut Passed) -> bool {
        if let Some((peers, image)) = self.cluster.as_ref().filter(|_| !senders.peers.is_empty()) {
            let requested = Wanted { image: image.clone(), blob: digest.clone() };
            report_corrupt(peers.as_ref(), &requested, senders.peers.clone());
            passed.peers.extend(senders.peers.iter().cloned());
            return true;
        }
        let Some(at) = senders.endpoint else { return false };
        passed.endpoint = at + 1;
        passed.endpoint < self.session.endpoints()
    }

    /// Reports to the cluster whether a layer was fetched.
    pub fn ended(&self, digest: &Digest, arrival: Option<Arc<InFlightBlob>>, is_here: bool) {
        if let Some(arrival) = arrival.filter(|_| is_here) {
            self.keep(arrival);
        }
        if let Some((peers, image)) = &self.cluster {
            let requested = Wanted { image: image.clone(), blob: digest.clone() };
            peers.ended(&requested, if is_here { Outcome::Received } else { Outcome::Failed });
        }
    }
}

fn nowhere(digest: &Digest, reason: String) -> PullError {
    PullError::NoHost { what: digest.to_string(), reason }
}

fn report_corrupt(peers: &dyn Peers, requested: &Wanted, senders: Vec<Peer>) {
    for peer in &senders {
        tracing::warn!(host = peer.id, address = %peer.address, digest = %requested.blob, "a peer sent corrupt content; skipping it for this blob");
    }
    peers.ended(requested, Outcome::WrongContent(senders));
}

async fn read_document(peers: &dyn Peers, peer: &Peer, requested: &Wanted, limit: u64) -> io::Result<Vec<u8>> {
    let mut stream = peers.open(peer, requested, 0).await?;
    let mut content = Vec::new();
    while let Some(piece) = stream.next().await {
        content.extend_from_slice(&piece?);
        if content.len() as u64 > limit {
            return Err(io::Error::other("the document is too large"));
        }
    }
    Ok(content)
}

/// Downloads the rest of a layer from one peer. Returns false if the receiver was dropped.
async fn receive(
    peers: &dyn Peers,
    peer: &Peer,
    requested: &Wanted,
    (done, size): (&mut u64, Option<u64>),
    writer: &ChannelWriter,
    progress: &(dyn Fn(u64) + Send + Sync),
) -> io::Result<bool> {
    let mut stream = peers.open(peer, requested, *done).await?;
    while let Some(piece) = stream.next().await {
        let piece = piece?;
        *done += piece.len() as u64;
        if let Some(size) = size.filter(|size| *done > *size) {
            // The receiver will detect the digest mismatch.
            *done = size;
            return Ok(writer.send(piece).await);
        }
        progress(*done);
        if !writer.send(piece).await {
            return Ok(false);
        }
    }
    if size.is_some_and(|size| *done < size) { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(true) }
}

impl ImageStore {
    /// Enables fetching task images from peers.
    pub fn share_with(&self, peers: Arc<dyn Peers>) {
        *self.inner.peers.lock() = Some(peers);
    }

    /// Disables peer transfers after this host leaves its cluster.
    pub fn stop_sharing(&self) {
        *self.inner.peers.lock() = None;
    }

    pub(super) fn peers(&self) -> Option<Arc<dyn Peers>> {
        self.inner.peers.lock().clone()
    }

    /// Fetches a blob from peers only and stores it without unpacking. Pin or lease it first. `bytes` is its size, if
    /// known.
    ///
    /// # Errors
    /// Fails if no peer sends the blob or it cannot be stored.
    pub async fn copy_from_peers(&self, image: &Digest, blob: &Digest, bytes: Option<u64>) -> Result<(), PullError> {
        let alone = || nowhere(blob, "this host is not in a cluster".to_owned());
        let peers = self.peers().ok_or_else(alone)?;
        let requested = Wanted { image: image.clone(), blob: blob.clone() };
        let arrival = Arc::new(self.inner.arrivals.begin(image, blob));
        let mut passed = Vec::new();
        while passed.len() < MAX_HOSTS {
            let peer = match peers.source(&requested, &passed).await {
                Source::Peer(peer) => peer,
                Source::Registry => return Err(nowhere(blob, "no host is known to have a copy".to_owned())),
                Source::Nowhere(reason) => return Err(nowhere(blob, reason)),
            };
            let (writer, reader) = channel();
            let (inner, blob, arrival) = (Arc::clone(&self.inner), blob.clone(), Arc::clone(&arrival));
            let store = stack_spawn::spawn_blocking(move || inner.store_layer(reader, &blob, None, Some(&arrival)));
            let received = receive(peers.as_ref(), &peer, &requested, (&mut 0, bytes), &writer, &|_| ()).await;
            match &received {
                Ok(_) => writer.finish().await,
                Err(_) => drop(writer),
            }
            match (received, store.await.map_err(|_| PullError::Interrupted)?) {
                (Ok(_), Ok(())) => {
                    peers.ended(&requested, Outcome::Received);
                    return Ok(());
                }
                (Err(error), _) => {
                    tracing::info!(error = stack_faults::full_text(&error), host = peer.id, digest = %requested.blob, "could not copy a blob from a peer")
                }
                (Ok(_), Err(StoreFailure::WrongDigest { .. })) => {
                    report_corrupt(peers.as_ref(), &requested, vec![peer.clone()]);
                }
                (Ok(_), Err(StoreFailure::Other(error))) => return Err(error),
            }
            passed.push(peer);
        }
        Err(nowhere(blob, "no host sent the blob".to_owned()))
    }

    /// Serves a blob to a peer from an offset, even while the blob is still downloading. Returns `None` if this host
    /// does not have the blob as part of that image. `belongs` is set if the caller has already verified that the blob
    /// is part of the image.
    ///
    /// # Errors
    /// Fails if the records or the blob cannot be read.
    pub async fn read_for_peer(
        &self,
        requested: &Wanted,
        from: u64,
        belongs: bool,
    ) -> Result<Option<PeerStream>, PullError> {
        if let Some(stream) = self.inner.arrivals.read(&self.inner.blobs, (&requested.image, &requested.blob), from) {
            return Ok(Some(stream));
        }
        let (inner, asked) = (Arc::clone(&self.inner), requested.clone());
        let look = move || {
            let records = inner.records.all()?;
            if !belongs && !records.has_in_image(&asked.image, &asked.blob) {
                return Ok(None);
            }
            match inner.blobs.open_blob(&asked.blob) {
                Ok(file) => Ok::<_, PullError>(Some(file)),
                Err(ContentError::Missing(_)) => Ok(None),
                Err(error) => Err(error.into()),
            }
        };
        let file = stack_spawn::spawn_blocking(look).await.map_err(|_| PullError::Interrupted)??;
        let Some(mut file) = file else { return Ok(None) };
        io::Seek::seek(&mut file, io::SeekFrom::Start(from)).map_err(|source| ContentError::Io {
            action: "read",
            path: self.inner.blobs.path(&requested.blob),
            source,
        })?;
        let reader = tokio_util::io::ReaderStream::with_capacity(tokio::fs::File::from_std(file), 256 << 10);
        Ok(Some(reader.boxed()))
    }
}
