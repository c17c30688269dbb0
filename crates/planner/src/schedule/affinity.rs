//! Pure. Keeps running tasks with, or away from, those of other services. For new tasks see [`crate::schedule::rejection`].

use stack_model::{NodeId, ServiceKey, ServiceName, Slot, Task};

use crate::partners::sibling;
use crate::state::{Service, State};

/// Whether a task must leave its node. It follows a partner that runs elsewhere, but stays if the partner runs nowhere. Of two tasks
/// that must be apart, the newer one leaves.
pub(crate) fn is_violated(state: &State, service: &Service, task: &Task) -> bool {
    let placement = &service.spec.placement;
    let neighbours = |name: &ServiceName| {
        let other = sibling(&task.service, name);
        state.tasks_on(task.node).filter(move |neighbour| neighbour.service == other)
    };
    let is_left_behind = |name: &ServiceName| {
        !neighbours(name).any(Task::holds_its_node)
            && state.tasks_of(&sibling(&task.service, name)).any(Task::is_active)
    };
    let has_priority = |other: &Task| other.is_active() && (other.revision, other.id) < (task.revision, task.id);
    placement.affinity.iter().any(is_left_behind)
        || placement.anti_affinity.iter().any(|name| neighbours(name).any(has_priority))
}

/// The services with an affinity to this one.
pub(crate) fn followers<'a>(state: &'a State, key: &'a ServiceKey) -> impl Iterator<Item = &'a ServiceKey> {
    let services = state.services_of(&key.stack);
    services.filter(|(_, other)| other.spec.placement.affinity.contains(&key.service)).map(|(follower, _)| follower)
}

/// The node of the slot's last task, if a follower runs there. The next task prefers it, so that an update moves no follower.
pub(crate) fn followed_node(state: &State, key: &ServiceKey, slot: Slot) -> Option<NodeId> {
    let node = state.tasks_in(key, slot).max_by_key(|task| (task.revision, task.id))?.node;
    let runs_there = |follower| state.tasks_of(follower).any(|task| task.node == node && task.is_active());
    followers(state, key).any(runs_there).then_some(node)
}
