//! Pure. Converts the overlay networks of this host to the value that the engine applies.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;
use stack_model::spec::{Protocol, PublishMode, PublishedPort};
use stack_model::{
    AssignedNetwork, AssignedTask, EndpointState, NetworkDocument, NetworkEndpoint, NetworkHost, NetworkService,
    NodeId, ServiceKey, StackName, TaskId,
};
use stack_network::encryption::PublicKey;
use stack_network::overlay::{
    Ingress, Neighbour, OVERHEAD_IPV4, OVERHEAD_IPV6, OverlayEndpoint, OverlayNetwork, Overlays, VirtualService,
    link_address,
};

use crate::network::encryption::tunnel_mtu;
use crate::reconcile::networks::HostNetworks;

/// This host's underlay address and MTU.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Underlay {
    pub address: IpAddr,
    /// In bytes.
    pub mtu: u32,
}

impl Underlay {
    /// The largest packet of a container that fits into one of the underlay, in bytes.
    #[must_use]
    pub fn network_mtu(self, is_encrypted: bool) -> u32 {
        if is_encrypted {
            u32::from(tunnel_mtu(self)).saturating_sub(OVERHEAD_IPV6)
        } else {
            self.mtu.saturating_sub(if self.address.is_ipv4() { OVERHEAD_IPV4 } else { OVERHEAD_IPV6 })
        }
    }
}

/// RFC 8200.
pub(crate) const MIN_IPV6_MTU: u32 = 1280;

/// All of the host's networks. One whose document has not arrived yet is included without other members.
#[must_use]
pub fn overlays(node: NodeId, networks: &HostNetworks, underlay: Underlay) -> Overlays {
    let (mut made, mut offers) = (Overlays::default(), Vec::new());
    for (name, assigned) in &networks.assigned {
        let document = networks.whole(name).map(|(_, document)| document);
        // Use the largest MTU that every member host can receive.
        let mtus = document.iter().flat_map(|document| document.hosts.values()).filter_map(|host| host.mtu);
        let underlay = Underlay { mtu: mtus.fold(underlay.mtu, u32::min), ..underlay };
        // IPv6 does not work below its minimum, so the outer packets are fragmented instead.
        let least = if assigned.addresses.iter().any(|net| net.addr().is_ipv6()) { MIN_IPV6_MTU } else { 0 };
        let fitting = underlay.network_mtu(assigned.encrypted).max(least);
        let mut network = OverlayNetwork {
            name: name.clone(),
            vni: assigned.vni,
            mtu: assigned.mtu.unwrap_or(fitting),
            internal: assigned.internal,
            encrypted: assigned.encrypted,
            // Inside tunnels, the source address is that of the sending key.
            underlay: if assigned.encrypted { Ipv6Addr::UNSPECIFIED.into() } else { underlay.address },
            addresses: assigned.addresses.clone(),
            subnets: assigned.subnets.clone(),
            neighbours: Vec::new(),
            services: Vec::new(),
            ingress: Vec::new(),
        };
        if let Some(document) = document {
            if document.subnets.len() > network.subnets.len() {
                network.subnets.clone_from(&document.subnets);
            }
            network.neighbours = neighbours(node, document, assigned.encrypted);
            let serving = Serving { node, ready: &networks.ready, document };
            network.services = serving.services();
            offers.extend(serving.offers().into_iter().map(|offer| (name, offer)));
        }
        made.networks.insert(name.clone(), network);
    }
    // A port that a release has given up is free for other stacks, although its old tasks may still run.
    let current = offers.iter().map(|(_, offer)| offer).filter(|offer| !offer.is_former);
    let mut owners = BTreeMap::<_, Vec<_>>::new();
    current
        .for_each(|offer| owners.entry(offer.port()).or_default().push((offer.stack.clone(), offer.ingress.host_ip)));
    offers.retain(|(_, offer)| {
        let mut others = owners.get(&offer.port()).into_iter().flatten().filter(|(stack, _)| *stack != offer.stack);
        !offer.is_former
            || others.all(|(_, theirs)| theirs.zip(offer.ingress.host_ip).is_some_and(|(theirs, own)| theirs != own))
    });
    // The engine rejects all networks of the host if one port is published twice on an address.
    offers.sort_by_key(|(_, offer)| Reverse(offer.rank()));
    let mut published = BTreeSet::new();
    offers.retain(|(_, offer)| published.insert((offer.port(), offer.ingress.host_ip)));
    offers.sort_by_key(|(_, offer)| offer.port());
    for (name, offer) in offers {
        if let Some(network) = made.networks.get_mut(name) {
            network.ingress.push(offer.ingress);
        }
    }
    made
}

