//! Pure. The order of services that start again together, as after a move, a restore or `stack start`. Their [`gates`] are open, so
//! a task waits only while its dependency is starting, and never for one that has failed.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::lifecycle::DependencyCondition;
use stack_model::{Health, Milliseconds, Phase, ServiceKey, Slot, Task, Timestamp};

use crate::command::{Change, Plan};
use crate::rollout::{drain, gates};
use crate::state::{Service, State};
use crate::volumes::moves;
use crate::{partners, schedule};

/// A dependency that takes longer holds up no task.
const MAX_WAIT: Milliseconds = Milliseconds::from_seconds(300);
/// A short pre-copy is about to stop the dependency. During a long one it serves.
const MAX_PRE_COPY_WAIT: Milliseconds = Milliseconds::from_seconds(15);

/// Removes the starts that have to wait from the plan of one stack. A later plan has them again.
pub(crate) fn defer(state: &State, now: Timestamp, plan: &mut Plan) {
    let planned: BTreeSet<ServiceKey> =
        plan.changes.iter().filter_map(|change| started(state, change).cloned()).collect();
    let deadline = |key: &ServiceKey| Some((key.clone(), awaited_until(state, key, &planned, now)?));
    let waiting: BTreeMap<ServiceKey, Timestamp> = planned.iter().filter_map(deadline).collect();
    if waiting.is_empty() {
        return;
    }
    plan.changes.retain(|change| started(state, change).is_none_or(|key| !waiting.contains_key(key)));
    waiting.into_values().for_each(|at| plan.wake(at));
}

/// The service of a change that starts a task in a slot without a running one. A further replica of a service that works is exempt.
fn started<'a>(state: &'a State, change: &'a Change) -> Option<&'a ServiceKey> {
    let (key, slot) = match change {
        Change::StartTask { start } | Change::ReplaceLostTask { start, .. } => (&start.service, start.slot),
        Change::LaunchTask { launch } => state.tasks.get(launch).map(|task| (&task.service, task.slot))?,
        _ => return None,
    };
    let runs = |task: &Task| task.is_active() && !task.held && state.is_up(task.node);
    let is_added = || {
        state.tasks_in(key, slot).next().is_none() && state.tasks_of(key).any(|task| runs(task) && task.status.ready)
    };
    (!state.tasks_in(key, slot).any(runs) && !is_added()).then_some(key)
}

/// The latest end of the wait for a dependency that is starting. A dependency whose own start is deferred is in `planned`.
fn awaited_until(state: &State, key: &ServiceKey, planned: &BTreeSet<ServiceKey>, now: Timestamp) -> Option<Timestamp> {
    let deadlines = dependencies(state, key).into_iter().filter_map(|(other, service, condition)| {
        let is_met = |task: &Task| state.is_up(task.node) && gates::has_reached(state, task, condition);
        // A sidecar starts with its partner.
        let (starter, _) = partners::partner(state, other, &service.spec.container).unwrap_or((other, service));
        if service.removing || service.is_idle() || leads_to(state, starter, key) {
            return None;
        }
        if state.tasks_of(other).any(is_met) {
            let is_leaving = |task: &Task| schedule::is_on_drained_node(state, task);
            let moves = state.tasks_of(other).filter(|task| is_met(task)).map(|task| {
                drain::move_of(state, task).filter(|_| is_leaving(task)).map(|moving| moving.since + MAX_PRE_COPY_WAIT)
            });
            return moves.min().flatten();
        }
        let is_planned = planned.contains(starter) && !state.tasks_of(starter).any(was_rejected);
        Some(starting_since(state, other, service).or(is_planned.then_some(now))? + MAX_WAIT)
    });
    deadlines.filter(|until| *until > now).max()
}

/// The long-running services that a service depends on. A job does not run again, so its dependencies take its place.
fn dependencies<'a>(state: &'a State, key: &ServiceKey) -> Vec<(&'a ServiceKey, &'a Service, DependencyCondition)> {
    let (mut found, mut seen, mut next) = (Vec::new(), BTreeSet::new(), Vec::from_iter(state.services.get(key)));
    while let Some(dependent) = next.pop() {
        // A frozen rollout starts tasks of its stable version.
        let stable = dependent.rollout.stable().filter(|_| dependent.rollout.is_frozen());
        for (name, dependency) in &stable.map_or(&dependent.spec, |stable| &stable.spec).depends_on {
            let other = ServiceKey { stack: key.stack.clone(), service: name.clone() };
            let Some((other, service)) = state.services.get_key_value(&other) else { continue };
            if dependency.condition != DependencyCondition::Completed && !service.spec.mode.is_job() {
                found.push((other, service, dependency.condition));
            } else if seen.insert(other) {
                next.push(service);
            }
        }
    }
    found
}

/// Whether a service is another one or depends on it. The rollback of one service can close a cycle.
fn leads_to(state: &State, from: &ServiceKey, to: &ServiceKey) -> bool {
    let (mut seen, mut next) = (BTreeSet::new(), vec![&from.service]);
    while let Some(name) = next.pop() {
        if seen.insert(name) {
            let service = state.services.get(&ServiceKey { stack: from.stack.clone(), service: name.clone() });
            next.extend(service.into_iter().flat_map(|service| service.spec.depends_on.keys()));
        }
    }
    seen.contains(&to.service)
}

fn was_rejected(task: &Task) -> bool {
    task.status.phase == Phase::Rejected
}

/// Since when a service has been on its way to a running task, if nothing has gone wrong so far.
fn starting_since(state: &State, key: &ServiceKey, service: &Service) -> Option<Timestamp> {
    let moving = moves::moving(state, key, service, Slot::Replica(1)).filter(|(_, moving)| state.is_up(moving.from));
    let starts = state.tasks_of(key).filter(|task| is_sound(state, task)).map(|task| task.created_at);
    starts.chain(moving.map(|(_, moving)| moving.since)).max()
}

fn is_sound(state: &State, task: &Task) -> bool {
    task.is_active() && state.is_up(task.node) && !task.status.has_had_failure()
}

/// A service that has been allowed to start because this one is ready, and that would fail if it stopped now.
pub(crate) fn starting_dependent<'a>(state: &'a State, key: &'a ServiceKey) -> Option<&'a ServiceKey> {
    let is_starting = |task: &Task| {
        let is_early = task.status.phase < Phase::Running || task.status.health == Some(Health::Starting);
        is_early && !task.held && is_sound(state, task)
    };
    let dependents = state.services_of(&key.stack).filter(|(_, service)| !service.spec.depends_on.is_empty());
    dependents.map(|(other, _)| other).find(|other| {
        state.tasks_of(other).any(is_starting) && dependencies(state, other).iter().any(|(found, ..)| *found == key)
    })
}
