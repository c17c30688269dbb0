//! Pure. Standby copies and their promotion. The only record of a copy in the state is its host's report.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use stack_model::failover::PairingStage;
use stack_model::inventory::{StandbyCopy, VolumeIdentity};
use stack_model::node::PROTOCOL_0_4;
use stack_model::{NodeId, Timestamp};

use crate::names::node_name;
use crate::rejected::Rejected;
use crate::state::State;
use crate::volumes::copies::{deployed_users, in_use};
use crate::volumes::{self, SUPERSEDED, Volume, inventory, moves, pairing, reconciliation};

/// A promotion that the copy's host has not executed yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    /// The name of the copy.
    pub copy: String,
    /// The revision of the command, which becomes the volumes' generation.
    pub generation: u64,
}

/// A complete copy of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Found<'a> {
    pub node: NodeId,
    pub name: &'a str,
    /// The copy contains every write before this time.
    pub taken_at: Timestamp,
    /// It also contains every later write that was acknowledged.
    pub is_in_sync: bool,
    pub copy: &'a StandbyCopy,
}

/// The nodes with the current data. The record also has the copies of replicas that were scaled away.
#[must_use]
pub fn homes(state: &State, name: &str) -> BTreeSet<NodeId> {
    let mut nodes = state.volumes.get(name).map(Volume::nodes).unwrap_or_default();
    if nodes.len() > 1 && state.controllers_support(PROTOCOL_0_4) {
        let used = in_use(state, name, &deployed_users(state, name));
        nodes.retain(|node| used.is_empty() || used.contains(node));
    }
    nodes.retain(|node| state.nodes.contains_key(node));
    nodes
}

#[must_use]
pub fn only_node(state: &State, name: &str) -> Option<NodeId> {
    let nodes = homes(state, name);
    nodes.first().copied().filter(|_| nodes.len() == 1)
}

/// The node whose data a standby copy stands for.
#[must_use]
pub fn source(state: &State, name: &str) -> Option<NodeId> {
    let only = only_node(state, name).filter(|_| state.controllers_support(PROTOCOL_0_4));
    only.or_else(|| state.volumes.get(name).map(Volume::last))
}

/// Whether a copy belongs to the recorded volume. A volume with the same name but a different id holds different data.
#[must_use]
pub fn is_of_record(state: &State, name: &str, copied: &VolumeIdentity) -> bool {
    source(state, name).is_some_and(|node| {
        let expected = inventory::expected(state, name, node);
        expected.id.is_none() || expected.id == copied.id
    })
}

/// The complete copies of a volume.
pub fn copies<'a>(state: &'a State, volume: &'a str) -> impl Iterator<Item = Found<'a>> {
    let all = state.standbys.iter().flat_map(|(node, copies)| copies.iter().map(move |copy| (*node, copy)));
    all.filter_map(move |(node, (name, copy))| {
        copy.volumes.get(volume).filter(|copied| is_of_record(state, volume, copied))?;
        let found = Found { node, name, taken_at: copy.taken_at?, is_in_sync: false, copy };
        let Some(replica) = copy.replicas.get(volume) else { return Some(found) };
        let is_in_sync = pairing::of(state, volume)
            .is_some_and(|pairing| pairing.epoch == replica.epoch && pairing.stage != PairingStage::Offered);
        let until = state.volumes.get(volume)?.replication.as_ref().and_then(|replication| replication.mirrored_until);
        let until = until.filter(|(epoch, _)| *epoch == replica.epoch).map_or(replica.since, |(_, until)| until);
        Some(Found { taken_at: if is_in_sync { state.time } else { until }, is_in_sync, ..found })
    })
}

/// The newest complete copy, preferring hosts that are up.
#[must_use]
pub fn newest<'a>(state: &'a State, volume: &'a str) -> Option<Found<'a>> {
    copies(state, volume).max_by_key(|found| (state.is_up(found.node), found.taken_at))
}

