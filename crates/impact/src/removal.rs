//! Pure. What would be lost by removing a node.

use stack_model::NodeId;
use stack_planner::images;
use stack_planner::state::State;
use stack_planner::volumes::{self, Volume, VolumeKind, inventory, reconciliation, standby};

use crate::host_volumes;

/// The data that exists only on one node. A node can be removed without `--force` only if there is no such data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Loss {
    /// Volumes and host paths, also those that no service uses any more.
    pub volumes: Vec<String>,
    /// Volumes whose own host is lost, and whose standby copy is on the node.
    pub standbys: Vec<String>,
    /// Volumes of global services, which no move carries.
    pub global_volumes: Vec<String>,
    /// Relative mounts that a task may have written to after the node's last report.
    pub unconfirmed: Vec<String>,
    /// Images that are tagged or used by a service.
    pub images: Vec<String>,
    /// The cluster was restored, and the node has not yet reported its volumes and images.
    pub is_unknown: bool,
}

/// See [`Loss`].
#[must_use]
pub fn loss(state: &State, node: NodeId) -> Loss {
    let global = host_volumes::of_host(state, node).filter(|(_, is_needed)| *is_needed);
    Loss {
        volumes: host_volumes::only_on(state, node).map(str::to_owned).collect(),
        standbys: last_standbys_on(state, node).map(str::to_owned).collect(),
        global_volumes: global.map(|(name, _)| name.to_owned()).collect(),
        unconfirmed: volumes::copies::unconfirmed_on(state, node).into_iter().collect(),
        images: images::needed_only_on(state, Some(node)).into_iter().collect(),
        is_unknown: state.is_pending(node) && reconciliation::awaited_hosts(state).is_some(),
    }
}

/// The volumes and host paths on a node that do not guard it, because they belong to the host and not to a service.
#[must_use]
pub fn left_on(state: &State, node: NodeId) -> Vec<String> {
    let volumes = host_volumes::of_host(state, node).filter(|(_, is_needed)| !is_needed).map(|(name, _)| name);
    let paths = host_paths_on(state, node);
    let paths = paths.filter(|path| !volumes::copies::irreplaceable(state, path).contains(&node));
    volumes.chain(paths).map(str::to_owned).collect()
}

/// The volumes whose own host is down or has lost them, and whose newest standby copy is on a node.
fn last_standbys_on(state: &State, node: NodeId) -> impl Iterator<Item = &str> {
    let is_last = move |name: &&str| {
        let has_it = |home: &NodeId| !inventory::is_lost(state, name, *home);
        standby::newest(state, name).is_some_and(|found| found.node == node)
            && !volumes::copies::current_nodes(state, name).iter().any(has_it)
    };
    let copies = state.standbys.get(&node).into_iter().flat_map(|copies| copies.values());
    copies.flat_map(|copy| copy.volumes.keys()).map(String::as_str).filter(is_last)
}

/// The directories on a node's own disk that tasks have written to.
fn host_paths_on(state: &State, node: NodeId) -> impl Iterator<Item = &str> {
    let is_there = move |volume: &Volume| {
        volume.kind == (VolumeKind::HostPath { is_local: true }) && volume.copies().any(|copy| copy.node == node)
    };
    state.volumes.iter().filter(move |(_, volume)| is_there(volume)).map(|(path, _)| path.as_str())
}
