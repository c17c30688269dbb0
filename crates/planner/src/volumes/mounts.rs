//! Pure. The storage that specifications and tasks mount.

use std::borrow::Cow;

use stack_model::inventory::{VolumeClaim, is_data_path, is_system_path, overlap};
use stack_model::node::PROTOCOL_0_4;
use stack_model::spec::{MountSource, VolumeSpec};
use stack_model::{ServiceKey, Slot, Task, TaskSpec};

use super::anonymous;
use super::record::VolumeKind;
use crate::state::{Service, State};
use crate::volumes::inventory;
use crate::{partners, schedule};

/// Whether a volume name in the state is a host path.
#[must_use]
pub fn is_host_path(name: &str) -> bool {
    name.starts_with('/')
}

pub fn is_alone(service: &Service) -> bool {
    service.spec.mode.slots() == Some(1)
}

/// The full names of a task's node-local volumes.
pub(crate) fn local_volumes(spec: &TaskSpec, slot: Slot) -> impl Iterator<Item = Cow<'_, str>> {
    spec.volumes.values().filter(|volume| volume.is_local()).filter_map(move |volume| volume.name_for(slot))
}

/// Whether a volume backs a relative mount that begins with files from the client.
pub fn is_shipped(spec: &TaskSpec, name: &str) -> bool {
    let is_named = |key: &String| spec.volumes.get(key).is_some_and(|volume| volume.name.as_deref() == Some(name));
    spec.container.relative_mounts.iter().any(|(key, mount)| !mount.is_for_data() && is_named(key))
}

/// Whether no host has reported a write to the volume of a relative mount. Any host can populate such a volume from the shipped
/// files, so it does not pin a task to a node.
#[must_use]
pub fn is_unwritten(state: &State, spec: &TaskSpec, name: &str) -> bool {
    is_shipped(spec, name) && !state.volumes.contains_key(name)
}

/// Whether a service's only task could still write to an unwritten volume, for example at shutdown.
pub(crate) fn may_become_bound(state: &State, service: &Service, task: &Task) -> bool {
    let may_write = |spec: &TaskSpec| {
        let writable = spec.container.relative_mounts.iter().filter(|(_, mount)| mount.writable);
        let mut names = writable.filter_map(|(key, _)| spec.volumes.get(key)?.name.as_deref());
        names.any(|name| is_unwritten(state, spec, name))
    };
    is_alone(service) && task.spec.with_sidecars().any(may_write)
}

/// Whether a task or one of its sidecars has an anonymous volume.
pub(crate) fn has_anonymous(state: &State, task: &Task) -> bool {
    partners::with_sidecars(state, task).any(|task| !task.status.anonymous_volumes.is_empty())
}

/// Whether a task reads or writes anything that another host may lack. Shipped files that it only reads are on every host.
pub(crate) fn has_local_data(state: &State, spec: &TaskSpec) -> bool {
    spec.container.mounts.iter().any(|mount| match &mount.source {
        MountSource::Bind { path, .. } => !is_system_path(path),
        MountSource::Volume { name: None, .. } => true,
        MountSource::Volume { name: Some(key), .. } => spec.volumes.get(key).is_some_and(|volume| {
            let is_shipped = volume.name.as_ref().is_some_and(|name| is_unwritten(state, spec, name));
            volume.is_local() && !(is_shipped && mount.read_only)
        }),
        MountSource::Image { .. } | MountSource::Tmpfs { .. } => false,
    })
}

/// Whether only one task at a time may write to a volume of a service.
pub(crate) fn has_one_writer(state: &State, service: &Service) -> bool {
    service.task_spec.with_sidecars().any(|spec| {
        let has_data = |volume: &&VolumeSpec| volume.name.as_ref().is_none_or(|name| !is_unwritten(state, spec, name));
        let volume = |name: &String| spec.volumes.get(name).filter(has_data);
        spec.container.mounts.iter().filter(|mount| !mount.read_only).any(|mount| match &mount.source {
            MountSource::Volume { name: Some(name), .. } => volume(name).is_some_and(|volume| {
                (volume.per_replica || is_alone(service)) && volume.is_local() && !volume.start_empty
            }),
            _ => false,
        })
    })
}

