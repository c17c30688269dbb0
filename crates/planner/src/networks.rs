//! Pure. Overlay networks: subnets, members and their addresses.
//!
//! An address is stored as its offset in the subnets (`number` in the code), which is the same for IPv4 and IPv6.
//! Hosts, services (VIPs) and tasks share one range of offsets. Released offsets are reused last, so that stale clients
//! do not reach a new owner. In a network that has grown, the offsets continue from one IPv4 subnet to the next.

pub(crate) mod adoption;
pub mod dns_names;
pub(crate) mod draining;
pub mod encryption;
mod index;
pub mod ports;
pub mod publishing;
pub(crate) mod quarantine;
pub(crate) mod standalone;
pub(crate) mod subnets;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use ipnet::{IpNet, Ipv6Net};
use serde::{Deserialize, Serialize};
use stack_model::node::{PROTOCOL_0_2, PROTOCOL_0_3, PROTOCOL_0_4};
use stack_model::spec::{
    NetworkAttachment, NetworkMode, NetworkSpec, PublishMode, PublishedPort, ServiceSpec, StackSpec,
};
use stack_model::swarm::NAMESPACE;
use stack_model::{AssignedNetwork, Node, NodeId, ServiceKey, StackName, Task, TaskId, TaskSpec};

pub(crate) use self::index::NetworkIndex;
use self::publishing::{former_ports, published};
use self::quarantine::Quarantine;
pub(crate) use self::quarantine::RetiredNetwork;
use self::subnets::Demand;
pub use self::subnets::address_pools;
use crate::networks::standalone::StandaloneContainer;
use crate::rejected::Rejected;
use crate::shared_map::{SharedMap, sides};
use crate::state::{Service, State};

/// The first VNI to allocate. Lower ones are left for manual configuration.
const FIRST_VNI: u32 = 4096;
const VNIS: u32 = (1 << 24) - FIRST_VNI;

/// An overlay network.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Network {
    /// The revision that created it.
    pub id: u64,
    /// The VXLAN network identifier.
    pub vni: u32,
    /// The owning stack. `None` for a manually created network, which must also be removed manually.
    pub stack: Option<StackName>,
    pub spec: Arc<NetworkSpec>,
    /// The IPv4 subnet, if any, followed by the IPv6 subnet, if any.
    pub subnets: Vec<IpNet>,
    /// The IPv4 subnets that it got when it was nearly full.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub added_subnets: Vec<IpNet>,
    /// The revision that last changed its document.
    pub generation: u64,
    /// The attached hosts and their address offsets.
    pub hosts: OrdMap<NodeId, u32>,
    /// The attached services and the address offsets of their VIPs.
    pub services: OrdMap<ServiceKey, u32>,
    /// The attached tasks and their address offsets.
    pub tasks: OrdMap<TaskId, u32>,
    /// The attached standalone containers, by container id.
    #[serde(default, rename = "guests")]
    pub standalone: OrdMap<String, StandaloneContainer>,
    /// The one-off containers that may join it even if it is not attachable, by container id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub admissions: BTreeMap<String, crate::networks::standalone::Admission>,
    /// The offsets of the static addresses of single-task services.
    #[serde(default)]
    pub fixed: OrdMap<ServiceKey, u32>,
    /// The most recently allocated offset.
    pub last: u32,
    /// An index of all the offsets above.
    #[serde(skip)]
    used: OrdSet<u32>,
    #[serde(default, skip_serializing_if = "Quarantine::is_empty")]
    pub quarantine: Quarantine,
}

impl Network {
    /// The number of allocatable addresses.
    #[must_use]
    pub fn capacity(&self) -> u32 {
        self.ranges().map(capacity).fold(0, u32::saturating_add)
    }

    /// The subnets whose addresses the offsets count, in their order.
    fn ranges(&self) -> impl Iterator<Item = &IpNet> {
        self.subnets.first().into_iter().chain(&self.added_subnets)
    }

    /// The IPv4 subnets, or none if there is only one, which hosts derive from their address.
    #[must_use]
    pub fn grown_subnets(&self) -> Vec<IpNet> {
        self.ranges().copied().filter(|_| !self.added_subnets.is_empty()).collect()
    }

    /// All subnets, those of IPv4 first.
    pub fn all_subnets(&self) -> impl Iterator<Item = &IpNet> {
        self.ranges().chain(self.subnets.iter().skip(1))
    }

