//! Pure. A network's DNS names, and their resolution for a container.
//!
//! Names are stored in lower case without the trailing dot. Each network has one zone per [`Layer`](super::Layer). A
//! container sees only the zones of its own networks.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use ipnet::IpNet;

use super::client::Client;
use super::directory::Layer;
use stack_oci::Protocol;

/// The published names of one network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NetworkNames {
    /// The network's name. On this network, `web.NETWORK` is equivalent to `web`.
    pub network: String,
    /// The network's subnets. Reverse lookups of unassigned addresses in them return NXDOMAIN.
    pub subnets: Vec<IpNet>,
    pub endpoints: Vec<EndpointNames>,
    /// The network's services, including those without containers.
    pub services: Vec<ServiceNames>,
}

/// A container on a network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EndpointNames {
    /// The container's name, then its short id, slot name and aliases, in any letter case. Containers may share a name.
    /// Reverse lookups return the first.
    pub names: Vec<String>,
    /// IPv4 and IPv6.
    pub addresses: Vec<IpAddr>,
    /// Set if the container is a task of a service.
    pub member: Option<Member>,
}

/// A container's membership in a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The service's name within its stack.
    pub service: String,
    pub stack: Option<String>,
    /// Whether the service's names resolve to this container. A starting, unhealthy or draining container keeps only
    /// its own names.
    pub serving: bool,
}

/// A service on a network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceNames {
    /// The name within its stack.
    pub name: String,
    /// With a stack, the service also resolves as `NAME.STACK` and `STACK_NAME`.
    pub stack: Option<String>,
    pub aliases: Vec<String>,
    /// The service's VIPs on the network. Its names resolve to these, or to its tasks if there are none.
    pub virtual_addresses: Vec<IpAddr>,
    /// The service's ports, used for SRV records.
    pub ports: Vec<ServicePort>,
}

/// A port that a service listens on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicePort {
    /// The port name, as in `_NAME._tcp.SERVICE`. `None` if the port is addressed by number only.
    pub name: Option<String>,
    /// TCP, UDP or SCTP.
    pub protocol: Protocol,
    /// The port on the tasks.
    pub port: u16,
}

/// The record types that lookups distinguish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A.
    Address4,
    /// AAAA.
    Address6,
    /// PTR.
    Pointer,
    /// SRV.
    Service,
    /// ANY.
    Any,
    /// A type for which no local records exist.
    Other,
}

/// The result of a lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum LookupResult {
    /// Empty if the name only has records of other types.
    Records(Vec<Data>),
    /// An authoritative NXDOMAIN.
    NoSuchName,
    /// The name is not local.
    Elsewhere,
}

/// The data of a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Data {
    /// A or AAAA.
    Address(IpAddr),
    /// PTR.
    Pointer(String),
    /// SRV.
    Service {
        port: u16,
        /// The name that resolves to the addresses.
        target: String,
        /// The target's addresses, which save the client a query.
        addresses: Vec<IpAddr>,
    },
}

/// The addresses that a name resolves to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Entry {
    addresses: Vec<IpAddr>,
    /// The addresses are a service's VIPs, which hide all other addresses of this name.
    is_virtual: bool,
}

/// A service's port on one of its tasks.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Target {
    name: String,
    port: u16,
    addresses: Vec<IpAddr>,
}

/// The names of one network in one layer, indexed for lookup.
#[derive(Debug)]
pub(crate) struct Zone {
    source: NetworkNames,
    names: HashMap<String, Entry>,
    services: HashMap<String, Vec<Target>>,
    /// Empty non-terminals, such as `_tcp.web` for `_http._tcp.web`: no records, but not NXDOMAIN.
    between: HashSet<String>,
    pointers: HashMap<IpAddr, Vec<String>>,
}

/// The names of a service: `web`, and in the stack `shop` also `web.shop` and Swarm's `shop_web`.
fn qualified(name: &str, stack: Option<&str>) -> Vec<String> {
    let plain = name.to_lowercase();
    let mut names = Vec::with_capacity(3);
    if let Some(stack) = stack {
        let stack = stack.to_lowercase();
        names.extend([format!("{plain}.{stack}"), format!("{stack}_{plain}")]);
    }
    names.insert(0, plain);
    names
}

