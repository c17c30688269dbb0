//! Pure. Copies that a disk has lost, or that a snapshot has rolled back. Replicas and global services start with what their host has,
//! so the loss is recorded until a user restores the copy or accepts it.

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use stack_model::inventory::{Inventory, MountCount, VolumeIdentity};
use stack_model::{NodeId, ServiceKey, Timestamp};

use super::copies::deployed_users;
use super::mounts::{is_alone, is_shipped, is_waiting, spec, tasks, versions};
use super::templates;
use crate::state::State;
use crate::volumes::inventory::{self, ReportedCopy};

/// The last report of a copy before its loss.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostCopy {
    identity: VolumeIdentity,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mounts: Option<MountCount>,
    noticed_at: Timestamp,
}

impl LostCopy {
    /// Whether the copy is back, or a restore or a move has replaced it.
    fn is_recovered(&self, now: &ReportedCopy) -> bool {
        now.identity.generation > self.identity.generation
            || (now.identity == self.identity && now.mounts == self.mounts)
    }

    /// Whether a report that directly follows this one shows no loss.
    fn is_continued(&self, now: &ReportedCopy) -> bool {
        let count = |mounts: Option<MountCount>| mounts.map(|mounts| mounts.count);
        self.is_recovered(now) || (now.identity == self.identity && count(now.mounts) > count(self.mounts))
    }
}

/// A deployed service that uses the copy on a node, or returns to it.
fn user<'a>(state: &'a State, name: &'a str, node: NodeId) -> Option<&'a ServiceKey> {
    let is_current = state.volumes.get(name).is_some_and(|volume| volume.is_on(node));
    let mut users = deployed_users(state, name).into_iter();
    let Some((key, ..)) = users.find(|(_, service, _)| is_current || service.spec.mode.slots().is_none()) else {
        return templates::user_on(state, name, node);
    };
    spec(state, name).is_none_or(|volume| volume.is_local() && !volume.start_empty).then_some(key)
}

/// Whether a copy had data that tasks would start without. The only writer of a volume waits for it instead, unless the copy still
/// satisfies its claim.
fn is_unguarded(state: &State, name: &str, node: NodeId, copy: &ReportedCopy) -> bool {
    let mut recorded = state.volumes.get(name).into_iter().flat_map(super::Volume::copies);
    let is_replaced = copy.outdated || recorded.any(|other| other.node == node && !other.is_mountable());
    let is_per_replica = spec(state, name).is_none_or(|volume| volume.per_replica);
    let starts_anyway = deployed_users(state, name).into_iter().any(|(_, service, _)| {
        let is_written = copy.identity.generation > 0 || !versions(state, service).any(|spec| is_shipped(spec, name));
        is_written && (service.spec.mode.slots().is_none() || !(is_alone(service) || is_per_replica))
    });
    let is_claimed = copy.identity.generation > 0 || copy.anonymous.is_some();
    let satisfies_claim =
        is_claimed && inventory::reported(state, name, node).is_some_and(|now| now.identity == copy.identity);
    !copy.empty && !is_replaced && (starts_anyway || satisfies_claim || templates::user_on(state, name, node).is_some())
}

/// Compares the inventory that was just stored with the node's previous one.
pub(crate) fn record(state: &mut State, node: NodeId, before: &OrdMap<String, ReportedCopy>, inventory: &Inventory) {
    let now = |name: &str| inventory::reported(state, name, node);
    let known = state.lost_copies.get(&node).cloned().unwrap_or_default().into_iter();
    let known = known.filter(|(name, lost)| !now(name).is_some_and(|now| lost.is_recovered(now)));
    let new = before.iter().filter_map(|(name, old)| {
        let lost = LostCopy { identity: old.identity.clone(), mounts: old.mounts, noticed_at: state.time };
        let is_lost = !now(name).is_some_and(|now| lost.is_continued(now)) && is_unguarded(state, name, node, old);
        is_lost.then(|| (name.clone(), lost))
    });
    let all =
        new.chain(known).filter(|(name, _)| !inventory.removed.contains(name) && user(state, name, node).is_some());
    let all = all.collect();
    store(state, node, all);
}

/// Whether the loss of a node's copy is recorded.
pub(crate) fn has(state: &State, name: &str, node: NodeId) -> bool {
    state.lost_copies.get(&node).is_some_and(|lost| lost.contains_key(name))
}

fn store(state: &mut State, node: NodeId, lost: OrdMap<String, LostCopy>) {
    if lost.is_empty() {
        state.lost_copies.remove(&node);
    } else {
        state.lost_copies.insert(node, lost);
    }
}

/// Makes what a node has now its current copy. Returns false if no loss is recorded.
pub(crate) fn accept(state: &mut State, name: &str, node: NodeId) -> bool {
    let Some((_, others)) = state.lost_copies.get(&node).and_then(|lost| lost.extract(name)) else { return false };
    store(state, node, others);
    let present = inventory::reported(state, name, node).map(|copy| copy.identity.clone());
    if let Some(volume) = state.volumes.get_mut(name) {
        volume.identify(node, present.unwrap_or_default());
    }
    true
}

/// A loss that affects a deployed service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Loss<'a> {
    pub name: &'a str,
    pub node: NodeId,
    pub service: &'a ServiceKey,
    /// The node has an older state of the same copy.
    pub is_rollback: bool,
    pub noticed_at: Timestamp,
}

/// The recorded losses, except those that a task waits for: its status has the remedies.
pub fn all(state: &State) -> impl Iterator<Item = Loss<'_>> {
    let recorded = state.lost_copies.iter().flat_map(|(node, lost)| lost.iter().map(move |lost| (*node, lost)));
    recorded.filter_map(|(node, (name, lost))| {
        let is_awaited = inventory::is_missing(state, name, node)
            && tasks(state, name).any(|task| task.node == node && is_waiting(state, task));
        let service = user(state, name, node).filter(|_| !is_awaited)?;
        let is_rollback = inventory::reported(state, name, node).is_some_and(|now| now.identity.id == lost.identity.id);
        Some(Loss { name, node, service, is_rollback, noticed_at: lost.noticed_at })
    })
}
