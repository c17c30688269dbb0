//! Pure. Diffs the kernel's state against the desired state.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use ipnet::IpNet;

use super::state::{Bridge, KernelState, LinkAddress, Port, PortFlags, Tunnel};

/// One request to the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Removes a link with all its addresses and entries.
    RemoveLink {
        link: String,
    },
    /// Creates a bridge, initially down.
    MakeBridge {
        link: String,
        /// In bytes.
        mtu: u32,
        mac: LinkAddress,
        /// Whether the bridge will have IPv6 addresses.
        ipv6: bool,
    },
    /// Creates a VXLAN device, initially down.
    MakeTunnel {
        link: String,
        vni: u32,
        /// This host's underlay address.
        local: IpAddr,
        /// The UDP port.
        port: u16,
        /// In bytes.
        mtu: u32,
    },
    SetMtu {
        link: String,
        /// In bytes.
        mtu: u32,
    },
    SetLinkAddress {
        link: String,
        mac: LinkAddress,
    },
    /// Adds a link to a bridge.
    Join {
        link: String,
        bridge: String,
    },
    SetPortFlags {
        link: String,
        flags: PortFlags,
    },
    SetUp {
        link: String,
    },
    RemoveAddress {
        link: String,
        address: IpNet,
    },
    AddAddress {
        link: String,
        address: IpNet,
    },
    /// Removes a bridge FDB entry for a port.
    RemovePortForwarding {
        link: String,
        mac: LinkAddress,
    },
    /// Adds a bridge FDB entry for a port.
    AddPortForwarding {
        link: String,
        mac: LinkAddress,
    },
    /// Removes the VXLAN FDB entry for a MAC address.
    RemoveForwarding {
        link: String,
        mac: LinkAddress,
    },
    /// Adds a VXLAN FDB entry that maps a MAC address to a host.
    AddForwarding {
        link: String,
        mac: LinkAddress,
        host: IpAddr,
    },
    /// Points a VXLAN FDB entry to another host.
    MoveForwarding {
        link: String,
        mac: LinkAddress,
        host: IpAddr,
    },
    /// Removes a neighbour entry, so the VXLAN device stops proxying ARP or NDP for the address.
    RemoveNeighbour {
        link: String,
        address: IpAddr,
    },
    /// Adds a neighbour entry, so the VXLAN device proxies ARP or NDP for the address.
    AddNeighbour {
        link: String,
        address: IpAddr,
        mac: LinkAddress,
    },
    /// Changes the MAC address of a neighbour entry.
    ChangeNeighbour {
        link: String,
        address: IpAddr,
        mac: LinkAddress,
    },
    /// Recreates a container's link. Later steps add it to its bridge.
    MakePort {
        /// The host-side name.
        link: String,
    },
}

/// The steps from `have` to `want`, in a valid order. Unwanted container ports and their entries are only removed with
/// `remove_ports`, because a new process does not know their owners until it has adopted the existing containers.
#[must_use]
pub fn difference(have: &KernelState, want: &KernelState, remove_ports: bool) -> Vec<Step> {
    let mut steps = Vec::new();
    // VXLAN parameters are immutable and the kernel rejects a second device for the same network, so remove the old
    // ones first.
    let stays =
        |link: &String, tunnel: &Tunnel| want.tunnels.get(link).is_some_and(|desired| same_tunnel(tunnel, desired));
    let mut removed: Vec<&String> =
        have.tunnels.iter().filter(|(link, tunnel)| !stays(link, tunnel)).map(|(link, _)| link).collect();
    removed.extend(have.bridges.keys().filter(|link| !want.bridges.contains_key(*link)));
    if remove_ports {
        removed.extend(have.ports.keys().filter(|link| !want.ports.contains_key(*link)));
    }
    steps.extend(removed.into_iter().map(|link| Step::RemoveLink { link: link.clone() }));
    for (link, bridge) in &want.bridges {
        bridge_steps(link, have.bridges.get(link), bridge, &mut steps);
    }
    for (link, tunnel) in &want.tunnels {
        tunnel_steps(link, have.tunnels.get(link).filter(|found| same_tunnel(found, tunnel)), tunnel, &mut steps);
    }
    for (link, port) in &want.ports {
        port_steps(link, have.ports.get(link), port, &mut steps);
    }
    steps
}

