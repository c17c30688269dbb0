//! Pure. Builds the shim's launch document from the configuration, the image and the host.

mod mounts;

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};

use stack_shim::launch::{
    Capabilities, Cgroups, Confinement, DeviceKind, DeviceNode, IdRange, Joined, Launch, Limit, LogFiles, MountSource,
    Namespaces, Process, Propagation, Root, Users,
};

use crate::cdi::{self, Injection};
use crate::cgroup::{DeviceRule, Hierarchies};
use crate::config::{
    AppArmorChoice, ContainerConfig, ContainerId, ContainerMountSource, Logging, NamespaceMode, NetworkMode,
};
use crate::confinement::ResolvedDevice;
use crate::confinement::capability;
use crate::selinux::SelinuxLabels;
pub(crate) use mounts::disambiguate_volumes;
pub use mounts::{ContainerVolume, volumes};
use mounts::{bind, chosen_mounts, label_files, mapped, outside_proc, propagation, system_mounts, tmpfs_options};
use stack_oci::ImageDefaults;
use stack_oci::linux::SysctlNamespace;
use stack_oci::linux::{ULIMITS, signal_number};

/// Docker's `PATH` for a container whose image sets none.
const DEFAULT_PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Docker's masked paths, except the per-CPU ones.
pub const DEFAULT_MASKED_PATHS: [&str; 12] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];

/// The per-CPU thermal throttle counters, a side channel between containers.
fn masked_cpu_paths(cpus: usize) -> impl Iterator<Item = String> {
    (0..cpus).map(|number| format!("/sys/devices/system/cpu/cpu{number}/thermal_throttle"))
}
/// Docker's read-only paths.
pub const DEFAULT_READ_ONLY_PATHS: [&str; 5] =
    ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

/// A configuration that is invalid on any host.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SpecError {
    #[error("neither the image {image} nor the container specifies a command: set `command` or `entrypoint`")]
    NoCommand { image: String },
    #[error("{what} `{path}` must be an absolute path without `..`")]
    Path {
        /// How the error message refers to the path.
        what: &'static str,
        path: String,
    },
    #[error("{what} `{path}` must be a relative path, without `..`")]
    Within {
        /// How the error message refers to the path.
        what: &'static str,
        path: String,
    },
    #[error("unknown capability `{name}`")]
    Capability { name: String },
    /// An unknown resource limit, or invalid values.
    #[error("ulimit `{name}`: {reason}")]
    Ulimit { name: String, reason: &'static str },
    #[error("unknown or invalid runtime name: {name}: the available runtimes are {known}")]
    Runtime { name: String, known: String },
    #[error("Invalid signal: {text}")]
    Signal { text: String },
    /// A sysctl that is not namespaced for the container.
    #[error("the kernel parameter `{name}` {reason}")]
    Sysctl { name: String, reason: &'static str },
    #[error("mount at {target}: invalid propagation `{propagation}`: expected rprivate, rslave or rshared")]
    Propagation { target: String, propagation: String },
    #[error("two mounts have the target {target}")]
    TwoMounts { target: String },
    /// An unknown log driver or option.
    #[error("{reason}")]
    Logging { reason: String },
    #[error("oom_score_adj {score} is outside -1000 to 1000")]
    OomScore { score: i32 },
    #[error("device {device}: permissions `{permissions}` may only contain `r`, `w` and `m`")]
    DevicePermissions { device: String, permissions: String },
    #[error("invalid environment variable name `{name}`: it must not be empty or contain `=`")]
    Variable { name: String },
    #[error("device cgroup rule `{rule}`: expected a type, numbers and permissions, such as `c 10:* rwm`")]
    DeviceRule { rule: String },
    #[error("invalid option for the tmpfs at {target}: `{option}`")]
    TmpfsOption { target: String, option: String },
    /// A mount on or under /proc, which must not be replaced.
    #[error("nothing can be mounted at {target}: a container's /proc must not be replaced")]
    Proc { target: String },
    #[error("{one} and {other} are mutually exclusive")]
    Conflict { one: &'static str, other: &'static str },
    #[error("invalid cgroup parent `{parent}`: expected names separated by `/`, without `.` or `..`")]
    CgroupParent { parent: String },
    #[error("cpu real-time runtime cannot be higher than cpu real-time period")]
    Realtime,
    #[error(
        "Your kernel does not support CPU real-time scheduler: it needs cgroup v1 and a kernel with \
         CONFIG_RT_GROUP_SCHED, since cgroup v2 has no such limit"
    )]
    NoRealtime,
    #[error("invalid AppArmor profile name `{name}`: it must not be empty or contain control characters")]
    AppArmorProfile {
        /// The input, truncated to 200 characters.
        name: String,
    },
    #[error("invalid device name `{name}`: expected `VENDOR/CLASS=NAME`, such as `vendor.com/device=0`")]
    CdiName {
        /// The input, truncated to 200 characters.
        name: String,
    },
    /// A setting that is incompatible with a user namespace.
    #[error("{reason}")]
    UserNamespace {
        /// The problem and its remedy.
        reason: &'static str,
    },
    /// An owner that is not mapped in the user namespace.
    #[error(
        "the mount at {target} cannot have the option `{option}`: the id is not mapped in the container's user \
         namespace"
    )]
    UnknownId { target: String, option: String },
    #[error("{what} contains a NUL byte")]
    Nul {
        /// How the error message refers to the value.
        what: &'static str,
    },
}

