//! Pure. Tracks which nodes have each volume's data. A named volume is a directory on one node. A single-replica
//! service runs only on that node, so it never starts with an empty volume. A replica of a larger service returns to
//! its node if possible.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::path::Path;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use stack_model::inventory::VolumeIdentity;
use stack_model::node::{ABANDONS_MOVES, MOVES_VOLUMES, REPORTS_VOLUMES};
use stack_model::spec::{MountSource, VolumeSpec};
use stack_model::{NodeId, Phase, Readiness, ServiceKey, Slot, Task, TaskSpec};

use crate::moves::{self, FailedMove, LastBackup, VolumeMove};
use crate::rejected::Rejected;
use crate::standby::{self, Promotion};
use crate::state::{Service, State};
use crate::{inventory, schedule, sidecars};

/// The nodes that have the data of one volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeHome {
    /// The node that most recently ran a task with this volume.
    pub last: NodeId,
    /// The most recent node of each replica.
    #[serde(default)]
    pub replicas: OrdMap<u32, NodeId>,
    /// The most recent node of each service's first replica. Empty if recorded by a release without this field.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub services: OrdMap<ServiceKey, NodeId>,
    /// The copy that is expected on each of these nodes.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub identities: OrdMap<NodeId, VolumeIdentity>,
    /// The move in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<VolumeMove>,
    /// The last move, if it was abandoned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed: Option<FailedMove>,
    /// Nodes with an outdated copy for the leader to remove, each with its newest outdated generation.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub outdated: OrdMap<NodeId, u64>,
    /// The last scheduled backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<LastBackup>,
    /// A standby copy on `last` is authoritative but has not been turned into a volume yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub promotion: Option<Promotion>,
    /// Nodes that had the data before a promotion and must set it aside, each with its newest superseded generation.
    #[serde(default, skip_serializing_if = "OrdMap::is_empty")]
    pub superseded: OrdMap<NodeId, u64>,
    /// A human-readable reason why the volume's standby copy is not being updated or promoted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby_problem: Option<String>,
}

impl VolumeHome {
    pub(crate) fn new(node: NodeId) -> Self {
        Self {
            last: node,
            replicas: OrdMap::new(),
            services: OrdMap::new(),
            identities: OrdMap::new(),
            moving: None,
            failed: None,
            outdated: OrdMap::new(),
            backup: None,
            promotion: None,
            superseded: OrdMap::new(),
            standby_problem: None,
        }
    }

    /// Records that all data is now on one node.
    pub(crate) fn settle(&mut self, node: NodeId) {
        self.last = node;
        self.promotion = None;
        self.superseded.remove(&node);
        self.replicas = self.replicas.keys().map(|replica| (*replica, node)).collect();
        self.services = self.services.keys().map(|service| (service.clone(), node)).collect();
    }

    /// Records that the data is now on one node, in a copy that has not been reported yet and has at least this
    /// generation.
    pub(crate) fn expect_copy(&mut self, node: NodeId, generation: u64) {
        let generation = self.identities.values().map(|identity| identity.generation).fold(generation, u64::max);
        self.identities = OrdMap::unit(node, VolumeIdentity { id: None, generation });
    }

    /// Transfers a host's records to its replacement.
    pub(crate) fn replace_node(&mut self, old: NodeId, new: NodeId) {
        let replaced = |node: NodeId| if node == old { new } else { node };
        self.last = replaced(self.last);
        self.replicas = self.replicas.iter().map(|(replica, node)| (*replica, replaced(*node))).collect();
        self.services = self.services.iter().map(|(key, node)| (key.clone(), replaced(*node))).collect();
        self.identities = self.identities.iter().map(|(node, found)| (replaced(*node), found.clone())).collect();
    }

    /// Records that a node no longer has data. Returns false if no node has any left.
    pub(crate) fn leave(&mut self, node: NodeId) -> bool {
        self.replicas = std::mem::take(&mut self.replicas).into_iter().filter(|(_, home)| *home != node).collect();
        self.services = std::mem::take(&mut self.services).into_iter().filter(|(_, home)| *home != node).collect();
        self.outdated.remove(&node);
        self.identities.remove(&node);
        if self.last == node {
            let Some(other) = self.replicas.values().chain(self.services.values()).next().copied() else {
                return false;
            };
            self.last = other;
        }
        true
    }

