//! Pure. A service that gives a published port, a route or an alias to another one keeps its old tasks until that one can serve.

use stack_model::spec::PublishedPort;
use stack_model::{ServiceKey, ServiceSpec, TaskSpec};

use crate::rollout::{desired_slots, gates, is_current, stand_ins};
use crate::state::{Service, State};

/// The service for which this one's rollout waits.
#[must_use]
pub fn awaited<'a>(state: &'a State, key: &'a ServiceKey, service: &'a Service) -> Option<&'a ServiceKey> {
    let gives_any = |(key, service): (&ServiceKey, &Service)| recipients(state, key, service).next().is_some();
    // Two services that wait for each other would never go on.
    let cannot_serve = |&(other, new): &(&ServiceKey, &Service)| {
        if new.rollout.is_gated() {
            let mut siblings = state.services_of(&key.stack).filter(|(third, _)| *third != other);
            return !siblings.any(|third| gates::waits_for(state, other, third.0) && gives_any(third));
        }
        let is_ready = state.tasks_of(other).any(|task| task.is_active() && task.status.ready && is_current(new, task));
        new.rollout.is_halted()
            || new.rollout.is_rolled_back()
            || ((new.rollout.is_unfinished() || !is_ready) && !gives_any((other, new)))
    };
    let (other, _) = recipients(state, key, service).find(cannot_serve)?;
    service.as_stable().filter(|old| !stand_ins::is_in_the_way(state, key, old)).map(|_| other)
}

fn recipients<'a>(
    state: &'a State,
    key: &'a ServiceKey,
    service: &'a Service,
) -> impl Iterator<Item = (&'a ServiceKey, &'a Service)> {
    service.rollout.stable().into_iter().flat_map(move |old| {
        state.services_of(&key.stack).filter(move |(other, new)| {
            // After an automatic rollback, only the stack's spec says what the service was to get.
            let released = state.stacks.get(&key.stack).and_then(|stack| stack.spec.services.get(&other.service));
            let spec = released.filter(|_| new.rollout.is_rolled_back()).unwrap_or(&new.spec);
            (takes_port_or_route(&old.spec, &service.spec, spec)
                || takes_alias(&old.task_spec, &service.task_spec, &new.task_spec))
                && !new.spec.mode.is_job()
                && !desired_slots(state, other, new).is_empty()
        })
    })
}

fn takes_port_or_route(old: &ServiceSpec, present: &ServiceSpec, other: &ServiceSpec) -> bool {
    let has_port = |spec: &ServiceSpec, port: &PublishedPort| {
        spec.ports.iter().any(|own| (own.published, own.protocol) == (port.published, port.protocol))
    };
    let has_route = |spec: &ServiceSpec, route| spec.ingress.iter().any(|own| own.has_same_address(route));
    old.ports.iter().any(|port| port.published.is_some() && !has_port(present, port) && has_port(other, port))
        || old.ingress.iter().any(|route| !has_route(present, route) && has_route(other, route))
}

fn takes_alias(old: &TaskSpec, present: &TaskSpec, other: &TaskSpec) -> bool {
    old.networks.iter().any(|(network, attachment)| {
        let has = |spec: &TaskSpec, alias| spec.networks.get(network).is_some_and(|own| own.aliases.contains(alias));
        attachment.aliases.iter().any(|alias| !has(present, alias) && has(other, alias))
    })
}
