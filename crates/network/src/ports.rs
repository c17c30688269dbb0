//! Pure. Published ports on a network, and their conflicts.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::request::{ContainerRecord, PortBinding};
use stack_oci::Protocol;

/// The range for automatically assigned host ports: the kernel's default ephemeral range (`ip_local_port_range`).
pub const RANDOM_PORTS: (u16, u16) = (32768, 60999);

/// A host port that must be reserved while it is published.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HostPort {
    pub protocol: Protocol,
    /// Never 0.
    pub port: u16,
    /// `0.0.0.0` means all IPv4 addresses, `::` all IPv6 addresses.
    pub address: IpAddr,
}

/// Why a binding cannot be published.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PortError {
    #[error("container port 0 cannot be published: specify the port that it listens on (in `{binding}`)")]
    NoContainerPort { binding: PortBinding },
    #[error("`{binding}`: the host port range ends before it starts")]
    Backwards { binding: PortBinding },
    /// The container has no IPv6 address.
    #[error(
        "`{binding}`: an IPv6 host address needs a network with IPv6: create one with `--ipv6`, or omit the address"
    )]
    NoIpv6 { binding: PortBinding },
    /// The container has no IPv4 address.
    #[error(
        "`{binding}`: a container without IPv4 is reachable over IPv4 only on the host's loopback, and only for \
         tcp and udp: omit the address, or use an IPv6 host address"
    )]
    NoIpv4 { binding: PortBinding },
    #[error(
        "`{binding}`: the kernel cannot forward from the host's IPv6 loopback to a container: publish on 127.0.0.1"
    )]
    Loopback { binding: PortBinding },
    /// Another container has the port.
    #[error("Bind for {} failed: port is already allocated ({protocol}, by container {owner})", at(*address, *port))]
    Taken { port: u16, protocol: Protocol, address: IpAddr, owner: String },
    #[error("Bind for {} failed: port is already allocated ({protocol}, by a service of the cluster)", at(*address, *port))]
    InMesh { port: u16, protocol: Protocol, address: IpAddr },
    /// No port of a range is free.
    #[error("Bind for {}-{last} failed: all ports are allocated ({protocol}: {takers})", at(*address, *first))]
    RangeTaken {
        first: u16,
        last: u16,
        protocol: Protocol,
        address: IpAddr,
        /// Describes the owners of the first few ports.
        takers: String,
    },
    #[error("port {port}/{protocol} is requested twice by the same container")]
    Twice { port: u16, protocol: Protocol },
}

/// Formats an address and a port.
#[must_use]
pub fn at(address: IpAddr, port: u16) -> String {
    std::net::SocketAddr::new(address, port).to_string()
}

/// The host port that a binding reserves. `None` on a routed network.
#[must_use]
pub fn host_port(binding: &PortBinding) -> Option<HostPort> {
    (binding.host_port != 0).then(|| held_at(binding, binding.host_port))
}

/// The reservation that a binding would need with this host port.
#[must_use]
pub fn held_at(binding: &PortBinding, port: u16) -> HostPort {
    let address = binding.host_ip.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
    HostPort { protocol: binding.protocol, port, address }
}

/// Whether two reservations conflict.
#[must_use]
pub fn meet(one: HostPort, other: HostPort) -> bool {
    one.protocol == other.protocol
        && one.port == other.port
        && one.address.is_ipv4() == other.address.is_ipv4()
        && (one.address == other.address || one.address.is_unspecified() || other.address.is_unspecified())
}

/// How a container's ports are published in one family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Family {
    /// Whether host ports are forwarded by NAT. Otherwise clients connect to the container's own address.
    pub translates: bool,
}

/// How a container's ports are published.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Families {
    /// Set if the container has IPv4.
    pub ipv4: Option<Family>,
    /// Set if the container has IPv6.
    pub ipv6: Option<Family>,
    /// The host address for bindings that specify none.
    pub usual: Option<Ipv4Addr>,
    /// Whether loopback traffic that NAT cannot forward is relayed.
    pub relayed: bool,
}

