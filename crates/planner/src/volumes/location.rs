//! Pure. The node on which a slot must run, because its data or that of its storage group is there.

use std::borrow::Cow;
use std::collections::BTreeSet;

use stack_model::inventory::overlap;
use stack_model::node::PROTOCOL_0_4;
use stack_model::{Availability, NodeId, Readiness, ServiceKey, Slot, Task, TaskSpec};

use super::groups::{self, Member};
use super::mounts::{Access, accesses, has_anonymous, is_alone, is_unwritten, may_become_bound};
use super::record::{Volume, VolumeKind};
use super::{anonymous, carrying, copies, tracking};
use crate::names::node_name;
use crate::state::{Service, State};
use crate::volumes::{inventory, standby};
use crate::{partners, schedule};

/// How firmly data holds its tasks, the firmest first. Only a volume holds them while its node is down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hold {
    /// A named volume, or a relative mount with data. A user can move it.
    Volume,
    /// Files of the host, which only a user can copy.
    HostPath,
    /// An anonymous volume that its host has not reported, so that it cannot move.
    Unreported,
    /// An anonymous volume. The leader moves it when the task has to leave.
    Anonymous,
}

/// Data that ties a slot to a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Anchor<'a> {
    pub node: NodeId,
    /// The full name of the volume, or a path.
    pub name: Cow<'a, str>,
    pub hold: Hold,
    /// False if it belongs to another task of the slot's group.
    pub is_own: bool,
}

const FIRST: Slot = Slot::Replica(1);
const LOCAL_PATH: VolumeKind = VolumeKind::HostPath { is_local: true };

/// The record of a volume or a host path. A path without one may lie within, or around, one that the stack has written to.
fn record<'a>(state: &'a State, key: &ServiceKey, name: &str) -> Option<(&'a String, &'a Volume)> {
    state.volumes.get_key_value(name).or_else(|| {
        let top = name.strip_prefix('/')?.split('/').next().map(|first| format!("/{first}"))?;
        let mut paths = state.volumes.range(top.clone()..).take_while(|(path, _)| path.starts_with(&top));
        paths.find(|(path, volume)| overlap(path, name) && volume.services().any(|other| other.stack == key.stack))
    })
}

/// Whether the only copy of a volume has to leave its node. Replicas that left before it would start on empty copies.
fn is_leaving(state: &State, service: &Service, name: &str, volume: &Volume) -> bool {
    let mut nodes = volume.nodes().into_iter().filter_map(|node| state.nodes.get(&node));
    let (Some(node), None) = (nodes.next(), nodes.next()) else { return false };
    let is_excluded = service.spec.mode.slots().is_some()
        && !schedule::matches_constraints(node, &service.spec)
        && has_data(state, name, node.id)
        && copies::deployed_users(state, name).len() == 1;
    state.is_up(node.id) && (node.availability == Availability::Drain || volume.moving().is_some() || is_excluded)
}

/// Whether a volume's only copy is that of a single replica, on a node that is down. More replicas would all start empty.
fn is_awaited(state: &State, name: &str, volume: &Volume) -> bool {
    let mut nodes = volume.nodes().into_iter().filter(|node| state.nodes.contains_key(node));
    let (Some(node), None) = (nodes.next(), nodes.next()) else { return false };
    !state.is_up(node) && volume.node_of_replica(2).is_none() && has_data(state, name, node)
}

fn has_data(state: &State, name: &str, node: NodeId) -> bool {
    inventory::reported(state, name, node).is_some_and(|copy| !copy.empty && !copy.outdated)
}