/// The copy that a promotion would use: the one on `node`, or the newest.
///
/// # Errors
/// Fails if the volume needs no promotion, or has no usable copy.
pub fn promotable<'a>(state: &'a State, name: &'a str, node: Option<NodeId>) -> Result<Found<'a>, Rejected> {
    let rejected = |reason: String| Err(Rejected::NoPromotion { volume: name.to_owned(), reason });
    if !state.volumes.contains_key(name) {
        return Err(Rejected::UnknownClusterVolume { volume: name.to_owned() });
    }
    if let Some(hosts) = reconciliation::awaited_hosts(state) {
        return rejected(format!("newer data may be on {hosts}"));
    }
    if let Some(up) = homes(state, name).into_iter().find(|up| !inventory::is_lost(state, name, *up)) {
        let (up, target) = (node_name(state, up), newest(state, name).map(|found| node_name(state, found.node)));
        let remedy = target
            .map(|target| format!(" `stack volume move {name} --to {target}` moves it without data loss."))
            .unwrap_or_default();
        return rejected(format!(
            "{up} is up and has the current data.{remedy} A lost host is marked down after a few seconds"
        ));
    }
    let candidates = copies(state, name).filter(|found| node.is_none_or(|node| found.node == node));
    let Some(found) = candidates.max_by_key(|found| (state.is_up(found.node), found.taken_at)) else {
        let place =
            node.map_or_else(|| "no host has a".to_owned(), |node| format!("{} has no", node_name(state, node)));
        return rejected(format!(
            "{place} complete standby copy of it. `stack backup restore {name}` restores a backup"
        ));
    };
    let host = node_name(state, found.node);
    if !state.is_up(found.node) {
        return rejected(format!("its standby copy is on {host}, which is down"));
    }
    let mut users = promoted(state, name, &found).into_iter().filter_map(|volume| {
        let user =
            volumes::tasks(state, volume).find(|task| state.is_up(task.node) && !volumes::is_waiting(state, task))?;
        Some(Rejected::volume_in_use(volume, user))
    });
    users.next().map_or(Ok(found), Err)
}

/// The volumes of a copy that are promoted together with the named volume.
#[must_use]
pub fn promoted<'a>(state: &State, name: &str, found: &Found<'a>) -> Vec<&'a str> {
    let node = |name: &str| source(state, name);
    let is_lost_too =
        |(other, id): &(&String, &VolumeIdentity)| node(other) == node(name) && is_of_record(state, other, id);
    found.copy.volumes.iter().filter(is_lost_too).map(|(name, _)| name.as_str()).collect()
}

/// Makes the copy on `node` authoritative.
pub(crate) fn promote(state: &mut State, name: &str, node: NodeId) -> Result<(), Rejected> {
    let found = promotable(state, name, Some(node))?;
    // The command may be repeated before the node has reported the result, and by then the standby copy no longer
    // exists.
    let expected = state.volumes.get(name).map(|home| home.expected(node));
    let repeated = expected.filter(|expected| expected.id.is_none() && expected.generation > 0);
    let (copy, generation) = (found.name.to_owned(), repeated.map_or(state.revision, |expected| expected.generation));
    let names: Vec<String> = promoted(state, name, &found).into_iter().map(str::to_owned).collect();
    for name in &names {
        // The report of an earlier failover would pass for that of this promotion.
        if let Some(replication) = state.volumes.get_mut(name).and_then(|volume| volume.replication.as_mut()) {
            replication.failover.take_if(|_| generation == state.revision);
        }
        if let Some(moving) = state.volumes.get(name).and_then(Volume::moving) {
            moves::abandon(state, name, moving.generation, "a standby copy was promoted");
        }
    }
    for name in &names {
        let lost = homes(state, name);
        let Some(home) = state.volumes.get_mut(name) else { continue };
        for previous in lost {
            home.mark(previous, generation.saturating_sub(1), SUPERSEDED);
        }
        home.settle(node);
        home.expect_new(generation);
        home.set_promotion(Some(Promotion { copy: copy.clone(), generation }));
        home.standby_problem = None;
    }
    Ok(())
}

/// The volumes promoted by the same command that their host has not confirmed yet.
#[must_use]
pub fn of_promotion(state: &State, generation: u64) -> BTreeSet<String> {
    let pending = state.volumes.iter().filter_map(|(name, home)| Some((name, home.promotion()?)));
    pending.filter(|(_, promotion)| promotion.generation == generation).map(|(name, _)| name.clone()).collect()
}

/// Those of [`of_promotion`] that one standby copy has. After a restore, one command can promote several.
#[must_use]
pub fn of_copy(state: &State, node: NodeId, promotion: &Promotion) -> BTreeSet<String> {
    let pending = state.volumes.iter().filter(|(_, home)| home.last() == node && home.promotion() == Some(promotion));
    pending.map(|(name, _)| name.clone()).collect()
}
