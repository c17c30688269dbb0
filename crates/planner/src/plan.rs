//! Pure. The leader's decisions: first what each service needs, then placement.

use std::collections::BTreeSet;

use stack_model::{Draining, ServiceKey, TaskId, Timestamp};

use crate::command::{Change, Plan};
use crate::gates;
use crate::moves;
use crate::networks;
use crate::placing::{Placing, Successor};
use crate::rollout::{self, Candidate, Start};
use crate::schedule::Scheduler;
use crate::state::{Service, State, Unplaced};
use crate::volumes;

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
    let mut scheduler = Scheduler::new(state);
    for (key, service) in &state.services {
        plan_service(state, key, service, now, ids, &mut scheduler, &mut plan);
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
            plan.wake_at = Some(plan.wake_at.map_or(at, |present| present.min(at)));
        }
    }
    match state.reconciliation.as_ref().and_then(|reconciliation| reconciliation.until) {
        Some(until) if until <= now => plan.changes.push(Change::StopWaitingForHosts { until }),
        Some(until) => plan.wake_at = Some(plan.wake_at.map_or(until, |present| present.min(until))),
        None => {}
    }
    for (name, stack) in &state.stacks {
        if stack.removing && !state.services.keys().any(|key| key.stack == *name) {
            plan.changes.push(Change::ForgetStack { stack: name.clone() });
        }
    }
    plan
}

fn plan_service<'a>(
    state: &'a State,
    key: &'a ServiceKey,
    service: &'a Service,
    now: Timestamp,
    ids: &mut Ids<'_>,
    scheduler: &mut Scheduler<'a>,
    plan: &mut Plan,
) {
    let mut needs = rollout::needs(state, key, service, now);
    let held = moves::hold(state, service, &mut needs, key);
    if let Some(at) = needs.wake_at {
        plan.wake_at = Some(plan.wake_at.map_or(at, |present| present.min(at)));
    }
    if let Some(reason) = needs.roll_back {
        plan.changes.push(Change::RollBack { service: key.clone(), version: service.version, reason });
        return;
    }
    if let Some(update) = needs.update {
        plan.changes.push(Change::SetUpdate { service: key.clone(), version: service.version, update });
    }
    plan.changes.extend(needs.stops.into_iter().map(|stop| Change::StopTask { stop }));
    plan.changes.extend(needs.launches.into_iter().map(|launch| Change::LaunchTask { launch }));
    let mut unplaced: Option<Unplaced> = None;
    if service.waits && !service.removing && !service.stopped {
        match gates::unmet(state, key, service) {
            None => plan.changes.push(Change::OpenGate { service: key.clone(), version: service.version }),
            Some(reason) => {
                let count = needs.starts.len() + needs.turn.candidates.len();
                let count = u32::try_from(count).unwrap_or(u32::MAX);
                unplaced = Some(Unplaced { count, reason });
                needs.starts.clear();
                needs.turn.candidates.clear();
            }
        }
    }
    let mut pending = |count: usize, reason: String| {
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        unplaced.get_or_insert(Unplaced { count: 0, reason }).count += count;
    };
    let mut unplaceable = held.len();
    for reason in needs.awaits_data.into_iter().map(|(_slot, reason)| reason).chain(held) {
        pending(1, reason);
    }
    let mut placing = Placing { state, key, service, ids, scheduler, no_fit_reason: None };
    let mut room = needs.room.unwrap_or(usize::MAX);
    for Start { slot, instead_of_lost, holds_up_rollout, avoid } in needs.starts {
        if instead_of_lost.is_none() && room == 0 {
            continue;
        }
        match (placing.start(slot, &avoid), instead_of_lost) {
            (Ok(start), Some(stop)) => plan.changes.push(Change::ReplaceLostTask { stop, start }),
            (Ok(start), None) => {
                plan.changes.push(Change::StartTask { start });
                room -= 1;
            }
            (Err(reason), _) => {
                pending(1, reason);
                unplaceable += usize::from(!holds_up_rollout);
            }
        }
    }
    for task in needs.lack_images {
        if placing.has_image_elsewhere(task) {
            plan.changes.push(Change::StopTask { stop: task.id });
        }
    }
    let mut budget = needs.turn.budget(unplaceable);
    for Candidate { task, is_misplaced, avoid } in needs.turn.candidates {
        if budget == 0 {
            break;
        }
        match placing.successor(task, &avoid) {
            Ok(Successor::Start(start)) => plan.changes.push(Change::StartTask { start }),
            Ok(Successor::AfterStop) => plan.changes.push(Change::StopTask { stop: task.id }),
            Err(reason) => {
                pending(1, reason);
                // A task with a local volume cannot move.
                let stays = volumes::bound(state, key, service, task.slot).is_some_and(|(node, _)| node == task.node);
                if (!is_misplaced || stays) && task.status.ready {
                    continue;
                }
                // The task must leave its node or is not ready, so nothing is lost by stopping it to make room for its
                // successor.
                plan.changes.push(Change::StopTask { stop: task.id });
            }
        }
        budget -= 1;
    }
    plan.changes.extend(needs.forgets.into_iter().map(|task| Change::ForgetTask { task }));
    if unplaced != service.unplaced {
        plan.changes.push(Change::SetUnplaced { service: key.clone(), unplaced });
    }
    if service.removing && state.tasks_of(key).next().is_none() {
        plan.changes.push(Change::ForgetService { service: key.clone() });
    }
}

impl Plan {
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
            | Change::ForgetStack { .. } => (starts, stops),
        })
    }
}
