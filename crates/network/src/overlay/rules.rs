//! Pure. The host's nftables table for overlay networks: external traffic and published ports.
//!
//! - Underlay packets are accepted only from members of the network, and bypass conntrack.
//! - Outgoing traffic is masqueraded; internal networks have none. Incoming traffic is limited to replies and published
//!   ports, which isolates the networks.
//! - A published port prefers local tasks, which see the client's address. Remote tasks see this host's address, so
//!   replies return here.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use ipnet::{IpNet, Ipv4Net};
use stack_netlink::nftables::{
    Action, AddressFamily, Chain, Choice, Condition, Hook, Key, Map, Part, PartType, Rule, Table, Value, ValueType,
};

use super::names;
use super::released::{self, ReleasedAddresses};
use super::request::{Ingress, OverlayConfig, OverlayNetwork, Overlays, TUNNELS};
use super::services::{STICKY_SLOTS, sticky_backend};
use crate::encryption::Slot;
use crate::ports::HostPort;
use crate::udp_flows::UdpBackends;
use stack_oci::Protocol;

/// Prefix of the packets that probe a host's VXLAN port. They are accepted from any host, since a VXLAN device drops
/// packets without flag 0x08 in the first byte (RFC 7348).
pub const PROBE_MAGIC: &[u8; 8] = b"stackdoc";
const _: () = assert!(PROBE_MAGIC[0] & 0x08 == 0);

const BRIDGES: &str = "bridges";
/// The nftables set of the bridges of internal networks.
const INTERNAL: &str = "internal";
/// The nftables set of the tunnel interfaces between hosts.
const TUNNEL_LINKS: &str = "tunnels";
/// Pairs each bridge with itself, to match traffic within a network.
const WITHIN: &str = "within";
/// The sets of the other hosts' addresses. One set per address family.
const PEERS: [&str; 2] = ["peers4", "peers6"];
/// Maps a published protocol and port to the load-balancing chain for that number of backends. One map per address
/// family.
const PUBLISHED: [&str; 2] = ["published4", "published6"];
/// Maps a published protocol and port, plus a backend index, to a task. One map per address family.
const TASKS: [&str; 2] = ["tasks4", "tasks6"];
/// The sets of local tasks behind published ports. One set per address family.
const LOCAL: [&str; 2] = ["local4", "local6"];

/// As [`PUBLISHED`] and [`TASKS`], for ports on one address of the host. It follows the port in their keys.
const PUBLISHED_AT: [&str; 2] = ["published_at4", "published_at6"];
const TASKS_AT: [&str; 2] = ["tasks_at4", "tasks_at6"];

/// The loopback subnet. Bridges route it so that `127.0.0.1:PORT` works on the host.
const LOOPBACK: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::new(127, 0, 0, 0), 8));

/// The host's table for these networks; `None` when there is no network.
#[must_use]
pub fn host_table(config: &OverlayConfig, overlays: &Overlays, lost: &ReleasedAddresses) -> Option<Table> {
    if overlays.networks.is_empty() {
        return None;
    }
    let mut published = Published::default();
    for ingress in overlays.networks.values().flat_map(|network| &network.ingress) {
        published.add(ingress);
    }
    let networks: Vec<(String, &OverlayNetwork)> =
        overlays.networks.values().map(|network| (names::bridge(&config.prefix, network.vni), network)).collect();
    let base = |name: &str, hook, rules| Chain { name: name.to_owned(), hook: Some(hook), rules };
    let mut chains = published.chains();
    chains.push(base("arriving", Hook::RawPrerouting, arriving_rules(config, &networks)));
    chains.push(base("leaving", Hook::RawOutput, leaving_rules(config, &networks)));
    chains.extend(Chain::with_retry("prerouting", Hook::TranslatePrerouting, published_rules()));
    chains.extend(Chain::with_retry("output", Hook::TranslateOutput, published_rules()));
    chains.push(base("postrouting", Hook::TranslatePostrouting, masquerade_rules(&networks)));
    chains.push(base("lost", Hook::FilterTranslatedOutput, released::rules()));
    chains.push(base("forward", Hook::FilterForward, forward_rules()));
    let mut maps = maps(config, overlays, &networks, published);
    maps.extend(lost.sets(overlays.networks.keys()));
    Some(Table { name: config.table.clone(), maps, chains, ..Table::default() })
}

/// The name of the map and the key that forward a published port.
pub(super) fn published_key(port: HostPort) -> (&'static str, Key) {
    let mut key = vec![Part::Protocol(port.protocol.number()), Part::Port(port.port)];
    let is_on_one_address = !port.address.is_unspecified();
    key.extend(is_on_one_address.then(|| Part::from(port.address)));
    (if is_on_one_address { PUBLISHED_AT } else { PUBLISHED }[AddressFamily::of(port.address) as usize], key)
}

