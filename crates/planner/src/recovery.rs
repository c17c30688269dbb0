//! Pure. A state that goes on without the controllers that had it: after the loss of their majority, and from a backup.
//!
//! Hosts refuse documents that are older than those that they have. The revision therefore becomes higher than any that the former
//! controllers can reach, also if they come back and write.

use stack_model::node::REPORTS_VOLUMES;
use stack_model::{Milliseconds, NodeId, Timestamp};

use crate::networks;
use crate::reconciliation::Reconciliation;
use crate::state::{ControllerMember, RETURN, State};

/// After a recovery the hosts that are left have this time to report. The lost controllers never do.
const RECONNECT: Milliseconds = Milliseconds::from_seconds(15);

/// A revision is at least the time in milliseconds times this. It is more than the sustained rate of changes of any cluster.
const REVISIONS_PER_MILLISECOND: u64 = 16;

/// Lets a state go on with other controllers. Hosts stay members, and so do those of the former controllers, without a vote.
/// `survivor`: the host that goes on, with its new Raft id. `None`: the next host that is added.
pub fn go_on_without_controllers(state: &mut State, now: Timestamp, survivor: Option<(NodeId, u64)>) {
    // Former controllers of an earlier release must be able to join again.
    let (backup, reconciles) = (state.revision, survivor.is_none() || state.controllers_know(REPORTS_VOLUMES));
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
    if reconciles {
        let until = Some(state.time + if survivor.is_some() { RECONNECT } else { RETURN });
        let pending = state.nodes.keys().copied().collect();
        // A backup that was made during a reconciliation lacks what the hosts of that one knew.
        let backup = state
            .reconciliation
            .as_ref()
            .filter(|former| !former.pending.is_empty())
            .map_or(backup, |former| former.backup);
        state.reconciliation = Some(Reconciliation {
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

/// Whether a move or promotion has ended, and how, only the disks know.
fn cancel_moves(state: &mut State) {
    let moving = state.volumes.iter().filter(|(_, home)| home.moving.is_some() || home.promotion.is_some());
    for name in moving.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
        if let Some(home) = state.volumes.get_mut(&name) {
            (home.moving, home.promotion) = (None, None);
        }
    }
}
