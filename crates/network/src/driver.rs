//! Pure. Network drivers: a host bridge, or sub-interfaces of a host interface.

use serde::{Deserialize, Serialize};

use super::request::{MAX_LINK_NAME, NetworkRecord};

/// Valid VLAN ids. 0 and 4095 are reserved (IEEE 802.1Q).
const VLANS: std::ops::RangeInclusive<u16> = 1..=4094;

/// Number of characters of the network id in the name of a generated parent interface.
const SHORT_ID: usize = 12;

/// How a network connects its containers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Driver {
    /// A host bridge, with external connectivity through NAT and routing.
    #[default]
    Bridge,
    /// Sub-interfaces of a host interface. Each container appears as a separate machine with its own MAC address.
    Macvlan {
        /// The host interface. `None`: a dummy interface is created.
        parent: Option<String>,
        mode: MacvlanMode,
    },
    /// Like macvlan, but all containers share the parent's MAC address.
    Ipvlan {
        /// The host interface. `None`: a dummy interface is created.
        parent: Option<String>,
        mode: IpvlanMode,
        reach: IpvlanReach,
    },
}

/// Determines what the containers of a macvlan network can reach.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MacvlanMode {
    /// Containers can reach each other and the parent's network.
    #[default]
    Bridge,
    /// Containers can reach only the parent's network.
    Private,
    /// All traffic goes to the parent's network, whose switch must hairpin traffic between containers.
    Vepa,
    /// A single container receives the parent's traffic.
    Passthru,
}

/// The network layer at which an ipvlan network operates.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IpvlanMode {
    /// Frames are switched, with normal Ethernet neighbour discovery.
    #[default]
    L2,
    /// The host's kernel routes packets, without broadcasts. Other machines need routes to the containers.
    L3,
    /// Like L3, but through the host's firewall and conntrack.
    L3s,
}

/// Determines what the containers of an ipvlan network can reach.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IpvlanReach {
    /// Containers can reach each other and the parent's network.
    #[default]
    Bridge,
    /// Containers can reach only the parent's network.
    Private,
    /// All traffic goes to the parent's network, whose switch must hairpin traffic between containers.
    Vepa,
}

/// A parent interface that is created on demand.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GeneratedParent {
    /// A dummy interface without connectivity.
    Dummy,
    /// A VLAN on a host interface.
    Vlan {
        /// The underlying interface.
        of: String,
        id: u16,
    },
}

impl Driver {
    /// The driver name as Docker spells it.
    #[must_use]
    pub const fn as_str(&self) -> &'static str {
        match self {
            Self::Bridge => "bridge",
            Self::Macvlan { .. } => "macvlan",
            Self::Ipvlan { .. } => "ipvlan",
        }
    }

    /// Whether the containers are on a host bridge, which supports published ports.
    #[must_use]
    pub const fn is_bridge(&self) -> bool {
        matches!(self, Self::Bridge)
    }

    /// The requested parent interface.
    #[must_use]
    pub fn parent(&self) -> Option<&str> {
        match self {
            Self::Bridge => None,
            Self::Macvlan { parent, .. } | Self::Ipvlan { parent, .. } => parent.as_deref(),
        }
    }

    /// Whether the network has no gateway, so that the default route only names the interface.
    #[must_use]
    pub const fn routes_by_interface(&self) -> bool {
        matches!(self, Self::Ipvlan { mode: IpvlanMode::L3 | IpvlanMode::L3s, .. })
    }

    /// Whether the network allows only one container.
    #[must_use]
    pub const fn is_for_one(&self) -> bool {
        matches!(self, Self::Macvlan { mode: MacvlanMode::Passthru, .. })
    }
}

/// Validates the parent interface name. Uses Docker's messages where they exist.
pub fn check(driver: &Driver) -> Result<(), String> {
    let Some(parent) = driver.parent() else { return Ok(()) };
    if parent == "lo" {
        return Err(format!("loopback interface is not a valid {} parent link", driver.as_str()));
    }
    let plain = |character: char| character.is_ascii_graphic() && !matches!(character, '/' | ':');
    if parent.is_empty() || parent.len() > MAX_LINK_NAME || !parent.chars().all(plain) || parent.starts_with('.') {
        return Err(format!(
            "invalid parent `{parent}`: expected the name of an interface on this host, 1 to {MAX_LINK_NAME} \
             characters without `/`, `:` or spaces"
        ));
    }
    Ok(())
}

/// The name of the dummy interface created for a network without a parent.
pub fn dummy_name(id: &str) -> String {
    format!("dm-{}", id.chars().take(SHORT_ID).collect::<String>())
}

