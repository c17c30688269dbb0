//! Pure. The nftables table for networks and published ports.
//!
//! The table is replaced in one transaction. The number of rules depends on networks and published ports, not on
//! containers, and a packet needs a single lookup regardless of the number of ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use stack_netlink::nftables::{
    Action, AddressFamily, Chain, Condition, Hook, Map, Part, PartType, Rule, Table, Value, ValueType,
};

use super::forwarding::{ClosedLink, ClosedLinks};
use super::loopback::At;
use super::request::{ContainerRecord, GatewayMode, NetworkRecord};
use super::udp_flows::UdpBackends;
use stack_oci::Protocol;

/// The backends of a table's published UDP ports.
#[must_use]
pub fn udp_backends(table: &Table) -> UdpBackends {
    let mut ports: BTreeMap<&str, u16> = BTreeMap::new();
    for (key, value) in table.map(PUBLISHED_MAP).iter().flat_map(|map| &map.elements) {
        if let ([Part::Protocol(protocol), Part::Port(port)], Value::Goto(chain)) = (&key[..], value)
            && *protocol == Protocol::Udp.number()
        {
            ports.insert(chain, *port);
        }
    }
    let mut servers = UdpBackends::default();
    for chain in &table.chains {
        let Some(&port) = ports.get(chain.name.as_str()) else { continue };
        for rule in &chain.rules {
            let Action::Translate(address, target) = rule.action else { continue };
            let host = rule.conditions.iter().find_map(|condition| {
                if let Condition::Destination(host) = condition { Some(host.addr()) } else { None }
            });
            servers.add(port, host, SocketAddr::new(address, target));
        }
    }
    servers
}

const PUBLISHED_MAP: &str = "published";
const PUBLISHED_CHAIN: &str = "published-ports";

/// The backends of one published port, by family and host address (`None`: all addresses).
type Backends = BTreeMap<(AddressFamily, Option<IpAddr>), Vec<(IpAddr, u16)>>;

/// Builds the ruleset for these bridge networks and containers. Only ready containers serve published ports. `relays`
/// has the ports of the loopback relays, `closed` the links from which the host must not forward.
#[must_use]
pub fn ruleset(
    table: &str,
    networks: &[NetworkRecord],
    containers: &[ContainerRecord],
    relays: &BTreeMap<At, u16>,
    closed: &ClosedLinks,
) -> Table {
    let bridges: BTreeSet<&str> = networks.iter().map(|network| network.name.as_str()).collect();
    let mut published: BTreeMap<(Protocol, u16), Backends> = BTreeMap::new();
    for container in containers.iter().filter(|container| container.ready) {
        for port in container.attachment.ports.iter().filter(|port| port.host_port != 0) {
            let family = port.host_ip.map_or(AddressFamily::Ipv4, AddressFamily::of);
            let host = port.host_ip.filter(|host| !host.is_unspecified());
            // Only a relay can forward from `::1`.
            if host == Some(IpAddr::V6(Ipv6Addr::LOCALHOST)) {
                continue;
            }
            let mut serving = container.serving().filter(|(endpoint, _)| bridges.contains(endpoint.network.as_str()));
            let found = serving.find(|(_, address)| AddressFamily::of(*address) == family);
            let Some((_, address)) = found else { continue };
            let by_address = published.entry((port.protocol, port.host_port)).or_default();
            by_address.entry((family, host)).or_default().push((address, port.container_port));
        }
    }
    for (at, &port) in relays {
        let by_address = published.entry((at.protocol, at.port)).or_default();
        // Redirect to the relay, since NAT cannot reach the container from this address.
        by_address.insert((AddressFamily::of(at.address), Some(at.address)), vec![(at.address, port)]);
    }
    let mut chains = Vec::new();
    let mut elements = BTreeMap::new();
    for ((protocol, port), by_address) in published {
        let name = format!("{protocol}-{port}");
        elements.insert(vec![Part::Protocol(protocol.number()), Part::Port(port)], Value::Goto(name.clone()));
        chains.push(Chain { name, hook: None, rules: port_rules(protocol, by_address) });
    }
    chains.push(Chain {
        name: PUBLISHED_CHAIN.to_owned(),
        hook: None,
        rules: vec![Rule { conditions: Vec::new(), action: Action::LookUpPort(PUBLISHED_MAP) }],
    });
    let to_published = || {
        vec![Rule { conditions: vec![Condition::DestinationIsLocal], action: Action::Goto(PUBLISHED_CHAIN.to_owned()) }]
    };
    let base = |name: &str, hook, rules| Chain { name: name.to_owned(), hook: Some(hook), rules };
    chains.push(base("loopback-guard", Hook::RawPrerouting, guard_rules(networks)));
    chains.extend(Chain::with_retry("prerouting", Hook::TranslatePrerouting, to_published()));
    chains.extend(Chain::with_retry("output", Hook::TranslateOutput, to_published()));
    chains.push(base("postrouting", Hook::TranslatePostrouting, networks.iter().flat_map(masquerade_rules).collect()));
    let mut forward = forward_rules(networks, containers);
    forward.extend(closed_rules(closed));
    chains.push(base("forward", Hook::FilterForward, forward));
    let published =
        Map { name: PUBLISHED_MAP, key: &[PartType::Protocol, PartType::Port], value: ValueType::Chain, elements };
    Table { name: table.to_owned(), maps: vec![published], chains, ..Table::default() }
}

