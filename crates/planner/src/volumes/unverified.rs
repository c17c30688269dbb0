//! Pure. A restored state may have outdated stack files. Until the current ones are deployed, they are no reason to delete anything.

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};
use stack_model::inventory::AnonymousVolume;
use stack_model::node::PROTOCOL_0_4;
use stack_model::{NodeId, StackName};

use super::copies::{deployed_users, is_set_aside};
use super::inventory::{self, ReportedCopy};
use super::{anonymous, templates};
use crate::state::State;

/// What no deploy has confirmed since a restore.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unverified {
    /// Their `keep` may have been raised, so old backups stay.
    pub stacks: OrdSet<StackName>,
    /// The copies that tasks have mounted since the backup, and that no restored service does.
    copies: OrdSet<(NodeId, String)>,
}

impl Unverified {
    pub(crate) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.copies.iter().map(|(node, _)| *node)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.stacks.is_empty() && self.copies.is_empty()
    }
}

fn is_orphan(state: &State, node: NodeId, name: &str) -> bool {
    // Such a one is reported and kept as stranded.
    let is_overtaken = |found: &AnonymousVolume| {
        state.services.contains_key(&found.mount.service) && anonymous::attachment(state, name).is_none()
    };
    inventory::reported(state, name, node)
        .is_some_and(|copy| !copy.empty && !copy.anonymous.as_ref().is_some_and(is_overtaken))
        && deployed_users(state, name).is_empty()
        && templates::user_on(state, name, node).is_none()
}

/// Compares the first inventory of a node with the one in the backup.
pub(crate) fn record(state: &mut State, node: NodeId, before: &OrdMap<String, ReportedCopy>) {
    let Some(found) = state.reconciliation.as_ref().filter(|_| state.controllers_support(PROTOCOL_0_4)) else { return };
    let is_new = |(name, copy): &(&String, &ReportedCopy)| {
        let was_mounted = copy.identity.generation > found.backup
            || copy
                .anonymous
                .as_ref()
                .is_some_and(|one| one.revision > Some(found.backup) || !before.contains_key(*name))
            || copy.mounts != before.get(*name).and_then(|old| old.mounts);
        was_mounted && !is_set_aside(name) && is_orphan(state, node, name)
    };
    let reported = state.inventories.get(&node).into_iter().flatten();
    let new: Vec<_> = reported.filter(is_new).map(|(name, _)| (node, name.clone())).collect();
    state.unverified.copies.extend(new);
}

/// After the deploy of a whole stack file, also of an unchanged one.
pub(crate) fn confirm(state: &mut State, stack: &StackName) {
    state.unverified.stacks.remove(stack);
    state.unverified.copies = orphans(state).map(|(node, name)| (node, name.to_owned())).collect();
}

/// The copies that a lost stack file may need.
pub fn orphans(state: &State) -> impl Iterator<Item = (NodeId, &str)> {
    state
        .unverified
        .copies
        .iter()
        .map(|(node, name)| (*node, name.as_str()))
        .filter(|(node, name)| is_orphan(state, *node, name))
}
