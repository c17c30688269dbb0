//! Pure. Addresses released by tasks or containers that have ended. When a host fails, connections to its tasks are not
//! closed. Packets to a released address are rejected, so that the client gets an error immediately instead of a TCP
//! timeout.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;

use ipnet::IpNet;
use stack_netlink::nftables::{Action, AddressFamily, Condition, Map, Part, PartType, Rule, Value, ValueType};

use stack_oci::Protocol;

/// The maximum number of released addresses kept for each network. The oldest are dropped first.
const MAX_ADDRESSES: usize = 256;
/// The names of the nftables sets, by address family.
const LOST: [&str; 2] = ["lost4", "lost6"];

/// Released addresses of each network, the oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReleasedAddresses(BTreeMap<String, VecDeque<IpAddr>>);

impl ReleasedAddresses {
    /// Records the addresses that a network has released, and drops those that are `present` again.
    pub fn look(&mut self, network: &str, present: &BTreeSet<IpAddr>, went: impl IntoIterator<Item = IpAddr>) {
        let lost = self.0.entry(network.to_owned()).or_default();
        lost.retain(|address| !present.contains(address));
        lost.extend(went);
        let max = lost.len().saturating_sub(MAX_ADDRESSES);
        lost.drain(..max);
    }

    /// Drops the addresses that a network had before it was created again with other subnets. Another network may get them, and
    /// the host's sets apply to all.
    pub fn limit_to(&mut self, network: &str, subnets: &[IpNet]) {
        if let Some(lost) = self.0.get_mut(network) {
            lost.retain(|address| subnets.iter().any(|subnet| subnet.contains(address)));
        }
    }

    /// Whether one of these addresses counts as released on the network.
    pub fn has_any(&self, network: &str, addresses: &BTreeSet<IpAddr>) -> bool {
        self.0.get(network).into_iter().flatten().any(|address| addresses.contains(address))
    }

    /// Drops the entries of networks for which `is_there` is false.
    pub fn retain(&mut self, is_there: impl Fn(&str) -> bool) {
        self.0.retain(|network, lost| is_there(network) && !lost.is_empty());
    }

    /// The nftables sets with the released addresses of these networks.
    pub fn sets<'a>(&self, networks: impl IntoIterator<Item = &'a String>) -> [Map; 2] {
        let lost: BTreeSet<IpAddr> =
            networks.into_iter().filter_map(|network| self.0.get(network)).flatten().copied().collect();
        AddressFamily::BOTH.map(|family| {
            let of_family = lost.iter().filter(|address| AddressFamily::of(**address) == family);
            Map {
                name: LOST[family as usize],
                key: match family {
                    AddressFamily::Ipv4 => &[PartType::Ipv4],
                    AddressFamily::Ipv6 => &[PartType::Ipv6],
                },
                value: ValueType::Nothing,
                elements: of_family.map(|&address| (vec![Part::from(address)], Value::Member)).collect(),
            }
        })
    }
}

/// Rules that reject packets to released addresses. Their chain must come after address translation.
pub fn rules() -> Vec<Rule> {
    [connection_rules(), rejections()].concat()
}

/// The first part of [`rules`]: for established connections, and for attempts whose destination this network namespace has translated.
pub fn connection_rules() -> Vec<Rule> {
    let of_family = |family| {
        [
            tcp(family, &[Condition::Established], Action::Reset),
            // The conntrack entry of this attempt is deleted soon, and its next SYN goes to another backend.
            tcp(family, &[Condition::DestinationTranslated], Action::Drop),
        ]
    };
    AddressFamily::BOTH.into_iter().flat_map(of_family).collect()
}

/// The second part of [`rules`]: for all other packets.
pub fn rejections() -> Vec<Rule> {
    let of_family = |family| {
        [tcp(family, &[], Action::Reset), Rule { conditions: vec![is_released(family)], action: Action::Refuse }]
    };
    AddressFamily::BOTH.into_iter().flat_map(of_family).collect()
}

const fn is_released(family: AddressFamily) -> Condition {
    Condition::DestinationIn(family, LOST[family as usize])
}

fn tcp(family: AddressFamily, more: &[Condition], action: Action) -> Rule {
    Rule { conditions: [&[is_released(family), Condition::Protocol(Protocol::Tcp.number())], more].concat(), action }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(last: u16) -> IpAddr {
        let [high, low] = last.to_be_bytes();
        IpAddr::from([10, 0, high, low])
    }

    fn lost(lost: &ReleasedAddresses) -> Vec<String> {
        let networks = ["net".to_owned()];
        let [ipv4, ipv6] = lost.sets(&networks);
        ipv4.elements.keys().chain(ipv6.elements.keys()).map(|key| key[0].to_string()).collect()
    }

    #[test]
    fn address_stays_released_until_it_is_reused() {
        let mut all = ReleasedAddresses::default();
        all.look("net", &BTreeSet::new(), [address(1), address(2)]);
        all.look("other", &BTreeSet::new(), [address(3)]);
        assert_eq!(lost(&all), ["10.0.0.1", "10.0.0.2"]);
        assert!(
            all.has_any("net", &BTreeSet::from([address(2)])) && !all.has_any("net", &BTreeSet::from([address(3)]))
        );
        all.look("net", &BTreeSet::from([address(1)]), []);
        assert_eq!(lost(&all), ["10.0.0.2"]);
        all.retain(|network| network == "other");
        assert!(lost(&all).is_empty());
    }

    #[test]
    fn addresses_of_a_former_subnet_are_not_rejected() {
        let mut all = ReleasedAddresses::default();
        all.look("net", &BTreeSet::new(), [address(131), address(3)]);
        all.limit_to("net", &["10.0.0.0/26".parse().expect("a subnet")]);
        assert_eq!(lost(&all), ["10.0.0.3"]);
    }

    #[test]
    fn most_recently_released_addresses_are_kept() {
        let mut all = ReleasedAddresses::default();
        for number in 0..2 * u16::try_from(MAX_ADDRESSES).expect("small") {
            all.look("net", &BTreeSet::new(), [address(number)]);
        }
        assert_eq!(lost(&all).len(), MAX_ADDRESSES);
        assert_eq!(lost(&all)[0], "10.0.1.0");
    }
}
