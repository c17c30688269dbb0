//! Pure. Which volumes get a standby copy together, which hosts can keep it, and what is wrong with it.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use stack_model::inventory::StandbyCopy;
use stack_model::node::{PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::spec::{StandbySpec, VolumeSpec};
use stack_model::{Availability, Digest, Milliseconds, Node, NodeId, Readiness, Slot, Timestamp};
use stack_planner::matches_constraints;
use stack_planner::names::node_name;
use stack_planner::state::{RETURN, Service, Stack, State};
use stack_planner::volumes::protection::{Declared, declared};
use stack_planner::volumes::standby::{copies, homes, only_node};
use stack_planner::volumes::{self, CopyState, KeptReason, VolumeCopy, inventory, pairing};

/// A copy is overdue when it is this much older than three intervals.
const GRACE: Milliseconds = Milliseconds::from_seconds(60);

/// How long a volume that is mirrored or should fail over waits for the host of its copy, which needs only the changes.
const REBOOT: Milliseconds = Milliseconds::from_seconds(60);

/// The search for a host with room visits the tasks of each, and is repeated at every change of the state.
const MAX_EXAMINED: usize = 64;

/// Volumes that are copied at the same point in time, because the same tasks use them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Group {
    /// The name of the first volume, which also names the copy.
    pub name: String,
    /// The volumes' full names.
    pub volumes: BTreeSet<String>,
    /// Those in an image, which are mirrored. The others are copied in rounds.
    pub mirrored: BTreeSet<String>,
    /// The node that has the volumes.
    pub source: NodeId,
    /// The strictest of the volumes' standby settings.
    pub spec: StandbySpec,
}

pub(crate) fn is_copied(volume: &VolumeSpec) -> bool {
    !volume.start_empty && !volume.driver_options.contains_key("device")
}

/// The settings that keep the promises of both.
fn strictest(one: StandbySpec, other: StandbySpec) -> StandbySpec {
    StandbySpec {
        every: one.every.min(other.every),
        max_pause: one.max_pause.min(other.max_pause),
        auto_failover: one.auto_failover || other.auto_failover,
        max_loss: one.max_loss.into_iter().chain(other.max_loss).min(),
        sync_size: one.sync_size.max(other.sync_size),
    }
}

/// The volumes with `x-stack-standby` that have a record. Several stacks may have settings for one.
fn wanted(state: &State) -> BTreeMap<&str, StandbySpec> {
    let mut desired = BTreeMap::new();
    for (key, service) in state.services.iter().filter(|(_, service)| !service.removing) {
        let Some(stack) = state.stacks.get(&key.stack) else { continue };
        for volume in declared(stack, service).filter(|volume| is_copied(volume.mounted)) {
            let Some(spec) = volume.settings.standby else { continue };
            for (name, _) in inventory::of_volume(&state.volumes, volume.mounted) {
                let spec = until_converted(stack, volume, spec).filter(|_| !is_image(state, name)).unwrap_or(spec);
                desired.entry(name.as_str()).and_modify(|known| *known = strictest(*known, spec)).or_insert(spec);
            }
        }
    }
    desired
}

fn is_image(state: &State, name: &str) -> bool {
    only_node(state, name).and_then(|node| inventory::reported(state, name, node)).is_some_and(|copy| copy.is_image)
}

/// A conversion to `mode: sync` can take long, or fail. While the stable version has a directory, its rounds and `max_loss` remain.
fn until_converted(stack: &Stack, volume: Declared<'_>, spec: StandbySpec) -> Option<StandbySpec> {
    let size = |volume: &VolumeSpec| volume.standby?.sync_size;
    spec.sync_size.filter(|_| size(volume.mounted).is_none())?;
    let mut versions = stack.versions.iter().rev().filter_map(|version| version.spec.as_ref()?.volumes.get(volume.key));
    let earlier = versions.find(|earlier| size(earlier).is_none())?.standby?;
    Some(StandbySpec { every: spec.every.min(earlier.every), max_loss: spec.max_loss.or(earlier.max_loss), ..spec })
}

