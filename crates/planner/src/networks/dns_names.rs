//! Pure. The names of a service in the DNS of a network.

use std::collections::BTreeSet;

use stack_model::{DesiredState, ServiceKey, ServiceName, StackName, TaskSpec};

use crate::state::{Service, State};

/// The spellings of a service's own name.
#[must_use]
pub fn spellings(stack: &StackName, service: &ServiceName) -> [String; 3] {
    [service.to_string(), format!("{service}.{stack}"), format!("{stack}_{service}")]
}

/// The aliases, which include the names of its sidecars, and the host name, which may have placeholders.
#[must_use]
pub fn additional<'a>(spec: &'a TaskSpec, network: &str) -> Option<impl Iterator<Item = &'a String> + use<'a>> {
    Some(spec.networks.get(network)?.aliases.iter().chain(&spec.container.hostname))
}

pub fn of_stable<'a>(service: &'a Service, network: &'a str) -> impl Iterator<Item = &'a String> {
    service.rollout.stable().and_then(|stable| additional(&stable.task_spec, network)).into_iter().flatten()
}

/// The [`additional`] names of a service. During a rollout it also has those of its stable version. One that moves to another service
/// of the stack does so when the rollout of that service has ended, because a VIP leads to tasks of all versions.
#[must_use]
pub fn of_service(state: &State, key: &ServiceKey, service: &Service, network: &str) -> BTreeSet<String> {
    let has = |service: &Service, name: &String| {
        additional(&service.task_spec, network).is_some_and(|mut all| all.any(|own| own == name))
    };
    let had = |service: &Service, name: &String| of_stable(service, network).any(|own| own == name);
    let others = || state.services_of(&key.stack).filter(|(other, _)| *other != key);
    let is_early = |name: &&String| {
        service.rollout.stable().is_some()
            && !had(service, name)
            && others().any(|(_, other)| had(other, name) && !has(other, name))
    };
    let has_moved = |name: &String| {
        others().any(|(other, new)| {
            has(new, name)
                && new.rollout.stable().is_none()
                && state.tasks_of(other).any(|task| {
                    task.desired == DesiredState::Running && task.status.ready && task.addresses.contains_key(network)
                })
        })
    };
    let present = additional(&service.task_spec, network).into_iter().flatten().filter(|name| !is_early(name));
    let former = of_stable(service, network).filter(|name| !has(service, name) && !has_moved(name));
    present.chain(former).cloned().collect()
}
