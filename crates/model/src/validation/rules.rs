//! Pure. The rules for single values. [`super::validate`] applies them to a specification; the parser of stack files applies them
//! earlier, where it still knows the position of each value.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use stack_oci::container::LOG_DRIVERS;
use stack_oci::{Ulimit, linux};

/// A rule that a value breaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    /// Follows the quoted value in a message: "is not a capability".
    pub problem: &'static str,
    pub hint: &'static str,
}

pub type Checked = Result<(), Rule>;

pub(super) const fn require(holds: bool, problem: &'static str, hint: &'static str) -> Checked {
    if holds { Ok(()) } else { Err(Rule { problem, hint }) }
}

pub const CONSTRAINT: Rule =
    Rule { problem: "is not a placement constraint", hint: "use `node.labels.disk == ssd` or `node.hostname != db1`" };

/// The minimum memory limit, the same as in Docker.
pub const MIN_MEMORY_BYTES: u64 = 6 * 1024 * 1024;
/// The allowed MTUs. The lower bound is the IPv6 minimum.
pub const MTU_RANGE: RangeInclusive<u32> = 1280..=65_535;
pub const OOM_SCORE_RANGE: RangeInclusive<i32> = -1000..=1000;
pub const PROPAGATIONS: [&str; 6] = ["private", "rprivate", "shared", "rshared", "slave", "rslave"];
pub const VOLUME_OPTIONS: [&str; 3] = ["type", "device", "o"];

pub(super) const OUT_OF_RANGE: &str = "is out of range";

pub fn node_attribute(name: &str) -> Checked {
    require(
        crate::constraint::is_attribute(name),
        "is not a node attribute",
        "use a node label, such as `node.labels.zone`",
    )
}

pub fn capability(name: &str) -> Checked {
    let is_known = linux::is_all_capabilities(name) || linux::capability_number(name).is_some();
    require(is_known, "is not a capability", "use `ALL` or the name of a capability, such as `NET_ADMIN`")
}

pub fn sysctl(name: &str) -> Checked {
    require(
        linux::sysctl_namespace(name).is_some(),
        "is not a namespaced sysctl",
        "set it on the hosts; a container can set `net.*`, `fs.mqueue.*`, `kernel.msg*`, `kernel.sem` and `kernel.shm*`",
    )
}

pub fn signal(name: &str) -> Checked {
    require(
        linux::signal_number(name).is_some(),
        "is not a signal",
        "use a name such as `SIGTERM`, or a number from 1 to 64",
    )
}

/// Validates a log driver name. An empty name selects the default driver.
pub fn log_driver(name: &str) -> Checked {
    require(
        name.is_empty() || LOG_DRIVERS.contains(&name),
        "is not a supported log driver",
        "use `local`, `json-file`, `journald`, `syslog`, `fluentd`, `gelf` or `none`",
    )
}

pub fn volume_driver(name: &str) -> Checked {
    require(
        matches!(name, "" | "local"),
        "is not a supported volume driver",
        "use `local`; its `driver_opts` can mount NFS and other network storage",
    )
}

pub fn ulimit_name(name: &str) -> Checked {
    require(
        linux::ULIMITS.contains(&name),
        "is not a ulimit",
        "use a name from getrlimit(2) in lower case, such as `nofile`",
    )
}

/// Validates a resource limit. A negative limit means unlimited.
pub fn ulimit(Ulimit { soft, hard }: Ulimit) -> Checked {
    require(
        hard < 0 || (0..=hard).contains(&soft),
        "has a soft limit above its hard limit",
        "raise `hard` or lower `soft`",
    )
}

/// Validates a health check test. An empty test selects the image's.
pub fn healthcheck_test(test: &[String]) -> Checked {
    match test.split_first().map(|(kind, command)| (kind.as_str(), command)) {
        None | Some(("NONE", _)) => Ok(()),
        Some(("CMD" | "CMD-SHELL", command)) => {
            require(!command.is_empty(), "has no command", "use `test: [CMD, curl, -f, http://localhost]`")
        }
        Some(_) => Err(Rule {
            problem: "does not begin with `CMD`, `CMD-SHELL` or `NONE`",
            hint: "put `CMD` before the arguments, or use the test as one string",
        }),
    }
}

pub fn absolute_path(path: &str) -> Checked {
    require(path.starts_with('/'), "is not an absolute path", "begin the path with `/`")
}

fn has_parent_component(path: &str) -> bool {
    path.split('/').any(|component| component == "..")
}

pub fn mount_target(path: &str) -> Checked {
    absolute_path(path)?;
    require(!has_parent_component(path), "contains `..`", "remove `..` from the path")?;
    require(path != "/", "is the root directory of the container", "mount it at a directory, such as `/data`")
}

pub fn subpath(path: &str) -> Checked {
    require(
        !path.starts_with('/') && !has_parent_component(path),
        "is outside the mounted directory",
        "use a relative path without `..`",
    )
}

pub fn host_address(address: &str) -> Checked {
    let is_valid = address == "host-gateway" || address.parse::<IpAddr>().is_ok();
    require(is_valid, "is not an IP address", "use an IPv4 or IPv6 address, or `host-gateway`")
}

pub fn memory_limit(bytes: u64) -> Checked {
    require(
        bytes >= MIN_MEMORY_BYTES,
        "is below the minimum of 6 MiB",
        "a number without a unit means bytes: use `64m` for 64 MiB",
    )
}

pub fn mtu(bytes: u32) -> Checked {
    require(
        MTU_RANGE.contains(&bytes),
        OUT_OF_RANGE,
        "the MTU must be between 1280 and 65535 bytes; the default is the largest that the hosts support",
    )
}

pub fn cpuset(text: &str) -> Checked {
    let number = |text: &str| text.parse::<u32>().ok().filter(|number| *number < 65_536);
    let is_valid = text.split(',').all(|part| match part.split_once('-') {
        Some((first, last)) => number(first).zip(number(last)).is_some_and(|(first, last)| first <= last),
        None => number(part).is_some(),
    });
    require(is_valid, "is not a valid CPU list", "use numbers and ranges, such as `0-2,5`")
}

pub fn device_permissions(text: &str) -> Checked {
    let is_valid = !text.is_empty() && text.chars().all(|letter| matches!(letter, 'r' | 'w' | 'm'));
    require(is_valid, "is not a set of device permissions", "use any of `r`, `w` and `m`")
}

pub fn device_cgroup_rule(text: &str) -> Checked {
    let is_number = |text: &str| text == "*" || text.parse::<u32>().is_ok();
    let is_valid = match text.split_whitespace().collect::<Vec<_>>().as_slice() {
        ["a" | "b" | "c", numbers, permissions] => {
            numbers.split_once(':').is_some_and(|(major, minor)| is_number(major) && is_number(minor))
                && device_permissions(permissions).is_ok()
        }
        _ => false,
    };
    require(
        is_valid,
        "is not a device cgroup rule",
        "use the format `c 10:200 rwm`: a type (`a`, `b` or `c`), major and minor numbers or `*`, and any of `r`, \
         `w` and `m`",
    )
}

pub fn interface_name(name: &str) -> Checked {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    require(
        name.len() <= 15 && name.bytes().all(is_allowed) && !matches!(name, "lo" | "." | ".." | "all" | "default"),
        "is not a valid interface name",
        "use at most 15 letters, digits, `-`, `_` and `.`, such as `eth5`; `lo` is reserved",
    )
}
