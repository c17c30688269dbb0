//! Pure. Backups and standby copies that a version of a stack reduces, or that another stack overrides.

use std::collections::BTreeSet;

use crate::backups;
use stack_model::StackSpec;
use stack_planner::State;

use super::mounted::{Mounted, mounted};

pub(super) fn competing(state: &State, spec: &StackSpec, sees: &dyn Fn(&str) -> bool) -> Vec<String> {
    let created_at = state.stacks.get(&spec.name).filter(|stack| !stack.removing).map(|stack| stack.created_at);
    let warning = |one: &Mounted<'_>| {
        let (name, own) = (&one.name, one.volume.backup.as_ref().filter(|_| sees(&one.name))?);
        let others = backups::schedules_of(state, name).filter(|(stack, _)| stack.spec.name != spec.name);
        let (other, _) = others.min_by_key(|(stack, _)| stack.created_at).filter(|(_, theirs)| *theirs != own)?;
        let is_older = created_at.is_some_and(|own| (own, &spec.name) < (other.created_at, &other.spec.name));
        let (other, older) = (&other.spec.name, if is_older { &spec.name } else { &other.spec.name });
        Some(format!(
            "stack {other} has another `x-stack-backup` for volume {name}, and only that of the older stack, {older}, runs"
        ))
    };
    mounted(spec).iter().filter_map(warning).collect::<BTreeSet<_>>().into_iter().collect()
}

/// A rollback also brings an earlier `keep` back, or a version without a schedule.
pub(super) fn shorter_retention(deployed: Option<&StackSpec>, spec: &StackSpec) -> Vec<String> {
    let warning = |key: &String| {
        let [old, new] = [deployed?, spec].map(|spec| Some(spec.volumes.get(key)?.backup.as_ref()?.keep));
        match (old?, new) {
            (_, None) => Some(format!("volume `{key}` loses its `x-stack-backup`: it gets no further backups")),
            (old, Some(new)) => (new < old).then(|| {
                format!("`keep` of volume `{key}` falls from {old} to {new}: its next backup deletes the older ones")
            }),
        }
    };
    spec.volumes.keys().filter_map(warning).collect()
}

pub(super) fn lost_standbys(deployed: Option<&StackSpec>, spec: &StackSpec) -> Vec<String> {
    let had_one = |key: &String| deployed.and_then(|old| old.volumes.get(key)).is_some_and(|old| old.standby.is_some());
    let lost = spec.volumes.iter().filter(|(key, volume)| volume.standby.is_none() && had_one(key));
    lost.map(|(key, _)| format!("volume `{key}` loses its `x-stack-standby`")).collect()
}