/// The node of a volume's only copy, if a single replica of another stack depends on it. A service that started elsewhere would
/// create a second, empty copy, which would also block the promotion of a standby copy.
fn held_by_other_stack(state: &State, (key, service): Member<'_>, name: &str, volume: &Volume) -> Option<NodeId> {
    let depends = |other: &ServiceKey| {
        let other = state.services.get(other).filter(|other| !other.removing);
        // At 0 replicas, it returns to its data later.
        let single = other.filter(|other| other.spec.mode.slots().is_some_and(|slots| slots <= 1));
        let mut mounts = single.into_iter().flat_map(|other| accesses(&other.task_spec, FIRST));
        mounts.any(|own| own.name == name && own.volume.is_some_and(|volume| !volume.start_empty))
    };
    volume.services().find(|other| other.stack != key.stack && depends(other))?;
    let mut nodes = volume.nodes().into_iter().filter_map(|node| state.nodes.get(&node));
    let (Some(node), None) = (nodes.next(), nodes.next()) else { return None };
    let may_join = service.spec.mode.slots().is_some() && !service.spec.is_spread();
    (may_join && schedule::matches_constraints(node, &service.spec)).then_some(node.id)
}

fn external(spec: &TaskSpec, slot: Slot) -> impl Iterator<Item = Cow<'_, str>> {
    accesses(spec, slot).filter(|access| access.volume.is_some_and(|volume| volume.external)).map(|access| access.name)
}

/// An external volume of a slot that only some nodes have, and the other nodes.
pub(crate) fn without_external<'a>(
    state: &State,
    spec: &'a TaskSpec,
    slot: Slot,
) -> Option<(Cow<'a, str>, Vec<NodeId>)> {
    let known: Vec<_> = external(spec, slot).filter(|name| inventory::copies(state, name).next().is_some()).collect();
    let lacks = |name: &str, node: NodeId| {
        inventory::is_reporting(state, node) && inventory::reported(state, name, node).is_none()
    };
    let name = known.iter().find(|name| state.nodes.keys().any(|node| lacks(name, *node)))?.clone();
    let nodes = state.nodes.keys().copied().filter(|node| known.iter().any(|name| lacks(name, *node)));
    Some((name, nodes.collect()))
}

/// The data of one slot.
pub(super) fn anchors<'a>(
    state: &'a State,
    (key, service): Member<'a>,
    slot: Slot,
    is_grouped: bool,
) -> Vec<Anchor<'a>> {
    let own = |node, name, hold| Anchor { node, name, hold, is_own: true };
    let needed = tracking::needed(state, key, service, slot);
    let mut found: Vec<Anchor<'a>> = needed.map(|(node, name)| own(node, name, Hold::Volume)).collect();
    for Access { name, volume: spec, writes } in accesses(&service.task_spec, slot) {
        let Some((name, volume)) = record(state, key, &name) else { continue };
        let name = Cow::from(name.as_str());
        if let Some(spec) = spec {
            let is_shared =
                (is_grouped || is_leaving(state, service, &name, volume) || is_awaited(state, &name, volume))
                    && !is_alone(service)
                    && !spec.per_replica
                    && !spec.start_empty;
            let node = is_shared.then(|| volume.nodes().into_iter().find(|node| state.nodes.contains_key(node)));
            let is_free = !spec.per_replica && (spec.start_empty || !is_alone(service));
            let node = node
                .flatten()
                .or_else(|| is_free.then(|| held_by_other_stack(state, (key, service), &name, volume))?);
            found.extend(node.map(|node| own(node, name, Hold::Volume)));
        } else if writes {
            found.extend(node_of_path(state, (key, service), volume).map(|node| own(node, name, Hold::HostPath)));
        }
    }
    if matches!(slot, Slot::Replica(_)) {
        let attached = anonymous::of_slot(state, key, &service.task_spec, slot);
        let with_data =
            attached.iter().filter(|one| state.is_up(one.node) && !inventory::is_empty(state, one.name, one.node));
        found.extend(with_data.map(|volume| own(volume.node, volume.name.into(), Hold::Anonymous)));
        found.extend(
            unreported(state, (key, service), slot, &attached)
                .map(|(node, path)| own(node, path.into(), Hold::Unreported)),
        );
    }
    // Files that the stack has written also hold a service that now only reads them, or binds them through a volume.
    if found.is_empty() && !is_grouped {
        found.extend(accesses(&service.task_spec, slot).find_map(|access| {
            let (path, volume) = record(state, key, access.directory())?;
            Some(own(node_of_path(state, (key, service), volume)?, path.into(), Hold::HostPath))
        }));
    }
    found
}