/// A requested binding, expanded per address family. All parts share one host port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortRequest {
    /// The bindings with their host addresses resolved.
    pub bindings: Vec<PortBinding>,
    /// Bindings that reserve no host port.
    pub routed: Vec<PortBinding>,
    /// The acceptable host ports, or `None` for any.
    pub range: Option<(u16, u16)>,
}

impl PortRequest {
    /// The bindings with the allocated host port filled in.
    pub fn with(self, port: u16) -> impl Iterator<Item = PortBinding> {
        let translated = self.bindings.into_iter().map(move |binding| PortBinding {
            host_port: port,
            host_port_last: None,
            ..binding
        });
        translated.chain(self.routed)
    }
}

/// Expands the bindings for a container's address families.
///
/// # Errors
/// Fails on the first invalid binding.
pub fn resolve(bindings: &[PortBinding], families: Families) -> Result<Vec<PortRequest>, PortError> {
    bindings.iter().map(|binding| resolve_one(binding, families)).collect()
}

/// Whether a relay supports this protocol.
#[must_use]
pub const fn is_relayable(protocol: Protocol) -> bool {
    match protocol {
        Protocol::Tcp | Protocol::Udp => true,
        Protocol::Sctp => false,
    }
}

fn resolve_one(binding: &PortBinding, families: Families) -> Result<PortRequest, PortError> {
    const ANY6: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);
    const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
    if binding.container_port == 0 {
        return Err(PortError::NoContainerPort { binding: binding.clone() });
    }
    let range = match (binding.host_port, binding.host_port_last) {
        (0, _) => None,
        (first, Some(last)) if last < first => return Err(PortError::Backwards { binding: binding.clone() }),
        (first, last) => Some((first, last.unwrap_or(first))),
    };
    let Families { ipv4, ipv6, usual, relayed } = families;
    // A relay connects the host's loopback to a container that NAT cannot reach from there.
    let relays = |family: &Family| relayed && family.translates && is_relayable(binding.protocol);
    let published: Vec<(Family, Option<IpAddr>)> = match binding.host_ip.or(usual.map(IpAddr::V4)) {
        None => {
            let at_all = ipv4.map(|family| (family, None));
            let by_relay =
                ipv6.filter(|family| ipv4.is_none() && relays(family)).map(|family| (family, Some(LOOPBACK)));
            at_all.into_iter().chain(by_relay).chain(ipv6.map(|family| (family, Some(ANY6)))).collect()
        }
        Some(address @ IpAddr::V4(_)) => match ipv4.or(ipv6.filter(|family| address.is_loopback() && relays(family))) {
            Some(family) => vec![(family, Some(address))],
            None => return Err(PortError::NoIpv4 { binding: binding.clone() }),
        },
        Some(address @ IpAddr::V6(Ipv6Addr::LOCALHOST)) => match ipv6.or(ipv4).filter(relays) {
            Some(family) => vec![(family, Some(address))],
            None => return Err(PortError::Loopback { binding: binding.clone() }),
        },
        Some(address @ IpAddr::V6(_)) => match ipv6 {
            Some(family) => vec![(family, Some(address))],
            None => return Err(PortError::NoIpv6 { binding: binding.clone() }),
        },
    };
    let mut desired = PortRequest { bindings: Vec::new(), routed: Vec::new(), range };
    for (family, host_ip) in published {
        if family.translates {
            desired.bindings.push(PortBinding { host_ip, ..binding.clone() });
        } else {
            desired.routed.push(PortBinding { host_ip, host_port: 0, host_port_last: None, ..binding.clone() });
        }
    }
    Ok(desired)
}

/// Rejects the first binding that conflicts with another container's, naming the owner. Bindings without a fixed host
/// port are skipped, since they get a free one.
///
/// A container without local endpoints `only_reserves` its ports, and an overlay network forwards them. Two of those can have
/// a port if one shares it, as while a service changes its address, or between `mode: host` and the routing mesh.
pub fn check<'a>(
    desired: &[PortRequest],
    only_reserves: bool,
    others: impl Iterator<Item = &'a ContainerRecord> + Clone,
) -> Result<(), PortError> {
    let mut seen: Vec<HostPort> = Vec::new();
    for one in desired {
        let Some((first, _)) = one.range.filter(|(first, last)| first == last) else { continue };
        for binding in &one.bindings {
            let port = held_at(binding, first);
            if seen.iter().any(|other| meet(*other, port)) {
                return Err(PortError::Twice { port: first, protocol: binding.protocol });
            }
            seen.push(port);
            if let Some(owner) = owner(binding, port, only_reserves, others.clone()) {
                let (address, protocol) = (port.address, binding.protocol);
                return Err(PortError::Taken { port: first, protocol, address, owner: owner.id.clone() });
            }
        }
    }
    Ok(())
}

