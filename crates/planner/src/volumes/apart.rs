//! Pure. Single replicas that have different copies of one volume, usually because their placement rules keep them apart. A move or a
//! restore of one copy leaves the others and their tasks alone.

use stack_model::node::PROTOCOL_0_4;
use stack_model::{NodeId, ServiceKey, Slot, Task};

use super::groups::Member;
use super::mounts::{accesses, tasks};
use super::tracking;
use crate::partners;
use crate::state::{Service, State};

/// At 0 replicas, it returns to its copy later.
pub(super) fn is_single(service: &Service) -> bool {
    matches!(service.spec.mode.slots(), Some(0 | 1))
}

/// The node of the copy that a single replica, or one of its sidecars, uses or waits for.
#[must_use]
pub fn own_copy(state: &State, name: &str, key: &ServiceKey) -> Option<NodeId> {
    let service = state.services.get(key).filter(|service| is_single(service))?;
    let own = partners::members(key, &service.task_spec).find_map(|(key, spec)| {
        let mounted = spec.volumes.values().find(|volume| volume.name_for(Slot::Replica(1)).as_deref() == Some(name));
        let former = || state.volumes.get(name)?.node_of_service(&key).filter(|node| state.nodes.contains_key(node));
        mounted.map_or_else(former, |volume| tracking::recorded_node(state, &key, service, volume, name))
    });
    own.filter(|_| state.controllers_support(PROTOCOL_0_4))
}

/// Whether a service has its own copy on another node than this one.
#[must_use]
pub fn has_other_copy(state: &State, name: &str, key: &ServiceKey, node: NodeId) -> bool {
    own_copy(state, name, key).is_some_and(|own| own != node)
}

/// Whether a service [`has_other_copy`] of any volume on a node, and so does not follow its group from there.
pub(super) fn stays_away(state: &State, (key, service): Member<'_>, node: NodeId) -> bool {
    accesses(&service.task_spec, Slot::Replica(1)).filter(|access| access.volume.is_some()).any(|access| {
        state.volumes.get(access.name.as_ref()).is_some_and(|volume| volume.is_on(node))
            && has_other_copy(state, &access.name, key, node)
    })
}

/// The unfinished tasks that a change of one node's copy concerns.
pub fn tasks_with<'a>(state: &'a State, name: &'a str, node: NodeId) -> impl Iterator<Item = &'a Task> {
    tasks(state, name).filter(move |task| task.node == node || !has_other_copy(state, name, &task.service, node))
}
