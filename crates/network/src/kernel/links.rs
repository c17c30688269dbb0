//! Links, addresses and routes.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::IpAddr;
use std::os::fd::AsFd;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use stack_netlink::{LinkChange, LinkKind, NewLink, PortFlag, Route, Rtnetlink};

use super::{KernelError, inside, refused, settings};
use crate::addressing::{link_address, link_address_of};
use crate::driver::Driver;
use crate::forwarding::ClosedLink;
use crate::request::{DefaultRoute, Ipv6Part, MacAddress, NetworkRecord};

/// Prefix length of 169.254.0.0/16 (RFC 3927).
const LINK_LOCAL_LENGTH: u8 = 16;
/// Prefix length of a link-local subnet in fe80::/10 (RFC 4291).
const LINK_LOCAL6_LENGTH: u8 = 64;

/// The specification of a container link to create.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkPlan {
    pub driver: Driver,
    /// The host-side name; empty if there is no host side.
    pub host: String,
    /// The name inside the container.
    pub interface: String,
    pub ipv4: Option<Ipv4Net>,
    /// The container's MAC address. `None`: chosen by the kernel.
    pub mac: Option<MacAddress>,
    /// Paths under `/proc/sys` and the values to write in the container's namespace.
    pub sysctls: Vec<(String, String)>,
    pub ipv6: Option<Ipv6Net>,
    /// Additional link-local addresses.
    pub link_local: Vec<IpAddr>,
    /// The default routes through this link.
    pub routes: Vec<DefaultRoute>,
    /// In bytes. `None`: inherited from the bridge or parent.
    pub mtu: Option<u32>,
}

pub(super) fn connect() -> Result<Rtnetlink, KernelError> {
    Rtnetlink::open().map_err(refused(|| "open a netlink socket".to_owned()))
}

/// Opens an rtnetlink socket in another network namespace.
pub fn open_in(netns: &File) -> Result<Rtnetlink, KernelError> {
    Rtnetlink::open_in(netns)
        .map_err(refused(|| "open a netlink socket in the container's network namespace".to_owned()))
}

/// All destinations that the host routes, except default routes and routes through `except`.
pub fn host_routes(except: &[String]) -> Result<Vec<IpNet>, KernelError> {
    let connection = connect()?;
    let mut skipped = Vec::new();
    for name in except {
        skipped.extend(index_of(&connection, name)?);
    }
    let routes = connection.routes().map_err(refused(|| "list the host's routes".to_owned()))?;
    let others = routes.iter().filter(|route| route.link.is_none_or(|index| !skipped.contains(&index)));
    Ok(others.filter(|route| !route.is_default()).map(|route| route.to).collect())
}

/// The MTU in bytes of the link with the host's default route, preferring IPv4. `None` if there is no default route.
pub fn default_route_mtu() -> Result<Option<u32>, KernelError> {
    let connection = connect()?;
    let routes = connection.main_routes().map_err(refused(|| "list the host's routes".to_owned()))?;
    let defaults = routes.iter().filter(|route| route.is_default() && route.link.is_some());
    // The lowest metric wins.
    let taken = defaults.min_by_key(|route| (route.to.addr().is_ipv6(), route.metric.unwrap_or_default()));
    match taken.and_then(|route| route.link) {
        Some(index) => mtu_of(&connection, index),
        None => Ok(None),
    }
}

fn mtu_of(connection: &Rtnetlink, index: u32) -> Result<Option<u32>, KernelError> {
    let link = connection.link_at(index).map_err(refused(|| "look up a host link".to_owned()))?;
    Ok(link.map(|link| link.mtu))
}

pub(super) fn index_of(connection: &Rtnetlink, name: &str) -> Result<Option<u32>, KernelError> {
    let link = connection.link(name).map_err(refused(|| format!("look up the link {name}")))?;
    Ok(link.map(|link| link.index))
}

/// The index of a host link, if it exists.
pub fn link_index(name: &str) -> Result<Option<u32>, KernelError> {
    index_of(&connect()?, name)
}

/// The names of all host links that consist of `prefix` and hexadecimal digits: the bridges and veths of the engine
/// with that prefix.
pub fn own_links(prefix: &str) -> Result<Vec<String>, KernelError> {
    let links = connect()?.links().map_err(refused(|| "list the host's links".to_owned()))?;
    let own = |name: &str| {
        name.strip_prefix(prefix).is_some_and(|rest| {
            let bridge = !rest.is_empty() && rest.len() < 5 && rest.bytes().all(|byte| byte.is_ascii_digit());
            bridge || (rest.len() == 8 && rest.bytes().all(|byte| byte.is_ascii_hexdigit()))
        })
    };
    Ok(links.into_iter().map(|link| link.name).filter(|name| own(name)).collect())
}

