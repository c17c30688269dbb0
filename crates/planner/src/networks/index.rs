//! Pure. Indexes over the networks and nodes, so that a deploy or an assignment visits neither all networks nor all nodes.
//!
//! The index keeps the maps that it was made from, and catches up by comparing them with the present ones. So it is never stale, and
//! no code that changes a network has to maintain it.

use std::borrow::Cow;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use ipnet::{IpNet, Ipv4Net};
use stack_model::node::PROTOCOL_0_3;
use stack_model::{Node, NodeId, NodeRole, ServiceKey};

use super::Network;
use crate::shared_map::{SharedMap, sides};
use crate::state::State;

type Names = OrdSet<Arc<str>>;

#[derive(Debug, Clone, Default)]
pub(crate) struct NetworkIndex {
    networks: SharedMap<String, Network>,
    nodes: OrdMap<NodeId, Node>,
    pub(super) of_node: OrdMap<NodeId, Names>,
    pub(super) of_service: OrdMap<ServiceKey, Names>,
    /// The networks without tasks and services.
    pub(super) unused: Names,
    /// The networks with static addresses.
    pub(super) with_fixed: Names,
    pub(super) with_standalone: Names,
    pub(super) vnis: OrdSet<u32>,
    /// The IPv4 addresses of all subnets, as maximal ranges from the first address to the last. Subnets never overlap.
    allocated: OrdMap<u32, u32>,
    /// The IPv4 routes of the hosts, with the number of hosts that have each.
    routes: OrdMap<Ipv4Net, u32>,
    /// The nodes of releases before [`PROTOCOL_0_3`].
    pub(super) outdated_nodes: OrdSet<NodeId>,
    controller_nodes: OrdSet<NodeId>,
}

/// It is derived from other fields of the state.
impl PartialEq for NetworkIndex {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

const fn bounds(subnet: Ipv4Net) -> (u32, u32) {
    let host_bits = match u32::MAX.checked_shr(subnet.prefix_len() as u32) {
        Some(bits) => bits,
        None => 0,
    };
    (subnet.addr().to_bits() & !host_bits, subnet.addr().to_bits() | host_bits)
}

fn ipv4<'a>(subnets: impl IntoIterator<Item = &'a IpNet>) -> impl Iterator<Item = Ipv4Net> {
    subnets.into_iter().filter_map(|subnet| match subnet {
        IpNet::V4(subnet) => Some(*subnet),
        IpNet::V6(_) => None,
    })
}

/// Follows the members of one network in a map from members to their networks.
fn follow_members<K: Ord + Clone>(
    index: &mut OrdMap<K, Names>,
    name: &Arc<str>,
    old: &OrdMap<K, u32>,
    new: &OrdMap<K, u32>,
) {
    for item in old.diff(new) {
        match sides(item) {
            (None, Some((member, _))) => drop(index.entry(member.clone()).or_default().insert(Arc::clone(name))),
            (Some((member, _)), None) => {
                let is_last =
                    index.get_mut(member).is_some_and(|names| names.remove(name).is_some() && names.is_empty());
                if is_last {
                    index.remove(member);
                }
            }
            _ => {}
        }
    }
}

impl State {
    pub(super) fn network_index(&self) -> Cow<'_, NetworkIndex> {
        self.network_index.of(&self.networks, &self.nodes)
    }

    /// The nodes with the role of a controller. During a change of a role and after a recovery, [`State::controllers`] differs.
    pub fn controller_nodes(&self) -> impl Iterator<Item = &Node> {
        self.network_index().controller_nodes.clone().into_iter().filter_map(|id| self.nodes.get(&id))
    }

    /// Stores the index, so that its readers have nothing to catch up with.
    pub(crate) fn update_network_index(&mut self) {
        self.network_index.follow(&self.networks, &self.nodes);
    }
}

