//! Pure. Changes of a stack after which two services would need the same copy, although they must not or cannot share it.

use std::collections::BTreeSet;

use stack_model::{NodeId, ServiceKey, Slot, StackName};
use stack_planner::volumes::accesses;
use stack_planner::volumes::apart::own_copy;
use stack_planner::volumes::groups::{Member, avoid_each_other, can_run, is_deployed};
use stack_planner::{State, matches_constraints};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    pub message: String,
    pub hint: &'static str,
}

/// Compares the states before and right after a deploy.
#[must_use]
pub fn find(before: &State, after: &State, stack: &StackName) -> Option<Conflict> {
    let mounts = members(after, stack).flat_map(|(_, service)| accesses(&service.task_spec, Slot::Replica(1)));
    let volumes: BTreeSet<_> = mounts
        .filter_map(|access| Some((access.name, access.volume.filter(|volume| !volume.start_empty)?.per_replica)))
        .collect();
    volumes.iter().find_map(|(name, per_replica)| match per_replica {
        true => contested(after, stack, name).filter(|_| contested(before, stack, name).is_none()),
        false => merged(before, after, stack, name),
    })
}

fn members<'a>(state: &'a State, stack: &'a StackName) -> impl Iterator<Item = Member<'a>> {
    state.services_of(stack).filter(|(_, service)| is_deployed(service))
}

fn users<'a>(state: &'a State, stack: &'a StackName, name: &'a str) -> impl Iterator<Item = Member<'a>> {
    members(state, stack)
        .filter(move |(_, service)| accesses(&service.task_spec, Slot::Replica(1)).any(|access| access.name == name))
}

/// Services that are renamed together, and that are too much alike for each to inherit its own copy.
fn merged(before: &State, after: &State, stack: &StackName, name: &str) -> Option<Conflict> {
    before.volumes.get(name).filter(|volume| volume.nodes().len() > 1)?;
    let only_in = |state: &State, other: &State| -> Vec<(ServiceKey, NodeId)> {
        let own = users(state, stack, name).filter(|(key, _)| other.services.get(*key).is_none_or(|one| one.removing));
        own.filter_map(|(key, _)| Some((key.clone(), own_copy(state, name, key)?))).collect()
    };
    let (old, new) = (only_in(before, after), only_in(after, before));
    let count = |services: &[(ServiceKey, NodeId)], node| services.iter().filter(|(_, own)| *own == node).count();
    let (left, _) = old.iter().find(|(_, node)| count(&new, *node) < count(&old, *node))?;
    let (_, taken) = old.iter().find(|(_, node)| count(&new, *node) > count(&old, *node))?;
    let heirs: Vec<String> = new.iter().filter(|(_, node)| node == taken).map(|(key, _)| key.to_string()).collect();
    let message = format!("{} would share one copy of volume `{name}`, and leave that of {left}", heirs.join(" and "));
    Some(Conflict { message, hint: "rename one of these services at a time" })
}

/// A new volume of one replica, for services that never meet. With an existing one, they may be on their way to another host.
fn contested(state: &State, stack: &StackName, name: &str) -> Option<Conflict> {
    let starts = |(_, service): &Member<'_>| service.spec.mode.slots() > Some(0) && can_run(state, service);
    let all: Vec<_> = users(state, stack, name).filter(|_| !state.volumes.contains_key(name)).filter(starts).collect();
    let are_apart = |(one, other): &(Member<'_>, Member<'_>)| {
        let suits_both = |node| matches_constraints(node, &one.1.spec) && matches_constraints(node, &other.1.spec);
        one.0 < other.0 && (avoid_each_other(*one, *other) || !state.nodes.values().any(suits_both))
    };
    let ((one, _), (other, _)) = all.iter().flat_map(|one| all.iter().map(|other| (*one, *other))).find(are_apart)?;
    let message = format!("{one} and {other} both need volume `{name}`, but their placement rules keep them apart");
    Some(Conflict { message, hint: "a volume with `x-stack-per-replica` is on one host: give each service its own" })
}