/// The loopback subnet. Bridges route it so that `127.0.0.1:PORT` works on the host.
const LOOPBACK: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8));

/// The IPv6 loopback. Its packets cannot leave the host, since IPv6 has no `route_localnet`.
const LOOPBACK6: IpNet = IpNet::V6(Ipv6Net::new_assert(Ipv6Addr::LOCALHOST, 128));

fn port_rules(protocol: Protocol, by_address: Backends) -> Vec<Rule> {
    let mut rules = Vec::new();
    let own6 = (AddressFamily::Ipv6, Some(IpAddr::V6(Ipv6Addr::LOCALHOST)));
    if by_address.contains_key(&(AddressFamily::Ipv6, None)) && !by_address.contains_key(&own6) {
        // Without a relay, reject immediately instead of dropping, so that the client falls back to 127.0.0.1.
        let conditions = vec![Condition::Family(AddressFamily::Ipv6), Condition::Destination(LOOPBACK6)];
        rules.push(Rule { conditions, action: Action::Accept });
    }
    // Rules for a specific host address precede the wildcard rules.
    for ((family, host), backends) in by_address.into_iter().rev() {
        let count = u32::try_from(backends.len()).unwrap_or(u32::MAX);
        for (remaining, (address, port)) in (1..=count).rev().zip(backends) {
            let mut conditions = vec![Condition::Family(family), Condition::Protocol(protocol.number())];
            if let Some(host) = host {
                conditions.push(Condition::Destination(IpNet::from(host)));
            }
            // Match with probability 1/n, then 1/(n - 1) of the remainder, and so on, so that each backend gets the
            // same share.
            if remaining > 1 {
                conditions.push(Condition::OneIn(remaining));
            }
            rules.push(Rule { conditions, action: Action::Translate(address, port) });
        }
    }
    rules
}

/// Drops packets from other machines to loopback addresses. DNAT runs before the kernel's martian check, so a port
/// published on loopback would otherwise be reachable from the link. Also drops packets from containers with a loopback
/// source.
fn guard_rules(networks: &[NetworkRecord]) -> Vec<Rule> {
    if networks.is_empty() {
        return Vec::new();
    }
    let drop = |from, loopback| Rule { conditions: vec![from, loopback], action: Action::Drop };
    let to = drop(Condition::InputNot("lo".to_owned()), Condition::Destination(LOOPBACK));
    let as_them = |network: &NetworkRecord| drop(Condition::Input(network.link.clone()), Condition::Source(LOOPBACK));
    [to].into_iter().chain(networks.iter().map(as_them)).collect()
}

fn masquerade_rules(network: &NetworkRecord) -> Vec<Rule> {
    let onto_bridge = || Condition::Output(network.link.clone());
    let mut all = Vec::new();
    for subnet in network.subnets() {
        let translates = network.gateway_mode(matches!(subnet, IpNet::V6(_))).translates();
        // Outbound traffic, and traffic to published ports of containers on other networks.
        if translates && !network.settings.keeps_source && !network.settings.internal {
            all.push(vec![Condition::Source(subnet), Condition::OutputNot(network.link.clone())]);
        }
        // Published port to a container on the same network, possibly the sender: the reply must pass through the host
        // for reverse NAT.
        all.push(vec![onto_bridge(), Condition::Source(subnet), Condition::DestinationTranslated]);
        // From the host's loopback (IPv4 only).
        if matches!(subnet, IpNet::V4(_)) {
            all.push(vec![onto_bridge(), Condition::Source(LOOPBACK)]);
        }
    }
    all.into_iter().map(|conditions| Rule { conditions, action: Action::Masquerade }).collect()
}

