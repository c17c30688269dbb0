//! Pure. Which tasks of a renamed service stay for now. See [`crate::renames`].

use stack_model::spec::{NetworkMode, UpdateOrder};
use stack_model::{Phase, ServiceKey, StackName, Task, Timestamp};

use crate::networks::ports;
use crate::rollout::{Needs, desired_slots, drain, is_current};
use crate::schedule::{fits_an_empty_node, is_on_drained_node};
use crate::state::{Service, State};
use crate::{renames, volumes};

/// Whether a removed service serves for its successor, and is not in the way of that or of its dependencies.
pub(crate) fn is_needed(
    state: &State,
    (key, old): (&ServiceKey, &Service),
    now: Timestamp,
    needs: &mut Needs<'_>,
) -> bool {
    let successors = renames::successors(state, key, old);
    if successors.is_empty() || is_in_the_way(state, key, old) {
        return false;
    }
    let mut is_awaited = |successor: &ServiceKey, new: &Service| {
        if new.rollout.is_gated() || !may_overlap(state, (key, old, old.spec.mode.slots() > Some(1)), new) {
            return new.rollout.is_gated();
        }
        let tasks = state.tasks_of(successor).filter(|task| is_current(new, task));
        let times = tasks
            .filter(|task| task.is_active() || task.status.phase == Phase::Complete)
            .map(|task| proven_at(new, task));
        is_pending(times.collect::<Option<Vec<_>>>().and_then(|times| times.into_iter().max()), now, needs)
    };
    successors.into_iter().any(|(key, new)| !desired_slots(state, key, new).is_empty() && is_awaited(key, new))
}

/// Whether a task of the stack cannot be placed, possibly because of the old tasks of this service.
pub(super) fn is_in_the_way(state: &State, key: &ServiceKey, old: &Service) -> bool {
    crowded_out(state, &key.stack).any(|other| {
        (!old.spec.ports.is_empty() && !ports::may_start_first(&other.spec)) || holds_anything(state, key, old)
    })
}

/// The services with pending tasks for which an empty node would do. No old task stands in the way of the others.
pub(super) fn crowded_out<'a>(state: &'a State, stack: &'a StackName) -> impl Iterator<Item = &'a Service> {
    let pending =
        state.services_of(stack).filter(|(_, one)| one.unplaced.is_some() && !one.rollout.is_gated() && !one.removing);
    pending.filter(|(key, service)| fits_an_empty_node(state, key, service)).map(|(_, service)| service)
}

/// Whether the old tasks may run beside those that take their place.
pub(super) fn may_overlap(
    state: &State,
    (key, old, are_several): (&ServiceKey, &Service, bool),
    new: &Service,
) -> bool {
    // With several replicas, two versions also run at once in a rolling update.
    let is_rolling = are_several && !holds_anything(state, key, old);
    // A new sidecar waits for the old one with its name or its volume, and is not reported as pending.
    let has_sidecars = !old.task_spec.sidecars.is_empty() || !new.task_spec.sidecars.is_empty();
    (new.spec.update.order == UpdateOrder::StartFirst || is_rolling) && !has_sidecars
}

/// When a task will have been ready for `monitor`.
pub(super) fn proven_at(service: &Service, task: &Task) -> Option<Timestamp> {
    match task.status.phase {
        Phase::Complete => Some(task.created_at),
        _ => task
            .ready_since
            .filter(|_| task.is_active() && task.status.ready)
            .map(|since| since + service.spec.update.monitor),
    }
}

/// Whether that time is unknown or still to come.
pub(super) fn is_pending(proven_at: Option<Timestamp>, now: Timestamp, needs: &mut Needs<'_>) -> bool {
    proven_at.filter(|at| *at > now).into_iter().for_each(|at| needs.wake(at));
    proven_at.is_none_or(|at| at > now)
}

/// Whether its tasks have something that another task may be waiting for.
fn holds_anything(state: &State, key: &ServiceKey, service: &Service) -> bool {
    let mut networks = service.task_spec.networks.keys().filter_map(|name| state.networks.get(name));
    let has_claim = |spec: &stack_model::TaskSpec| {
        spec.resources.cpu_reservation_millis > 0
            || spec.resources.memory_reservation_bytes > 0
            || !spec.container.mounts.is_empty()
            || spec.container.network_mode == NetworkMode::Host
            || volumes::has_local_data(state, spec)
    };
    let has_limit =
        |task: &Task| state.nodes.get(&task.node).is_some_and(|node| node.description.capacity.max_tasks.is_some());
    service.task_spec.with_sidecars().any(has_claim)
        || !ports::may_start_first(&service.spec)
        || networks.any(|network| network.fixed.contains_key(key))
        || state
            .tasks_of(key)
            .any(|task| !task.resources.is_empty() || has_limit(task) || volumes::has_anonymous(state, task))
}

/// Nothing replaces or moves such a task.
pub(crate) fn may_stay(state: &State, task: &Task) -> bool {
    task.is_active()
        && !task.held
        && state.is_up(task.node)
        && !is_on_drained_node(state, task)
        && drain::move_of(state, task).is_none()
}
