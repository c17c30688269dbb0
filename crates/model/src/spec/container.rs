//! Pure. The specification of a container.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::is_false;
use crate::files::{FileKind, FileReference};
use crate::lifecycle::Hook;
use crate::limits::FineLimits;
use crate::shipping::RelativeMount;
use crate::time::Milliseconds;
use stack_oci::{DeviceMapping, Digest, Ulimit};

/// An image reference, and the digest that it resolved to at deploy time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Image {
    /// As in the stack file: `nginx`, `registry.example:5000/team/app:1.2`, `app@sha256:…`.
    pub reference: String,
    /// Set by the controller that accepted the deploy. Tasks run exactly this digest.
    #[serde(default)]
    pub digest: Option<Digest>,
}

/// The configuration of a container. `None` always means the image's setting or the engine's default.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ContainerSpec {
    /// The root file system and its defaults.
    pub image: Image,
    /// Replaces the image's entrypoint; an empty list removes it.
    #[serde(default)]
    pub entrypoint: Option<Vec<String>>,
    /// Replaces the image's command.
    #[serde(default)]
    pub command: Option<Vec<String>>,
    /// Added to the image's environment.
    #[serde(default)]
    pub environment: BTreeMap<String, String>,
    /// Variables to remove from the image's environment (`KEY:` without a value and unset on the client).
    #[serde(default)]
    pub environment_removed: Vec<String>,
    /// Labels of the container.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// `user`, `user:group`, `uid:gid`; names are looked up in the image.
    #[serde(default)]
    pub user: Option<String>,
    /// Supplementary groups, by name or id.
    #[serde(default)]
    pub group_add: Vec<String>,
    /// An absolute path in the container.
    #[serde(default)]
    pub working_dir: Option<String>,
    /// The container's host name; defaults to a prefix of the container id.
    #[serde(default)]
    pub hostname: Option<String>,
    /// The container's NIS domain name.
    #[serde(default)]
    pub domainname: Option<String>,
    /// Lines for `/etc/hosts`: name and address, in order.
    #[serde(default)]
    pub extra_hosts: Vec<(String, String)>,
    /// DNS servers to use instead of the host's.
    #[serde(default)]
    #[schema(value_type = Vec<String>)]
    pub dns: Vec<IpAddr>,
    /// Search domains to use instead of the host's.
    #[serde(default)]
    pub dns_search: Vec<String>,
    /// Resolver options to use instead of the host's.
    #[serde(default)]
    pub dns_options: Vec<String>,
    /// File systems in the container.
    #[serde(default)]
    pub mounts: Vec<Mount>,
    /// The volumes in `mounts` that back a client path, by key.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub relative_mounts: BTreeMap<String, RelativeMount>,
    /// Secrets of the stack.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secrets: Vec<FileReference>,
    /// Configs of the stack.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub configs: Vec<FileReference>,
    /// The root file system is mounted read-only.
    #[serde(default)]
    pub read_only: bool,
    /// The size limit of the writable layer, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_size: Option<u64>,
    /// Run a small init process that reaps orphans and forwards signals. `None` uses the engine's setting.
    #[serde(default)]
    pub init: Option<bool>,
    /// The name of an OCI runtime configured on the host. `None` uses the built-in one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runtime: Option<String>,
    /// Allocate a TTY for the main process.
    #[serde(default)]
    pub tty: bool,
    /// Keep stdin open even when no client is attached.
    #[serde(default)]
    pub stdin_open: bool,
    /// The stop signal; defaults to the image's, or else `SIGTERM`.
    #[serde(default)]
    pub stop_signal: Option<String>,
    /// How long to wait after the stop signal before killing the container; defaults to 10 s.
    #[serde(default)]
    pub stop_grace_period: Option<Milliseconds>,
    /// Hooks run in order after each container start. The task becomes ready when they finish; if one fails, the
    /// container is restarted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub post_start: Vec<Hook>,
    /// Hooks run in order before the stop signal, within the grace period.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pre_stop: Vec<Hook>,
    /// Replaces the image's health check.
    #[serde(default)]
    pub healthcheck: Option<Healthcheck>,
    /// Capabilities to add to the defaults, or `ALL`. Without the `CAP_` prefix.
    #[serde(default)]
    pub cap_add: Vec<String>,
    /// Default capabilities to drop, or `ALL`. Without the `CAP_` prefix.
    #[serde(default)]
    pub cap_drop: Vec<String>,
    /// All capabilities and devices, no seccomp, nothing masked.
    #[serde(default)]
    pub privileged: bool,
    /// Prevents setuid programs from gaining privileges (`security_opt: no-new-privileges`).
    #[serde(default)]
    pub no_new_privileges: bool,
    /// Which seccomp profile filters the system calls.
    #[serde(default)]
    pub seccomp: SeccompProfile,
    /// The AppArmor profile that confines its processes.
    #[serde(default, skip_serializing_if = "AppArmorProfile::is_default")]
    pub apparmor: AppArmorProfile,
    /// Overrides for the default SELinux label.
    #[serde(default, skip_serializing_if = "SelinuxOptions::is_default")]
    pub selinux: SelinuxOptions,
    /// No paths in `/proc` and `/sys` are masked or made read-only (`security_opt: systempaths=unconfined`).
    #[serde(default, skip_serializing_if = "is_false")]
    pub system_paths_unconfined: bool,
    /// Host devices.
    #[serde(default)]
    pub devices: Vec<DeviceMapping>,
    /// Container Device Interface (CDI) devices: `vendor.com/class=name`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cdi_devices: Vec<String>,
    /// The amount of each generic resource that the task reserves, by kind.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub generic_resources: BTreeMap<String, u64>,
    /// Device cgroup rules that allow access to additional devices: `c 10:* rwm`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub device_cgroup_rules: Vec<String>,
    /// Resource limits of processes, by name without `RLIMIT_`, lower case: `nofile`.
    #[serde(default)]
    pub ulimits: BTreeMap<String, Ulimit>,
    /// Namespaced kernel parameters.
    #[serde(default)]
    pub sysctls: BTreeMap<String, String>,
    /// Size of `/dev/shm` in bytes; defaults to 64 MiB.
    #[serde(default)]
    pub shm_size: Option<u64>,
    /// From -1000 to 1000.
    #[serde(default)]
    pub oom_score_adj: Option<i32>,
    /// The network namespace mode.
    #[serde(default)]
    pub network_mode: NetworkMode,
    /// Whether the container shares the host's PID namespace.
    #[serde(default)]
    pub pid_mode: NamespaceMode,
    /// Whether the container shares the host's IPC namespace.
    #[serde(default)]
    pub ipc_mode: NamespaceMode,
    /// Set if the container joins namespaces of another service's container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sidecar: Option<crate::sidecar::Sidecar>,
    /// Whether the container shares the host's UTS namespace.
    #[serde(default, skip_serializing_if = "NamespaceMode::is_private")]
    pub uts_mode: NamespaceMode,
    /// Whether the container shares the host's cgroup namespace.
    #[serde(default, skip_serializing_if = "NamespaceMode::is_private")]
    pub cgroup_mode: NamespaceMode,
    /// The user namespace mode.
    #[serde(default, skip_serializing_if = "UserNamespaceMode::is_default")]
    pub user_namespace: UserNamespaceMode,
    /// Limits and weights that do not affect scheduling.
    #[serde(default, skip_serializing_if = "FineLimits::is_empty")]
    pub limits: FineLimits,
    /// Metadata for other tools; ignored here.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// The log driver and its options.
    #[serde(default)]
    pub logging: Logging,
    /// When to pull the image.
    #[serde(default)]
    pub pull_policy: PullPolicy,
}