fn forward_rules(networks: &[NetworkRecord], containers: &[ContainerRecord]) -> Vec<Rule> {
    let accept = |conditions| Rule { conditions, action: Action::Accept };
    let drop = |conditions| Rule { conditions, action: Action::Drop };
    let mut rules = Vec::new();
    // These come first: not even published ports and their replies may enter or leave an internal network.
    for network in networks.iter().filter(|network| network.settings.internal) {
        let bridge = || network.link.clone();
        rules.push(drop(vec![Condition::Input(bridge()), Condition::OutputNot(bridge())]));
        rules.push(drop(vec![Condition::Output(bridge()), Condition::InputNot(bridge())]));
    }
    rules.extend([accept(vec![Condition::Established]), accept(vec![Condition::DestinationTranslated])]);
    // Bridge port flags enforce isolation between containers. This rule is for hosts that pass bridged packets to
    // nftables.
    for network in networks.iter().filter(|network| !network.settings.isolated) {
        rules.push(accept(vec![Condition::Input(network.link.clone()), Condition::Output(network.link.clone())]));
    }
    rules.extend(networks.iter().flat_map(|network| open_rules(network, containers)));
    // Any other traffic to a container comes from another network or bypasses the published ports.
    for network in networks {
        rules.push(drop(vec![Condition::Output(network.link.clone())]));
    }
    rules
}

/// Drops packets from these links that are neither for a container nor replies. Forwarding is enabled only for
/// containers, so neighbours must not use the host as a router. Links that other programs create later are not covered.
fn closed_rules(closed: &ClosedLinks) -> Vec<Rule> {
    let rules = |family, links: &BTreeSet<ClosedLink>| -> Vec<Rule> {
        let conditions = |link: &ClosedLink| {
            let mut all = vec![Condition::Family(family), Condition::Input(link.name.clone())];
            // Bridged traffic also passes here if bridge netfilter is enabled.
            all.extend(link.is_bridge.then(|| Condition::OutputNot(link.name.clone())));
            all
        };
        links.iter().map(|link| Rule { conditions: conditions(link), action: Action::Drop }).collect()
    };
    [rules(AddressFamily::Ipv4, &closed.ipv4), rules(AddressFamily::Ipv6, &closed.ipv6)].concat()
}

/// Matches ICMP or ICMPv6, by IANA protocol number.
const fn control_messages(family: AddressFamily) -> Condition {
    Condition::Protocol(match family {
        AddressFamily::Ipv4 => 1,
        AddressFamily::Ipv6 => 58,
    })
}

