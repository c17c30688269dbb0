//! Pure. Which tasks of a renamed service stay for now, and their healing. See [`crate::renames`].

use stack_model::node::PROTOCOL_0_4;
use stack_model::spec::{Mount, MountSource, NetworkMode, UpdateOrder};
use stack_model::{Availability, DesiredState, Phase, ServiceKey, Slot, StackName, Task, Timestamp};

use crate::networks::ports;
use crate::rollout::{self, Candidate, Needs, SlotState, desired_slots, drain, is_current};
use crate::schedule::{fits_an_empty_node, is_on_drained_node};
use crate::state::{Service, State};
use crate::volumes::groups::Member;
use crate::volumes::{location, reconciliation, writers};
use crate::{renames, volumes};

/// Whether a removed service serves for its successor.
pub(crate) fn is_needed(
    state: &State,
    (key, old): (&ServiceKey, &Service),
    now: Timestamp,
    needs: &mut Needs<'_>,
) -> bool {
    let successors = renames::successors(state, key, old);
    // Replicas make room one at a time.
    if successors.is_empty() || (old.spec.mode.slots().is_none() && blocks_successor(state, (key, old))) {
        return false;
    }
    let stable = old.as_stable();
    let old = stable.as_ref().unwrap_or(old);
    // A failed release may have lowered the count.
    let mut active = state.tasks_of(key).filter(|task| task.is_active());
    let are_several = match old.spec.mode.slots() {
        Some(slots) => slots > 1 || active.any(|task| matches!(task.slot, Slot::Replica(2..))),
        None => active.nth(1).is_some(),
    };
    let mut is_awaited = |successor: &ServiceKey, new: &Service| {
        cannot_start(state, successor, new)
            || (may_overlap(state, (key, old, are_several), new)
                && (new.rollout.has_canaries() || is_unproven(state, (successor, new), now, needs)))
    };
    successors.into_iter().any(|(key, new)| !desired_slots(state, key, new).is_empty() && is_awaited(key, new))
}

pub(super) fn blocks_successor(state: &State, (key, old): Member<'_>) -> bool {
    let successors = renames::successors(state, key, old);
    let is_awaited = |other: &ServiceKey| successors.iter().any(|new| needs_room(*new, other));
    // Its tasks may have either version.
    old.as_stable().iter().chain([old]).any(|version| is_in_the_way(state, (key, version), is_awaited))
}

/// Whether the end of the old tasks would not let the new version start.
pub(super) fn cannot_start(state: &State, key: &ServiceKey, service: &Service) -> bool {
    let has_started = || {
        state.tasks_of(key).any(|task| task.is_active() && is_current(service, task) && task.revision > service.version)
    };
    let reaches_data = || !is_kept_from_data(state, key, service, Slot::Replica(1));
    service.rollout.is_gated() || !(has_started() || (fits_an_empty_node(state, key, service) && reaches_data()))
}

fn is_kept_from_data(state: &State, key: &ServiceKey, service: &Service, slot: Slot) -> bool {
    service.spec.mode.slots().is_some() && writers::obstacle(state, (key, service), slot).is_some()
}

/// Whether the new version of a service may need a task of `other` to be placed.
pub(super) fn needs_room((key, new): Member<'_>, other: &ServiceKey) -> bool {
    new.rollout.is_gated() || (key == other && !new.rollout.has_failed())
}

/// Whether a task of an awaited service cannot be placed, possibly because of the old tasks of this one.
pub(super) fn is_in_the_way(state: &State, (key, old): Member<'_>, is_awaited: impl Fn(&ServiceKey) -> bool) -> bool {
    crowded_out(state, &key.stack).filter(|(other, _)| is_awaited(other)).any(|(_, other)| {
        (!old.spec.ports.is_empty() && !ports::may_start_first(&other.spec)) || holds_anything(state, key, old)
    })
}

pub(super) fn crowded_out<'a>(state: &'a State, stack: &'a StackName) -> impl Iterator<Item = Member<'a>> {
    state.services_of(stack).filter(|(key, service)| is_crowded_out(state, key, service))
}

