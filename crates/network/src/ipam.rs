//! Allocates a container's addresses and host ports, based on the state and on the ports that other processes use.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::addressing;
use super::driver::Driver;
use super::errors::{AttachError, NetworkError};
use super::networks::State;
use super::ports::{self, Families, Family, PortRequest};
use super::request::{
    ContainerRecord, Endpoint, Ipv4Part, Ipv6Part, MacAddress, NetworkEndpoint, NetworkRecord, NetworkRequest,
    PortBinding,
};
use super::reservation::ReservationError;

impl State {
    pub(super) fn is_bridge(&self, network: &str) -> bool {
        self.networks.get(network).is_none_or(|network| network.settings.driver.is_bridge())
    }

    /// The name of this interface's host-side veth; empty if it has none. `beside` lists other interfaces that are not
    /// in the state yet.
    pub(super) fn host_link(
        &self,
        prefix: &str,
        endpoint: &Endpoint,
        beside: &[String],
    ) -> Result<String, AttachError> {
        if !self.is_bridge(&endpoint.network) {
            return Ok(String::new());
        }
        if let Some(net) = endpoint.address {
            return Ok(addressing::link_name(prefix, net.addr()));
        }
        let is_taken = |name: &str| {
            let mut links = self.containers.values().flat_map(|entry| entry.record.host_links()).chain(beside);
            links.any(|link| link == name)
        };
        // A bridge network has at least one address family.
        let address = endpoint.ipv6.map_or(Ipv6Addr::UNSPECIFIED, |part| part.net.addr());
        addressing::link_name6(prefix, address, is_taken)
            .ok_or_else(|| AttachError::NoLinkName { network: endpoint.network.clone() })
    }

    /// Allocates a container's endpoint on a network.
    pub(super) fn choose_endpoint(
        &self,
        id: &str,
        desired: &NetworkEndpoint,
        interface: String,
    ) -> Result<Endpoint, AttachError> {
        let Some(record) = self.networks.get(&desired.name) else {
            return Err(NetworkError::Missing { name: desired.name.clone() }.into());
        };
        let network = record.name.as_str();
        let driver = &record.settings.driver;
        if let Some(other) = self.on_network(network).next().filter(|_| driver.is_for_one()) {
            return Err(AttachError::ForOne { network: network.to_owned(), owner: other.id.clone() });
        }
        let has_own_mac = !matches!(driver, Driver::Ipvlan { .. });
        if desired.mac.is_some() && !has_own_mac {
            return Err(AttachError::NoMac { network: network.to_owned() });
        }
        let (mut taken, mut taken6) = (BTreeSet::new(), BTreeSet::new());
        let endpoints = self.on_network(network).flat_map(|container| &container.attachment.endpoints);
        let addresses = endpoints.filter(|endpoint| endpoint.network == network).flat_map(Endpoint::addresses);
        let gateways =
            record.pools().map(|pool| pool.gateway).filter(|gateway| record.keeps_gateway(gateway.is_ipv6()));
        let kept = record.settings.auxiliary.values().copied().chain(gateways);
        for address in addresses.chain(kept) {
            match address {
                IpAddr::V4(address) => drop(taken.insert(address)),
                IpAddr::V6(address) => drop(taken6.insert(address)),
            }
        }
        let ipv4 = self.choose_ipv4(record, desired.address, &taken)?;
        let ipv6 = match desired.without_ipv6 {
            true => None,
            false => self.choose_ipv6(record, desired.address6, &taken6, ipv4)?,
        };
        let own = match (ipv4, ipv6) {
            (Some(part), _) => addressing::link_address(part.net.addr()),
            (None, Some(part)) => addressing::link_address_of(&part.net.addr().octets()),
            // Without an IP address, derive the MAC address from the container and the network.
            (None, None) => addressing::link_address_of(format!("{id} {network}").as_bytes()),
        };
        let mac = desired.mac.unwrap_or(MacAddress(own));
        Ok(Endpoint {
            network: network.to_owned(),
            interface,
            address: ipv4.map(|part| part.net),
            gateway: ipv4.map(|part| part.gateway),
            ipv6,
            link_local: desired.link_local.clone(),
            mac: if has_own_mac { mac.to_string() } else { String::new() },
            priority: desired.priority,
            internal: record.is_internal(),
            routes_by_interface: driver.routes_by_interface(),
        })
    }

