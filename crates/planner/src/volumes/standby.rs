//! Pure. Standby copies: their groups, placement and promotion. The only record of a copy in the state is its host's report.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stack_model::inventory::{StandbyCopy, VolumeIdentity};
use stack_model::node::{PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::spec::{StandbySpec, VolumeSpec};
use stack_model::{Availability, Digest, Milliseconds, Node, NodeId, Readiness, Slot, Timestamp};

use crate::names::node_name;
use crate::rejected::Rejected;
use crate::schedule;
use crate::state::{RETURN, Service, State};
use crate::volumes::copies::{deployed_users, in_use};
use crate::volumes::protection::{Declared, declared};
use crate::volumes::{self, SUPERSEDED, Volume, inventory, moves, reconciliation};

/// A copy is overdue when it is this much older than three intervals.
const GRACE: Milliseconds = Milliseconds::from_seconds(60);

/// A promotion that the copy's host has not executed yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    /// The name of the copy.
    pub copy: String,
    /// The revision of the command, which becomes the volumes' generation.
    pub generation: u64,
}

/// Volumes that are copied at the same point in time, because the same tasks use them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Group {
    /// The name of the first volume, which also names the copy.
    pub name: String,
    /// The volumes' full names.
    pub volumes: BTreeSet<String>,
    /// The node that has the volumes.
    pub source: NodeId,
    /// The strictest of the volumes' standby settings.
    pub spec: StandbySpec,
}

/// A complete copy of a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Found<'a> {
    pub node: NodeId,
    pub name: &'a str,
    /// The copy contains every write before this time.
    pub taken_at: Timestamp,
    pub copy: &'a StandbyCopy,
}

fn is_copied(volume: &VolumeSpec) -> bool {
    !volume.start_empty && !volume.driver_options.contains_key("device")
}

/// The volumes with `x-stack-standby` that have a record.
fn wanted(state: &State) -> BTreeMap<&str, StandbySpec> {
    let mut desired = BTreeMap::new();
    for (key, service) in state.services.iter() {
        let Some(stack) = state.stacks.get(&key.stack) else { continue };
        for Declared { mounted, settings } in declared(stack, service).filter(|volume| is_copied(volume.mounted)) {
            let Some(spec) = settings.standby else { continue };
            let recorded = inventory::of_volume(&state.volumes, mounted).filter(|_| !service.removing);
            desired.extend(recorded.map(|(name, _)| (name.as_str(), spec)));
        }
    }
    desired
}

/// The nodes with the current data. The record also has the copies of replicas that were scaled away.
fn homes(state: &State, name: &str) -> BTreeSet<NodeId> {
    let mut nodes = state.volumes.get(name).map(Volume::nodes).unwrap_or_default();
    if nodes.len() > 1 && state.controllers_support(PROTOCOL_0_4) {
        let used = in_use(state, name, &deployed_users(state, name));
        nodes.retain(|node| used.is_empty() || used.contains(node));
    }
    nodes.retain(|node| state.nodes.contains_key(node));
    nodes
}

fn only_node(state: &State, name: &str) -> Option<NodeId> {
    let nodes = homes(state, name);
    nodes.first().copied().filter(|_| nodes.len() == 1)
}

/// The node whose data a standby copy stands for.
#[must_use]
pub fn source(state: &State, name: &str) -> Option<NodeId> {
    let only = only_node(state, name).filter(|_| state.controllers_support(PROTOCOL_0_4));
    only.or_else(|| state.volumes.get(name).map(Volume::last))
}

/// The volumes of a slot that belong into its standby copy.
fn copied<'a>(state: &State, service: &'a Service, slot: Slot) -> impl Iterator<Item = Cow<'a, str>> + use<'a> {
    let all = volumes::versions(state, service).flat_map(|spec| spec.volumes.values());
    all.filter(|volume| is_copied(volume)).filter_map(move |volume| volume.name_for(slot))
}

/// Whether several nodes have their own data of a volume, so that no standby copy can stand for it.
#[must_use]
pub fn is_per_host(state: &State, name: &str) -> bool {
    homes(state, name).len() > 1
}

/// A volume and those used alongside it. This does not depend on the number of replicas, so scaling to 0 keeps the copy.
fn with_siblings(state: &State, name: &str, source: NodeId) -> BTreeSet<String> {
    let (mut all, mut new) = (BTreeSet::from([name.to_owned()]), vec![name.to_owned()]);
    while let Some(next) = new.pop() {
        for (_, service, slot) in volumes::services(state, &next) {
            for sibling in copied(state, service, slot) {
                if only_node(state, &sibling) == Some(source) && all.insert(sibling.to_string()) {
                    new.push(sibling.into_owned());
                }
            }
        }
    }
    all
}

