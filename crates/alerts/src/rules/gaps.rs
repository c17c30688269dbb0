//! Pure. Data that the backups and the standby copy of a volume miss.

use std::collections::BTreeSet;
use std::path::Path;

use stack_model::ServiceKey;
use stack_model::spec::{MountSource, VolumeSpec};
use stack_planner::State;

/// An image's `VOLUME` within a volume with backups or a standby copy. What is written there is in no backup of that volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Gap<'a> {
    pub(super) service: &'a ServiceKey,
    /// As the stack file names it.
    pub(super) volume: &'a str,
    pub(super) path: &'a str,
}

/// A path that the stack file mounts itself is excluded on purpose.
pub(super) fn gaps(state: &State) -> BTreeSet<Gap<'_>> {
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