    fn choose_ipv4(
        &self,
        record: &NetworkRecord,
        desired: Option<Ipv4Addr>,
        taken: &BTreeSet<Ipv4Addr>,
    ) -> Result<Option<Ipv4Part>, AttachError> {
        let network = || record.name.clone();
        let mut all = Vec::new();
        for pool in record.pools() {
            let (IpNet::V4(subnet), IpNet::V4(range), IpAddr::V4(gateway)) = (pool.subnet, pool.range, pool.gateway)
            else {
                continue;
            };
            let chosen = match desired {
                Some(address) => Some(address).filter(|address| addressing::is_host(subnet, *address)),
                None => {
                    let last = match self.last.get(&pool.subnet) {
                        Some(IpAddr::V4(last)) => Some(*last),
                        _ => None,
                    };
                    addressing::choose_address(subnet, range, taken, last)
                }
            };
            if let Some(address) = chosen {
                if desired.is_some() && taken.contains(&address) {
                    return Err(AttachError::AddressTaken { network: network(), address: address.into() });
                }
                // The prefix length comes from the subnet, so it is valid.
                let net = Ipv4Net::new_assert(address, subnet.prefix_len());
                return Ok(Some(Ipv4Part { net, gateway }));
            }
            all.push(if desired.is_some() { subnet.to_string() } else { range.to_string() });
        }
        self.explain_no_address(record, desired.map(IpAddr::V4), &all).map(|()| None)
    }

    fn choose_ipv6(
        &self,
        record: &NetworkRecord,
        desired: Option<Ipv6Addr>,
        taken: &BTreeSet<Ipv6Addr>,
        ipv4: Option<Ipv4Part>,
    ) -> Result<Option<Ipv6Part>, AttachError> {
        let network = || record.name.clone();
        let beside = ipv4.map(|part| (part.net.trunc(), part.net.addr()));
        let mut all = Vec::new();
        for pool in record.pools() {
            let (IpNet::V6(subnet), IpNet::V6(range), IpAddr::V6(gateway)) = (pool.subnet, pool.range, pool.gateway)
            else {
                continue;
            };
            let chosen = match desired {
                Some(address) => Some(address).filter(|address| addressing::is_host6(subnet, *address)),
                None => {
                    let last = match self.last.get(&pool.subnet) {
                        Some(IpAddr::V6(last)) => Some(*last),
                        _ => None,
                    };
                    addressing::choose_address6(subnet, range, taken, beside, last)
                }
            };
            if let Some(address) = chosen {
                if desired.is_some() && taken.contains(&address) {
                    return Err(AttachError::AddressTaken { network: network(), address: address.into() });
                }
                let net = Ipv6Net::new_assert(address, subnet.prefix_len());
                return Ok(Some(Ipv6Part { net, gateway }));
            }
            all.push(if desired.is_some() { subnet.to_string() } else { range.to_string() });
        }
        self.explain_no_address(record, desired.map(IpAddr::V6), &all).map(|()| None)
    }

    /// Returns an error that explains why no address of a family was allocated, or `Ok` if the family is disabled and
    /// no address was requested. `tried` lists the searched ranges.
    fn explain_no_address(
        &self,
        record: &NetworkRecord,
        desired: Option<IpAddr>,
        tried: &[String],
    ) -> Result<(), AttachError> {
        let (network, subnets) = (record.name.clone(), tried.join(", "));
        match (desired, tried.is_empty()) {
            (None, true) => Ok(()),
            (Some(IpAddr::V4(address)), true) => Err(AttachError::NoIpv4 { network, address }),
            (Some(IpAddr::V6(address)), true) => Err(AttachError::NoIpv6 { network, address }),
            (Some(address), false) => Err(AttachError::OutsideSubnet { network, subnets, address }),
            (None, false) => {
                let count = self.on_network(&record.name).count();
                Err(AttachError::NoAddress { network, subnets, count })
            }
        }
    }

    /// Records these addresses as the most recently allocated.
    pub(super) fn record_allocated(&mut self, endpoint: &Endpoint) {
        if let Some(net) = endpoint.address {
            self.last.insert(IpNet::V4(net.trunc()), IpAddr::V4(net.addr()));
        } else if let Some(part) = endpoint.ipv6 {
            // With IPv4, the IPv6 offset derives from the IPv4 address.
            self.last.insert(IpNet::V6(part.net.trunc()), IpAddr::V6(part.net.addr()));
        }
    }