/// Tasks that could get the connections of a published port. There are several offers for one port while a service is renamed, and
/// while a release changes the port's network, target or service.
struct Offer {
    ingress: Ingress,
    stack: StackName,
    /// Its tasks are of an earlier version.
    is_former: bool,
}

impl Offer {
    const fn port(&self) -> (u16, Protocol) {
        (self.ingress.port, self.ingress.protocol)
    }

    /// The majority serves, and a canary does not displace a single old task.
    const fn rank(&self) -> (usize, bool) {
        (self.ingress.local.len() + self.ingress.remote.len(), self.is_former)
    }
}

fn neighbours(node: NodeId, document: &NetworkDocument, encrypted: bool) -> Vec<Neighbour> {
    let hosts = document.hosts.iter().map(|(host, entry)| (*host, &entry.addresses));
    let tasks = document.endpoints.values().map(|endpoint| (endpoint.node, &endpoint.addresses));
    let standalone = document.guests.values().map(|member| (member.node, &member.addresses));
    let mut neighbours = Vec::new();
    for (host, addresses) in hosts.chain(tasks).chain(standalone).filter(|(host, _)| *host != node) {
        // Encrypted traffic cannot be sent to a host without a key.
        let Some(host) = document.hosts.get(&host).and_then(|entry| place(entry, encrypted)) else { continue };
        let mac = link_address(addresses.iter().copied());
        neighbours.extend(addresses.iter().map(|&address| Neighbour { address, mac, host }));
    }
    neighbours
}

/// A host's underlay address, or its tunnel address if the network is encrypted.
fn place(host: &NetworkHost, encrypted: bool) -> Option<IpAddr> {
    if !encrypted {
        return Some(host.underlay);
    }
    let key = host.keys.first()?.public_key.parse::<PublicKey>().ok()?;
    Some(key.address().into())
}

/// Determines which tasks on a network receive new connections. The network document from the leader is authoritative
/// for remote tasks and for draining ones; for other local tasks, the host's own view is more recent.
pub(crate) struct Serving<'a> {
    pub(crate) node: NodeId,
    pub(crate) ready: &'a BTreeSet<TaskId>,
    pub(crate) document: &'a NetworkDocument,
}

