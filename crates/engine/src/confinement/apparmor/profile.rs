//! Pure. The default profile, and the selection of a container's profile.

use std::fmt::Write as _;

use crate::config::{AppArmorChoice, ContainerConfig};

/// The name of the engine's default profile.
pub const DEFAULT_PROFILE: &str = "stack-default";
/// Docker's default profile name, accepted as an alias for ours.
const DOCKERS_DEFAULT: &str = "docker-default";
/// AppArmor's name for having no profile.
pub const UNCONFINED: &str = "unconfined";

/// The feature set that the default profile is written for. In later ones, `network` no longer permits Unix sockets.
pub const ABI: &str = "abi/3.0";

/// The profile that a container requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestedProfile<'a> {
    Nothing,
    /// The default profile, if the host supports it.
    DefaultIfAvailable,
    /// The default profile, explicitly required.
    Default,
    /// A profile that the host's administrator has loaded.
    Named(&'a str),
}

/// The profile that a configuration requests. As in Docker, a named profile also applies to privileged containers.
#[must_use]
pub fn wanted(config: &ContainerConfig) -> RequestedProfile<'_> {
    match &config.apparmor {
        AppArmorChoice::Default if config.privileged => RequestedProfile::Nothing,
        AppArmorChoice::Default => RequestedProfile::DefaultIfAvailable,
        AppArmorChoice::Unconfined => RequestedProfile::Nothing,
        AppArmorChoice::Profile(name) if [DEFAULT_PROFILE, DOCKERS_DEFAULT].contains(&name.as_str()) => {
            RequestedProfile::Default
        }
        AppArmorChoice::Profile(name) => RequestedProfile::Named(name),
    }
}

/// Whether a profile is in the kernel's list, whose lines are `NAME (MODE)`.
#[must_use]
pub fn is_loaded(list: &str, name: &str) -> bool {
    list.lines().filter_map(|line| line.rsplit_once(" (")).any(|(loaded, _)| loaded == name)
}

/// Rules that deny `rights` on everything under `root` that does not start with `kept`. AppArmor deny rules have no
/// exceptions, so there is one rule per position at which a name can differ. `others` is a class of first characters
/// that are also exempt.
fn all_but(root: &str, kept: &str, others: &str, rights: &str) -> String {
    let mut rules = String::new();
    for (end, letter) in kept.char_indices() {
        let others = if end == 0 { others } else { "" };
        // Writing to a string cannot fail.
        let _ = writeln!(rules, "  deny {root}{}[^{letter}{others}]** {rights},", &kept[..end]);
    }
    rules
}

/// The text of the default profile. `daemon` is this process's own profile, if any, which must be allowed to send signals.
/// `has_abi` says whether the host has [`ABI`], which AppArmor 2 lacks.
///
/// The profile is a second line of defence behind namespaces, capabilities, and masked and read-only paths. So it
/// allows broad classes of operations and denies the escape routes: mounts, kernel settings and kernel memory.
#[must_use]
pub fn default_profile(daemon: Option<&str>, has_abi: bool) -> String {
    let abi = if has_abi { format!("abi <{ABI}>,\n\n") } else { String::new() };
    let mut senders = vec!["unconfined".to_owned()];
    senders.extend(
        daemon
            .filter(|daemon| *daemon != UNCONFINED && !daemon.contains(['"', '\n']))
            .map(|daemon| format!("\"{daemon}\"")),
    );
    let senders: String = senders.iter().map(|sender| format!("  signal (receive) peer={sender},\n")).collect();
    // Allow writes to per-process files and to the shared memory limits.
    let proc = all_but("/proc/", "sys/kernel/shm", "0-9", "w");
    // The container only sees its own cgroups.
    let sys = all_but("/sys/", "fs/cgroup", "", "wklx");
    format!(
        "{abi}profile {DEFAULT_PROFILE} flags=(attach_disconnected,mediate_deleted) {{
  capability,
  file,
  network,
  umount,

  # The daemon and the administrator end containers.
{senders}  # Containers signal and trace each other where their namespaces let them.
  ptrace (read, readby, trace, tracedby) peer={DEFAULT_PROFILE},
  signal (receive, send) peer={DEFAULT_PROFILE},

  # No other root than the one that the container was given.
  deny mount,
  deny pivot_root,

  # Sockets of the kernel's cryptography write to files that may only be read.
  deny network alg,

  # The settings of the kernel.
{proc}{sys}
  # The memory and the keys of the host.
  deny /proc/kcore rwklx,
  deny /proc/sysrq-trigger rwklx,
  deny /sys/devices/virtual/powercap/** rwklx,
  deny /sys/firmware/** rwklx,
  deny /sys/kernel/security/** rwklx,
}}
"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requested_profile_follows_the_configuration() {
        let config = |apparmor: AppArmorChoice, privileged| ContainerConfig {
            apparmor,
            privileged,
            ..ContainerConfig::default()
        };
        let named = |name: &str| AppArmorChoice::Profile(name.to_owned());
        assert_eq!(wanted(&config(AppArmorChoice::Default, false)), RequestedProfile::DefaultIfAvailable);
        assert_eq!(wanted(&config(AppArmorChoice::Default, true)), RequestedProfile::Nothing);
        assert_eq!(wanted(&config(AppArmorChoice::Unconfined, false)), RequestedProfile::Nothing);
        assert_eq!(wanted(&config(named("docker-default"), false)), RequestedProfile::Default);
        assert_eq!(wanted(&config(named("stack-default"), true)), RequestedProfile::Default);
        assert_eq!(wanted(&config(named("web"), true)), RequestedProfile::Named("web"));
    }

    #[test]
    fn kernel_profile_list_is_parsed() {
        let list = "/usr/bin/man (enforce)\nstack-default (enforce)\nmy profile (complain)\n";
        for (name, loaded) in [("stack-default", true), ("my profile", true), ("stack", false), ("", false)] {
            assert_eq!(is_loaded(list, name), loaded, "{name}");
        }
    }

    #[test]
    fn the_profile_names_its_feature_set_if_the_host_has_it() {
        assert_eq!(default_profile(None, true), format!("abi <abi/3.0>,\n\n{}", default_profile(None, false)));
    }

    #[test]
    fn the_profile_names_who_may_send_signals() {
        let default_profile = |daemon| default_profile(daemon, false);
        insta::assert_snapshot!(default_profile(None));
        assert_eq!(default_profile(Some("unconfined")), default_profile(None));
        assert!(default_profile(Some("/usr/bin/stackd")).contains("signal (receive) peer=\"/usr/bin/stackd\","));
        assert_eq!(default_profile(Some("a\",\n  mount,")), default_profile(None), "a name is no way to more rules");
    }
}