/// The node on whose disk a single replica or its stack has written to a host path.
fn node_of_path(state: &State, (key, service): Member<'_>, path: &Volume) -> Option<NodeId> {
    let is_of_stack = || path.services().any(|other| other.stack == key.stack);
    let node = state.nodes.get(&path.node_of_service(key).or_else(|| is_of_stack().then(|| path.first_node()))?)?;
    // A constraint that excludes the node says that the user has taken care of the files.
    let may_stay = state.is_up(node.id) && schedule::matches_constraints(node, &service.spec);
    (path.kind == LOCAL_PATH && is_alone(service) && may_stay).then_some(node.id)
}

/// The paths of anonymous volumes that the slot's last task has in its status, but that no record has yet.
fn unreported<'a>(
    state: &'a State,
    (key, service): Member<'a>,
    slot: Slot,
    attached: &[anonymous::Attached<'a>],
) -> impl Iterator<Item = (NodeId, &'a String)> {
    let with_volumes = state.tasks_in(key, slot).filter(|task| !service.is_canary(task) && has_anonymous(state, task));
    let last = with_volumes.max_by_key(|task| (task.is_active(), task.revision));
    // A host of an earlier release never reports them. A volume that is not in an inventory since its task ended has been removed.
    let will_report = |task: &Task| {
        state.supports(task.node, PROTOCOL_0_4) && state.inventory_times.get(&task.node).copied() < task.ended_at
    };
    let last = last.filter(|task| state.is_up(task.node) && (task.holds_its_node() || will_report(task)));
    // The volumes of a sidecar that the service no longer has do not move.
    let is_member = move |task: &&Task| partners::members(key, &service.task_spec).any(|(key, _)| *key == task.service);
    let tasks = last.into_iter().flat_map(move |task| partners::with_sidecars(state, task)).filter(is_member);
    let paths = tasks.flat_map(|task| task.status.anonymous_volumes.iter().map(move |path| (task, path)));
    let is_reported = move |task: &Task, path: &String| {
        let mut same = attached.iter().filter(|one| (&one.mount.service, &one.mount.path) == (&task.service, path));
        let mut reported = state.inventories.get(&task.node).into_iter().flat_map(|copies| copies.values());
        same.any(|one| one.node == task.node || one.revision >= task.revision)
            || reported.any(|copy| copy.anonymous.as_ref().is_some_and(|found| found.task == Some(task.id)))
    };
    paths.filter(move |(task, path)| !is_reported(task, path)).map(|(task, path)| (task.node, path))
}

/// The data that decides the node of a slot.
#[must_use]
pub fn bound<'a>(state: &'a State, key: &'a ServiceKey, service: &'a Service, slot: Slot) -> Option<Anchor<'a>> {
    let (key, service) = partners::partner(state, key, &service.spec.container).unwrap_or((key, service));
    let peers = groups::peers(state, key, service);
    let own = anchors(state, (key, service), slot, !peers.is_empty());
    let first = (slot != FIRST && !peers.is_empty()).then_some((key, service));
    let theirs = first.into_iter().chain(peers).flat_map(|member| {
        // A peer that has not used a copy yet does not tie the service to one that it is pinned apart from.
        let is_apart = move |anchor: &Anchor<'_>| {
            anchor.hold == Hold::Volume
                && is_alone(service)
                && state.volumes.get(anchor.name.as_ref()).is_some_and(|volume| {
                    partners::members(member.0, &member.1.task_spec)
                        .all(|(peer, _)| volume.node_of_service(&peer).is_none())
                })
                && accesses(&service.task_spec, slot).any(|own| own.name == anchor.name)
                && state.nodes.get(&anchor.node).is_some_and(|node| !schedule::matches_constraints(node, &service.spec))
        };
        anchors(state, member, FIRST, true).into_iter().filter(move |anchor| !is_apart(anchor))
    });
    // A group that is split stays so, rather than leave data behind. Anonymous volumes can follow the group.
    let rank = |anchor: &Anchor<'_>| {
        let is_lost = state.nodes.get(&anchor.node).is_none_or(|node| node.readiness != Readiness::Ready);
        (anchor.hold >= Hold::Unreported, !anchor.is_own, anchor.hold, !(anchor.is_own && is_lost))
    };
    own.into_iter().chain(theirs.map(|anchor| Anchor { is_own: false, ..anchor })).min_by_key(rank)
}

