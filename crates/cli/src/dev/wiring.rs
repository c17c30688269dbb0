//! Links between the hosts, and their outbound access. Only this module and `firewall` use netlink in `stack dev`.

use std::fs::{self, File};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::AsFd;

use ipnet::{IpNet, Ipv4Net};
use stack_netlink::nftables::{Action, Chain, Condition, Family, Hook, Nftables, Rule, Table};
use stack_netlink::{LinkChange, LinkKind, NewLink, Route, Rtnetlink};

use super::plan::{Cluster, Host};

/// The name of each host's interface.
const INTERFACE: &str = "eth0";
const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";

/// A failed network setup operation.
#[derive(Debug, thiserror::Error)]
#[error("could not {what}")]
pub struct WiringError {
    /// The failed action, as a verb phrase.
    pub what: String,
    pub source: WiringCause,
}

/// The underlying kernel error.
#[derive(Debug, thiserror::Error)]
pub enum WiringCause {
    #[error(transparent)]
    Netlink(#[from] stack_netlink::Error),
    #[error(transparent)]
    File(#[from] io::Error),
}

/// Wraps a kernel error with the action that failed.
pub(super) fn failed<E: Into<WiringCause>>(what: impl FnOnce() -> String) -> impl FnOnce(E) -> WiringError {
    move |source| WiringError { what: what(), source: source.into() }
}

fn connect() -> Result<Rtnetlink, WiringError> {
    Rtnetlink::open().map_err(failed(|| "open a netlink socket".to_owned()))
}

fn index_of(connection: &Rtnetlink, name: &str) -> Result<u32, WiringError> {
    connection.index_of(name).map_err(failed(|| format!("find the link {name}")))
}

/// Derives the MAC address from the IP address, so ARP caches stay valid when a host restarts.
const fn link_address(address: Ipv4Addr) -> [u8; 6] {
    let [first, second, third, fourth] = address.octets();
    [0x02, 0x53, first, second, third, fourth]
}

/// Every IPv4 route destination on this machine, with its prefix length.
pub fn routed() -> Result<Vec<(Ipv4Addr, u8)>, WiringError> {
    let routes = connect()?.routes().map_err(failed(|| "list the routes of this machine".to_owned()))?;
    let ipv4 = |route: Route| match route.to {
        IpNet::V4(net) if !route.is_default() => Some((net.addr(), net.prefix_len())),
        _ => None,
    };
    Ok(routes.into_iter().filter_map(ipv4).collect())
}

/// Whether IP forwarding is enabled.
pub fn forwards() -> Result<bool, WiringError> {
    let text = fs::read_to_string(FORWARDING).map_err(failed(|| format!("read {FORWARDING}")))?;
    Ok(text.trim() == "1")
}

/// Enables or disables IP forwarding.
pub fn set_forwarding(on: bool) -> Result<(), WiringError> {
    fs::write(FORWARDING, if on { "1" } else { "0" }).map_err(failed(|| format!("write {FORWARDING}")))
}

/// Creates the bridge and assigns this machine's address to it.
pub fn make_bridge(cluster: &Cluster) -> Result<(), WiringError> {
    let connection = connect()?;
    let name = cluster.bridge.as_str();
    let link = NewLink::new(name, LinkKind::Bridge).address(link_address(cluster.gateway()));
    connection.make_link(&link).map_err(failed(|| format!("create the bridge {name}")))?;
    let index = index_of(&connection, name)?;
    connection
        .add_address(index, in_subnet(cluster.gateway()))
        .map_err(failed(|| format!("assign the bridge {name} the address {}", cluster.gateway())))?;
    connection.change_link(index, &[LinkChange::Up]).map_err(failed(|| format!("bring up the bridge {name}")))
}

/// An address with the prefix length of a cluster's subnet.
const fn in_subnet(address: Ipv4Addr) -> Ipv4Net {
    Ipv4Net::new_assert(address, 24)
}

/// Gives the hosts outbound access through this machine.
pub fn enable_outbound_access(cluster: &Cluster, table: &str) -> Result<(), WiringError> {
    let what = || format!("create the nftables table `ip {table}`");
    let nftables = Nftables::open().map_err(failed(|| "open an nftables socket".to_owned()))?;
    let conditions =
        vec![Condition::Source(in_subnet(cluster.subnet).into()), Condition::OutputNot(cluster.bridge.clone())];
    let rules = vec![Rule { conditions, action: Action::Masquerade }];
    let chain = Chain { name: "postrouting".to_owned(), hook: Some(Hook::TranslatePostrouting), rules };
    let table = Table { family: Family::Ip, name: table.to_owned(), maps: Vec::new(), chains: vec![chain] };
    nftables.make(&table).map_err(failed(what))?;
    if forwards()? { Ok(()) } else { set_forwarding(true) }
}

/// Removes the table created by [`enable_outbound_access`]. Succeeds if it does not exist.
pub fn remove_table(table: &str) -> Result<(), WiringError> {
    let nftables = Nftables::open().map_err(failed(|| "open an nftables socket".to_owned()))?;
    let removed = nftables.remove(Family::Ip, table);
    removed.map(drop).map_err(failed(|| format!("remove the nftables table `ip {table}`")))
}

/// Connects a host's network namespace to the bridge.
pub fn wire(cluster: &Cluster, host: &Host, netns: &File) -> Result<(), WiringError> {
    remove_link(&host.link)?;
    let outer = connect()?;
    let inner = Rtnetlink::open_in(netns).map_err(failed(|| format!("open a netlink socket in {}", host.name)))?;
    let what = || format!("connect {} to the other hosts", host.name);
    inner.set_up("lo").map_err(failed(what))?;
    let address = Some(link_address(host.address));
    let kind = LinkKind::Veth { peer: INTERFACE, netns: Some(netns.as_fd()), address };
    outer.make_link(&NewLink::new(&host.link, kind)).map_err(failed(what))?;
    let index = index_of(&inner, INTERFACE)?;
    inner.add_address(index, in_subnet(host.address)).map_err(failed(what))?;
    inner.change_link(index, &[LinkChange::Up]).map_err(failed(what))?;
    inner.add_route(&Route::default4().by(cluster.gateway()).through(index)).map_err(failed(what))?;
    outer.set_up(&host.link).map_err(failed(what))?;
    heal(&host.link, &cluster.bridge)
}

/// Detaches a link from the bridge. Both ends stay up, so the host sees no link change.
pub fn partition(link: &str) -> Result<(), WiringError> {
    let connection = connect()?;
    let removed = connection.change_link(index_of(&connection, link)?, &[LinkChange::Master(None)]);
    removed.map_err(failed(|| format!("detach the link {link} from its bridge")))
}

/// Attaches a link to the bridge.
pub fn heal(link: &str, bridge: &str) -> Result<(), WiringError> {
    let connection = connect()?;
    let index = index_of(&connection, bridge)?;
    let put = connection.change_link(index_of(&connection, link)?, &[LinkChange::Master(Some(index))]);
    put.map_err(failed(|| format!("attach the link {link} to the bridge {bridge}")))
}

/// Whether a link exists and is detached from any bridge.
pub fn is_partitioned(link: &str) -> Result<bool, WiringError> {
    let found = connect()?.link(link).map_err(failed(|| format!("look up the link {link}")))?;
    Ok(found.is_some_and(|found| found.master.is_none()))
}

/// Removes a link. Succeeds if it does not exist.
pub fn remove_link(name: &str) -> Result<(), WiringError> {
    connect()?.remove_link(name).map(drop).map_err(failed(|| format!("remove the link {name}")))
}

/// Whether another cluster's bridge exists on this machine.
pub fn others_exist(cluster: &Cluster) -> Result<bool, WiringError> {
    let links = connect()?.links().map_err(failed(|| "list the links of this machine".to_owned()))?;
    let is_bridge = |name: &str| {
        let digits = name.strip_prefix("sd").unwrap_or("");
        digits.len() == 8 && digits.ends_with("00") && name != cluster.bridge
    };
    Ok(links.iter().any(|link| is_bridge(&link.name)))
}
