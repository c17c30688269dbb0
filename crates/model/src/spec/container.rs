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

/// An image: as the user wrote it, and what that meant when it was deployed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Image {
    /// As in the stack file: `nginx`, `registry.example:5000/team/app:1.2`, `app@sha256:…`.
    pub reference: String,
    /// Written by the controller that took the deploy. Tasks run exactly this.
    #[serde(default)]
    pub digest: Option<Digest>,
}

/// What a container runs and what surrounds it. `None` always means "as the image says, or the engine's default".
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
    /// Names that the image's environment sets and that shall not be set (`KEY:` without a value and none outside).
    #[serde(default)]
    pub environment_removed: Vec<String>,
    /// Labels of the container.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// `user`, `user:group`, `uid:gid`; names are looked up in the image.
    #[serde(default)]
    pub user: Option<String>,
    /// Further groups, by name or number.
    #[serde(default)]
    pub group_add: Vec<String>,
    /// Absolute, in the container.
    #[serde(default)]
    pub working_dir: Option<String>,
    /// The container's host name; the engine's default is the start of the container's id.
    #[serde(default)]
    pub hostname: Option<String>,
    /// The container's NIS domain name.
    #[serde(default)]
    pub domainname: Option<String>,
    /// Lines for `/etc/hosts`: name and address, in order.
    #[serde(default)]
    pub extra_hosts: Vec<(String, String)>,
    /// Name servers in place of the host's.
    #[serde(default)]
    #[schema(value_type = Vec<String>)]
    pub dns: Vec<IpAddr>,
    /// Search domains in place of the host's.
    #[serde(default)]
    pub dns_search: Vec<String>,
    /// Resolver options in place of the host's.
    #[serde(default)]
    pub dns_options: Vec<String>,
    /// File systems in the container.
    #[serde(default)]
    pub mounts: Vec<Mount>,
    /// The volumes of `mounts` that stand for a path of the client, by their keys.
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
    /// How many bytes it may write into its root file system.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage_size: Option<u64>,
    /// A small init process reaps orphans and passes signals on. `None`: as the engine is configured.
    #[serde(default)]
    pub init: Option<bool>,
    /// Another runtime that its host knows by this name; `None` is the hosts' own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runtime: Option<String>,
    /// A terminal is allocated for the first process.
    #[serde(default)]
    pub tty: bool,
    /// Standard input stays open though nobody is attached.
    #[serde(default)]
    pub stdin_open: bool,
    /// The signal that asks it to end, `SIGTERM` unless the image says otherwise.
    #[serde(default)]
    pub stop_signal: Option<String>,
    /// How long it may take to end before it is killed; 10 s unless said otherwise.
    #[serde(default)]
    pub stop_grace_period: Option<Milliseconds>,
    /// Run in the container, one after the other, each time that it was started. It serves when they have ended; where one
    /// fails, it is stopped and started again.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub post_start: Vec<Hook>,
    /// Run in the container, one after the other, before it is asked to end, within its grace.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pre_stop: Vec<Hook>,
    /// Replaces the image's health check.
    #[serde(default)]
    pub healthcheck: Option<Healthcheck>,
    /// Capabilities beside the default ones, or `ALL`. Without the `CAP_` prefix.
    #[serde(default)]
    pub cap_add: Vec<String>,
    /// Default capabilities to go without, or `ALL`. Without the `CAP_` prefix.
    #[serde(default)]
    pub cap_drop: Vec<String>,
    /// All capabilities and devices, no seccomp, nothing masked.
    #[serde(default)]
    pub privileged: bool,
    /// A setuid program gains nothing (`security_opt: no-new-privileges`).
    #[serde(default)]
    pub no_new_privileges: bool,
    /// Which seccomp profile filters the system calls.
    #[serde(default)]
    pub seccomp: SeccompProfile,
    /// Which profile of AppArmor confines its processes.
    #[serde(default, skip_serializing_if = "AppArmorProfile::is_default")]
    pub apparmor: AppArmorProfile,
    /// What it asks for in place of the SELinux label that its host would give it.
    #[serde(default, skip_serializing_if = "SelinuxOptions::is_default")]
    pub selinux: SelinuxOptions,
    /// Nothing of `/proc` and `/sys` is hidden or kept from being written (`security_opt: systempaths=unconfined`).
    #[serde(default, skip_serializing_if = "is_false")]
    pub system_paths_unconfined: bool,
    /// Host devices.
    #[serde(default)]
    pub devices: Vec<DeviceMapping>,
    /// Devices that descriptions on the host say how to give (Container Device Interface): `vendor.com/class=name`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cdi_devices: Vec<String>,
    /// Devices that may be used if the container has or makes a node for them: `c 10:* rwm`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub device_cgroup_rules: Vec<String>,
    /// Resource limits of processes, by name without `RLIMIT_`, lower case: `nofile`.
    #[serde(default)]
    pub ulimits: BTreeMap<String, Ulimit>,
    /// Namespaced kernel parameters.
    #[serde(default)]
    pub sysctls: BTreeMap<String, String>,
    /// Size of `/dev/shm` in bytes; 64 MiB unless said otherwise.
    #[serde(default)]
    pub shm_size: Option<u64>,
    /// From -1000 to 1000.
    #[serde(default)]
    pub oom_score_adj: Option<i32>,
    /// Which network namespace it has beside the named networks.
    #[serde(default)]
    pub network_mode: NetworkMode,
    /// Whether it sees the host's processes.
    #[serde(default)]
    pub pid_mode: NamespaceMode,
    /// Whether it shares the host's IPC objects.
    #[serde(default)]
    pub ipc_mode: NamespaceMode,
    /// Whether it has the host's name.
    #[serde(default, skip_serializing_if = "NamespaceMode::is_private")]
    pub uts_mode: NamespaceMode,
    /// Whether it sees the host's control groups.
    #[serde(default, skip_serializing_if = "NamespaceMode::is_private")]
    pub cgroup_mode: NamespaceMode,
    /// Whose users its users are.
    #[serde(default, skip_serializing_if = "UserNamespaceMode::is_default")]
    pub user_namespace: UserNamespaceMode,
    /// Limits and weights that nobody plans with.
    #[serde(default, skip_serializing_if = "FineLimits::is_empty")]
    pub limits: FineLimits,
    /// For tools; nothing here acts on them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
    /// Where its output goes.
    #[serde(default)]
    pub logging: Logging,
    /// When the image is looked for in its registry.
    #[serde(default)]
    pub pull_policy: PullPolicy,
}