/// What the stack files say in `x-stack-standby` of a volume.
pub(crate) fn settings<'a>(state: &'a State, name: &'a str) -> impl Iterator<Item = StandbySpec> + 'a {
    volumes::services(state, name).filter_map(move |(key, service, slot)| {
        let all = declared(state.stacks.get(&key.stack)?, service);
        let mut own = all.filter(|volume| volume.mounted.name_for(slot).as_deref() == Some(name));
        own.find_map(|volume| volume.settings.standby)
    })
}

/// The `size` that the stack files give to a volume with `mode: sync`.
#[must_use]
pub fn sync_size(state: &State, name: &str) -> Option<u64> {
    settings(state, name).filter_map(|standby| standby.sync_size).max()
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
        let empty = Group { name: name.clone(), volumes: BTreeSet::new(), mirrored: BTreeSet::new(), source, spec };
        let group = groups.entry(name).or_insert(empty);
        group.mirrored.extend(volumes.iter().filter(|name| is_image(state, name)).cloned());
        group.volumes.extend(volumes);
        group.spec = strictest(group.spec, spec);
    }
    groups.into_values().collect()
}

/// The volumes whose pairings name another group than they have now.
#[must_use]
pub fn regrouped(state: &State) -> BTreeSet<String> {
    let of_group = |group: Group| {
        let differs = |name: &&String| pairing::of(state, name).is_some_and(|one| one.terms.group != group.volumes);
        group.volumes.iter().filter(differs).cloned().collect::<Vec<_>>()
    };
    groups(state).into_iter().flat_map(of_group).collect()
}

const fn knows_standbys(node: &Node) -> bool {
    node.description.protocol >= PROTOCOL_0_3
}

impl Group {
    /// A volume of which a node has data that its service has left there. A promotion would take its name and its protection.
    #[must_use]
    pub fn stranded_on(&self, state: &State, node: NodeId) -> Option<&String> {
        let is_stranded = |copy: &VolumeCopy| copy.node == node && copy.state == CopyState::Kept(KeptReason::Stranded);
        self.volumes.iter().find(|name| {
            inventory::reported(state, name, node).is_some_and(|copy| !copy.empty)
                && volumes::copies::of(state, name).iter().any(is_stranded)
        })
    }

    /// Whether a copy on this node would serve for `failover: auto`, if the group has that.
    #[must_use]
    pub fn suits_failover(&self, state: &State, node: NodeId) -> bool {
        let accepts_tasks = state.nodes.get(&node).is_some_and(|node| node.availability == Availability::Active);
        !self.spec.auto_failover || (accepts_tasks && self.stranded_on(state, node).is_none())
    }

    /// Whether a node has been down for so long that any other one is preferred.
    #[must_use]
    pub fn gives_up(&self, state: &State, node: NodeId, now: Timestamp) -> bool {
        let is_late = state.nodes.get(&node).is_none_or(|node| now.since(node.readiness_since) >= REBOOT);
        (self.spec.auto_failover || !self.mirrored.is_empty()) && !state.is_up(node) && is_late
    }

