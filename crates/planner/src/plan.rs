//! Pure. The leader's decisions: first what each service needs, then placement.

pub(crate) mod incremental;
pub(crate) mod placing;
pub mod rebalance;
pub(crate) mod service_plan;
pub mod volume_steps;

use std::collections::BTreeSet;

use stack_model::{Draining, Readiness, StackName, TaskId, Timestamp};

use crate::command::{Change, Plan};
use crate::networks;
use crate::plan::service_plan::ServicePlan;
use crate::release::rollback;
use crate::rollout::verdict::{Evaluation, evaluate};
use crate::rollout::{runs, sidecars, start_order};
use crate::schedule::Scheduler;
use crate::state::State;

/// The source of a plan's ids: 128 random bits per call in production, a counter in tests.
pub struct Ids<'a>(pub &'a mut dyn FnMut() -> u128);

impl Ids<'_> {
    pub(crate) fn task(&mut self) -> TaskId {
        TaskId::from_bits((self.0)())
    }
}

/// Decides what to do now. The plan is empty if everything is converged or in progress; `wake_at` then gives the next
/// time at which that can change.
///
/// It visits every task, and every node for each placement. [`crate::Planner`] has the same results at the cost of the change.
pub fn plan(state: &State, now: Timestamp, ids: &mut Ids<'_>) -> Plan {
    let stacks = state.stacks.keys().chain(state.services.keys().map(|key| &key.stack)).cloned().collect();
    plan_stacks(state, &stacks, now.max(state.time), ids, &mut Scheduler::exhaustive(state), usize::MAX).0
}

/// What planning found out about one stack.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StackOutcome {
    /// It needs no changes, and that does not depend on the tasks of other stacks.
    pub(crate) is_settled: bool,
    pub(crate) wake_at: Option<Timestamp>,
}

/// Plans these stacks until there are `max_changes` changes. Also returns the outcomes of the stacks that it has reached.
pub(crate) fn plan_stacks(
    state: &State,
    stacks: &BTreeSet<StackName>,
    now: Timestamp,
    ids: &mut Ids<'_>,
    scheduler: &mut Scheduler,
    max_changes: usize,
) -> (Plan, Vec<(StackName, StackOutcome)>) {
    let (mut plan, mut outcomes) = (Plan::default(), Vec::new());
    let (mut verdicts, mut removals) = (Vec::new(), Vec::new());
    for name in healing_first(state, stacks) {
        let mut own = Plan::default();
        let mut is_settled = plan_services(state, name, now, ids, scheduler, &mut own);
        let later = verdicts.len() + removals.len();
        match state.stacks.get(name) {
            Some(stack) if stack.removing => {
                let is_empty = state.services_of(name).next().is_none();
                removals.extend(is_empty.then(|| Change::ForgetStack { stack: name.clone() }));
            }
            // A release is evaluated after the pending changes of its stack, one of which may be an automatic rollback.
            Some(stack) if own.is_empty() => match (stack.release_in_progress(), evaluate(state, stack, now)) {
                (Some((version, release)), Some(Evaluation::Decided(mut verdict))) => {
                    let target = (release.atomic && verdict.outcome.is_failure())
                        .then(|| rollback::of_failed(state, stack, verdict.failed_service.as_ref()))
                        .flatten();
                    let restored = target.as_ref().and_then(|target| target.spec(stack));
                    for warning in restored.iter().flat_map(|spec| rollback::warnings::of(stack, spec)) {
                        verdict.reason = verdict.reason.map(|reason| format!("{reason}; {warning}"));
                    }
                    verdicts.push(Change::DecideRelease {
                        stack: name.clone(),
                        revision: version.revision,
                        verdict,
                        target,
                    });
                }
                (_, Some(Evaluation::Waiting { wake_at: Some(at), .. })) => own.wake(at),
                _ => {}
            },
            _ => {}
        }
        is_settled &= own.is_empty() && verdicts.len() + removals.len() == later;
        outcomes.push((name.clone(), StackOutcome { is_settled, wake_at: own.wake_at }));
        own.wake_at.into_iter().for_each(|at| plan.wake(at));
        plan.changes.append(&mut own.changes);
        if plan.changes.len() >= max_changes {
            break;
        }
    }
    plan.changes.append(&mut verdicts);
    plan_cluster(state, now, &mut plan);
    plan.changes.append(&mut removals);
    plan.changes.truncate(max_changes);
    (plan, outcomes)
}

/// Stacks that have lost tasks get the changes of a plan, and free room, before another stack grows.
fn healing_first<'a>(state: &State, stacks: &'a BTreeSet<StackName>) -> Vec<&'a StackName> {
    let mut ordered = Vec::from_iter(stacks);
    if ordered.len() > 1 {
        let down = state.nodes.values().filter(|node| node.readiness == Readiness::Down);
        let lost = down.flat_map(|node| state.tasks_on(node.id)).filter(|task| task.is_active());
        let healing: BTreeSet<&StackName> = lost.map(|task| &task.service.stack).collect();
        ordered.sort_by_key(|name| !healing.contains(name));
    }
    ordered
}

/// Returns whether all services of the stack are settled.
fn plan_services(
    state: &State,
    stack: &StackName,
    now: Timestamp,
    ids: &mut Ids<'_>,
    scheduler: &mut Scheduler,
    plan: &mut Plan,
) -> bool {
    let mut is_settled = true;
    for (key, service) in state.services_of(stack) {
        if service.is_sidecar() {
            is_settled &= sidecars::plan(state, key, service, plan);
            continue;
        }
        let before = plan.changes.len();
        runs::plan(state, key, service, now, plan);
        // The tasks of a job depend on its run, so they are planned once that change is committed.
        if plan.changes.len() == before {
            let stable = service.as_stable();
            is_settled &= ServicePlan::new(state, key, service, stable.as_ref(), plan, now).build(ids, scheduler);
        }
    }
    start_order::defer(state, now, plan);
    sidecars::merge_stops(state, plan);
    is_settled
}

/// Ends the waits for hosts: of draining tasks, and after a restore.
fn plan_cluster(state: &State, now: Timestamp, plan: &mut Plan) {
    let forgotten: BTreeSet<TaskId> = plan
        .changes
        .iter()
        .filter_map(|change| match change {
            Change::ForgetTask { task } | Change::ReplaceLostTask { stop: task, .. } => Some(*task),
            _ => None,
        })
        .collect();
    // A sidecar is released with its partner.
    for task in state.draining().filter(|task| !forgotten.contains(&task.id) && task.spec.container.sidecar.is_none()) {
        let Some(draining) = task.draining else { continue };
        let at = draining.since + Draining::ACKNOWLEDGEMENT_TIMEOUT;
        if at <= now || networks::draining::may_stop(state, task, now) {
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
}
