//! Pure. The rotation of the cluster's CA, in two log entries.
//!
//! The first makes a new CA the issuer. It is cross-signed by the previous one, so a peer that knows only the previous CA accepts
//! its certificates, and hosts can switch in any order. The second retires the previous CA once all hosts that are up have
//! switched. A certificate of a retired CA is accepted only for a key on record, which a thief of the CA's key cannot forge.

use serde::{Deserialize, Serialize};
use stack_model::{Digest, Node, NodeRole, Readiness};

use super::not_possible;
use crate::{Rejected, Secret, State};

/// rustls follows at most six intermediate certificates.
pub const MAX_EARLIER_CAS: usize = 4;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CaHistory {
    /// The number of rotations that have begun.
    pub rotations: u64,
    /// The first of `earlier` is still trusted.
    pub is_rotating: bool,
    /// Newest first.
    pub earlier: Vec<EarlierCa>,
    /// The key of the ids of secrets and configs, as hex. Until the first rotation it derives from the CA's key.
    pub content_key: Option<Secret>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlierCa {
    /// PEM.
    pub certificate: String,
    /// The certificate that it issued for the key of its successor, PEM.
    pub cross_certificate: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewCa {
    /// One more than [`CaHistory::rotations`], so that the cross-signature is by the current CA.
    pub number: u64,
    pub certificate: String,
    pub key: Secret,
    pub cross_certificate: String,
    pub content_key: Secret,
    /// Join tokens pin the CA.
    pub worker_token: Secret,
    pub controller_token: Secret,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCertificate {
    /// The digest of its public key.
    pub key: Digest,
    /// The number of the rotation that created its CA.
    pub ca: u64,
}

pub(super) fn begin(state: &mut State, new: NewCa) -> Result<(), Rejected> {
    let history = &mut state.access.ca;
    if history.is_rotating || new.number != history.rotations + 1 {
        return Err(not_possible("rotate the CA".to_owned(), "another rotation is in progress"));
    }
    let identity = state.identity.as_mut().ok_or(Rejected::NotInitialized)?;
    let certificate = std::mem::replace(&mut identity.ca_certificate, new.certificate);
    identity.ca_key = new.key;
    history.earlier.insert(0, EarlierCa { certificate, cross_certificate: new.cross_certificate });
    history.earlier.truncate(MAX_EARLIER_CAS);
    history.content_key.get_or_insert(new.content_key);
    (history.rotations, history.is_rotating) = (new.number, true);
    super::set_join_token(state, NodeRole::Worker, new.worker_token);
    super::set_join_token(state, NodeRole::Controller, new.controller_token);
    Ok(())
}

pub(super) const fn finish(state: &mut State, number: u64) {
    if state.access.ca.rotations == number {
        state.access.ca.is_rotating = false;
    }
}

/// The nodes that have not called the leader with a certificate of the current CA.
pub fn outdated_nodes(state: &State) -> impl Iterator<Item = &Node> {
    let ca_of = |node: &Node| state.access.node_certificates.get(&node.id).map_or(0, |certificate| certificate.ca);
    state.nodes.values().filter(move |node| ca_of(node) != state.access.ca.rotations)
}

/// Whether the previous CA can be retired. Hosts that are down return later by their key on record.
#[must_use]
pub fn can_finish(state: &State) -> bool {
    state.access.ca.is_rotating
        && outdated_nodes(state).all(|node| node.readiness == Readiness::Down)
        && outdated_nodes(state).count() < state.nodes.len()
}

/// The current CA, and during a rotation the previous one, as PEM.
#[must_use]
pub fn trusted(state: &State) -> String {
    let history = &state.access.ca;
    let previous = history.earlier.iter().take(usize::from(history.is_rotating)).map(|ca| ca.certificate.as_str());
    state.identity.iter().map(|identity| identity.ca_certificate.as_str()).chain(previous).collect()
}

#[must_use]
pub fn retired(state: &State) -> String {
    let history = &state.access.ca;
    history.earlier.iter().skip(usize::from(history.is_rotating)).map(|ca| ca.certificate.as_str()).collect()
}

/// What follows a node's certificate in its chain: the path to each earlier CA, and those CAs for clients that pin a digest.
#[must_use]
pub fn chain(state: &State) -> String {
    let earlier = &state.access.ca.earlier;
    let cross_certificates = earlier.iter().map(|ca| ca.cross_certificate.as_str());
    cross_certificates.chain(earlier.iter().map(|ca| ca.certificate.as_str())).collect()
}
