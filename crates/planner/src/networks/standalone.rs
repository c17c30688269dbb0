//! Pure. Standalone containers on attachable networks.
//!
//! A host periodically declares its full set of standalone containers. The leader allocates addresses for new ones and
//! releases those of missing ones. A host or daemon failure therefore leaks nothing, and lost, duplicated or late
//! messages are harmless.

use std::collections::BTreeMap;
use std::net::IpAddr;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};
use stack_model::{AttachmentRequests, AttachmentResponse, Milliseconds, NodeId, ServiceKey, Timestamp, Wish};

use crate::networks::{Network, encryption, settle_hosts, subnets, sweep};
use crate::rejected::Rejected;
use crate::state::State;

/// A standalone container on a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandaloneContainer {
    pub node: NodeId,
    /// The offset of the container's addresses within the subnets.
    pub number: u32,
    /// Its DNS names on the network.
    pub names: Vec<String>,
}

/// How long a one-off container has to join its networks, which includes pulling its image.
const ADMISSION_TIMEOUT: Milliseconds = Milliseconds::from_seconds(3600);

/// The permission for a one-off container to join a network that is not attachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    pub node: NodeId,
    pub until: Timestamp,
}

/// Lets a container on `node` join the networks of a service. Expired admissions are dropped.
pub(crate) fn admit(state: &mut State, key: &ServiceKey, node: NodeId, container: &str) -> Result<(), Rejected> {
    let service = state.services.get(key).ok_or_else(|| Rejected::UnknownService { service: key.clone() })?;
    for name in service.task_spec.networks.keys() {
        let Some(network) = state.networks.get_mut(name) else { continue };
        network.admissions.retain(|_, admission| admission.until > state.time);
        network.admissions.insert(container.to_owned(), Admission { node, until: state.time + ADMISSION_TIMEOUT });
    }
    Ok(())
}

/// The incarnation and sequence number of a host's latest declaration. Older declarations from the same incarnation are
/// ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclarationId {
    /// The daemon's incarnation, generated at each start.
    #[serde(rename = "life")]
    pub incarnation: u64,
    /// Increases with each declaration of that incarnation.
    pub sequence: u64,
}

/// Why a container cannot join a network, or `None` if it can.
fn rejection(state: &State, node: NodeId, name: &str, container: &str, request: &Wish) -> Option<String> {
    let Some(network) = state.networks.get(name) else { return Some(format!("network {name} not found")) };
    let is_admitted = network
        .admissions
        .get(container)
        .is_some_and(|admission| admission.node == node && admission.until > state.time);
    if !network.spec.attachable && !is_admitted {
        // Matches Docker's error text.
        return Some(format!(
            "Could not attach to network {name}: rpc error: code = PermissionDenied desc = network {name} not manually attachable"
        ));
    }
    if network.standalone.get(container).is_some_and(|member| member.node != node) {
        return Some(format!("a container {container} on another host is already attached to network {name}"));
    }
    let unable = state.nodes.get(&node).filter(|_| encryption::is_encrypted(network)).and_then(encryption::unable);
    if let Some(reason) = unable {
        return Some(format!("network {name} is encrypted, and this host cannot join it: {reason}"));
    }
    if state.nodes.get(&node).is_some_and(|node| !subnets::is_joinable(network, node)) {
        return Some(format!(
            "network {name} has several subnets, which this host's release does not support: upgrade it"
        ));
    }
    let desired = match wanted_number(network, request) {
        Ok(desired) => desired,
        Err(address) => {
            let subnets = crate::networks::texts(network.all_subnets());
            return Some(format!(
                "invalid endpoint settings: no configured subnet contains IP address {address}: the network `{name}` has {subnets}"
            ));
        }
    };
    if let Some(number) = desired.filter(|number| network.is_used(*number)) {
        let taken = network.addresses(number).first().map(ToString::to_string).unwrap_or_default();
        return Some(format!("Address already in use: {taken} on the network `{name}`"));
    }
    let needed = u32::from(desired.is_none()) + u32::from(!network.hosts.contains_key(&node));
    if network.free() < needed && !subnets::can_grow(state, network) {
        return Some(format!("the network `{name}` has no free address: {} are in use", network.capacity()));
    }
    None
}

/// The offset of the requested addresses, which must be the same in both families.
fn wanted_number(network: &Network, request: &Wish) -> Result<Option<u32>, IpAddr> {
    let mut found = None;
    for address in [request.address.map(IpAddr::V4), request.address6.map(IpAddr::V6)].into_iter().flatten() {
        let number = network.number_of(address).ok_or(address)?;
        if found.is_some_and(|other| other != number) {
            return Err(address);
        }
        found = Some(number);
    }
    Ok(found)
}