fn add(addresses: &mut Vec<IpAddr>, more: &[IpAddr]) {
    for address in more {
        if !addresses.contains(address) {
            addresses.push(*address);
        }
    }
}

impl Zone {
    pub fn new(source: NetworkNames) -> Self {
        let mut zone = Self {
            names: HashMap::new(),
            services: HashMap::new(),
            between: HashSet::new(),
            pointers: HashMap::new(),
            source: NetworkNames::default(),
        };
        for service in &source.services {
            zone.add_service(service, &source);
        }
        for endpoint in &source.endpoints {
            zone.add_endpoint(endpoint, &source.network);
        }
        zone.source = source;
        zone
    }

    pub fn source(&self) -> &NetworkNames {
        &self.source
    }

    fn add_service(&mut self, service: &ServiceNames, source: &NetworkNames) {
        let stack = service.stack.as_deref();
        let own = qualified(&service.name, stack);
        let aliases = service.aliases.iter().map(|alias| alias.to_lowercase());
        for name in own.iter().cloned().chain(aliases.clone()) {
            let entry = self.names.entry(name).or_default();
            add(&mut entry.addresses, &service.virtual_addresses);
            entry.is_virtual |= !service.virtual_addresses.is_empty();
        }
        for name in &own {
            self.names.entry(format!("tasks.{name}")).or_default();
        }
        for address in &service.virtual_addresses {
            self.pointers.entry(*address).or_default().push(format!("{}.{}", service.name, source.network));
        }
        let tasks: Vec<&EndpointNames> = source
            .endpoints
            .iter()
            .filter(|endpoint| endpoint.member.as_ref().is_some_and(|member| member.serving && member.is_of(service)))
            .collect();
        if service.virtual_addresses.is_empty() {
            for alias in aliases {
                for task in &tasks {
                    let entry = self.names.entry(alias.clone()).or_default();
                    // Another service with VIPs may have the same alias. Its VIPs take precedence.
                    if !entry.is_virtual {
                        add(&mut entry.addresses, &task.addresses);
                    }
                }
            }
        }
        for port in &service.ports {
            let protocol = port.protocol.as_str();
            let labels = port.name.iter().map(|name| name.to_lowercase()).chain([port.port.to_string()]);
            for label in labels {
                for name in &own {
                    self.between.insert(format!("_{protocol}.{name}"));
                    let targets = self.services.entry(format!("_{label}._{protocol}.{name}")).or_default();
                    targets.extend(tasks.iter().filter_map(|task| {
                        let name = format!("{}.{}", task.names.first()?, source.network);
                        Some(Target { name, port: port.port, addresses: task.addresses.clone() })
                    }));
                }
            }
        }
    }

    fn add_endpoint(&mut self, endpoint: &EndpointNames, network: &str) {
        let mut names: Vec<String> = endpoint.names.iter().map(|name| name.to_lowercase()).collect();
        if let Some(member) = &endpoint.member {
            let own = qualified(&member.service, member.stack.as_deref());
            for name in own {
                let tasks = self.names.entry(format!("tasks.{name}")).or_default();
                if member.serving {
                    add(&mut tasks.addresses, &endpoint.addresses);
                    names.push(name);
                } else {
                    self.names.entry(name.clone()).or_default();
                    // An alias that equals the service's name must not resolve to a task that is not serving.
                    names.retain(|own| *own != name);
                }
            }
        }
        for name in names {
            let entry = self.names.entry(name).or_default();
            if !entry.is_virtual {
                add(&mut entry.addresses, &endpoint.addresses);
            }
        }
        if let Some(name) = endpoint.names.first() {
            for address in &endpoint.addresses {
                self.pointers.entry(*address).or_default().push(format!("{name}.{network}"));
            }
        }
    }
}

