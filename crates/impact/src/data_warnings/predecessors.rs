//! Pure. Data that a new stack may be meant to have: its own from before a removal, or that of the project's former name.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::{Origin, ServiceKey, ServiceSpec, StackSpec};
use stack_planner::volumes::{CopyState, KeptReason, VolumeCopy, copies};
use stack_planner::{Stack, State};

use super::mounted::{Data, Mounted, carry_over_anonymous, mounted};
use crate::former_standbys::{FormerStandby, former_standbys};

/// Volumes that the stack had before its removal, or that were filled for it, if it now begins with empty ones instead.
pub(super) fn of_removed_stack(
    data: &Data<'_>,
    spec: &StackSpec,
    after: &[Mounted<'_>],
    sees: &dyn Fn(&str) -> bool,
) -> Vec<String> {
    let empty: Vec<&Mounted<'_>> =
        after.iter().filter(|new| !new.volume.start_empty && data.of(&new.name).is_none()).collect();
    let Some(first) = empty.first() else { return Vec::new() };
    let is_mounted = |name: &str| {
        let of_replica = name.rsplit_once('.').filter(|(_, number)| number.parse::<u32>().is_ok());
        after.iter().any(|new| name == new.name || of_replica.is_some_and(|(prefix, _)| prefix == new.name))
    };
    let is_set_aside = |copy: &VolumeCopy| copy.state == CopyState::Kept(KeptReason::Replaced);
    // As by a restore before the first deploy, which cannot check the name.
    let prefix = format!("{}_", spec.name);
    let is_prepared = |name: &&str| {
        name.starts_with(&prefix)
            && !copies::of(data.state, name).iter().all(is_set_aside)
            && data.state.volumes.get(*name).is_none_or(|volume| volume.services().next().is_none())
            && copies::deployed_users(data.state, name).is_empty()
    };
    let prepared = data.names.iter().copied().filter(is_prepared);
    let left = crate::host_volumes::left_by(data.state, &spec.name)
        .map(|name| (name, "has data of an earlier deploy of this stack, and is no longer mounted"))
        .chain(prepared.map(|name| (name, "has data and is named after this stack, but is not mounted")))
        .filter(|(name, _)| !is_mounted(name) && sees(name) && data.of(name).is_some());
    let warning = |(old, finding): (&str, &str)| {
        let reuse = format!("To use it again, mount a volume with `name: {old}`");
        let remedy = match (first.source.is_some(), empty.iter().all(|other| other.name == first.name)) {
            (false, true) => data.carry_over(spec, old, first),
            (false, false) => reuse,
            (true, _) => format!("{reuse}, and a `subpath` for a relative mount that was within it"),
        };
        let names: BTreeSet<&str> = empty.iter().map(|new| new.name.as_str()).collect();
        format!(
            "volume {old} {finding}. {remedy}. The stack begins with nothing in: {}",
            Vec::from_iter(names).join(", ")
        )
    };
    left.map(warning).collect()
}

/// Volumes with a fixed name that a service of the same name still writes to in another stack, as after the rename of a project.
pub(super) fn still_writing(state: &State, spec: &StackSpec, sees: &dyn Fn(&str) -> bool) -> Vec<String> {
    let is_new = |new: &&Mounted<'_>| {
        let key = ServiceKey { stack: spec.name.clone(), service: new.service.clone() };
        new.writes && new.volume.name.is_some() && state.services.get(&key).is_none_or(|service| service.removing)
    };
    let warning = |new: &Mounted<'_>| {
        let mut users = copies::deployed_users(state, &new.name).into_iter().filter(|_| sees(&new.name));
        let (old, ..) = users.find(|(key, service, _)| {
            let writes = |stack: &Stack| {
                mounted(&stack.spec)
                    .iter()
                    .any(|old| old.writes && (old.service, &old.name) == (new.service, &new.name))
            };
            key.service == *new.service && !service.stopped && state.stacks.get(&key.stack).is_some_and(writes)
        })?;
        Some(format!(
            "{old} also writes to volume {}. If the project was renamed, run `stack rm {}` first, which keeps volumes",
            new.name, old.stack
        ))
    };
    mounted(spec).iter().filter(is_new).filter_map(warning).collect()
}

/// Volumes that begin empty, although a standby copy of their lost data is left.
pub(super) fn of_standby_copies(state: &State, spec: &StackSpec, sees: &dyn Fn(&str) -> bool) -> Vec<String> {
    let after = mounted(spec);
    let warning = |FormerStandby { name, original, .. }| {
        after
            .iter()
            .find(|new| original == new.name || original.rsplit_once('.').is_some_and(|(own, _)| own == new.name))?;
        (sees(original) && copies::irreplaceable(state, original).is_empty()).then(|| {
            format!(
                "volume {original} is new and empty. Its former data is in volume {name}, a standby copy. To use that, stop the \
                 service, and run `stack volume backup {name} FILE && stack volume restore {original} FILE`"
            )
        })
    };
    former_standbys(state).filter_map(warning).collect()
}

