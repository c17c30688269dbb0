//! Pure. What `stack volume forget` gives up.

use std::collections::BTreeSet;

use stack_model::NodeId;
use stack_planner::State;
use stack_planner::volumes::copies::{current_nodes, is_of_global, of};
use stack_planner::volumes::{CopyState, KeptReason, Volume, device, inventory, is_host_path};

/// The copies that `stack volume forget` means, if those are not all: the lost ones, as long as another host has current data. Of a host
/// path, the files that a service has left are forgotten first.
#[must_use]
pub fn to_forget(state: &State, name: &str) -> BTreeSet<NodeId> {
    let copies = of(state, name);
    if is_host_path(name) {
        let left = copies.iter().filter(|copy| copy.state == CopyState::Kept(KeptReason::Stranded));
        return left.map(|copy| copy.node).collect();
    }
    let is_lost = |node: &NodeId| inventory::is_lost(state, name, *node);
    let mut used = current_nodes(state, name);
    used.extend(inventory::copies(state, name).map(|(node, _)| node).filter(|node| is_of_global(state, name, *node)));
    if used.iter().all(is_lost) || device(state, name).is_some() {
        return BTreeSet::new();
    }
    let lasting = copies.iter().filter(|copy| matches!(copy.state, CopyState::Current(_) | CopyState::Kept(_)));
    let recorded = state.volumes.get(name).into_iter().flat_map(Volume::nodes);
    lasting.map(|copy| copy.node).chain(recorded).filter(is_lost).collect()
}
