//! Pure. Nodes on encrypted networks, and the state of their key rotations.
//!
//! A rotation has three steps: a host announces a new key alongside the old one, then announces that it sends with the
//! new key, then withdraws the old key. Each step waits until all peers acknowledge the previous one, so every host
//! always sends with a key that the receiver has.

use std::collections::BTreeSet;
use std::sync::Arc;

use stack_model::conversion::Conversion;
use stack_model::{Assignment, Node, NodeId, Readiness};

use crate::networks::{Network, networks_of};
use crate::state::State;

/// Why a node cannot join an encrypted network, or `None` if it can.
#[must_use]
pub fn unable(node: &Node) -> Option<String> {
    match &node.description.encryption {
        None => Some("it has not reported encryption support yet".to_owned()),
        Some(encryption) if encryption.keys.is_empty() => {
            Some(encryption.unable.clone().unwrap_or_else(|| "it has not announced a WireGuard key".to_owned()))
        }
        Some(_) => None,
    }
}

/// Whether traffic between hosts on this network is encrypted.
#[must_use]
pub fn is_encrypted(network: &Network) -> bool {
    matches!(network.spec.encrypted, Some(true))
}

/// Sets the default, and converts networks. They keep their addresses, so hosts only replace their VXLAN devices.
fn set<'a>(state: &mut State, encrypted: bool, names: impl IntoIterator<Item = &'a String>) {
    state.identity.iter_mut().for_each(|identity| identity.encrypts_networks = encrypted);
    for name in names {
        if let Some(network) = state.networks.get_mut(name) {
            Arc::make_mut(&mut network.spec).encrypted = Some(encrypted);
        }
        super::settle_hosts(state, name);
    }
}

pub(crate) fn begin(state: &mut State, encrypted: bool, networks: BTreeSet<String>, tentative: bool) {
    let previous_default = state.identity.as_ref().is_some_and(|identity| identity.encrypts_networks);
    set(state, encrypted, &networks);
    let conversion = Conversion { revision: state.revision, encrypted, previous_default, networks };
    state.conversion = tentative.then_some(conversion.after(state.conversion.take()));
}

pub(crate) fn end(state: &mut State, encrypted: bool, undo: Option<BTreeSet<String>>) {
    if let Some((ended, networks)) = state.conversion.take_if(|pending| pending.encrypted == encrypted).zip(undo) {
        set(state, !encrypted, &networks);
        set(state, ended.previous_default, []);
    }
}

/// After a restore, repeats a conversion that a host has seen and the backup lacks.
pub(crate) fn adopt(state: &mut State, assignment: &Assignment) {
    for (name, assigned) in assignment.networks.iter().filter(|(_, assigned)| assigned.encrypted) {
        if state.networks.get(name).is_some_and(|network| network.id == assigned.id && !is_encrypted(network)) {
            set(state, true, [name]);
        }
    }
}

/// The other nodes that share an encrypted network with a node.
fn others(state: &State, node: NodeId) -> impl Iterator<Item = &Node> {
    networks_of(state, node)
        .filter(|(_, network)| is_encrypted(network))
        .flat_map(|(_, network)| network.hosts.keys())
        .filter(move |other| **other != node)
        .filter_map(|other| state.nodes.get(other))
}

/// A node's latest announcement if all its peers on encrypted networks have applied it, otherwise 0. Peers that are
/// down are not waited for, because they catch up when they return.
#[must_use]
pub fn acknowledged_announcement(state: &State, node: NodeId) -> u64 {
    let Some(own) = state.nodes.get(&node) else { return 0 };
    let Some(encryption) = &own.description.encryption else { return 0 };
    let is_known = |other: &Node| other.readiness == Readiness::Down || other.networks_applied >= own.encryption_since;
    if others(state, node).all(is_known) { encryption.announcement } else { 0 }
}

/// Whether any peer is waiting for a node to apply the announcements up to `revision`.
pub(crate) fn is_awaited(state: &State, node: NodeId, applied: u64, revision: u64) -> bool {
    others(state, node).any(|other| other.encryption_since > applied && other.encryption_since <= revision)
}
