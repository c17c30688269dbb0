//! Pure. Allocates subnets for networks and addresses for containers.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use sha2::{Digest as _, Sha256};

/// The first subnet in the pools that overlaps neither another network nor a host route.
#[must_use]
pub fn choose_subnet(pools: &[Ipv4Net], subnet_length: u8, taken: &[Ipv4Net]) -> Option<Ipv4Net> {
    pools.iter().find_map(|pool| {
        // A pool smaller than the subnet size yields nothing.
        let subnets = pool.trunc().subnets(subnet_length).ok()?;
        first_free(subnets, taken)
    })
}

fn first_free(subnets: impl Iterator<Item = Ipv4Net>, taken: &[Ipv4Net]) -> Option<Ipv4Net> {
    let mut beyond: Option<u32> = None;
    for subnet in subnets {
        // Skip a route that covers many subnets in one step instead of comparing it with each.
        if beyond.is_some_and(|last| u32::from(subnet.network()) <= last) {
            continue;
        }
        match taken.iter().find(|other| overlap(**other, subnet)) {
            None => return Some(subnet),
            Some(other) => beyond = Some(u32::from(other.broadcast())),
        }
    }
    None
}

/// Whether two subnets overlap. Default routes cover everything and are therefore ignored.
#[must_use]
pub fn overlap(one: Ipv4Net, other: Ipv4Net) -> bool {
    one.prefix_len() > 0 && other.prefix_len() > 0 && (one.contains(&other.network()) || other.contains(&one.network()))
}

/// Overlap check for either address family.
#[must_use]
pub fn meet(one: IpNet, other: IpNet) -> bool {
    one.prefix_len() > 0 && other.prefix_len() > 0 && (one.contains(&other) || other.contains(&one))
}

/// An unused /64 of unique local addresses (RFC 4193). Its 56 random bits come from `draw`.
#[must_use]
pub fn choose_subnet6(draw: u64, taken: &[IpNet]) -> Option<Ipv6Net> {
    const FREE_BITS: u64 = (1 << 56) - 1;
    // With 2^56 subnets, the next one is free unless a larger prefix covers the whole area.
    (0..1024).find_map(|step| {
        let bits = (0xfd_u128 << 120) | (u128::from(draw.wrapping_add(step) & FREE_BITS) << 64);
        let subnet = Ipv6Net::new(Ipv6Addr::from_bits(bits), 64).ok()?;
        let is_free = |other: &IpNet| !meet(*other, IpNet::V6(subnet));
        taken.iter().all(is_free).then_some(subnet)
    })
}

/// The bridge's IPv6 address: the first after the subnet-router anycast address.
#[must_use]
pub fn gateway6(subnet: Ipv6Net) -> Ipv6Addr {
    Ipv6Addr::from_bits(subnet.network().to_bits().saturating_add(1))
}

/// Picks a free IPv6 address in `range`, a part of the subnet. If the container has an IPv4 address, the same offset is
/// used, so that the IPv6 address always maps to the same MAC address (which derives from the IPv4 address). Otherwise
/// picks the next free address after `last`, wrapping around.
#[must_use]
pub fn choose_address6(
    subnet: Ipv6Net,
    range: Ipv6Net,
    taken: &BTreeSet<Ipv6Addr>,
    beside: Option<(Ipv4Net, Ipv4Addr)>,
    last: Option<Ipv6Addr>,
) -> Option<Ipv6Addr> {
    let alike = beside.map(|(net, address)| {
        let place = u32::from(address).saturating_sub(u32::from(net.network()));
        Ipv6Addr::from_bits(subnet.network().to_bits().saturating_add(u128::from(place)))
    });
    let is_free =
        |address: &Ipv6Addr| is_host6(subnet, *address) && range.contains(address) && !taken.contains(address);
    let (first, end) = (range.network().to_bits(), range.broadcast().to_bits());
    // This many candidates must include a free one, unless the range ends first.
    let max = u128::try_from(taken.len()).unwrap_or(u128::MAX).saturating_add(2);
    let from = |start: u128| start..=start.saturating_add(max).min(end);
    let after = last.filter(|last| range.contains(last)).map(|last| from(last.to_bits().saturating_add(1)));
    let in_order = after.into_iter().flatten().chain(from(first)).map(Ipv6Addr::from_bits);
    alike.into_iter().chain(in_order).find(is_free)
}

