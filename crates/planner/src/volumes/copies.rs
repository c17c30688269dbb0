//! Pure. All copies of a volume: the recorded ones, and those that hosts report. Listings, problems, prunes, drains and the removal of
//! nodes read this, and no other source.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeSet;

use stack_model::{NodeId, Phase, Readiness, ServiceKey, ServiceName, Slot, Task};

use super::mounts::{accesses, has, host_paths, is_host_path, is_shipped, services, spec, versions};
use super::record::{CopyState, KeptReason, Usage, Volume, VolumeCopy, VolumeKind};
use super::{anonymous, apart, is_alone, templates, tracking};
use crate::schedule::matches_constraints;
use crate::state::{Service, State};
use crate::volumes::{inventory, standby};

type User<'a> = (&'a ServiceKey, &'a Service, Slot);

/// The deployed services that mount a volume, or write to a host path.
#[must_use]
pub fn deployed_users<'a>(state: &'a State, name: &'a str) -> Vec<User<'a>> {
    let mut users: Vec<User<'a>> = if is_host_path(name) {
        let writes = |(_, service): &(_, &Service)| host_paths(&service.task_spec).any(|path| path == name);
        state.services.iter().filter(writes).map(|(key, service)| (key, service, Slot::Replica(1))).collect()
    } else {
        services(state, name).collect()
    };
    users.retain(|(_, service, _)| !service.removing);
    users
}

/// Whether a global service mounts a volume on a node. No record has its copies.
#[must_use]
pub fn is_of_global(state: &State, name: &str, node: NodeId) -> bool {
    deployed_users(state, name).iter().any(|(_, user, _)| {
        user.spec.mode.slots().is_none()
            && state.nodes.get(&node).is_some_and(|node| matches_constraints(node, &user.spec))
    })
}

/// The nodes with the newest data of a volume that has no record. Shipped files that no container has changed have generation 0.
pub(super) fn holders(state: &State, name: &str, is_shipped: bool) -> BTreeSet<NodeId> {
    let mut holders = inventory::holders(state, name);
    holders.retain(|node| {
        !is_shipped || inventory::reported(state, name, *node).is_some_and(|copy| copy.identity.generation > 0)
    });
    holders
}

/// The nodes whose copies the services use or return to.
pub(super) fn in_use(state: &State, name: &str, users: &[User<'_>]) -> BTreeSet<NodeId> {
    let (mut nodes, volume) = (BTreeSet::new(), state.volumes.get(name));
    for (key, service, slot) in users {
        let is_shared = *slot == Slot::Replica(1) && volume.is_none_or(|volume| volume.anonymous().is_none());
        // A task of an older version may not mount it.
        let mounts =
            |task: &Task| is_host_path(name) || task.spec.with_sidecars().any(|spec| has(spec, name, task.slot));
        let has_started = |task: &&Task| task.is_active() && task.status.container.is_some() && mounts(task);
        if is_shared {
            nodes.extend(state.tasks_of(key).filter(has_started).map(|task| task.node));
        }
        let Some(volume) = volume else { continue };
        let first = volume.node_of_service(key).or_else(|| apart::own_copy(state, name, key)).filter(|_| is_shared);
        nodes.insert(first.unwrap_or_else(|| if is_shared { volume.first_node() } else { volume.last() }));
        let replicas = service.spec.mode.slots().filter(|_| is_shared).unwrap_or(0);
        let node =
            |replica| tracking::node_of_slot(state, volume, key, replica).or_else(|| volume.node_of_replica(replica));
        nodes.extend((2..=replicas).filter_map(node));
    }
    nodes
}

/// The first word of the suffix, if the name is one that a host has given to replaced data.
fn set_aside_reason(name: &str) -> Option<&str> {
    let (reason, time) = name.rsplit_once('.')?.1.split_once('-')?;
    (["replaced", "superseded", "standby"].contains(&reason) && time.parse::<u64>().is_ok()).then_some(reason)
}

/// Whether a host has set a standby copy with data aside.
#[must_use]
pub fn is_former_standby(name: &str, copy: &inventory::ReportedCopy) -> bool {
    set_aside_reason(name) == Some("standby") && !copy.empty && !copy.outdated
}

pub(crate) fn is_set_aside(name: &str) -> bool {
    set_aside_reason(name).is_some()
}

/// Whether a node's copy of shipped files had no write at its last scan, but a container may have written to it since.
fn is_unverified(state: &State, name: &str, node: NodeId) -> bool {
    let may_write = |(key, service, slot): User<'_>| {
        let writes = accesses(&service.task_spec, slot).any(|access| access.writes && access.name == name);
        let runs = || state.tasks_of(key).any(|task| task.node == node && task.holds_its_node());
        writes && service.task_spec.with_sidecars().any(|spec| is_shipped(spec, name)) && (!state.is_up(node) || runs())
    };
    inventory::reported(state, name, node).is_some_and(|copy| copy.identity.generation == 0 && !copy.outdated)
        && state.volumes.get(name).is_none_or(|volume| volume.copies().all(|copy| copy.node != node))
        && deployed_users(state, name).into_iter().any(may_write)
}