impl ContainerSpec {
    /// The secrets or configs, depending on `kind`.
    #[must_use]
    pub fn files(&self, kind: FileKind) -> &[FileReference] {
        match kind {
            FileKind::Secret => &self.secrets,
            FileKind::Config => &self.configs,
        }
    }

    /// The digests of all images that the container's host needs: [`Self::images`], plus the images with shipped files.
    pub fn image_digests(&self) -> impl Iterator<Item = &Digest> {
        let shipped = self.relative_mounts.values().filter_map(|mount| Some(&mount.shipped()?.image));
        self.images().filter_map(|image| image.digest.as_ref()).chain(shipped)
    }

    /// The images that it needs: its own, then those of image mounts.
    pub fn images(&self) -> impl Iterator<Item = &Image> {
        std::iter::once(&self.image).chain(self.mounts.iter().filter_map(|mount| match &mount.source {
            MountSource::Image { image, .. } => Some(image),
            MountSource::Bind { .. } | MountSource::Volume { .. } | MountSource::Tmpfs { .. } => None,
        }))
    }

    /// Like `images`, but mutable.
    pub fn images_mut(&mut self) -> impl Iterator<Item = &mut Image> {
        std::iter::once(&mut self.image).chain(self.mounts.iter_mut().filter_map(|mount| match &mut mount.source {
            MountSource::Image { image, .. } => Some(image),
            MountSource::Bind { .. } | MountSource::Volume { .. } | MountSource::Tmpfs { .. } => None,
        }))
    }
}

/// Which seccomp profile filters a container's system calls.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum SeccompProfile {
    /// Docker's default profile.
    #[default]
    Default,
    /// No seccomp filter.
    Unconfined,
    /// A profile in Docker's JSON form.
    Custom(String),
}

/// The AppArmor profile that confines a container's processes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum AppArmorProfile {
    /// The engine's default profile if the host has AppArmor; none for a privileged container.
    #[default]
    Default,
    /// No AppArmor profile.
    Unconfined,
    /// A named profile, which must be loaded on the host.
    Named(String),
}

impl AppArmorProfile {
    fn is_default(&self) -> bool {
        *self == Self::Default
    }
}