/// Whether this IPv6 address is assignable in the subnet. The subnet's first address is reserved for subnet-router
/// anycast.
#[must_use]
pub fn is_host6(subnet: Ipv6Net, address: Ipv6Addr) -> bool {
    subnet.contains(&address) && address != subnet.network()
}

/// Whether this address, of either family, is assignable in the subnet.
#[must_use]
pub fn can_have(subnet: IpNet, address: IpAddr) -> bool {
    match (subnet, address) {
        (IpNet::V4(subnet), IpAddr::V4(address)) => is_host(subnet, address),
        (IpNet::V6(subnet), IpAddr::V6(address)) => is_host6(subnet, address),
        (IpNet::V4(_), IpAddr::V6(_)) | (IpNet::V6(_), IpAddr::V4(_)) => false,
    }
}

/// The first assignable address of a subnet of either family.
#[must_use]
pub fn first(subnet: IpNet) -> IpAddr {
    match subnet {
        IpNet::V4(subnet) => IpAddr::V4(gateway(subnet)),
        IpNet::V6(subnet) => IpAddr::V6(gateway6(subnet)),
    }
}

/// The first and last assignable address. Excludes the network and broadcast addresses, except in a /31 (RFC 3021).
fn usable(subnet: Ipv4Net) -> (u32, u32) {
    let (first, last) = (u32::from(subnet.network()), u32::from(subnet.broadcast()));
    if subnet.prefix_len() >= 31 { (first, last) } else { (first + 1, last - 1) }
}

/// The bridge's address: the first of the subnet.
#[must_use]
pub fn gateway(subnet: Ipv4Net) -> Ipv4Addr {
    Ipv4Addr::from(usable(subnet).0)
}

/// Picks the next free address after `last` in `range`, a part of the subnet, wrapping around. A released address is
/// therefore reused last, so that traffic for its previous owner does not reach the new one.
#[must_use]
pub fn choose_address(
    subnet: Ipv4Net,
    range: Ipv4Net,
    taken: &BTreeSet<Ipv4Addr>,
    last: Option<Ipv4Addr>,
) -> Option<Ipv4Addr> {
    let (first, last_usable) = usable(subnet);
    let first = u32::from(range.network()).max(first);
    let end = u32::from(range.broadcast()).min(last_usable).saturating_add(1).max(first);
    let start = last.map_or(first, |last| u32::from(last).saturating_add(1)).clamp(first, end);
    (start..end).chain(first..start).map(Ipv4Addr::from).find(|address| !taken.contains(address))
}

/// Whether this address is assignable in the subnet.
#[must_use]
pub fn is_host(subnet: Ipv4Net, address: Ipv4Addr) -> bool {
    let (first, last) = usable(subnet);
    (first..=last).contains(&u32::from(address))
}

/// Derives a locally administered MAC address from an IP address. The mapping is fixed, so neighbour caches never go
/// stale.
#[must_use]
pub const fn link_address(address: Ipv4Addr) -> [u8; 6] {
    let [first, second, third, fourth] = address.octets();
    [0x02, 0x53, first, second, third, fourth]
}

/// Derives the MAC address of an interface without IPv4 from a unique value, such as its IPv6 address. The second byte
/// differs from that of all interfaces with IPv4.
#[must_use]
pub fn link_address_of(what: &[u8]) -> [u8; 6] {
    let digest = Sha256::digest(what);
    let [first, second, third, fourth, fifth, ..] = <[u8; 32]>::from(digest);
    [0x02, first | 0x80, second, third, fourth, fifth]
}

/// The name of the host-side veth for the interface with this address. Unique because the address is.
#[must_use]
pub fn link_name(prefix: &str, address: Ipv4Addr) -> String {
    format!("{prefix}{:08x}", u32::from(address))
}