    /// The copy that a node has reported.
    #[must_use]
    pub fn copy_on<'a>(&self, state: &'a State, node: NodeId) -> Option<&'a StandbyCopy> {
        state.standbys.get(&node)?.get(&self.name)
    }

    /// The volumes that are copied in rounds.
    #[must_use]
    pub fn in_rounds(&self) -> BTreeSet<String> {
        &self.volumes - &self.mirrored
    }

    /// Whether the source can mirror to a node. It opens the connection, which no relay can carry.
    #[must_use]
    pub fn can_mirror_to(&self, state: &State, node: &Node) -> bool {
        let description = &node.description;
        state.supports(node.id, PROTOCOL_0_4) && description.mirror_problem.is_none() && !description.behind_nat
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
            let may_run = || services.iter().all(|(_, service, _)| matches_constraints(node, &service.spec));
            node.id != self.source
                && knows_standbys(node)
                && is_available
                && may_run()
                && (self.mirrored.is_empty() || self.can_mirror_to(state, node))
        };
        // The hash spreads the groups over the hosts, and is stable while a first round starts.
        let rank = |node: &&Node| {
            let taken_at = self.copy_on(state, node.id).map(|copy| copy.taken_at);
            let hash = Digest::of(format!("{} {}", self.name, node.id).as_bytes());
            (!self.gives_up(state, node.id, now), self.suits_failover(state, node.id), taken_at, hash)
        };
        let mut usable: Vec<&Node> = state.nodes.values().filter(is_usable).collect();
        usable.sort_by_cached_key(rank);
        let mut candidates: Vec<NodeId> = usable.into_iter().rev().map(|node| node.id).collect();
        self.prefer_room(state, &mut candidates);
        candidates
    }

    /// Why its tasks could not start on a node after a failover: a port, `max_replicas_per_node` or reservations.
    #[must_use]
    pub fn lack_of_room(&self, state: &State, node: NodeId) -> Option<String> {
        let users = self.volumes.iter().flat_map(|name| volumes::services(state, name));
        let mut slots: Vec<_> = users.filter(|(_, service, _)| !service.removing).collect();
        slots.sort_by_key(|(key, _, slot)| (*key, *slot));
        slots.dedup_by_key(|(key, _, slot)| (*key, *slot));
        stack_planner::lack_of_room(state, state.nodes.get(&node)?, &slots)
    }

    /// With `failover: auto`, puts a host first on which its tasks could start.
    pub fn prefer_room(&self, state: &State, candidates: &mut [NodeId]) {
        let has_room = |node: &NodeId| self.lack_of_room(state, *node).is_none();
        if !self.spec.auto_failover || candidates.first().is_none_or(has_room) {
            return;
        }
        let is_better = |node: &NodeId| state.is_up(*node) && self.suits_failover(state, *node) && has_room(node);
        let better = candidates.iter().take(MAX_EXAMINED).position(is_better);
        if let Some(front) = better.and_then(|position| candidates.get_mut(..=position)) {
            front.rotate_right(1);
        }
    }

    /// A human-readable description of the copy's problem, if any.
    #[must_use]
    pub fn problem(&self, state: &State, now: Timestamp) -> Option<String> {
        if !self.is_supported(state) {
            return Some("its host or a controller runs an older release".to_owned());
        }
        let Some(&target) = self.candidates(state, now).first() else {
            let mirror = if self.mirrored.is_empty() { "" } else { ", supports `mode: sync` without NAT," };
            return Some(format!(
                "no other host is active{mirror} and matches the placement constraints of its services"
            ));
        };
        if let Some(down) = [self.source, target].into_iter().find(|node| !state.is_up(*node)) {
            return Some(format!("{} is down", node_name(state, down)));
        }
        let in_rounds = self.in_rounds();
        let recorded = in_rounds
            .first()
            .into_iter()
            .chain(&self.mirrored)
            .find_map(|name| state.volumes.get(name)?.standby_problem.clone());
        recorded.or_else(|| self.mirrored.iter().find_map(|name| unmirrored(state, name, now))).or_else(|| {
            let age = now.since(self.copy_on(state, target).filter(|_| self.mirrored != self.volumes)?.taken_at?);
            let limit = Milliseconds(self.spec.every.0.saturating_mul(3).saturating_add(GRACE.0));
            (age > limit).then(|| format!("the copy is {age} old, but should be updated every {}", self.spec.every))
        })
    }
}

/// Why the flushes of a mirrored volume reach only one disk. A first copy gets some time.
fn unmirrored(state: &State, name: &str, now: Timestamp) -> Option<String> {
    let replication = state.volumes.get(name)?.replication.as_ref()?;
    let offered = pairing::of(state, name).filter(|_| !copies(state, name).any(|copy| copy.is_in_sync))?;
    let is_late = replication.mirrored_until.is_some() || now.since(offered.since) > GRACE;
    is_late.then(|| format!("{} has not caught up", node_name(state, offered.terms.standby)))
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