    /// The nodes that must not remove the volume, including the target of a move, whose copy is about to become
    /// authoritative.
    pub(crate) fn keepers(&self) -> BTreeSet<NodeId> {
        self.nodes().into_iter().chain(self.moving.as_ref().map(|moving| moving.to)).collect()
    }

    /// The nodes that ran tasks with this volume.
    #[must_use]
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.replicas.values().chain(self.services.values()).chain([&self.last]).copied().collect()
    }
}

/// Whether the volume's data is on one node's disk: not on shared storage, and not in memory.
pub(crate) fn is_local(volume: &VolumeSpec) -> bool {
    const ELSEWHERE: [&str; 9] = ["nfs", "cifs", "smb", "ceph", "glusterfs", "9p", "fuse", "tmpfs", "ramfs"];
    let kind = volume.driver_options.get("type").map(|kind| kind.to_ascii_lowercase());
    let is_elsewhere = kind.is_some_and(|kind| ELSEWHERE.iter().any(|known| kind.starts_with(known)));
    volume.driver.as_deref().is_none_or(|driver| driver == "local") && !is_elsewhere
}

/// The full names of a task's node-local volumes.
pub(crate) fn local_volumes(spec: &TaskSpec, slot: Slot) -> impl Iterator<Item = Cow<'_, str>> {
    spec.volumes.values().filter(|volume| is_local(volume)).filter_map(move |volume| volume.name_for(slot))
}

/// Whether a volume backs a relative mount and no host has reported a write to it. Any host can populate such a volume
/// from the shipped files, so it does not pin a task to a node.
pub(crate) fn is_unwritten(homes: &OrdMap<String, VolumeHome>, spec: &TaskSpec, name: &str) -> bool {
    let is_named = |key: &String| spec.volumes.get(key).is_some_and(|volume| volume.name.as_deref() == Some(name));
    let mut mounts = spec.container.relative_mounts.iter();
    mounts.any(|(key, mount)| !mount.is_for_data() && is_named(key)) && !homes.contains_key(name)
}

/// The full names of the volumes of a task's writable relative mounts.
pub(crate) fn relative(spec: &TaskSpec) -> impl Iterator<Item = &str> {
    let writable = spec.container.relative_mounts.iter().filter(|(_, mount)| mount.writable);
    writable.filter_map(|(key, _)| spec.volumes.get(key)?.name.as_deref())
}

/// The full names of a task's volumes whose writes are visible to other services' tasks on the same node.
pub(crate) fn shareable(spec: &TaskSpec) -> impl Iterator<Item = &str> {
    let is_shareable = |(key, volume): &(&String, &VolumeSpec)| {
        let is_written = spec.container.relative_mounts.get(*key).is_none_or(|mount| mount.writable);
        is_written && is_local(volume) && !volume.per_replica
    };
    spec.volumes.iter().filter(is_shareable).filter_map(|(_, volume)| volume.name.as_deref())
}

/// Whether a service's only task could still write to an unwritten volume, for example at shutdown.
pub(crate) fn may_become_bound(state: &State, service: &Service, task: &Task) -> bool {
    let may_write = |spec: &TaskSpec| relative(spec).any(|name| is_unwritten(&state.volumes, spec, name));
    is_alone(service) && task.spec.with_sidecars().any(may_write)
}

/// Whether a task or one of its sidecars has an anonymous volume.
pub(crate) fn has_anonymous(state: &State, task: &Task) -> bool {
    sidecars::with_sidecars(state, task).any(|task| !task.status.anonymous_volumes.is_empty())
}

/// The node with the anonymous volumes of a slot.
pub(crate) fn anonymous_node(state: &State, key: &ServiceKey, slot: Slot) -> Option<NodeId> {
    let with_volumes = state.tasks_in(key, slot).filter(|task| has_anonymous(state, task));
    with_volumes.max_by_key(|task| task.revision).map(|task| task.node)
}

