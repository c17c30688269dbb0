//! Pure. Services that a failed release has left behind.

use stack_model::ServiceKey;
use stack_planner::State;
use stack_planner::rollout::verdict::held_back;
use stack_planner::rollout::{desired_slots, stable};

/// Whether a service is kept from the version in its stack's spec, and no release in progress answers for that.
#[must_use]
pub fn is_stalled(state: &State, key: &ServiceKey) -> bool {
    let Some((stack, service)) = state.stacks.get(&key.stack).zip(state.services.get(key)) else { return false };
    let should_run = !service.is_sidecar() && !desired_slots(state, key, service).is_empty();
    let is_waiting = service.rollout.is_gated() || service.rollout.is_halted() || held_back(state, key).is_some();
    should_run
        && (is_waiting || stable::has_lost_its_update(state, key, service))
        && stack.latest_release().is_some_and(|(_, release)| release.unproven.contains(&key.service))
}
