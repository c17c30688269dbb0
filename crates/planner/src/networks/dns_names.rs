//! Pure. The names of a service in the DNS of a network.

use std::collections::BTreeSet;

use stack_model::swarm::service_name;
use stack_model::{ServiceKey, ServiceName, StackName, StackSpec, TaskSpec};

use crate::state::{Service, State};

/// The spellings of a service's own name.
pub(crate) fn spellings(stack: &StackName, service: &ServiceName) -> [String; 3] {
    [service.to_string(), format!("{service}.{stack}"), format!("{stack}_{service}")]
}

/// The aliases, which include the names of its sidecars, and the host name, which may have placeholders.
fn additional<'a>(spec: &'a TaskSpec, network: &str) -> Option<impl Iterator<Item = &'a String> + use<'a>> {
    Some(spec.networks.get(network)?.aliases.iter().chain(&spec.container.hostname))
}

/// The [`additional`] names of a service. On a network that its rollout leaves, they are those of its stable version.
pub(crate) fn of_service<'a>(
    service: &'a Service,
    network: &str,
) -> Option<impl Iterator<Item = &'a String> + use<'a>> {
    additional(&service.task_spec, network).or_else(|| additional(&service.rollout.stable()?.task_spec, network))
}

/// The names, other than its aliases, with which a new version of a service could attract connections that are meant for another stack,
/// or for a host outside the cluster. Those that its stack already has on the network are not among them.
#[must_use]
pub fn contested(state: &State, spec: &StackSpec, name: &ServiceName, network: &str) -> BTreeSet<String> {
    let (mut own, mut taken) = (BTreeSet::new(), BTreeSet::new());
    for (key @ ServiceKey { stack, service }, found) in state.services.iter() {
        let served =
            of_service(found, network).into_iter().flat_map(|names| names.cloned().chain(spellings(stack, service)));
        // Clients that are on both networks may use its full name.
        let full = (*stack != spec.name).then(|| service_name(key, &found.spec.labels));
        let names = if *stack == spec.name { &mut own } else { &mut taken };
        names.extend(served.chain(full).map(|name| name.to_ascii_lowercase()));
    }
    let containers = state.networks.get(network).into_iter().flat_map(|found| found.standalone.values());
    taken.extend(containers.flat_map(|container| &container.names).map(|name| name.to_ascii_lowercase()));
    let is_taken = |name: &String| taken.contains(&name.to_ascii_lowercase());
    let members = spec.services.iter().filter(|(other, service)| {
        *other == name || service.container.sidecar.as_ref().is_some_and(|one| one.partner == *name && one.network)
    });
    let mut found = BTreeSet::new();
    for (member, service) in members {
        found.extend(spellings(&spec.name, member).into_iter().filter(is_taken));
        // Placeholders have a dot, too.
        let chosen = service.container.hostname.iter().cloned().chain([member.to_string()]);
        found.extend(chosen.filter(|name| name.contains('.') || is_taken(name)));
    }
    found.retain(|name| !own.contains(&name.to_ascii_lowercase()));
    found
}
