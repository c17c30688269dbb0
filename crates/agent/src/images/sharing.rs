//! Exchanges images and volumes between hosts. The leader decides which host to fetch from, and which hosts may fetch
//! from this one.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use stack_api::routes;
use stack_api::session::{ImagesAnswer, ImagesQuestion};
use stack_api::{ClientError, ErrorCode};
use stack_images::{Outcome, Peer, PeerStream, Peers, Source, Wanted};
use stack_model::NodeId;

use crate::other_hosts::{Asker, OpenHost};
use crate::session::Session;

/// How long a permission is cached.
const PERMISSION_TTL: Duration = Duration::from_secs(60);
/// How long another host has to start reading an offered volume.
const OFFER_TTL: Duration = Duration::from_secs(60);
/// Backoff for a leader that does not support these requests or does not respond.
const LEADER_BACKOFF: Duration = Duration::from_secs(30);

/// Attempts to reach the leader or a peer. Hosts that all unpack an image respond slowly, and each one that gives up downloads from
/// the registry.
const MAX_ATTEMPTS: usize = 3;

/// Exchanges images and volumes with other hosts. Cheap to clone.
#[derive(Clone)]
pub struct Sharing(Arc<Inner>);

struct Inner {
    /// `None` if image sharing is disabled.
    open: Option<OpenHost>,
    session: OnceLock<Weak<Session>>,
    /// Cached permissions by host and image blob, and whether the leader knows that the blob belongs to the image.
    permitted: Mutex<HashMap<(NodeId, Wanted), (Instant, bool)>>,
    /// No requests are sent to the leader before this time.
    silent_until: Mutex<Option<Instant>>,
    /// Reads volume data from other hosts.
    open_volumes: OnceLock<OpenHost>,
    /// Volumes that a controller has offered to another host: the host, the generation, and the offer's expiry.
    offers: Mutex<HashMap<String, (NodeId, u64, Instant)>>,
}

impl Sharing {
    /// `open` reads from other hosts; `None` disables image sharing.
    #[must_use]
    pub fn new(open: Option<OpenHost>) -> Self {
        Self(Arc::new(Inner {
            open,
            session: OnceLock::new(),
            permitted: Mutex::default(),
            silent_until: Mutex::default(),
            open_volumes: OnceLock::new(),
            offers: Mutex::default(),
        }))
    }

    /// Adds access to other hosts' volumes, which is independent of image sharing.
    #[must_use]
    pub fn with_volumes(self, open: Option<OpenHost>) -> Self {
        if let Some(open) = open {
            // It is only set once, at startup.
            let _ = self.0.open_volumes.set(open);
        }
        self
    }

    /// Allows another host to fetch a volume's data once, for a limited time.
    pub(crate) fn offer(&self, volume: &str, to: NodeId, generation: u64) {
        let mut offers = self.0.offers.lock();
        offers.insert(volume.to_owned(), (to, generation, Instant::now() + OFFER_TTL));
    }

    /// Whether a host may fetch a volume's data now. Consumes the offer.
    pub(crate) fn take_offer(&self, volume: &str, asker: NodeId, generation: u64) -> bool {
        let mut offers = self.0.offers.lock();
        let is_meant = |(to, offered, until): &(NodeId, u64, Instant)| {
            *to == asker && *offered == generation && *until > Instant::now()
        };
        offers.get(volume).is_some_and(is_meant) && offers.remove(volume).is_some()
    }

    /// Requests volume data from another host.
    pub(crate) async fn open_volume(
        &self,
        host: (NodeId, SocketAddr),
        path: String,
        body: Option<PeerStream>,
    ) -> io::Result<PeerStream> {
        match self.0.open_volumes.get() {
            Some(open) => open(host, path, body).await,
            None => Err(io::Error::other("this host cannot connect to other hosts")),
        }
    }

    /// Sets the session with the leader.
    pub fn begin(&self, session: &Arc<Session>) {
        // A host has one session.
        let _ = self.0.session.set(Arc::downgrade(session));
    }

    /// The session with the leader, if this host is in a cluster.
    #[must_use]
    pub fn session(&self) -> Option<Arc<Session>> {
        self.0.session.get()?.upgrade()
    }