/// The node of a slot's last task, if that task may have written to a relative mount without the leader knowing yet.
pub(crate) fn former_node(state: &State, key: &ServiceKey, service: &Service, slot: Slot) -> Option<NodeId> {
    let last =
        state.tasks_in(key, slot).filter(|task| task.status.container.is_some()).max_by_key(|task| task.revision)?;
    may_become_bound(state, service, last).then_some(last.node)
}

/// The host directories that a task writes to, excluding system directories.
fn host_paths(spec: &TaskSpec) -> impl Iterator<Item = &str> {
    let written = spec.container.mounts.iter().filter(|mount| !mount.read_only);
    let paths = written.filter_map(|mount| match &mount.source {
        MountSource::Bind { path, .. } => Some(path.as_str()),
        MountSource::Volume { .. } | MountSource::Image { .. } | MountSource::Tmpfs { .. } => None,
    });
    paths.filter(|path| !is_system(path))
}

/// Whether every host has this path.
fn is_system(path: &str) -> bool {
    const SYSTEM: [&str; 7] = ["/dev", "/etc", "/proc", "/run", "/sys", "/tmp", "/var/run"];
    SYSTEM.iter().any(|system| Path::new(path).starts_with(system))
}

/// Whether a task reads or writes anything that another host may lack. Shipped files that it only reads are on every host.
pub(crate) fn has_local_data(state: &State, spec: &TaskSpec) -> bool {
    spec.container.mounts.iter().any(|mount| match &mount.source {
        MountSource::Bind { path, .. } => !is_system(path),
        MountSource::Volume { name: None, .. } => true,
        MountSource::Volume { name: Some(key), .. } => spec.volumes.get(key).is_some_and(|volume| {
            let is_shipped = volume.name.as_ref().is_some_and(|name| is_unwritten(&state.volumes, spec, name));
            is_local(volume) && !(is_shipped && mount.read_only)
        }),
        MountSource::Image { .. } | MountSource::Tmpfs { .. } => false,
    })
}

/// Whether a volume name in the state is a host path. Such names are internal to the planner.
#[must_use]
pub fn is_host_path(name: &str) -> bool {
    name.starts_with('/')
}

/// Records a newly running task's volumes on its node. `with_paths` is true if all controllers support host paths.
pub(crate) fn note(homes: &mut OrdMap<String, VolumeHome>, task: &Task, with_paths: bool) {
    let paths = host_paths(&task.spec).filter(|_| with_paths).map(Cow::from);
    for name in local_volumes(&task.spec, task.slot).chain(paths) {
        if !is_unwritten(homes, &task.spec, &name) {
            note_volume(homes, task, &name);
        }
    }
}

/// Records the first reported writes to a task's relative mounts. `before` lists the mounts already written according
/// to the task's previous report.
pub(crate) fn note_written(state: &mut State, id: stack_model::TaskId, before: &BTreeSet<String>) {
    let Some(task) = state.tasks.get(&id).filter(|task| task.status.written_volumes != *before).cloned() else {
        return;
    };
    for name in task.status.written_volumes.difference(before).filter(|name| has(&task.spec, name, task.slot)) {
        match state.volumes.get(name) {
            // A partitioned host may report a write after another one took over. The running task's data wins.
            Some(home) if !home.nodes().contains(&task.node) && !task.is_active() => continue,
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
                    note_volume(&mut state.volumes, &replica, name);
                }
            }
        }
        note_volume(&mut state.volumes, &task, name);
    }
}

/// A move that began before the first write to a relative mount would leave that data behind, and the task with nowhere to run.
fn abandon_moves_without(state: &mut State, task: &Task, written: &str) {
    let group = &sidecars::partner_task(state, task).unwrap_or(task).spec;
    let is_bound = state.services.get(&task.service).is_some_and(is_alone) && state.controllers_support(ABANDONS_MOVES);
    let names = group.with_sidecars().flat_map(|spec| local_volumes(spec, task.slot)).filter(|_| is_bound);
    let moving = names.filter_map(|name| {
        let moving = state.volumes.get(name.as_ref())?.moving.as_ref().filter(|moving| moving.from == task.node)?;
        Some((name.into_owned(), moving.generation))
    });
    for (name, generation) in moving.collect::<Vec<_>>() {
        let reason = format!("the task has begun to write to `{written}`, which must move as well: run the move again");
        // This change is never rejected.
        let _ = moves::change(state, &name, moves::VolumeChange::Abandon { generation, reason });
    }
}