    /// The number of free addresses.
    #[must_use]
    pub fn free(&self) -> u32 {
        self.capacity()
            .saturating_sub(u32::try_from(self.used.len() + self.quarantine.reserved.len()).unwrap_or(u32::MAX))
    }

    /// Rebuilds the index after deserialization.
    pub(crate) fn reindex(&mut self) {
        self.used = self
            .hosts
            .values()
            .chain(self.services.values())
            .chain(self.tasks.values())
            .chain(self.fixed.values())
            .copied()
            .chain(self.standalone.values().map(|member| member.number))
            .collect();
        self.quarantine.reindex(&self.used);
    }

    pub(crate) fn is_used(&self, number: u32) -> bool {
        self.used.contains(&number)
    }

    /// Allocates this address offset if it is free.
    pub(crate) fn take_number(&mut self, number: u32) -> Option<u32> {
        let is_free = (1..=self.capacity()).contains(&number) && !self.used.contains(&number);
        is_free.then(|| {
            self.quarantine.reserved.remove(&number);
            self.used.insert(number);
            number
        })
    }

    pub(crate) fn take(&mut self) -> Option<u32> {
        let capacity = self.capacity();
        let mut number = self.last;
        for _ in 0..capacity {
            number = number % capacity + 1;
            if !self.used.contains(&number) && !self.quarantine.reserved.contains(&number) {
                self.used.insert(number);
                self.last = number;
                return Some(number);
            }
        }
        None
    }

    /// Allocates an address offset for a new task of the service.
    fn take_for(&mut self, service: &ServiceKey) -> Option<u32> {
        match self.fixed.get(service) {
            Some(fixed) if self.tasks.values().any(|taken| taken == fixed) => None,
            Some(fixed) => Some(*fixed),
            // Where addresses are scarce, the free ones are left to other services and to hosts.
            None => {
                let is_scarce =
                    self.free() <= 1 || (!self.spec.subnets.is_empty() && self.free() <= self.capacity() / 2);
                let own = is_scarce.then(|| self.quarantine.reserved_for(service).next()).flatten();
                own.and_then(|number| self.take_number(number)).or_else(|| self.take())
            }
        }
    }

    pub(crate) fn give_back(&mut self, number: u32) {
        if !self.fixed.values().any(|fixed| *fixed == number) {
            self.used.remove(&number);
            self.quarantine.release(number);
        }
    }

    /// The addresses at this offset, one per family.
    #[must_use]
    pub fn addresses(&self, number: u32) -> Vec<IpAddr> {
        self.addresses_with_length(number).iter().map(IpNet::addr).collect()
    }

    fn addresses_with_length(&self, number: u32) -> Vec<IpNet> {
        let mut rest = number;
        let range = self.ranges().find(|subnet| {
            let is_within = rest <= capacity(subnet);
            rest -= if is_within { 0 } else { capacity(subnet) };
            is_within
        });
        let all = range
            .map(|subnet| (subnet, rest))
            .into_iter()
            .chain(self.subnets.iter().skip(1).map(|ipv6| (ipv6, number)));
        all.filter_map(|(subnet, offset)| IpNet::new(address(subnet, offset), subnet.prefix_len()).ok()).collect()
    }

    /// The offset of an address, if it is an allocatable address of the subnets.
    pub(crate) fn number_of(&self, address: IpAddr) -> Option<u32> {
        let subnet = self.all_subnets().find(|subnet| subnet.contains(&address))?;
        let number = match (subnet.network(), address) {
            (IpAddr::V4(first), IpAddr::V4(address)) => address.to_bits() - first.to_bits(),
            (IpAddr::V6(first), IpAddr::V6(address)) => u32::try_from(address.to_bits() - first.to_bits()).ok()?,
            (IpAddr::V4(_), IpAddr::V6(_)) | (IpAddr::V6(_), IpAddr::V4(_)) => return None,
        };
        if address.is_ipv6() {
            return (1..=self.capacity()).contains(&number).then_some(number);
        }
        let earlier: u32 = self.ranges().take_while(|other| *other != subnet).map(capacity).sum();
        (1..=capacity(subnet)).contains(&number).then(|| earlier + number)
    }