/// The named volumes that hold a slot.
#[must_use]
pub fn volumes_of<'a>(state: &'a State, key: &'a ServiceKey, service: &'a Service, slot: Slot) -> Vec<Anchor<'a>> {
    let is_grouped = !groups::peers(state, key, service).is_empty();
    let mut found = anchors(state, (key, service), slot, is_grouped);
    found.retain(|anchor| anchor.hold == Hold::Volume);
    found
}

/// Whether a task should make way for one on the node of its data: it has not started yet, or its group is elsewhere.
pub(crate) fn is_displaced(state: &State, service: &Service, task: &Task) -> bool {
    if !task.held && accesses(&service.task_spec, task.slot).next().is_none() {
        return false;
    }
    bound(state, &task.service, service, task.slot).is_some_and(|anchor| {
        let is_usable = state.is_up(anchor.node)
            && state.nodes.get(&anchor.node).is_some_and(|node| {
                node.availability == Availability::Active && schedule::matches_constraints(node, &service.spec)
            });
        matches!(task.slot, Slot::Replica(_))
            && anchor.node != task.node
            && (task.held || (!anchor.is_own && is_usable))
    })
}

/// Explains why no single node has all the data that a slot needs on the node of its anchor.
pub(crate) fn apart<'a>(state: &'a State, member: Member<'a>, slot: Slot, anchor: &Anchor<'_>) -> Option<String> {
    let peers = groups::peers(state, member.0, member.1);
    let mut own = anchors(state, member, slot, !peers.is_empty());
    // The first task to create a new volume of the group would leave the others apart, after their old tasks have stopped.
    let is_new = |access: Access<'_>| {
        access.volume.is_some_and(|volume| !volume.start_empty)
            && !state.volumes.contains_key(access.name.as_ref())
            && !is_unwritten(state, &member.1.task_spec, &access.name)
            && peers.iter().any(|(_, peer)| accesses(&peer.task_spec, FIRST).any(|other| other.name == access.name))
    };
    if anchor.hold <= Hold::HostPath && accesses(&member.1.task_spec, slot).any(is_new) {
        let slots = |one: Member<'a>| (1..=one.1.spec.mode.slots().unwrap_or(0)).map(move |n| (one, Slot::Replica(n)));
        let group = peers.iter().copied().chain([member]).flat_map(slots);
        let theirs = group.flat_map(|(one, slot)| anchors(state, one, slot, true));
        let theirs = theirs.map(|other| Anchor { is_own: false, ..other });
        own.extend(theirs.filter(|other| other.hold <= Hold::HostPath && other.name != anchor.name));
    }
    let other =
        own.iter().filter(|other| other.node != anchor.node).min_by_key(|other| other.hold == Hold::HostPath)?;
    if let Some(lost) = [anchor, other].into_iter().find(|one| !state.is_up(one.node)) {
        return Some(lost.explain(state, "is down"));
    }
    if other.hold == Hold::HostPath {
        let (first, second, path) = (node_name(state, anchor.node), node_name(state, other.node), &other.name);
        return Some(format!(
            "{} is on {first}, but {} is on {second}. Copy its files to {first}, then release it: stack volume forget {path}",
            anchor.subject(),
            other.subject()
        ));
    }
    // A node that has a copy of its own cannot receive a volume, and a host path keeps the others of its group.
    let is_taken = inventory::reported(state, &other.name, anchor.node).is_some_and(|copy| !copy.outdated);
    let can_join = |one: &Anchor<'_>, to: &Anchor<'_>| carrying::plan_move(state, &one.name, Some(to.node)).is_ok();
    // All members of a group must suggest the same node.
    let yields =
        || (!other.is_own && anchor.hold == Hold::Volume && other.node < anchor.node) || !can_join(other, anchor);
    let is_reversed = other.hold == Hold::Volume && (is_taken || (yields() && can_join(anchor, other)));
    let (anchor, other) = if is_reversed { (other, anchor) } else { (anchor, other) };
    let (first, second) = (node_name(state, anchor.node), node_name(state, other.node));
    let remedy = format!(". To put them on one host: stack volume move {} --to {first}", other.name);
    let remedy = if other.hold == Hold::Unreported { "" } else { &remedy };
    Some(format!("{} is on {first}, but {} is on {second}{remedy}", anchor.subject(), other.subject()))
}