/// The host's links other than ours and loopback.
pub fn other_links(prefix: &str) -> Result<BTreeSet<ClosedLink>, KernelError> {
    let links = connect()?.links().map_err(refused(|| "list the host's links".to_owned()))?;
    let others = links.into_iter().filter(|link| link.name != "lo" && !link.name.starts_with(prefix));
    Ok(others.map(|link| ClosedLink { is_bridge: link.kind == "bridge", name: link.name }).collect())
}

/// Creates a network's bridge if needed, and assigns its address.
pub fn ensure_bridge(network: &NetworkRecord, mtu: u32) -> Result<u32, KernelError> {
    let connection = connect()?;
    let name = network.link.as_str();
    let own = match (network.gateway, network.ipv6) {
        (Some(gateway), _) if network.has_bridge_address(false) => link_address(gateway),
        (None, Some(part)) => link_address_of(&part.gateway.octets()),
        // A container may have the gateway's IP address, and thus the MAC address derived from it.
        _ => link_address_of(network.id.as_bytes()),
    };
    match connection.make_link(&NewLink::new(name, LinkKind::Bridge).address(own).mtu(mtu)) {
        Ok(()) => {}
        Err(error) if error.is_present() => {}
        Err(error) => return Err(refused(|| format!("create the bridge {name}"))(error)),
    }
    let index = index_of(&connection, name)?.ok_or_else(|| {
        refused(|| format!("find the newly created bridge {name}"))(std::io::Error::from(std::io::ErrorKind::NotFound))
    })?;
    if let Some(part) = network.ipv4().filter(|_| network.has_bridge_address(false)) {
        connection
            .ensure_address(index, Ipv4Net::new_assert(part.gateway, part.net.prefix_len()))
            .map_err(refused(|| format!("assign the bridge {name} the address {}", part.gateway)))?;
    }
    connection.change_link(index, &[LinkChange::Up]).map_err(refused(|| format!("bring up the bridge {name}")))?;
    Ok(index)
}

/// Assigns a bridge its IPv6 address, which is known to be unique.
pub fn assign_address6(bridge: &str, index: u32, part: Ipv6Part) -> Result<(), KernelError> {
    let address = Ipv6Net::new_assert(part.gateway, part.net.prefix_len());
    let what = || format!("assign the bridge {bridge} the address {}", part.gateway);
    connect()?.ensure_address(index, address).map_err(refused(what))
}

/// Brings up a namespace's loopback interface.
pub fn loopback_up(connection: &Rtnetlink) -> Result<(), KernelError> {
    connection.set_up("lo").map_err(refused(|| "bring up the loopback interface".to_owned()))
}

/// Creates a container's veth pair for the bridge with this index. The container's end is created inside its namespace
/// under its final name, because moving a link costs twenty times as much as creating it.
///
/// # Errors
/// On failure, the link is removed.
pub fn make_link(netns: &File, plan: &LinkPlan, bridge: u32) -> Result<(), KernelError> {
    let inside_connection = open_in(netns)?;
    // A link with this name is left over from a container with the same address that was not torn down.
    let host = connect()?;
    host.remove_link(&plan.host).map_err(refused(|| format!("remove the leftover link {}", plan.host)))?;
    let what = || format!("create the link {} to the container", plan.host);
    let address = plan.mac.map(|mac| mac.0);
    let kind = LinkKind::Veth { peer: &plan.interface, netns: Some(netns.as_fd()), address };
    let mtu = match plan.mtu {
        Some(mtu) => Some(mtu),
        None => mtu_of(&host, bridge)?,
    };
    host.make_link(&NewLink::new(&plan.host, kind).mtu(mtu)).map_err(refused(what))?;
    let configured = configure(netns, &inside_connection, plan);
    if configured.is_err() {
        // The namespace may outlive this attempt. Report the original error.
        let _ = host.remove_link(&plan.host);
    }
    configured
}

