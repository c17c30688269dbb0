//! Pure. Backups and standby copies that a version of a stack reduces, or that another stack overrides.

use std::collections::BTreeSet;

use crate::backups;
use stack_model::spec::VolumeSpec;
use stack_model::{StackName, StackSpec};
use stack_planner::State;
use stack_planner::volumes::copies;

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

/// Volumes that other stacks go on using, and that only this stack protects. `next` is `None` for its removal.
pub(super) fn lost_by_other_stacks(
    state: &State,
    stack: &StackName,
    next: Option<&StackSpec>,
    sees: &dyn Fn(&str) -> bool,
) -> Vec<String> {
    let mounted_by =
        |stack: &StackName| state.stacks.get(stack).filter(|one| !one.removing).map(|one| mounted(&one.spec));
    let (before, after) = (mounted_by(stack).unwrap_or_default(), next.map(mounted).unwrap_or_default());
    let warning = |(old, key): (&Mounted<'_>, &str)| {
        let sets_it = |one: &Mounted<'_>| one.name == old.name && protections(one.volume).any(|other| other == key);
        let users = copies::deployed_users(state, &old.name).into_iter().map(|(user, ..)| user);
        let others: Vec<_> = users.filter(|user| user.stack != *stack).collect();
        let theirs: Vec<_> = others.iter().filter_map(|user| mounted_by(&user.stack)).flatten().collect();
        let user = others.first().filter(|_| sees(&old.name) && !after.iter().chain(&theirs).any(sets_it))?;
        Some(format!(
            "volume {} loses its `{key}`, although {user} still uses it: add that key to the volume in stack {}",
            old.name, user.stack
        ))
    };
    let protected = before.iter().flat_map(|old| protections(old.volume).map(move |key| (old, key)));
    protected.filter_map(warning).collect::<BTreeSet<_>>().into_iter().collect()
}

fn protections(volume: &VolumeSpec) -> impl Iterator<Item = &'static str> + use<> {
    volume.standby.map(|_| "x-stack-standby").into_iter().chain(volume.backup.as_ref().map(|_| "x-stack-backup"))
}

pub(super) fn competing_standbys(state: &State, spec: &StackSpec, sees: &dyn Fn(&str) -> bool) -> Vec<String> {
    let warning = |one: &Mounted<'_>| {
        let own = one.volume.standby.filter(|_| sees(&one.name))?;
        let differs =
            |theirs: &Mounted<'_>| theirs.name == one.name && theirs.volume.standby.is_some_and(|theirs| theirs != own);
        let users = copies::deployed_users(state, &one.name).into_iter();
        let mut others =
            users.filter(|(key, ..)| key.stack != spec.name).filter_map(|(key, ..)| state.stacks.get(&key.stack));
        let other = others.find(|stack| mounted(&stack.spec).iter().any(differs))?;
        Some(format!(
            "stack {} has another `x-stack-standby` for volume {}. The stricter value of each setting applies, and `failover: auto` \
             if either has it",
            other.spec.name, one.name
        ))
    };
    mounted(spec).iter().filter_map(warning).collect::<BTreeSet<_>>().into_iter().collect()
}
