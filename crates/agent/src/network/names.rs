//! Pure. Converts names on overlay networks to the engine's types.

use std::collections::{BTreeMap, BTreeSet};

use stack_model::spec::EndpointMode;
use stack_model::{NetworkEndpoint, NetworkGuest, NetworkService, NodeId, ServiceKey, Slot, StackName, TaskId};
use stack_network::dns::{EndpointNames, Member, NetworkNames, ServiceNames, ServicePort};

use crate::network::overlay::Serving;
use crate::reconcile::networks::HostNetworks;

/// Length of a short id, as in a container's hostname.
const SHORT: usize = 12;

/// The DNS names of all members of the host's networks.
#[must_use]
pub fn names(node: NodeId, networks: &HostNetworks) -> Vec<NetworkNames> {
    let documents = networks.assigned.keys().filter_map(|name| networks.whole(name));
    let served: BTreeSet<&ServiceKey> =
        documents.flat_map(|(_, document)| Serving { node, ready: &networks.ready, document }.served()).collect();
    let one = |name: &String| {
        let (assigned, document) = networks.whole(name)?;
        let serving = Serving { node, ready: &networks.ready, document };
        let services = services(&serving, &served);
        let endpoint = |(id, endpoint): (&TaskId, &NetworkEndpoint)| {
            let names = endpoint_names(*id, endpoint, &serving);
            // Its tasks would claim the name that the service yields, with an empty answer. So would those that linger after its removal.
            let yields = !services.contains_key(&endpoint.service)
                && (document.services.contains_key(&endpoint.service) || !serving.serves(*id, endpoint));
            EndpointNames { member: names.member.filter(|_| !yields), ..names }
        };
        Some(NetworkNames {
            network: name.clone(),
            subnets: assigned.all_subnets().collect(),
            endpoints: document
                .endpoints
                .iter()
                .map(endpoint)
                .chain(document.guests.values().map(standalone_names))
                .collect(),
            services: services.into_values().collect(),
        })
    };
    networks.assigned.keys().filter_map(one).collect()
}

fn endpoint_names(id: TaskId, endpoint: &NetworkEndpoint, serving: &Serving<'_>) -> EndpointNames {
    let ServiceKey { stack, service } = &endpoint.service;
    let text = id.to_string();
    let mut names = match endpoint.slot {
        Slot::Replica(number) => vec![format!("{stack}_{service}.{number}.{text}"), format!("{service}.{number}")],
        Slot::Node(_) => vec![format!("{stack}_{service}.{text}")],
    };
    names.push(text.chars().take(SHORT).collect());
    names.extend(endpoint.names.iter().cloned());
    let member =
        Member { service: service.to_string(), stack: Some(stack.to_string()), serving: serving.serves(id, endpoint) };
    EndpointNames { names, addresses: endpoint.addresses.clone(), member: Some(member) }
}

fn standalone_names(member: &NetworkGuest) -> EndpointNames {
    EndpointNames { names: member.names.clone(), addresses: member.addresses.clone(), member: None }
}

/// A service without a serving task yields a name to one of its stack that has some, as in a rename. It also yields to itself on
/// another network, for clients that are on both while a release moves it. `served` has the services that serve on any network.
fn services<'a>(serving: &Serving<'a>, served: &BTreeSet<&ServiceKey>) -> BTreeMap<&'a ServiceKey, ServiceNames> {
    let served_here = serving.served();
    let mut owners: BTreeMap<(&StackName, &str), Vec<&ServiceKey>> = BTreeMap::new();
    for (key, service) in &serving.document.services {
        service.names.iter().for_each(|name| owners.entry((&key.stack, name)).or_default().push(key));
    }
    let one = |(key, service): (&'a ServiceKey, &NetworkService)| {
        let yields = |name: &str| {
            let mut others = owners.get(&(&key.stack, name)).into_iter().flatten().filter(|other| **other != key);
            !served_here.contains(key) && (served.contains(key) || others.any(|other| served_here.contains(other)))
        };
        let mut names = service_names(key, service);
        names.aliases.retain(|alias| !yields(alias));
        (!yields(key.service.as_str())).then_some((key, names))
    };
    serving.document.services.iter().filter_map(one).collect()
}

fn service_names(key: &ServiceKey, service: &NetworkService) -> ServiceNames {
    let own = key.service.to_string();
    ServiceNames {
        aliases: service.names.iter().filter(|name| **name != own).cloned().collect(),
        name: own,
        stack: Some(key.stack.to_string()),
        virtual_addresses: match service.endpoint_mode {
            EndpointMode::Vip => service.addresses.clone(),
            EndpointMode::Dnsrr => Vec::new(),
        },
        ports: service
            .published
            .iter()
            .map(|port| ServicePort { name: None, protocol: port.protocol, port: port.target })
            .collect(),
    }
}
