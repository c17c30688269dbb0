//! Reads the current state of the kernel.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv6Addr};

use ipnet::IpNet;
use stack_netlink::{Error, Link, Neighbour, PortFlag, Rtnetlink};

use crate::kernel::{KernelError, refused};
use crate::overlay::names;
use crate::overlay::state::{Bridge, KernelState, Port, PortFlags, Tunnel};

/// Reads the kernel state of the networks with this prefix, and the indexes of all host links by name.
pub fn observe(connection: &Rtnetlink, prefix: &str) -> Result<(KernelState, HashMap<String, u32>), KernelError> {
    let ask = |what: &'static str| refused(move || what.to_owned());
    let links = connection.links().map_err(ask("list the host's links"))?;
    let named: HashMap<u32, &str> = links.iter().map(|link| (link.index, link.name.as_str())).collect();
    let mut state = KernelState::default();
    for link in links.iter().filter(|link| names::is_own(prefix, &link.name)) {
        let master = link.master.and_then(|index| named.get(&index)).map(|name| (*name).to_owned());
        match link.kind.as_str() {
            "bridge" => {
                state.bridges.insert(link.name.clone(), bridge(link));
            }
            "vxlan" => {
                state.tunnels.insert(link.name.clone(), tunnel(link, master));
            }
            _ => {
                state.ports.insert(link.name.clone(), port(link, master));
            }
        }
    }
    if !state.bridges.is_empty() || !state.tunnels.is_empty() || !state.ports.is_empty() {
        addresses(connection, &named, &mut state).map_err(ask("list the host's addresses"))?;
        neighbours(connection, &named, &mut state).map_err(ask("list the host's neighbours"))?;
    }
    let indexes = named.iter().map(|(index, name)| ((*name).to_owned(), *index)).collect();
    Ok((state, indexes))
}

fn bridge(link: &Link) -> Bridge {
    Bridge { mtu: link.mtu, mac: link.address.unwrap_or_default(), up: link.is_up, addresses: BTreeSet::new() }
}

fn tunnel(link: &Link, bridge: Option<String>) -> Tunnel {
    let vxlan = link.vxlan.clone().unwrap_or_default();
    Tunnel {
        vni: vxlan.id,
        // The device of an encrypted network, which runs over IPv6, reports no local address.
        local: vxlan.local.unwrap_or(IpAddr::V6(Ipv6Addr::UNSPECIFIED)),
        port: vxlan.port,
        mtu: link.mtu,
        learning: vxlan.learning,
        proxy: vxlan.proxy,
        up: link.is_up,
        bridge,
        flags: flags(link),
        forwarding: BTreeMap::new(),
        neighbours: BTreeMap::new(),
    }
}

fn port(link: &Link, bridge: Option<String>) -> Port {
    Port { mtu: link.mtu, up: link.is_up, bridge, flags: flags(link), forwarding: BTreeSet::new() }
}

fn flags(link: &Link) -> PortFlags {
    PortFlags {
        hairpin: link.port_flags.contains(&PortFlag::Hairpin),
        learning: link.port_flags.contains(&PortFlag::Learning),
        unicast_flood: link.port_flags.contains(&PortFlag::UnicastFlood),
    }
}

fn addresses(connection: &Rtnetlink, named: &HashMap<u32, &str>, state: &mut KernelState) -> Result<(), Error> {
    for (index, address) in connection.addresses()? {
        let bridge = named.get(&index).and_then(|name| state.bridges.get_mut(*name));
        // The kernel assigns link-local addresses itself, for neighbour discovery.
        let is_own = matches!(address, IpNet::V6(address) if address.addr().is_unicast_link_local());
        if let Some(bridge) = bridge.filter(|_| !is_own) {
            bridge.addresses.insert(address);
        }
    }
    Ok(())
}

fn neighbours(connection: &Rtnetlink, named: &HashMap<u32, &str>, state: &mut KernelState) -> Result<(), Error> {
    for entry in connection.neighbours()? {
        let (Neighbour::Known { link, .. } | Neighbour::Forwarded { link, .. } | Neighbour::Port { link, .. }) = entry;
        let Some(name) = named.get(&link) else { continue };
        match (entry, state.tunnels.get_mut(*name), state.ports.get_mut(*name)) {
            (Neighbour::Known { address, mac: Some(mac), .. }, Some(tunnel), _) => {
                tunnel.neighbours.insert(address, mac);
            }
            (Neighbour::Forwarded { mac, host: Some(host), .. }, Some(tunnel), _) => {
                tunnel.forwarding.insert(mac, host);
            }
            (Neighbour::Port { mac, .. }, None, Some(port)) => {
                port.forwarding.insert(mac);
            }
            _ => {}
        }
    }
    Ok(())
}

/// All destinations that the host routes outside the networks with this prefix, except default and host routes.
pub fn other_routes(connection: &Rtnetlink, prefix: &str) -> Result<Vec<IpNet>, KernelError> {
    let links = connection.links().map_err(refused(|| "list the host's links".to_owned()))?;
    let own: BTreeSet<u32> =
        links.iter().filter(|link| names::is_own(prefix, &link.name)).map(|link| link.index).collect();
    let routes = connection.main_routes().map_err(refused(|| "list the host's routes".to_owned()))?;
    let others = routes.into_iter().filter(|route| route.link.is_none_or(|index| !own.contains(&index)));
    Ok(others
        .map(|route| route.to)
        // Every link has a link-local route.
        .filter(|net| !matches!(net, IpNet::V6(net) if net.network().is_unicast_link_local()))
        .filter(|net| net.prefix_len() > 0 && net.prefix_len() < net.max_prefix_len())
        .collect())
}