/// The relative mounts on a node whose first write may be unreported. Most are configuration that no program writes to, so they
/// are listed and named, and hold no task.
pub fn unverified_on(state: &State, node: NodeId) -> impl Iterator<Item = &str> {
    let reported = state.inventories.get(&node).into_iter().flat_map(|copies| copies.keys());
    reported.map(String::as_str).filter(move |name| is_unverified(state, name, node))
}

/// The volumes of shipped files that a task can write to, if its node went down before it reported the end of the task.
fn writable_when_lost<'a>(state: &State, task: &'a Task) -> impl Iterator<Item = Cow<'a, str>> + use<'a> {
    let since = state.nodes.get(&task.node).filter(|node| !state.is_up(node.id)).map(|node| node.readiness_since);
    let is_lost = since.is_some() && task.status.phase == Phase::Lost && task.ended_at >= since;
    let written = is_lost.then(|| accesses(&task.spec, task.slot).filter(|access| access.writes)).into_iter().flatten();
    written.map(|access| access.name).filter(|name| task.spec.with_sidecars().any(|spec| is_shipped(spec, name)))
}

/// Whether a task is the evidence for [`unconfirmed_on`], and so has to stay in the history.
pub(crate) fn may_have_written(state: &State, task: &Task) -> bool {
    writable_when_lost(state, task).any(|name| is_unverified(state, &name, task.node))
}

/// Those of [`unverified_on`] that a task had mounted when its node went down. They guard the node, also a drained one.
#[must_use]
pub fn unconfirmed_on(state: &State, node: NodeId) -> BTreeSet<String> {
    let names = state.tasks_on(node).flat_map(|task| writable_when_lost(state, task));
    names.filter(|name| is_unverified(state, name, node)).map(Cow::into_owned).collect()
}

/// Whether a node has no volume of a name that is recorded there, not even a new one.
fn is_absent(state: &State, name: &str, node: NodeId) -> bool {
    inventory::is_missing(state, name, node) && inventory::reported(state, name, node).is_none()
}

