//! Pure. Anonymous volumes, such as an image's `VOLUME`. Only hosts know them, so their records come from inventories. A slot
//! continues with the volume that its newest task has mounted; the others are kept.

use std::borrow::Cow;
use std::collections::BTreeMap;

use imbl::{OrdMap, OrdSet};
use stack_model::inventory::{AnonymousMount, AnonymousVolume};
use stack_model::spec::MountSource;
use stack_model::{NodeId, ServiceKey, Slot, StackName, Task, TaskSpec};

use super::record::{Volume, VolumeKind};
use crate::partners;
use crate::shared_map::sides;
use crate::state::{Service, State};
use crate::volumes::inventory;

/// The names of the anonymous volumes of each service, by slot.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct AnonymousIndex(OrdMap<ServiceKey, OrdSet<(Slot, String)>>);

impl AnonymousIndex {
    pub(crate) fn follow(&mut self, before: &OrdMap<String, Volume>, after: &OrdMap<String, Volume>) {
        let entry = |side: Option<(&String, &Volume)>| {
            let (name, mount) = side.and_then(|(name, volume)| Some((name, volume.anonymous()?)))?;
            Some((mount.service.clone(), (mount.slot, name.clone())))
        };
        for (old, new) in before.diff(after).map(sides) {
            if let Some((service, volume)) = entry(old)
                && let Some(volumes) = self.0.get_mut(&service)
            {
                volumes.remove(&volume);
                if volumes.is_empty() {
                    self.0.remove(&service);
                }
            }
            if let Some((service, volume)) = entry(new) {
                self.0.entry(service).or_default().insert(volume);
            }
        }
    }

    pub(crate) fn of_service(&self, key: &ServiceKey) -> impl Iterator<Item = &String> + use<'_> {
        self.0.get(key).into_iter().flatten().map(|(_, name)| name)
    }

    fn of_slot(&self, key: &ServiceKey, slot: Slot) -> impl Iterator<Item = &String> + use<'_> {
        let from = self.0.get(key).into_iter().flat_map(move |volumes| volumes.range((slot, String::new())..));
        from.take_while(move |(other, _)| *other == slot).map(|(_, name)| name)
    }
}

/// An anonymous volume that its slot continues with.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Attached<'a> {
    pub(crate) name: &'a str,
    pub(crate) mount: &'a AnonymousMount,
    pub(crate) node: NodeId,
    pub(crate) revision: u64,
}

/// The newest volume for each path of one service's slot. A removed node counts, so that no older data takes its place.
fn newest<'a>(state: &'a State, key: &ServiceKey, slot: Slot) -> Vec<Attached<'a>> {
    let mut by_path: BTreeMap<&str, Attached<'a>> = BTreeMap::new();
    for name in state.anonymous_index.of_slot(key, slot) {
        let Some(volume) = state.volumes.get(name) else { continue };
        let VolumeKind::Anonymous { mount, revision: Some(revision) } = &volume.kind else { continue };
        if by_path.get(mount.path.as_str()).is_none_or(|other| other.revision < *revision) {
            by_path.insert(&mount.path, Attached { name, mount, node: volume.last(), revision: *revision });
        }
    }
    by_path.into_values().collect()
}

/// Whether a version of the service mounts something else at the path.
fn is_covered(spec: &TaskSpec, anonymous: &AnonymousMount) -> bool {
    let mut at_path = spec.container.mounts.iter().filter(|mount| mount.target == anonymous.path.trim_end_matches('/'));
    at_path.any(|mount| !matches!(mount.source, MountSource::Volume { name: None, .. }))
}

/// The anonymous volumes that the next task of a slot and its sidecars get. Those of one service are on one node. A service that has
/// just become a sidecar may have its own on another.
pub(crate) fn of_slot<'a>(state: &'a State, key: &ServiceKey, spec: &TaskSpec, slot: Slot) -> Vec<Attached<'a>> {
    let of_member = |(key, spec): (Cow<'_, ServiceKey>, &TaskSpec)| {
        let mut all = newest(state, &key, slot);
        all.retain(|volume| !is_covered(spec, volume.mount));
        let node = all.iter().max_by_key(|volume| volume.revision).map(|volume| volume.node);
        all.retain(|volume| Some(volume.node) == node && state.nodes.contains_key(&volume.node));
        all
    };
    partners::members(key, spec).flat_map(of_member).collect()
}

/// The mount and the node of a volume, if it is an anonymous one that its slot continues with.
pub fn attachment<'a>(state: &'a State, name: &str) -> Option<(&'a AnonymousMount, NodeId)> {
    let mount = state.volumes.get(name)?.anonymous()?;
    let found = newest(state, &mount.service, mount.slot).into_iter().find(|volume| volume.name == name)?;
    Some((mount, found.node))
}