/// The volumes of a slot and its group that have no record, each with the nodes that have reported its data.
pub fn unrecorded<'a>(state: &State, members: &[Member<'a>], slot: Slot) -> Vec<(Cow<'a, str>, BTreeSet<NodeId>)> {
    let mut found = Vec::new();
    for (index, (_, service)) in members.iter().enumerate() {
        for Access { name, volume, .. } in accesses(&service.task_spec, if index == 0 { slot } else { FIRST }) {
            let is_single = members.len() > 1 || is_alone(service);
            if volume.is_some_and(|volume| !volume.start_empty && (is_single || volume.per_replica)) {
                let is_shipped = service.task_spec.with_sidecars().any(|spec| is_unwritten(state, spec, &name));
                let holders = copies::holders(state, &name, is_shipped);
                if !holders.is_empty() && found.iter().all(|(other, _)| *other != name) {
                    found.push((name, holders));
                }
            }
        }
    }
    found
}

/// The node that a slot returns to if it is not [`bound`].
pub fn preferred(state: &State, key: &ServiceKey, service: &Service, slot: Slot) -> Option<NodeId> {
    let Slot::Replica(replica) = slot else { return None };
    let mut mounted: Vec<_> =
        accesses(&service.task_spec, slot).filter(|one| one.volume.is_some() || one.writes).collect();
    mounted.sort_by_key(|access| (access.volume.is_none(), !access.writes));
    let volumes = mounted.iter().filter_map(|access| Some(record(state, key, &access.name)?.1));
    let own = volumes.clone().filter_map(|volume| tracking::node_of_slot(state, volume, key, replica));
    let any = volumes
        .filter_map(|volume| volume.node_of_replica(replica).or_else(|| is_alone(service).then(|| volume.last())));
    let recorded = own.chain(any).find(|node| state.nodes.contains_key(node));
    let of_global = || {
        // Nothing records what the service wrote while it was global.
        let mut tasks = state.tasks_of(key).filter(|task| matches!(task.slot, Slot::Node(_)));
        tasks.find(|task| task.status.container.is_some()).map(|task| task.node)
    };
    recorded
        .or_else(|| (is_alone(service) && !mounted.is_empty()).then(of_global)?)
        .or_else(|| {
            // The last task may have written what the leader does not know yet.
            let started = state.tasks_in(key, slot).filter(|task| task.status.container.is_some());
            let last = started.max_by_key(|task| task.revision)?;
            (has_anonymous(state, last) || may_become_bound(state, service, last)).then_some(last.node)
        })
        .or_else(|| {
            // Such as a backup tool in another stack.
            let mut paths =
                accesses(&service.task_spec, slot).filter_map(|access| record(state, key, access.directory()));
            let (_, path) = paths.find(|(_, path)| path.kind == LOCAL_PATH && slot == FIRST)?;
            Some(path.first_node()).filter(|node| state.nodes.contains_key(node))
        })
}