/// Whether a service has pending tasks for which an empty node would do, and that do not wait for the host of their data.
/// No old task stands in the way of the others.
pub(super) fn is_crowded_out(state: &State, key: &ServiceKey, service: &Service) -> bool {
    let is_unusable = |node| {
        !state.is_up(node) || state.nodes.get(&node).is_some_and(|node| node.availability != Availability::Active)
    };
    let is_placed =
        |task: &Task| task.is_active() && !task.held && is_current(service, task) && !is_unusable(task.node);
    let lacks_room = |slot: Slot| {
        !state.tasks_in(key, slot).any(is_placed)
            && !location::bound(state, key, service, slot).is_some_and(|anchor| is_unusable(anchor.node))
            && !is_kept_from_data(state, key, service, slot)
    };
    let is_pending = service.unplaced.is_some() && !service.rollout.is_gated() && !service.removing;
    // The pending tasks may be those of a version that a restore has superseded.
    let stable = (is_pending && service.rollout.is_frozen()).then(|| service.as_stable()).flatten();
    is_pending
        && reconciliation::forbids_start(state, key, stable.as_ref().unwrap_or(service)).is_none()
        && fits_an_empty_node(state, key, service)
        && desired_slots(state, key, service).into_iter().any(lacks_room)
}

/// Whether the old tasks may run beside those that take their place.
pub(super) fn may_overlap(
    state: &State,
    (key, old, are_several): (&ServiceKey, &Service, bool),
    new: &Service,
) -> bool {
    // With several replicas, two versions also run at once in a rolling update.
    let may_share_ports = ports::may_start_first(&old.spec) || ports::may_start_first(&new.spec);
    let is_rolling = are_several && may_share_ports && !holds_exclusively(state, key, old);
    // A new sidecar waits for the old one with its name or its volume, and is not reported as pending.
    let has_sidecars = !old.task_spec.sidecars.is_empty() || !new.task_spec.sidecars.is_empty();
    (new.spec.update.order == UpdateOrder::StartFirst || is_rolling) && !has_sidecars
}

/// Whether a slot of the service has no task of its version that has been ready for `monitor`.
pub(super) fn is_unproven(
    state: &State,
    (key, service): (&ServiceKey, &Service),
    now: Timestamp,
    needs: &mut Needs<'_>,
) -> bool {
    let of_task = |task: &Task| match task.status.phase {
        Phase::Complete if !rollout::status::has_failed(state, service, task) => Some(task.created_at),
        _ => task.ready_since.map(|since| since + service.spec.update.monitor),
    };
    // A task that was told to stop completes, too.
    let counts = |task: &&Task| task.desired == DesiredState::Running && is_current(service, task);
    let slots = desired_slots(state, key, service).into_iter();
    let reachable = slots.filter(|slot| !matches!(slot, Slot::Node(node) if !state.is_up(*node)));
    let times: Option<Vec<_>> =
        reachable.map(|slot| state.tasks_in(key, slot).filter(counts).filter_map(of_task).min()).collect();
    let proven_at = times.and_then(|times| times.into_iter().max());
    proven_at.filter(|at| *at > now).into_iter().for_each(|at| needs.wake(at));
    proven_at.is_none_or(|at| at > now)
}

/// Whether its tasks have something that another task may be waiting for.
fn holds_anything(state: &State, key: &ServiceKey, service: &Service) -> bool {
    !ports::may_start_first(&service.spec) || holds_resources(state, key, service)
}

fn holds_resources(state: &State, key: &ServiceKey, service: &Service) -> bool {
    let has_claim = |spec: &stack_model::TaskSpec| {
        spec.resources.cpu_reservation_millis > 0
            || spec.resources.memory_reservation_bytes > 0
            || !spec.container.mounts.is_empty()
    };
    let has_limit =
        |task: &Task| state.nodes.get(&task.node).is_some_and(|node| node.description.capacity.max_tasks.is_some());
    service.task_spec.with_sidecars().any(has_claim)
        || state.tasks_of(key).any(|task| !task.resources.is_empty() || has_limit(task))
        || holds_exclusively(state, key, service)
}

const fn is_stored(mount: &Mount) -> bool {
    !mount.read_only && !matches!(mount.source, MountSource::Tmpfs { .. })
}

