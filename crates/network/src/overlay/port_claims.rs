//! Conflicts between the routing mesh and the listeners of this host. NAT takes the traffic of a port without binding it, and only a
//! host with a task reserves it. So the first user of a port keeps its traffic, and the conflict is reported.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::released::ReleasedAddresses;
use super::request::{Ingress, OverlayConfig, Overlays};
use super::rules::{host_table, published_key};
use crate::kernel::{RulesSocket, inside};
use crate::ports::{self, HostPort, conflicts_with};
use crate::{Networks, Protocol, listening_sockets};

/// How often to look for later listeners. The kernel visits all connections for that.
const SCAN_INTERVAL: Duration = Duration::from_secs(10);

/// A port of the routing mesh that a process or a container of this host has too.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PortConflict {
    pub protocol: Protocol,
    pub port: u16,
    /// The mesh had it first, so the listener gets no traffic.
    pub is_forwarded: bool,
}

type Number = (Protocol, u16);

#[derive(Debug, Default)]
pub(super) struct PortClaims {
    /// The forwarded ports at the last scan, and its time.
    scanned: Option<(BTreeSet<HostPort>, Instant)>,
    /// Those that had a listener then.
    taken: BTreeSet<HostPort>,
    /// All published ports, also those without a backend.
    published: BTreeSet<Number>,
    /// Whether the mesh was first, for each port that has had a conflict since it was published. So a listener may restart.
    is_forwarded: BTreeMap<Number, bool>,
}

impl PortClaims {
    /// Returns the networks without the ports that stay with a listener.
    pub(super) fn settle(
        &mut self,
        (config, host, local): (&OverlayConfig, &File, &Networks),
        desired: Arc<Overlays>,
    ) -> Arc<Overlays> {
        if self.scanned.is_none() {
            let saved = local.records.port_conflicts().into_iter();
            self.is_forwarded = saved.map(|one| ((one.protocol, one.port), one.is_forwarded)).collect();
        }
        let before = self.is_forwarded.clone();
        let all = || desired.networks.values().flat_map(|network| &network.ingress);
        let published: BTreeSet<Number> = all().map(|ingress| (ingress.protocol, ingress.port)).collect();
        self.is_forwarded.retain(|number, _| published.contains(number) || !self.published.contains(number));
        self.published = published;

        let wanted: BTreeSet<HostPort> = all().flat_map(remote_ports).collect();
        let is_current = |(ports, at): &(_, Instant)| *ports == wanted && at.elapsed() < SCAN_INTERVAL;
        if !self.scanned.as_ref().is_some_and(is_current) || self.taken.iter().any(|port| self.yields(port)) {
            self.taken = taken(&wanted, host, local);
            for port in &self.taken {
                self.is_forwarded.entry((port.protocol, port.port)).or_insert_with(|| match &self.scanned {
                    Some((known, _)) => known.contains(port),
                    None => is_in_kernel(config, host, &desired, *port),
                });
            }
            local.lock().mesh = wanted.iter().copied().filter(|port| !self.yields(port)).collect();
            self.scanned = Some((wanted, Instant::now()));
        }
        if self.is_forwarded != before
            && let Err(error) = local.records.put_port_conflicts(&self.decided().collect::<Vec<_>>())
        {
            tracing::warn!(error = stack_faults::full_text(&error), "could not save who had a published port first");
        }
        self.without_withheld(desired)
    }

    fn without_withheld(&self, desired: Arc<Overlays>) -> Arc<Overlays> {
        let withheld: BTreeSet<&HostPort> = self.taken.iter().filter(|port| self.yields(port)).collect();
        if withheld.is_empty() {
            return desired;
        }
        let mut rest = Overlays::clone(&desired);
        for network in rest.networks.values_mut() {
            network.ingress.retain(|ingress| !remote_ports(ingress).any(|port| withheld.contains(&port)));
        }
        Arc::new(rest)
    }

    fn yields(&self, port: &HostPort) -> bool {
        self.is_forwarded.get(&(port.protocol, port.port)) == Some(&false)
    }

    fn decided(&self) -> impl Iterator<Item = PortConflict> {
        self.is_forwarded.iter().map(|(&(protocol, port), &is_forwarded)| PortConflict { protocol, port, is_forwarded })
    }

    /// The conflicts whose listener is there now.
    pub(super) fn conflicts(&self) -> BTreeSet<PortConflict> {
        let taken: BTreeSet<Number> = self.taken.iter().map(|one| (one.protocol, one.port)).collect();
        self.decided().filter(|one| taken.contains(&(one.protocol, one.port))).collect()
    }
}

/// A port in each address family in which it leads to another host.
fn remote_ports(ingress: &Ingress) -> impl Iterator<Item = HostPort> {
    let addresses = [IpAddr::from(Ipv4Addr::UNSPECIFIED), Ipv6Addr::UNSPECIFIED.into()].into_iter().filter_map(|any| {
        let address = ingress.host_ip.unwrap_or(any);
        let is_of_family = |other: &IpAddr| other.is_ipv4() == any.is_ipv4();
        (is_of_family(&address) && ingress.remote.iter().any(is_of_family)).then_some(address)
    });
    addresses.map(|address| HostPort { protocol: ingress.protocol, port: ingress.port, address })
}

/// The ports that a process listens on, or that a container publishes by itself.
fn taken(wanted: &BTreeSet<HostPort>, host: &File, local: &Networks) -> BTreeSet<HostPort> {
    if wanted.is_empty() {
        return BTreeSet::new();
    }
    // The socket of a UDP reservation looks like a listener, and may come or go during the scan.
    let held = || ports::held(local.lock().containers.values().map(|entry| &entry.record));
    let held_before = held();
    let sockets = inside(host, || listening_sockets("/proc/thread-self/net")).unwrap_or_else(|error| {
        tracing::warn!(%error, "could not read the listening sockets of this host");
        Vec::new()
    });
    let reserved = &held_before | &held();
    let mut others: BTreeSet<HostPort> = BTreeSet::new();
    for socket in sockets.into_iter().filter(|socket| !conflicts_with(&reserved, *socket)) {
        // The table does not tell whether it accepts only IPv6.
        let is_dual_stack = socket.address == Ipv6Addr::UNSPECIFIED;
        others.extend(is_dual_stack.then_some(HostPort { address: Ipv4Addr::UNSPECIFIED.into(), ..socket }));
        others.insert(socket);
    }
    let state = local.lock();
    let attached = state.containers.values().map(|entry| &entry.record.attachment);
    let bindings = attached.filter(|one| !one.endpoints.is_empty()).flat_map(|one| &one.ports);
    others.extend(bindings.filter(|binding| !binding.shared).filter_map(ports::host_port));
    wanted.iter().copied().filter(|port| conflicts_with(&others, *port)).collect()
}

/// Whether the previous daemon has forwarded a port.
fn is_in_kernel(config: &OverlayConfig, host: &File, desired: &Overlays, port: HostPort) -> bool {
    let (map, key) = published_key(port);
    let found = || {
        let table = host_table(config, desired, &ReleasedAddresses::default())?;
        RulesSocket::open(Some(host)).ok()?.has_key(&table, table.map(map)?, &key).ok()
    };
    found() == Some(true)
}