impl<'a> Serving<'a> {
    /// The services that have a serving task.
    pub(crate) fn served(&self) -> BTreeSet<&'a ServiceKey> {
        let serving = self.document.endpoints.iter().filter(|(task, endpoint)| self.serves(**task, endpoint));
        serving.map(|(_, endpoint)| &endpoint.service).collect()
    }

    fn of(&self, service: &'a ServiceKey) -> impl Iterator<Item = &'a NetworkEndpoint> {
        let endpoints = self.document.endpoints.iter().filter(move |(_, endpoint)| endpoint.service == *service);
        endpoints.filter(|(task, endpoint)| self.serves(**task, endpoint)).map(|(_, endpoint)| endpoint)
    }

    pub(crate) fn serves(&self, task: TaskId, endpoint: &NetworkEndpoint) -> bool {
        match endpoint.state {
            EndpointState::Draining => false,
            _ if endpoint.node == self.node => self.ready.contains(&task),
            EndpointState::Serving => true,
            EndpointState::NotReady => false,
        }
    }

    fn services(&self) -> Vec<VirtualService> {
        let one = |(key, service): (&'a ServiceKey, &NetworkService)| VirtualService {
            addresses: service.addresses.clone(),
            backends: addresses(self.of(key)),
            sticky: service.sticky,
        };
        self.document.services.iter().map(one).collect()
    }

    fn offers(&self) -> Vec<Offer> {
        let mut versions: Vec<(&ServiceKey, Option<&Vec<PublishedPort>>)> =
            self.document.services.keys().map(|key| (key, None)).collect();
        for endpoint in self.document.endpoints.values().filter(|endpoint| endpoint.published.is_some()) {
            let version = (&endpoint.service, endpoint.published.as_ref());
            versions.extend((!versions.contains(&version)).then_some(version));
        }
        let mut offers = Vec::new();
        for (key, former) in versions {
            let service = self.document.services.get(key);
            for port in former.or(service.map(|service| &service.published)).into_iter().flatten() {
                let sticky = service.is_some_and(|service| service.sticky);
                let offer = |ingress| Offer { ingress, stack: key.stack.clone(), is_former: former.is_some() };
                offers.extend(self.ingress(key, port, sticky).map(offer));
            }
        }
        offers
    }

    fn ingress(&self, key: &ServiceKey, port: &PublishedPort, sticky: bool) -> Option<Ingress> {
        let has_port = |endpoint: &NetworkEndpoint| {
            let of_service = || Some(&self.document.services.get(key)?.published);
            endpoint.service == *key
                && endpoint.published.as_ref().or_else(of_service).is_some_and(|ports| ports.contains(port))
        };
        let tasks = |is_local: bool| {
            let all = self.document.endpoints.iter();
            all.filter(move |(_, endpoint)| (endpoint.node == self.node) == is_local && has_port(endpoint))
        };
        let serving = |is_local| {
            addresses(
                tasks(is_local).filter(|(task, endpoint)| self.serves(**task, endpoint)).map(|(_, endpoint)| endpoint),
            )
        };
        let remote = match port.mode {
            PublishMode::Ingress => serving(false),
            // On other hosts, the port may belong to another service.
            PublishMode::Host => tasks(true).next().map(|_| Vec::new())?,
        };
        Some(Ingress {
            protocol: port.protocol,
            host_ip: port.host_ip.filter(|address| !address.is_unspecified()),
            port: port.published?,
            target: port.target,
            local: serving(true),
            remote,
            sticky,
            proxy_protocol: port.proxy_protocol,
        })
    }
}

fn addresses<'a>(endpoints: impl Iterator<Item = &'a NetworkEndpoint>) -> Vec<IpAddr> {
    endpoints.flat_map(|endpoint| endpoint.addresses.iter().copied()).collect()
}

/// A task's interfaces, sorted by descending priority and then by network name. The non-internal one with the highest
/// `gateway_priority` gets the default route; ties are broken by name.
#[must_use]
pub fn endpoints(assigned: &AssignedTask, networks: &BTreeMap<String, AssignedNetwork>) -> Vec<OverlayEndpoint> {
    let attachment = |name: &String| assigned.spec.networks.get(name);
    let mut ordered: Vec<(&String, &Vec<IpAddr>)> = assigned.addresses.iter().collect();
    ordered.sort_by_key(|(name, _)| Reverse(attachment(name).map_or(0, |attachment| attachment.priority)));
    let routed = assigned
        .addresses
        .keys()
        .filter(|name| networks.get(*name).is_some_and(|network| !network.internal))
        .min_by_key(|name| Reverse(attachment(name).map_or(0, |attachment| attachment.gateway_priority)));
    let chosen: BTreeSet<&str> =
        assigned.spec.networks.values().filter_map(|attachment| attachment.interface_name.as_deref()).collect();
    let mut numbers = (0_u32..).map(|number| format!("eth{number}")).filter(|name| !chosen.contains(name.as_str()));
    let mut made = Vec::new();
    for (name, addresses) in ordered {
        // Reserve the interface number of a network that has not been received yet.
        let own = attachment(name).and_then(|attachment| attachment.interface_name.clone());
        let interface = own.or_else(|| numbers.next()).unwrap_or_else(|| "eth0".to_owned());
        let Some(network) = networks.get(name) else { continue };
        let has_external_route = routed == Some(name);
        made.push(OverlayEndpoint {
            network: name.clone(),
            interface,
            addresses: addresses.iter().filter_map(|address| network.with_prefix_length(*address)).collect(),
            mac: link_address(addresses.iter().copied()),
            gateways: if has_external_route { network.addresses.iter().map(IpNet::addr).collect() } else { Vec::new() },
        });
    }
    made
}