/// The host-specific inputs for one start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host<'a> {
    /// The overlay's directories.
    pub root: Root,
    /// The data directories of the configured volumes and of the image's own.
    pub volumes: BTreeMap<String, PathBuf>,
    /// The layers of mounted images, by target.
    pub images: BTreeMap<String, Vec<PathBuf>>,
    /// The requested devices, or all host devices if privileged.
    pub devices: Vec<ResolvedDevice>,
    /// The edits from its CDI devices.
    pub injection: Injection,
    /// The host directory with `hosts`, `hostname` and `resolv.conf`. `None` keeps the image's files.
    pub network_files: Option<PathBuf>,
    pub cgroups: Cgroups,
    /// The host's cgroup hierarchies, which are mounted in the container.
    pub hierarchies: &'a Hierarchies,
    /// The compiled filter.
    pub seccomp: Option<PathBuf>,
    /// The AppArmor profile.
    pub confinement: Option<Confinement>,
    /// The SELinux labels.
    pub labels: Option<SelinuxLabels>,
    pub log_directory: PathBuf,
    pub exit_file: PathBuf,
    /// The container's start count.
    pub attempt: u64,
    /// The containers whose namespaces it joins.
    pub joined: Joined,
    /// `None`: the host's user namespace.
    pub users: Option<Users>,
    /// The number of possible CPUs, including offline ones.
    pub processors: usize,
}

/// A container's hostname.
#[must_use]
pub fn hostname(id: &ContainerId, config: &ContainerConfig) -> String {
    config.hostname.clone().unwrap_or_else(|| id.as_str().chars().take(12).collect())
}

/// The entrypoint followed by the command. As in Docker, overriding the entrypoint drops the image's command.
///
/// # Errors
/// Fails if the result is empty.
pub fn arguments(config: &ContainerConfig, image: &ImageDefaults) -> Result<Vec<String>, SpecError> {
    let entrypoint = config.entrypoint.as_ref().unwrap_or(&image.entrypoint);
    let inherited = if config.entrypoint.is_some() { &[][..] } else { &image.command[..] };
    let command = config.command.as_deref().unwrap_or(inherited);
    let all: Vec<String> = entrypoint.iter().chain(command).cloned().collect();
    if all.is_empty() {
        return Err(SpecError::NoCommand { image: config.image.clone() });
    }
    Ok(all)
}

