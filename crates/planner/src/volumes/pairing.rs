//! Pure. The record of a volume's [`Pairing`]. The leader decides its changes; each names the epoch that it was decided for.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stack_model::failover::{Failover, Pairing, PairingStage, Pairings, Terms};
use stack_model::node::PROTOCOL_0_4;
use stack_model::spec::VolumeSpec;
use stack_model::{NodeId, StackName, Timestamp};

use crate::names::node_name;
use crate::rejected::Rejected;
use crate::state::State;
use crate::volumes::{inventory, reconciliation, standby};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Replication {
    pub pairing: Option<Pairing>,
    /// The last epoch with a confirmed mirror, and its end. `None` while the mirror is confirmed again.
    pub mirrored_until: Option<(u64, Timestamp)>,
    /// The last automatic promotion.
    pub failover: Option<Failover>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum PairingChange {
    /// Begins a new epoch. This is also the record that the standby copy is out of date.
    Offer(Terms),
    End,
    Confirm,
    Revoke,
    Extend,
    EndExtension(u64),
}

#[must_use]
pub fn of<'a>(state: &'a State, name: &str) -> Option<&'a Pairing> {
    state.volumes.get(name)?.replication.as_ref()?.pairing.as_ref()
}

pub(super) fn change(state: &mut State, name: &str, epoch: Option<u64>, change: PairingChange) -> bool {
    let (revision, since, before) = (state.revision, state.time, of(state, name).cloned());
    let with = |stage, extension| before.clone().map(|pairing| Pairing { stage, extension, ..pairing });
    let is_fenced = before.as_ref().is_some_and(Pairing::is_fenced);
    let after = match (change, before.as_ref().map(|pairing| (pairing.stage, pairing.extension))) {
        _ if before.as_ref().map(|pairing| pairing.epoch) != epoch => return false,
        (PairingChange::Offer(terms), _) if standby::source(state, name) == Some(terms.holder) => {
            let inherits = terms.leased && !terms.mirrored;
            let earlier = before.as_ref().filter(|one| inherits && one.is_fenced() && one.terms.holder == terms.holder);
            let (extension, former) = earlier.map(|one| (one.extension, one.grantors().collect())).unwrap_or_default();
            Some(Pairing { epoch: revision, since, terms, stage: PairingStage::Offered, extension, former })
        }
        (PairingChange::End, Some(_)) => None,
        (PairingChange::Confirm, Some((PairingStage::Offered, extension))) => {
            with(PairingStage::Confirmed, extension).map(|pairing| Pairing { former: [].into(), ..pairing })
        }
        (PairingChange::Revoke, Some((stage, extension))) if stage != PairingStage::Revoked && is_fenced => {
            with(PairingStage::Revoked, extension)
        }
        (PairingChange::Extend, Some((stage, _))) if stage != PairingStage::Revoked => with(stage, Some(revision)),
        (PairingChange::EndExtension(ended), Some((stage, extension))) if extension == Some(ended) => with(stage, None),
        _ => return false,
    };
    let Some(volume) = state.volumes.get_mut(name) else { return false };
    let replication = volume.replication.get_or_insert_default();
    let mirrored = |pairing: &Option<Pairing>| {
        pairing.as_ref().filter(|one| one.terms.mirrored && one.stage != PairingStage::Offered).map(|one| one.epoch)
    };
    match (mirrored(&before), mirrored(&after)) {
        (_, Some(_)) => replication.mirrored_until = None,
        (Some(epoch), None) => replication.mirrored_until = Some((epoch, since)),
        (None, None) => {}
    }
    replication.pairing = after;
    true
}