impl ContainerSpec {
    /// Its secrets or its configs.
    #[must_use]
    pub fn files(&self, kind: FileKind) -> &[FileReference] {
        match kind {
            FileKind::Secret => &self.secrets,
            FileKind::Config => &self.configs,
        }
    }

    /// The digests of all images that its host needs: [`Self::images`], and those with shipped files.
    pub fn image_digests(&self) -> impl Iterator<Item = &Digest> {
        let shipped = self.relative_mounts.values().filter_map(|mount| Some(&mount.shipped()?.image));
        self.images().filter_map(|image| image.digest.as_ref()).chain(shipped)
    }

    /// The images that it needs: the one that it runs, then those that are mounted in it.
    pub fn images(&self) -> impl Iterator<Item = &Image> {
        std::iter::once(&self.image).chain(self.mounts.iter().filter_map(|mount| match &mount.source {
            MountSource::Image { image, .. } => Some(image),
            MountSource::Bind { .. } | MountSource::Volume { .. } | MountSource::Tmpfs { .. } => None,
        }))
    }

    /// The same, to be changed.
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
    /// None.
    Unconfined,
    /// A profile in Docker's JSON form.
    Custom(String),
}

/// Which profile of AppArmor confines a container's processes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum AppArmorProfile {
    /// The engine's own where the host has AppArmor, none for a privileged container.
    #[default]
    Default,
    /// None.
    Unconfined,
    /// The one of this name, which the host must have loaded.
    Named(String),
}

impl AppArmorProfile {
    fn is_default(&self) -> bool {
        *self == Self::Default
    }
}

/// What a container asks for in place of the SELinux label that its host would give it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct SelinuxOptions {
    /// Its processes have no label of their own.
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

/// For whom the files of a mount are labelled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Relabel {
    /// For all containers of the host (`z`).
    Shared,
    /// For this container alone (`Z`).
    Private,
}

/// Which network namespace a container has.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum NetworkMode {
    /// Its own, attached to the networks of the service.
    #[default]
    Networks,
    /// Its own, with a loopback interface alone.
    None,
    /// The host's.
    Host,
}