/// Whether the device can be updated without recreating it.
fn same_tunnel(have: &Tunnel, want: &Tunnel) -> bool {
    (have.vni, have.local, have.port, have.learning, have.proxy)
        == (want.vni, want.local, want.port, want.learning, want.proxy)
}

fn bridge_steps(link: &str, have: Option<&Bridge>, want: &Bridge, steps: &mut Vec<Step>) {
    let link = || link.to_owned();
    match have {
        None => {
            let ipv6 = want.addresses.iter().any(|address| address.addr().is_ipv6());
            steps.push(Step::MakeBridge { link: link(), mtu: want.mtu, mac: want.mac, ipv6 });
        }
        Some(have) => {
            if have.mac != want.mac {
                steps.push(Step::SetLinkAddress { link: link(), mac: want.mac });
            }
            if have.mtu != want.mtu {
                steps.push(Step::SetMtu { link: link(), mtu: want.mtu });
            }
            let gone = have.addresses.difference(&want.addresses);
            steps.extend(gone.map(|&address| Step::RemoveAddress { link: link(), address }));
        }
    }
    let none = BTreeSet::new();
    let present = have.map_or(&none, |have| &have.addresses);
    let new = want.addresses.difference(present);
    steps.extend(new.map(|&address| Step::AddAddress { link: link(), address }));
    if !have.is_some_and(|have| have.up) {
        steps.push(Step::SetUp { link: link() });
    }
}

fn tunnel_steps(link: &str, have: Option<&Tunnel>, want: &Tunnel, steps: &mut Vec<Step>) {
    let name = || link.to_owned();
    match have {
        None => steps.push(Step::MakeTunnel {
            link: name(),
            vni: want.vni,
            local: want.local,
            port: want.port,
            mtu: want.mtu,
        }),
        Some(have) if have.mtu != want.mtu => steps.push(Step::SetMtu { link: name(), mtu: want.mtu }),
        Some(_) => {}
    }
    let none = BTreeMap::new();
    let forwarding = have.map_or(&none, |have| &have.forwarding);
    let gone = forwarding.keys().filter(|mac| !want.forwarding.contains_key(*mac));
    steps.extend(gone.map(|&mac| Step::RemoveForwarding { link: name(), mac }));
    for (&mac, &host) in &want.forwarding {
        match forwarding.get(&mac) {
            Some(present) if *present == host => {}
            Some(_) => steps.push(Step::MoveForwarding { link: name(), mac, host }),
            None => steps.push(Step::AddForwarding { link: name(), mac, host }),
        }
    }
    let none = BTreeMap::new();
    let neighbours = have.map_or(&none, |have| &have.neighbours);
    let gone = neighbours.keys().filter(|address| !want.neighbours.contains_key(*address));
    steps.extend(gone.map(|&address| Step::RemoveNeighbour { link: name(), address }));
    for (&address, &mac) in &want.neighbours {
        match neighbours.get(&address) {
            Some(present) if *present == mac => {}
            Some(_) => steps.push(Step::ChangeNeighbour { link: name(), address, mac }),
            None => steps.push(Step::AddNeighbour { link: name(), address, mac }),
        }
    }
    let have = have.map(|have| (have.bridge.as_deref(), have.flags, have.up));
    join_steps(link, have, (want.bridge.as_deref(), want.flags), steps);
}

