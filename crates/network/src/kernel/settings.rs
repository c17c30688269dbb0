//! Kernel settings that netlink does not cover: the network namespace's `/proc/sys/net`.

use std::fs;
use std::fs::File;
use std::io;
use std::path::Path;

use super::{KernelError, inside, refused};
use crate::forwarding::NO_DETECTION;

/// Sets the sysctls of a new bridge before it is brought up. The bridge ignores router advertisements from containers,
/// has IPv6 only if the network does, and routes packets from 127.0.0.1 so that published ports work on loopback.
pub fn prepare_bridge(host: &File, bridge: &str, ipv6: bool) -> io::Result<()> {
    inside(host, || {
        set(&format!("/proc/sys/net/ipv4/conf/{bridge}/route_localnet"), "1")?;
        // A kernel without IPv6 has no such directory.
        let directory = format!("/proc/sys/net/ipv6/conf/{bridge}");
        if Path::new(&directory).is_dir() {
            set(&format!("{directory}/accept_ra"), "0")?;
            set(&format!("{directory}/accept_dad"), NO_DETECTION)?;
            set(&format!("{directory}/disable_ipv6"), if ipv6 { "0" } else { "1" })?;
        }
        Ok(())
    })
}

/// Sets the sysctls of a container's interface, inside its namespace, before it is brought up.
pub fn prepare_interface(netns: &File, interface: &str, ipv6: bool) -> io::Result<()> {
    inside(netns, || {
        let directory = format!("/proc/sys/net/ipv6/conf/{interface}");
        if Path::new(&directory).is_dir() {
            set(&format!("{directory}/accept_ra"), "0")?;
            set(&format!("{directory}/disable_ipv6"), if ipv6 { "0" } else { "1" })?;
        }
        Ok(())
    })
}

/// Enables IP forwarding.
pub fn enable_ip_forwarding(host: &File, ipv6: bool) -> Result<(), KernelError> {
    inside(host, || {
        set("/proc/sys/net/ipv4/ip_forward", "1")?;
        if ipv6 { enable_ipv6_forwarding() } else { Ok(()) }
    })
    .map_err(refused(|| "enable IP forwarding; enable it on the host if stackd lacks permission".to_owned()))
}

/// Enables IPv6 forwarding. A forwarding host ignores router advertisements by default, so links that accept them are
/// first configured to keep doing so. Does nothing on a kernel without IPv6.
pub fn enable_ipv6_forwarding() -> io::Result<()> {
    let all = "/proc/sys/net/ipv6/conf/all/forwarding";
    if !Path::new(all).exists() || is(all, "1") {
        return Ok(());
    }
    for entry in fs::read_dir("/proc/sys/net/ipv6/conf")? {
        let accept = entry?.path().join("accept_ra");
        if is(&accept, "1") {
            fs::write(accept, "2")?;
        }
    }
    fs::write(all, "1")
}

fn is(path: impl AsRef<Path>, value: &str) -> bool {
    fs::read_to_string(path).is_ok_and(|present| present.trim() == value)
}

/// Sets a sysctl. Reads it first, so that a read-only `/proc/sys` is fine if the value is already correct.
fn set(path: &str, value: &str) -> io::Result<()> {
    if is(path, value) {
        return Ok(());
    }
    fs::write(path, value).map_err(|error| io::Error::new(error.kind(), format!("write `{value}` to {path}: {error}")))
}
