//! Pure. The configuration of a container, as callers request it.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Deserializer, Serialize};
use stack_oci::{DeviceMapping, Healthcheck, Ulimit};

pub use stack_shim::protocol::TerminalSize;

use crate::volume::VolumeDescription;
use stack_network::overlay::OverlayEndpoint;
use stack_network::{NetworkEndpoint, PortBinding};

/// A container's id on its host: 1 to 64 letters, digits, `_` and `-`, starting with a letter or digit. It names the
/// container's directories and identifies it in every call.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(transparent)]
pub struct ContainerId(String);

/// A string that is not a valid container id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid container id `{text}`: expected 1 to 64 letters, digits, `_` and `-`, starting with a letter or digit"
)]
pub struct ContainerIdError {
    /// The input, truncated to 80 characters.
    pub text: String,
}

impl ContainerId {
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for ContainerId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(&self.0)
    }
}

impl FromStr for ContainerId {
    type Err = ContainerIdError;

    fn from_str(text: &str) -> Result<Self, ContainerIdError> {
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
        let fits =
            (1..=64).contains(&text.len()) && text.as_bytes()[0].is_ascii_alphanumeric() && text.bytes().all(plain);
        if fits { Ok(Self(text.to_owned())) } else { Err(ContainerIdError { text: text.chars().take(80).collect() }) }
    }
}

