//! Pure. The slots that a release takes from a service by changing its mode, its count, or the constraints of a global service. Their tasks
//! serve until the new slots can, as those of a [renamed service](super::stand_ins) do.

use std::collections::BTreeSet;

use stack_model::release::ReleaseOutcome;
use stack_model::{Milliseconds, ServiceKey, ServiceSpec, Slot, Task, Timestamp};

use crate::rollout::{self, Needs, stand_ins};
use crate::schedule::matches_constraints;
use crate::state::{Service, State};
use crate::volumes::groups::Member;

/// The plan that uses the room of an ended task usually forgets that task, which ends this wait.
const PLACEMENT_DELAY: Milliseconds = Milliseconds::from_seconds(10);

/// The definitions of a service back to the last one that is known to work, newest first. Empty if that is the present one.
fn since_proven<'a>(state: &'a State, key: &ServiceKey) -> Vec<Option<&'a ServiceSpec>> {
    let (Some(stack), name, mut found) = (state.stacks.get(&key.stack), &key.service, Vec::new()) else {
        return Vec::new();
    };
    for version in stack.versions.iter().rev().filter(|version| !version.scaled) {
        let is_unproven = version.release.as_ref().is_some_and(|release| {
            release.unproven.contains(name)
                || (release.outcome == ReleaseOutcome::InProgress && release.services.contains(name))
        });
        if is_unproven || !found.is_empty() {
            found.push(version.spec.as_deref().unwrap_or(&stack.spec).services.get(name));
        }
        // It may have served on under a name that a failed release had removed.
        if !is_unproven && found.last() != Some(&None) {
            break;
        }
    }
    found
}

/// Whether the new constraints of a global service match no host. It would converge without a task.
pub(crate) fn has_lost_all_hosts(state: &State, key: &ServiceKey, service: &Service) -> bool {
    let has_host = |spec: &ServiceSpec| state.nodes.values().any(|node| matches_constraints(node, spec));
    let last_proven = || since_proven(state, key).into_iter().collect::<Option<Vec<_>>>()?.pop();
    service.spec.mode.slots().is_none()
        && !service.is_sidecar()
        && !has_host(&service.spec)
        && last_proven().is_some_and(|former| former.mode.slots() != Some(0) && has_host(former))
}

/// Whether a task is in such a slot, and can stay there.
pub(crate) fn has(state: &State, service: &Service, task: &Task) -> bool {
    let Some(node) = state.nodes.get(&task.node) else { return false };
    let is_in = |spec: &ServiceSpec| match task.slot {
        Slot::Replica(_) => spec.mode.slots().is_some(),
        Slot::Node(_) => spec.mode.slots().is_none() && matches_constraints(node, spec),
    };
    let is_of = |former: &ServiceSpec| {
        is_in(former) && !former.mode.is_job() && (task.status.ready || task.spec.container == former.container)
    };
    let is_server = !(service.removing || service.is_idle() || service.spec.mode.is_job());
    is_server
        && (!is_in(&service.spec) || is_surplus_for_later(state, service, task))
        && stand_ins::may_stay(state, task)
        && since_proven(state, &task.service).into_iter().flatten().any(is_of)
}

/// The lower replica count of a release waits for its version, unless that replaces all tasks at once. That of a scaling does not.
fn is_surplus_for_later(state: &State, service: &Service, task: &Task) -> bool {
    let released = || since_proven(state, &task.service).first().copied().flatten();
    let is_update = service.rollout.stable().is_some() || service.rollout.is_rollback();
    let is_useful = task.status.ready || (is_update && !service.rollout.is_requested_rollback());
    let is_rolling = is_useful && rollout::policy(service).parallelism != 0;
    (service.rollout.is_gated() || service.rollout.has_canaries() || is_rolling)
        && service.spec.mode.slots().is_some_and(|count| count > 0 && task.slot > Slot::Replica(count))
        && released().is_some_and(|released| released.mode == service.spec.mode)
}

/// Whether those tasks are still needed, and not in the way of the new ones.
pub(crate) fn are_needed(
    state: &State,
    (key, service): (&ServiceKey, &Service),
    desired: &BTreeSet<Slot>,
    now: Timestamp,
    needs: &mut Needs<'_>,
) -> bool {
    let count = state.tasks_of(key).filter(|task| has(state, service, task)).count();
    if count == 0 || desired.is_empty() {
        return count > 0 && has_lost_all_hosts(state, key, service);
    }
    // Whatever they hold, surplus replicas would also run beside the new version in an update without a change of the count.
    let is_surplus = |task: &Task| task.is_active() && is_surplus_for_later(state, service, task);
    let are_replicas = state.tasks_of(key).filter(|task| matches!(task.slot, Slot::Replica(_))).any(is_surplus);
    if !are_replicas && is_in_the_way(state, key, service) {
        return false;
    }
    if stand_ins::cannot_start(state, key, service) || service.rollout.is_halted() {
        return true;
    }
    let are_several = count > 1 || state.tasks_of(key).any(is_surplus);
    (are_replicas
        || stand_ins::may_overlap(state, (key, service.as_stable().as_ref().unwrap_or(service), are_several), service))
        && stand_ins::is_unproven(state, (key, service), now, needs)
}

fn is_in_the_way(state: &State, key: &ServiceKey, service: &Service) -> bool {
    let is_awaited = |other: &ServiceKey| stand_ins::needs_room((key, service), other);
    stand_ins::is_in_the_way(state, (key, service.as_stable().as_ref().unwrap_or(service)), is_awaited)
        // They count for `max_replicas_per_node`.
        || (service.spec.mode.slots().is_some() && is_awaited(key) && stand_ins::is_crowded_out(state, key, service))
}

/// The surplus or renamed replica that makes room now. The next one waits until that room was offered, because it may be the last that works.
pub(crate) fn yielding(
    state: &State,
    (key, service): Member<'_>,
    now: Timestamp,
    needs: &mut Needs<'_>,
) -> Option<Slot> {
    let count = service.spec.mode.slots()?;
    let last = match service.removing {
        true => stand_ins::blocks_successor(state, (key, service)).then_some(Slot::Replica(0))?,
        false => is_in_the_way(state, key, service).then_some(Slot::Replica(count))?,
    };
    let surplus = || state.tasks_of(key).filter(move |task| task.slot > last && state.is_up(task.node));
    let offered =
        surplus().filter_map(|task| task.ended_at).max().map(|end| end + PLACEMENT_DELAY).filter(|at| *at > now);
    offered.into_iter().for_each(|at| needs.wake(at));
    let is_due = offered.is_none() && !surplus().any(|task| !task.is_active() && task.holds_its_node());
    surplus().filter(|task| is_due && task.is_active()).map(|task| task.slot).max()
}
