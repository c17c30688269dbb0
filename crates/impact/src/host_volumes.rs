//! Pure. The volumes that depend on one node, and those that a stack has left on its nodes.

use std::borrow::Cow;

use stack_model::placeholders::Placeholders;
use stack_model::{NodeId, ServiceKey, Slot, StackName};
use stack_planner::volumes::copies::{deployed_users, irreplaceable, names};
use stack_planner::volumes::{VolumeKind, host_paths};
use stack_planner::volumes::{inventory, is_alone, is_host_path, is_shipped, location, spec, templates, versions};
use stack_planner::{Service, State};

/// The volumes that the removal of a node would lose data of.
pub fn only_on(state: &State, node: NodeId) -> impl Iterator<Item = &str> {
    let is_there = move |name: &&str| {
        inventory::reported(state, name, node).is_some()
            || state.volumes.get(*name).is_some_and(|volume| volume.copies().any(|copy| copy.node == node))
    };
    names(state).into_iter().filter(is_there).filter(move |name| irreplaceable(state, name).contains(&node))
}

/// The volumes with files that belong to a node and not to the cluster, and whether a deployed service needs each of them.
pub fn of_host(state: &State, node: NodeId) -> impl Iterator<Item = (&str, bool)> {
    let (names, reported) = (names(state), state.inventories.get(&node).into_iter().flatten());
    let with_files = reported.filter(move |(name, _)| !inventory::is_empty(state, name, node));
    with_files.filter_map(move |(name, copy)| {
        let (users, spec) = (deployed_users(state, name), spec(state, name));
        if let Some(anonymous) = &copy.anonymous {
            return matches!(anonymous.mount.slot, Slot::Node(_)).then_some((name.as_str(), !users.is_empty()));
        }
        let has_files = users.iter().any(|(_, service, _)| versions(state, service).any(|spec| is_shipped(spec, name)));
        let is_data = !has_files && spec.is_none_or(|volume| volume.is_local() && !volume.start_empty);
        let is_needed = || !users.is_empty() || templates::user_on(state, name, node).is_some();
        (is_data && !names.contains(name.as_str())).then(|| (name.as_str(), is_needed()))
    })
}

/// The volumes on a node whose data is from replicas, and that a global service now mounts. No task waits for them.
pub fn inherited_by_global(state: &State, node: NodeId) -> impl Iterator<Item = (&str, &ServiceKey)> {
    let reported = state.inventories.get(&node).into_iter().flat_map(|copies| copies.keys());
    let recorded = reported.filter(move |name| state.volumes.get(*name).is_some_and(|volume| volume.is_on(node)));
    recorded.filter_map(|name| {
        let (key, ..) =
            deployed_users(state, name).into_iter().find(|(_, service, _)| service.spec.mode.slots().is_none())?;
        Some((name.as_str(), key))
    })
}

/// The named volumes that services of a stack have used, and that no service mounts now.
pub fn left_by<'a>(state: &'a State, stack: &'a StackName) -> impl Iterator<Item = &'a str> {
    let of_stack = state
        .volumes
        .iter()
        .filter(|(name, volume)| !is_host_path(name) && volume.services().any(|key| key.stack == *stack));
    of_stack.map(|(name, _)| name.as_str()).filter(|name| deployed_users(state, name).is_empty())
}

/// A directory on another host that the slot's last task wrote to, if the new task does not start there.
#[must_use]
pub fn left_path<'a>(state: &State, service: &'a Service, slot: Slot, node: NodeId) -> Option<(Cow<'a, str>, NodeId)> {
    let Slot::Replica(replica) = slot else { return None };
    host_paths(&service.task_spec).find_map(|path| {
        let volume =
            state.volumes.get(path.as_ref()).filter(|found| found.kind != VolumeKind::HostPath { is_local: false })?;
        let previous = volume.node_of_replica(replica).filter(|previous| state.nodes.contains_key(previous))?;
        (previous != node).then_some((path, previous))
    })
}

/// The node on which the services of a volume run, or last ran.
#[must_use]
pub fn node_of_users(state: &State, name: &str) -> Option<NodeId> {
    deployed_users(state, name).into_iter().filter(|(_, service, _)| is_alone(service)).find_map(
        |(key, service, slot)| {
            let last = || state.tasks_in(key, slot).max_by_key(|task| task.revision).map(|task| task.node);
            location::bound(state, key, service, slot)
                .map(|anchor| anchor.node)
                .or_else(last)
                .filter(|node| state.is_up(*node))
        },
    )
}

/// Whether a host may have given this name to the volume of a deployed service.
#[must_use]
pub fn may_be_mounted(state: &State, name: &str) -> bool {
    state.services.values().any(|service| {
        let mut all = versions(state, service).flat_map(|spec| templates::unresolved(service, spec));
        all.any(|(template, _)| Placeholders::matches(template, name))
    })
}