/// Rules for inbound traffic to a network whose containers are reached at their own addresses. An isolated network is
/// also internal.
fn open_rules(network: &NetworkRecord, containers: &[ContainerRecord]) -> Vec<Rule> {
    let mut all = Vec::new();
    for family in AddressFamily::BOTH {
        let onto = |conditions: Vec<Condition>| {
            let bridge = Condition::Output(network.link.clone());
            Rule { conditions: [bridge].into_iter().chain(conditions).collect(), action: Action::Accept }
        };
        match network.gateway_mode(family == AddressFamily::Ipv6) {
            GatewayMode::Nat | GatewayMode::Isolated => {}
            GatewayMode::NatUnprotected => all.push(onto(vec![Condition::Family(family)])),
            GatewayMode::Routed => {
                all.push(onto(vec![control_messages(family)]));
                for container in containers.iter().filter(|container| container.ready) {
                    let mut serving = container.serving().filter(|(endpoint, _)| endpoint.network == network.name);
                    let Some((_, address)) = serving.find(|(_, address)| AddressFamily::of(*address) == family) else {
                        continue;
                    };
                    let is_of =
                        |host_ip: Option<IpAddr>| host_ip.map_or(AddressFamily::Ipv4, AddressFamily::of) == family;
                    let ports = container.attachment.ports.iter();
                    for port in ports.filter(|port| port.host_port == 0 && is_of(port.host_ip)) {
                        all.push(onto(vec![
                            Condition::Destination(address.into()),
                            Condition::Protocol(port.protocol.number()),
                            Condition::Port(port.container_port),
                        ]));
                    }
                }
            }
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::request::{Attachment, Endpoint, Ipv6Part, PortBinding};

    fn network(name: &str, bridge: &str, subnet: &str) -> NetworkRecord {
        let subnet: Ipv4Net = subnet.parse().unwrap();
        NetworkRecord::new(name, bridge, subnet, subnet.hosts().next().unwrap())
    }

    fn container(
        id: &str,
        address: &str,
        ready: bool,
        ports: &[(Option<&str>, u16, u16, Protocol)],
    ) -> ContainerRecord {
        let binding = |&(host, host_port, container_port, protocol): &(Option<&str>, u16, u16, Protocol)| PortBinding {
            host_ip: host.map(|host| host.parse().unwrap()),
            host_port,
            container_port,
            protocol,
            shared: true,
            ..PortBinding::default()
        };
        ContainerRecord {
            id: id.to_owned(),
            hostname: String::new(),
            name: String::new(),
            sysctls: Vec::new(),
            attachment: Attachment {
                endpoints: vec![Endpoint {
                    network: "default".to_owned(),
                    interface: "eth0".to_owned(),
                    address: address.parse().ok(),
                    gateway: "172.30.0.1".parse().ok(),
                    ipv6: None,
                    link_local: Vec::new(),
                    mac: String::new(),
                    priority: 0,
                    internal: false,
                    routes_by_interface: false,
                }],
                ports: ports.iter().map(binding).collect(),
                between: Vec::new(),
            },
            links: Vec::new(),
            aliases: Vec::new(),
            ready,
        }
    }

    #[test]
    fn two_networks_and_their_published_ports() {
        let networks = [network("default", "stack0", "172.30.0.0/23"), network("back", "stack1", "172.30.2.0/23")];
        let containers = [
            container("one", "172.30.0.2/23", true, &[(None, 8080, 80, Protocol::Tcp)]),
            container("two", "172.30.0.3/23", true, &[(None, 8080, 80, Protocol::Tcp), (None, 53, 53, Protocol::Udp)]),
            container("three", "172.30.0.4/23", true, &[(None, 8080, 80, Protocol::Tcp)]),
            container("not-ready", "172.30.0.5/23", false, &[(None, 8080, 80, Protocol::Tcp)]),
            container("local", "172.30.0.6/23", true, &[(Some("127.0.0.1"), 9000, 90, Protocol::Tcp)]),
            container("any", "172.30.0.7/23", true, &[(Some("0.0.0.0"), 9000, 91, Protocol::Tcp)]),
        ];
        insta::assert_snapshot!(ruleset("stack", &networks, &containers, &BTreeMap::new(), &ClosedLinks::default()));
    }

    #[test]
    fn networks_that_keep_apart() {
        let mut internal = network("inner", "stack0", "172.30.0.0/23");
        internal.settings.internal = true;
        let mut isolated = network("each-alone", "stack1", "172.30.2.0/23");
        isolated.settings.isolated = true;
        isolated.settings.keeps_source = true;
        insta::assert_snapshot!(ruleset(
            "stack",
            &[internal, isolated],
            &[],
            &BTreeMap::new(),
            &ClosedLinks::default()
        ));
    }

    #[test]
    fn both_families_translated_routed_and_open() {
        let with_ipv6 = |name: &str, bridge: &str, number: u8, mode4, mode6| {
            let mut network = network(name, bridge, &format!("172.30.{number}.0/24"));
            network.ipv6 = Some(Ipv6Part {
                net: format!("fd00:{number}::/64").parse().unwrap(),
                gateway: format!("fd00:{number}::1").parse().unwrap(),
            });
            (network.settings.gateway_mode4, network.settings.gateway_mode6) = (mode4, mode6);
            network
        };
        let networks = [
            with_ipv6("default", "stack0", 0, GatewayMode::Nat, GatewayMode::Nat),
            with_ipv6("routed", "stack1", 1, GatewayMode::Nat, GatewayMode::Routed),
            with_ipv6("open", "stack2", 2, GatewayMode::NatUnprotected, GatewayMode::Nat),
        ];
        let on = |network: &str, mut container: ContainerRecord, address: &str, gateway: &str| {
            let endpoint = &mut container.attachment.endpoints[0];
            endpoint.network = network.to_owned();
            endpoint.ipv6 = Some(Ipv6Part { net: address.parse().unwrap(), gateway: gateway.parse().unwrap() });
            container
        };
        let tcp = Protocol::Tcp;
        let both = [
            (None, 8080, 80, tcp),
            (Some("::"), 8080, 80, tcp),
            (Some("2001:db8::7"), 9000, 90, tcp),
            (Some("::"), 9001, 91, Protocol::Sctp),
        ];
        let one = container("one", "172.30.0.2/24", true, &both);
        let two = container("two", "172.30.1.2/24", true, &[(None, 8081, 80, tcp), (Some("::"), 0, 80, tcp)]);
        let containers = [on("default", one, "fd00::2/64", "fd00::1"), on("routed", two, "fd00:1::2/64", "fd00:1::1")];
        // One of the two wildcard ports is relayed; SCTP cannot be.
        let relayed = At { protocol: tcp, address: IpAddr::V6(Ipv6Addr::LOCALHOST), port: 8080 };
        insta::assert_snapshot!(ruleset(
            "stack",
            &networks,
            &containers,
            &BTreeMap::from([(relayed, 40_001)]),
            &ClosedLinks::default()
        ));
    }

    #[test]
    fn host_that_was_not_a_router_does_not_forward_for_neighbours() {
        let link = |name: &str, is_bridge| ClosedLink { name: name.to_owned(), is_bridge };
        let closed =
            ClosedLinks { ipv4: [link("br0", true), link("eth0", false)].into(), ipv6: [link("eth0", false)].into() };
        let built = ruleset("stack", &[network("default", "stack0", "172.30.0.0/22")], &[], &BTreeMap::new(), &closed);
        let forward = built.chains.iter().find(|chain| chain.name == "forward").unwrap();
        let texts: Vec<String> = forward
            .rules
            .iter()
            .map(|rule| {
                let conditions: Vec<String> = rule.conditions.iter().map(ToString::to_string).collect();
                format!("{} {}", conditions.join(" "), rule.action)
            })
            .collect();
        assert_eq!(
            texts,
            [
                "ct state established,related accept",
                "ct status dnat accept",
                "iifname \"stack0\" oifname \"stack0\" accept",
                "oifname \"stack0\" drop",
                "meta nfproto ipv4 iifname \"br0\" oifname != \"br0\" drop",
                "meta nfproto ipv4 iifname \"eth0\" drop",
                "meta nfproto ipv6 iifname \"eth0\" drop",
            ]
        );
    }

    #[test]
    fn no_network_at_all() {
        insta::assert_snapshot!(ruleset("stack", &[], &[], &BTreeMap::new(), &ClosedLinks::default()));
    }

    proptest! {
        /// Simulates the random choices in each published chain: every ready backend is reached, and no other.
        #[test]
        fn each_ready_backend_has_the_same_share(ready in prop::collection::vec(any::<bool>(), 1..9)) {
            let containers: Vec<ContainerRecord> = ready
                .iter()
                .enumerate()
                .map(|(index, &ready)| {
                    container(&index.to_string(), &format!("172.30.0.{}/23", index + 2), ready, &[(None, 80, 80, Protocol::Tcp)])
                })
                .collect();
            let built = ruleset("stack", &[network("default", "stack0", "172.30.0.0/23")], &containers, &BTreeMap::new(), &ClosedLinks::default());
            let count = ready.iter().filter(|ready| **ready).count();
            let Some(chain) = built.chains.iter().find(|chain| chain.name == "tcp-80") else {
                prop_assert_eq!(count, 0);
                return Ok(());
            };
            let mut left = 1.0f64;
            let mut total = 0.0f64;
            for rule in &chain.rules {
                let share = match rule.conditions[..] {
                    [_, _, Condition::OneIn(n)] => left / f64::from(n),
                    _ => left,
                };
                left -= share;
                total += share;
                prop_assert!((share - 1.0 / count as f64).abs() < 1e-9);
            }
            prop_assert_eq!(chain.rules.len(), count);
            prop_assert!((total - 1.0).abs() < 1e-9);
        }
    }
}