/// The deployed stacks that may be this project under its former name, each with whether it came from the same directory.
fn former_stacks<'a>(state: &'a State, spec: &StackSpec, origin: Option<&Origin>) -> Vec<(&'a Stack, bool)> {
    let candidate = |stack: &'a Stack| {
        let (ours, theirs) = (origin?, stack.origin.as_ref()?);
        // A renamed directory changes the origin, too.
        let is_renamed =
            ours.names_stack && ours.host == theirs.host && stack.spec.services.keys().eq(spec.services.keys());
        // One directory may have the files of several applications.
        let is_known = |(name, new): (_, &ServiceSpec)| {
            let has_image = |old: &ServiceSpec| {
                (&old.container.image.reference, &old.container.command)
                    == (&new.container.image.reference, &new.container.command)
            };
            stack.spec.services.contains_key(name) || stack.spec.services.values().any(has_image)
        };
        let has_origin = ours.is_same_project(theirs) && spec.services.iter().any(is_known);
        (!stack.removing && (has_origin || is_renamed)).then_some((stack, has_origin))
    };
    state.stacks.values().filter_map(candidate).collect()
}

/// The counterpart of a volume in the stack that is most likely to be this project under its former name.
pub(super) fn of_former_name<'a>(
    data: &Data<'a>,
    spec: &StackSpec,
    origin: Option<&Origin>,
    new: &Mounted<'_>,
) -> Option<&'a str> {
    let deployed = former_stacks(data.state, spec, origin).into_iter();
    let counterparts = deployed.flat_map(|(stack, has_origin)| {
        // The names of the services alone are weak evidence.
        let is_counterpart = move |old: &Mounted<'_>| match has_origin {
            true => old.key == new.key || (old.service, old.target) == (new.service, new.target),
            false => (old.key, old.target) == (new.key, new.target) && data.of(&new.name).is_none(),
        };
        mounted(&stack.spec).into_iter().filter(is_counterpart).filter(|old| old.name != new.name)
    });
    let affinity = |name: &str| copies::affinity(data.state, name, spec.services.keys());
    let of_deployed = counterparts.filter_map(|old| Some((old.key == new.key, data.of(&old.name)?)));
    if let Some((_, name)) = of_deployed.max_by_key(|(has_key, name)| (*has_key, affinity(name))) {
        return Some(name);
    }
    let suffix = format!("_{}", new.key);
    let similar = data.names.iter().filter_map(|name| {
        let name = name.strip_suffix(".1").filter(|_| new.volume.per_replica).unwrap_or(name);
        let stack = name.strip_suffix(&suffix)?.parse::<stack_model::StackName>().ok()?;
        let is_removed = data.state.stacks.get(&stack).is_none_or(|stack| stack.removing);
        (is_removed && name != new.name && copies::deployed_users(data.state, name).is_empty())
            .then(|| data.of(name))?
    });
    similar.max_by_key(|name| affinity(name)).filter(|_| data.of(&new.name).is_none())
}

/// A stack that is deployed again gets new anonymous volumes, as after `docker compose down`. So does a renamed project.
pub(super) fn anonymous_of_other_stacks(
    state: &State,
    spec: &StackSpec,
    origin: Option<&Origin>,
    sees: &dyn Fn(&str) -> bool,
) -> Vec<String> {
    let (mut left, former) = (BTreeMap::<_, Vec<&str>>::new(), former_stacks(state, spec, origin));
    for service in spec.services.keys() {
        let key = |stack: &StackSpec| ServiceKey { stack: stack.name.clone(), service: service.clone() };
        let removed = super::anonymous::left_by(state, &key(spec)).map(|found| (found, "before the stack was removed"));
        let renamed = former
            .iter()
            .filter(|(_, has_origin)| *has_origin)
            .flat_map(|(stack, _)| super::anonymous::used_by(state, &key(&stack.spec)));
        let all = removed.chain(renamed.map(|found| (found, "in another stack, if the project was renamed")));
        for ((volume, path), occasion) in all.filter(|((volume, _), _)| sees(volume)) {
            left.entry((service, path, occasion)).or_default().push(volume);
        }
    }
    let warning = |((service, path, occasion), volumes): (_, Vec<&str>)| {
        let remedy = carry_over_anonymous(if let [only] = volumes[..] { only } else { "OLD" });
        format!(
            "`{service}` starts without the anonymous volume that it had at {path} {occasion}. The data stays in volume {}. {remedy}",
            volumes.join(", ")
        )
    };
    left.into_iter().map(warning).collect()
}
