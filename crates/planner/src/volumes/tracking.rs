//! Pure. How `apply` keeps the records in step with tasks.
//!
//! The logs of earlier releases are replayed with these rules, so they cannot change without a protocol gate. New rules belong in
//! [`super::location`] and [`super::claims`], which only the leader runs.

use std::borrow::Cow;
use std::collections::BTreeSet;

use stack_model::node::{PROTOCOL_0_2, PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::spec::{MountSource, VolumeSpec};
use stack_model::{NodeId, Phase, Readiness, ServiceKey, Slot, Task, TaskId, TaskSpec, TaskStatus};

use super::groups::{Member, avoid_each_other};
use super::mounts::{accesses, has, is_alone, is_shipped, is_unwritten, local_volumes, tasks};
use super::record::{Volume, VolumeKind};
use crate::rejected::Rejected;
use crate::state::{Service, State};
use crate::volumes::{inventory, moves};
use crate::{partners, renames, schedule};

/// Records a newly running task's volumes on its node. `with_paths` is true if all controllers support host paths.
pub(crate) fn note(state: &mut State, task: &Task, with_paths: bool) {
    let written = task.spec.container.mounts.iter().filter(|mount| with_paths && !mount.read_only);
    let paths = written.filter_map(|mount| match &mount.source {
        MountSource::Bind { path, .. } if !stack_model::inventory::is_system_path(path) => Some(Cow::from(path)),
        _ => None,
    });
    for name in local_volumes(&task.spec, task.slot).chain(paths) {
        if !is_unwritten(state, &task.spec, &name) && !reads_shipped_files(state, task, &name) {
            note_volume(state, task, &name);
        }
    }
}

/// Whether a task gets only the shipped files of a read-only relative mount. Its host may mount those without a volume.
fn reads_shipped_files(state: &State, task: &Task, name: &str) -> bool {
    let read_only = task.spec.container.relative_mounts.iter().filter(|(_, mount)| !mount.writable);
    read_only.filter_map(|(key, _)| task.spec.volumes.get(key)).any(|volume| volume.name.as_deref() == Some(name))
        && is_shipped(&task.spec, name)
        && state.volumes.get(name).is_none_or(|volume| !volume.is_on(task.node))
        && state.controllers_support(PROTOCOL_0_4)
}

/// Records what is new in a task's status: first writes to relative mounts, and the file systems of host paths.
pub(crate) fn note_status(state: &mut State, id: TaskId, before: &TaskStatus) {
    let is_changed = |task: &&Task| {
        task.status.written_volumes != before.written_volumes || task.status.host_paths != before.host_paths
    };
    let Some(task) = state.tasks.get(&id).filter(is_changed).cloned() else { return };
    for (path, is_local) in task.status.host_paths.iter().filter(|(path, _)| !before.host_paths.contains_key(*path)) {
        let has_path = task.is_active() && super::mounts::host_paths(&task.spec).any(|own| own == *path);
        if has_path && !state.volumes.contains_key(path) {
            note_volume(state, &task, path);
        }
        if let Some(volume) = state.volumes.get_mut(path) {
            volume.set_kind(VolumeKind::HostPath { is_local: *is_local });
        }
    }
    let written = task.status.written_volumes.difference(&before.written_volumes);
    for name in written.filter(|name| has(&task.spec, name, task.slot)) {
        match state.volumes.get(name) {
            // A partitioned host may report a write after another one took over. The running task's data wins.
            Some(volume) if !volume.is_on(task.node) && !task.is_active() => continue,
            Some(_) => {}
            // The mount now becomes an ordinary volume, and each replica uses the copy on its own node.
            None => {
                abandon_moves_without(state, &task, name);
                let runs = |other: &&Task| {
                    other.slot != task.slot && other.is_active() && other.status.phase == Phase::Running
                };
                let replicas =
                    state.tasks_of(&task.service).filter(runs).filter(|other| has(&other.spec, name, other.slot));
                for replica in replicas.cloned().collect::<Vec<_>>() {
                    note_volume(state, &replica, name);
                }
            }
        }
        note_volume(state, &task, name);
        // One of several replicas may have a successor by now, and the record must not hide that this has another copy.
        let is_free = state.services.get(&task.service).is_some_and(|service| !is_alone(service));
        let successor = state.tasks_in(&task.service, task.slot).find(|new| {
            new.revision > task.revision
                && new.is_active()
                && new.status.phase == Phase::Running
                && has(&new.spec, name, new.slot)
        });
        if let Some(new) = successor.filter(|_| is_free && state.controllers_support(PROTOCOL_0_4)).cloned() {
            note(state, &new, false);
        }
    }
}

/// A move that began before the first write to a relative mount would leave that data behind, and the task with nowhere to run.
fn abandon_moves_without(state: &mut State, task: &Task, written: &str) {
    let group = &partners::partner_task(state, task).unwrap_or(task).spec;
    let is_bound = state.services.get(&task.service).is_some_and(is_alone) && state.controllers_support(PROTOCOL_0_3);
    let names = group.with_sidecars().flat_map(|spec| local_volumes(spec, task.slot)).filter(|_| is_bound);
    let moving = names.filter_map(|name| {
        let moving = state.volumes.get(name.as_ref())?.moving().filter(|moving| moving.from == task.node)?;
        Some((name.into_owned(), moving.generation))
    });
    for (name, generation) in moving.collect::<Vec<_>>() {
        let reason = format!("the task has begun to write to `{written}`, which must move as well: run the move again");
        moves::abandon(state, &name, generation, &reason);
    }
}

fn note_volume(state: &mut State, task: &Task, name: &str) {
    let Slot::Replica(replica) = task.slot else { return };
    // The host may have reported the task's new copy while the record still had the outdated one.
    if let Some(claim) = task.claim.as_ref().filter(|claim| claim.stale.contains_key(name))
        && let Some(copy) = state.inventories.get_mut(&task.node).and_then(|copies| copies.get_mut(name))
    {
        copy.outdated &= claim.rejects(name, &copy.identity);
    }
    let former = former_names(state, task, name, replica);
    // The slot of a removed service may be that of another user under its former name.
    let may_return = |other: &&ServiceKey| {
        let mut users = state.services_of(&other.stack).filter(|(key, user)| **key != task.service && !user.removing);
        **other != task.service
            && users.any(|(_, user)| accesses(&user.task_spec, task.slot).any(|access| access.name == name))
    };
    let others = (replica > 1 && state.controllers_support(PROTOCOL_0_4)).then(|| {
        let users = state.volumes.get(name).into_iter().flat_map(|volume| volume.users_of_replica(replica));
        users.map(|(key, _)| key).filter(|key| may_return(key) && !former.contains(key)).cloned().collect()
    });
    let volume = state.volumes.entry(name.to_owned()).or_insert_with(|| Volume::new(task.node));
    volume.mount(task.node, &task.service, replica);
    if let Some(others) = others {
        volume.assign(&task.service, replica, &others);
    } else {
        former.iter().for_each(|key| volume.mount(task.node, key, replica));
    }
}

/// The former names of one of several replicas, if it has left their copy. A rollback to one of them must not return to that.
fn former_names(state: &State, task: &Task, name: &str, replica: u32) -> Vec<ServiceKey> {
    let is_free = state.services.get(&task.service).is_some_and(|service| !is_alone(service));
    let Some(volume) = state.volumes.get(name).filter(|_| is_free && state.controllers_support(PROTOCOL_0_4)) else {
        return Vec::new();
    };
    let left = node_of_slot(state, volume, &task.service, replica).filter(|node| *node != task.node);
    let there = volume.users_of_replica(replica).filter(|(_, node)| Some(*node) == left).map(|(key, _)| key);
    there.filter(|old| renames::likeness(state, old, &task.service).is_some()).cloned().collect()
}

/// The node on which a replica last ran with a volume, also under a former name of its service.
pub(super) fn node_of_slot(state: &State, volume: &Volume, key: &ServiceKey, replica: u32) -> Option<NodeId> {
    let own = volume.users_of_replica(replica).find(|(user, _)| *user == key).map(|(_, node)| node);
    own.or_else(|| {
        let former = volume.users_of_replica(replica).filter_map(|(user, node)| {
            renames::likeness(state, user, key).map(|likeness| (likeness.differences, likeness.age, node))
        });
        former.min().map(|(.., node)| node)
    })
}

/// The [`exclusive`] volumes of a slot and its sidecars that have data, each with its node.
pub(crate) fn needed<'a>(
    state: &'a State,
    key: &'a ServiceKey,
    service: &'a Service,
    slot: Slot,
) -> impl Iterator<Item = (NodeId, Cow<'a, str>)> {
    partners::members(key, &service.task_spec).flat_map(move |(key, spec)| {
        exclusive(service, spec, slot).filter_map(move |(volume, name)| {
            let has_begun = !state.volumes.contains_key(name.as_ref()) && !is_unwritten(state, spec, &name);
            let first = || begins(state, &key, slot, &name).filter(|node| state.nodes.contains_key(node));
            let node = if has_begun { first() } else { recorded_node(state, &key, service, volume, &name) };
            node.map(|node| (node, name))
        })
    })
}

