//! Pure. Which tasks of a renamed service stay for now. See [`crate::renames`].

use stack_model::spec::{NetworkMode, UpdateOrder};
use stack_model::{Phase, ServiceKey, Task, Timestamp};

use crate::networks::ports;
use crate::rollout::{Needs, desired_slots, drain, is_current};
use crate::schedule::is_on_drained_node;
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
    if successors.is_empty() {
        return false;
    }
    let holds_anything = holds_anything(state, key, old);
    let is_blocked = |(_, other): (_, &Service)| {
        let needs_port = !old.spec.ports.is_empty() && !ports::may_start_first(&other.spec);
        other.unplaced.is_some() && !other.rollout.is_gated() && !other.removing && (holds_anything || needs_port)
    };
    if state.services_of(&key.stack).any(is_blocked) {
        return false;
    }
    let mut is_awaited = |(successor, new): (&ServiceKey, &Service)| {
        // With several replicas, two versions also run at once in a rolling update.
        let is_rolling = old.spec.mode.slots() > Some(1) && !holds_anything;
        // A new sidecar waits for the old one with its name or its volume, and is not reported as pending.
        let has_sidecars = !old.task_spec.sidecars.is_empty() || !new.task_spec.sidecars.is_empty();
        let may_overlap = (new.spec.update.order == UpdateOrder::StartFirst || is_rolling) && !has_sidecars;
        if new.rollout.is_gated() || !may_overlap {
            return new.rollout.is_gated();
        }
        let proven_at = proven_at(state, successor, new);
        proven_at.filter(|at| *at > now).into_iter().for_each(|at| needs.wake(at));
        proven_at.is_none_or(|at| at > now)
    };
    successors.into_iter().any(|(key, new)| !desired_slots(state, key, new).is_empty() && is_awaited((key, new)))
}

/// When all tasks of a service will have been ready for `monitor`.
fn proven_at(state: &State, key: &ServiceKey, service: &Service) -> Option<Timestamp> {
    let tasks = state.tasks_of(key).filter(|task| is_current(service, task));
    let proven = |task: &Task| match task.status.phase {
        Phase::Complete => Some(task.created_at),
        _ => task.ready_since.filter(|_| task.status.ready).map(|since| since + service.spec.update.monitor),
    };
    let times = tasks.filter(|task| task.is_active() || task.status.phase == Phase::Complete).map(proven);
    times.collect::<Option<Vec<_>>>()?.into_iter().max()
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
