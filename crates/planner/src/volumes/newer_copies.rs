//! Pure. After a restore, points records at the copies that moves, promotions and restores have made since the backup.

use stack_model::inventory::{Inventory, VolumeIdentity};
use stack_model::node::PROTOCOL_0_4;
use stack_model::{Assignment, NodeId, Slot, TaskId};

use super::inventory::{is_reporting, reported, settle, store};
use super::record::SUPERSEDED;
use super::{copies, mounts};
use crate::schedule::matches_constraints;
use crate::state::State;

/// Handles the first inventory of a node. Returns the tasks whose copies it replaces.
pub(crate) fn reconcile(state: &mut State, host: &Assignment, inventory: &Inventory) -> Vec<TaskId> {
    let (node, mut lost) = (host.node, Vec::new());
    store(state, node, inventory);
    for (name, copy) in &state.inventories.get(&node).cloned().unwrap_or_default() {
        let Some(from) = replaced(state, host, name, &copy.identity).filter(|_| !copy.outdated) else { continue };
        let is_only = state.volumes.get(name).is_some_and(|volume| volume.nodes().len() == 1);
        let tasks = mounts::tasks(state, name).filter(|task| task.node == from || (is_only && task.node != node));
        lost.extend(tasks.map(|task| task.id));
        // Tasks may have written to it since the restore, which no promotion has discarded. It is stranded instead.
        let may_have_diverged =
            state.controllers_support(PROTOCOL_0_4) && !state.is_pending(from) && reported(state, name, from).is_some();
        let is_superseded = is_only && is_reporting(state, from) && !may_have_diverged;
        if is_only {
            settle(state, name, node);
        } else if let Some(volume) = state.volumes.get_mut(name) {
            volume.relocate(from, node, copy.identity.generation);
            volume.identify(node, copy.identity.clone());
        }
        if let Some(volume) = state.volumes.get_mut(name).filter(|_| is_superseded) {
            volume.mark(from, copy.identity.generation.saturating_sub(1), SUPERSEDED);
        }
    }
    lost
}

/// The node of the recorded copy whose place a reported one has taken. Replicas and services that run apart have their own copies.
fn replaced(state: &State, host: &Assignment, name: &str, copy: &VolumeIdentity) -> Option<NodeId> {
    let (volume, here) = (state.volumes.get(name)?, state.nodes.get(&host.node)?);
    let users = || host.tasks.values().filter(|task| mounts::has(&task.spec, name, task.slot));
    let moved = volume.nodes().into_iter().find(|node| *node != host.node && volume.expected(*node).id == copy.id);
    let first = || users().filter(|task| task.slot == Slot::Replica(1));
    let known = moved.or_else(|| first().find_map(|task| volume.node_of_service(&task.service)));
    let owners = volume.services().filter(|key| !state.is_placeholder(key)).filter_map(|key| state.services.get(key));
    let fits = owners.map(|service| matches_constraints(here, &service.spec)).max();
    let from = match (state.controllers_support(PROTOCOL_0_4), volume.nodes().len()) {
        (true, _) if known.is_none() && fits == Some(false) && first().next().is_some() => return None,
        (_, 1) => volume.last(),
        (true, _) if copy.generation > state.reconciliation.as_ref()?.backup => known.or_else(|| {
            let (used, is_further_replica) = (copies::current_nodes(state, name), users().count() > first().count());
            used.first().copied().filter(|_| used.len() == 1 && !is_further_replica)
        })?,
        _ => return None,
    };
    // The record of a service that is not in the backup has no identity, so its copy shows what to beat.
    let there = reported(state, name, from).filter(|old| !old.outdated).map_or(0, |old| old.identity.generation);
    (from != host.node && copy.generation > volume.expected(from).generation.max(there)).then_some(from)
}
