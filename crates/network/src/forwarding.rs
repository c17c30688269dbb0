//! Sysctls for container traffic.

use std::collections::BTreeSet;
use std::fs;
use std::io;

use serde::{Deserialize, Serialize};

use super::kernel;
use super::kernel::settings::enable_ipv6_forwarding;
use super::networks::Networks;

/// The IP forwarding sysctls, by address family.
const FORWARDING: [&str; 2] = ["/proc/sys/net/ipv4/ip_forward", "/proc/sys/net/ipv6/conf/all/forwarding"];

/// The file with the kernel's boot id, which changes on every boot.
const BOOT: &str = "/proc/sys/kernel/random/boot_id";

/// The links from which the host must not forward packets, per address family. Forwarding was disabled on them until it
/// was enabled for containers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClosedLinks {
    /// Empty if the host was already a router.
    pub ipv4: BTreeSet<ClosedLink>,
    pub ipv6: BTreeSet<ClosedLink>,
}

/// A host interface.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClosedLink {
    pub name: String,
    pub is_bridge: bool,
}

/// The forwarding state found by the first daemon after boot. It is saved because later daemons would only see the
/// state after the first one changed it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialForwarding {
    /// The boot id.
    pub boot: String,
    pub closed: ClosedLinks,
}

impl InitialForwarding {
    /// Returns the saved state if it is from this boot, otherwise the current state with these links.
    ///
    /// # Errors
    /// Fails if the sysctls cannot be read.
    pub fn look(noted: Option<Self>, links: impl FnOnce() -> BTreeSet<ClosedLink>) -> io::Result<Self> {
        let boot = fs::read_to_string(BOOT)?.trim().to_owned();
        if let Some(noted) = noted.filter(|noted| noted.boot == boot) {
            return Ok(noted);
        }
        let [off4, off6] = FORWARDING.map(|path| fs::read_to_string(path).is_ok_and(|value| value.trim() == "0"));
        let links = if off4 || off6 { links() } else { BTreeSet::new() };
        let of = |is_off| if is_off { links.clone() } else { BTreeSet::new() };
        Ok(Self { boot, closed: ClosedLinks { ipv4: of(off4), ipv6: of(off6) } })
    }
}

impl Networks {
    /// The links from which the host must not forward.
    pub(super) fn closed(&self) -> &ClosedLinks {
        static NONE: ClosedLinks = ClosedLinks { ipv4: BTreeSet::new(), ipv6: BTreeSet::new() };
        self.closed.get().unwrap_or(&NONE)
    }

    /// Determines the links from which the host did not forward before containers needed IP forwarding.
    pub(super) fn close_links(&self) {
        let links = kernel::other_links(&self.config.prefix).unwrap_or_else(|error| {
            tracing::warn!(
                error = stack_faults::full_text(&error),
                "could not list the host's links; neighbours may be able to route through this host"
            );
            BTreeSet::new()
        });
        let noted = self.records.forwarding();
        match InitialForwarding::look(noted.clone(), || links) {
            Ok(found) => {
                if noted.as_ref() != Some(&found)
                    && let Err(error) = self.records.put_forwarding(&found)
                {
                    tracing::warn!(
                        error = stack_faults::full_text(&error),
                        "could not save the forwarding state; the next daemon will treat the host as a router"
                    );
                }
                let _ = self.closed.set(found.closed);
            }
            Err(error) => tracing::warn!(
                error = stack_faults::full_text(&error),
                "could not determine whether IP forwarding was already enabled"
            ),
        }
    }
}

/// A sysctl could not be set.
#[derive(Debug, thiserror::Error)]
#[error("write `{value}` to {path}; set it on the host if stackd lacks permission")]
pub struct SettingError {
    pub path: String,
    pub value: &'static str,
    pub source: io::Error,
}

/// Enables IP forwarding.
pub fn enable_forwarding() -> Result<(), SettingError> {
    let [ipv4, _] = FORWARDING;
    set(ipv4.to_owned(), "1")
}

/// Enables `route_localnet` on a bridge so that published ports work on 127.0.0.1. The ruleset drops incoming packets
/// with loopback addresses on the bridge.
pub fn route_loopback(bridge: &str) -> Result<(), SettingError> {
    set(format!("/proc/sys/net/ipv4/conf/{bridge}/route_localnet"), "1")
}

/// Disables duplicate address detection on a bridge. Detection takes up to two seconds for the bridge's link-local
/// address once the first container starts. The host sends no neighbour solicitations meanwhile, so the first
/// connections would fail.
pub(crate) const NO_DETECTION: &str = "0";

/// Enables IPv6 forwarding, and enables IPv6 on a bridge without accepting router advertisements from its containers.
///
/// # Errors
/// Fails if a sysctl cannot be changed or the kernel has no IPv6.
pub fn enable_ipv6(bridge: &str) -> Result<(), SettingError> {
    set(format!("/proc/sys/net/ipv6/conf/{bridge}/accept_ra"), "0")?;
    set(format!("/proc/sys/net/ipv6/conf/{bridge}/accept_dad"), NO_DETECTION)?;
    set(format!("/proc/sys/net/ipv6/conf/{bridge}/disable_ipv6"), "0")?;
    enable_ipv6_forwarding().map_err(|source| SettingError {
        path: "/proc/sys/net/ipv6/conf/all/forwarding".to_owned(),
        value: "1",
        source,
    })
}

fn set(path: String, value: &'static str) -> Result<(), SettingError> {
    // Read first, so that a read-only /proc/sys is fine if the value is already correct.
    if fs::read_to_string(&path).is_ok_and(|present| present.trim() == value) {
        return Ok(());
    }
    fs::write(&path, value).map_err(|source| SettingError { path, value, source })
}