impl NetworkIndex {
    /// The index of these maps.
    pub(crate) fn of(&self, networks: &SharedMap<String, Network>, nodes: &OrdMap<NodeId, Node>) -> Cow<'_, Self> {
        let mut index = Cow::Borrowed(self);
        if !self.networks.ptr_eq(networks) || !self.nodes.ptr_eq(nodes) {
            index.to_mut().follow(networks, nodes);
        }
        index
    }

    pub(super) fn follow(&mut self, networks: &SharedMap<String, Network>, nodes: &OrdMap<NodeId, Node>) {
        self.follow_networks(networks);
        let before = std::mem::replace(&mut self.nodes, nodes.clone());
        for (old, new) in before.diff(nodes).map(sides) {
            if let Some((id, node)) = old {
                self.outdated_nodes.remove(id);
                self.controller_nodes.remove(id);
                for route in ipv4(&node.description.routes) {
                    match self.routes.get_mut(&route) {
                        Some(hosts) if *hosts > 1 => *hosts -= 1,
                        _ => drop(self.routes.remove(&route)),
                    }
                }
            }
            if let Some((id, node)) = new {
                self.controller_nodes.extend((node.role == NodeRole::Controller).then_some(*id));
                self.outdated_nodes.extend((node.description.protocol < PROTOCOL_0_3).then_some(*id));
                ipv4(&node.description.routes).for_each(|route| *self.routes.entry(route).or_default() += 1);
            }
        }
    }

    fn follow_networks(&mut self, networks: &SharedMap<String, Network>) {
        let before = std::mem::replace(&mut self.networks, networks.clone());
        let (no_hosts, no_services) = (OrdMap::new(), OrdMap::new());
        // A subnet or a VNI may have passed from one network to another, so all are released first.
        let mut allocations = Vec::new();
        for (old, new) in before.diff(networks).map(sides) {
            let Some(name) = old.or(new).map(|(name, _)| Arc::<str>::from(name.as_str())) else { continue };
            let (old, new) = (old.map(|(_, network)| network), new.map(|(_, network)| network));
            let [old_hosts, new_hosts] = [old, new].map(|side| side.map_or(&no_hosts, |network| &network.hosts));
            follow_members(&mut self.of_node, &name, old_hosts, new_hosts);
            let [old_services, new_services] =
                [old, new].map(|side| side.map_or(&no_services, |network| &network.services));
            follow_members(&mut self.of_service, &name, old_services, new_services);
            let follow = |names: &mut Names, is_member: fn(&Network) -> bool| match [old, new]
                .map(|side| side.is_some_and(is_member))
            {
                [false, true] => drop(names.insert(Arc::clone(&name))),
                [true, false] => drop(names.remove(&name)),
                _ => {}
            };
            follow(&mut self.unused, |network| network.tasks.is_empty() && network.services.is_empty());
            follow(&mut self.with_fixed, |network| !network.fixed.is_empty());
            follow(&mut self.with_standalone, |network| !network.standalone.is_empty());
            let [had, has] = [old, new].map(|side| side.map(|one| (one.vni, &one.subnets, &one.added_subnets)));
            if had != has {
                if let Some(network) = old {
                    self.vnis.remove(&network.vni);
                    ipv4(network.all_subnets()).for_each(|subnet| self.release(subnet));
                }
                allocations.extend(new);
            }
        }
        for network in allocations {
            self.vnis.insert(network.vni);
            ipv4(network.all_subnets()).for_each(|subnet| self.allocate(subnet));
        }
    }

    fn allocate(&mut self, subnet: Ipv4Net) {
        let (mut first, mut last) = bounds(subnet);
        if let Some((&start, _)) = self.allocated.get_prev(&first).filter(|(_, end)| end.checked_add(1) == Some(first))
        {
            first = start;
        }
        if let Some(end) = last.checked_add(1).and_then(|next| self.allocated.remove(&next)) {
            last = end;
        }
        self.allocated.insert(first, last);
    }

    pub(super) fn release(&mut self, subnet: Ipv4Net) {
        let (first, last) = bounds(subnet);
        let Some((&start, &end)) = self.allocated.get_prev(&first).filter(|(_, end)| **end >= last) else { return };
        self.allocated.remove(&start);
        self.allocated.extend((start < first).then(|| (start, first - 1)));
        self.allocated.extend((last < end).then(|| (last + 1, end)));
    }

    /// A copy that treats these subnets like routes of a host.
    pub(super) fn avoiding<'a>(&self, subnets: impl IntoIterator<Item = &'a IpNet>) -> Self {
        let mut index = self.clone();
        index.routes.extend(ipv4(subnets).map(|subnet| (subnet, 1_u32)));
        index
    }

    /// The first subnet of the pools that overlaps no network and no route of a host.
    pub(super) fn free_subnet(&self, pools: &[Ipv4Net], length: u8) -> Option<Ipv4Net> {
        pools.iter().filter(|pool| pool.prefix_len() <= length).find_map(|pool| {
            let (mut next, end) = bounds(*pool);
            while next <= end {
                let subnet = Ipv4Net::new(next.into(), length).ok()?;
                let (first, last) = bounds(subnet);
                let Some(taken_until) = self.last_overlapping(first, last) else { return Some(subnet) };
                next = bounds(Ipv4Net::new(taken_until.into(), length).ok()?).1.checked_add(1)?;
            }
            None
        })
    }

    /// The last address of an allocated range or a route that overlaps these addresses.
    fn last_overlapping(&self, first: u32, last: u32) -> Option<u32> {
        let allocated = self.allocated.get_prev(&last).map(|(_, end)| *end).filter(|end| *end >= first);
        let routes = || self.routes.keys().map(|route| bounds(*route));
        allocated.or_else(|| routes().find(|(start, end)| *start <= last && *end >= first).map(|(_, end)| end))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_free_subnet_is_the_first_that_overlaps_nothing(steps in prop::collection::vec((any::<bool>(), 24..=29_u8, any::<usize>()), 1..80)) {
            let pools: Vec<Ipv4Net> = ["10.0.4.0/23", "10.0.0.0/25"].map(|pool| pool.parse().unwrap()).into();
            let route: Ipv4Net = "10.0.4.72/29".parse().unwrap();
            let mut index = NetworkIndex { routes: OrdMap::unit(route, 1), ..NetworkIndex::default() };
            let mut taken: Vec<Ipv4Net> = Vec::new();
            for (is_release, length, which) in steps {
                if is_release && !taken.is_empty() {
                    index.release(taken.swap_remove(which % taken.len()));
                }
                let is_free = |subnet: &Ipv4Net| !taken.iter().chain([&route]).any(|other| other.contains(subnet) || subnet.contains(other));
                let expected = pools.iter().filter_map(|pool| pool.subnets(length).ok()).flatten().find(is_free);
                prop_assert_eq!(index.free_subnet(&pools, length), expected);
                expected.into_iter().for_each(|subnet| index.allocate(subnet));
                taken.extend(expected);
            }
        }
    }
}