/// The copies of a volume or a host path on the members of the cluster.
#[must_use]
pub fn of(state: &State, name: &str) -> Vec<VolumeCopy> {
    let (volume, users) = (state.volumes.get(name), deployed_users(state, name));
    let has_files = users.iter().any(|(_, service, _)| versions(state, service).any(|spec| is_shipped(spec, name)));
    let mut authoritative = volume.map(Volume::nodes).unwrap_or_default();
    authoritative.extend(holders(state, name, has_files));
    let mut used = in_use(state, name, &users);
    if !users.is_empty()
        && !inventory::has_record(state, name)
        && used.iter().all(|node| !state.nodes.contains_key(node))
    {
        used.clone_from(&authoritative);
    }
    used.extend(
        authoritative.iter().filter(|node| users.is_empty() && templates::user_on(state, name, **node).is_some()),
    );
    // Another volume has taken the place of an anonymous one.
    let is_overtaken = volume.is_some_and(|volume| match &volume.kind {
        VolumeKind::Anonymous { mount, revision: Some(_) } => {
            state.services.get(&mount.service).is_some_and(|service| !service.removing)
                && anonymous::attachment(state, name).is_none()
        }
        VolumeKind::Anonymous { .. } | VolumeKind::Named | VolumeKind::HostPath { .. } => false,
    });
    let unused = |node: NodeId| match users.is_empty() && !is_overtaken {
        true if is_set_aside(name) => KeptReason::Replaced,
        true if authoritative.contains(&node) => KeptReason::Unused,
        true | false => KeptReason::Stranded,
    };
    let mut copies: Vec<VolumeCopy> = volume.into_iter().flat_map(Volume::copies).cloned().collect();
    copies.retain(|copy| {
        state.nodes.contains_key(&copy.node) && (is_host_path(name) || copy.is_current() || !copy.is_mountable())
    });
    for copy in copies.iter_mut().filter(|copy| copy.is_current() && !used.contains(&copy.node)) {
        copy.state = CopyState::Kept(unused(copy.node));
    }
    // A restored state has the records of anonymous volumes that were removed after its backup.
    if volume.is_some_and(|volume| volume.anonymous().is_some()) {
        copies.retain(|copy| copy.state != CopyState::Kept(KeptReason::Stranded) || !is_absent(state, name, copy.node));
    }
    for (node, reported) in inventory::copies(state, name) {
        // The first write of any replica records the copies of all.
        let is_recorded = volume.is_some_and(|volume| volume.copies().any(|copy| copy.node == node));
        let is_unwritten = has_files && reported.identity.generation == 0 && !reported.outdated && !is_recorded;
        if copies.iter().any(|copy| copy.node == node)
            || (is_unwritten && (state.is_up(node) || !is_unverified(state, name, node)))
        {
            continue;
        }
        let state = match (reported.outdated, used.contains(&node)) {
            _ if is_unwritten => CopyState::Kept(KeptReason::Stranded),
            (true, _) => CopyState::Kept(KeptReason::Replaced),
            (false, true) => CopyState::Current(Usage::default()),
            (false, false) => CopyState::Kept(unused(node)),
        };
        copies.push(VolumeCopy { node, identity: reported.identity.clone(), state });
    }
    for found in standby::copies(state, name) {
        let identity = found.copy.volumes.get(name).cloned().unwrap_or_default();
        copies.push(VolumeCopy { node: found.node, identity, state: CopyState::Standby });
    }
    copies
}

/// The nodes whose data counts as that of the volume: its services use it, or the next deploy would.
#[must_use]
pub fn current_nodes(state: &State, name: &str) -> BTreeSet<NodeId> {
    // Most volumes have one copy, and need no look at the services.
    let recorded = state.volumes.get(name).map(Volume::nodes).unwrap_or_default();
    if recorded.len() == 1 && inventory::has_record(state, name) {
        return recorded;
    }
    let counts = |copy: &VolumeCopy| copy.is_current() || copy.state == CopyState::Kept(KeptReason::Unused);
    of(state, name).into_iter().filter(counts).map(|copy| copy.node).collect()
}