/// Whether a container has its own namespace of some kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum NamespaceMode {
    /// Its own.
    #[default]
    Private,
    /// The host's.
    Host,
}

impl NamespaceMode {
    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    const fn is_private(&self) -> bool {
        matches!(self, Self::Private)
    }
}

/// Whose users those of a container are.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum UserNamespaceMode {
    /// As its host is set.
    #[default]
    Default,
    /// The host's: root in it is root.
    Host,
    /// Those of a user namespace: root in it is nobody in particular on the host.
    Private,
}

impl UserNamespaceMode {
    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    const fn is_default(&self) -> bool {
        matches!(self, Self::Default)
    }
}

/// When an image is looked for in its registry. What a host runs is the pinned digest in every case.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PullPolicy {
    /// The host has it, or gets it.
    #[default]
    Missing,
    /// The registry resolves the tag at every deploy, even where hosts have an image by that name.
    Always,
    /// Only images that hosts have: no registry is asked, neither at the deploy nor by a host.
    Never,
}

/// One file system in a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Mount {
    /// Absolute, in the container.
    pub target: String,
    /// Mounted read-only.
    #[serde(default)]
    pub read_only: bool,
    /// What is mounted.
    pub source: MountSource,
}

/// What is mounted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum MountSource {
    /// A path of the host.
    Bind {
        /// Absolute, on the host that runs the task.
        path: String,
        /// Make a directory there if nothing is there.
        #[serde(default)]
        create_host_path: bool,
        /// `private`, `rprivate`, `shared`, `rshared`, `slave`, `rslave`; `rprivate` unless said otherwise.
        #[serde(default)]
        propagation: Option<String>,
        /// Without what is mounted below it.
        #[serde(default, skip_serializing_if = "is_false")]
        non_recursive: bool,
        /// Where it is read-only: what is mounted below it can be written to.
        #[serde(default, skip_serializing_if = "is_false")]
        writable_below: bool,
        /// On hosts with SELinux: its files get a label that containers may read and write.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        relabel: Option<Relabel>,
    },
    /// A named volume.
    Volume {
        /// A key of the stack's `volumes`; `None` is a volume of the container's own.
        name: Option<String>,
        /// Do not copy what the image has at the target into an empty volume.
        #[serde(default)]
        no_copy: bool,
        /// A directory within the volume.
        #[serde(default)]
        subpath: Option<String>,
        /// Labels of the volume, if the mount is what makes it.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        labels: BTreeMap<String, String>,
    },
    /// The files of an image, which cannot be written to.
    Image {
        /// The image.
        image: Image,
        /// A path within the image.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        subpath: Option<String>,
    },
    /// Memory.
    Tmpfs {
        /// In bytes; half of the memory unless said otherwise.
        #[serde(default)]
        size: Option<u64>,
        /// Of the root directory; 0o1777 unless said otherwise.
        #[serde(default)]
        mode: Option<u32>,
        /// As mount(8) has them: `exec`, `uid=1000`. Without them it has no set-user-ID programs, devices nor programs.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        options: Vec<String>,
    },
}

/// How a container's health is found out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Healthcheck {
    /// `NONE` disables the image's; `CMD` and arguments; `CMD-SHELL` and one shell line. Empty: the image's test.
    pub test: Vec<String>,
    /// Between two probes; 30 s unless said otherwise.
    #[serde(default)]
    pub interval: Option<Milliseconds>,
    /// After which a probe has failed; 30 s unless said otherwise.
    #[serde(default)]
    pub timeout: Option<Milliseconds>,
    /// The number of failures in a row that make it unhealthy; 3 unless said otherwise.
    #[serde(default)]
    pub retries: Option<u32>,
    /// Failures in this time after the start do not count; none unless said otherwise.
    #[serde(default)]
    pub start_period: Option<Milliseconds>,
    /// Between two probes in the start period; 5 s unless said otherwise.
    #[serde(default)]
    pub start_interval: Option<Milliseconds>,
}

/// Where a container's output goes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Logging {
    /// `None`: the engine's default, `local`. The engine names those that it has.
    #[serde(default)]
    pub driver: Option<String>,
    /// The driver's options, as Docker has them.
    #[serde(default)]
    pub options: BTreeMap<String, String>,
}