/// Overrides for a container's default SELinux label.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SelinuxOptions {
    /// Disable SELinux labelling for the container.
    #[serde(skip_serializing_if = "is_false")]
    pub disabled: bool,
    /// The user of its processes and files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The role of its processes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
    /// The type of its processes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// The level of its processes and files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub level: Option<String>,
    /// The type of its files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file_kind: Option<String>,
}

impl SelinuxOptions {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// How the files of a mount are relabelled for SELinux.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Relabel {
    /// Shared by all containers on the host (`z`).
    Shared,
    /// Private to this container (`Z`).
    Private,
}

/// Which network namespace a container has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum NetworkMode {
    /// A private namespace, attached to the service's networks.
    #[default]
    Networks,
    /// A private namespace with only a loopback interface.
    None,
    /// The host's namespace.
    Host,
}

/// Whether a container has its own namespace of some kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum NamespaceMode {
    /// A private namespace.
    #[default]
    Private,
    /// The host's namespace.
    Host,
}

impl NamespaceMode {
    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    const fn is_private(&self) -> bool {
        matches!(self, Self::Private)
    }
}

/// A container's user namespace mode.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum UserNamespaceMode {
    /// The host's configured default.
    #[default]
    Default,
    /// The host's namespace: root in the container is root on the host.
    Host,
    /// A separate namespace: root in the container is an unprivileged user on the host.
    Private,
}

impl UserNamespaceMode {
    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    const fn is_default(&self) -> bool {
        matches!(self, Self::Default)
    }
}

/// When an image is looked up in its registry. Hosts always run the pinned digest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PullPolicy {
    /// Pull the image only if the host lacks it.
    #[default]
    Missing,
    /// Resolve the tag in the registry at every deploy, even if hosts have an image with that name.
    Always,
    /// Use only images that hosts already have. Neither the deploy nor a host contacts a registry.
    Never,
}

/// One mount in a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Mount {
    /// The absolute path in the container.
    pub target: String,
    /// Mounted read-only.
    #[serde(default)]
    pub read_only: bool,
    pub source: MountSource,
}

/// The source of a mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum MountSource {
    /// A bind mount of a host path.
    Bind {
        /// An absolute path on the host that runs the task.
        path: String,
        /// Create a directory at the path if it does not exist.
        #[serde(default)]
        create_host_path: bool,
        /// `private`, `rprivate`, `shared`, `rshared`, `slave` or `rslave`; defaults to `rprivate`.
        #[serde(default)]
        propagation: Option<String>,
        /// Exclude submounts.
        #[serde(default, skip_serializing_if = "is_false")]
        non_recursive: bool,
        /// For a read-only mount, leave submounts writable.
        #[serde(default, skip_serializing_if = "is_false")]
        writable_below: bool,
        /// On hosts with SELinux, relabel the files so that containers can read and write them.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        relabel: Option<Relabel>,
    },
    /// A named volume.
    Volume {
        /// A key of the stack's `volumes`. `None` means an anonymous volume.
        name: Option<String>,
        /// Do not populate an empty volume with the image's files at the target.
        #[serde(default)]
        no_copy: bool,
        /// A directory within the volume.
        #[serde(default)]
        subpath: Option<String>,
        /// Labels for the volume, if this mount creates it.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        labels: BTreeMap<String, String>,
    },
    /// A read-only mount of an image's files.
    Image {
        image: Image,
        /// A path within the image.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        subpath: Option<String>,
    },
    /// A tmpfs.
    Tmpfs {
        /// In bytes; defaults to half of the memory.
        #[serde(default)]
        size: Option<u64>,
        /// The mode of the root directory; defaults to 0o1777.
        #[serde(default)]
        mode: Option<u32>,
        /// mount(8) options such as `exec` or `uid=1000`. The defaults are `nosuid`, `nodev` and `noexec`.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        options: Vec<String>,
    },
}

/// A container's health check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Healthcheck {
    /// `NONE` disables the image's check; otherwise `CMD` with arguments, or `CMD-SHELL` with one shell command. Empty
    /// inherits the image's test.
    pub test: Vec<String>,
    /// The interval between probes; defaults to 30 s.
    #[serde(default)]
    pub interval: Option<Milliseconds>,
    /// The timeout of a probe; defaults to 30 s.
    #[serde(default)]
    pub timeout: Option<Milliseconds>,
    /// The number of consecutive failures that make the container unhealthy; defaults to 3.
    #[serde(default)]
    pub retries: Option<u32>,
    /// Failures within this time after the start are not counted; defaults to 0.
    #[serde(default)]
    pub start_period: Option<Milliseconds>,
    /// The interval between probes during the start period; defaults to 5 s.
    #[serde(default)]
    pub start_interval: Option<Milliseconds>,
}

/// A container's logging configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Logging {
    /// Defaults to the engine's `local` driver. The engine defines which drivers exist.
    #[serde(default)]
    pub driver: Option<String>,
    /// Driver options, as in Docker.
    #[serde(default)]
    pub options: BTreeMap<String, String>,
}