/// The names of the cluster's volumes. A volume of a host belongs to the cluster once a replicated service mounts it, or has done so.
#[must_use]
pub fn names(state: &State) -> BTreeSet<&str> {
    let mut names: BTreeSet<&str> = state.volumes.keys().map(String::as_str).collect();
    names.retain(|name| !templates::is_unresolved(name) || !deployed_users(state, name).is_empty());
    let mut unclaimed = imbl::OrdMap::new();
    for (name, copy) in state.inventories.values().flatten() {
        if copy.identity.generation > 0 || is_set_aside(name) || (copy.anonymous.is_some() && !copy.empty) {
            names.insert(name);
        } else if !names.contains(name.as_str()) {
            unclaimed.insert(name.clone(), name.as_str());
        }
    }
    for service in state.services.values().filter(|service| service.spec.mode.slots().is_some()) {
        let volumes = service.task_spec.volumes.values().filter(|volume| volume.is_local());
        names.extend(volumes.flat_map(|volume| inventory::of_volume(&unclaimed, volume)).map(|(_, name)| *name));
    }
    names
}

/// Whether a user would miss the data of a copy.
fn is_precious(state: &State, name: &str, copy: &VolumeCopy) -> bool {
    let kind = state.volumes.get(name).map(|volume| &volume.kind);
    let is_expendable = match kind {
        // The data of a global service belongs to its host.
        Some(VolumeKind::Anonymous { mount, .. }) => {
            matches!(mount.slot, Slot::Node(_)) && copy.state != CopyState::Kept(KeptReason::Stranded)
        }
        _ if is_host_path(name) => {
            let misses_it = |(_, service, _): &User<'_>| {
                is_alone(service)
                    || (service.spec.mode.slots() > Some(1) && copy.state == CopyState::Kept(KeptReason::Stranded))
            };
            kind != Some(&VolumeKind::HostPath { is_local: true }) || !deployed_users(state, name).iter().any(misses_it)
        }
        _ => spec(state, name).is_some_and(|volume| volume.start_empty),
    };
    let is_empty = inventory::is_empty(state, name, copy.node);
    !is_expendable
        && match copy.state {
            CopyState::Current(_) => {
                let is_gone = is_absent(state, name, copy.node) && current_nodes(state, name).len() > 1;
                !(is_gone || (is_empty && matches!(kind, Some(VolumeKind::Anonymous { .. }))))
            }
            CopyState::Kept(KeptReason::Unused | KeptReason::Stranded) => {
                !is_empty && !is_unverified(state, name, copy.node)
            }
            // It is what remains of a lost host, or of the writes after a disk snapshot.
            CopyState::Kept(KeptReason::Replaced) if set_aside_reason(name) == Some("standby") => !is_empty,
            CopyState::Kept(KeptReason::Replaced | KeptReason::Superseded)
            | CopyState::Standby
            | CopyState::Incoming(_)
            | CopyState::Outdated => false,
        }
}

/// The nodes whose removal would lose data of a volume. Copies on different nodes have different data.
#[must_use]
pub fn irreplaceable(state: &State, name: &str) -> BTreeSet<NodeId> {
    of(state, name).iter().filter(|copy| is_precious(state, name, copy)).map(|copy| copy.node).collect()
}

/// How well a volume suits services with these names: whether one of that name has used it, and how recently any has.
pub fn affinity<'a>(state: &State, name: &str, mut names: impl Iterator<Item = &'a ServiceName>) -> (bool, u64) {
    let Some(volume) = state.volumes.get(name) else { return (false, 0) };
    (names.any(|name| volume.services().any(|key| key.service == *name)), volume.generation())
}

/// The volume that the service uses in the place of a stranded one.
#[must_use]
pub fn successor<'a>(state: &'a State, name: &'a str) -> Option<&'a str> {
    let Some(mount) = state.volumes.get(name).and_then(Volume::anonymous) else { return Some(name) };
    let mut others = state.anonymous_index.of_service(&mount.service);
    others.find(|other| anonymous::attachment(state, other).is_some_and(|(own, _)| own == mount)).map(String::as_str)
}

/// Data that a deployed service has continued without.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stranded<'a> {
    pub name: &'a str,
    pub nodes: BTreeSet<NodeId>,
    pub service: &'a ServiceKey,
}