/// The backends of the published UDP ports, matching the host's table.
#[must_use]
pub fn udp_backends(overlays: &Overlays) -> UdpBackends {
    let mut servers = UdpBackends::default();
    let ingress = overlays.networks.values().flat_map(|network| &network.ingress);
    for port in ingress.filter(|ingress| ingress.protocol == Protocol::Udp) {
        for family in AddressFamily::BOTH {
            for address in port.tasks(family) {
                servers.add(port.port, port.host_ip, SocketAddr::new(address, port.target));
            }
        }
    }
    servers
}

fn rule(conditions: impl Into<Vec<Condition>>, action: Action) -> Rule {
    Rule { conditions: conditions.into(), action }
}

fn maps(
    config: &OverlayConfig,
    overlays: &Overlays,
    networks: &[(String, &OverlayNetwork)],
    published: Published,
) -> Vec<Map> {
    let members = |keys: Vec<Key>| keys.into_iter().map(|key| (key, Value::Member)).collect::<BTreeMap<_, _>>();
    let bridges = |chosen: &dyn Fn(&OverlayNetwork) -> bool, times: usize| {
        let chosen = networks.iter().filter(|(_, network)| chosen(network));
        members(chosen.map(|(bridge, _)| vec![Part::Interface(bridge.clone()); times]).collect())
    };
    // Peers of encrypted networks are reached through tunnels.
    let plain = overlays.networks.values().filter(|network| !network.encrypted);
    let peers: BTreeSet<IpAddr> =
        plain.flat_map(|network| &network.neighbours).map(|neighbour| neighbour.host).collect();
    let peers = |family| {
        let of_family = peers.iter().filter(|peer| AddressFamily::of(**peer) == family);
        members(of_family.map(|&peer| vec![Part::from(peer)]).collect())
    };
    let Published {
        ports: [ports4, ports6],
        tasks: [tasks4, tasks6],
        local: [local4, local6],
        ports_at: [ports_at4, ports_at6],
        tasks_at: [tasks_at4, tasks_at6],
        ..
    } = published;
    let map = |name, key, value, elements| Map { name, key, value, elements };
    let port: &[PartType] = &[PartType::Protocol, PartType::Port];
    let numbered: &[PartType] = &[PartType::Protocol, PartType::Port, PartType::Number];
    let set = ValueType::Nothing;
    let mut maps = vec![
        map(BRIDGES, &[PartType::Interface], set.clone(), bridges(&|_| true, 1)),
        map(INTERNAL, &[PartType::Interface], set.clone(), bridges(&|network| network.internal, 1)),
        map(WITHIN, &[PartType::Interface, PartType::Interface], set.clone(), bridges(&|_| true, 2)),
        map(PEERS[0], &[PartType::Ipv4], set.clone(), peers(AddressFamily::Ipv4)),
        map(PEERS[1], &[PartType::Ipv6], set.clone(), peers(AddressFamily::Ipv6)),
        map(LOCAL[0], &[PartType::Ipv4], set.clone(), local4),
        map(LOCAL[1], &[PartType::Ipv6], set.clone(), local6),
        map(PUBLISHED_AT[0], &[PartType::Protocol, PartType::Port, PartType::Ipv4], ValueType::Chain, ports_at4),
        map(
            TASKS_AT[0],
            &[PartType::Protocol, PartType::Port, PartType::Ipv4, PartType::Number],
            ValueType::Data(&[PartType::Ipv4, PartType::Port]),
            tasks_at4,
        ),
        map(PUBLISHED_AT[1], &[PartType::Protocol, PartType::Port, PartType::Ipv6], ValueType::Chain, ports_at6),
        map(
            TASKS_AT[1],
            &[PartType::Protocol, PartType::Port, PartType::Ipv6, PartType::Number],
            ValueType::Data(&[PartType::Ipv6, PartType::Port]),
            tasks_at6,
        ),
        map(PUBLISHED[0], port, ValueType::Chain, ports4),
        map(PUBLISHED[1], port, ValueType::Chain, ports6),
        map(TASKS[0], numbered, ValueType::Data(&[PartType::Ipv4, PartType::Port]), tasks4),
        map(TASKS[1], numbered, ValueType::Data(&[PartType::Ipv6, PartType::Port]), tasks6),
    ];
    if is_any_encrypted(networks) {
        let links = Slot::BOTH.map(|slot| vec![Part::Interface(slot.link(&config.prefix))]);
        maps.push(map(TUNNEL_LINKS, &[PartType::Interface], set, members(links.into())));
    }
    maps
}