    /// Resolves the requested ports for a container with these endpoints.
    pub(super) fn resolve_ports(
        &self,
        record: &ContainerRecord,
        desired: &[PortBinding],
    ) -> Result<Vec<PortRequest>, ports::PortError> {
        // Host ports are not forwarded to a container whose own addresses are directly reachable.
        if !record.serving().all(|(endpoint, _)| self.is_bridge(&endpoint.network)) {
            return Ok(Vec::new());
        }
        let (ipv4, ipv6) = (record.attachment.primary4(), record.attachment.primary6());
        let network = |endpoint: &Endpoint| self.networks.get(&endpoint.network);
        let family = |endpoint: &Endpoint, is_ipv6: bool| Family {
            translates: network(endpoint).is_none_or(|network| network.gateway_mode(is_ipv6).translates()),
        };
        let plain = Family { translates: true };
        let leads = ipv4.map(|(leading, _)| leading).or(ipv6.map(|(leading, _)| leading));
        let families = match (ipv4, ipv6) {
            // Without an externally connected network, the ports are only reserved.
            (None, None) => Families {
                ipv4: Some(plain),
                ipv6: (record.attachment.endpoints.is_empty()
                    && desired.iter().all(|binding| binding.host_ip.is_some()))
                .then_some(plain),
                ..Families::default()
            },
            (ipv4, ipv6) => Families {
                ipv4: ipv4.map(|(leading, _)| family(leading, false)),
                ipv6: ipv6.map(|(leading, _)| family(leading, true)),
                usual: leads.and_then(network).and_then(|network| network.settings.published_at),
                relayed: true,
            },
        };
        ports::resolve(desired, families)
    }

    /// Reserves a host port for each entry.
    pub(super) fn hold_ports(&mut self, desired: Vec<PortRequest>) -> Result<Vec<PortBinding>, AttachError> {
        let mut resolved = Vec::new();
        for one in desired {
            let port = if one.bindings.is_empty() { 0 } else { self.hold_port(&one)? };
            resolved.extend(one.with(port));
        }
        Ok(resolved)
    }

    fn hold_port(&mut self, desired: &PortRequest) -> Result<u16, AttachError> {
        let protocol = desired.bindings.first().map(|binding| binding.protocol).unwrap_or_default();
        let addresses: Vec<IpAddr> =
            desired.bindings.iter().map(|binding| ports::held_at(binding, 0).address).collect();
        let is_free = |port: &u16| {
            !desired.bindings.iter().any(|binding| ports::conflicts_with(&self.mesh, ports::held_at(binding, *port)))
        };
        match desired.range {
            Some((first, last)) if first == last => {
                for binding in &desired.bindings {
                    self.reservations.hold(ports::held_at(binding, first))?;
                }
                Ok(first)
            }
            Some((first, last)) => {
                match self.reservations.hold_first(protocol, &addresses, (first..=last).filter(is_free))? {
                    Some(port) => Ok(port),
                    None => {
                        let others = self.containers.values().map(|entry| &entry.record);
                        Err(ports::range_taken(desired, (first, last), others).into())
                    }
                }
            }
            None => {
                let candidates = ports::candidates(rand::random()).filter(is_free);
                let found = self.reservations.hold_first(protocol, &addresses, candidates)?;
                found.ok_or_else(|| ReservationError::NoneFree { protocol }.into())
            }
        }
    }

    pub(super) fn release_ports(&mut self) {
        let held = ports::held(self.containers.values().map(|entry| &entry.record));
        self.reservations.keep_only(&held);
    }
}

pub(super) fn check_request(id: &str, request: &NetworkRequest) -> Result<(), AttachError> {
    let plain = |character: char| character.is_ascii_alphanumeric() || matches!(character, '-' | '_');
    if id.is_empty() || id.len() > 128 || !id.chars().all(plain) {
        return Err(AttachError::Id { id: id.chars().take(140).collect() });
    }
    let mut seen = BTreeSet::new();
    for network in &request.networks {
        check_network_name(&network.name)?;
        if !seen.insert(network.name.as_str()) {
            return Err(AttachError::NetworkTwice { id: id.to_owned(), network: network.name.clone() });
        }
    }
    if request.networks.is_empty() && !request.ports.is_empty() && !request.held_only {
        return Err(AttachError::PortsWithoutNetwork { id: id.to_owned() });
    }
    Ok(())
}

pub(super) fn check_network_name(name: &str) -> Result<(), NetworkError> {
    if name.trim().is_empty() || name.len() > 255 || name.contains(char::is_control) {
        return Err(NetworkError::Name { name: name.chars().take(140).collect() });
    }
    Ok(())
}