/// The response for each container that a host declared.
#[must_use]
pub fn attachment_responses(
    state: &State,
    node: NodeId,
    requests: &AttachmentRequests,
) -> BTreeMap<String, BTreeMap<String, AttachmentResponse>> {
    let response = |name: &String, container: &String, request: &Wish| {
        let network = state.networks.get(name);
        let member = network.and_then(|network| network.standalone.get(container)).filter(|member| member.node == node);
        match (network, member) {
            (Some(network), Some(member)) => AttachmentResponse::Addresses(network.addresses(member.number)),
            _ => AttachmentResponse::Refused(rejection(state, node, name, container, request).unwrap_or_else(|| {
                // The request was rejected when applied but would be accepted now, so a retry will succeed.
                "the network changed concurrently: try again".to_owned()
            })),
        }
    };
    let of = |(name, desired): (&String, &BTreeMap<String, Wish>)| {
        let responses =
            desired.iter().map(|(container, request)| (container.clone(), response(name, container, request)));
        (name.clone(), responses.collect())
    };
    requests.iter().map(of).collect()
}

/// Whether the state already matches a host's declaration as far as possible. The leader checks this before writing it
/// to the log.
#[must_use]
pub fn are_as_declared(state: &State, node: NodeId, requests: &AttachmentRequests) -> bool {
    let mut left = requests.values().map(BTreeMap::len).sum::<usize>();
    for (name, network) in
        state.network_index().with_standalone.iter().filter_map(|name| state.networks.get_key_value(&**name))
    {
        for (container, member) in network.standalone.iter().filter(|(_, member)| member.node == node) {
            match requests.get(name).and_then(|desired| desired.get(container)) {
                Some(request) if request.names == member.names => left -= 1,
                _ => return false,
            }
        }
    }
    let rejected =
        |name: &String, container: &String, request: &Wish| rejection(state, node, name, container, request).is_some();
    let missing =
        requests.iter().flat_map(|(name, desired)| desired.iter().map(move |(id, request)| (name, id, request)));
    let possible = missing.filter(|(name, container, request)| {
        let has = state.networks.get(*name).is_some_and(|network| network.standalone.contains_key(*container));
        !has && !rejected(name, container, request)
    });
    left == 0 || possible.count() == 0
}

/// Applies a host's declaration. Invalid requests are skipped; [`attachment_responses`] reports why.
pub(crate) fn declare(
    state: &mut State,
    node: NodeId,
    message: DeclarationId,
    requests: &AttachmentRequests,
) -> Result<bool, Rejected> {
    if !state.nodes.contains_key(&node) {
        return Err(Rejected::UnknownNode { node });
    }
    if state
        .declarations
        .get(&node)
        .is_some_and(|last| last.incarnation == message.incarnation && last.sequence >= message.sequence)
    {
        return Ok(false);
    }
    state.declarations.insert(node, message);
    let mut touched = release(state, node, |name, container| {
        requests.get(name).is_some_and(|desired| desired.contains_key(container))
    });
    for (name, desired) in requests {
        for (container, request) in desired {
            touched |= join(state, node, name, container, request);
        }
    }
    if touched {
        sweep(state);
    }
    Ok(true)
}

/// Attaches one container to a network, or updates its names there.
fn join(state: &mut State, node: NodeId, name: &str, container: &str, request: &Wish) -> bool {
    let present = state.networks.get(name).and_then(|network| network.standalone.get(container)).cloned();
    match present {
        Some(member) if member.node == node && member.names == request.names => return false,
        Some(member) if member.node == node => {
            if let Some(network) = state.networks.get_mut(name) {
                network
                    .standalone
                    .insert(container.to_owned(), StandaloneContainer { names: request.names.clone(), ..member });
            }
        }
        Some(_) | None => {
            if rejection(state, node, name, container, request).is_some() {
                return false;
            }
            if subnets::supports_growth(state, node) {
                subnets::make_room(state, name, 2);
            }
            let Some(network) = state.networks.get_mut(name) else { return false };
            let number = match wanted_number(network, request) {
                Ok(Some(number)) => network.take_number(number),
                Ok(None) | Err(_) => network.take(),
            };
            let Some(number) = number else { return false };
            network
                .standalone
                .insert(container.to_owned(), StandaloneContainer { node, number, names: request.names.clone() });
        }
    }
    settle_hosts(state, name);
    true
}

/// Detaches a host's containers for which `stays` is false.
fn release(state: &mut State, node: NodeId, stays: impl Fn(&str, &str) -> bool) -> bool {
    let names: Vec<String> = state.networks.keys().cloned().collect();
    let mut any = false;
    for name in names {
        let Some(network) = state.networks.get_mut(&name) else { continue };
        let is_gone =
            |(container, member): &(&String, &StandaloneContainer)| member.node == node && !stays(&name, container);
        let gone: OrdMap<String, StandaloneContainer> = network
            .standalone
            .iter()
            .filter(is_gone)
            .map(|(container, member)| (container.clone(), member.clone()))
            .collect();
        if gone.is_empty() {
            continue;
        }
        for (container, member) in gone {
            network.standalone.remove(&container);
            network.admissions.remove(&container);
            network.give_back(member.number);
        }
        any = true;
        settle_hosts(state, &name);
    }
    any
}

/// Detaches all containers of a host that left the cluster.
pub(crate) fn forget_node(state: &mut State, node: NodeId) {
    state.declarations.remove(&node);
    release(state, node, |_, _| false);
}
