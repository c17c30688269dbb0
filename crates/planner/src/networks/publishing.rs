//! Pure. Through which network a published port reaches a task.

use std::cmp::Reverse;
use std::sync::Arc;

use stack_model::spec::PublishedPort;
use stack_model::{ServiceKey, Task, TaskSpec};

use crate::state::{Service, State};

/// The ports that a service publishes through a network.
pub(crate) fn published(state: &State, name: &str, key: &ServiceKey) -> Vec<PublishedPort> {
    state.services.get(key).map(|service| leading_to(state, name, service, &service.task_spec)).unwrap_or_default()
}

/// The ports that reach a task of another version through a network, unless they are those of its service.
pub(crate) fn former_ports(state: &State, name: &str, task: &Task) -> Option<Vec<PublishedPort>> {
    let service = state.services.get(&task.service).filter(|service| !Arc::ptr_eq(&service.task_spec, &task.spec))?;
    Some(leading_to(state, name, service, &task.spec)).filter(|ports| *ports != published(state, name, &task.service))
}

/// The present ports of a service, with the targets that they have in one version. All use the network that has the default route,
/// so that replies take the same path as requests. This includes `host` mode ports, which each host publishes for its own tasks.
fn leading_to(state: &State, name: &str, service: &Service, version: &TaskSpec) -> Vec<PublishedPort> {
    let has_external_route = |name: &String| state.networks.get(name).is_some_and(|network| !network.spec.internal);
    let external = version.networks.iter().filter(|(name, _)| has_external_route(name));
    if external.min_by_key(|(_, attachment)| Reverse(attachment.gateway_priority)).is_none_or(|(by, _)| by != name) {
        return Vec::new();
    }
    let in_version = |port: &PublishedPort| {
        let is_same = |own: &&PublishedPort| {
            (own.published, own.protocol, own.host_ip) == (port.published, port.protocol, port.host_ip)
        };
        PublishedPort { target: version.ports.iter().find(is_same).unwrap_or(port).target, ..port.clone() }
    };
    service.spec.ports.iter().filter(|port| port.published.is_some()).map(in_version).collect()
}
