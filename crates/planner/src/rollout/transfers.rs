//! Pure. A service that gives a published port, a route or an alias to another one keeps its old tasks until that one can serve.

use std::collections::BTreeSet;

use stack_model::spec::PublishedPort;
use stack_model::{ServiceKey, ServiceSpec, Task, TaskSpec};

use crate::partners::{partner, sibling};
use crate::rollout::{desired_slots, is_current, stable, stand_ins};
use crate::state::{Service, State};

/// The service for which this one's rollout waits.
#[must_use]
pub fn awaited<'a>(state: &'a State, key: &'a ServiceKey, service: &'a Service) -> Option<&'a ServiceKey> {
    let gives_to = |key: &ServiceKey| recipients(state, key).collect::<Vec<_>>();
    let waits_for = |key: &ServiceKey| recipients(state, key).chain(dependencies(state, key)).collect::<Vec<_>>();
    // Services that wait for each other would never go on.
    let waits_for_this = |first: Vec<&'a ServiceKey>| reachable(first, waits_for).contains(key);
    let is_stopped_short = |other: &&'a ServiceKey| {
        state.services.get(*other).is_some_and(|new| {
            if new.rollout.is_gated() {
                return !waits_for_this(dependencies(state, other).collect());
            }
            new.rollout.is_halted() || stable::has_lost_its_update(state, other, new)
        })
    };
    let cannot_serve = |other: &&'a ServiceKey| {
        let is_done = state
            .services
            .get(*other)
            .is_some_and(|new| !new.rollout.is_unfinished() && has_ready_task(state, other, new));
        let but_this = |third: &ServiceKey| if third == key { Vec::new() } else { gives_to(third) };
        (!is_done && !waits_for_this(vec![*other]))
            || is_ahead(state, (key, service), other)
            || reachable(vec![*other], but_this).iter().filter(|third| **third != key).any(is_stopped_short)
    };
    recipients(state, key).find(cannot_serve).filter(|_| !must_yield(state, key, service))
}

/// Services that swap routes begin together. The first one with a ready task then waits for the other.
fn is_ahead(state: &State, (key, service): (&ServiceKey, &Service), other: &ServiceKey) -> bool {
    state.ingress.stands_in(key, other)
        && !service.rollout.has_canaries()
        && state.services.get(other).is_some_and(|new| !new.rollout.is_gated() && !new.rollout.has_canaries())
        && has_ready_task(state, key, service)
}

/// Whether a task of the service's current version is ready.
pub(crate) fn has_ready_task(state: &State, key: &ServiceKey, service: &Service) -> bool {
    state.tasks_of(key).any(|task| task.is_active() && task.status.ready && is_current(service, task))
}

/// Whether a task of an aborted version serves a route for a service that is on its way back. The tasks of the restored version
/// may have run all along, so no rollout holds this one.
pub(super) fn bridges_abort(state: &State, service: &Service, task: &Task) -> bool {
    let is_starting = |(other, new): (&ServiceKey, &Service)| {
        *other != task.service
            && state.ingress.stands_in(&task.service, other)
            && !(new.is_idle() || new.rollout.is_frozen() || new.unplaced.is_some())
            && !has_ready_task(state, other, new)
            && awaited(state, other, new).is_none()
    };
    service.rollout.is_requested_rollback()
        && task.status.ready
        && !is_current(service, task)
        && state.services_of(&task.service.stack).any(is_starting)
}

/// Whether an old task is the only one that serves a route for a service that is behind, and so stays beside its successor.
pub(super) fn is_last_stand_in(state: &State, service: &Service, task: &Task) -> bool {
    let key = &task.service;
    let is_other = |other: &Task| other.id != task.id && other.is_active() && !is_current(service, other);
    recipients(state, key).any(|other| is_ahead(state, (key, service), other)) && !state.tasks_of(key).any(is_other)
}

/// Whether a task of the stack may be pending because the old tasks stay.
fn must_yield(state: &State, key: &ServiceKey, service: &Service) -> bool {
    let has_dependent =
        || state.services_of(&key.stack).any(|(other, _)| dependencies(state, other).any(|one| one == key));
    let is_tied =
        |other: &Service| !other.spec.placement.affinity.is_empty() || !other.spec.placement.anti_affinity.is_empty();
    service.as_stable().is_some_and(|old| stand_ins::is_in_the_way(state, (key, &old), |_| true))
        || stand_ins::crowded_out(state, &key.stack).any(|(_, other)| is_tied(other) || has_dependent())
}

fn reachable<'a>(
    mut next: Vec<&'a ServiceKey>,
    edges: impl Fn(&ServiceKey) -> Vec<&'a ServiceKey>,
) -> BTreeSet<&'a ServiceKey> {
    let mut seen = BTreeSet::new();
    while let Some(key) = next.pop() {
        if seen.insert(key) {
            next.extend(edges(key));
        }
    }
    seen
}

/// The services that the gate of this one waits for. A sidecar is updated with its partner.
fn dependencies<'a>(state: &'a State, key: &ServiceKey) -> impl Iterator<Item = &'a ServiceKey> + use<'a> {
    let gated = state.services.get_key_value(key).filter(|(_, service)| service.rollout.is_gated());
    gated.into_iter().flat_map(move |(key, service)| {
        let names = service.spec.depends_on.keys();
        let found = names.filter_map(move |name| state.services.get_key_value(&sibling(key, name)));
        found.map(|(other, service)| {
            partner(state, other, &service.spec.container).map_or(other, |(partner, _)| partner)
        })
    })
}

/// The services that get something which the stable version of this one has.
fn recipients<'a>(state: &'a State, key: &ServiceKey) -> impl Iterator<Item = &'a ServiceKey> + use<'a> {
    let giver =
        state.services.get_key_value(key).and_then(|(key, service)| Some((key, service, service.rollout.stable()?)));
    giver.into_iter().flat_map(move |(key, service, old)| {
        let found = state.services_of(&key.stack).filter(move |(other, new)| {
            // After an automatic rollback, only the stack's spec says what the service was to get.
            let released = state.stacks.get(&key.stack).and_then(|stack| stack.spec.services.get(&other.service));
            let takes = |spec: &ServiceSpec| takes_port_or_route(&old.spec, &service.spec, spec);
            let is_suspended = (new.stopped || new.spec.mode.slots() == Some(0)) && state.ingress.stands_in(key, other);
            *other != key
                && (takes(&new.spec)
                    || released.is_some_and(takes)
                    || state.ingress.stands_in(key, other)
                    || takes_alias(&old.task_spec, &service.task_spec, &new.task_spec))
                && !new.spec.mode.is_job()
                && !new.is_sidecar()
                && (!desired_slots(state, other, new).is_empty() || is_suspended)
        });
        found.map(|(other, _)| other)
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