/// The node of a replica's copy during an update. A task that fails there is more likely the fault of the new version than of the node,
/// and one that tried another node would not return with the rollback.
pub(crate) fn during_update(state: &State, key: &ServiceKey, service: &Service, slot: Slot) -> Option<NodeId> {
    let node = service.rollout.is_unfinished().then(|| preferred(state, key, service, slot))??;
    let is_written = |access: &Access<'_>| access.writes && access.volume.is_some_and(|volume| !volume.start_empty);
    let mut written = accesses(&service.task_spec, slot).filter(is_written);
    written
        .any(|access| state.volumes.contains_key(access.name.as_ref()) && has_data(state, &access.name, node))
        .then_some(node)
}

/// The other named volumes that the users of a volume need, and that are not on this node.
#[must_use]
pub fn elsewhere(state: &State, name: &str, node: NodeId) -> BTreeSet<String> {
    let users = copies::deployed_users(state, name).into_iter();
    let needed = users.flat_map(|(key, service, slot)| volumes_of(state, key, service, slot));
    needed.filter(|anchor| anchor.node != node && anchor.name != name).map(|anchor| anchor.name.into_owned()).collect()
}

impl Anchor<'_> {
    #[must_use]
    pub fn subject(&self) -> String {
        match self.hold {
            Hold::Volume => format!("volume `{}`", self.name),
            Hold::HostPath => format!("the host path {}", self.name),
            Hold::Unreported => format!("the anonymous volume at {}", self.name),
            Hold::Anonymous => format!("the anonymous volume `{}`", self.name),
        }
    }

    /// Explains why a task waits for this data, and how to resolve that. `problem` follows the name of the node.
    #[must_use]
    pub fn explain(&self, state: &State, problem: &str) -> String {
        let (subject, volume) = (self.subject(), &self.name);
        let Some(node) = state.nodes.get(&self.node) else {
            return format!("{subject} is on {}, which left the cluster", self.node);
        };
        let since = i64::try_from(node.readiness_since.0).ok();
        let since = since.and_then(|since| jiff::Timestamp::from_millisecond(since).ok());
        let mut problem = problem.to_owned();
        let remedies = match (self.hold, node.readiness, since) {
            (Hold::Volume, ..) if let Some(device) = super::device(state, volume) => {
                format!(
                    "Provide the files of {device} on another host, stop the service, then release it: stack volume forget {volume}"
                )
            }
            (Hold::Volume, Readiness::Down, Some(since)) => {
                problem = format!("has been down since {}", since.strftime("%Y-%m-%d %H:%M UTC"));
                let promote = standby::newest(state, volume).filter(|found| state.is_up(found.node));
                let promote = promote.map(|_| format!(" use its standby copy (stack volume promote {volume}),"));
                let is_leased = super::pairing::of(state, volume).is_some_and(|pairing| pairing.terms.leased);
                let start = if is_leased { "If it does not fail over by itself, start" } else { "Start" };
                format!(
                    "{start} the host,{} restore a backup on another one (stack volume restore {volume} FILE --node NODE), \
                     or discard the data (stack volume forget {volume})",
                    promote.unwrap_or_default()
                )
            }
            (Hold::Volume | Hold::Anonymous, ..) => format!("To move it: stack volume move {volume} --to NODE"),
            (Hold::HostPath, ..) => {
                format!("Copy the files to another host, then release it: stack volume forget {volume}")
            }
            (Hold::Unreported, ..) => "It can move once all hosts run the current release".to_owned(),
        };
        format!("{subject} is on {}, which {problem}: on another host it would be empty. {remedies}", node.name)
    }
}