/// The node-local volumes that a slot does not share with other replicas, with their full names.
pub(crate) fn exclusive<'a>(
    service: &'a Service,
    spec: &'a TaskSpec,
    slot: Slot,
) -> impl Iterator<Item = (&'a VolumeSpec, Cow<'a, str>)> {
    let must_stay = move |volume: &&VolumeSpec| {
        matches!(slot, Slot::Replica(_))
            && (volume.per_replica || is_alone(service))
            && volume.is_local()
            && !volume.start_empty
    };
    spec.volumes.values().filter(must_stay).filter_map(move |volume| Some((volume, volume.name_for(slot)?)))
}

/// The recorded node of an [`exclusive`] volume. The data on a removed node counts as discarded.
pub(crate) fn recorded_node(
    state: &State,
    key: &ServiceKey,
    service: &Service,
    spec: &VolumeSpec,
    name: &str,
) -> Option<NodeId> {
    let volume = state.volumes.get(name)?;
    if let Some(own) = volume.node_of_service(key).filter(|_| !spec.per_replica) {
        return state.nodes.contains_key(&own).then_some(own);
    }
    let leader = partners::partner(state, key, &service.spec.container).map_or(service, |(_, partner)| partner);
    let suits = |node: NodeId| state.nodes.get(&node).map(|node| schedule::matches_constraints(node, &leader.spec));
    let shared = if state.controllers_support(PROTOCOL_0_4) {
        if let Some(node) = inherited(state, volume, key, suits).filter(|_| !spec.per_replica) {
            return Some(node);
        }
        let is_excluded = suits(volume.first_node()) == Some(false) && !spec.per_replica;
        let other = volume.nodes_of_services().find(|node| is_excluded && suits(*node) == Some(true));
        other.unwrap_or_else(|| volume.first_node())
    } else {
        volume.last()
    };
    // Services that are pinned to different nodes each have their own volume, as in Swarm.
    let is_pinned_apart = || {
        suits(shared) == Some(false)
            && volume.services().any(|other| state.services.get(other).is_some_and(|other| !other.removing))
    };
    let follows = || {
        let is_shared =
            volume.services().next().is_none() || (state.controllers_support(PROTOCOL_0_3) && !is_pinned_apart());
        spec.per_replica || (is_shared && !has_own_copy(state, (key, service), name, shared))
    };
    follows().then_some(shared).filter(|node| state.nodes.contains_key(node))
}