/// See [`Stranded`].
pub fn stranded(state: &State) -> impl Iterator<Item = Stranded<'_>> {
    let is_ordinary = |name: &str, node: NodeId| {
        state.volumes.get(name).is_some_and(|volume| {
            volume.copies().all(|copy| copy.node == node || !copy.is_mountable())
                && (volume.anonymous().is_none() || anonymous::attachment(state, name).is_some())
        })
    };
    let reported =
        state.inventories.iter().flat_map(|(node, copies)| copies.iter().map(move |(name, copy)| (name, *node, copy)));
    let reported = reported.filter(|(name, _, copy)| copy.identity.generation > 0 || state.volumes.contains_key(*name));
    let recorded = state.volumes.iter().map(|(name, volume)| (name, volume.last()));
    let all = reported.map(|(name, node, _)| (name, node)).chain(recorded);
    let suspects: BTreeSet<&String> =
        all.filter(|(name, node)| !is_ordinary(name, *node)).map(|(name, _)| name).collect();
    suspects.into_iter().filter_map(move |name| {
        let stranded = CopyState::Kept(KeptReason::Stranded);
        // The task of a global service keeps a copy current that all replicas have left.
        let is_left = |node: NodeId| {
            let mut recorded = state.volumes.get(name).into_iter().flat_map(Volume::copies);
            recorded.any(|copy| copy.node == node && copy.state == stranded) && is_of_global(state, name, node)
        };
        let is_stranded = |copy: &VolumeCopy| {
            (copy.state == stranded || (copy.is_current() && is_left(copy.node)))
                && is_precious(state, name, &VolumeCopy::new(copy.node, 0, stranded.clone()))
        };
        let nodes: BTreeSet<NodeId> = of(state, name).into_iter().filter(is_stranded).map(|copy| copy.node).collect();
        nodes.first()?;
        let service = match state.volumes.get(name).and_then(Volume::anonymous) {
            Some(mount) => state.services.get_key_value(&mount.service).filter(|(_, service)| !service.removing)?.0,
            None => {
                let replicated = deployed_users(state, name).into_iter().filter_map(|(key, service, slot)| {
                    let slots = service.spec.mode.slots()?;
                    // A single replica leaves its copy only in a rename.
                    let created = Reverse(service.record.as_ref().map(|record| record.created_at));
                    Some((key, (matches!(slot, Slot::Replica(replica) if replica > slots), slots < 2, created)))
                });
                replicated.min_by_key(|(_, rank)| *rank)?.0
            }
        };
        Some(Stranded { name, nodes, service })
    })
}

/// The current copies on nodes that are down, while replicas of their service run with other copies. They are not [`stranded`],
/// because a replica that cannot start elsewhere returns to them.
pub fn unreachable(state: &State) -> impl Iterator<Item = Stranded<'_>> {
    let is_down = |node: NodeId| state.nodes.get(&node).is_some_and(|node| node.readiness == Readiness::Down);
    state.volumes.iter().filter_map(move |(name, volume)| {
        let is_missed = |copy: &&VolumeCopy| {
            is_precious(state, name, &VolumeCopy::new(copy.node, 0, CopyState::Kept(KeptReason::Stranded)))
        };
        let down = volume.copies().filter(|copy| copy.is_current() && is_down(copy.node));
        let down: BTreeSet<NodeId> = down.filter(is_missed).map(|copy| copy.node).collect();
        down.first()?;
        deployed_users(state, name).into_iter().find_map(|user @ (service, ..)| {
            let has_other_copy = |task: &Task| {
                task.is_active()
                    && matches!(task.slot, Slot::Replica(_))
                    && volume.is_on(task.node)
                    && !is_down(task.node)
            };
            let nodes = &in_use(state, name, &[user]) & &down;
            (!nodes.is_empty() && state.tasks_of(service).any(has_other_copy)).then_some(Stranded {
                name,
                nodes,
                service,
            })
        })
    })
}