    /// The offset of a service's static addresses, which must be the same in both families.
    fn fixed_number(&self, key: &str, attachment: &NetworkAttachment) -> Result<Option<u32>, (IpAddr, String)> {
        let given = [attachment.address.map(IpAddr::V4), attachment.ipv6_address.map(IpAddr::V6)];
        let mut found: Option<u32> = None;
        for address in given.into_iter().flatten() {
            let number = self.number_of(address).ok_or_else(|| {
                (address, format!("it is outside the subnets of network `{key}`: {}", texts(self.all_subnets())))
            })?;
            match found {
                Some(other) if other != number => {
                    let matching = self.addresses(other).into_iter().find(|address| address.is_ipv6());
                    let matching = matching.map_or_else(String::new, |address| format!(": use {address}"));
                    return Err((
                        address,
                        format!(
                            "the IPv4 and IPv6 addresses of a task must have the same offset in their \
                             subnets{matching}"
                        ),
                    ));
                }
                _ => found = Some(number),
            }
        }
        Ok(found)
    }
}

/// The number of usable addresses in a subnet, excluding the network address and the IPv4 broadcast address.
fn capacity(subnet: &IpNet) -> u32 {
    let bits = subnet.max_prefix_len() - subnet.prefix_len();
    1_u32.checked_shl(u32::from(bits)).unwrap_or(u32::MAX).saturating_sub(2)
}

fn address(subnet: &IpNet, number: u32) -> IpAddr {
    match subnet {
        IpNet::V4(subnet) => Ipv4Addr::from_bits(subnet.network().to_bits().wrapping_add(number)).into(),
        IpNet::V6(subnet) => Ipv6Addr::from_bits(subnet.network().to_bits().wrapping_add(u128::from(number))).into(),
    }
}

fn overlaps(one: &IpNet, other: &IpNet) -> bool {
    one.contains(other) || other.contains(one)
}

/// The networks that the stack's services use, by full name. A service that lists none uses `default`.
fn wanted(stack: &StackSpec) -> BTreeMap<String, NetworkSpec> {
    let mut keys: BTreeSet<&str> = BTreeSet::new();
    for service in stack.services.values().filter(|service| service.container.network_mode == NetworkMode::Networks) {
        if service.networks.is_empty() {
            keys.insert("default");
        }
        keys.extend(service.networks.keys().map(String::as_str));
    }
    let named = |key: &str| {
        let spec = stack.networks.get(key).cloned().unwrap_or_default();
        (stack.name.full_name(spec.name.as_ref(), key), spec)
    };
    keys.into_iter().map(named).collect()
}

/// The networks as they will be once the stack is deployed.
///
/// # Errors
/// Fails if one cannot be configured as requested.
pub(crate) fn with_stack(state: &State, stack: &StackSpec) -> Result<SharedMap<String, Network>, Rejected> {
    let mut networks = state.networks.clone();
    let mut index = state.network_index().into_owned();
    for (name, spec) in wanted(stack) {
        if spec.external {
            if networks.get(&name).is_none_or(|network| network.stack.as_ref() == Some(&stack.name)) {
                return Err(Rejected::NoExternalNetwork { network: name });
            }
            continue;
        }
        // `docker stack deploy` creates a stack's networks separately.
        if let Some(present) = networks.get(&name)
            && present.stack.is_none()
            && present.spec.labels.get(NAMESPACE).is_some_and(|owner| owner == stack.name.as_str())
            && state.controllers_support(PROTOCOL_0_2)
            && let Some(present) = networks.get_mut(&name)
        {
            present.stack = Some(stack.name.clone());
        }
        if let Some(present) = networks.get(&name)
            && present.stack.as_ref() != Some(&stack.name)
        {
            let owner =
                present.stack.as_ref().map_or_else(|| "somebody".to_owned(), |owner| format!("stack `{owner}`"));
            return Err(Rejected::NetworkTaken { network: name, owner });
        }
        let demand = demand(state, stack, &name);
        index.follow(&networks, &state.nodes);
        put(state, (&mut networks, &index), &name, Some(stack.name.clone()), spec, demand)?;
    }
    fix_addresses(state, &mut networks, stack)?;
    Ok(networks)
}

