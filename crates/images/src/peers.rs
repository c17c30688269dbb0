//! Other hosts of the cluster as sources of an image. An image reaches many hosts with one download from its registry.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use stack_oci::Digest;

use super::arrivals::Arrival;
use super::pull::StoreFailure;
use super::registry::{PullError, Session};
use super::store::{ImageStore, Inner};
use super::stream::{ChannelWriter, channel};
use crate::content::store::ContentError;

/// The most hosts that are tried for one blob.
const MOST_HOSTS: usize = 16;

/// A blob of an image. The image is the manifest or index that a task is pinned to.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Wanted {
    /// The image.
    pub image: Digest,
    /// The blob.
    pub blob: Digest,
}

/// Another host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    /// Its identity.
    pub id: String,
    /// Its address.
    pub address: SocketAddr,
}

/// The place to get a blob from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// A host that has it, or is receiving it.
    Peer(Peer),
    /// The registry: this host fetches it for the others.
    Registry,
    /// No host that is up has it, and no registry ever had it.
    Nowhere(String),
}

/// The end of a transfer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The blob is here.
    Received,
    /// The registry did not send it.
    Failed,
    /// These hosts sent other content.
    WrongContent(Vec<Peer>),
}

/// The content of a blob from some position on.
pub type PeerStream = BoxStream<'static, io::Result<Bytes>>;

/// The other hosts of the cluster.
pub trait Peers: Send + Sync + 'static {
    /// The place to get a blob from. Hosts in `passed` did not send it.
    fn source<'a>(&'a self, wanted: &'a Wanted, passed: &'a [Peer]) -> BoxFuture<'a, Source>;

    /// Reads a blob from a host.
    fn open<'a>(&'a self, peer: &'a Peer, wanted: &'a Wanted, from: u64) -> BoxFuture<'a, io::Result<PeerStream>>;

    /// A transfer has ended.
    fn ended(&self, wanted: &Wanted, outcome: Outcome);
}

/// The sender of a blob.
#[derive(Debug, Default)]
pub(super) struct Senders {
    /// Hosts that sent a part.
    pub peers: Vec<Peer>,
    /// The registry or mirror that sent the end.
    pub endpoint: Option<usize>,
}

/// Excluded senders of a blob.
#[derive(Debug, Default)]
pub(super) struct Passed {
    peers: Vec<Peer>,
    /// Mirrors before this one.
    endpoint: usize,
}

/// The places that a pull gets content from.
pub(super) struct Sources<'a> {
    pub session: Session<'a>,
    cluster: Option<(Arc<dyn Peers>, Digest)>,
    /// The registry is not asked.
    is_offline: bool,
    /// Blobs that are here, until the image has a record: other hosts find them by this.
    received: Mutex<Vec<Arc<Arrival>>>,
}

impl<'a> Sources<'a> {
    /// `image`: the digest that a task is pinned to. `None`: the registry alone.
    pub fn new(session: Session<'a>, peers: Option<&Arc<dyn Peers>>, image: Option<&Digest>, is_offline: bool) -> Self {
        Self { session, cluster: peers.cloned().zip(image.cloned()), is_offline, received: Mutex::default() }
    }

    /// Whether the registry may be asked.
    fn allows_registry(&self, digest: &Digest) -> Result<(), PullError> {
        if self.is_offline { Err(nowhere(digest, "no host has it".to_owned())) } else { Ok(()) }
    }

    /// The image that other hosts may read with this pull.
    pub fn shared_image(&self) -> Option<&Digest> {
        self.cluster.as_ref().map(|(_, image)| image)
    }