    async fn ask(&self, question: ImagesQuestion) -> Option<ImagesAnswer> {
        let silent_until = *self.0.silent_until.lock();
        if silent_until.is_some_and(|until| until > Instant::now()) {
            return None;
        }
        let session = self.session()?;
        let mut result = session.ask_about_images(question.clone()).await;
        for _ in 1..MAX_ATTEMPTS {
            if !result.as_ref().is_err_and(ClientError::is_transient) {
                break;
            }
            result = session.ask_about_images(question.clone()).await;
        }
        match result {
            Ok(response) => Some(response),
            Err(error) => {
                tracing::debug!(%error, "could not get image locations from the leader");
                let is_older = error
                    .refused()
                    .is_some_and(|body| matches!(body.code, ErrorCode::NotFound | ErrorCode::BadRequest));
                if is_older {
                    let until = Instant::now() + LEADER_BACKOFF;
                    *self.0.silent_until.lock() = Some(until);
                }
                None
            }
        }
    }

    /// Checks that another host may fetch an image blob. Returns false if this host must still verify that the blob
    /// belongs to the image.
    ///
    /// # Errors
    /// Returns the reason for the denial.
    pub async fn permits(&self, Asker(asker): Asker, desired: &Wanted) -> Result<bool, String> {
        if self.0.open.is_none() {
            return Err("this host does not share images (`share_images`)".to_owned());
        }
        let (key, now) = ((asker, desired.clone()), Instant::now());
        let known = self.0.permitted.lock().get(&key).copied();
        if let Some((_, belongs)) = known.filter(|(until, _)| *until > now) {
            return Ok(belongs);
        }
        let Wanted { image, blob } = desired.clone();
        match self.ask(ImagesQuestion::Permission { image, blob, asker }).await {
            Some(ImagesAnswer::Permitted { belongs }) => {
                let mut permitted = self.0.permitted.lock();
                permitted.retain(|_, (until, _)| *until > now);
                permitted.insert(key, (now + PERMISSION_TTL, belongs));
                Ok(belongs)
            }
            Some(ImagesAnswer::Refused { reason }) => Err(reason),
            _ => Err("no controller has authorised this host to fetch the image".to_owned()),
        }
    }
}

impl Sharing {
    /// Reads an image blob from a host, starting at an offset.
    ///
    /// # Errors
    /// Fails if the host does not send it or image sharing is disabled.
    pub async fn read_from(&self, host: (NodeId, SocketAddr), desired: &Wanted, from: u64) -> io::Result<PeerStream> {
        let Some(open) = &self.0.open else {
            return Err(io::Error::other("this host does not share images (`share_images`)"));
        };
        let path = routes::fill(routes::HOST_BLOB.path, &[desired.blob.as_str()]);
        open(host, format!("{path}?image={}&from={from}", routes::encode(desired.image.as_str())), None).await
    }
}

fn node(peer: &Peer) -> Option<NodeId> {
    peer.id.parse().ok()
}

impl Peers for Sharing {
    fn source<'a>(&'a self, desired: &'a Wanted, passed: &'a [Peer]) -> BoxFuture<'a, Source> {
        async move {
            if self.0.open.is_none() {
                return Source::Registry;
            }
            let question = ImagesQuestion::Source {
                image: desired.image.clone(),
                blob: desired.blob.clone(),
                passed: passed.iter().filter_map(node).collect(),
            };
            match self.ask(question).await {
                Some(ImagesAnswer::Host { node, address }) => Source::Peer(Peer { id: node.to_string(), address }),
                Some(ImagesAnswer::Nowhere { reason }) => Source::Nowhere(reason),
                _ => Source::Registry,
            }
        }
        .boxed()
    }

    fn open<'a>(&'a self, peer: &'a Peer, desired: &'a Wanted, from: u64) -> BoxFuture<'a, io::Result<PeerStream>> {
        async move {
            let node = node(peer).ok_or(io::ErrorKind::NotConnected)?;
            let read = || self.read_from((node, peer.address), desired, from);
            for _ in 1..MAX_ATTEMPTS {
                match read().await {
                    Err(error) if error.kind() == io::ErrorKind::NotConnected => {}
                    result => return result,
                }
            }
            read().await
        }
        .boxed()
    }

    fn ended(&self, desired: &Wanted, outcome: Outcome) {
        if self.0.open.is_none() {
            return;
        }
        let (received, wrong) = match outcome {
            Outcome::Received => (true, Vec::new()),
            Outcome::Failed => (false, Vec::new()),
            Outcome::WrongContent(senders) => (false, senders.iter().filter_map(node).collect()),
        };
        let (image, blob) = (desired.image.clone(), desired.blob.clone());
        let sharing = self.clone();
        // Report in the background: a failure only degrades the choice of the next source.
        stack_spawn::spawn(async move { sharing.ask(ImagesQuestion::Ended { image, blob, received, wrong }).await });
    }
}