/// What a stack will have on one of its networks.
fn demand(state: &State, stack: &StackSpec, network: &str) -> Demand {
    let is_on_it = |service: &&ServiceSpec| {
        let is_it = |key: &str| {
            let given = stack.networks.get(key).and_then(|network| network.name.as_ref());
            stack.name.full_name(given, key) == network
        };
        service.container.network_mode == NetworkMode::Networks
            && if service.networks.is_empty() {
                is_it("default")
            } else {
                service.networks.keys().any(|key| is_it(key))
            }
    };
    let nodes = u32::try_from(state.nodes.len()).unwrap_or(u32::MAX);
    stack.services.values().filter(is_on_it).fold(Demand::default(), |demand, service| Demand {
        services: demand.services.saturating_add(1),
        tasks: demand.tasks.saturating_add(service.mode.slots().unwrap_or(nodes)),
        is_on_all_hosts: demand.is_on_all_hosts
            || !service.ingress.is_empty()
            || service.ports.iter().any(|port| port.mode == PublishMode::Ingress),
    })
}

/// Creates a network or updates its mutable settings. `index` is that of `networks`.
fn put(
    state: &State,
    (networks, index): (&mut SharedMap<String, Network>, &NetworkIndex),
    name: &str,
    stack: Option<StackName>,
    mut spec: NetworkSpec,
    demand: Demand,
) -> Result<(), Rejected> {
    let usual = || state.identity.as_ref().is_some_and(|identity| identity.encrypts_networks);
    spec.encrypted = Some(spec.encrypted.unwrap_or_else(usual));
    if let Some(present) = networks.get(name) {
        if *present.spec == spec {
            return Ok(());
        }
        let is_encrypted = encryption::is_encrypted(present);
        let families = |spec: &NetworkSpec| (!spec.without_ipv4, spec.ipv6);
        // A network adopted from a host after a restore has its subnets, but not the spec that named them.
        let has_them = present.spec.subnets.is_empty()
            && spec.subnets.iter().all(|subnet| present.subnets.contains(&subnet.trunc()))
            && state.controllers_support(PROTOCOL_0_3);
        let same = (present.spec.subnets == spec.subnets || has_them) && families(&present.spec) == families(&spec);
        if same && spec.encrypted == Some(is_encrypted) {
            let mut changed = present.clone();
            changed.spec = Arc::new(spec);
            networks.insert(name.to_owned(), changed);
            return Ok(());
        }
        if !present.tasks.is_empty() {
            return Err(Rejected::NetworkInUse { network: name.to_owned(), tasks: present.tasks.len() });
        }
        if !present.standalone.is_empty() {
            return Err(Rejected::NetworkHasStandalone {
                network: name.to_owned(),
                standalone: present.standalone.len(),
            });
        }
    }
    let others = || networks.iter().filter(|(other, _)| *other != name);
    let mut subnets = Vec::new();
    for given in &spec.subnets {
        let given = given.trunc();
        if spec.without_ipv4 && matches!(given, IpNet::V4(_)) {
            return Err(Rejected::SubnetOfNoFamily { network: name.to_owned(), subnet: given });
        }
        if capacity(&given) < 2 {
            return Err(Rejected::SubnetTooSmall { network: name.to_owned(), subnet: given });
        }
        if let Some((other, network)) = others().find(|(_, other)| other.all_subnets().any(|net| overlaps(net, &given)))
        {
            let whose = format!("the subnet of network `{other}` ({})", texts(network.all_subnets()));
            return Err(Rejected::SubnetTaken { network: name.to_owned(), subnet: given, whose });
        }
        if let Some((node, route)) = route_of_a_host(state, &given) {
            let whose = format!("route {route} of node `{node}`");
            return Err(Rejected::SubnetTaken { network: name.to_owned(), subnet: given, whose });
        }
        subnets.push(given);
    }
    subnets.sort_by_key(|subnet| matches!(subnet, IpNet::V6(_)));
    let vni = match networks.get(name) {
        Some(present) => present.vni,
        None => free_vni(state, &index.vnis),
    };
    let has = |subnets: &[IpNet], is_ipv6: bool| subnets.iter().any(|subnet| subnet.addr().is_ipv6() == is_ipv6);
    if !spec.without_ipv4 && !has(&subnets, false) {
        let mut index = index.clone();
        for subnet in networks.get(name).into_iter().flat_map(Network::all_subnets) {
            if let IpNet::V4(subnet) = subnet {
                index.release(*subnet);
            }
        }
        let free =
            subnets::first(state, &index, demand).ok_or_else(|| Rejected::NoFreeSubnet { network: name.to_owned() })?;
        subnets.insert(0, free.into());
    }
    if (spec.ipv6 || spec.without_ipv4) && !has(&subnets, true) {
        subnets.push(unique_local(state, vni).into());
    }
    let quarantine = quarantine::inherited(state, networks.get(name), subnets.first());
    let mut network = Network {
        id: state.revision,
        vni,
        stack,
        spec: Arc::new(spec),
        subnets,
        added_subnets: Vec::new(),
        generation: state.revision,
        hosts: OrdMap::new(),
        services: OrdMap::new(),
        tasks: OrdMap::new(),
        standalone: OrdMap::new(),
        admissions: Default::default(),
        fixed: OrdMap::new(),
        last: 0,
        used: OrdSet::new(),
        quarantine,
    };
    // Keep the network's services attached; it had no other members.
    if let Some(present) = networks.get(name) {
        for service in present.services.keys() {
            let number = network.take();
            network.services.extend(number.map(|number| (service.clone(), number)));
        }
    }
    networks.insert(name.to_owned(), network);
    Ok(())
}