/// The container's stop signal.
///
/// # Errors
/// Fails if the signal is unknown.
pub fn stop_signal(config: &ContainerConfig, image: &ImageDefaults) -> Result<i32, SpecError> {
    match config.stop_signal.as_ref().or(image.stop_signal.as_ref()) {
        None => Ok(libc::SIGTERM),
        Some(text) => signal_number(text).ok_or_else(|| SpecError::Signal { text: text.clone() }),
    }
}

/// The first process's environment, as `KEY=value`.
pub(crate) fn environment(
    id: &ContainerId,
    config: &ContainerConfig,
    image: &ImageDefaults,
) -> Result<Vec<String>, SpecError> {
    let mut all = Variables::default();
    if !image.environment.iter().any(|entry| entry.starts_with("PATH=")) {
        all.set(DEFAULT_PATH.to_owned());
    }
    all.set(format!("HOSTNAME={}", hostname(id, config)));
    if config.tty {
        all.set("TERM=xterm".to_owned());
    }
    image.environment.iter().for_each(|entry| all.set(entry.clone()));
    for (key, value) in &config.environment {
        if key.is_empty() || key.contains('=') {
            return Err(SpecError::Variable { name: key.clone() });
        }
        all.set(format!("{key}={value}"));
    }
    config.environment_removed.iter().for_each(|name| all.remove(name));
    Ok(all.into_entries())
}

/// Variables in the order in which they were last set.
#[derive(Default)]
struct Variables {
    /// `KEY=value`, or `None` if overridden or removed.
    entries: Vec<Option<String>>,
    places: HashMap<String, usize>,
}

impl Variables {
    fn set(&mut self, entry: String) {
        let name = entry.split('=').next().unwrap_or_default().to_owned();
        self.remove(&name);
        self.places.insert(name, self.entries.len());
        self.entries.push(Some(entry));
    }

    fn remove(&mut self, name: &str) {
        let place = self.places.remove(name);
        if let Some(entry) = place.and_then(|place| self.entries.get_mut(place)) {
            *entry = None;
        }
    }

    fn into_entries(self) -> Vec<String> {
        self.entries.into_iter().flatten().collect()
    }
}

fn absolute(what: &'static str, path: &str) -> Result<String, SpecError> {
    let climbs = path.split('/').any(|part| part == "..");
    if !path.starts_with('/') || climbs || path.contains('\0') {
        return Err(SpecError::Path { what, path: path.to_owned() });
    }
    let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty() && *part != ".").collect();
    Ok(format!("/{}", parts.join("/")))
}

/// Checks that a path is relative and cannot escape its base.
fn within(what: &'static str, path: &str) -> Result<(), SpecError> {
    let climbs = path.split('/').any(|part| part == "..");
    if path.is_empty() || path.starts_with('/') || climbs || path.contains('\0') {
        return Err(SpecError::Within { what, path: path.to_owned() });
    }
    Ok(())
}

fn limits(config: &ContainerConfig) -> Result<Vec<Limit>, SpecError> {
    let number = |value: i64| u64::try_from(value).unwrap_or(libc::RLIM_INFINITY);
    config
        .ulimits
        .iter()
        .map(|(name, limit)| {
            let reject = |reason| SpecError::Ulimit { name: name.clone(), reason };
            let resource = ULIMITS
                .iter()
                .position(|known| known == name)
                .and_then(|position| u32::try_from(position).ok())
                .ok_or_else(|| reject("unknown limit"))?;
            let (soft, hard) = (number(limit.soft), number(limit.hard));
            if soft > hard {
                return Err(reject("the soft limit exceeds the hard limit"));
            }
            Ok(Limit { resource, name: name.clone(), soft, hard })
        })
        .collect()
}

