//! What a listener knows about a connection, and the authentication of its requests.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::{Body, HttpBody as _};
use axum::http::{HeaderMap, header};
use futures::future::{BoxFuture, Shared};
use futures::{FutureExt as _, StreamExt as _};
use stack_api::token::AccessToken;
use stack_identity::{Peer, PeerCertificate, Trust};
use stack_model::Digest;
use stack_model::access::{AuthenticationError, Directory, Grant, Principal, Proof};
use stack_store::{Store, now};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Expiry is checked at least this often, in case the clock is set.
const MAX_EXPIRY_WAIT: Duration = Duration::from_secs(60);

/// A request extension. It is missing on the local socket.
#[derive(Debug, Clone)]
pub struct Connection {
    pub address: SocketAddr,
    pub certificate: Option<PeerCertificate>,
    pub trust: watch::Receiver<Arc<Trust>>,
    /// Of a node's connection, while it is open.
    pub(super) socket: Weak<OwnedFd>,
    /// Cancelled by the first valid token. That lifts the limits of a connection without a certificate.
    pub(super) authenticated: CancellationToken,
}

/// Takes a bearer token out of the headers, so that it cannot be forwarded or logged.
pub(super) fn take_token(headers: &mut HeaderMap) -> Option<Peer> {
    let value = headers.remove(header::AUTHORIZATION)?;
    let (_, text) = value.to_str().ok()?.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))?;
    // A malformed token is as unknown as a wrong one.
    let digest = text.parse::<AccessToken>().map_or_else(|_| Digest::of(b""), |token| token.digest());
    Some(Peer::Token { digest })
}

/// Where a host looks up users.
#[derive(Debug, Clone)]
pub(super) enum Users {
    Store(Store),
    Document(watch::Receiver<Arc<Trust>>),
}

impl Users {
    fn authenticate(&self, proof: &Proof) -> Result<Principal, AuthenticationError> {
        match self {
            Self::Store(store) => store.state().access.directory.authenticate(proof, now()),
            Self::Document(trust) => match trust.borrow().document() {
                Some(document) => document.directory.authenticate(proof, now()),
                None => Directory::default().authenticate(proof, now()),
            },
        }
    }

    /// Whether the credential is valid, with all the rights that it had.
    pub(super) fn still_admit(&self, principal: &Principal) -> bool {
        let current = self.authenticate(&principal.proof);
        let covers = |new: &Grant, old: &Grant| {
            new.stack == old.stack && new.role >= old.role && new.exec >= old.exec && new.allow.is_superset(&old.allow)
        };
        current
            .is_ok_and(|current| principal.grants.iter().all(|old| current.grants.iter().any(|new| covers(new, old))))
    }

    /// Also returns when the source ends, such as the store of a stopped controller. It would not learn of a revocation.
    async fn revoked(&self, principal: &Principal) {
        let (mut states, mut trust) = match self {
            Self::Store(store) => (Some(store.watch()), None),
            Self::Document(trust) => (None, Some(trust.clone())),
        };
        loop {
            let generation = states.as_mut().map(|states| states.borrow_and_update().access.generation);
            if !self.still_admit(principal) {
                return;
            }
            let changed = async {
                match (&mut states, &mut trust) {
                    (Some(states), _) => {
                        states.wait_for(|state| Some(state.access.generation) != generation).await.is_ok()
                    }
                    (None, Some(trust)) => trust.changed().await.is_ok(),
                    (None, None) => false,
                }
            };
            let left = principal.expires_at.map(|expiry| expiry.since(now()).to_duration());
            let wait = left.filter(|left| !left.is_zero()).map_or(MAX_EXPIRY_WAIT, |left| left.min(MAX_EXPIRY_WAIT));
            if tokio::time::timeout(wait, changed).await == Ok(false) {
                return;
            }
        }
    }
}

/// Ends the streams of a request once its credential expires, is revoked, or loses a grant.
#[derive(Clone)]
pub(super) struct Revocation(Shared<BoxFuture<'static, ()>>);

impl Revocation {
    pub(super) fn of(users: Users, connection: Option<&Connection>, principal: Arc<Principal>) -> Self {
        let document = connection.map(|connection| Users::Document(connection.trust.clone()));
        let revoked = async move {
            users.revoked(&principal).await;
            // Streams outlive a restart of the controller within its daemon, which has the document of every host.
            if let Some(document) = document.filter(|_| users.still_admit(&principal)) {
                drop(users);
                document.revoked(&principal).await;
            }
        };
        Self(revoked.boxed().shared())
    }

    /// The stream ends with an error, so that a client cannot take a part for the whole.
    pub(super) fn limit(&self, body: Body) -> Body {
        if body.size_hint().exact().is_some() {
            return body;
        }
        Body::from_stream(futures::stream::unfold(Some((body.into_data_stream(), self.0.clone())), async |open| {
            let (mut stream, mut revoked) = open?;
            tokio::select! {
                biased;
                () = &mut revoked => Some((Err(axum::Error::new("the credential was revoked")), None)),
                next = stream.next() => Some((next?, Some((stream, revoked)))),
            }
        }))
    }
}