pub(super) fn configure(netns: &File, connection: &Rtnetlink, plan: &LinkPlan) -> Result<(), KernelError> {
    let interface = plan.interface.as_str();
    let index = index_of(connection, interface)?.ok_or_else(|| {
        refused(|| format!("look up the container's interface {interface}"))(std::io::Error::from(
            std::io::ErrorKind::NotFound,
        ))
    })?;
    // Disable IPv6 if the network has none; the interface would only send router and neighbour solicitations.
    let has_ipv6 = plan.ipv6.is_some() || plan.link_local.iter().any(IpAddr::is_ipv6);
    settings::prepare_interface(netns, interface, has_ipv6)
        .map_err(refused(|| format!("prepare the container's {interface}")))?;
    let own = plan.ipv4.map(IpNet::from).into_iter().chain(plan.ipv6.map(IpNet::from));
    let link_local = plan.link_local.iter().map(|address| match *address {
        IpAddr::V4(address) => IpNet::V4(Ipv4Net::new_assert(address, LINK_LOCAL_LENGTH)),
        IpAddr::V6(address) => IpNet::V6(Ipv6Net::new_assert(address, LINK_LOCAL6_LENGTH)),
    });
    for address in own.chain(link_local) {
        let what = || format!("assign the container's {interface} the address {}", address.addr());
        connection.add_address(index, address).map_err(refused(what))?;
    }
    connection
        .change_link(index, &[LinkChange::Up])
        .map_err(refused(|| format!("bring up the container's {interface}")))?;
    for (name, value) in &plan.sysctls {
        let path = format!("/proc/sys/{name}");
        inside(netns, || std::fs::write(&path, value))
            .map_err(refused(|| format!("write `{value}` to {path} in the container's network namespace")))?;
    }
    for route in &plan.routes {
        add_default_route(connection, index, *route)?;
    }
    Ok(())
}

fn add_default_route(connection: &Rtnetlink, index: u32, route: DefaultRoute) -> Result<(), KernelError> {
    let way = match route {
        DefaultRoute::By(gateway @ IpAddr::V4(_)) => Route::default4().by(gateway),
        DefaultRoute::By(gateway @ IpAddr::V6(_)) => Route::default6().by(gateway),
        DefaultRoute::Interface { ipv6: false } => Route::default4(),
        DefaultRoute::Interface { ipv6: true } => Route::default6(),
    };
    let made = connection.add_route(&way.through(index));
    made.map_err(refused(|| match route {
        DefaultRoute::By(gateway) => format!("add the container's default route via {gateway}"),
        DefaultRoute::Interface { .. } => "add the container's default route through its interface".to_owned(),
    }))
}

/// Replaces or removes a container's default routes.
pub fn set_default_routes(
    netns: &File,
    ipv4: Option<(&str, DefaultRoute)>,
    ipv6: Option<(&str, DefaultRoute)>,
) -> Result<(), KernelError> {
    let connection = open_in(netns)?;
    let what = || "remove the container's default route".to_owned();
    for route in [Route::default4(), Route::default6()] {
        connection.remove_route(&route).map_err(refused(what))?;
    }
    for (interface, route) in [ipv4, ipv6].into_iter().flatten() {
        let index = index_of(&connection, interface)?.ok_or_else(|| {
            refused(|| format!("find the container's interface {interface}"))(std::io::Error::from(
                std::io::ErrorKind::NotFound,
            ))
        })?;
        add_default_route(&connection, index, route)?;
    }
    Ok(())
}

/// Adds a host-side veth to a bridge and brings it up, which lets traffic flow. Isolated ports can reach the bridge but
/// not each other.
pub fn join_bridge(link: &str, bridge_index: u32, isolated: bool) -> Result<(), KernelError> {
    let connection = connect()?;
    let what = |step: &str| format!("{step} the link {link}");
    let Some(index) = index_of(&connection, link)? else {
        return Err(refused(|| what("find"))(std::io::Error::from(std::io::ErrorKind::NotFound)));
    };
    connection
        .change_link(index, &[LinkChange::Master(Some(bridge_index))])
        .map_err(refused(|| what("attach to its bridge")))?;
    // With bridge-nf-call-iptables, a container's packets to its own published port leave through the bridge port they
    // came from. That needs hairpin mode.
    let flags = [LinkChange::Port(PortFlag::Hairpin, true), LinkChange::Port(PortFlag::Isolated, isolated)];
    connection.change_link(index, &flags).map_err(refused(|| what("enable hairpin mode on")))?;
    connection.change_link(index, &[LinkChange::Up]).map_err(refused(|| what("bring up")))
}

/// Removes a host link, and with it its peer. Succeeds if it is already gone.
pub fn delete_link(name: &str) -> Result<(), KernelError> {
    connect()?.remove_link(name).map(drop).map_err(refused(|| format!("remove the link {name}")))
}