/// Whether a port conflicts with one of these.
#[must_use]
pub fn conflicts_with(others: &BTreeSet<HostPort>, port: HostPort) -> bool {
    let from_number = others.range(HostPort { address: Ipv4Addr::UNSPECIFIED.into(), ..port }..);
    from_number.take_while(|other| other.port == port.port).any(|other| meet(*other, port))
}

/// Rejects a port whose traffic the routing mesh would take.
pub fn check_mesh(desired: &[PortRequest], mesh: &BTreeSet<HostPort>) -> Result<(), PortError> {
    let fixed = desired.iter().filter_map(|one| Some((one, one.range.filter(|(first, last)| first == last)?.0)));
    let bindings = fixed.flat_map(|(one, port)| one.bindings.iter().map(move |binding| (binding, port)));
    let mut ports = bindings.filter(|(binding, _)| !binding.shared).map(|(binding, port)| held_at(binding, port));
    let taken = ports.find(|port| conflicts_with(mesh, *port));
    taken.map_or(Ok(()), |HostPort { protocol, port, address }| Err(PortError::InMesh { port, protocol, address }))
}

/// The container whose port conflicts with this binding.
fn owner<'a>(
    binding: &PortBinding,
    port: HostPort,
    only_reserves: bool,
    mut others: impl Iterator<Item = &'a ContainerRecord>,
) -> Option<&'a ContainerRecord> {
    others.find(|other| {
        other.attachment.ports.iter().any(|theirs| {
            host_port(theirs).is_some_and(|their_port| {
                let together = if only_reserves && other.attachment.endpoints.is_empty() {
                    theirs.shared || binding.shared
                } else {
                    theirs.shared && binding.shared && their_port == port
                };
                meet(their_port, port) && !together
            })
        })
    })
}

/// Builds the error for an exhausted range, naming the owners of its first ports.
#[must_use]
pub fn range_taken<'a>(
    desired: &PortRequest,
    (first, last): (u16, u16),
    others: impl Iterator<Item = &'a ContainerRecord> + Clone,
) -> PortError {
    const NAMED: usize = 3;
    let binding = desired.bindings.first().cloned().unwrap_or_default();
    let has = |number: u16| {
        let mut owners = desired
            .bindings
            .iter()
            .filter_map(|binding| owner(binding, held_at(binding, number), false, others.clone()));
        match owners.next() {
            Some(owner) => format!("{number} by container {}", owner.id),
            None => format!("{number} by another process on this host, or by this container"),
        }
    };
    let mut takers: Vec<String> = (first..=last).take(NAMED).map(has).collect();
    let more = usize::from(last - first + 1).saturating_sub(NAMED);
    if more > 0 {
        takers.push(format!("and {more} more"));
    }
    PortError::RangeTaken {
        first,
        last,
        protocol: binding.protocol,
        address: held_at(&binding, first).address,
        takers: takers.join(", "),
    }
}

/// All host ports that these containers reserve.
#[must_use]
pub fn held<'a>(containers: impl Iterator<Item = &'a ContainerRecord>) -> BTreeSet<HostPort> {
    containers.flat_map(|container| container.attachment.ports.iter().filter_map(host_port)).collect()
}