pub(crate) fn texts<'a>(subnets: impl Iterator<Item = &'a IpNet>) -> String {
    subnets.map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// A host with a route that overlaps the subnet, and that route.
fn route_of_a_host(state: &State, subnet: &IpNet) -> Option<(String, IpNet)> {
    state.nodes.values().find_map(|node| {
        let route = node.description.routes.iter().find(|route| overlaps(route, subnet))?;
        Some((node.name.clone(), *route))
    })
}

fn free_vni(state: &State, taken: &OrdSet<u32>) -> u32 {
    let last = taken.get_max().copied().unwrap_or(FIRST_VNI).max(state.last_vni);
    let following = (1..=VNIS).map(|step| FIRST_VNI + (last - FIRST_VNI + step) % VNIS);
    following.into_iter().find(|vni| !taken.contains(vni)).unwrap_or(FIRST_VNI)
}

/// A /64 of the cluster's own /48 of unique local addresses (RFC 4193).
fn unique_local(state: &State, vni: u32) -> Ipv6Net {
    let cluster = state.identity.as_ref().map_or("", |identity| identity.cluster_id.as_str());
    // 64-bit FNV-1a: it only needs to be deterministic and to differ between clusters.
    let hash = cluster
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3));
    let global = u128::from(hash & 0xff_ffff_ffff);
    let subnet = u128::from(vni & 0xffff);
    let bits = (0xfd_u128 << 120) | (global << 80) | (subnet << 64);
    Ipv6Net::new(Ipv6Addr::from_bits(bits), 64).unwrap_or_default()
}

/// Reserves the static addresses of services.
fn fix_addresses(state: &State, networks: &mut SharedMap<String, Network>, stack: &StackSpec) -> Result<(), Rejected> {
    let mut desired: BTreeMap<(String, ServiceKey), u32> = BTreeMap::new();
    for (service_name, service) in &stack.services {
        let key = ServiceKey { stack: stack.name.clone(), service: service_name.clone() };
        for (network_key, attachment) in &service.networks {
            let Some(fixed) = attachment.address.map(IpAddr::V4).or(attachment.ipv6_address.map(IpAddr::V6)) else {
                continue;
            };
            let given = stack.networks.get(network_key).and_then(|network| network.name.as_ref());
            let name = stack.name.full_name(given, network_key);
            let reject = |reason: String| Rejected::AddressRefused { service: key.clone(), address: fixed, reason };
            let Some(network) = networks.get(&name) else { continue };
            let number = network.fixed_number(network_key, attachment);
            let number = number.map_err(|(address, reason)| Rejected::AddressRefused {
                service: key.clone(),
                address,
                reason,
            })?;
            let Some(number) = number else { continue };
            if !matches!(service.mode.slots(), Some(0 | 1)) {
                return Err(reject("a static address requires a service with one replica".to_owned()));
            }
            if ports::can_start_first(service) {
                return Err(reject(
                    "`update_config.order: start-first` would assign it to two tasks at once".to_owned(),
                ));
            }
            let twice = desired.iter().any(|((other, _), taken)| *other == name && *taken == number);
            let is_another_services = |task: &TaskId| state.tasks.get(task).is_some_and(|task| task.service != key);
            let elsewhere = network.hosts.values().chain(network.services.values()).any(|taken| *taken == number)
                || network.fixed.iter().any(|(other, taken)| *other != key && *taken == number)
                || network.tasks.iter().any(|(task, taken)| *taken == number && is_another_services(task));
            if twice || elsewhere {
                return Err(reject("it is already in use on the network".to_owned()));
            }
            desired.insert((name, key.clone()), number);
        }
    }
    let has_fixed = state.network_index().with_fixed.clone().into_iter().map(|name| name.to_string());
    let names: BTreeSet<String> = has_fixed.chain(desired.keys().map(|(name, _)| name.clone())).collect();
    for name in names {
        let Some(network) = networks.get(&name) else { continue };
        let fixed: OrdMap<ServiceKey, u32> = network
            .fixed
            .iter()
            .filter(|(key, _)| key.stack != stack.name)
            .map(|(key, number)| (key.clone(), *number))
            .chain(desired.iter().filter(|((other, _), _)| *other == name).map(|((_, key), n)| (key.clone(), *n)))
            .collect();
        if fixed != network.fixed {
            let mut network = network.clone();
            network.fixed = fixed;
            network.reindex();
            networks.insert(name, network);
        }
    }
    Ok(())
}

