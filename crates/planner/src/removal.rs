//! Pure. What the removal of a node would give up.

use stack_model::NodeId;

use crate::state::State;
use crate::{images, inventory, reconciliation, volumes};

/// What exists on one node alone. Without `--force` it must be nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Loss {
    /// Volumes of deployed services.
    pub volumes: Vec<String>,
    /// Images with a tag or a service.
    pub images: Vec<String>,
    /// The cluster was restored, and still waits to hear what the node has.
    pub is_unknown: bool,
}

/// See [`Loss`].
#[must_use]
pub fn loss(state: &State, node: NodeId) -> Loss {
    Loss {
        volumes: volumes::only_on(&inventory::with_unrecorded(state), node).map(str::to_owned).collect(),
        images: images::needed_only_on(state, Some(node)).into_iter().collect(),
        is_unknown: state.is_pending(node) && reconciliation::awaited_hosts(state).is_some(),
    }
}