/// Whether a service can write to files that only one host has, and that it would miss. The first write may be a dump at shutdown.
fn writes_local_data(state: &State, service: &Service) -> bool {
    let has_data = |access: Access<'_>| match access.volume {
        Some(volume) => !volume.start_empty,
        None => {
            let kind = state.volumes.get(access.name.as_ref()).map(|volume| &volume.kind);
            kind != Some(&VolumeKind::HostPath { is_local: false })
        }
    };
    accesses(&service.task_spec, Slot::Replica(1)).filter(|access| access.writes).any(has_data)
}

/// Whether a second task in a slot would write to the files that only the first one should: see [`has_one_writer`], and also the host
/// paths of a single replica and all storage of a global service.
pub(crate) fn excludes_overlap(state: &State, service: &Service) -> bool {
    let is_one_per_node = service.spec.mode.slots().is_none() || is_alone(service);
    has_one_writer(state, service) || (is_one_per_node && writes_local_data(state, service))
}

/// Whether a task is the only replica that writes to the copies on its node. Nothing then shows that its program can share them.
pub(crate) fn is_sole_writer(state: &State, service: &Service, task: &Task) -> bool {
    let is_sibling = |other: &Task| other.service == task.service && other.slot != task.slot && other.is_active();
    writes_local_data(state, service) && !state.tasks_on(task.node).any(is_sibling)
}

/// One mount of a named volume on the node's disk, or of a host path that is not a system path.
#[derive(Debug, Clone)]
pub struct Access<'a> {
    /// The full name of the volume, or the path.
    pub name: Cow<'a, str>,
    /// `None` for a path.
    pub volume: Option<&'a VolumeSpec>,
    pub writes: bool,
}

impl Access<'_> {
    /// Whether both mount some of the same files.
    pub(crate) fn overlaps(&self, other: &Access<'_>) -> bool {
        overlap(&self.name, &other.name) || overlap(self.directory(), other.directory())
    }

    /// The host path behind a volume that binds one, or else the name.
    pub(super) fn directory(&self) -> &str {
        let options = self.volume.map(|volume| &volume.driver_options);
        let is_bind = |flags: &String| flags.split(',').any(|flag| matches!(flag, "bind" | "rbind"));
        let device =
            options.filter(|options| options.get("o").is_some_and(is_bind)).and_then(|options| options.get("device"));
        device.filter(|device| is_data_path(device)).map_or(&self.name, String::as_str)
    }
}

/// The mounts of a task and its sidecars that can have data.
pub fn accesses(spec: &TaskSpec, slot: Slot) -> impl Iterator<Item = Access<'_>> {
    spec.with_sidecars().flat_map(move |spec| {
        spec.container.mounts.iter().filter_map(move |mount| {
            let (name, volume) = match &mount.source {
                MountSource::Bind { path, .. } if is_data_path(path) => (Cow::from(path.as_str()), None),
                MountSource::Volume { name: Some(key), .. } => {
                    let volume = spec.volumes.get(key).filter(|volume| volume.is_local())?;
                    (volume.name_for(slot)?, Some(volume))
                }
                MountSource::Bind { .. }
                | MountSource::Volume { name: None, .. }
                | MountSource::Image { .. }
                | MountSource::Tmpfs { .. } => return None,
            };
            Some(Access { name, volume, writes: !mount.read_only })
        })
    })
}

/// The host paths that a task or its sidecars write to.
pub fn host_paths(spec: &TaskSpec) -> impl Iterator<Item = Cow<'_, str>> {
    let all = accesses(spec, Slot::Replica(1));
    all.filter(|access| access.writes && access.volume.is_none()).map(|access| access.name)
}

