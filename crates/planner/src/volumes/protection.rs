//! Pure. The volumes of a service with their standby and backup settings, which task specs do not have.

use std::collections::BTreeSet;
use std::path::Path;

use stack_model::ServiceKey;
use stack_model::spec::{MountSource, VolumeSpec};

use crate::state::{Service, Stack, State};

/// A volume of a service.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Declared<'a> {
    /// From a task spec, with the full name.
    pub(crate) mounted: &'a VolumeSpec,
    /// From the stack file.
    pub(crate) settings: &'a VolumeSpec,
}

/// Until a rollout has succeeded, the stable version may run. Its volumes keep the settings of the last file that had them.
pub(crate) fn declared<'a>(stack: &'a Stack, service: &'a Service) -> impl Iterator<Item = Declared<'a>> {
    let stable = service.rollout.stable().into_iter().map(|stable| &stable.task_spec);
    let all = std::iter::once(&service.task_spec).chain(stable).flat_map(|spec| &spec.volumes);
    all.filter_map(move |(key, mounted)| {
        let older = stack.versions.iter().rev().filter_map(|version| version.spec.as_ref());
        let mut settings = std::iter::once(&stack.spec).chain(older).filter_map(|spec| spec.volumes.get(key));
        let is_same = |settings: &&VolumeSpec| {
            let name = stack.spec.name.full_name(settings.name.as_ref(), key);
            super::templates::is_unresolved(&name)
                || mounted.name_prefix().is_some_and(|prefix| prefix == name || prefix.strip_suffix('.') == Some(&name))
        };
        Some(Declared { mounted, settings: settings.find(is_same)? })
    })
}

/// An image's `VOLUME` within a volume with backups or a standby copy. What is written there is in no backup of that volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Gap<'a> {
    pub service: &'a ServiceKey,
    /// As the stack file names it.
    pub volume: &'a str,
    pub path: &'a str,
}

/// A path that the stack file mounts itself is excluded on purpose.
#[must_use]
pub fn gaps(state: &State) -> BTreeSet<Gap<'_>> {
    let mut gaps = BTreeSet::new();
    for (name, stack) in &state.stacks {
        let is_protected = |volume: &VolumeSpec| volume.backup.is_some() || volume.standby.is_some();
        if !stack.spec.volumes.values().any(is_protected) {
            continue;
        }
        for task in state.services_of(name).flat_map(|(key, _)| state.tasks_of(key)).filter(|task| task.is_active()) {
            gaps.extend(task.status.anonymous_volumes.iter().filter_map(|path| {
                let around =
                    task.spec.container.mounts.iter().filter(|mount| Path::new(path).starts_with(&mount.target));
                let mount = around.max_by_key(|mount| mount.target.len()).filter(|mount| !mount.read_only)?;
                let MountSource::Volume { name: Some(volume), .. } = &mount.source else { return None };
                is_protected(stack.spec.volumes.get(volume)?).then_some(Gap { service: &task.service, volume, path })
            }));
        }
    }
    gaps
}
