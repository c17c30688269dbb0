//! Pure. What would be lost by removing a node.

use stack_model::NodeId;

use crate::state::State;
use crate::{images, reconciliation, volumes};

/// The data that exists only on one node. A node can be removed without `--force` only if there is no such data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Loss {
    /// Volumes and host paths, also those that no service uses any more.
    pub volumes: Vec<String>,
    /// Images that are tagged or used by a service.
    pub images: Vec<String>,
    /// The cluster was restored, and the node has not yet reported its volumes and images.
    pub is_unknown: bool,
}

/// See [`Loss`].
#[must_use]
pub fn loss(state: &State, node: NodeId) -> Loss {
    Loss {
        volumes: volumes::copies::only_on(state, node).map(str::to_owned).collect(),
        images: images::needed_only_on(state, Some(node)).into_iter().collect(),
        is_unknown: state.is_pending(node) && reconciliation::awaited_hosts(state).is_some(),
    }
}
