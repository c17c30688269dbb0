//! The underlay interface, which connects to the other hosts.

use std::net::IpAddr;

use stack_netlink::{Route, Rtnetlink};

use crate::kernel::{KernelError, refused};

/// The MTU in bytes of the interface with this address. If no interface has it (the host is behind NAT), uses the
/// interface that routes to it. `None` if there is no route.
pub fn mtu_of(connection: &Rtnetlink, address: IpAddr) -> Result<Option<u32>, KernelError> {
    let index = match holder(connection, address)? {
        Some(index) => Some(index),
        None => route_to(connection, address).and_then(|route| route.link),
    };
    let Some(index) = index else { return Ok(None) };
    let link = connection.link_at(index).map_err(refused(|| "look up a host link".to_owned()))?;
    Ok(link.map(|link| link.mtu))
}

/// The local address that corresponds to `advertised`: that address itself if the host has it, otherwise (behind NAT)
/// the source address of the route to `peer`.
pub fn own_address(connection: &Rtnetlink, advertised: IpAddr, peer: IpAddr) -> Result<IpAddr, KernelError> {
    if advertised.is_unspecified() || holder(connection, advertised)?.is_some() {
        return Ok(advertised);
    }
    Ok(route_to(connection, peer).and_then(|route| route.source).unwrap_or(advertised))
}

/// The index of the link that has the address.
fn holder(connection: &Rtnetlink, address: IpAddr) -> Result<Option<u32>, KernelError> {
    let addresses = connection.addresses().map_err(refused(|| "list the host's addresses".to_owned()))?;
    Ok(addresses.into_iter().find(|(_, own)| own.addr() == address).map(|(index, _)| index))
}

/// Returns `None` if there is no route.
fn route_to(connection: &Rtnetlink, address: IpAddr) -> Option<Route> {
    connection.route_to(address).ok().flatten()
}