/// The service of an attached volume and its partner, unless the slot was scaled away. The first slot remains at 0 replicas.
pub(super) fn services<'a>(
    state: &'a State,
    name: &str,
) -> impl Iterator<Item = (&'a ServiceKey, &'a Service, Slot)> + use<'a> {
    let found = attachment(state, name).and_then(|(mount, _)| {
        let (key, service) = state.services.get_key_value(&mount.service)?;
        let has_slot = match (mount.slot, service.spec.mode.slots()) {
            (Slot::Replica(number), Some(count)) => number <= count.max(1),
            (Slot::Node(_), None) => true,
            (Slot::Replica(_), None) | (Slot::Node(_), Some(_)) => false,
        };
        let all = std::iter::once((key, service)).chain(partners::partner(state, key, &service.spec.container));
        (has_slot && !is_covered(&service.task_spec, mount))
            .then(|| all.map(|(key, service)| (key, service, mount.slot)))
    });
    found.into_iter().flatten()
}

/// Records the anonymous volumes in a node's inventory.
pub(crate) fn record(state: &mut State, node: NodeId) {
    for (name, copy) in &state.inventories.get(&node).cloned().unwrap_or_default() {
        let Some(reported) = copy.anonymous.as_ref().filter(|_| !copy.outdated) else { continue };
        let task = reported.task.and_then(|id| state.tasks.get(&id)).filter(|task| task.node == node);
        // A canary has volumes of its own, which take the place of the others only once their task has ended.
        let is_first = |task: &&Task| {
            let is_older = |other: &Task| {
                other.revision < task.revision && other.status.anonymous_volumes.contains(&reported.mount.path)
            };
            !state.tasks_in(&task.service, task.slot).any(|other| other.is_active() && is_older(other))
        };
        let since_backup = |revision: &u64| {
            let found = state.reconciliation.as_ref().filter(|_| state.is_pending(node));
            found.is_some_and(|found| (found.backup + 1..found.resumed).contains(revision))
        };
        let stored = reported.revision.filter(since_backup);
        let mounted_at = task.filter(is_first).map(|task| task.revision).max(stored);
        let revision = match state.volumes.get(name).filter(|_| inventory::has_record(state, name)) {
            Some(volume) => match volume.kind {
                VolumeKind::Anonymous { revision, .. }
                    if mounted_at > revision
                        && volume.is_on(node)
                        && (revision.or(stored).is_some() || task.is_some_and(Task::is_active)) =>
                {
                    mounted_at
                }
                VolumeKind::Anonymous { .. } | VolumeKind::Named | VolumeKind::HostPath { .. } => continue,
            },
            None => {
                // A volume that a restored state does not know is newer than all that it does.
                let restored = state.reconciliation.as_ref().map(|found| found.backup + 1);
                let unknown = restored.or_else(|| state.stacks.get(&reported.mount.service.stack).map(|_| 0));
                let revision = if task.is_some() { mounted_at } else { stored.or(unknown) };
                // This may be the source of a move, whose target does not know the mount yet.
                let holders = inventory::holders(state, name);
                let newer = holders.first().filter(|_| task.is_none() && !holders.contains(&node));
                inventory::settle(state, name, newer.copied().unwrap_or(node));
                revision
            }
        };
        if let Some(volume) = state.volumes.get_mut(name) {
            volume.set_kind(VolumeKind::Anonymous { mount: reported.mount.clone(), revision });
        }
    }
}

/// See [`stack_model::Assignment::unattached_volumes`].
#[must_use]
pub fn unattached(state: &State, node: NodeId) -> BTreeMap<String, AnonymousVolume> {
    let reported = state.inventories.get(&node).filter(|_| state.supports(node, stack_model::node::PROTOCOL_0_4));
    let unattached = reported.into_iter().flatten().filter_map(|(name, copy)| {
        let volume = state.volumes.get(name).filter(|volume| volume.is_on(node))?;
        let VolumeKind::Anonymous { mount, revision } = &volume.kind else { return None };
        let is_stored = copy.anonymous.as_ref().is_some_and(|stored| stored.revision == *revision);
        (!is_stored).then(|| (name.clone(), AnonymousVolume { mount: mount.clone(), task: None, revision: *revision }))
    });
    unattached.collect()
}

/// Keeps the anonymous volumes of a removed stack from a later one with its name, as `docker compose down` does.
pub(crate) fn detach_stack(state: &mut State, stack: &StackName) {
    let services = state.anonymous_index.0.range(ServiceKey::lower_bound(stack.clone())..);
    let volumes = services.take_while(|(key, _)| key.stack == *stack).flat_map(|(_, volumes)| volumes);
    detach(state, volumes.map(|(_, name)| name.clone()).collect());
}

/// Drops the record of a volume. If a slot continued with it, the slot does not go back to an older one.
pub(crate) fn drop_record(state: &mut State, name: &str) {
    if let Some((mount, _)) = attachment(state, name) {
        let is_same = |other: &&String| state.volumes.get(*other).and_then(Volume::anonymous) == Some(mount);
        let older = state.anonymous_index.of_slot(&mount.service, mount.slot).filter(is_same).cloned().collect();
        detach(state, older);
    }
    state.volumes.remove(name);
}

fn detach(state: &mut State, names: Vec<String>) {
    for name in names {
        if let Some(VolumeKind::Anonymous { revision, .. }) = state.volumes.get_mut(&name).map(|found| &mut found.kind)
        {
            *revision = None;
        }
    }
}

/// The names of the recorded anonymous volumes of a service.
pub fn of_service<'a>(state: &'a State, key: &ServiceKey) -> impl Iterator<Item = &'a String> + use<'a> {
    state.anonymous_index.of_service(key)
}
