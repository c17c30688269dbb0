//! Pure. What would be lost by removing a node.

use stack_model::NodeId;
use stack_planner::images;
use stack_planner::state::State;
use stack_planner::volumes::{self, reconciliation};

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
    let global = volumes::copies::of_host(state, node).filter(|(_, is_needed)| *is_needed);
    Loss {
        volumes: volumes::copies::only_on(state, node).map(str::to_owned).collect(),
        standbys: volumes::copies::last_standbys_on(state, node).map(str::to_owned).collect(),
        global_volumes: global.map(|(name, _)| name.to_owned()).collect(),
        unconfirmed: volumes::copies::unconfirmed_on(state, node).into_iter().collect(),
        images: images::needed_only_on(state, Some(node)).into_iter().collect(),
        is_unknown: state.is_pending(node) && reconciliation::awaited_hosts(state).is_some(),
    }
}

/// The volumes and host paths on a node that do not guard it, because they belong to the host and not to a service.
#[must_use]
pub fn left_on(state: &State, node: NodeId) -> Vec<String> {
    let volumes = volumes::copies::of_host(state, node).filter(|(_, is_needed)| !is_needed).map(|(name, _)| name);
    let paths = volumes::copies::host_paths_on(state, node);
    let paths = paths.filter(|path| !volumes::copies::irreplaceable(state, path).contains(&node));
    volumes.chain(paths).map(str::to_owned).collect()
}