/// The networks that a host is on.
pub fn networks_of(state: &State, node: NodeId) -> impl Iterator<Item = (&String, &Network)> {
    let names = state.network_index().of_node.get(&node).cloned().unwrap_or_default();
    names.into_iter().filter_map(|name| state.networks.get_key_value(&*name))
}

/// Whether a service keeps its VIP on a network that its new version has left, because the rollout has not ended.
fn keeps_former_network(state: &State, key: &ServiceKey, name: &str) -> bool {
    let Some(service) = state.services.get(key).filter(|service| service.rollout.is_unfinished()) else { return false };
    let tasks = state.tasks_of(key).filter(|task| task.is_active()).map(|task| &task.spec);
    let mut specs = tasks.chain(service.rollout.stable().map(|stable| &stable.task_spec));
    specs.any(|spec| spec.networks.contains_key(name)) && state.controllers_support(PROTOCOL_0_4)
}

/// Updates the quarantines, and releases the VIPs that services have kept for rollouts that the entry has ended.
pub(crate) fn track(before: &State, state: &mut State) {
    quarantine::track(before, state);
    let has_ended = |old: &Service, new: &Service| old.rollout.is_unfinished() && !new.rollout.is_unfinished();
    let ended = before.services.diff(&state.services).map(sides).filter_map(|(old, new)| {
        old.zip(new).filter(|((_, old), (_, new))| has_ended(old, new)).map(|((key, _), _)| key.clone())
    });
    for key in ended.collect::<Vec<_>>() {
        let current = state.services.get(&key).map_or(0, |service| service.task_spec.networks.len());
        if state.network_index().of_service.get(&key).is_some_and(|attached| attached.len() > current) {
            settle_service(state, &key);
            sweep(state);
        }
    }
}

/// Allocates a changed service's VIP on each of its networks, and releases it on all others.
pub(crate) fn settle_service(state: &mut State, key: &ServiceKey) {
    let on: BTreeSet<String> =
        state.services.get(key).map(|service| service.task_spec.networks.keys().cloned().collect()).unwrap_or_default();
    state.update_network_index();
    let attached = state.network_index.of_service.get(key).into_iter().flatten().map(ToString::to_string);
    let names: BTreeSet<String> = attached.chain(on.iter().cloned()).collect();
    for name in names {
        if on.contains(&name) && state.networks.get(&name).is_some_and(|network| !network.services.contains_key(key)) {
            subnets::make_room(state, &name, 1);
        }
        let is_on = on.contains(&name) || keeps_former_network(state, key, &name);
        let Some(network) = state.networks.get_mut(&name) else { continue };
        let has = network.services.get(key).copied();
        match (is_on, has) {
            (true, None) => {
                if let Some(number) = network.take() {
                    network.services.insert(key.clone(), number);
                }
            }
            (false, Some(number)) => {
                network.services.remove(key);
                network.give_back(number);
            }
            (true, Some(_)) => {}
            (false, None) => continue,
        }
        settle_hosts(state, &name);
    }
}