/// All volumes that should and can have a standby copy.
#[must_use]
pub fn groups(state: &State) -> Vec<Group> {
    let mut groups: BTreeMap<String, Group> = BTreeMap::new();
    for (name, spec) in wanted(state) {
        let Some(source) = only_node(state, name) else { continue };
        let volumes = with_siblings(state, name, source);
        let name = volumes.first().cloned().unwrap_or_default();
        let group = groups.entry(name.clone()).or_insert(Group { name, volumes: BTreeSet::new(), source, spec });
        group.volumes.extend(volumes);
        group.spec.every = group.spec.every.min(spec.every);
        group.spec.max_pause = group.spec.max_pause.min(spec.max_pause);
    }
    groups.into_values().collect()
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
        Some(Found { node, name, taken_at: copy.taken_at?, copy })
    })
}

/// The newest complete copy, preferring hosts that are up.
#[must_use]
pub fn newest<'a>(state: &'a State, volume: &'a str) -> Option<Found<'a>> {
    copies(state, volume).max_by_key(|found| (state.is_up(found.node), found.taken_at))
}

const fn knows_standbys(node: &Node) -> bool {
    node.description.protocol >= PROTOCOL_0_3
}

impl Group {
    /// The copy that a node has reported.
    #[must_use]
    pub fn copy_on<'a>(&self, state: &'a State, node: NodeId) -> Option<&'a StandbyCopy> {
        state.standbys.get(&node)?.get(&self.name)
    }

    fn is_supported(&self, state: &State) -> bool {
        state.controllers_support(PROTOCOL_0_3) && state.nodes.get(&self.source).is_some_and(knows_standbys)
    }

    /// The hosts that can keep the copy, the best one first. It stays the best as long as it is usable, even across a reboot.
    #[must_use]
    pub fn candidates(&self, state: &State, now: Timestamp) -> Vec<NodeId> {
        if !self.is_supported(state) {
            return Vec::new();
        }
        let services: Vec<_> = self.volumes.iter().flat_map(|name| volumes::services(state, name)).collect();
        let is_usable = |node: &&Node| {
            let is_available = match (self.copy_on(state, node.id), node.readiness) {
                (None, _) => state.is_up(node.id) && node.availability == Availability::Active,
                (Some(_), Readiness::Ready) => node.availability != Availability::Drain,
                (Some(_), Readiness::Down) => now < node.readiness_since + RETURN,
            };
            let may_run = || services.iter().all(|(_, service, _)| schedule::matches_constraints(node, &service.spec));
            node.id != self.source && knows_standbys(node) && is_available && may_run()
        };
        // The hash spreads the groups over the hosts, and is stable while a first round starts.
        let rank = |node: &&Node| {
            let taken_at = self.copy_on(state, node.id).map(|copy| copy.taken_at);
            (taken_at, Digest::of(format!("{} {}", self.name, node.id).as_bytes()))
        };
        let mut usable: Vec<&Node> = state.nodes.values().filter(is_usable).collect();
        usable.sort_by_cached_key(rank);
        usable.into_iter().rev().map(|node| node.id).collect()
    }

    /// A human-readable description of the copy's problem, if any.
    #[must_use]
    pub fn problem(&self, state: &State, now: Timestamp) -> Option<String> {
        if !self.is_supported(state) {
            return Some("its host or a controller runs an older release".to_owned());
        }
        let Some(&target) = self.candidates(state, now).first() else {
            return Some("no other host is active and matches the placement constraints of its services".to_owned());
        };
        if let Some(down) = [self.source, target].into_iter().find(|node| !state.is_up(*node)) {
            return Some(format!("{} is down", node_name(state, down)));
        }
        state.volumes.get(&self.name).and_then(|home| home.standby_problem.clone()).or_else(|| {
            let age = now.since(self.copy_on(state, target)?.taken_at?);
            let limit = Milliseconds(self.spec.every.0.saturating_mul(3).saturating_add(GRACE.0));
            (age > limit).then(|| format!("the copy is {age} old, but should be updated every {}", self.spec.every))
        })
    }
}

/// Each volume that should have a standby copy, with its problem, if any.
#[must_use]
pub fn status(state: &State, now: Timestamp) -> BTreeMap<String, Option<String>> {
    let unusable = |name: &str| match homes(state, name).len() {
        0 => "its host has left the cluster",
        _ if volumes::services(state, name).all(|(_, service, _)| volumes::is_alone(service)) => {
            "its services have different data on several hosts: run them on one, or give each its own volume"
        }
        _ => "its replicas have different data on several hosts: use `x-stack-per-replica`, or a single replica",
    };
    let mut status: BTreeMap<_, _> =
        wanted(state).into_keys().map(|name| (name.to_owned(), Some(unusable(name).to_owned()))).collect();
    for group in groups(state) {
        let problem = group.problem(state, now);
        // A single replica could not start after a promotion without them.
        let users = group.volumes.iter().flat_map(|name| volumes::services(state, name));
        let singles = users.filter(|(_, service, _)| volumes::is_alone(service) && !service.removing);
        let left_out = singles.flat_map(|(_, service, slot)| copied(state, service, slot));
        let left_out = left_out.filter(|name| is_per_host(state, name));
        status.extend(left_out.map(|name| (name.to_string(), Some(unusable(&name).to_owned()))));
        status.extend(group.volumes.into_iter().map(|name| (name, problem.clone())));
    }
    status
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