/// Validates the sysctls. Only those in the container's own namespaces are allowed, since others would affect the host.
fn sysctls(config: &ContainerConfig, users: Option<IdRange>) -> Result<BTreeMap<String, String>, SpecError> {
    let own_network = matches!(config.network_mode, NetworkMode::Networks | NetworkMode::None);
    for (name, value) in &config.sysctls {
        let reject = |reason| Err(SpecError::Sysctl { name: name.clone(), reason });
        if name.contains(['/', '\0']) || name.split('.').any(str::is_empty) || value.contains('\0') {
            return reject("must use dots as separators");
        }
        match stack_oci::linux::sysctl_namespace(name) {
            Some(SysctlNamespace::Network) if config.network_mode == NetworkMode::Host => {
                return reject("would affect the host, whose network namespace this container shares");
            }
            Some(SysctlNamespace::Ipc) if config.ipc_mode == NamespaceMode::Host => {
                return reject("would affect the host, whose IPC namespace this container shares");
            }
            Some(_) => {}
            None => return reject("is not namespaced"),
        }
    }
    let mut all = config.sysctls.clone();
    if own_network {
        // As in Docker, any user in the container may bind low ports and send pings.
        let last_group = users.map_or(2_147_483_647, |ids| ids.count.saturating_sub(1));
        for (name, value) in [
            ("net.ipv4.ip_unprivileged_port_start", "0".to_owned()),
            ("net.ipv4.ping_group_range", format!("0 {last_group}")),
        ] {
            all.entry(name.to_owned()).or_insert(value);
        }
    }
    Ok(all)
}

/// Parses a rule in the cgroup v1 format: `c 10:* rwm`.
fn device_rule(text: &str) -> Result<DeviceRule, SpecError> {
    let reject = || SpecError::DeviceRule { rule: text.to_owned() };
    let mut words = text.split_whitespace();
    let (Some(kind @ ("a" | "b" | "c")), Some(numbers), Some(access), None) =
        (words.next(), words.next(), words.next(), words.next())
    else {
        return Err(reject());
    };
    let (major, minor) = numbers.split_once(':').ok_or_else(reject)?;
    let number = |text: &str| match text {
        "*" => Ok(None),
        text => text.parse().map(Some).map_err(|_| reject()),
    };
    if access.is_empty() || !access.chars().all(|character| matches!(character, 'r' | 'w' | 'm')) {
        return Err(reject());
    }
    Ok(DeviceRule {
        kind: kind.chars().next().unwrap_or('c'),
        major: number(major)?,
        minor: number(minor)?,
        access: access.to_owned(),
    })
}

fn default_devices() -> Vec<DeviceNode> {
    [("null", 1, 3), ("zero", 1, 5), ("full", 1, 7), ("random", 1, 8), ("urandom", 1, 9), ("tty", 5, 0)]
        .map(|(name, major, minor)| DeviceNode {
            path: format!("/dev/{name}"),
            kind: DeviceKind::Character,
            major,
            minor,
            mode: 0o666,
            uid: 0,
            gid: 0,
        })
        .to_vec()
}

/// A container's device allow-list.
#[must_use]
pub fn device_rules(config: &ContainerConfig, devices: &[ResolvedDevice]) -> Vec<DeviceRule> {
    let rule = |kind, major, minor, access: &str| DeviceRule { kind, major, minor, access: access.to_owned() };
    if config.privileged {
        return vec![rule('a', None, None, "rwm")];
    }
    // Any node may be created, but only these may be opened.
    let mut all = vec![rule('c', None, None, "m"), rule('b', None, None, "m")];
    for (major, minor) in [(1, 3), (1, 5), (1, 7), (1, 8), (1, 9), (5, 0), (5, 1), (5, 2)] {
        all.push(rule('c', Some(major), Some(minor), "rwm"));
    }
    all.push(rule('c', Some(136), None, "rwm"));
    for device in devices {
        let kind = match device.node.kind {
            DeviceKind::Character => 'c',
            DeviceKind::Block => 'b',
        };
        all.push(rule(kind, Some(device.node.major), Some(device.node.minor), &device.access));
    }
    // The rules were already validated.
    for given in config.device_cgroup_rules.iter().filter_map(|text| device_rule(text).ok()) {
        if given.kind == 'a' {
            // Expand to both types, since a rule of type `a` cannot have numbers.
            all.extend(['b', 'c'].map(|kind| DeviceRule { kind, ..given.clone() }));
        } else {
            all.push(given);
        }
    }
    all
}

