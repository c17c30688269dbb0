//! The links between the host's bridges and its containers.

use std::fs::File;
use std::net::IpAddr;
use std::os::fd::AsFd;

use stack_netlink::{Error, LinkChange, LinkKind, NewLink, Route, Rtnetlink};

use super::links::generate_no_address;
use super::settings;
use crate::kernel::{KernelError, open_in, refused};
use crate::overlay::request::{OverlayEndpoint, OverlayNetwork};

/// Creates a veth pair and configures the container's end. The host's end is not added to a bridge yet. `connection` is
/// the host's socket, `inside` the container's.
///
/// # Errors
/// On failure, the link is removed.
pub fn make_port(
    connection: &Rtnetlink,
    inside: &Rtnetlink,
    netns: &File,
    link: &str,
    endpoint: &OverlayEndpoint,
    network: &OverlayNetwork,
) -> Result<(), KernelError> {
    let what = || format!("create the link {link} to the container");
    let kind = LinkKind::Veth { peer: &endpoint.interface, netns: Some(netns.as_fd()), address: Some(endpoint.mac) };
    let plan = NewLink::new(link, kind).mtu(network.mtu);
    match connection.make_link(&plan) {
        // The link is left over from a container with the same addresses. If the conflict is the container's interface
        // instead, the retry fails too.
        Err(error) if error.is_present() => {
            connection.remove_link(link).map_err(refused(|| format!("remove the leftover link {link}")))?;
            connection.make_link(&plan).map_err(refused(what))?;
        }
        done => done.map_err(refused(what))?,
    }
    let configured =
        configure(netns, inside, endpoint, network).and_then(|()| silence(connection, link).map_err(refused(what)));
    if configured.is_err() {
        // The namespace may outlive this attempt. Report the original error.
        let _ = connection.remove_link(link);
    }
    configured
}

/// Keeps the host's end from getting an address or doing IPv6 neighbour discovery.
fn silence(connection: &Rtnetlink, link: &str) -> Result<(), Error> {
    match connection.link(link)? {
        Some(found) => generate_no_address(connection, found.index),
        None => Ok(()),
    }
}

fn configure(
    netns: &File,
    connection: &Rtnetlink,
    endpoint: &OverlayEndpoint,
    network: &OverlayNetwork,
) -> Result<(), KernelError> {
    let interface = endpoint.interface.as_str();
    let found = connection.index_of(interface);
    let index = found.map_err(refused(|| format!("look up the container's interface {interface}")))?;
    let ipv6 = endpoint.addresses.iter().any(|address| address.addr().is_ipv6());
    settings::prepare_interface(netns, interface, ipv6)
        .map_err(refused(|| format!("prepare the container's interface {interface}")))?;
    for address in &endpoint.addresses {
        let what = || format!("assign the container's {interface} the address {address}");
        connection.add_address(index, *address).map_err(refused(what))?;
    }
    connection
        .change_link(index, &[LinkChange::Up])
        .map_err(refused(|| format!("bring up the container's {interface}")))?;
    // The gateway may be in another subnet.
    super::add_link_routes(connection, interface, &network.subnets_without(&endpoint.addresses))?;
    for gateway in &endpoint.gateways {
        let route = match gateway {
            IpAddr::V4(_) => Route::default4(),
            IpAddr::V6(_) => Route::default6(),
        };
        connection
            .add_route(&route.by(*gateway).through(index))
            .map_err(refused(|| format!("add the container's default route via {gateway}")))?;
    }
    Ok(())
}

/// Sets the MTU of a container's interface, in bytes.
pub fn set_inner_mtu(netns: &File, interface: &str, mtu: u32) -> Result<(), KernelError> {
    let what = || format!("set the MTU of the container's {interface} to {mtu} bytes");
    let connection = open_in(netns)?;
    let index = connection.index_of(interface).map_err(refused(what))?;
    connection.change_link(index, &[LinkChange::Mtu(mtu)]).map_err(refused(what))
}

/// Removes a host link, and with it its peer. Succeeds if it is already gone.
///
/// The call blocks until the link is unused, and blocks other link changes meanwhile, so it runs on a separate thread.
pub async fn remove_port(host: &File, link: &str) -> Result<(), KernelError> {
    let what = || format!("remove the link {link}");
    let host = host.try_clone().map_err(refused(what))?;
    let name = link.to_owned();
    let removal = stack_spawn::spawn_blocking(move || {
        let removed = open_in(&host)?.remove_link(&name);
        removed.map(drop).map_err(refused(|| format!("remove the link {name}")))
    });
    removal.await.unwrap_or_else(|ended| Err(refused(what)(std::io::Error::other(ended))))
}
