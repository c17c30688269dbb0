//! Pure. The best node for each further task of one service, without a visit to every node.
//!
//! Nodes are examined in the order of their number of tasks, and only until no other one can rank better. Each is examined once, and
//! again when its load changes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use stack_model::{Digest, NodeId};

use super::load::ClusterLoad;
use super::{TaskRequest, attribute, rejection};
use crate::state::State;

/// The rank of a node within its spread group. Lower is better.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    pub(super) of_service: u32,
    pub(super) lacks_image: bool,
    pub(super) tasks: u32,
    pub(super) node: NodeId,
}

/// A node's value of each spread preference.
type Group = Vec<Option<String>>;

/// What a ranking reads. It must be the same in all calls, except for the loads of nodes that are then examined again.
#[derive(Clone, Copy)]
pub(super) struct Inputs<'a> {
    pub(super) state: &'a State,
    pub(super) load: &'a ClusterLoad,
    pub(super) request: TaskRequest<'a>,
    /// Nodes with this image are preferred.
    pub(super) image: Option<&'a Digest>,
}

impl Inputs<'_> {
    fn nodes_with_image(&self) -> Option<&BTreeMap<NodeId, u32>> {
        self.load.images.get(self.image?)
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Ranking {
    examined: BTreeMap<NodeId, Rank>,
    /// The examined nodes that can take a task.
    eligible: BTreeMap<Group, BTreeSet<Rank>>,
    /// For each spread preference, the number of the service's tasks by value.
    spread: Vec<BTreeMap<Option<String>, u32>>,
    /// The last visited key of [`ClusterLoad::by_tasks`].
    cursor: Option<(u32, NodeId)>,
    unexamined_with_image: usize,
}

impl Ranking {
    pub(super) fn new(inputs: Inputs<'_>) -> Self {
        let preferences = inputs.request.service.placement.spread.len();
        let with_image = inputs.nodes_with_image().map_or(0, BTreeMap::len);
        let mut ranking =
            Self { spread: vec![BTreeMap::new(); preferences], unexamined_with_image: with_image, ..Self::default() };
        if preferences > 0 {
            // The size of a group depends on all of its nodes.
            inputs.load.by_tasks.iter().for_each(|(_, node)| ranking.examine(inputs, *node));
        } else if with_image.saturating_mul(with_image) <= inputs.load.by_tasks.len() {
            // Visiting a few nodes is cheaper than searching for them.
            inputs.nodes_with_image().into_iter().flatten().for_each(|(node, _)| ranking.examine(inputs, *node));
        }
        ranking
    }

    /// Ranks a node, for the first time or after its load has changed.
    pub(super) fn examine(&mut self, inputs: Inputs<'_>, id: NodeId) {
        let Some(load) = inputs.load.of(id) else { return };
        let lacks_image = inputs.nodes_with_image().is_none_or(|nodes| !nodes.contains_key(&id));
        let of_service = load.of_service(inputs.request.key, None);
        let rank = Rank { of_service, lacks_image, tasks: load.tasks(), node: id };
        let previous = self.examined.insert(id, rank);
        self.unexamined_with_image -= usize::from(previous.is_none() && !lacks_image);
        let Some(node) = inputs.state.nodes.get(&id) else { return };
        let group: Group = inputs.request.service.placement.spread.iter().map(|name| attribute(node, name)).collect();
        for (counts, value) in self.spread.iter_mut().zip(&group) {
            let count = counts.entry(value.clone()).or_default();
            *count = *count + of_service - previous.map_or(0, |previous| previous.of_service);
        }
        let eligible = self.eligible.entry(group).or_default();
        if let Some(previous) = previous {
            eligible.remove(&previous);
        }
        if rejection(inputs.state, node, load, inputs.request).is_none() {
            eligible.insert(rank);
        }
    }

    /// The best node, after the sizes of its spread groups. `None` if no node can take a task.
    pub(super) fn best(&mut self, inputs: Inputs<'_>) -> Option<(Vec<u32>, Rank)> {
        loop {
            let firsts = self.eligible.iter().filter_map(|(group, ranks)| Some((self.sizes(group), *ranks.first()?)));
            let best = firsts.min();
            let Some((tasks, node)) = self.next_unexamined(inputs.load) else { return best };
            let best_possible = Rank { of_service: 0, lacks_image: self.unexamined_with_image == 0, tasks, node };
            if best.as_ref().is_some_and(|(_, rank)| *rank < best_possible) {
                return best;
            }
            self.examine(inputs, node);
        }
    }

    /// The same for an examined node. `None` if it cannot take a task.
    pub(super) fn of(&self, node: NodeId) -> Option<(Vec<u32>, Rank)> {
        let rank = self.examined.get(&node)?;
        let (group, _) = self.eligible.iter().find(|(_, ranks)| ranks.contains(rank))?;
        Some((self.sizes(group), *rank))
    }

    fn sizes(&self, group: &Group) -> Vec<u32> {
        self.spread.iter().zip(group).map(|(counts, value)| counts.get(value).copied().unwrap_or(0)).collect()
    }

    fn next_unexamined(&mut self, load: &ClusterLoad) -> Option<(u32, NodeId)> {
        let start = self.cursor.map_or(Bound::Unbounded, Bound::Excluded);
        for key in load.by_tasks.range((start, Bound::Unbounded)) {
            if !self.examined.contains_key(&key.1) {
                return Some(*key);
            }
            self.cursor = Some(*key);
        }
        None
    }
}