/// The log's location and rotation settings.
fn log_files(logging: &Logging, directory: &std::path::Path) -> Result<Option<LogFiles>, SpecError> {
    let plan = crate::logs::options::decide(logging).map_err(|reason| SpecError::Logging { reason })?;
    Ok(plan.files.map(|files| LogFiles {
        directory: directory.to_owned(),
        max_bytes: files.max_bytes,
        max_files: files.max_files,
        compress: files.compress,
        buffer_bytes: files.buffer_bytes,
    }))
}

/// Builds the container's first process, or an exec in the same container.
pub fn process(
    id: &ContainerId,
    config: &ContainerConfig,
    image: &ImageDefaults,
    arguments: Vec<String>,
    seccomp: Option<PathBuf>,
    confinement: Option<Confinement>,
) -> Result<Process, SpecError> {
    let set = capability::resolve(&config.cap_add, &config.cap_drop, config.privileged)
        .map_err(|name| SpecError::Capability { name })?;
    let given = config.working_dir.as_deref().unwrap_or(&image.working_dir);
    let working_dir = absolute("the working directory", if given.is_empty() { "/" } else { given })?;
    if let Some(score) = config.oom_score_adj.filter(|score| !(-1000..=1000).contains(score)) {
        return Err(SpecError::OomScore { score });
    }
    let environment = environment(id, config, image)?;
    if arguments.iter().chain(&environment).any(|text| text.contains('\0')) {
        return Err(SpecError::Nul { what: "the command or the environment" });
    }
    Ok(Process {
        arguments,
        environment,
        make_working_dir: working_dir != "/",
        working_dir,
        user: config.user.clone().unwrap_or_else(|| image.user.clone()),
        groups: config.group_add.clone(),
        capabilities: Capabilities { bounding: set, permitted: set, ambient: 0 },
        no_new_privileges: config.no_new_privileges,
        limits: limits(config)?,
        oom_score_adj: config.oom_score_adj,
        terminal: config.tty,
        seccomp,
        confinement,
        label: None,
        umask: config.umask,
    })
}

/// The namespaces that are created for a container.
#[must_use]
pub fn namespaces(config: &ContainerConfig) -> Namespaces {
    Namespaces {
        pid: config.pid_mode == NamespaceMode::Private,
        network: matches!(config.network_mode, NetworkMode::Networks | NetworkMode::None),
        ipc: config.ipc_mode == NamespaceMode::Private,
        uts: config.uts_mode == NamespaceMode::Private,
        cgroup: config.cgroup_mode == NamespaceMode::Private,
    }
}

/// The namespaces that an exec enters: all that are not the host's.
#[must_use]
pub fn entered(config: &ContainerConfig) -> Namespaces {
    Namespaces {
        pid: config.pid_mode != NamespaceMode::Host,
        network: config.network_mode != NetworkMode::Host,
        ipc: config.ipc_mode != NamespaceMode::Host,
        ..namespaces(config)
    }
}