/// Promotes the copy on `node`, if all its volumes still have the revoked leases whose expiry the leader has seen.
pub(super) fn fail_over(
    state: &mut State,
    name: &str,
    node: NodeId,
    epochs: &BTreeMap<String, u64>,
) -> Result<bool, Rejected> {
    let Ok(found) = standby::promotable(state, name, Some(node)) else { return Ok(false) };
    let failover = |name: &str| {
        let pairing = of(state, name).filter(|one| one.stage == PairingStage::Revoked && one.terms.standby == node)?;
        let copy = standby::copies(state, name).find(|copy| copy.node == node && copy.name == found.name)?;
        let (from, to) = (node_name(state, pairing.terms.holder), node_name(state, node));
        let failover = Failover { time: state.time, from, to, lost_since: (!copy.is_in_sync).then_some(copy.taken_at) };
        (epochs.get(name) == Some(&pairing.epoch)).then(|| (name.to_owned(), failover))
    };
    let all: Option<Vec<_>> = standby::promoted(state, name, &found).into_iter().map(failover).collect();
    let Some(all) = all else { return Ok(false) };
    standby::promote(state, name, node)?;
    for (name, failover) in all {
        if let Some(volume) = state.volumes.get_mut(&name) {
            volume.replication.get_or_insert_default().failover = Some(failover);
        }
    }
    Ok(true)
}

/// A stack that gives a volume `mode: sync`, also if its services are stopped.
fn synchronous_in<'a>(state: &'a State, name: &str) -> Option<&'a StackName> {
    let is_it = |volume: &VolumeSpec| {
        volume.standby.is_some_and(|standby| standby.sync_size.is_some()) && volume.slot_of(name).is_some()
    };
    let index = state.volume_index();
    let users = index.possible_users(name).filter_map(|key| state.services.get_key_value(key));
    let synchronous = users.filter(|(_, service)| !service.removing && service.task_spec.volumes.values().any(is_it));
    synchronous.map(|(key, _)| &key.stack).min()
}

/// A node's part in the pairings.
#[must_use]
pub fn assigned(state: &State, node: NodeId) -> Pairings {
    let (mut assigned, index) = (Pairings::default(), state.volume_index());
    if !index.has_replicated() || !state.supports(node, PROTOCOL_0_4) {
        return assigned;
    }
    assigned.are_unknown = reconciliation::awaited_hosts(state).is_some();
    let volumes = index.names_on(state, node).into_iter().filter_map(|name| state.volumes.get_key_value(name));
    for (name, volume) in volumes.filter(|(_, one)| one.replication.is_some()) {
        let pairing =
            of(state, name).filter(|one| one.terms.holder == node || one.grantors().any(|other| other == node));
        assigned.volumes.extend(pairing.map(|pairing| (name.clone(), pairing.clone())));
        if !volume.is_on(node) && inventory::reported(state, name, node).is_some() {
            assigned.superseded.insert(name.clone());
        }
        if volume.is_on(node) {
            assigned.synchronous.extend(synchronous_in(state, name).map(|stack| (name.clone(), stack.clone())));
        }
    }
    assigned
}

/// When a restored cluster stops waiting for hosts: promotes the copies whose volumes would start empty, or from before a failover that
/// the backup lacks. No user can do it earlier, because a promotion waits for the same hosts.
pub(crate) fn promote_after_restore(before: &State, state: &mut State) {
    if reconciliation::awaited_hosts(before).is_none() || reconciliation::awaited_hosts(state).is_some() {
        return;
    }
    for (name, _) in state.volumes.clone().iter().filter(|(_, volume)| volume.replication.is_some()) {
        if let Some(promoted) = with_newer_copy(before, state, name) {
            *state = promoted;
        }
    }
}

fn with_newer_copy(before: &State, state: &State, name: &str) -> Option<State> {
    let (found, source) = (standby::newest(state, name)?, standby::source(state, name)?);
    state.volumes.get(name).filter(|volume| volume.promotion().is_none())?;
    let (mut after, names) = (state.clone(), standby::promoted(state, name, &found));
    // A host that has replaced the source under its name and address has none of its volumes.
    let is_wiped = inventory::is_missing(state, name, source) && inventory::reported(state, name, source).is_none();
    if state.nodes.contains_key(&source) && !is_wiped {
        let copied = found.copy.volumes.get(name).filter(|copied| copied.generation <= state.revision)?;
        inventory::reported(state, name, source).filter(|own| own.identity.generation < copied.generation)?;
        after.volumes.get_mut(name)?.identify(source, copied.clone());
    }
    standby::promote(&mut after, name, found.node).ok()?;
    let (from, to) = (node_name(before, source), node_name(state, found.node));
    let failover = Failover { time: state.time, from, to, lost_since: Some(found.taken_at) };
    for name in names {
        after.volumes.get_mut(name)?.replication.get_or_insert_default().failover = Some(failover.clone());
    }
    Some(after)
}
