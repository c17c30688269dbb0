//! Turns the certificate or token of a peer into a user with grants.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use stack_api::ErrorCode;
use stack_identity::{Peer, PeerCertificate};
use stack_model::Timestamp;
use stack_model::access::{AuthenticationError, Directory, Principal, Proof, UserKind};
use stack_model::node::PROTOCOL_0_3;
use stack_planner::Command;
use stack_planner::access::AccessChange;
use stack_store::now;

use super::{Actor, Context, Failure};

/// How long a denial waits for the newest state, and an adoption for its commit.
pub(super) const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);

/// A client on the network.
#[derive(Debug, Clone)]
pub struct Remote {
    pub address: SocketAddr,
    pub certificate: Option<PeerCertificate>,
}

impl From<AuthenticationError> for Failure {
    fn from(error: AuthenticationError) -> Self {
        Self::new(ErrorCode::Unauthenticated, error.to_string())
            .with_hint("ask an admin for a new one: `stack token create`, `stack user add` or `stack context export`")
    }
}

/// Pure. The actor for a peer.
pub(super) fn authenticate(directory: &Directory, peer: &Peer, remote: Option<&Remote>) -> Result<Actor, Failure> {
    let certificate = remote.and_then(|remote| remote.certificate.as_ref());
    // A connection can outlive its certificate.
    if let Peer::Operator { .. } = peer
        && certificate.is_some_and(|certificate| certificate.expires_at() < now())
    {
        return Ok(Actor::Peer(Peer::Ended(Box::new(peer.clone()))));
    }
    let Some(proof) = peer.proof(certificate) else { return Ok(Actor::Peer(peer.clone())) };
    Ok(Actor::User(Arc::new(directory.authenticate(&proof, now())?)))
}

impl Context {
    /// Replaces a peer that claims to be a user by that user.
    pub(crate) async fn authenticate(&mut self, remote: Option<Remote>) -> Result<(), Failure> {
        self.remote = remote;
        let Actor::Peer(peer @ (Peer::Operator { .. } | Peer::Token { .. })) = &self.actor else { return Ok(()) };
        // Until it has the state, a new controller would take every legacy certificate for an admin's.
        if self.store.state().identity.is_none() {
            self.store.read_barrier().await?;
        }
        let look_up = || authenticate(&self.store.state().access.directory, peer, self.remote.as_ref());
        self.actor = self.with_current_state(look_up).await?;
        if let Actor::User(principal) = &self.actor {
            self.adopt(principal).await;
        }
        Ok(())
    }

    /// Repeats a failed check after a read barrier, because this controller may lag behind the one that granted a right.
    pub(super) async fn with_current_state<T>(&self, check: impl Fn() -> Result<T, Failure>) -> Result<T, Failure> {
        let denied = match check() {
            Ok(value) => return Ok(value),
            Err(denied) => denied,
        };
        match tokio::time::timeout(QUORUM_TIMEOUT, self.store.read_barrier()).await {
            Ok(Ok(())) => check(),
            Ok(Err(_)) | Err(_) => Err(denied),
        }
    }

    /// Records a legacy certificate at its first use. It is then listed, renews itself, and survives a rotation of the CA.
    async fn adopt(&self, principal: &Principal) {
        let Proof::Certificate { name, key, is_legacy: true } = &principal.proof else { return };
        let state = self.store.state();
        let directory = &state.access.directory;
        let is_token = directory.users.get(name).is_some_and(|user| user.kind == UserKind::Token);
        let Some(certificate) = self.certificate().filter(|_| !directory.credentials.contains_key(key) && !is_token)
        else {
            return;
        };
        if state.controllers_support(PROTOCOL_0_3) && self.store.is_in_touch() {
            let (expires_at, key) = (certificate.expires_at(), key.clone());
            let command = Command::ChangeAccess {
                change: AccessChange::AdoptCertificate { name: name.clone(), key, expires_at },
            };
            // The next request tries again.
            let _ = tokio::time::timeout(QUORUM_TIMEOUT, super::record(&self.store, &command, Some(name))).await;
        }
    }

    pub(super) fn certificate(&self) -> Option<&PeerCertificate> {
        self.remote.as_ref()?.certificate.as_ref()
    }

    /// Whether the caller's certificate is past half of its lifetime, or its CA is retired.
    pub(crate) fn is_renewal_due(&self) -> bool {
        let Some(certificate) = self.certificate() else { return false };
        let state = self.store.state();
        let half = Timestamp(certificate.issued_at().0.midpoint(certificate.expires_at().0));
        let ca = &state.access.ca;
        (now() > half || certificate.ca != ca.rotations)
            && !ca.is_rotating
            && state.access.directory.credentials.contains_key(&certificate.key)
    }
}