fn note_volume(homes: &mut OrdMap<String, VolumeHome>, task: &Task, name: &str) {
    let Slot::Replica(replica) = task.slot else { return };
    let home = homes.entry(name.to_owned()).or_insert_with(|| VolumeHome::new(task.node));
    home.last = task.node;
    // This node's copy is in use again.
    home.outdated.remove(&task.node);
    home.replicas.insert(replica, task.node);
    if replica == 1 {
        home.services.insert(task.service.clone(), task.node);
    }
}

pub(crate) fn is_alone(service: &Service) -> bool {
    service.spec.mode.slots() == Some(1)
}

/// Whether only one task at a time may write to a volume of a service.
pub(crate) fn has_one_writer(state: &State, service: &Service) -> bool {
    service.task_spec.with_sidecars().any(|spec| {
        let has_data =
            |volume: &&VolumeSpec| volume.name.as_ref().is_none_or(|name| !is_unwritten(&state.volumes, spec, name));
        let volume = |name: &String| spec.volumes.get(name).filter(has_data);
        spec.container.mounts.iter().filter(|mount| !mount.read_only).any(|mount| match &mount.source {
            MountSource::Volume { name: Some(name), .. } => volume(name).is_some_and(|volume| {
                (volume.per_replica || is_alone(service)) && is_local(volume) && !volume.start_empty
            }),
            _ => false,
        })
    })
}

/// The node that has the data of a slot.
pub(crate) fn home(state: &State, service: &Service, slot: Slot) -> Option<NodeId> {
    let Slot::Replica(replica) = slot else { return None };
    let paths = service.task_spec.with_sidecars().flat_map(host_paths).map(Cow::from);
    service.task_spec.with_sidecars().flat_map(|spec| local_volumes(spec, slot)).chain(paths).find_map(|name| {
        let home = state.volumes.get(name.as_ref())?;
        let node = home.replicas.get(&replica).copied().or_else(|| is_alone(service).then_some(home.last))?;
        state.nodes.contains_key(&node).then_some(node)
    })
}

/// A directory on another host that the slot's last task wrote to, if the new task does not start there.
#[must_use]
pub fn left_path<'a>(state: &'a State, service: &'a Service, slot: Slot, node: NodeId) -> Option<(&'a str, NodeId)> {
    let Slot::Replica(replica) = slot else { return None };
    host_paths(&service.task_spec).find_map(|path| {
        let home = state.volumes.get(path)?;
        let previous = home.replicas.get(&replica).copied().filter(|previous| state.nodes.contains_key(previous))?;
        (previous != node).then_some((path, previous))
    })
}