/// Validates everything in a configuration that does not depend on the host, and reports the first problem.
pub fn check(id: &ContainerId, config: &ContainerConfig, image: &ImageDefaults) -> Result<(), SpecError> {
    process(id, config, image, arguments(config, image)?, None, None)?;
    stop_signal(config, image)?;
    sysctls(config, None)?;
    log_files(&config.logging, std::path::Path::new("/"))?;
    for rule in &config.device_cgroup_rules {
        device_rule(rule)?;
    }
    if let Some(parent) = &config.cgroup_parent {
        let is_name =
            |name: &str| !["", ".", ".."].contains(&name) && name.len() <= 255 && !name.contains(['\0', '\n']);
        let names = parent.strip_prefix('/').unwrap_or(parent);
        if parent.len() > 1024 || !names.trim_end_matches('/').split('/').all(is_name) {
            return Err(SpecError::CgroupParent { parent: parent.chars().take(80).collect() });
        }
    }
    if let AppArmorChoice::Profile(name) = &config.apparmor
        && (name.is_empty() || name.contains(char::is_control))
    {
        return Err(SpecError::AppArmorProfile { name: name.chars().take(200).collect() });
    }
    let resources = &config.resources;
    if let (Some(runtime), Some(period)) = (resources.cpu_realtime_runtime_us, resources.cpu_realtime_period_us)
        && runtime > period
    {
        return Err(SpecError::Realtime);
    }
    if resources.cpu_limit_millis.is_some() && (resources.cpu_quota_us.is_some() || resources.cpu_period_us.is_some()) {
        return Err(SpecError::Conflict { one: "a CPU count", other: "a CPU quota or period" });
    }
    for path in config.masked_paths.iter().chain(&config.read_only_paths).flatten() {
        absolute("a masked or read-only path", path)?;
    }
    if let Some(name) = config.cdi_devices.iter().find(|name| !cdi::is_qualified(name)) {
        return Err(SpecError::CdiName { name: name.chars().take(200).collect() });
    }
    for device in &config.devices {
        absolute("the device path", &device.target)?;
        let known = device.permissions.chars().all(|character| matches!(character, 'r' | 'w' | 'm'));
        if !known || device.permissions.is_empty() {
            return Err(SpecError::DevicePermissions {
                device: device.target.clone(),
                permissions: device.permissions.clone(),
            });
        }
    }
    for target in &image.volumes {
        outside_proc(target, None)?;
    }
    for mount in &config.mounts {
        outside_proc(&mount.target, Some(&mount.source))?;
        match &mount.source {
            ContainerMountSource::Bind { path, propagation: text, .. } => {
                absolute("the mount source", &path.to_string_lossy())?;
                propagation(&mount.target, text.as_deref())?;
            }
            ContainerMountSource::Tmpfs { options, .. } => {
                tmpfs_options(&mount.target, options)?;
            }
            ContainerMountSource::Image { subpath, .. } => {
                if let Some(subpath) = subpath {
                    within("the image subpath", subpath)?;
                }
            }
            ContainerMountSource::Volume { .. } => {}
        }
    }
    Ok(())
}

