//! Pure. Assigns published ports.

use std::collections::BTreeMap;
use std::net::IpAddr;

use stack_model::spec::{Protocol, PublishMode, PublishedPort, ServiceSpec, UpdateOrder, UpdatePolicy};
use stack_model::{ServiceKey, StackName};

use crate::rejected::Rejected;
use crate::state::State;

/// The range from which host ports are allocated if none is specified, as in Swarm.
const DYNAMIC_PORTS: std::ops::RangeInclusive<u16> = 30000..=32767;

type PortKey = (u16, Protocol);
type TakenPorts = BTreeMap<PortKey, Vec<(ServiceKey, PublishedPort)>>;

/// The range from which a port without a fixed number is allocated.
fn candidates(port: &PublishedPort) -> std::ops::RangeInclusive<u16> {
    port.published_within.map_or(DYNAMIC_PORTS, |(first, last)| first..=last)
}

/// The ports that other stacks' services publish.
fn published_ports(state: &State, except: &StackName) -> TakenPorts {
    let mut taken = TakenPorts::new();
    for (key, service) in state.services.iter() {
        if key.stack == *except {
            continue;
        }
        for port in &service.spec.ports {
            if let Some(published) = port.published {
                taken.entry((published, port.protocol)).or_default().push((key.clone(), port.clone()));
            }
        }
    }
    taken
}

/// Assigns a number to every published port of a stack, and rejects conflicts with other services. Explicit numbers
/// come first, then previously allocated ones, then new ones, so a new service never takes an existing service's port.
pub(crate) fn fill(
    state: &State,
    stack: &StackName,
    services: &mut BTreeMap<ServiceKey, ServiceSpec>,
) -> Result<(), Rejected> {
    if services.values().all(|service| service.ports.is_empty()) {
        return Ok(());
    }
    let mut taken = published_ports(state, stack);
    for (key, service) in services.iter() {
        for port in &service.ports {
            let Some(published) = port.published else { continue };
            let holders = taken.entry((published, port.protocol)).or_default();
            if let Some((other, _)) = holders.iter().find(|(other, theirs)| other != key && exclude(theirs, port)) {
                return Err(Rejected::PortTaken {
                    service: key.clone(),
                    port: format!("{published}/{}", port.protocol.as_str()),
                    other: other.clone(),
                });
            }
            holders.push((key.clone(), port.clone()));
        }
    }
    for (key, service) in services.iter_mut() {
        let before = state.services.get(key).map(|service| service.spec.ports.clone()).unwrap_or_default();
        for port in service.ports.iter_mut().filter(|port| port.published.is_none()) {
            port.published = before
                .iter()
                .filter(|old| {
                    old.target == port.target
                        && old.protocol == port.protocol
                        && old.mode == port.mode
                        && old.host_ip == port.host_ip
                        && old.published_within == port.published_within
                })
                .filter_map(|old| old.published)
                .filter(|number| candidates(port).contains(number))
                .find(|number| !taken.contains_key(&(*number, port.protocol)));
            if let Some(published) = port.published {
                taken.entry((published, port.protocol)).or_default().push((key.clone(), port.clone()));
            }
        }
    }
    for (key, service) in services.iter_mut() {
        for port in service.ports.iter_mut().filter(|port| port.published.is_none()) {
            let range = candidates(port);
            let (first, last) = (*range.start(), *range.end());
            let free = range.into_iter().find(|number| !taken.contains_key(&(*number, port.protocol)));
            let published =
                free.ok_or_else(|| Rejected::NoFreePort { service: key.clone(), target: port.target, first, last })?;
            port.published = Some(published);
            taken.entry((published, port.protocol)).or_default().push((key.clone(), port.clone()));
        }
    }
    Ok(())
}

/// Whether a new task can start before the slot's old task stops. Two tasks cannot own the same host port.
pub(crate) fn may_start_first(service: &ServiceSpec) -> bool {
    are_in_mesh(&service.ports)
}

pub(crate) fn are_in_mesh(ports: &[PublishedPort]) -> bool {
    ports.iter().all(|port| port.mode == PublishMode::Ingress)
}

/// Whether the service's update or rollback starts a new task before the slot's old task stops.
pub(crate) fn can_start_first(service: &ServiceSpec) -> bool {
    let first = |policy: &UpdatePolicy| policy.order == UpdateOrder::StartFirst;
    may_start_first(service) && (first(&service.update) || service.rollback.as_ref().is_some_and(first))
}

/// Whether two services' ports conflict regardless of where their tasks run.
#[must_use]
pub fn exclude(one: &PublishedPort, other: &PublishedPort) -> bool {
    let on_single_hosts = one.mode == PublishMode::Host && other.mode == PublishMode::Host;
    one.published == other.published
        && one.protocol == other.protocol
        && overlap(one.host_ip, other.host_ip)
        && !on_single_hosts
}

/// Whether two bind addresses overlap. `None` means all addresses.
pub(crate) fn overlap(one: Option<IpAddr>, other: Option<IpAddr>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => one == other || one.is_unspecified() || other.is_unspecified(),
        _ => true,
    }
}
