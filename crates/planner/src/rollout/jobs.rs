//! Pure. Planning for jobs. Each slot runs until a task succeeds in it, once per service version. A failed task is
//! restarted by its host according to the restart policy.

use stack_model::spec::ServiceMode;
use stack_model::{Availability, DesiredState, NodeId, Phase, Readiness, ServiceKey, Slot, Task, Timestamp};

use crate::rollout::{
    Needs, Start, desired_slots, forget_history, is_current, rejected_backoff, rejecting_nodes, rest, retire,
    tasks_by_slot,
};
use crate::schedule;
use crate::state::{Service, State};
use crate::volumes::location;

/// Whether a slot of a job needs no further task of this version.
pub(crate) fn has_succeeded(state: &State, key: &ServiceKey, service: &Service, slot: Slot) -> bool {
    state.tasks_in(key, slot).any(|task| {
        // A task that was stopped has not completed its work.
        task.status.phase == Phase::Complete && task.desired == DesiredState::Running && is_current(service, task)
    })
}

/// The number of slots that may run concurrently. `None` means all.
fn max_concurrent_slots(service: &Service) -> Option<usize> {
    match service.spec.mode {
        ServiceMode::ReplicatedJob { max_concurrent: max @ 1.., .. } => usize::try_from(max).ok(),
        _ => None,
    }
}

/// Whether a slot may run within the concurrency limit.
pub(crate) fn has_room(state: &State, key: &ServiceKey, service: &Service, slot: Slot) -> bool {
    let Some(max) = max_concurrent_slots(service) else { return true };
    let others = state.tasks_of(key).filter(|task| task.slot != slot && schedule::occupies_slot(state, task));
    others.take(max).count() < max
}

pub(crate) fn needs<'a>(state: &'a State, key: &ServiceKey, service: &Service, now: Timestamp) -> Needs<'a> {
    let mut needs = Needs::default();
    if service.rollout.started_at().is_some() {
        // A new version replaces all running tasks at once.
        needs.update = Some(None);
    }
    let desired = desired_slots(state, key, service);
    let fails_run =
        |task: &&Task| service.runs.is_some() && is_current(service, task) && task.status.phase == Phase::Failed;
    for (slot, tasks) in &tasks_by_slot(state, key, &desired) {
        if desired.contains(slot) {
            forget_history(state, service, tasks, &mut needs);
            stand(state, key, service, *slot, tasks, now, &mut needs);
        } else if !service.removing
            && (service.is_idle()
                || tasks.iter().any(fails_run)
                || matches!(slot, Slot::Node(node) if state.nodes.contains_key(node)))
        {
            // Keep the history, so that a temporarily drained node does not rerun the job.
            rest(state, service, tasks, &mut needs);
        } else if service.removing || !tasks.iter().any(|task| task.newer) {
            // A slot that was added after a restored backup keeps its runs for the next deploy.
            retire(state, tasks, &mut needs);
        }
    }
    let running = || state.tasks_of(key).filter(|task| schedule::occupies_slot(state, task)).count();
    needs.room = max_concurrent_slots(service).map(|max| max.saturating_sub(running()));
    needs
}

/// Records what a slot needs.
fn stand<'a>(
    state: &'a State,
    key: &ServiceKey,
    service: &Service,
    slot: Slot,
    tasks: &[&'a Task],
    now: Timestamp,
    needs: &mut Needs<'a>,
) {
    let is_down = |node: NodeId| state.nodes.get(&node).is_none_or(|node| node.readiness == Readiness::Down);
    let keep = tasks.iter().copied().find(|task| task.is_active() && is_current(service, task));
    let others = || tasks.iter().copied().filter(|task| keep.is_none_or(|keep| keep.id != task.id));
    needs.stops.extend(others().filter(|task| task.is_active()).map(|task| task.id));
    let is_occupied = others().any(|task| schedule::occupies_slot(state, task));
    let mut start = |instead_of_lost| {
        let avoid = rejecting_nodes(service, tasks, now);
        needs.starts.push(Start { slot, instead_of_lost, holds_up_rollout: false, is_stable: false, avoid });
    };
    if let Some(task) = keep {
        let fits = |node: &stack_model::Node| {
            node.availability != Availability::Drain && schedule::matches_constraints(node, &service.spec)
        };
        // It could not run anywhere else, so it completes here.
        let is_pinned =
            |task: &Task| location::bound(state, key, service, slot).is_some_and(|anchor| anchor.node == task.node);
        if is_down(task.node) {
            let bound = location::bound(state, key, service, slot).filter(|anchor| anchor.node == task.node);
            match (slot, bound) {
                (Slot::Node(_), _) => {}
                (Slot::Replica(_), Some(anchor)) => needs.awaits_data.push((slot, anchor.explain(state, "is down"))),
                (Slot::Replica(_), None) if !is_occupied => start(Some(task.id)),
                (Slot::Replica(_), None) => {}
            }
        } else if !state.nodes.get(&task.node).is_some_and(fits) && !is_pinned(task) {
            needs.stops.push(task.id);
        } else if task.held && !is_occupied {
            needs.launches.push(task.id);
        } else if task.status.lacks_image && task.status.phase < Phase::Starting {
            needs.lack_images.push(task);
        }
        return;
    }
    // Wait for the previous task to stop, and skip a node that is down.
    if is_occupied || matches!(slot, Slot::Node(node) if is_down(node)) {
        return;
    }
    let last = tasks.last().filter(|last| last.desired == DesiredState::Running && is_current(service, last));
    match last.map(|last| (last.status.phase, last.ended_at)) {
        Some((Phase::Rejected, ended)) => {
            let until = ended.unwrap_or(now) + rejected_backoff(service, tasks);
            if until > now {
                needs.wake(until);
            } else {
                start(None);
            }
        }
        // The task has succeeded, or its restart policy is exhausted.
        Some(_) => {}
        None => start(None),
    }
}