/// The host-side veth name for an interface without IPv4, avoiding `taken`. It corresponds to an address in 0.0.0.0/8,
/// so it cannot collide with the name for an assignable IPv4 address.
#[must_use]
pub fn link_name6(prefix: &str, address: Ipv6Addr, taken: impl Fn(&str) -> bool) -> Option<String> {
    (0..1024_u16).find_map(|attempt| {
        let digest = Sha256::new().chain_update(address.octets()).chain_update(attempt.to_be_bytes()).finalize();
        let [first, second, third, ..] = <[u8; 32]>::from(digest);
        let name = link_name(prefix, Ipv4Addr::new(0, first, second, third));
        (!taken(&name)).then_some(name)
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn net(text: &str) -> Ipv4Net {
        text.parse().unwrap()
    }

    #[test]
    fn subnet_that_overlaps_a_route_is_skipped() {
        let pools = [net("172.30.0.0/16"), net("172.29.0.0/16")];
        assert_eq!(choose_subnet(&pools, 24, &[]), Some(net("172.30.0.0/24")));
        assert_eq!(choose_subnet(&pools, 24, &[net("172.30.0.128/25")]), Some(net("172.30.1.0/24")));
        assert_eq!(choose_subnet(&pools, 24, &[net("172.30.0.0/15")]), Some(net("172.29.0.0/24")));
        assert_eq!(choose_subnet(&pools, 24, &[net("0.0.0.0/0")]), Some(net("172.30.0.0/24")));
        assert_eq!(choose_subnet(&pools, 24, &[net("172.16.0.0/12")]), None);
    }

    #[test]
    fn released_address_is_reused_last() {
        let subnet = net("10.0.0.0/29");
        let mut taken = BTreeSet::from([gateway(subnet)]);
        let mut last = None;
        let mut seen = Vec::new();
        for _ in 0..7 {
            last = choose_address(subnet, subnet, &taken, last);
            seen.push(last.unwrap().octets()[3]);
        }
        assert_eq!(seen, [2, 3, 4, 5, 6, 2, 3]);
        taken.extend((2..=6).map(|host| Ipv4Addr::new(10, 0, 0, host)));
        assert_eq!(choose_address(subnet, subnet, &taken, last), None);
        let range = net("10.0.0.4/30");
        assert_eq!(choose_address(subnet, range, &BTreeSet::new(), None), Some(Ipv4Addr::new(10, 0, 0, 4)));
        assert_eq!(choose_address(subnet, range, &taken, None), None, "the last address is the broadcast");
    }

    #[test]
    fn both_addresses_of_a_slash_31_are_allocated() {
        let subnet = net("192.168.135.0/31");
        let [zero, one] = [0, 1].map(|last| Ipv4Addr::new(192, 168, 135, last));
        assert_eq!(gateway(subnet), zero);
        assert_eq!(choose_address(subnet, subnet, &BTreeSet::from([zero]), None), Some(one));
        assert_eq!(choose_address(subnet, subnet, &BTreeSet::from([one]), Some(one)), Some(zero));
        assert_eq!(choose_address(subnet, subnet, &BTreeSet::from([zero, one]), None), None);
        assert!(is_host(subnet, zero) && is_host(subnet, one) && !is_host(subnet, Ipv4Addr::new(192, 168, 135, 2)));
    }

    #[test]
    fn ipv6_address_uses_the_ipv4_offset_if_possible() {
        let subnet: Ipv6Net = "fd00:1::/64".parse().unwrap();
        let beside = Some((net("10.1.0.0/23"), Ipv4Addr::new(10, 1, 1, 2)));
        let at = |text: &str| text.parse::<Ipv6Addr>().unwrap();
        let mut taken = BTreeSet::from([gateway6(subnet)]);
        assert_eq!(choose_address6(subnet, subnet, &taken, beside, None), Some(at("fd00:1::102")));
        taken.insert(at("fd00:1::102"));
        assert_eq!(choose_address6(subnet, subnet, &taken, beside, None), Some(at("fd00:1::2")));
        let range: Ipv6Net = "fd00:1::8/126".parse().unwrap();
        for last in ["8", "9", "a", "b"] {
            let address = at(&format!("fd00:1::{last}"));
            assert_eq!(choose_address6(subnet, range, &taken, beside, None), Some(address));
            taken.insert(address);
        }
        assert_eq!(choose_address6(subnet, range, &taken, beside, None), None);
        // Without IPv4, allocation continues after the last address, so a released one is reused last.
        let taken = BTreeSet::from([gateway6(subnet), at("fd00:1::3")]);
        assert_eq!(choose_address6(subnet, subnet, &taken, None, None), Some(at("fd00:1::2")));
        assert_eq!(choose_address6(subnet, subnet, &taken, None, Some(at("fd00:1::2"))), Some(at("fd00:1::4")));
        let end = Some(at("fd00:1::ffff:ffff:ffff:ffff"));
        assert_eq!(choose_address6(subnet, subnet, &taken, None, end), Some(at("fd00:1::2")));
        assert!(!is_host6(subnet, at("fd00:1::")) && is_host6(subnet, at("fd00:1::1")));
    }

    #[test]
    fn interface_without_ipv4_gets_unique_names() {
        let address: Ipv6Addr = "fd00:1::2".parse().unwrap();
        let first = link_name6("stk", address, |_| false).unwrap();
        assert!(first.len() == 11 && first.starts_with("stk00"), "{first}");
        let second = link_name6("stk", address, |name| name == first).unwrap();
        assert_ne!(first, second);
        assert_eq!(link_name6("stk", address, |_| true), None);
        let mac = link_address_of(&address.octets());
        assert!(mac[0] == 2 && mac[1] >= 0x80 && mac == link_address_of(&address.octets()), "{mac:x?}");
    }

    #[test]
    fn ipv6_subnet_is_unique_local_and_overlaps_nothing() {
        let first = choose_subnet6(u64::MAX, &[]).unwrap();
        assert_eq!(first.to_string(), "fdff:ffff:ffff:ffff::/64");
        assert_eq!(choose_subnet6(u64::MAX, &[first.into()]).unwrap().to_string(), "fd00::/64");
        assert_eq!(choose_subnet6(5, &["::/0".parse().unwrap()]).unwrap().to_string(), "fd00:0:0:5::/64");
        assert_eq!(choose_subnet6(5, &["fd00::/8".parse().unwrap()]), None);
    }

    proptest! {
        #[test]
        fn chosen_subnet_overlaps_nothing(routes in prop::collection::vec((any::<u32>(), 8u8..=30), 0..40), length in 16u8..=29) {
            let pool = net("172.30.0.0/16");
            // Half of the routes are moved into the pool, where they matter.
            let taken: Vec<Ipv4Net> = routes
                .iter()
                .enumerate()
                .map(|(index, &(bits, prefix))| {
                    let bits = if index % 2 == 0 { (bits & 0xffff) | 0xac1e_0000 } else { bits };
                    Ipv4Net::new(Ipv4Addr::from(bits), prefix).unwrap().trunc()
                })
                .collect();
            let free = |subnet: &Ipv4Net| taken.iter().all(|other| !overlap(*other, *subnet));
            // Compare with a linear search: both must return the first free subnet.
            let plain = pool.subnets(length).unwrap().find(|subnet| free(subnet));
            prop_assert_eq!(choose_subnet(&[pool], length, &taken), plain);
        }

        #[test]
        fn address_is_free_in_range_and_neither_gateway_nor_broadcast(hosts in prop::collection::btree_set(0u32..64, 0..64), last in 0u32..64) {
            let subnet = net("10.1.2.0/26");
            let at = |host: u32| Ipv4Addr::from(u32::from(subnet.network()) + host);
            let mut taken: BTreeSet<Ipv4Addr> = hosts.iter().map(|&host| at(host)).collect();
            taken.insert(gateway(subnet));
            match choose_address(subnet, subnet, &taken, Some(at(last))) {
                Some(address) => {
                    prop_assert!(subnet.contains(&address) && !taken.contains(&address));
                    prop_assert!(address != gateway(subnet) && address != subnet.broadcast() && address != subnet.network());
                }
                None => prop_assert!((2..63).all(|host| taken.contains(&at(host)))),
            }
        }
    }
}