impl<'de> Deserialize<'de> for ContainerId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// A container's configuration. `None` always means the image's value or the engine's default.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ContainerConfig {
    /// A reference or digest of a local image.
    pub image: String,
    /// The display name. Defaults to the id.
    pub name: Option<String>,
    /// Replaces the image's entrypoint; an empty list removes it.
    pub entrypoint: Option<Vec<String>>,
    /// Replaces the image's command.
    pub command: Option<Vec<String>>,
    /// Added to the image's environment.
    pub environment: BTreeMap<String, String>,
    /// Variables from the image to unset.
    pub environment_removed: Vec<String>,
    /// Variables whose values are read from files at start, so that they are never stored.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub environment_files: BTreeMap<String, PathBuf>,
    pub labels: BTreeMap<String, String>,
    /// `user`, `user:group`, `uid:gid`; names are looked up in the image.
    pub user: Option<String>,
    /// Additional groups, by name or number.
    pub group_add: Vec<String>,
    /// The working directory, as an absolute path in the container.
    pub working_dir: Option<String>,
    /// Defaults to the first twelve characters of the id.
    pub hostname: Option<String>,
    /// The NIS domain name.
    pub domainname: Option<String>,
    /// Entries for `/etc/hosts`, as (name, address). `host-gateway` stands for the host.
    pub extra_hosts: Vec<(String, String)>,
    /// Nameservers that replace the host's.
    pub dns: Vec<IpAddr>,
    /// Search domains that replace the host's.
    pub dns_search: Vec<String>,
    /// Resolver options that replace the host's.
    pub dns_options: Vec<String>,
    pub mounts: Vec<ContainerMount>,
    /// Settings of the container's anonymous volumes, by mount target.
    pub own_volumes: BTreeMap<String, VolumeDescription>,
    /// The targets of the anonymous volumes that are named after a hash of their target. The engine sets this at the creation.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hashed_volumes: Vec<String>,
    /// The root file system is read-only.
    pub read_only: bool,
    /// Size limit of the writable layer in bytes, if the host's file system supports it.
    pub storage_size: Option<u64>,
    /// Run a minimal init that reaps orphans and forwards signals.
    pub init: bool,
    /// A terminal is allocated for the first process.
    pub tty: bool,
    /// Keep stdin open even if no client is attached.
    pub stdin_open: bool,
    /// Close stdin when the first attached client disconnects.
    pub stdin_once: bool,
    /// The initial terminal size.
    pub terminal_size: Option<TerminalSize>,
    /// Remove the container and its anonymous volumes when it exits.
    pub auto_remove: bool,
    /// Use a volatile file system: files are not synced on exit and are lost if the host crashes. Such a container
    /// starts only once.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub volatile: bool,
    /// The restart policy. Incompatible with `auto_remove`.
    #[serde(default)]
    pub restart: RestartPolicy,
    /// The stop signal, by name or number. Defaults to the image's, or `SIGTERM`.
    pub stop_signal: Option<String>,
    /// How long to wait for the container to exit before killing it. Default: 10 s.
    pub stop_grace: Option<Duration>,
    /// Replaces or adjusts the image's health check.
    pub healthcheck: Option<Healthcheck>,
    /// Capabilities to add to the defaults, or `ALL`.
    pub cap_add: Vec<String>,
    /// Default capabilities to drop, or `ALL`.
    pub cap_drop: Vec<String>,
    /// All capabilities and devices, no seccomp, nothing masked.
    pub privileged: bool,
    /// Prevents setuid programs from gaining privileges.
    pub no_new_privileges: bool,
    pub seccomp: SeccompChoice,
    pub apparmor: AppArmorChoice,
    /// Overrides for the container's SELinux label.
    #[serde(skip_serializing_if = "SelinuxOptions::is_default")]
    pub selinux: SelinuxOptions,
    /// Paths to hide, replacing the defaults.
    pub masked_paths: Option<Vec<String>>,
    /// Paths to make read-only, replacing the defaults.
    pub read_only_paths: Option<Vec<String>>,
    /// Host devices.
    pub devices: Vec<DeviceMapping>,
    /// Container Device Interface (CDI) devices: `vendor.com/class=name`.
    pub cdi_devices: Vec<String>,
    /// Devices that the container may use if it has or creates a node for them: `c 10:* rwm`.
    pub device_cgroup_rules: Vec<String>,
    /// Process resource limits, by lower-case name without `RLIMIT_`: `nofile`.
    pub ulimits: BTreeMap<String, Ulimit>,
    /// Namespaced kernel parameters.
    pub sysctls: BTreeMap<String, String>,
    /// Size of `/dev/shm` in bytes. Default: 64 MiB.
    pub shm_size: Option<u64>,
    /// From -1000 to 1000.
    pub oom_score_adj: Option<i32>,
    /// The file mode creation mask of its processes, also of execs and health checks. Default: 022.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub umask: Option<u32>,
    pub network_mode: NetworkMode,
    /// The networks to join if the mode is [`NetworkMode::Networks`].
    pub networks: Vec<NetworkEndpoint>,
    /// Overlay endpoints, if the mode is [`NetworkMode::Networks`]. If there are any, the container's ports are
    /// published through them.
    pub overlays: Vec<OverlayEndpoint>,
    /// The stack whose DNS names take precedence when a name is ambiguous on its networks.
    pub name_scope: Option<String>,
    /// Published ports.
    pub ports: Vec<PortBinding>,
    /// Exposed ports such as `80/tcp`, in addition to the image's. They are not published.
    pub exposed_ports: Vec<String>,
    /// Linked containers and their aliases. Their addresses are written to its `/etc/hosts` at start.
    pub links: Vec<(ContainerId, String)>,
    /// Whether the container shares the host's PID namespace.
    pub pid_mode: NamespaceMode,
    /// Whether the container shares the host's IPC namespace.
    pub ipc_mode: NamespaceMode,
    /// Do not mount `/dev/shm`.
    pub without_shm: bool,
    /// A tmpfs without an explicit mode inherits the mode of the image's directory, as in Docker, instead of 1777.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub tmpfs_inherits_mode: bool,
    /// Whether the container shares the host's UTS namespace (hostname).
    pub uts_mode: NamespaceMode,
    /// Whether the container shares the host's cgroup namespace.
    pub cgroup_mode: NamespaceMode,
    /// Allow the container to create child cgroups, as an init system does.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub writable_cgroups: bool,
    /// An external runtime from the engine's configuration. `None`: the built-in one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runtime: Option<String>,
    /// The container's parent cgroup, whose limits apply in addition to the engine's. An absolute path is relative to
    /// the hierarchy root, unless systemd manages the hierarchy. In all other cases the path is under the engine's
    /// cgroup for containers.
    pub cgroup_parent: Option<String>,
    pub user_namespace: UserNamespaceMode,
    /// Passed through for tools; no effect here.
    pub annotations: BTreeMap<String, String>,
    /// The original request, stored so that the API that created the container can return it verbatim. No effect here.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub asked: Option<serde_json::Value>,
    pub logging: Logging,
    pub resources: Resources,
}

