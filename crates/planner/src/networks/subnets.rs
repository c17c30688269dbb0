//! Pure. The IPv4 subnets of networks without an explicit one: the size of the first, and further ones as a network fills.

use std::net::Ipv4Addr;

use ipnet::{IpNet, Ipv4Net};
use stack_model::address_pools::AddressPools;
use stack_model::node::PROTOCOL_0_3;
use stack_model::{Node, NodeId};

use super::index::NetworkIndex;
use super::{Network, capacity};
use crate::state::State;

/// The default subnet pools, in allocation order. Chosen to avoid the defaults of clouds and other orchestrators.
const POOLS: [Ipv4Net; 2] =
    [Ipv4Net::new_assert(Ipv4Addr::new(10, 72, 0, 0), 13), Ipv4Net::new_assert(Ipv4Addr::new(10, 200, 0, 0), 13)];
/// The prefix length of the smallest default subnet: 62 addresses, and 16,384 networks in the default pools.
const MAX_PREFIX_LENGTH: u8 = 26;
/// The same while a host of an earlier release keeps networks from growing: 1,022 addresses.
const MAX_FIXED_PREFIX_LENGTH: u8 = 22;
/// The prefix length of the largest subnet that is allocated at once: 16,382 addresses.
const MIN_PREFIX_LENGTH: u8 = 18;
/// A network grows when fewer than one in this many addresses are free, so that a released address is not reused at once.
const HEADROOM: u32 = 8;

/// What a new network is expected to hold.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Demand {
    pub(super) services: u32,
    pub(super) tasks: u32,
    /// It publishes a port or has a route, so every host joins it.
    pub(super) is_on_all_hosts: bool,
}

/// The cluster's pools, and the size of its smallest subnets.
#[must_use]
pub fn address_pools(state: &State) -> AddressPools {
    let subnet_size = if all_hosts_grow(state) { MAX_PREFIX_LENGTH } else { MAX_FIXED_PREFIX_LENGTH };
    chosen_pools(state).cloned().unwrap_or_else(|| AddressPools { pools: POOLS.to_vec(), subnet_size })
}

fn chosen_pools(state: &State) -> Option<&AddressPools> {
    state.identity.as_ref()?.address_pools.as_ref()
}

fn all_hosts_grow(state: &State) -> bool {
    state.controllers_support(PROTOCOL_0_3) && state.network_index().outdated_nodes.is_empty()
}

/// A subnet for `addresses`, or else the largest smaller one that is left.
fn allocate(state: &State, index: &NetworkIndex, addresses: u32) -> Option<Ipv4Net> {
    let AddressPools { pools, subnet_size } = address_pools(state);
    let shortest = MIN_PREFIX_LENGTH.min(subnet_size);
    let fits = |length: &u8| (1_u64 << (32 - length)) - 2 >= addresses.into();
    let length = (shortest..=subnet_size).rev().find(fits).unwrap_or(shortest);
    let find = |index: &NetworkIndex| (length..=subnet_size).find_map(|length| index.free_subnet(&pools, length));
    let retired = state.retired_networks.iter().flat_map(|old| &old.subnets);
    (!state.retired_networks.is_empty()).then(|| find(&index.avoiding(retired))).flatten().or_else(|| find(index))
}

/// The subnet of a new network.
pub(super) fn first(state: &State, index: &NetworkIndex, demand: Demand) -> Option<Ipv4Net> {
    let nodes = u32::try_from(state.nodes.len()).unwrap_or(u32::MAX);
    let addresses = if chosen_pools(state).is_some() {
        0
    } else if all_hosts_grow(state) {
        let hosts = if demand.is_on_all_hosts { nodes } else { nodes.min(demand.tasks) };
        let members = hosts.saturating_add(demand.tasks).saturating_add(demand.services);
        members.saturating_add(members / (HEADROOM - 1))
    } else {
        nodes.saturating_add(demand.tasks).saturating_mul(4)
    };
    allocate(state, index, addresses)
}

/// The subnet that the network would get next. It doubles the network's size if the pools allow that.
fn next(state: &State, network: &Network) -> Option<Ipv4Net> {
    let is_ipv4 = |subnet: &IpNet| matches!(subnet, IpNet::V4(_));
    let index = state.network_index();
    let is_possible = network.subnets.iter().any(is_ipv4)
        && !network.spec.subnets.iter().any(is_ipv4)
        && state.controllers_support(PROTOCOL_0_3)
        && !index.outdated_nodes.iter().any(|node| network.hosts.contains_key(node));
    let subnet = allocate(state, is_possible.then_some(&index)?, network.capacity())?;
    // IPv6 addresses have the same offsets.
    let grown = network.capacity().checked_add(capacity(&subnet.into()))?;
    network.subnets.iter().filter(|subnet| !is_ipv4(subnet)).all(|ipv6| capacity(ipv6) >= grown).then_some(subnet)
}

/// Whether the network grows for a new member, whichever host that is on.
pub(crate) fn can_grow(state: &State, network: &Network) -> bool {
    (!network.added_subnets.is_empty() || all_hosts_grow(state)) && next(state, network).is_some()
}

/// A network must not grow for a host that could not join it afterwards.
pub(crate) fn supports_growth(state: &State, node: NodeId) -> bool {
    state.nodes.get(&node).is_some_and(|node| node.description.protocol >= PROTOCOL_0_3)
}

/// Whether a host can be on a network. Earlier releases know only the first subnet.
pub(crate) fn is_joinable(network: &Network, node: &Node) -> bool {
    network.added_subnets.is_empty() || node.description.protocol >= PROTOCOL_0_3
}

/// Whether the network has `needed` free addresses beside its headroom.
pub(super) fn has_room(network: &Network, needed: u32) -> bool {
    network.free() >= needed.saturating_add(network.capacity() / HEADROOM)
}

/// Adds subnets until the network has room for `needed` more addresses, or cannot grow.
pub(crate) fn make_room(state: &mut State, name: &str, needed: u32) {
    while let Some(network) = state.networks.get(name).filter(|network| needed > 0 && !has_room(network, needed)) {
        let Some(subnet) = next(state, network) else { return };
        state.networks.get_mut(name).into_iter().for_each(|network| network.added_subnets.push(subnet.into()));
        state.update_network_index();
    }
}
