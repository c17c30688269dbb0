//! Pure. Backup schedules that have no effect.

use crate::backups::{Scheduled, scheduled, schedules_of};
use stack_model::StackName;
use stack_model::spec::{MountSource, ServiceSpec};
use stack_planner::{Stack, State};

/// A schedule that does not run, because an older stack has a different one for the volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Overruled<'a> {
    pub volume: &'a str,
    pub stack: &'a StackName,
    pub by: &'a StackName,
}

/// See [`Overruled`].
#[must_use]
pub fn overruled(state: &State) -> Vec<Overruled<'_>> {
    let mut found = Vec::new();
    for Scheduled { name, home, stack: older, spec } in scheduled(state) {
        if home.services().any(|user| user.stack != older.spec.name) {
            let others = schedules_of(state, name).filter(|(_, other)| *other != spec);
            found.extend(others.map(|(stack, _)| Overruled {
                volume: name,
                stack: &stack.spec.name,
                by: &older.spec.name,
            }));
        }
    }
    found.dedup();
    found
}

impl Overruled<'_> {
    /// The problem and its remedy.
    #[must_use]
    pub fn describe(&self) -> (String, String) {
        let Self { volume, stack, by } = self;
        (
            format!("the backup schedule of stack {stack} for volume {volume} does not run"),
            format!("only that of the older stack {by} does: remove one `x-stack-backup`, or make them equal"),
        )
    }
}

/// The full names of the volumes whose scheduled backups can never succeed, each with the reason.
pub fn impossible(state: &State) -> impl Iterator<Item = (String, &'static str)> {
    state.stacks.values().filter(|stack| !stack.removing).flat_map(move |Stack { spec, .. }| {
        spec.volumes.iter().filter(|(_, volume)| volume.backup.is_some()).filter_map(move |(key, volume)| {
            let name = spec.name.full_name(volume.name.as_ref(), key);
            let is_it =
                |source: &MountSource| matches!(source, MountSource::Volume { name: Some(name), .. } if name == key);
            let mounts_it = |service: &&ServiceSpec| service.container.mounts.iter().any(|mount| is_it(&mount.source));
            let reason = if volume.driver_options.contains_key("device") {
                "its data is on external storage"
            } else if spec.services.values().filter(mounts_it).all(|service| service.mode.slots().is_none()) {
                "no replicated service of its stack mounts it"
            } else {
                return None;
            };
            Some((name, reason))
        })
    })
}