/// The volumes whose data a slot requires, and the nodes that have it: those of a single-replica service, and
/// per-replica volumes. It includes those of sidecars.
pub fn needed<'a>(
    state: &'a State,
    key: &'a ServiceKey,
    service: &'a Service,
    slot: Slot,
) -> impl Iterator<Item = (NodeId, Cow<'a, str>)> {
    sidecars::members(key, &service.task_spec).flat_map(move |(key, spec)| {
        exclusive(service, spec, slot).filter_map(move |(volume, name)| {
            let has_begun = !state.volumes.contains_key(name.as_ref()) && !is_unwritten(&state.volumes, spec, &name);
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
            && is_local(volume)
            && !volume.start_empty
    };
    spec.volumes.values().filter(must_stay).filter_map(move |volume| Some((volume, volume.name_for(slot)?)))
}

/// The recorded node of an [`exclusive`] volume. The data on a removed node counts as discarded.
pub(crate) fn recorded_node(
    state: &State,
    key: &ServiceKey,
    service: &Service,
    volume: &VolumeSpec,
    name: &str,
) -> Option<NodeId> {
    let home = state.volumes.get(name)?;
    // Services that are pinned to different nodes each have their own volume, as in Swarm.
    let is_pinned_apart = || {
        let service = sidecars::partner(state, key, &service.spec.container).map_or(service, |(_, partner)| partner);
        state.nodes.get(&home.last).is_some_and(|node| !schedule::matches_constraints(node, &service.spec))
            && home.services.keys().any(|other| state.services.get(other).is_some_and(|other| !other.removing))
    };
    let follows_last = || {
        volume.per_replica
            || home.services.is_empty()
            || (state.controllers_support(REPORTS_VOLUMES) && !is_pinned_apart())
    };
    let own = home.services.get(key).filter(|_| !volume.per_replica).copied();
    own.or_else(|| follows_last().then_some(home.last)).filter(|node| state.nodes.contains_key(node))
}

/// The volumes of a slot that have no record, each with the nodes that have reported it.
pub(crate) fn unrecorded<'a>(state: &State, service: &'a Service, slot: Slot) -> Vec<(Cow<'a, str>, BTreeSet<NodeId>)> {
    let with_data = service.task_spec.with_sidecars().flat_map(|spec| {
        exclusive(service, spec, slot).map(|(_, name)| name).filter(|name| !is_unwritten(&state.volumes, spec, name))
    });
    let with_holders = with_data.map(|name| {
        let holders = inventory::holders(state, &name);
        (name, holders)
    });
    with_holders.filter(|(_, holders)| !holders.is_empty()).collect()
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

/// The node that a slot is pinned to, and the volume whose only copy is there.
#[must_use]
pub fn bound<'a>(
    state: &'a State,
    key: &'a ServiceKey,
    service: &'a Service,
    slot: Slot,
) -> Option<(NodeId, Cow<'a, str>)> {
    // If there are several nodes, prefer one that is down, so that the task waits for it.
    let is_up = |id: NodeId| state.nodes.get(&id).is_some_and(|node| node.readiness == Readiness::Ready);
    needed(state, key, service, slot).min_by_key(|(node, _)| is_up(*node))
}

/// Explains why no single node has all of a slot's volumes.
pub(crate) fn apart(state: &State, key: &ServiceKey, service: &Service, slot: Slot) -> Option<String> {
    let mut needed = needed(state, key, service, slot);
    let (node, volume) = needed.next()?;
    let (other, elsewhere) = needed.find(|(other, _)| *other != node)?;
    let (first, second) = (moves::node_name(state, node), moves::node_name(state, other));
    if let Some((down, lost)) = [(node, &volume), (other, &elsewhere)].into_iter().find(|(node, _)| !state.is_up(*node))
    {
        return Some(waits(state, down, lost, "is down"));
    }
    Some(format!(
        "volume `{volume}` is on {first}, but volume `{elsewhere}` is on {second}. To put them on one host: stack \
         volume move {elsewhere} --to {first}"
    ))
}

/// The services that use a volume and the partners of those, each with the slot that has it. For a volume shared by all slots, the
/// first slot.
pub fn services<'a>(state: &'a State, name: &'a str) -> impl Iterator<Item = (&'a ServiceKey, &'a Service, Slot)> {
    let replica = name.rsplit_once('.').and_then(|(_, number)| number.parse().ok()).map(Slot::Replica);
    state.services.iter().filter_map(move |(key, service)| {
        let mut slots = [Some(Slot::Replica(1)), replica].into_iter().flatten();
        Some((key, service, slots.find(|slot| service.task_spec.with_sidecars().any(|spec| has(spec, name, *slot)))?))
    })
}

/// The specification of a volume, if a service has it.
#[must_use]
pub fn spec<'a>(state: &'a State, name: &'a str) -> Option<&'a VolumeSpec> {
    let (_, service, slot) = services(state, name).next()?;
    let mut volumes = service.task_spec.with_sidecars().flat_map(|spec| spec.volumes.values());
    volumes.find(|volume| volume.name_for(slot).as_deref() == Some(name))
}

/// The volumes of deployed services whose data is only on this node. A volume with the same name on another node is not
/// a copy: it belongs to another service or replica.
pub fn only_on(state: &State, node: NodeId) -> impl Iterator<Item = &str> {
    state.volumes.keys().map(String::as_str).filter(move |name| is_only_on(state, name, node))
}

/// See [`only_on`].
#[must_use]
pub fn is_only_on(state: &State, name: &str, node: NodeId) -> bool {
    let Some(home) = state.volumes.get(name).filter(|home| home.nodes().contains(&node)) else { return false };
    let has_it = |other: &NodeId| {
        state.nodes.contains_key(other) && (*other == node || !inventory::is_missing(state, name, *other))
    };
    let is_last_node = home.nodes().into_iter().filter(has_it).eq([node]);
    let has_single_task_here = |(key, service, _): (&ServiceKey, &Service, Slot)| {
        matches!(service.spec.mode.slots(), Some(0 | 1)) && home.services.get(key) == Some(&node)
    };
    (is_last_node || services(state, name).any(has_single_task_here))
        && spec(state, name).is_some_and(|volume| !volume.start_empty)
}

/// The unfinished tasks that mount a volume.
pub fn tasks<'a>(state: &'a State, name: &'a str) -> impl Iterator<Item = &'a Task> {
    state.tasks.values().filter(move |task| schedule::occupies_slot(state, task) && has(&task.spec, name, task.slot))
}

/// The unfinished tasks that may be using a volume, excluding those that wait because it is missing.
pub fn users<'a>(state: &'a State, name: &'a str) -> impl Iterator<Item = &'a Task> {
    let waits = move |task: &Task| {
        task.claim.is_some() && task.status.container.is_none() && inventory::is_missing(state, name, task.node)
    };
    tasks(state, name).filter(move |task| !waits(task))
}

fn has(spec: &TaskSpec, name: &str, slot: Slot) -> bool {
    spec.volumes.values().any(|volume| volume.name_for(slot).as_deref() == Some(name))
}

/// Explains why a task waits for its data, and how to resolve that.
pub(crate) fn waits(state: &State, node: NodeId, volume: &str, problem: &str) -> String {
    let Some(found) = state.nodes.get(&node) else {
        return format!("volume `{volume}` is on {node}, which left the cluster");
    };
    let since = i64::try_from(found.readiness_since.0).ok();
    let since = since.and_then(|since| jiff::Timestamp::from_millisecond(since).ok());
    let promote = standby::newest(state, volume).filter(|found| state.is_up(found.node));
    let promote =
        promote.map(|_| format!(" use its standby copy (stack volume promote {volume}),")).unwrap_or_default();
    let (problem, remedies) = match (found.readiness, since) {
        (Readiness::Down, Some(since)) => (
            format!("has been down since {}", since.strftime("%Y-%m-%d %H:%M UTC")),
            format!(
                "Start the host,{promote} restore a backup on another one (stack volume restore {volume} FILE \
                 --node NODE), or discard the data (stack volume forget {volume})"
            ),
        ),
        _ => (problem.to_owned(), format!("To move it: stack volume move {volume} --to NODE")),
    };
    format!("volume `{volume}` is on {}, which {problem}: on another host it would be empty. {remedies}", found.name)
}

/// Discards a volume's data, so that its tasks may start on other nodes with an empty one.
pub(crate) fn forget(state: &mut State, name: &str) -> Result<(), Rejected> {
    // The volume's first task may have started on a host that was lost immediately afterwards.
    let may_exist = state.controllers_support(MOVES_VOLUMES) && tasks(state, name).next().is_some();
    if !state.volumes.contains_key(name) && !may_exist && inventory::holders(state, name).is_empty() {
        return Err(Rejected::UnknownClusterVolume { volume: name.to_owned() });
    }
    let has_it = |task: &&Task| local_volumes(&task.spec, task.slot).any(|volume| volume == name);
    let is_up = |task: &&Task| state.nodes.get(&task.node).is_some_and(|node| node.readiness != Readiness::Down);
    let used = state.tasks.values().filter(has_it).find(|task| task.status.ready && is_up(task));
    if let Some(task) = used {
        return Err(Rejected::VolumeInUse { volume: name.to_owned(), service: task.service.clone() });
    }
    inventory::give_up(state, name);
    state.volumes.remove(name);
    Ok(())
}
