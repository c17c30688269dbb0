//! Pure. The desired tunnels of a host.

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use stack_tunnel::PrivateKey;
use stack_tunnel::protocol::Peer;

/// The default for the first of the two UDP ports that carry encrypted traffic between hosts.
pub const DEFAULT_PORT: u16 = 4794;

/// Bytes of the underlay MTU used by WireGuard and its outer headers, over IPv4.
pub const OVERHEAD_IPV4: u32 = 60;
/// The same overhead over IPv6.
pub const OVERHEAD_IPV6: u32 = 80;

/// The WireGuard implementation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Implementation {
    /// In-kernel WireGuard.
    Kernel,
    /// `stack-tunnel`.
    UserSpace,
}

/// Tunnel configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TunnelsConfig {
    /// The first of two consecutive UDP ports.
    pub port: u16,
    /// The `stack-tunnel` binary.
    pub program: PathBuf,
    /// `None`: use the kernel if possible, otherwise user space.
    pub implementation: Option<Implementation>,
}

impl Default for TunnelsConfig {
    fn default() -> Self {
        Self { port: DEFAULT_PORT, program: PathBuf::from("/usr/local/bin/stack-tunnel"), implementation: None }
    }
}

/// One of the two interfaces that a host has during key rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Slot {
    /// The interface on the first port.
    First,
    /// The interface on the next port.
    Second,
}

impl Slot {
    pub const BOTH: [Self; 2] = [Self::First, Self::Second];

    #[must_use]
    pub const fn other(self) -> Self {
        match self {
            Self::First => Self::Second,
            Self::Second => Self::First,
        }
    }

    /// The name of the slot's interface.
    #[must_use]
    pub fn link(self, prefix: &str) -> String {
        format!("{prefix}w{}", self as u8)
    }

    /// The port that the slot's interface listens on.
    #[must_use]
    pub const fn port(self, first: u16) -> u16 {
        first.saturating_add(self as u16)
    }
}

/// A key of this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OwnKey {
    pub private_key: PrivateKey,
    /// The interface that uses this key.
    pub slot: Slot,
}

/// The host's complete encryption settings, replaced as a whole on each change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Encryption {
    /// One key, or two during rotation. The first is used for sending.
    pub keys: Vec<OwnKey>,
    /// The interfaces' MTU in bytes: the underlay MTU minus the WireGuard overhead.
    pub mtu: u16,
    /// All keys of all peer hosts.
    pub peers: BTreeSet<Peer>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_have_distinct_names_and_ports() {
        assert_eq!(Slot::BOTH.map(|slot| slot.link("stack")), ["stackw0", "stackw1"]);
        assert_eq!(Slot::BOTH.map(|slot| slot.port(4794)), [4794, 4795]);
        assert!(Slot::BOTH.iter().all(|slot| slot.other() != *slot && slot.other().other() == *slot));
        assert!(Slot::BOTH.iter().all(|slot| !crate::overlay::is_own_link("stack", &slot.link("stack"))));
    }
}
