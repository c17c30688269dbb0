//! Pure. Stops, starts and restarts services. A restart replaces each task with one that has the same specification.

use std::collections::BTreeSet;
use std::sync::Arc;

use stack_model::node::PROTOCOL_0_4;
use stack_model::{DesiredState, Phase, RequestId, ServiceKey, StackName, Task};

use crate::apply::{Applied, changed, restart_dependents, unchanged};
use crate::partners;
use crate::rejected::Rejected;
use crate::rollout::{sidecars, verdict};
use crate::state::{Service, State};
use crate::volumes::reconciliation::check_replaceable;

/// Restarts services, skipping those that have had a new version since the revision `before`.
pub(crate) fn restart(
    state: &mut State,
    services: &BTreeSet<ServiceKey>,
    before: Option<u64>,
    request: Option<&RequestId>,
) -> Result<Applied, Rejected> {
    check(state, services)?;
    // The tasks of a sidecar are replaced only with those of its partner.
    let planned = |key: &ServiceKey| {
        let partner =
            state.services.get(key).and_then(|service| partners::partner(state, key, &service.spec.container));
        partner.filter(|(_, partner)| !partner.removing).map_or(key, |(partner, _)| partner).clone()
    };
    let services = &services.iter().map(planned).collect::<BTreeSet<_>>();
    services.iter().try_for_each(|key| check_replaceable(state, key))?;
    services.iter().try_for_each(|key| check_not_frozen(state, key, services))?;
    let mut stacks: BTreeSet<&StackName> = BTreeSet::new();
    for key in services {
        if state.services.get(key).is_some_and(|service| before.is_none_or(|before| service.version < before)) {
            begin_round(state, key, request);
            stacks.insert(&key.stack);
        }
    }
    if stacks.is_empty() {
        return Ok(unchanged(state));
    }
    for stack in stacks {
        let keys: Vec<ServiceKey> = state.services_of(stack).map(|(key, _)| key.clone()).collect();
        restart_dependents(state, &keys, request);
    }
    Ok(changed(state))
}

/// Rejects a restart that would wait for an operator: it restarts into the new version, which may not start yet.
fn check_not_frozen(state: &State, key: &ServiceKey, restarted: &BTreeSet<ServiceKey>) -> Result<(), Rejected> {
    let Some(service) = state.services.get(key).filter(|service| service.rollout.stable().is_some()) else {
        return Ok(());
    };
    let stack = &key.stack;
    let rerun = restarted.iter().filter(|other| other.stack == *stack).map(|other| other.service.clone()).collect();
    let (problem, remedy) = match verdict::failed_dependency(state, key, service, &rerun) {
        Some(problem) => (problem, "resume"),
        None if service.rollout.has_canaries() => ("its canaries are not promoted".to_owned(), "promote"),
        None => return Ok(()),
    };
    Err(Rejected::NotPossible {
        action: format!("restart `{key}`"),
        reason: format!("{problem}; first run `stack rollout {remedy} {stack}` or `stack rollout abort {stack}`"),
    })
}

/// Stops services, or starts them again.
pub(crate) fn set_stopped(
    state: &mut State,
    services: &BTreeSet<ServiceKey>,
    stopped: bool,
    temporary: bool,
    request: Option<&RequestId>,
) -> Result<Applied, Rejected> {
    check(state, services)?;
    let request_keys = services.iter().map(|key| (key.clone(), ())).collect();
    sidecars::extend_request(state, if stopped { "stop" } else { "start" }, request_keys)?;
    services.iter().filter(|_| stopped).try_for_each(|key| check_replaceable(state, key))?;
    let changes = |service: &&mut Service| match (stopped, temporary) {
        (true, true) => !service.stopped,
        (true, false) => !service.stopped || service.stop_is_temporary,
        (false, true) => service.stopped && service.stop_is_temporary,
        (false, false) => service.stopped,
    };
    let mut any = false;
    for key in services {
        any |= dismiss_failed_tasks(state, key);
        if let Some(service) = state.services.get_mut(key).filter(changes) {
            (service.stopped, service.stop_is_temporary) = (stopped, stopped && temporary);
            service.request = request.cloned();
            service.unplaced = None;
            any = true;
        }
    }
    Ok(if any { changed(state) } else { unchanged(state) })
}

/// A task that has exhausted its restart policy would keep its slot empty after the start. Returns whether there was one.
fn dismiss_failed_tasks(state: &mut State, key: &ServiceKey) -> bool {
    let Some(service) = state.services.get(key).filter(|service| !service.spec.mode.is_job()) else { return false };
    let has_failed = |task: &&Task| {
        task.desired == DesiredState::Running
            && (task.status.phase == Phase::Rejected || crate::rollout::status::has_failed(state, service, task))
            && !state.tasks_in(key, task.slot).any(Task::is_active)
    };
    let own = state.tasks_of(key).filter(|_| state.controllers_support(PROTOCOL_0_4));
    let failed: Vec<_> = own.filter(has_failed).map(|task| task.id).collect();
    for id in &failed {
        state.tasks.get_mut(id).into_iter().for_each(|task| task.desired = DesiredState::Stopped);
    }
    !failed.is_empty()
}

fn check(state: &State, services: &BTreeSet<ServiceKey>) -> Result<(), Rejected> {
    let is_there = |key: &&ServiceKey| state.services.get(*key).is_some_and(|service| !service.removing);
    match services.iter().find(|key| !is_there(key)) {
        Some(service) => Err(Rejected::UnknownService { service: service.clone() }),
        None => Ok(()),
    }
}

/// Marks all tasks of a service as outdated.
pub(crate) fn begin_round(state: &mut State, key: &ServiceKey, request: Option<&RequestId>) {
    let runs = state.tasks_of(key).any(Task::is_active);
    let (now, revision, is_replayed) = (state.time, state.revision, !state.controllers_support(PROTOCOL_0_4));
    if let Some(service) = state.services.get_mut(key) {
        Arc::make_mut(&mut service.task_spec).round = revision;
        service.version = revision;
        service.rollout.restart(runs.then_some(now));
        service.request = request.cloned();
        service.stopped = false;
        // A failed restart is not caused by a new version, unless that is still being rolled out.
        if is_replayed || service.rollout.stable().is_none() {
            service.previous = None;
        }
    }
}