#[cfg(test)]
mod tests {
    use stack_model::TunnelKey;
    use stack_network::encryption::PrivateKey;

    use super::*;

    /// This host (1), and another with an MTU of 1,400 bytes that has announced `keys`.
    fn told(encrypted: bool, keys: &[&PrivateKey]) -> HostNetworks {
        let host = |last: u8, mtu: Option<u32>, keys: Vec<TunnelKey>| NetworkHost {
            underlay: IpAddr::from([192, 0, 2, last]),
            addresses: vec![IpAddr::from([10, 0, 0, last])],
            mtu,
            keys,
            behind_nat: false,
            private_addresses: Vec::new(),
        };
        let key = |key: &&PrivateKey| TunnelKey { public_key: key.public().to_string(), port: 4794 };
        let document = NetworkDocument {
            subnets: Vec::new(),
            name: "net".to_owned(),
            id: 1,
            generation: 1,
            hosts: BTreeMap::from([
                (NodeId::from_bits(1), host(1, Some(1500), Vec::new())),
                (NodeId::from_bits(2), host(2, Some(1400), keys.iter().map(key).collect())),
            ]),
            endpoints: BTreeMap::new(),
            services: BTreeMap::new(),
            guests: BTreeMap::new(),
        };
        let assigned = AssignedNetwork {
            id: 1,
            vni: 4096,
            addresses: vec!["10.0.0.1/24".parse().expect("an address")],
            subnets: Vec::new(),
            internal: false,
            encrypted,
            mtu: None,
        };
        HostNetworks {
            assigned: BTreeMap::from([("net".to_owned(), assigned)]),
            documents: BTreeMap::from([("net".to_owned(), document)]),
            ..HostNetworks::default()
        }
    }

