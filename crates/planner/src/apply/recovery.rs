//! Pure. Resumes from a state without its previous controllers, after quorum loss or from a backup.
//!
//! Hosts reject documents older than those that they have. The revision therefore jumps past any that the previous
//! controllers can reach, even if they come back and write.

use stack_model::audit::{AuditEntry, AuditKind};
use stack_model::node::{PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::{Milliseconds, NodeId, Readiness, Timestamp};

use crate::networks;
use crate::state::{ControllerMember, RETURN, State};
use crate::volumes::reconciliation::Reconciliation;

/// How long the remaining hosts have to report after a recovery. The lost controllers never report.
const RECONNECT: Milliseconds = Milliseconds::from_seconds(15);

/// The new revision is at least the time in milliseconds times this factor, which exceeds any cluster's sustained rate
/// of changes.
const REVISIONS_PER_MILLISECOND: u64 = 16;

/// Prepares a state to continue with new controllers. All hosts remain members, including previous controllers, which
/// lose their vote. `survivor` is the continuing host with its new Raft id; `None` means the next host that is added.
pub fn recover_without_controllers(state: &mut State, now: Timestamp, survivor: Option<(NodeId, u64)>) {
    // Previous controllers on an older release must be able to rejoin.
    let closes_routes = survivor.is_none() || state.controllers_support(PROTOCOL_0_4);
    let (backup, reconciles) = (state.revision, survivor.is_none() || state.controllers_support(PROTOCOL_0_3));
    state.time = state.time.max(now);
    state.revision = (state.revision + 1).max(now.0.saturating_mul(REVISIONS_PER_MILLISECOND));
    state.controllers = survivor.into_iter().map(|(node, raft_id)| (node, ControllerMember { raft_id })).collect();
    let revision = state.revision;
    state.generations = state.nodes.keys().map(|node| (*node, revision)).collect();
    let names: Vec<String> = state.networks.keys().cloned().collect();
    for name in names {
        if let Some(network) = state.networks.get_mut(&name) {
            network.generation = revision;
        }
    }
    if !state.images.is_untouched() {
        state.images.generation = revision;
    }
    // Hosts may know later routes. A state with an audit log is too new for a controller without the ingress anyway.
    if !state.ingress.is_untouched() || (closes_routes && !state.audit.is_empty()) {
        state.ingress.restore(revision, closes_routes);
    }
    if !state.access.is_untouched() {
        state.access.generation = revision;
    }
    if !state.audit.is_empty() {
        // A collector continues after the last id that it has, which may be one of the lost entries.
        state.audit.last_id = state.audit.last_id.max(now.0);
        let action = if survivor.is_some() { "cluster recover" } else { "cluster restore" };
        state.audit.append(AuditEntry::new(
            AuditKind::Change,
            state.time,
            "local",
            action,
            &format!("from revision {backup}"),
        ));
    }
    if closes_routes {
        networks::quarantine::begin_for_all(state);
    }
    if survivor.is_none() {
        state.unverified.stacks = state.stacks.keys().cloned().collect();
    }
    crate::alerts::skip_ids(state, now);
    // The hosts may have been upgraded further, or not at all.
    (state.upgrade, state.conversion) = (None, None);
    if reconciles {
        let until = Some(state.time + if survivor.is_some() { RECONNECT } else { RETURN });
        let pending = state.nodes.keys().copied().collect();
        // A backup taken during an earlier reconciliation lacks the state that its pending hosts had not reported yet.
        let backup = state
            .reconciliation
            .as_ref()
            .filter(|previous| !previous.pending.is_empty())
            .map_or(backup, |previous| previous.backup);
        let absent = state.nodes.values().filter(|node| closes_routes && node.readiness == Readiness::Down);
        state.reconciliation = Some(Reconciliation {
            absent: absent.map(|node| node.id).collect(),
            closed_ports: Default::default(),
            backup,
            resumed: revision,
            pending,
            decided_stacks: Default::default(),
            decided_services: Default::default(),
            until,
        });
        networks::adoption::skip_ahead(state);
        cancel_moves(state);
        crate::images::forget_holders(state);
    }
}

/// Cancels moves, promotions and pairings, because only the disks show whether and how they finished.
fn cancel_moves(state: &mut State) {
    let moving = state.volumes.iter().filter(|(_, home)| home.moving().is_some() || home.promotion().is_some());
    let paired = state.volumes.iter().filter(|(_, home)| home.replication.is_some());
    for name in moving.chain(paired).map(|(name, _)| name.clone()).collect::<Vec<_>>() {
        if let Some(home) = state.volumes.get_mut(&name) {
            home.set_moving(None);
            home.set_promotion(None);
            home.end_pairing();
        }
    }
}