#[derive(Default)]
struct Published {
    ports: [BTreeMap<Key, Value>; 2],
    tasks: [BTreeMap<Key, Value>; 2],
    local: [BTreeMap<Key, Value>; 2],
    ports_at: [BTreeMap<Key, Value>; 2],
    tasks_at: [BTreeMap<Key, Value>; 2],
    balancers: BTreeSet<Balancer>,
}

/// A chain that chooses a backend. All ports of one kind share it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Balancer {
    by_address: bool,
    sticky: bool,
    count: u32,
}

impl Balancer {
    fn name(self) -> String {
        let suffix = if self.by_address { "-at" } else { "" };
        if self.sticky { format!("sticky{suffix}") } else { format!("among-{}{suffix}", self.count) }
    }

    fn chain(self) -> Chain {
        let Self { by_address, sticky, count } = self;
        let maps = if by_address { TASKS_AT } else { TASKS };
        let choice = if sticky { Choice::Source } else { Choice::Random };
        let action = |family: AddressFamily| Action::TranslatePort {
            family,
            by_address,
            map: maps[family as usize],
            count,
            choice,
        };
        Chain {
            name: self.name(),
            hook: None,
            rules: AddressFamily::BOTH.map(|family| rule([], action(family))).into(),
        }
    }
}

fn of_family(addresses: &[IpAddr], family: AddressFamily) -> BTreeSet<IpAddr> {
    addresses.iter().copied().filter(|address| AddressFamily::of(*address) == family).collect()
}

impl Ingress {
    /// The backends of the port in this family.
    fn tasks(&self, family: AddressFamily) -> BTreeSet<IpAddr> {
        let local = of_family(&self.local, family);
        if local.is_empty() { of_family(&self.remote, family) } else { local }
    }
}

impl Published {
    fn add(&mut self, ingress: &Ingress) {
        let Ingress { host_ip, sticky, .. } = *ingress;
        let (ports, backends) = if host_ip.is_some() {
            (&mut self.ports_at, &mut self.tasks_at)
        } else {
            (&mut self.ports, &mut self.tasks)
        };
        for family in host_ip.map_or(AddressFamily::BOTH.into(), |address| vec![AddressFamily::of(address)]) {
            let index = family as usize;
            let local = of_family(&ingress.local, family);
            self.local[index].extend(local.into_iter().map(|address| (vec![Part::from(address)], Value::Member)));
            let mut slots: Vec<IpAddr> = ingress.tasks(family).into_iter().collect();
            if sticky {
                slots = (0..STICKY_SLOTS).filter_map(|slot| sticky_backend(slot, &slots)).collect();
            }
            let Ok(count @ 1..) = u32::try_from(slots.len()) else { continue };
            let balancer = Balancer { by_address: host_ip.is_some(), sticky, count };
            self.balancers.insert(balancer);
            let mut port = vec![Part::Protocol(ingress.protocol.number()), Part::Port(ingress.port)];
            port.extend(host_ip.map(Part::from));
            for (number, task) in (0..).zip(slots) {
                let mut key = port.clone();
                key.push(Part::Number(number));
                backends[index].insert(key, Value::Data(vec![Part::from(task), Part::Port(ingress.target)]));
            }
            ports[index].insert(port, Value::Goto(balancer.name()));
        }
    }

    fn chains(&self) -> Vec<Chain> {
        self.balancers.iter().map(|balancer| balancer.chain()).collect()
    }
}

fn is_any_encrypted(networks: &[(String, &OverlayNetwork)]) -> bool {
    networks.iter().any(|(_, network)| network.encrypted)
}

fn arriving_rules(config: &OverlayConfig, networks: &[(String, &OverlayNetwork)]) -> Vec<Rule> {
    let datagrams_to = |port| [Condition::Protocol(Protocol::Udp.number()), Condition::Port(port)];
    let tunnelled = || [vec![Condition::DestinationIsLocal], datagrams_to(config.port).into()].concat();
    let mut rules = Vec::new();
    if is_any_encrypted(networks) {
        // Tunnel peers are authenticated, and may reach the encrypted networks but nothing else on this host.
        // Conversely, packets for those networks or for a tunnel address must arrive through a tunnel.
        let protected = datagrams_to(config.encrypted_port());
        let within = Condition::Destination(TUNNELS.into());
        let by_tunnel = [vec![Condition::InputIn(TUNNEL_LINKS), within.clone()], protected.to_vec()].concat();
        rules.push(rule(by_tunnel.clone(), Action::Untracked));
        rules.push(rule(by_tunnel, Action::Accept));
        rules.push(rule([Condition::InputIn(TUNNEL_LINKS)], Action::Drop));
        rules.push(rule([vec![Condition::DestinationIsLocal], protected.into()].concat(), Action::Drop));
        rules.push(rule([within], Action::Drop));
    }
    for family in AddressFamily::BOTH {
        let mut conditions = tunnelled();
        conditions.push(Condition::SourceIn(family, PEERS[family as usize]));
        rules.push(rule(conditions.clone(), Action::Untracked));
        rules.push(rule(conditions, Action::Accept));
    }
    rules.push(rule([tunnelled(), vec![Condition::UdpPayloadStartsWith(PROBE_MAGIC[0])]].concat(), Action::Accept));
    rules.push(rule(tunnelled(), Action::Drop));
    // Packets from a network must not have a loopback source or destination.
    if networks.iter().any(|(_, network)| !network.internal) {
        for loopback in [Condition::Destination(LOOPBACK), Condition::Source(LOOPBACK)] {
            rules.push(rule([Condition::InputIn(BRIDGES), loopback], Action::Drop));
        }
    }
    rules
}