/// The task specs that a service may run, with those of its sidecars. After a failed release, the stable version keeps running.
pub fn versions<'a>(state: &State, service: &'a Service) -> impl Iterator<Item = &'a TaskSpec> + use<'a> {
    let stable = service.rollout.stable().filter(|_| state.controllers_support(PROTOCOL_0_4));
    std::iter::once(&*service.task_spec)
        .chain(stable.map(|stable| &*stable.task_spec))
        .flat_map(TaskSpec::with_sidecars)
}

/// The services that use a volume and the partners of those, each with the slot that has it. For a volume shared by all slots, the
/// first slot.
pub fn services<'a, 'n>(
    state: &'a State,
    name: &'n str,
) -> impl Iterator<Item = (&'a ServiceKey, &'a Service, Slot)> + use<'a, 'n> {
    let is_anonymous = state.volumes.get(name).is_some_and(|volume| volume.anonymous().is_some());
    let named =
        (!is_anonymous).then(|| state.services.iter()).into_iter().flatten().filter_map(move |(key, service)| {
            let mut volumes = versions(state, service).flat_map(|spec| spec.volumes.values());
            Some((key, service, volumes.find_map(|volume| volume.slot_of(name))?))
        });
    named.chain(anonymous::services(state, name))
}

/// The specification of a named volume, if a service has it.
#[must_use]
pub fn spec<'a>(state: &'a State, name: &'a str) -> Option<&'a VolumeSpec> {
    let (_, service, slot) = services(state, name).next()?;
    let mut volumes = versions(state, service).flat_map(|spec| spec.volumes.values());
    volumes.find(|volume| volume.name_for(slot).as_deref() == Some(name))
}

/// The directory or device that the `driver_opts` of a deployed volume mount. No move, backup or restore reaches its files.
#[must_use]
pub fn device<'a>(state: &'a State, name: &'a str) -> Option<&'a String> {
    spec(state, name)?.driver_options.get("device")
}

/// The unfinished tasks that mount a volume.
pub fn tasks<'a>(state: &'a State, name: &'a str) -> impl Iterator<Item = &'a Task> {
    let attached = anonymous::attachment(state, name);
    state.tasks.values().filter(move |task| {
        let is_heir = attached
            .is_some_and(|(mount, node)| (&mount.service, mount.slot, node) == (&task.service, task.slot, task.node));
        let is_claimed = task.claim.as_ref().is_some_and(|claim| {
            claim.expected.contains_key(name) || claim.anonymous.values().any(|other| other == name)
        });
        // The record may have been discarded, or point to a restored copy on another node.
        let reported = || inventory::reported(state, name, task.node)?.anonymous.as_ref()?.task;
        (is_heir || is_claimed || reported() == Some(task.id) || has(&task.spec, name, task.slot))
            && schedule::occupies_slot(state, task)
    })
}

/// Whether a task checks its claim before it runs, and does not run.
pub(crate) fn is_waiting(state: &State, task: &Task) -> bool {
    // After a reboot, the task has a container that its host does not start.
    let lacks_volume =
        |claim: &VolumeClaim| claim.expected.keys().any(|name| inventory::is_missing(state, name, task.node));
    task.claim.as_ref().is_some_and(|claim| {
        task.status.container.is_none()
            || (task.status.pid.is_none() && lacks_volume(claim) && state.controllers_support(PROTOCOL_0_4))
    })
}

/// The unfinished tasks that may be using a volume, excluding those that wait because it is missing.
pub fn users<'a>(state: &'a State, name: &'a str) -> impl Iterator<Item = &'a Task> {
    let waits = move |task: &Task| is_waiting(state, task) && inventory::is_missing(state, name, task.node);
    tasks(state, name).filter(move |task| !waits(task))
}

pub(crate) fn has(spec: &TaskSpec, name: &str, slot: Slot) -> bool {
    spec.volumes.values().any(|volume| volume.name_for(slot).as_deref() == Some(name))
}
