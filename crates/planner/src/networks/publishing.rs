//! Pure. Through which network a published port reaches a task.

use std::cmp::Reverse;
use std::sync::Arc;

use stack_model::spec::PublishedPort;
use stack_model::{ServiceKey, Task, TaskSpec};

use crate::state::State;

/// The ports that a service publishes through a network.
#[must_use]
pub fn published(state: &State, name: &str, key: &ServiceKey) -> Vec<PublishedPort> {
    let service = state.services.get(key);
    service.map(|service| through(state, name, &service.task_spec, &service.spec.ports)).unwrap_or_default()
}

/// The ports that reach a task of another version through a network, unless they are those of its service. A task gets only the
/// ports that its own version declares, because another one may lead to a server that is not meant to be public.
#[must_use]
pub fn former_ports(state: &State, name: &str, task: &Task) -> Option<Vec<PublishedPort>> {
    let service = state.services.get(&task.service).filter(|service| !Arc::ptr_eq(&service.task_spec, &task.spec))?;
    // A restore may have withheld some.
    let stable = service.rollout.stable().map(|stable| (&stable.task_spec, &stable.spec));
    let mut versions = [(&service.task_spec, &service.spec)].into_iter().chain(stable);
    let version = versions.find(|(declared, _)| declared.ports == task.spec.ports);
    let ports = version.map_or(&task.spec.ports, |(_, spec)| &spec.ports);
    Some(through(state, name, &task.spec, ports)).filter(|ports| *ports != published(state, name, &task.service))
}

/// All ports of a version use the network that has its default route, so that replies take the same path as requests. This includes
/// `host` mode ports, which each host publishes for its own tasks.
fn through(state: &State, name: &str, version: &TaskSpec, ports: &[PublishedPort]) -> Vec<PublishedPort> {
    let has_external_route = |name: &String| state.networks.get(name).is_some_and(|network| !network.spec.internal);
    let external = version.networks.iter().filter(|(name, _)| has_external_route(name));
    if external.min_by_key(|(_, attachment)| Reverse(attachment.gateway_priority)).is_none_or(|(by, _)| by != name) {
        return Vec::new();
    }
    ports.iter().filter(|port| port.published.is_some()).cloned().collect()
}