/// Attaches the hosts that have tasks on the network, or all hosts if it publishes a port or has a route.
pub(crate) fn settle_hosts(state: &mut State, name: &str) {
    let Some(network) = state.networks.get(name) else { return };
    let on_every_host = |port: &PublishedPort| port.mode == PublishMode::Ingress;
    let serves_former_port = |task: &Task| {
        former_ports(state, name, task).is_some_and(|ports| ports.iter().any(on_every_host))
            && state.controllers_support(PROTOCOL_0_4)
    };
    let is_published = network.services.keys().any(|key| published(state, name, key).iter().any(on_every_host))
        || network.services.keys().any(|key| state.ingress.needs_network(key, name))
        || network.tasks.keys().filter_map(|task| state.tasks.get(task)).any(serves_former_port)
        || (!state.ingress.services.is_empty()
            && network
                .tasks
                .keys()
                .filter_map(|task| state.tasks.get(task))
                .any(|task| state.ingress.needs_network(&task.service, name)));
    let desired: BTreeSet<NodeId> = if is_published {
        // A host that cannot join the network runs none of its tasks and publishes none of its ports.
        let may = |node: &&Node| {
            (!encryption::is_encrypted(network) || encryption::unable(node).is_none())
                && subnets::is_joinable(network, node)
        };
        state.nodes.values().filter(may).map(|node| node.id).collect()
    } else {
        let of_tasks = network.tasks.keys().filter_map(|task| state.tasks.get(task)).map(|task| task.node);
        of_tasks.chain(network.standalone.values().map(|member| member.node)).collect()
    };
    let present: BTreeSet<NodeId> = network.hosts.keys().copied().collect();
    if desired == present {
        return;
    }
    if desired.difference(&present).all(|node| subnets::supports_growth(state, *node)) {
        subnets::make_room(state, name, u32::try_from(desired.difference(&present).count()).unwrap_or(u32::MAX));
    }
    if let Some(network) = state.networks.get_mut(name) {
        for node in present.difference(&desired) {
            if let Some(number) = network.hosts.remove(node) {
                network.give_back(number);
            }
        }
        for node in desired.difference(&present) {
            if let Some(number) = network.take() {
                network.hosts.insert(*node, number);
            }
        }
    }
}

/// Runs [`settle_hosts`] for every network, after a host has joined or left.
pub(crate) fn settle_all_hosts(state: &mut State) {
    let names: Vec<String> = state.networks.keys().cloned().collect();
    for name in names {
        settle_hosts(state, &name);
    }
}

/// Allocates a new task's addresses on each of its networks. Returns `None` if one of them is full.
pub(crate) fn join(
    state: &mut State,
    id: TaskId,
    service: &ServiceKey,
    node: NodeId,
    spec: &TaskSpec,
) -> Option<BTreeMap<String, Vec<IpAddr>>> {
    // All or nothing: a copy is kept only if a network might fail to provide an address, because it makes each change copy nodes.
    let has_room = |name: &String| {
        state.networks.get(name).is_some_and(|network| subnets::has_room(network, 2) && network.fixed.is_empty())
    };
    let previous = (!spec.networks.keys().all(has_room)).then(|| state.networks.clone());
    if previous.is_some() && subnets::supports_growth(state, node) {
        spec.networks.keys().for_each(|name| subnets::make_room(state, name, 2));
    }
    let addresses = attach(&mut state.networks, id, service, node, spec);
    if let (None, Some(previous)) = (&addresses, previous) {
        state.networks = previous;
    }
    addresses
}

fn attach(
    networks: &mut SharedMap<String, Network>,
    id: TaskId,
    service: &ServiceKey,
    node: NodeId,
    spec: &TaskSpec,
) -> Option<BTreeMap<String, Vec<IpAddr>>> {
    let mut addresses = BTreeMap::new();
    for name in spec.networks.keys() {
        let network = networks.get_mut(name)?;
        let number = network.take_for(service)?;
        network.tasks.insert(id, number);
        addresses.insert(name.clone(), network.addresses(number));
        if !network.hosts.contains_key(&node) {
            let number = network.take()?;
            network.hosts.insert(node, number);
        }
    }
    Some(addresses)
}

