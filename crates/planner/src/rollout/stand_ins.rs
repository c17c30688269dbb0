//! Pure. Which tasks of a renamed service stay for now. See [`crate::renames`].

use stack_model::{ServiceKey, Task};

use crate::networks::ports;
use crate::rollout::{desired_slots, drain};
use crate::schedule::is_on_drained_node;
use crate::state::{Service, State};
use crate::{renames, volumes};

/// Whether a removed service serves for its successor, and is not in the way of that or of its dependencies.
pub(crate) fn is_needed(state: &State, key: &ServiceKey, service: &Service) -> bool {
    let Some((successor, new)) =
        renames::successor(state, key, service).and_then(|new| state.services.get_key_value(new))
    else {
        return false;
    };
    let is_pending = |(_, other): (_, &Service)| other.unplaced.is_some() && !other.waits && !other.removing;
    let is_in_the_way = state.services_of(&key.stack).any(is_pending) && holds_anything(state, key, service);
    !is_in_the_way && !desired_slots(state, successor, new).is_empty()
}

/// Whether its tasks have something that another task may be waiting for.
fn holds_anything(state: &State, key: &ServiceKey, service: &Service) -> bool {
    let mut networks = service.task_spec.networks.keys().filter_map(|name| state.networks.get(name));
    let has_claim = |spec: &stack_model::TaskSpec| {
        spec.resources.cpu_reservation_millis > 0
            || spec.resources.memory_reservation_bytes > 0
            || !spec.container.mounts.is_empty()
            || volumes::has_local_data(state, spec)
    };
    service.task_spec.with_sidecars().any(has_claim)
        || !ports::may_start_first(&service.spec)
        || networks.any(|network| network.fixed.contains_key(key))
        || state.tasks_of(key).any(|task| !task.resources.is_empty())
}

/// Nothing replaces or moves such a task.
pub(crate) fn may_stay(state: &State, task: &Task) -> bool {
    task.is_active()
        && !task.held
        && state.is_up(task.node)
        && !is_on_drained_node(state, task)
        && drain::move_of(state, task).is_none()
}
