//! Pure. The slots that a release takes from a service by changing its mode, its count, or the constraints of a global service. Their tasks
//! serve until the new slots can, as those of a [renamed service](super::stand_ins) do.

use std::collections::BTreeSet;

use stack_model::release::ReleaseOutcome;
use stack_model::{ServiceKey, ServiceSpec, Slot, Task, Timestamp};

use crate::rollout::{Needs, is_current, stand_ins};
use crate::schedule::matches_constraints;
use crate::state::{Service, State};

/// The last definition of a service that is known to work. `None` if that is the present one.
fn last_proven<'a>(state: &'a State, key: &ServiceKey) -> Option<&'a ServiceSpec> {
    let (stack, name) = (state.stacks.get(&key.stack)?, &key.service);
    let (latest, release) = stack.latest_release()?;
    let is_undecided = release.outcome == ReleaseOutcome::InProgress && release.services.contains(name);
    if !is_undecided && !release.unproven.contains(name) {
        return None;
    }
    let mut earlier =
        stack.versions.iter().rev().filter(|version| version.revision < latest.revision && !version.scaled);
    let proven = earlier.find(|version| version.release.as_ref().is_none_or(|one| !one.unproven.contains(name)))?;
    proven.spec.as_deref()?.services.get(name)
}

/// Whether the new constraints of a global service match no host. It would converge without a task.
pub(crate) fn has_lost_all_hosts(state: &State, key: &ServiceKey, service: &Service) -> bool {
    let has_host = |spec: &ServiceSpec| state.nodes.values().any(|node| matches_constraints(node, spec));
    service.spec.mode.slots().is_none()
        && !service.is_sidecar()
        && !has_host(&service.spec)
        && last_proven(state, key).is_some_and(|former| former.mode.slots() != Some(0) && has_host(former))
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
        && last_proven(state, &task.service).is_some_and(is_of)
}

/// The lower replica count of a release applies once its version may replace tasks. That of a scaling applies at once.
fn is_surplus_for_later(state: &State, service: &Service, task: &Task) -> bool {
    let last = || state.stacks.get(&task.service.stack)?.versions.last();
    (service.rollout.is_gated() || service.rollout.has_canaries())
        && service.spec.mode.slots().is_some_and(|count| count > 0 && task.slot > Slot::Replica(count))
        && last().is_some_and(|version| !version.scaled)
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
    let stable = service.as_stable();
    let old = stable.as_ref().unwrap_or(service);
    if stand_ins::is_in_the_way(state, key, old) {
        return false;
    }
    if service.rollout.is_gated() || service.rollout.is_halted() {
        return true;
    }
    if !stand_ins::may_overlap(state, (key, old, count > 1), service) {
        return false;
    }
    let reachable = desired.iter().filter(|slot| !matches!(slot, Slot::Node(node) if !state.is_up(*node)));
    let proven_at = |slot: &Slot| {
        let current = state.tasks_in(key, *slot).filter(|task| is_current(service, task));
        current.filter_map(|task| stand_ins::proven_at(service, task)).min()
    };
    let proven_at = reachable.map(proven_at).collect::<Option<Vec<_>>>().and_then(|times| times.into_iter().max());
    stand_ins::is_pending(proven_at, now, needs)
}