    const UNDERLAY: Underlay = Underlay { address: IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 1)), mtu: 9000 };

    fn network(networks: &HostNetworks) -> OverlayNetwork {
        let overlays = overlays(NodeId::from_bits(1), networks, UNDERLAY);
        overlays.check().expect("it makes sense");
        overlays.networks["net"].clone()
    }

    #[test]
    fn network_mtu_is_the_minimum_of_its_hosts() {
        assert_eq!(network(&told(false, &[])).mtu, 1400 - OVERHEAD_IPV4);
        assert_eq!(network(&told(true, &[])).mtu, 1400 - 60 - OVERHEAD_IPV6);
        let mut six = told(true, &[]);
        six.assigned.get_mut("net").expect("it").addresses.push("fd00::1/64".parse().expect("an address"));
        assert_eq!(overlays(NodeId::from_bits(1), &six, UNDERLAY).networks["net"].mtu, MIN_IPV6_MTU);
        let mut chosen = told(false, &[]);
        chosen.assigned.get_mut("net").expect("it").mtu = Some(1280);
        assert_eq!(network(&chosen).mtu, 1280);
    }

    #[test]
    fn host_mode_port_belongs_to_the_service_with_a_local_task() {
        let mut networks = told(false, &[]);
        let document = networks.documents.get_mut("net").expect("it");
        let port = |target: u16| serde_json::json!({"target": target, "published": 9090, "mode": "host"});
        for (name, node, target) in [("edge/one", 1, 80), ("edge/two", 2, 81)] {
            let key: ServiceKey = name.parse().expect("a service");
            let service = serde_json::json!({
                "addresses": [format!("10.0.0.{}", 10 + node)],
                "endpoint_mode": "vip",
                "names": [],
                "published": [port(target)],
            });
            document.services.insert(key.clone(), serde_json::from_value(service).expect("a service on a network"));
            let endpoint = NetworkEndpoint {
                service: key,
                slot: stack_model::Slot::Replica(1),
                node: NodeId::from_bits(node),
                addresses: vec![IpAddr::from([10, 0, 0, 20 + u8::try_from(node).expect("small")])],
                state: EndpointState::Serving,
                names: Vec::new(),
                published: None,
            };
            document.endpoints.insert(TaskId::from_bits(node), endpoint);
        }
        let published: Vec<u16> = network(&networks).ingress.iter().map(|ingress| ingress.target).collect();
        assert_eq!(published, [80]);

        // Earlier releases stored a service that publishes one port twice.
        let services = &mut networks.documents.get_mut("net").expect("it").services;
        services.values_mut().for_each(|service| service.published.extend_from_within(..));
        assert_eq!(network(&networks).ingress.len(), 1);
    }

    #[test]
    fn old_tasks_keep_a_port_until_its_new_owner_serves_unless_that_is_another_stack() {
        let port = |target: u16| serde_json::json!([{"target": target, "published": 9090}]);
        for (owner, target) in [("shop/site", 80), ("blog/site", 81)] {
            let mut networks = told(false, &[]);
            let document = networks.documents.get_mut("net").expect("it");
            let service = serde_json::json!({"addresses": ["10.0.0.10"], "endpoint_mode": "vip", "names": [], "published": port(81)});
            document
                .services
                .insert(owner.parse().expect("a service"), serde_json::from_value(service).expect("valid"));
            let endpoint = NetworkEndpoint {
                service: "shop/web".parse().expect("a service"),
                slot: stack_model::Slot::Replica(1),
                node: NodeId::from_bits(2),
                addresses: vec![IpAddr::from([10, 0, 0, 20])],
                state: EndpointState::Serving,
                names: Vec::new(),
                published: serde_json::from_value(port(80)).expect("ports"),
            };
            document.endpoints.insert(TaskId::from_bits(1), endpoint);
            let published: Vec<u16> = network(&networks).ingress.iter().map(|ingress| ingress.target).collect();
            assert_eq!(published, [target], "{owner}");
        }
    }

    #[test]
    fn a_lingering_task_of_a_removed_service_does_not_hide_an_alias_with_its_name() {
        for (state, has_name) in [(EndpointState::Draining, false), (EndpointState::Serving, true)] {
            let mut networks = told(false, &[]);
            let endpoint = NetworkEndpoint {
                service: "shop/db".parse().expect("a service"),
                slot: stack_model::Slot::Replica(1),
                node: NodeId::from_bits(2),
                addresses: vec![IpAddr::from([10, 0, 0, 20])],
                state,
                names: Vec::new(),
                published: None,
            };
            networks.documents.get_mut("net").expect("it").endpoints.insert(TaskId::from_bits(1), endpoint);
            let names = crate::network::names::names(NodeId::from_bits(1), &networks);
            assert_eq!(names[0].endpoints[0].member.is_some(), has_name);
        }
    }

    #[test]
    fn encrypted_network_uses_the_first_key_and_skips_hosts_without_one() {
        let [first, second] = [PrivateKey::generate(), PrivateKey::generate()];
        let sealed = network(&told(true, &[&second, &first]));
        assert!(sealed.encrypted);
        assert_eq!(sealed.neighbours.len(), 1);
        assert_eq!(sealed.neighbours[0].host, IpAddr::V6(second.public().address()));
        assert_eq!(network(&told(true, &[])).neighbours, []);
        let plain = network(&told(false, &[&first]));
        assert_eq!(plain.neighbours[0].host, IpAddr::from([192, 0, 2, 2]));
    }
}
