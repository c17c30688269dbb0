//! Pure. Which nodes have something new to fetch after a change of the state.

use std::collections::BTreeSet;

use imbl::ordmap::DiffItem;
use stack_model::NodeId;
use stack_model::node::PROTOCOL_0_3;
use stack_planner::state::State;

/// The long polls that may have a response now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Affected {
    All,
    Some {
        /// The nodes whose assignment or networks have changed.
        nodes: BTreeSet<NodeId>,
        /// Whether the routes, users, controllers or image copies have changed, which all nodes fetch.
        documents: bool,
    },
}

/// Compares two states, which need not be consecutive. The cost is proportional to the change and to the result.
#[must_use]
pub fn affected(before: &State, after: &State) -> Affected {
    let has_removed_node = before.nodes.diff(&after.nodes).any(|item| matches!(item, DiffItem::Remove(..)));
    // What a pending node waits for depends on much of the state.
    if has_removed_node || before.reconciliation.is_some() || after.reconciliation.is_some() {
        return Affected::All;
    }
    let mut nodes = BTreeSet::new();
    for item in before.generations.diff(&after.generations) {
        let (DiffItem::Add(node, _) | DiffItem::Remove(node, _) | DiffItem::Update { new: (node, _), .. }) = item;
        nodes.insert(*node);
    }
    // A host that joins or leaves a network has a new generation itself.
    for item in before.networks.diff(&after.networks) {
        if let DiffItem::Update { old: (_, old), new: (_, new) } = item
            && old.generation != new.generation
        {
            nodes.extend(new.hosts.keys());
        }
    }
    let versions = |state: &State| {
        (
            state.images.generation,
            state.ingress.generation,
            state.access.generation,
            state.controllers_support(PROTOCOL_0_3),
        )
    };
    let documents = versions(before) != versions(after) || !before.controllers.keys().eq(after.controllers.keys());
    Affected::Some { nodes, documents }
}
