//! Pure. The names of a service in the DNS of a network.

use std::collections::BTreeSet;

use stack_model::swarm::service_name;
use stack_model::{DesiredState, ServiceKey, ServiceName, StackName, StackSpec, TaskSpec};

use crate::state::{Service, State};

/// The spellings of a service's own name.
pub(crate) fn spellings(stack: &StackName, service: &ServiceName) -> [String; 3] {
    [service.to_string(), format!("{service}.{stack}"), format!("{stack}_{service}")]
}

/// The aliases, which include the names of its sidecars, and the host name, which may have placeholders.
fn additional<'a>(spec: &'a TaskSpec, network: &str) -> Option<impl Iterator<Item = &'a String> + use<'a>> {
    Some(spec.networks.get(network)?.aliases.iter().chain(&spec.container.hostname))
}

fn of_stable<'a>(service: &'a Service, network: &'a str) -> impl Iterator<Item = &'a String> {
    service.rollout.stable().and_then(|stable| additional(&stable.task_spec, network)).into_iter().flatten()
}

/// The [`additional`] names of a service. During a rollout it also has those of its stable version. One that moves to another service
/// of the stack does so when the rollout of that service has ended, because a VIP leads to tasks of all versions.
pub(crate) fn of_service(state: &State, key: &ServiceKey, service: &Service, network: &str) -> BTreeSet<String> {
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

/// The names, other than its aliases, with which a new version of a service could attract connections that are meant for another stack,
/// or for a host outside the cluster. Those that its stack already has on the network are not among them.
#[must_use]
pub fn contested(state: &State, spec: &StackSpec, name: &ServiceName, network: &str) -> BTreeSet<String> {
    let (mut own, mut taken) = (BTreeSet::new(), BTreeSet::new());
    for (key @ ServiceKey { stack, service }, found) in state.services.iter() {
        let is_member = found.task_spec.networks.contains_key(network) || of_stable(found, network).next().is_some();
        let names = additional(&found.task_spec, network).into_iter().flatten().chain(of_stable(found, network));
        let served = names.cloned().chain(spellings(stack, service)).filter(|_| is_member);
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