fn leaving_rules(config: &OverlayConfig, networks: &[(String, &OverlayNetwork)]) -> Vec<Rule> {
    let tunnelled = [Condition::Protocol(Protocol::Udp.number()), Condition::Port(config.port)];
    let mut rules = vec![rule(tunnelled, Action::Untracked)];
    if is_any_encrypted(networks) {
        // Packets to tunnel addresses must never leave through another interface, even if the tunnels are gone.
        let by_tunnel = [Condition::Destination(TUNNELS.into()), Condition::OutputIn(TUNNEL_LINKS)];
        rules.push(rule(by_tunnel.clone(), Action::Untracked));
        rules.push(rule(by_tunnel, Action::Accept));
        rules.push(rule([Condition::Destination(TUNNELS.into())], Action::Drop));
    }
    rules
}

fn published_rules() -> Vec<Rule> {
    let on_one_address = AddressFamily::BOTH.map(|family| {
        rule([Condition::DestinationIsLocal], Action::LookUpPortAt(family, PUBLISHED_AT[family as usize]))
    });
    let published = AddressFamily::BOTH.map(|family| {
        let conditions = [Condition::DestinationIsLocal, Condition::Family(family)];
        rule(conditions, Action::LookUpPort(PUBLISHED[family as usize]))
    });
    on_one_address.into_iter().chain(published).collect()
}

fn masquerade_rules(networks: &[(String, &OverlayNetwork)]) -> Vec<Rule> {
    // Until a bridge has its routes, a packet for a backend would take the default route, and its flow would stay without masquerade.
    let misrouted = |bridge: &String, subnet| {
        let outputs = [bridge.clone(), "lo".to_owned()].map(Condition::OutputNot);
        rule([[Condition::Destination(subnet), Condition::DestinationTranslated], outputs].concat(), Action::Drop)
    };
    let mut rules = Vec::new();
    for (bridge, network) in networks.iter().filter(|(_, network)| !network.ingress.is_empty()) {
        for subnet in network.all_subnets() {
            rules.push(misrouted(bridge, subnet));
        }
    }
    let mut masquerade = |conditions: Vec<Condition>| rules.push(rule(conditions, Action::Masquerade));
    for family in AddressFamily::BOTH {
        // Published port to a remote task: the reply must return here for reverse NAT.
        masquerade(vec![
            Condition::OutputIn(BRIDGES),
            Condition::DestinationTranslated,
            Condition::DestinationNotIn(family, LOCAL[family as usize]),
        ]);
    }
    for (bridge, network) in networks.iter().filter(|(_, network)| !network.internal) {
        for subnet in network.all_subnets() {
            // Outbound traffic.
            masquerade(vec![Condition::Source(subnet), Condition::OutputNot(bridge.clone())]);
            // Published port to a local task on the same network, possibly the sender (hairpin).
            masquerade(vec![
                Condition::Output(bridge.clone()),
                Condition::Source(subnet),
                Condition::DestinationTranslated,
            ]);
        }
        // From the host via 127.0.0.1.
        masquerade(vec![Condition::Output(bridge.clone()), Condition::Source(LOOPBACK)]);
    }
    rules
}

fn forward_rules() -> Vec<Rule> {
    let mut rules = released::connection_rules();
    // With br_netfilter, bridged packets pass here. A container's attempt on a VIP looks untranslated, and a reset would keep it
    // from trying another backend. The container's own table rejects the others.
    rules.push(rule([Condition::PassesBetween(WITHIN)], Action::Accept));
    rules.extend(released::rejections());
    rules.extend([
        rule([Condition::InputIn(INTERNAL)], Action::Drop),
        rule([Condition::OutputIn(INTERNAL)], Action::Drop),
        rule([Condition::Established], Action::Accept),
        rule([Condition::DestinationTranslated], Action::Accept),
        // Any other traffic to a container comes from another network or bypasses the published ports.
        rule([Condition::OutputIn(BRIDGES)], Action::Drop),
    ]);
    rules
}