/// The ephemeral ports in the order to try, starting at an offset derived from the random `draw`.
pub fn candidates(draw: u16) -> impl Iterator<Item = u16> {
    let (first, last) = RANDOM_PORTS;
    let count = last - first + 1;
    (0..count).map(move |step| first + (draw % count + step) % count)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::request::Attachment;

    const NAT: Family = Family { translates: true };
    const IPV4: Families = Families { ipv4: Some(NAT), ipv6: None, usual: None, relayed: true };
    const BOTH: Families = Families { ipv6: Some(NAT), ..IPV4 };
    const IPV6: Families = Families { ipv4: None, ..BOTH };

    fn binding(address: Option<&str>, port: u16, shared: bool) -> PortBinding {
        PortBinding {
            host_ip: address.map(|address| address.parse().unwrap()),
            host_port: port,
            container_port: 80,
            shared,
            ..PortBinding::default()
        }
    }

    fn container(id: &str, ports: Vec<PortBinding>) -> ContainerRecord {
        ContainerRecord {
            id: id.to_owned(),
            hostname: String::new(),
            name: String::new(),
            sysctls: Vec::new(),
            attachment: Attachment { ports, ..Attachment::default() },
            links: Vec::new(),
            aliases: Vec::new(),
            ready: true,
        }
    }

    fn try_beside<'a>(
        desired: &[PortBinding],
        others: impl Iterator<Item = &'a ContainerRecord> + Clone,
    ) -> Result<(), PortError> {
        check(&resolve(desired, BOTH)?, false, others)
    }

    #[test]
    fn port_is_exclusive_unless_all_owners_share_it() {
        let one = [container("one", vec![binding(None, 8080, false)])];
        let rejection = try_beside(&[binding(None, 8080, true)], one.iter()).unwrap_err();
        assert_eq!(
            rejection.to_string(),
            "Bind for 0.0.0.0:8080 failed: port is already allocated (tcp, by container one)"
        );
        try_beside(&[binding(Some("10.0.0.1"), 8080, false)], one.iter()).unwrap_err();
        try_beside(&[PortBinding { protocol: Protocol::Udp, ..binding(None, 8080, false) }], one.iter()).unwrap();
        // Address families are independent.
        try_beside(&[binding(Some("::"), 8080, false)], one.iter()).unwrap();
        let six = [container("six", vec![binding(Some("fd00::1"), 8080, false)])];
        let rejection = try_beside(&[binding(Some("::"), 8080, false)], six.iter()).unwrap_err();
        assert!(rejection.to_string().starts_with("Bind for [::]:8080 failed"), "{rejection}");
        let shared = [container("one", vec![binding(None, 8080, true)])];
        try_beside(&[binding(None, 8080, true)], shared.iter()).unwrap();
        try_beside(&[binding(None, 8080, false)], shared.iter()).unwrap_err();
        // Shared, but on different addresses: the backend would depend on the rule order.
        try_beside(&[binding(Some("10.0.0.1"), 8080, true)], shared.iter()).unwrap_err();
        let at_one = [container("one", vec![binding(Some("10.0.0.1"), 8080, false)])];
        try_beside(&[binding(Some("10.0.0.2"), 8080, false)], at_one.iter()).unwrap();
        // Ports on a routed network reserve nothing.
        let routed = [container("routed", vec![binding(None, 0, false)])];
        try_beside(&[binding(None, 8080, false)], routed.iter()).unwrap();
        assert_eq!(held(routed.iter()), BTreeSet::new());
    }

    #[test]
    fn two_reservations_conflict_only_if_both_are_exclusive() {
        for (theirs, own) in [(false, false), (false, true), (true, false)] {
            let others = [container("one", vec![binding(None, 8080, theirs)])];
            let desired = resolve(&[binding(None, 8080, own)], IPV4).unwrap();
            assert_eq!(check(&desired, true, others.iter()).is_ok(), theirs || own);
        }
    }

    #[test]
    fn invalid_bindings_are_rejected() {
        let none = || std::iter::empty::<&ContainerRecord>();
        let twice = [binding(None, 80, true), binding(None, 80, true)];
        assert_eq!(try_beside(&twice, none()), Err(PortError::Twice { port: 80, protocol: Protocol::Tcp }));
        try_beside(&[binding(None, 0, false), binding(None, 0, false)], none()).unwrap();
        let six = resolve(&[binding(Some("fd00::1"), 80, false)], IPV4).unwrap_err();
        assert!(six.to_string().contains("`[fd00::1]:80:80/tcp`: an IPv6 host address"), "{six}");
        let unrelayed = Families { relayed: false, ..BOTH };
        let loopback = resolve(&[binding(Some("::1"), 80, false)], unrelayed).unwrap_err();
        assert!(loopback.to_string().contains("publish on 127.0.0.1"), "{loopback}");
        let over_sctp = PortBinding { protocol: Protocol::Sctp, ..binding(Some("::1"), 80, false) };
        assert!(matches!(resolve(&[over_sctp], BOTH), Err(PortError::Loopback { .. })));
        for address in ["0.0.0.0", "192.0.2.7"] {
            let four = resolve(&[binding(Some(address), 80, false)], IPV6).unwrap_err();
            assert!(four.to_string().contains("a container without IPv4"), "{four}");
        }
        let zero = PortBinding { container_port: 0, ..binding(None, 80, false) };
        assert!(matches!(try_beside(&[zero], none()), Err(PortError::NoContainerPort { .. })));
        let backwards = PortBinding { host_port_last: Some(70), ..binding(None, 80, false) };
        assert!(matches!(try_beside(&[backwards], none()), Err(PortError::Backwards { .. })));
    }

    #[test]
    fn a_binding_without_an_address_is_for_every_family() {
        let at = |address: Option<&str>, protocol, families| -> Vec<String> {
            let desired = PortBinding { protocol, ..binding(address, 80, false) };
            let desired = resolve(&[desired], families).unwrap().remove(0);
            let shown = |binding: PortBinding| {
                let address = binding.host_ip.map_or("any".to_owned(), |address| address.to_string());
                format!("{address} {}", binding.host_port)
            };
            desired.with(7).map(shown).collect()
        };
        let (tcp, routed) = (Protocol::Tcp, Some(Family { translates: false }));
        assert_eq!(at(None, tcp, IPV4), ["any 7"]);
        assert_eq!(at(None, tcp, BOTH), ["any 7", ":: 7"]);
        assert_eq!(at(None, tcp, Families { ipv6: routed, ..BOTH }), ["any 7", ":: 0"]);
        // A network with a default IPv4 host address does not publish on IPv6.
        let local = Some(Ipv4Addr::LOCALHOST);
        assert_eq!(at(None, tcp, Families { usual: local, ..BOTH }), ["127.0.0.1 7"]);
        // The host's loopback reaches a container without IPv4 through a relay.
        assert_eq!(at(None, tcp, IPV6), ["127.0.0.1 7", ":: 7"]);
        assert_eq!(at(Some("127.0.0.1"), tcp, IPV6), ["127.0.0.1 7"]);
        assert_eq!(at(None, tcp, Families { usual: local, ..IPV6 }), ["127.0.0.1 7"]);
        assert_eq!(at(None, Protocol::Sctp, IPV6), [":: 7"]);
        assert_eq!(at(None, tcp, Families { ipv6: routed, ..IPV6 }), [":: 0"]);
        assert_eq!(at(Some("::1"), tcp, IPV4), ["::1 7"]);
        assert_eq!(at(Some("::1"), tcp, BOTH), ["::1 7"]);
    }

    #[test]
    fn exhausted_range_error_names_the_owners() {
        let others = [container("one", vec![binding(None, 8000, false)])];
        let range = PortBinding { host_port_last: Some(8005), ..binding(None, 8000, false) };
        let desired = resolve(&[range], IPV4).unwrap();
        check(&desired, false, others.iter()).unwrap();
        let rejection = range_taken(&desired[0], (8000, 8005), others.iter()).to_string();
        let process = "by another process on this host, or by this container";
        assert_eq!(
            rejection,
            format!(
                "Bind for 0.0.0.0:8000-8005 failed: all ports are allocated (tcp: 8000 by container one, 8001 {process}, \
                 8002 {process}, and 3 more)"
            )
        );
    }

    proptest! {
        #[test]
        fn every_random_port_is_tried_once(draw: u16) {
            let all: BTreeSet<u16> = candidates(draw).collect();
            prop_assert_eq!(all.len(), 60999 - 32768 + 1);
            prop_assert_eq!((all.first(), all.last()), (Some(&32768), Some(&60999)));
        }
    }
}
