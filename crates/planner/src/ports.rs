//! Pure. Assigns published ports.

use std::collections::BTreeMap;

use stack_model::spec::{Protocol, PublishedPort, ServiceSpec};
use stack_model::{ServiceKey, StackName};

use crate::rejected::Rejected;
use crate::schedule;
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
            if let Some((other, _)) =
                holders.iter().find(|(other, theirs)| other != key && schedule::exclude(theirs, port))
            {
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