/// Releases the addresses of a finished or lost task.
pub(crate) fn leave(state: &mut State, id: TaskId, spec: &TaskSpec) {
    for name in spec.networks.keys() {
        let Some(network) = state.networks.get_mut(name) else { continue };
        let Some(number) = network.tasks.remove(&id) else { continue };
        network.give_back(number);
        let is_empty = network.tasks.is_empty();
        settle_hosts(state, name);
        if is_empty {
            sweep(state);
        }
    }
}

/// Deletes stack networks that have no members and that no deployed stack needs.
pub(crate) fn sweep(state: &mut State) {
    state.update_network_index();
    // Most of these networks wait for a rollback of their own stack, so the other stacks need not be searched.
    let is_needed = |name: &str, owner: &StackName| {
        state
            .services_of(owner)
            .flat_map(|(_, service)| service.task_specs())
            .any(|spec| spec.networks.contains_key(name))
    };
    let is_empty = |name: &&Arc<str>| {
        let network = state.networks.get(&***name).filter(|network| network.standalone.is_empty());
        network.and_then(|network| network.stack.as_ref()).is_some_and(|owner| !is_needed(name, owner))
    };
    let mut gone: BTreeSet<String> =
        state.network_index.unused.iter().filter(is_empty).map(ToString::to_string).collect();
    for service in state.services.values() {
        if gone.is_empty() {
            return;
        }
        let specs = service.task_specs().flat_map(|spec| spec.with_sidecars());
        specs.flat_map(|spec| spec.networks.keys()).for_each(|name| _ = gone.remove(name));
    }
    for stack in state.stacks.values().filter(|stack| !stack.removing) {
        if gone.is_empty() {
            return;
        }
        wanted(&stack.spec).keys().for_each(|name| _ = gone.remove(name));
    }
    for name in gone {
        remove(state, &name);
    }
}

fn remove(state: &mut State, name: &str) {
    if let Some(network) = state.networks.remove(name) {
        state.last_vni = state.last_vni.max(network.vni);
        quarantine::retire(state, Arc::unwrap_or_clone(network));
    }
}

/// Creates a network outside of any stack.
pub(crate) fn put_standalone(state: &mut State, name: &str, spec: NetworkSpec) -> Result<(), Rejected> {
    if let Some(present) = state.networks.get(name)
        && let Some(owner) = &present.stack
    {
        return Err(Rejected::NetworkTaken { network: name.to_owned(), owner: format!("stack `{owner}`") });
    }
    let (mut networks, follows_default) = (state.networks.clone(), spec.encrypted.is_none());
    put(state, (&mut networks, &state.network_index()), name, None, spec, Demand::default())?;
    state.conversion.iter_mut().filter(|_| follows_default).for_each(|pending| pending.include(name));
    state.networks = networks;
    Ok(())
}

/// Removes a manually created network.
pub(crate) fn remove_standalone(state: &mut State, name: &str) -> Result<(), Rejected> {
    let network =
        state.networks.get(name).ok_or_else(|| Rejected::UnknownClusterNetwork { network: name.to_owned() })?;
    if let Some(owner) = &network.stack {
        return Err(Rejected::NetworkTaken { network: name.to_owned(), owner: format!("stack `{owner}`") });
    }
    if !network.tasks.is_empty() || !network.services.is_empty() {
        return Err(Rejected::NetworkInUse { network: name.to_owned(), tasks: network.tasks.len() });
    }
    if !network.standalone.is_empty() {
        return Err(Rejected::NetworkHasStandalone { network: name.to_owned(), standalone: network.standalone.len() });
    }
    remove(state, name);
    Ok(())
}

/// A host's networks, in the form used by its assignment.
#[must_use]
pub fn assigned(state: &State, node: NodeId) -> BTreeMap<String, AssignedNetwork> {
    let one = |(name, network): (&String, &Network)| {
        let number = network.hosts.get(&node)?;
        let assigned = AssignedNetwork {
            id: network.id,
            vni: network.vni,
            addresses: network.addresses_with_length(*number),
            subnets: network.grown_subnets(),
            internal: network.spec.internal,
            encrypted: encryption::is_encrypted(network),
            mtu: network.spec.mtu,
        };
        Some((name.clone(), assigned))
    };
    networks_of(state, node).filter_map(one).collect()
}
