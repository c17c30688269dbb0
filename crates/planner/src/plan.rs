//! Pure. The leader's decisions: first what each service needs, then placement.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::{Draining, ServiceKey, StackName, TaskId, Timestamp};

use crate::command::{Change, Plan};
use crate::schedule::Scheduler;
use crate::service_plan::ServicePlan;
use crate::state::{Service, State};
use crate::verdict::{Evaluation, evaluate};
use crate::{networks, runs};

/// The source of a plan's ids: 128 random bits per call in production, a counter in tests.
pub struct Ids<'a>(pub &'a mut dyn FnMut() -> u128);

impl Ids<'_> {
    pub(crate) fn task(&mut self) -> TaskId {
        TaskId::from_bits((self.0)())
    }
}

/// Decides what to do now. The plan is empty if everything is converged or in progress; `wake_at` then gives the next
/// time at which that can change.
pub fn plan(state: &State, now: Timestamp, ids: &mut Ids<'_>) -> Plan {
    let now = now.max(state.time);
    let mut plan = Plan::default();
    let stable: BTreeMap<&ServiceKey, Service> =
        state.services.iter().filter_map(|(key, service)| Some((key, service.as_stable()?))).collect();
    let mut scheduler = Scheduler::new(state);
    let mut changing: BTreeSet<&StackName> = BTreeSet::new();
    for (key, service) in &state.services {
        let before = plan.changes.len();
        runs::plan(state, key, service, now, &mut plan);
        // The tasks of a job depend on its run, so they are planned once that change is committed.
        if plan.changes.len() == before {
            ServicePlan::new(state, key, service, stable.get(key), &mut plan).build(now, ids, &mut scheduler);
        }
        changing.extend((plan.changes.len() > before).then_some(&key.stack));
    }
    // A release is evaluated after the pending changes of its stack, one of which may be an automatic rollback.
    for (name, stack) in state.stacks.iter().filter(|(name, stack)| !changing.contains(name) && !stack.removing) {
        match (stack.release_in_progress(), evaluate(state, stack, now)) {
            (Some((version, _)), Some(Evaluation::Decided(verdict))) => {
                plan.changes.push(Change::DecideRelease { stack: name.clone(), revision: version.revision, verdict });
            }
            (_, Some(Evaluation::Waiting { wake_at: Some(at), .. })) => plan.wake(at),
            _ => {}
        }
    }
    let forgotten: BTreeSet<TaskId> = plan
        .changes
        .iter()
        .filter_map(|change| match change {
            Change::ForgetTask { task } | Change::ReplaceLostTask { stop: task, .. } => Some(*task),
            _ => None,
        })
        .collect();
    for task in state.draining().filter(|task| !forgotten.contains(&task.id)) {
        let Some(draining) = task.draining else { continue };
        let at = draining.since + Draining::MAX_WAIT;
        if at <= now || networks::is_drained(state, task) {
            plan.changes.push(Change::ReleaseTask { task: task.id });
        } else {
            plan.wake(at);
        }
    }
    match state.reconciliation.as_ref().and_then(|reconciliation| reconciliation.until) {
        Some(until) if until <= now => plan.changes.push(Change::StopWaitingForHosts { until }),
        Some(until) => plan.wake(until),
        None => {}
    }
    for (name, stack) in &state.stacks {
        if stack.removing && !state.services.keys().any(|key| key.stack == *name) {
            plan.changes.push(Change::ForgetStack { stack: name.clone() });
        }
    }
    plan
}

impl Plan {
    pub(crate) fn wake(&mut self, time: Timestamp) {
        self.wake_at = Some(self.wake_at.map_or(time, |present| present.min(time)));
    }

    /// Whether there is nothing to commit.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// The number of tasks that the plan starts and stops.
    #[must_use]
    pub fn starts_and_stops(&self) -> (usize, usize) {
        self.changes.iter().fold((0, 0), |(starts, stops), change| match change {
            Change::StartTask { .. } => (starts + 1, stops),
            Change::StopTask { .. } => (starts, stops + 1),
            Change::ReplaceLostTask { .. } => (starts + 1, stops + 1),
            Change::LaunchTask { .. }
            | Change::ReleaseTask { .. }
            | Change::ForgetTask { .. }
            | Change::OpenGate { .. }
            | Change::SetUpdate { .. }
            | Change::RollBack { .. }
            | Change::SetUnplaced { .. }
            | Change::ForgetService { .. }
            | Change::StopWaitingForHosts { .. }
            | Change::DecideRelease { .. }
            | Change::FireSchedule { .. }
            | Change::EndRun { .. }
            | Change::ForgetStack { .. } => (starts, stops),
        })
    }
}