fn port_steps(link: &str, have: Option<&Port>, want: &Port, steps: &mut Vec<Step>) {
    let name = || link.to_owned();
    match have {
        None => steps.push(Step::MakePort { link: name() }),
        Some(have) if have.mtu != want.mtu => steps.push(Step::SetMtu { link: name(), mtu: want.mtu }),
        Some(_) => {}
    }
    let joined = have.map(|have| (have.bridge.as_deref(), have.flags, have.up));
    let moved = have.is_none_or(|have| have.bridge != want.bridge);
    join_steps(link, joined, (want.bridge.as_deref(), want.flags), steps);
    // The bridge drops a port's FDB entries when the port leaves it.
    let none = BTreeSet::new();
    let present = have.filter(|_| !moved).map_or(&none, |have| &have.forwarding);
    let gone = present.difference(&want.forwarding);
    steps.extend(gone.map(|&mac| Step::RemovePortForwarding { link: name(), mac }));
    let new = want.forwarding.difference(present);
    steps.extend(new.map(|&mac| Step::AddPortForwarding { link: name(), mac }));
}

/// The link is brought up last, so that no packet passes before it is fully configured.
fn join_steps(
    link: &str,
    have: Option<(Option<&str>, PortFlags, bool)>,
    (bridge, flags): (Option<&str>, PortFlags),
    steps: &mut Vec<Step>,
) {
    let name = || link.to_owned();
    let joined = have.is_some_and(|(present, _, _)| present == bridge);
    if let Some(bridge) = bridge.filter(|_| !joined) {
        steps.push(Step::Join { link: name(), bridge: bridge.to_owned() });
    }
    // Port flags are reset when a link joins a bridge.
    if !joined || have.is_none_or(|(_, present, _)| present != flags) {
        steps.push(Step::SetPortFlags { link: name(), flags });
    }
    if !have.is_some_and(|(_, _, up)| up) {
        steps.push(Step::SetUp { link: name() });
    }
}

struct Mac(LinkAddress);

impl fmt::Display for Mac {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = self.0.map(|byte| format!("{byte:02x}"));
        formatter.write_str(&pairs.join(":"))
    }
}

/// Formats a verb phrase that follows "could not".
impl fmt::Display for Step {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RemoveLink { link } => write!(formatter, "remove the link {link}"),
            Self::MakeBridge { link, .. } => write!(formatter, "create the bridge {link}"),
            Self::MakeTunnel { link, vni, local, port, .. } => {
                write!(formatter, "create the VXLAN device {link} with VNI {vni} at {local} port {port}")
            }
            Self::SetMtu { link, mtu } => write!(formatter, "set the MTU of {link} to {mtu} bytes"),
            Self::SetLinkAddress { link, mac } => write!(formatter, "set the MAC address of {link} to {}", Mac(*mac)),
            Self::Join { link, bridge } => write!(formatter, "add {link} to the bridge {bridge}"),
            Self::SetPortFlags { link, .. } => write!(formatter, "set the bridge port flags of {link}"),
            Self::SetUp { link } => write!(formatter, "bring up {link}"),
            Self::RemoveAddress { link, address } => write!(formatter, "remove the address {address} from {link}"),
            Self::AddAddress { link, address } => write!(formatter, "assign {link} the address {address}"),
            Self::RemovePortForwarding { link, mac } => {
                write!(formatter, "remove the FDB entry for {} on {link}", Mac(*mac))
            }
            Self::AddPortForwarding { link, mac } => write!(formatter, "add an FDB entry for {} on {link}", Mac(*mac)),
            Self::RemoveForwarding { link, mac } => {
                write!(formatter, "remove the FDB entry on {link} for {}", Mac(*mac))
            }
            Self::AddForwarding { link, mac, host } | Self::MoveForwarding { link, mac, host } => {
                write!(formatter, "add an FDB entry on {link} for {} at {host}", Mac(*mac))
            }
            Self::RemoveNeighbour { link, address } => {
                write!(formatter, "remove the neighbour entry on {link} for {address}")
            }
            Self::AddNeighbour { link, address, mac } | Self::ChangeNeighbour { link, address, mac } => {
                write!(formatter, "add a neighbour entry on {link} for {} with {address}", Mac(*mac))
            }
            Self::MakePort { link } => write!(formatter, "recreate the container's link {link}"),
        }
    }
}