/// A container's resource limits.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Resources {
    /// CPU limit in millicores.
    pub cpu_limit_millis: Option<u64>,
    /// Relative CPU weight, from 2 to 262144. Default: 1024.
    pub cpu_shares: Option<u64>,
    /// CPUs by number: `0-2,5`.
    pub cpuset_cpus: Option<String>,
    /// Memory nodes by number.
    pub cpuset_mems: Option<String>,
    /// Memory limit in bytes.
    pub memory_bytes: Option<u64>,
    /// The soft memory limit: the amount that the container keeps under host memory pressure, in bytes.
    pub memory_reservation_bytes: Option<u64>,
    /// Memory plus swap, in bytes. Defaults to twice the memory limit. `u64::MAX` means unlimited.
    pub memory_and_swap_bytes: Option<u64>,
    /// Maximum number of processes and threads.
    pub pids: Option<u64>,
    /// CPU time per period, in microseconds. Incompatible with `cpu_limit_millis`.
    pub cpu_quota_us: Option<u64>,
    /// The CPU period in microseconds. Default: 100000.
    pub cpu_period_us: Option<u64>,
    /// Real-time CPU time per period, in microseconds. Cgroup v1 only.
    pub cpu_realtime_runtime_us: Option<u64>,
    /// The real-time period in microseconds. Default: 1000000.
    pub cpu_realtime_period_us: Option<u64>,
    /// From 0 to 100. Cgroup v1 only.
    pub swappiness: Option<u64>,
    /// Block on memory instead of being OOM-killed. Cgroup v1 only.
    pub oom_kill_disable: bool,
    /// Relative block I/O weight, from 10 to 1000.
    pub blkio_weight: Option<u16>,
    /// Per-device block I/O weights.
    pub blkio_device_weights: Vec<BlkioWeight>,
    /// Per-device block I/O limits.
    pub blkio_throttles: Vec<BlkioThrottle>,
}

/// The I/O weight for one block device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlkioWeight {
    /// The device path on the host, such as `/dev/sda`.
    pub device: String,
    /// From 10 to 1000. 0 resets it.
    pub weight: u16,
}

/// An I/O rate limit for one block device.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlkioThrottle {
    /// The device path on the host, such as `/dev/sda`.
    pub device: String,
    pub what: BlkioLimit,
    /// The limit per second. 0 resets it.
    pub rate: u64,
}

/// The quantity that an I/O limit applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BlkioLimit {
    /// Bytes read.
    ReadBytes,
    /// Bytes written.
    WriteBytes,
    ReadOperations,
    WriteOperations,
}

/// A container's seccomp profile.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SeccompChoice {
    /// Docker's default profile.
    #[default]
    Default,
    Unconfined,
    /// A profile in Docker's JSON format.
    Custom(String),
}

/// A container's AppArmor profile.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AppArmorChoice {
    /// The engine's profile if the host has AppArmor; none for a privileged container.
    #[default]
    Default,
    Unconfined,
    /// A profile that must be loaded on the host. Docker's default profile name maps to the engine's.
    Profile(String),
}

/// A container's network namespace.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NetworkMode {
    /// A private namespace, attached to the configured networks.
    #[default]
    Networks,
    /// A private namespace with only loopback.
    None,
    Host,
    /// The namespace of another container, which must be running when this one starts.
    Container(ContainerId),
}

/// Whether a container has a private namespace of some type.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NamespaceMode {
    #[default]
    Private,
    Host,
    /// The namespace of another container, which must be running when this one starts. Not supported for UTS and cgroup
    /// namespaces.
    Container(ContainerId),
}

/// Whether a container runs in a user namespace.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UserNamespaceMode {
    /// Follow the engine's configuration.
    #[default]
    Default,
    /// No user namespace: root in the container is root on the host.
    Host,
    /// Root in the container is an unprivileged user on the host.
    Private,
}

/// How a mount's files are labelled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Relabel {
    /// For all containers (`z`).
    Shared,
    /// For this container only (`Z`).
    Private,
}

