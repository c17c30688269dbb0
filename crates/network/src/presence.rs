//! What this host's networks have in the kernel, found by names alone.

use stack_netlink::Rtnetlink;

use crate::NetworkConfig;
use crate::encryption::Slot;
use crate::kernel::{self, KernelError, Rules, refused};
use crate::overlay::{OverlayConfig, is_own_link};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OwnLink {
    pub index: u32,
    pub name: String,
    /// The host routes packets from it, so firewalls see its name. The others are ports of a bridge.
    pub is_routed: bool,
}

/// The links of local networks with this prefix, of overlay networks and of tunnels.
///
/// # Errors
/// Fails if the kernel does not list its links.
pub fn present_links(prefix: &str) -> Result<Vec<OwnLink>, KernelError> {
    let (local, overlay) = (kernel::own_links(prefix)?, OverlayConfig::default().prefix);
    let tunnels = Slot::BOTH.map(|slot| slot.link(&overlay));
    let links = Rtnetlink::open().and_then(|connection| connection.links());
    let links = links.map_err(refused(|| "list the host's links".to_owned()))?.into_iter();
    let own = links
        .filter(|link| local.contains(&link.name) || is_own_link(&overlay, &link.name) || tunnels.contains(&link.name));
    Ok(own.map(|link| OwnLink { index: link.index, is_routed: link.master.is_none(), name: link.name }).collect())
}

/// Removes our tables, our rules in other firewalls, and our links. The records stay, and the next daemon makes all of it again.
/// Returns every failure.
#[must_use]
pub fn remove_from_kernel(config: &NetworkConfig) -> Vec<KernelError> {
    let mut failures = Vec::new();
    match present_links(&config.prefix) {
        Ok(links) => failures.extend(links.iter().filter_map(|link| kernel::delete_link(&link.name).err())),
        Err(error) => failures.push(error),
    }
    for table in [&config.table, &OverlayConfig::default().table] {
        failures.extend(Rules::open(None).and_then(|rules| rules.remove(table)).err());
        failures.extend(kernel::close_firewalls(table).err());
    }
    failures
}