impl Member {
    fn is_of(&self, service: &ServiceNames) -> bool {
        let same = |one: &Option<String>, other: &Option<String>| match (one, other) {
            (Some(one), Some(other)) => one.eq_ignore_ascii_case(other),
            (None, None) => true,
            (Some(_), None) | (None, Some(_)) => false,
        };
        self.service.eq_ignore_ascii_case(&service.name) && same(&self.stack, &service.stack)
    }
}

/// The zones of one layer, by network name.
pub(crate) type Zones = HashMap<String, Arc<Zone>>;

/// All published zones.
#[derive(Debug, Clone, Default)]
pub(crate) struct Published {
    /// Indexed by layer.
    pub layers: [Zones; 2],
}

impl Published {
    /// The zones that this container sees for one of its networks.
    pub fn zones<'a>(&'a self, client: &Client, network: &'a str) -> impl Iterator<Item = &'a Zone> + use<'a> {
        let only = client.layers.get(network).copied();
        let layers =
            [Layer::Host, Layer::Cluster].into_iter().filter(move |layer| only.is_none_or(|only| only == *layer));
        layers.filter_map(move |layer| self.layers.get(layer as usize)?.get(network).map(AsRef::as_ref))
    }

    /// Resolves a name (lower case, no trailing dot) for a container. `turn` rotates the addresses for round-robin.
    pub fn find(&self, client: &Client, name: &str, kind: Kind, turn: usize) -> LookupResult {
        if let Some(address) = reverse_address(name) {
            return self.find_pointer(client, address, kind);
        }
        let name = client.links.get(name).map_or(name, String::as_str);
        if let Some(stack) = &client.stack {
            let within = format!("{name}.{}", stack.to_lowercase());
            let found = self.find_name(client, &within, kind, turn);
            if !matches!(found, LookupResult::Elsewhere | LookupResult::NoSuchName) {
                return found;
            }
        }
        self.find_name(client, name, kind, turn)
    }

    fn find_pointer(&self, client: &Client, address: IpAddr, kind: Kind) -> LookupResult {
        let mut exists = false;
        for network in &client.networks {
            let mut names: Vec<Data> = Vec::new();
            for zone in self.zones(client, network) {
                exists |= zone.source.subnets.iter().any(|subnet| subnet.contains(&address));
                for name in zone.pointers.get(&address).into_iter().flatten() {
                    let data = Data::Pointer(name.clone());
                    if !names.contains(&data) {
                        names.push(data);
                    }
                }
            }
            if !names.is_empty() {
                return LookupResult::Records(if matches!(kind, Kind::Pointer | Kind::Any) {
                    names
                } else {
                    Vec::new()
                });
            }
        }
        if exists { LookupResult::NoSuchName } else { LookupResult::Elsewhere }
    }

    fn find_name(&self, client: &Client, name: &str, kind: Kind, turn: usize) -> LookupResult {
        let mut known = false;
        for network in &client.networks {
            if let Some(records) = self.find_on(client, network, name, kind, turn) {
                if !records.is_empty() {
                    return LookupResult::Records(records);
                }
                known = true;
            }
        }
        if known {
            return LookupResult::Records(Vec::new());
        }
        // Unknown names of this form under a local name are NXDOMAIN; they cannot be public names.
        let below = parent_service(name);
        if below.is_some_and(|parent| client.networks.iter().any(|network| self.knows(client, network, parent))) {
            return LookupResult::NoSuchName;
        }
        LookupResult::Elsewhere
    }

    fn knows(&self, client: &Client, network: &str, name: &str) -> bool {
        self.find_on(client, network, name, Kind::Other, 0).is_some()
    }

    /// Looks up a name on one network. Returns `None` if the network has no such name.
    fn find_on(&self, client: &Client, network: &str, name: &str, kind: Kind, turn: usize) -> Option<Vec<Data>> {
        let short = name.len().checked_sub(network.len() + 1).filter(|&length| {
            // The network's name may be non-ASCII or mixed case, so the offset may not be a character boundary.
            name.is_char_boundary(length)
                && name.as_bytes()[length] == b'.'
                && name[length + 1..].eq_ignore_ascii_case(network)
        });
        [Some(name), short.map(|length| &name[..length])]
            .into_iter()
            .flatten()
            .find_map(|name| self.find_exactly(client, network, name, kind, turn))
    }

    fn find_exactly(&self, client: &Client, network: &str, name: &str, kind: Kind, turn: usize) -> Option<Vec<Data>> {
        let mut entry: Option<Entry> = None;
        let mut targets: Option<Vec<Target>> = None;
        let mut overlay = false;
        for zone in self.zones(client, network) {
            if let Some(more) = zone.names.get(name) {
                let entry = entry.get_or_insert_default();
                if more.is_virtual && !entry.is_virtual {
                    *entry = more.clone();
                } else if more.is_virtual == entry.is_virtual {
                    add(&mut entry.addresses, &more.addresses);
                }
            }
            if let Some(more) = zone.services.get(name) {
                let targets = targets.get_or_insert_default();
                for target in more {
                    if !targets.contains(target) {
                        targets.push(target.clone());
                    }
                }
            }
            overlay |= zone.between.contains(name);
        }
        if entry.is_none() && targets.is_none() && !overlay {
            return None;
        }
        let addresses = entry.map(|entry| entry.addresses).unwrap_or_default();
        let targets = targets.unwrap_or_default();
        Some(match kind {
            Kind::Address4 => rotated(addresses.into_iter().filter(IpAddr::is_ipv4).map(Data::Address), turn),
            Kind::Address6 => rotated(addresses.into_iter().filter(IpAddr::is_ipv6).map(Data::Address), turn),
            Kind::Service => rotated(targets.into_iter().map(Target::into_data), turn),
            Kind::Any => {
                let addresses = addresses.into_iter().map(Data::Address);
                rotated(addresses.chain(targets.into_iter().map(Target::into_data)), turn)
            }
            Kind::Pointer | Kind::Other => Vec::new(),
        })
    }
}