/// Overrides for a container's SELinux label (`--security-opt label=…`).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SelinuxOptions {
    /// Disables labelling for its processes.
    pub disabled: bool,
    /// The user of its processes and files.
    pub user: Option<String>,
    /// The role of its processes.
    pub role: Option<String>,
    /// The type of its processes.
    pub kind: Option<String>,
    /// The level of its processes and files.
    pub level: Option<String>,
    /// The type of its files.
    pub file_kind: Option<String>,
}

/// What happens when a container exits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestartPolicy {
    /// No restart.
    #[default]
    No,
    /// Restart after a failure.
    OnFailure {
        /// The maximum number of restarts; 0: no limit.
        most: u32,
    },
    /// Always restart. After a manual stop, restart when the daemon next starts.
    Always,
    /// Always restart, except after a manual stop.
    UnlessStopped,
}

/// One file system in a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerMount {
    /// The absolute path in the container.
    pub target: String,
    #[serde(default)]
    pub read_only: bool,
    /// How to relabel its files on SELinux hosts. By default, volumes are shared and other mounts are left unchanged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub relabel: Option<Relabel>,
    pub source: ContainerMountSource,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ContainerMountSource {
    /// A bind mount of a host path.
    Bind {
        /// The absolute path on the host.
        path: PathBuf,
        /// Create a directory if the path is missing.
        #[serde(default)]
        create_host_path: bool,
        /// `private`, `rprivate` (default), `shared`, `rshared`, `slave` or `rslave`.
        #[serde(default)]
        propagation: Option<String>,
        /// Exclude submounts.
        #[serde(default)]
        non_recursive: bool,
        /// Keep submounts writable if the mount is read-only.
        #[serde(default)]
        writable_below: bool,
        /// In a user namespace, use an idmapped mount so that files keep their owners. Otherwise they appear as owned
        /// by `nobody`, as in Docker.
        #[serde(default)]
        mapped: bool,
    },
    Volume {
        /// `None`: an anonymous volume, removed with the container.
        name: Option<String>,
        /// Do not populate an empty volume from the image.
        #[serde(default)]
        no_copy: bool,
        /// A directory within the volume.
        #[serde(default)]
        subpath: Option<String>,
    },
    /// A read-only mount of an image.
    Image {
        /// A reference or digest of a local image.
        reference: String,
        /// A path within the image.
        #[serde(default)]
        subpath: Option<String>,
    },
    Tmpfs {
        /// In bytes. Defaults to half of the host's memory.
        #[serde(default)]
        size: Option<u64>,
        /// The mode of the root directory. Default: 0o1777.
        #[serde(default)]
        mode: Option<u32>,
        /// Options as in mount(8): `noexec`, `exec`, `uid=1000`. The defaults are `nosuid`, `nodev` and `noexec`.
        #[serde(default)]
        options: Vec<String>,
    },
}

/// Where a container's output goes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Logging {
    /// `local` (default), `json-file`, `none`, `syslog`, `journald`, `fluentd` or `gelf`.
    pub driver: Option<String>,
    /// Docker's options for the driver.
    pub options: BTreeMap<String, String>,
    /// The image name for drivers that report it, if the container refers to its image by digest.
    pub image_name: Option<String>,
}

impl Logging {
    /// Whether a container's log can be read on this host. False if the options reserve the files for forwarding. The
    /// `none` driver has an empty log.
    #[must_use]
    pub fn is_readable(&self) -> bool {
        // Invalid options are reported when the container starts.
        crate::logs::options::decide(self).map_or(true, |plan| plan.files.is_none() || plan.readable)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_a_plain_file_name() {
        for good in ["a", "web-1_x", "0123456789abcdef"] {
            assert_eq!(good.parse::<ContainerId>().unwrap().as_str(), good);
        }
        for bad in ["", ".", "..", "../x", "a/b", "-x", "a b", "a.b", &"x".repeat(65), "ä"] {
            assert!(bad.parse::<ContainerId>().is_err(), "{bad}");
        }
        assert!(serde_json::from_str::<ContainerId>("\"../x\"").is_err());
    }
}