    /// A manifest, an index or a configuration. It is stored at once, so that other hosts can have it.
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
        let wanted = Wanted { image: image.clone(), blob: digest.clone() };
        let mut passed = Vec::new();
        while passed.len() < MOST_HOSTS {
            let peer = match peers.source(&wanted, &passed).await {
                Source::Peer(peer) => peer,
                Source::Registry => break,
                Source::Nowhere(reason) => return Err(nowhere(digest, reason)),
            };
            match read_document(peers.as_ref(), &peer, &wanted, limit).await {
                Ok(content) if Digest::of(&content) == *digest => {
                    inner.blobs.put(&content)?;
                    self.keep(arrival);
                    peers.ended(&wanted, Outcome::Received);
                    return Ok(content);
                }
                Ok(_) => told_wrong(peers.as_ref(), &wanted, vec![peer.clone()]),
                Err(error) => tracing::debug!(%error, host = peer.id, %digest, "a host did not send a document"),
            }
            passed.push(peer);
        }
        let answer = match self.allows_registry(digest) {
            Ok(()) => ask_registry().await,
            Err(error) => Err(error),
        };
        if let Ok(content) = &answer {
            inner.blobs.put(content)?;
            self.keep(arrival);
        }
        peers.ended(&wanted, if answer.is_ok() { Outcome::Received } else { Outcome::Failed });
        answer
    }

    /// A blob is in the store. Other hosts can read it from now on.
    pub fn keep(&self, arrival: Arc<Arrival>) {
        arrival.complete();
        self.received.lock().unwrap_or_else(PoisonError::into_inner).push(arrival);
    }

    /// Sends a layer's bytes, exactly `size` of them, from other hosts, and else from the registry. The receiver verifies the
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
            let wanted = Wanted { image: image.clone(), blob: digest.clone() };
            let mut tried = passed.peers.clone();
            while tried.len() < MOST_HOSTS {
                let peer = match peers.source(&wanted, &tried).await {
                    Source::Peer(peer) => peer,
                    Source::Registry => break,
                    Source::Nowhere(reason) => return (senders, Err(nowhere(digest, reason))),
                };
                let before = done;
                let received =
                    receive(peers.as_ref(), &peer, &wanted, (&mut done, Some(size)), &writer, progress).await;
                if done > before {
                    senders.peers.push(peer.clone());
                }
                match received {
                    Ok(true) => {
                        writer.finish().await;
                        return (senders, Ok(()));
                    }
                    // The receiver failed and says why itself.
                    Ok(false) => return (senders, Err(PullError::Interrupted)),
                    Err(error) => {
                        tracing::info!(%error, host = peer.id, %digest, done, size, "a host stopped sending a layer; continuing elsewhere");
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

    /// The name of a sender in errors.
    pub fn shown(&self, senders: &Senders) -> String {
        match (senders.endpoint, senders.peers.first()) {
            (Some(at), _) => self.session.shown(at),
            (None, Some(peer)) => format!("the host {} ({})", peer.id, peer.address),
            (None, None) => String::new(),
        }
    }

    /// Excludes the senders of wrong content. False if there is nobody else to ask.
    pub fn pass_over(&self, digest: &Digest, senders: &Senders, passed: &mut Passed) -> bool {
        if let Some((peers, image)) = self.cluster.as_ref().filter(|_| !senders.peers.is_empty()) {
            let wanted = Wanted { image: image.clone(), blob: digest.clone() };
            told_wrong(peers.as_ref(), &wanted, senders.peers.clone());
            passed.peers.extend(senders.peers.iter().cloned());
            return true;
        }
        let Some(at) = senders.endpoint else { return false };
        passed.endpoint = at + 1;
        passed.endpoint < self.session.endpoints()
    }

    /// Tells the cluster that a layer is here, or cannot be had.
    pub fn ended(&self, digest: &Digest, arrival: Option<Arc<Arrival>>, is_here: bool) {
        if let Some(arrival) = arrival.filter(|_| is_here) {
            self.keep(arrival);
        }
        if let Some((peers, image)) = &self.cluster {
            let wanted = Wanted { image: image.clone(), blob: digest.clone() };
            peers.ended(&wanted, if is_here { Outcome::Received } else { Outcome::Failed });
        }
    }
}

fn nowhere(digest: &Digest, reason: String) -> PullError {
    PullError::NoHost { what: digest.to_string(), reason }
}

fn told_wrong(peers: &dyn Peers, wanted: &Wanted, senders: Vec<Peer>) {
    for peer in &senders {
        tracing::warn!(host = peer.id, address = %peer.address, digest = %wanted.blob, "a host sent wrong content; it is not asked again for it");
    }
    peers.ended(wanted, Outcome::WrongContent(senders));
}

async fn read_document(peers: &dyn Peers, peer: &Peer, wanted: &Wanted, limit: u64) -> io::Result<Vec<u8>> {
    let mut stream = peers.open(peer, wanted, 0).await?;
    let mut content = Vec::new();
    while let Some(piece) = stream.next().await {
        content.extend_from_slice(&piece?);
        if content.len() as u64 > limit {
            return Err(io::Error::other("the document is too large"));
        }
    }
    Ok(content)
}

/// Receives from one host until the layer is complete. False if nobody takes it any more.
async fn receive(
    peers: &dyn Peers,
    peer: &Peer,
    wanted: &Wanted,
    (done, size): (&mut u64, Option<u64>),
    writer: &ChannelWriter,
    progress: &(dyn Fn(u64) + Send + Sync),
) -> io::Result<bool> {
    let mut stream = peers.open(peer, wanted, *done).await?;
    while let Some(piece) = stream.next().await {
        let piece = piece?;
        *done += piece.len() as u64;
        if let Some(size) = size.filter(|size| *done > *size) {
            // The receiver sees that it is not the layer.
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
    /// Gets images of tasks from other hosts from now on.
    pub fn share_with(&self, peers: Arc<dyn Peers>) {
        *self.inner.peers.lock().unwrap_or_else(PoisonError::into_inner) = Some(peers);
    }

    /// This host has left its cluster.
    pub fn stop_sharing(&self) {
        *self.inner.peers.lock().unwrap_or_else(PoisonError::into_inner) = None;
    }

    pub(super) fn peers(&self) -> Option<Arc<dyn Peers>> {
        self.inner.peers.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Gets a blob of an image from other hosts alone, and stores it. It is not unpacked. Pin or lease it first. `bytes` is its
    /// length, where that is known.
    ///
    /// # Errors
    /// When no host sends it, or it cannot be stored.
    pub async fn copy_from_peers(&self, image: &Digest, blob: &Digest, bytes: Option<u64>) -> Result<(), PullError> {
        let alone = || nowhere(blob, "this host is in no cluster".to_owned());
        let peers = self.peers().ok_or_else(alone)?;
        let wanted = Wanted { image: image.clone(), blob: blob.clone() };
        let arrival = Arc::new(self.inner.arrivals.begin(image, blob));
        let mut passed = Vec::new();
        while passed.len() < MOST_HOSTS {
            let peer = match peers.source(&wanted, &passed).await {
                Source::Peer(peer) => peer,
                Source::Registry => return Err(nowhere(blob, "no host is known to have it".to_owned())),
                Source::Nowhere(reason) => return Err(nowhere(blob, reason)),
            };
            let (writer, reader) = channel();
            let (inner, blob, arrival) = (Arc::clone(&self.inner), blob.clone(), Arc::clone(&arrival));
            let store = tokio::task::spawn_blocking(move || inner.store_layer(reader, &blob, None, Some(&arrival)));
            let received = receive(peers.as_ref(), &peer, &wanted, (&mut 0, bytes), &writer, &|_| ()).await;
            match &received {
                Ok(_) => writer.finish().await,
                Err(_) => drop(writer),
            }
            match (received, store.await.map_err(|_| PullError::Interrupted)?) {
                (Ok(_), Ok(())) => {
                    peers.ended(&wanted, Outcome::Received);
                    return Ok(());
                }
                (Err(error), _) => {
                    tracing::info!(%error, host = peer.id, digest = %wanted.blob, "a host did not send a copy")
                }
                (Ok(_), Err(StoreFailure::WrongDigest { .. })) => {
                    told_wrong(peers.as_ref(), &wanted, vec![peer.clone()]);
                }
                (Ok(_), Err(StoreFailure::Other(error))) => return Err(error),
            }
            passed.push(peer);
        }
        Err(nowhere(blob, "no host sent it".to_owned()))
    }

    /// For another host: a blob of an image from a position on, also while it is still received. `None` if this host does not
    /// have it as a part of that image. `belongs`: it is known to be one.
    ///
    /// # Errors
    /// When the records or the blob cannot be read.
    pub async fn read_for_peer(
        &self,
        wanted: &Wanted,
        from: u64,
        belongs: bool,
    ) -> Result<Option<PeerStream>, PullError> {
        if let Some(stream) = self.inner.arrivals.read(&self.inner.blobs, (&wanted.image, &wanted.blob), from) {
            return Ok(Some(stream));
        }
        let (inner, asked) = (Arc::clone(&self.inner), wanted.clone());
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
        let file = tokio::task::spawn_blocking(look).await.map_err(|_| PullError::Interrupted)??;
        let Some(mut file) = file else { return Ok(None) };
        io::Seek::seek(&mut file, io::SeekFrom::Start(from)).map_err(|source| ContentError::Io {
            action: "read",
            path: self.inner.blobs.path(&wanted.blob),
            source,
        })?;
        let reader = tokio_util::io::ReaderStream::with_capacity(tokio::fs::File::from_std(file), 256 << 10);
        Ok(Some(reader.boxed()))
    }
}