/// The node of the copy that a service had under its former name. `suits` has its placement constraints.
fn inherited(
    state: &State,
    volume: &Volume,
    key: &ServiceKey,
    suits: impl Fn(NodeId) -> Option<bool>,
) -> Option<NodeId> {
    let ranked = volume.services().filter_map(|old| {
        let (node, likeness) = (volume.node_of_service(old)?, renames::likeness(state, old, key)?);
        let is_heir =
            |other| volume.node_of_service(other) == Some(node) && renames::likeness(state, old, other).is_some();
        let (is_excluded, is_taken) = (!suits(node)?, volume.services().any(is_heir));
        let is_new = is_excluded && (likeness.age > 0 || is_taken);
        (!is_new).then_some((likeness.differences, likeness.age > 0, is_excluded, is_taken, likeness.age, node))
    });
    ranked.min().map(|(.., node)| node)
}

/// Whether a single replica begins its own copy of a volume, although `node` has one. Either an anti-affinity keeps it from the users
/// of that copy, or it was placed before they began it, and they have a copy on each of their nodes or are pinned apart from it.
pub(crate) fn has_own_copy(state: &State, (key, service): Member<'_>, name: &str, node: NodeId) -> bool {
    let leader = partners::partner(state, key, &service.spec.container).unwrap_or((key, service));
    let mounts = |task: &&Task| task.is_active() && has(&task.spec, name, task.slot);
    let users = || state.tasks_on(node).filter(mounts).filter_map(|task| state.services.get_key_value(&task.service));
    let is_avoided = |other: Member<'_>| other.0 != leader.0 && !other.1.removing && avoid_each_other(leader, other);
    let is_placed_apart = |task: &Task| {
        let could_share = |(_, user): Member<'_>| {
            is_alone(user)
                && state.nodes.get(&task.node).is_some_and(|own| schedule::matches_constraints(own, &user.spec))
        };
        task.claim.as_ref().is_some_and(|claim| !claim.confirmed)
            && task.node != node
            && state.is_up(task.node)
            && users().map(could_share).max() == Some(false)
    };
    state.controllers_support(PROTOCOL_0_4)
        && (users().any(is_avoided) || state.tasks_of(key).filter(mounts).any(is_placed_apart))
}

