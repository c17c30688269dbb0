//! Pure. Adopts the addresses that were allocated after the restored backup was taken.

use std::net::IpAddr;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use ipnet::IpNet;
use stack_model::node::PROTOCOL_0_4;
use stack_model::spec::NetworkSpec;
use stack_model::swarm::NAMESPACE;
use stack_model::{AssignedNetwork, StackName, Task};

use super::{FIRST_VNI, Network, VNIS, overlaps};
use crate::state::State;

/// The number of VNIs skipped after a restore. It exceeds the number of networks that a cluster creates between two
/// backups.
const SKIPPED_VNIS: u32 = 4096;

/// Skips ahead in each allocator. Numbers are allocated in order, so hosts may already be using the next ones.
pub(crate) fn skip_ahead(state: &mut State) {
    let highest = state.networks.values().map(|network| network.vni).fold(state.last_vni.max(FIRST_VNI), u32::max);
    state.last_vni = FIRST_VNI + (highest - FIRST_VNI + SKIPPED_VNIS) % VNIS;
    for name in state.networks.keys().cloned().collect::<Vec<_>>() {
        if let Some(network) = state.networks.get_mut(&name) {
            network.skip_from(network.last);
        }
    }
}

impl Network {
    fn skip_from(&mut self, number: u32) {
        self.last = number.saturating_add(self.capacity() / 2).checked_rem(self.capacity()).unwrap_or(0);
    }
}

/// Attaches a running task, its host and its service to a network with their existing addresses. Returns `None` if the
/// network or an address now has another owner. The state may then be partly changed, so the caller passes a copy.
pub(crate) fn join(
    state: &mut State,
    task: &Task,
    name: &str,
    assigned: &AssignedNetwork,
    addresses: &[IpAddr],
    virtual_address: Option<IpAddr>,
) -> Option<()> {
    if !state.networks.contains_key(name) {
        let mut network = recreate(state, &task.service.stack, name, assigned)?;
        network.skip_from(network.number_of(*addresses.first()?)?);
        state.networks.insert(name.to_owned(), network);
    }
    adopt_subnets(state, name, assigned)?;
    let has_service = state.services.get(&task.service)?.task_spec.networks.contains_key(name);
    let network = state.networks.get_mut(name).filter(|network| network.id == assigned.id)?;
    // The host's address is its containers' gateway.
    let gateway = network.number_of(assigned.addresses.first()?.addr())?;
    if network.hosts.get(&task.node) != Some(&gateway) {
        network.take_number(gateway)?;
        if let Some(previous) = network.hosts.insert(task.node, gateway) {
            network.give_back(previous);
        }
    }
    let number = network.number_of(*addresses.first()?)?;
    if network.fixed.get(&task.service) != Some(&number) || network.tasks.values().any(|taken| *taken == number) {
        network.take_number(number)?;
    }
    network.tasks.insert(task.id, number);
    if has_service
        && !network.services.contains_key(&task.service)
        && let Some(number) = virtual_address.and_then(|address| network.number_of(address))
        && network.take_number(number).is_some()
    {
        network.services.insert(task.service.clone(), number);
    }
    Some(())
}

/// The networks of the backup whose name or subnet a newer network has, which shows that they have been removed since.
pub(crate) fn superseded(state: &State, name: &str, assigned: &AssignedNetwork) -> Vec<(String, Network)> {
    let Some(found) = state.reconciliation.as_ref().filter(|_| state.controllers_support(PROTOCOL_0_4)) else {
        return Vec::new();
    };
    let is_superseded = |(other_name, other): &(&String, &Network)| {
        let shares_subnet = || other.all_subnets().any(|one| assigned.all_subnets().any(|own| overlaps(one, &own)));
        // `replace` may have created it for an earlier report.
        let is_undecided = other.stack.as_ref().is_some_and(|stack| !found.decided_stacks.contains(stack));
        let is_of_backup = other.id <= found.backup || (other.id >= found.resumed && is_undecided);
        is_of_backup && found.backup < assigned.id && (*other_name == name || shares_subnet())
    };
    state.networks.iter().filter(is_superseded).map(|(name, network)| (name.clone(), network.clone())).collect()
}

/// Gives the services of a [`superseded`] network a new one. Returns whether it has the subnets that its file names.
pub(crate) fn replace(state: &mut State, name: &str, former: &Network) -> Option<bool> {
    let mut is_as_named = true;
    if !state.networks.contains_key(name) {
        let stack = former.stack.as_ref().and_then(|stack| state.stacks.get(stack));
        let demand = stack.map(|stack| super::demand(state, &stack.spec, name)).unwrap_or_default();
        let (mut networks, index) = (state.networks.clone(), state.network_index());
        let mut put = |spec| super::put(state, (&mut networks, &index), name, former.stack.clone(), spec, demand);
        is_as_named = put(NetworkSpec::clone(&former.spec)).is_ok();
        if !is_as_named {
            put(NetworkSpec { subnets: Vec::new(), ..NetworkSpec::clone(&former.spec) }).ok()?;
        }
        state.networks = networks;
    }
    former.services.keys().for_each(|key| super::settle_service(state, key));
    Some(is_as_named)
}

/// Adds the subnets that a network got after the backup.
fn adopt_subnets(state: &mut State, name: &str, assigned: &AssignedNetwork) -> Option<()> {
    let known: Vec<IpNet> = state.networks.get(name)?.ranges().copied().collect();
    for subnet in assigned.subnets.strip_prefix(known.as_slice()).unwrap_or_default() {
        if state.networks.values().flat_map(Network::all_subnets).any(|other| overlaps(other, subnet)) {
            break;
        }
        let network = state.networks.get_mut(name)?;
        network.added_subnets.push(*subnet);
        // Hosts that have not reported yet may use the first addresses of the subnet.
        network.last = network.capacity() - super::capacity(subnet) / 2;
    }
    Some(())
}

fn recreate(state: &State, stack: &StackName, name: &str, assigned: &AssignedNetwork) -> Option<Network> {
    let added_subnets = assigned.subnets.get(1..).unwrap_or_default().to_vec();
    let subnets: Vec<IpNet> = assigned.all_subnets().filter(|subnet| !added_subnets.contains(subnet)).collect();
    let collides = |other: &Network| {
        other.vni == assigned.vni
            || other.all_subnets().any(|one| assigned.all_subnets().any(|subnet| overlaps(one, &subnet)))
    };
    if !(FIRST_VNI..FIRST_VNI + VNIS).contains(&assigned.vni) || state.networks.values().any(collides) {
        return None;
    }
    let has = |is_ipv6: bool| subnets.iter().any(|subnet| subnet.addr().is_ipv6() == is_ipv6);
    let spec = NetworkSpec {
        internal: assigned.internal,
        encrypted: Some(assigned.encrypted),
        mtu: assigned.mtu,
        ipv6: has(true),
        without_ipv4: !has(false),
        // A network with a custom name may be external. If it is not, the label lets the next deploy adopt it.
        labels: [(NAMESPACE.to_owned(), stack.to_string())].into(),
        ..NetworkSpec::default()
    };
    Some(Network {
        id: assigned.id,
        vni: assigned.vni,
        stack: name.starts_with(&format!("{stack}_")).then(|| stack.clone()),
        spec: Arc::new(spec),
        subnets,
        added_subnets,
        generation: state.revision,
        hosts: OrdMap::new(),
        services: OrdMap::new(),
        tasks: OrdMap::new(),
        standalone: OrdMap::new(),
        admissions: Default::default(),
        fixed: OrdMap::new(),
        last: 0,
        used: OrdSet::new(),
        quarantine: Default::default(),
    })
}