/// Whether its tasks have something that another service cannot get on any host while they run.
fn holds_exclusively(state: &State, key: &ServiceKey, service: &Service) -> bool {
    let mut networks = service.task_spec.networks.keys().filter_map(|name| state.networks.get(name));
    let has_claim = |spec: &stack_model::TaskSpec| {
        spec.container.mounts.iter().any(is_stored) || spec.container.network_mode == NetworkMode::Host
    };
    service.task_spec.with_sidecars().any(has_claim)
        || networks.any(|network| network.fixed.contains_key(key))
        || state.tasks_of(key).any(|task| volumes::has_anonymous(state, task))
}

pub(crate) fn may_stay(state: &State, task: &Task) -> bool {
    let is_undisturbed = state.is_up(task.node) && !is_on_drained_node(state, task);
    // It goes on when its host returns, and a drain leaves it with its data.
    let is_pinned = || {
        let service = state.services.get(&task.service).filter(|_| matches!(task.slot, Slot::Replica(_)));
        let stable = service.and_then(Service::as_stable);
        let anchor =
            stable.as_ref().or(service).and_then(|version| location::bound(state, &task.service, version, task.slot));
        anchor.is_some_and(|anchor| anchor.node == task.node)
    };
    let is_in_place = || !task.held && drain::move_of(state, task).is_none() && (is_undisturbed || is_pinned());
    task.is_active() && (is_in_place() || is_replaceable(state, task))
}

/// Whether another host can take over from a task that only serves until a release is done.
fn is_replaceable(state: &State, task: &Task) -> bool {
    let Some(service) = state.services.get(&task.service) else { return false };
    let stable = service.as_stable();
    let is_own = |mount: &Mount| is_stored(mount) || matches!(mount.source, MountSource::Volume { .. });
    let is_fit = |version: &Service| is_current(version, task) && !version.rollout.is_gated();
    matches!(task.slot, Slot::Replica(_))
        && state.controllers_support(PROTOCOL_0_4)
        && !volumes::has_anonymous(state, task)
        && !task
            .spec
            .with_sidecars()
            .any(|spec| volumes::has_local_data(state, spec) && spec.container.mounts.iter().any(is_own))
        && stable.iter().chain([service]).any(is_fit)
}

/// Replaces the staying tasks of a slot if their host is lost or drained. Returns false if it has none that could be.
pub(crate) fn heal<'a>(
    state: &State,
    (key, service, stable): (&ServiceKey, &Service, Option<&Service>),
    (slot, tasks): (Slot, &[&'a Task]),
    now: Timestamp,
    needs: &mut Needs<'a>,
) -> bool {
    let replaceable = || tasks.iter().filter(|task| task.is_active() && !task.newer && is_replaceable(state, task));
    if replaceable().next().is_none() {
        return false;
    }
    let stable = stable.filter(|stable| replaceable().any(|task| is_current(stable, task)));
    let (version, is_stable) = (stable.unwrap_or(service), stable.is_some());
    let is_broken = |task: &&&Task| task.is_active() && !task.status.ready && !is_current(version, task);
    if let Some(broken) = tasks.iter().find(is_broken) {
        needs.stops.push(broken.id);
        return true;
    }
    rollout::forget_history(state, version, tasks, needs);
    match rollout::stand(state, version, slot, tasks, now, needs) {
        SlotState::Outdated(task) | SlotState::Misplaced(task) if is_on_drained_node(state, task) => {
            let avoid = rollout::rejecting_nodes(version, tasks, now);
            needs.evictions.push(Candidate { task, is_misplaced: true, is_stable, avoid });
        }
        standing => needs.refill(state, (key, version), (slot, tasks), &standing, is_stable, now),
    }
    true
}

/// The last task of a removed service's slot, if a promotion has ended it and has left its data on another host.
pub(crate) fn ended_by_promotion<'a>(state: &'a State, key: &'a ServiceKey, slot: Slot) -> Option<&'a Task> {
    let service =
        state.services.get(key).filter(|service| service.removing && state.controllers_support(PROTOCOL_0_4))?;
    state.stacks.get(&key.stack).filter(|stack| !stack.removing)?;
    let last = state.tasks_in(key, slot).max_by_key(|task| (task.is_active(), task.revision))?;
    let stable = service.as_stable();
    let anchor = location::bound(state, key, stable.as_ref().unwrap_or(service), slot)?;
    let has_moved = anchor.hold == location::Hold::Volume && anchor.node != last.node;
    (has_moved && !last.is_active() && last.status.phase == Phase::Lost).then_some(last)
}
