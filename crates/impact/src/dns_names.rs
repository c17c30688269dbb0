//! Pure. The DNS names that a deploy would take from others.

use std::collections::BTreeSet;

use stack_model::swarm::service_name;
use stack_model::{ServiceKey, ServiceName, StackSpec};
use stack_planner::State;
use stack_planner::networks::dns_names::{additional, of_stable, spellings};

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