/// Parses the name of a missing parent as a VLAN: `eth0.10` is VLAN 10 on `eth0`.
///
/// # Errors
/// Fails if the name does not denote a valid VLAN.
pub fn vlan_of(parent: &str) -> Result<GeneratedParent, String> {
    let Some((of, id)) = parent.rsplit_once('.').filter(|(of, _)| !of.is_empty()) else {
        return Err("only VLAN interfaces, such as eth0.10, can be created automatically".to_owned());
    };
    match id.parse::<u16>() {
        Ok(number) if VLANS.contains(&number) && number.to_string() == id => {
            Ok(GeneratedParent::Vlan { of: of.to_owned(), id: number })
        }
        _ => Err(format!("vlan id must be between {} and {}, received: {id}", VLANS.start(), VLANS.end())),
    }
}

/// Checks that a parent can be shared with the networks that already use it, with Docker's messages. Macvlan networks
/// can share a parent except in passthru mode; ipvlan networks cannot.
pub fn check_shared<'a>(
    driver: &Driver,
    parent: &str,
    others: impl Iterator<Item = &'a NetworkRecord>,
) -> Result<(), String> {
    for other in others.filter(|other| !other.settings.driver.is_bridge() && other.link == parent) {
        let (name, kind) = (&other.name, other.settings.driver.as_str());
        match (driver, &other.settings.driver) {
            (_, theirs) if theirs.is_for_one() => {
                return Err(format!(
                    "{kind} network {name} is already using parent interface {parent} in mode passthru"
                ));
            }
            (ours, _) if ours.is_for_one() => {
                return Err(format!(
                    "cannot use mode passthru, {kind} network {name} is already using parent interface {parent}"
                ));
            }
            (Driver::Ipvlan { .. }, Driver::Ipvlan { .. }) => {
                return Err(format!("network {name} is already using parent interface {parent}"));
            }
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::NetworkSettings;

    fn macvlan(mode: MacvlanMode) -> Driver {
        Driver::Macvlan { parent: Some("eth0".to_owned()), mode }
    }

    fn ipvlan() -> Driver {
        Driver::Ipvlan { parent: Some("eth0".to_owned()), mode: IpvlanMode::L2, reach: IpvlanReach::Bridge }
    }

    #[test]
    fn vlan_is_parsed_from_its_name() {
        assert_eq!(vlan_of("eth0.10"), Ok(GeneratedParent::Vlan { of: "eth0".to_owned(), id: 10 }));
        assert_eq!(vlan_of("a.b.4094"), Ok(GeneratedParent::Vlan { of: "a.b".to_owned(), id: 4094 }));
        for (wrong, text) in [
            ("eth1", "such as eth0.10"),
            (".10", "such as eth0.10"),
            ("eth0.0", "received: 0"),
            ("eth0.4095", "received: 4095"),
            ("eth0.010", "received: 010"),
            ("eth0.x", "received: x"),
        ] {
            assert!(vlan_of(wrong).unwrap_err().contains(text), "{wrong}");
        }
        assert_eq!(dummy_name("0123456789abcdef"), "dm-0123456789ab");
    }

    #[test]
    fn invalid_parents_are_rejected() {
        let on = |parent: &str| Driver::Macvlan { parent: Some(parent.to_owned()), mode: MacvlanMode::Bridge };
        check(&on("eth0.10")).unwrap();
        check(&Driver::Bridge).unwrap();
        for (wrong, text) in
            [("lo", "loopback interface is not"), ("a/b", "invalid parent `a/b`"), ("", "invalid parent ``")]
        {
            assert!(check(&on(wrong)).unwrap_err().contains(text), "{wrong}");
        }
    }

    #[test]
    fn parent_sharing_depends_on_driver_and_mode() {
        let having = |driver: Driver| NetworkRecord {
            settings: NetworkSettings { driver, ..NetworkSettings::default() },
            ..NetworkRecord::new("old", "eth0", "10.0.0.0/24".parse().unwrap(), "10.0.0.1".parse().unwrap())
        };
        let rejected = |new: Driver, old: Driver| check_shared(&new, "eth0", [having(old)].iter()).err();
        assert_eq!(rejected(macvlan(MacvlanMode::Bridge), macvlan(MacvlanMode::Private)), None);
        assert_eq!(rejected(macvlan(MacvlanMode::Passthru), Driver::Bridge), None);
        assert_eq!(
            rejected(macvlan(MacvlanMode::Bridge), macvlan(MacvlanMode::Passthru)).unwrap(),
            "macvlan network old is already using parent interface eth0 in mode passthru"
        );
        assert_eq!(
            rejected(macvlan(MacvlanMode::Passthru), macvlan(MacvlanMode::Bridge)).unwrap(),
            "cannot use mode passthru, macvlan network old is already using parent interface eth0"
        );
        assert_eq!(rejected(ipvlan(), ipvlan()).unwrap(), "network old is already using parent interface eth0");
        assert_eq!(check_shared(&ipvlan(), "eth1", [having(ipvlan())].iter()), Ok(()));
    }
}