/// The node of the first task that uses a volume, since that task may write before the leader learns that it started. A
/// node that was lost while preparing the task is ignored.
fn begins(state: &State, key: &ServiceKey, slot: Slot, name: &str) -> Option<NodeId> {
    let is_up = |node: NodeId| state.nodes.get(&node).is_some_and(|node| node.readiness == Readiness::Ready);
    let mut tasks = state.tasks_in(key, slot).filter(|task| !task.held && schedule::occupies_slot(state, task));
    let first = tasks.find(|task| {
        // Such a task does not start until its volumes are recorded.
        if task.claim.as_ref().is_some_and(|claim| !claim.confirmed) {
            return is_up(task.node) && has(&task.spec, name, slot);
        }
        let may_run = is_up(task.node) || task.status.phase >= Phase::Starting || task.status.container.is_some();
        may_run && has(&task.spec, name, slot)
    })?;
    Some(first.node)
}

/// The volumes that [`moves::VolumeChange::Move`] moves: one, and the others that its tasks need on the same node.
pub(crate) fn moved_together(state: &State, name: &str) -> BTreeSet<String> {
    let mut together = BTreeSet::from([name.to_owned()]);
    let mut new = vec![name.to_owned()];
    let home = state.volumes.get(name).map(Volume::last);
    while let Some(next) = new.pop() {
        for (key, service, slot) in super::services(state, &next) {
            for (node, volume) in needed(state, key, service, slot) {
                if Some(node) == home && together.insert(volume.clone().into_owned()) {
                    new.push(volume.into_owned());
                }
            }
        }
    }
    together
}

/// Discards a volume's data, so that its tasks may start on other nodes with an empty one.
pub(crate) fn forget(state: &mut State, name: &str) -> Result<(), Rejected> {
    // The volume's first task may have started on a host that was lost immediately afterwards.
    let may_exist = state.controllers_support(PROTOCOL_0_2) && tasks(state, name).next().is_some();
    if !state.volumes.contains_key(name) && !may_exist && inventory::holders(state, name).is_empty() {
        return Err(Rejected::UnknownClusterVolume { volume: name.to_owned() });
    }
    let is_anonymous = state.volumes.get(name).is_some_and(|volume| volume.anonymous().is_some());
    let has_it = |task: &&Task| is_anonymous || local_volumes(&task.spec, task.slot).any(|volume| volume == name);
    let is_up = |task: &&Task| state.nodes.get(&task.node).is_some_and(|node| node.readiness != Readiness::Down);
    if let Some(task) = tasks(state, name).filter(has_it).find(|task| task.status.ready && is_up(task)) {
        return Err(Rejected::volume_in_use(name, task));
    }
    inventory::give_up(state, name);
    super::anonymous::drop_record(state, name);
    Ok(())
}