impl Target {
    fn into_data(self) -> Data {
        Data::Service { port: self.port, target: self.name, addresses: self.addresses }
    }
}

fn rotated(data: impl Iterator<Item = Data>, turn: usize) -> Vec<Data> {
    let mut data: Vec<Data> = data.collect();
    if let Some(begin) = turn.checked_rem(data.len()) {
        data.rotate_left(begin);
    }
    data
}

/// Extracts `web` from `tasks.web`, `_http._tcp.web` and `_tcp.web`.
fn parent_service(name: &str) -> Option<&str> {
    if let Some(service) = name.strip_prefix("tasks.") {
        return Some(service);
    }
    let mut rest = name.strip_prefix('_')?.split_once('.')?.1;
    while let Some(below) = rest.strip_prefix('_') {
        rest = below.split_once('.')?.1;
    }
    Some(rest)
}

/// Parses an `in-addr.arpa` or `ip6.arpa` name that denotes a complete address.
fn reverse_address(name: &str) -> Option<IpAddr> {
    if let Some(labels) = name.strip_suffix(".in-addr.arpa") {
        let mut parts = [0u8; 4];
        let mut count = 0;
        for label in labels.split('.') {
            let byte: u8 = label.parse().ok().filter(|_| !label.starts_with('+'))?;
            // The last part of the address is the first label.
            *parts.get_mut(3usize.checked_sub(count)?)? = byte;
            count += 1;
        }
        return (count == 4).then(|| IpAddr::V4(Ipv4Addr::from(parts)));
    }
    let labels = name.strip_suffix(".ip6.arpa")?;
    let mut bits = 0u128;
    let mut count = 0u32;
    for label in labels.split('.') {
        let [digit] = label.as_bytes() else { return None };
        let value = char::from(*digit).to_digit(16)?;
        bits |= u128::from(value).checked_shl(4 * count).filter(|_| count < 32)?;
        count += 1;
    }
    (count == 32).then(|| IpAddr::V6(Ipv6Addr::from(bits)))
}

#[cfg(test)]
#[path = "zone_tests.rs"]
mod tests;