/// Builds the launch document.
pub fn launch(
    id: &ContainerId,
    config: &ContainerConfig,
    image: &ImageDefaults,
    host: &Host<'_>,
) -> Result<Launch, SpecError> {
    check(id, config, image)?;
    let mut process =
        process(id, config, image, arguments(config, image)?, host.seccomp.clone(), host.confinement.clone())?;
    process.label = host.labels.as_ref().and_then(|labels| labels.process.clone());
    let injection = &host.injection;
    if !injection.environment.is_empty() {
        let mut all = Variables::default();
        let given = std::mem::take(&mut process.environment).into_iter();
        given.chain(injection.environment.iter().cloned()).for_each(|entry| all.set(entry));
        process.environment = all.into_entries();
    }
    process.groups.extend(injection.groups.iter().map(ToString::to_string));
    let mut mounts = system_mounts(config, host.hierarchies, &host.joined);
    let mut chosen = chosen_mounts(id, config, image, host)?;
    chosen.retain(|mount| !injection.mounts.iter().any(|other| other.target == mount.target));
    chosen.extend(injection.mounts.iter().cloned());
    let mut mount_points = Vec::new();
    if let Some(directory) = &host.network_files {
        let attributes = if config.read_only { libc::MOUNT_ATTR_RDONLY } else { 0 };
        for name in ["resolv.conf", "hostname", "hosts"] {
            let target = format!("/etc/{name}");
            if !chosen.iter().any(|mount| mount.target == target) {
                chosen.push(mapped(bind(&target, directory.join(name), attributes, Propagation::Private)));
            }
            // A new volume copies these mountpoints from the image. They could not be created later in a read-only
            // volume.
            mount_points.extend(chosen.iter().any(|mount| mount.target == "/etc").then_some(target));
        }
    }
    // Mount parents first, or they would hide their children.
    chosen.sort_by_key(|mount| mount.target.matches('/').count());
    // A user's mount replaces a standard mount with the same target, such as a differently sized tmpfs at /dev/shm.
    mounts.retain(|mount| !chosen.iter().any(|other| other.target == mount.target && mount.target != "/dev"));
    // If the host's devices or cgroups are bind-mounted, do not mount or create anything inside them.
    let is_given = |place: &str| {
        chosen.iter().any(|mount| mount.target == place && matches!(mount.source, MountSource::Bind { .. }))
    };
    let (has_devices, has_groups) = (is_given("/dev"), is_given("/sys/fs/cgroup"));
    mounts.retain(|mount| {
        let is_below = |place: &str| Path::new(&mount.target).starts_with(place);
        !(has_devices && is_below("/dev") || has_groups && is_below("/sys/fs/cgroup"))
    });
    mounts.extend(chosen);
    if let Some(labels) = &host.labels {
        mounts.iter_mut().for_each(|mount| label_files(mount, &labels.mount));
    }
    if let Some(users) = &host.users {
        super::users::check(config)?;
        super::users::map_options(&mut mounts, users.ids)?;
    }
    let listed = |paths: &[&str]| -> Vec<String> {
        if config.privileged { Vec::new() } else { paths.iter().map(|path| (*path).to_owned()).collect() }
    };
    let masked = config.masked_paths.clone().unwrap_or_else(|| {
        let mut usual = listed(&DEFAULT_MASKED_PATHS);
        usual.extend(masked_cpu_paths(host.processors).filter(|_| !config.privileged));
        usual
    });
    let read_only = config.read_only_paths.clone().unwrap_or_else(|| listed(&DEFAULT_READ_ONLY_PATHS));
    let mut devices = if has_devices { Vec::new() } else { default_devices() };
    for device in host.devices.iter().chain(&injection.devices).filter(|_| !has_devices) {
        devices.retain(|other| other.path != device.node.path);
        devices.push(device.node.clone());
    }
    let symlinks = [
        ("/dev/fd", "/proc/self/fd"),
        ("/dev/stdin", "/proc/self/fd/0"),
        ("/dev/stdout", "/proc/self/fd/1"),
        ("/dev/stderr", "/proc/self/fd/2"),
        ("/dev/ptmx", "pts/ptmx"),
        ("/dev/core", "/proc/kcore"),
    ];
    let mut launch = Launch {
        id: id.to_string(),
        attempt: host.attempt,
        namespaces: namespaces(config),
        joined: host.joined.clone(),
        users: host.users.clone(),
        cgroups: host.cgroups.clone(),
        root: Root {
            read_only: config.read_only,
            label: host.labels.as_ref().map(|labels| labels.mount.clone()),
            ..host.root.clone()
        },
        mounts,
        devices,
        hooks: injection.hooks.clone(),
        symlinks: symlinks
            .iter()
            .filter(|_| !has_devices)
            .map(|(path, target)| ((*path).to_owned(), (*target).to_owned()))
            .collect(),
        // Programs use this file to detect a container. As in BuildKit, build steps (which are volatile) get neither it
        // nor /etc/mtab.
        marks: Vec::from_iter((!config.volatile).then(|| "/.dockerenv".to_owned())),
        // Older programs read the mount table from here.
        links: Vec::from_iter((!config.volatile).then(|| ("/etc/mtab".to_owned(), "/proc/mounts".to_owned()))),
        masked_paths: masked,
        read_only_paths: read_only,
        hostname: (config.uts_mode == NamespaceMode::Private).then(|| hostname(id, config)),
        domainname: config.domainname.clone().filter(|_| config.uts_mode == NamespaceMode::Private),
        sysctls: sysctls(config, host.users.as_ref().map(|users| users.ids))?,
        process,
        init: config.init,
        stdin_open: config.stdin_open,
        terminal_size: config.terminal_size,
        log: log_files(&config.logging, &host.log_directory)?,
        exit_file: host.exit_file.clone(),
        runtime: None,
    };
    launch.marks.extend(mount_points);
    Ok(launch)
}

#[cfg(test)]
#[path = "spec_tests.rs"]
mod tests;
