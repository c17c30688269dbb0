//! Pure. Converts the body of `POST /containers/create` to the engine's configuration. Every field is either applied or
//! rejected by name. Placeholder values that Docker's clients send are ignored, as in Docker.

mod isolation;
mod mounts;
mod networking;
mod resources;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use axum::http::StatusCode;
use bollard_stubs::models::{ContainerCreateBody, HealthConfig, HostConfig, RestartPolicyNameEnum};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use stack_engine::ContainerChange;
use stack_engine::container::{
    Container, ContainerConfig, ContainerId, Healthcheck, Logging, RestartPolicy, TerminalSize,
};
use stack_engine::selinux::LabelOptionError;
use stack_engine::volume::VolumeDescription;
use stack_network::NetworkRecord;
use stack_units::path::clean_from_root as clean;

pub use self::networking::{endpoint, overlay_endpoint};
use super::json;
use crate::error::ApiError;
use crate::host::Online;
use crate::version::{ApiVersion, DEVICE_UPDATES, PRIVATE_IPC};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CreationError {
    /// A field that this daemon does not support.
    #[error("{field} is not supported by this daemon yet")]
    NotSupported {
        /// Docker's name for the field, with its value where that helps.
        field: String,
    },
    /// An invalid field value.
    #[error("invalid {field} `{value}`: {expected}")]
    Value {
        /// Docker's name for the field.
        field: &'static str,
        /// The input, truncated to 200 characters.
        value: String,
        /// Description of the valid values.
        expected: &'static str,
    },
    /// An invalid SELinux label option.
    #[error("invalid --security-opt: {0}")]
    Label(LabelOptionError),
    /// Two mutually exclusive settings.
    #[error("conflicting options: {one} and {other}")]
    Conflict { one: &'static str, other: &'static str },
    /// A Docker validation error with a fixed message.
    #[error("{0}")]
    Rule(&'static str),
    #[error("Range of CPUs is from 0.01 to {processors}.00, as there are only {processors} CPUs available")]
    Processors {
        /// The host's CPU count.
        processors: u32,
    },
    /// The requested CPUs or memory nodes do not exist.
    #[error("Requested {what} are not available - requested {asked}, available: {available}")]
    NotOnline {
        /// `CPUs` or `memory nodes`.
        what: &'static str,
        /// The requested value.
        asked: String,
        /// The available CPUs or memory nodes.
        available: String,
    },
    /// An invalid list of CPUs or memory nodes.
    #[error("Invalid value {value} for {field}: invalid format: expected numbers and ranges, such as 0-2,5")]
    NoSet {
        /// `cpuset cpus` or `cpuset mems`.
        field: &'static str,
        /// The input, truncated to 200 characters.
        value: String,
    },
    /// A referenced container or network does not exist. This is not a plain not-found error, because clients would
    /// mistake that for a missing image and try to pull it.
    #[error("{0}")]
    Needed(String),
    /// An error with Docker's exact wording, because clients match on it.
    #[error("{0}")]
    DockerMessage(String),
    #[error(
        "invalid restart policy: unknown policy '{0}'; use one of 'no', 'always', 'on-failure', or 'unless-stopped'"
    )]
    RestartPolicy(String),
    #[error("logger: no log driver named '{0}' is registered")]
    LogDriver(String),
    #[error("unknown or invalid runtime name: {0}")]
    Runtime(String),
    #[error("invalid mount config for type \"{0}\": mount type unknown")]
    MountKind(String),
    #[error("invalid mode: {0}")]
    Mode(String),
    /// No driver provides such devices.
    #[error("could not select device driver \"{driver}\" with capabilities: [{capabilities}]")]
    DeviceDriver {
        /// The requested driver.
        driver: String,
        /// The required capabilities, formatted as in Docker.
        capabilities: String,
    },
    /// A relative path was given instead of a volume name or an absolute path.
    #[error(
        "\"{name}\" includes invalid characters for a local volume name, only \"[a-zA-Z0-9][a-zA-Z0-9_.-]\" are allowed. If you intended to pass a host directory, use absolute path"
    )]
    VolumeName { name: String },
}

impl CreationError {
    /// The HTTP status for this error.
    pub fn status(&self) -> StatusCode {
        match self {
            Self::NotSupported { .. } => StatusCode::NOT_IMPLEMENTED,
            Self::Value { .. }
            | Self::Conflict { .. }
            | Self::Rule(_)
            | Self::Processors { .. }
            | Self::NotOnline { .. }
            | Self::NoSet { .. }
            | Self::Needed(_)
            | Self::DockerMessage(_)
            | Self::RestartPolicy(_)
            | Self::LogDriver(_)
            | Self::Runtime(_)
            | Self::MountKind(_)
            | Self::Mode(_)
            | Self::Label(_)
            | Self::DeviceDriver { .. }
            | Self::VolumeName { .. } => StatusCode::BAD_REQUEST,
        }
    }
}

/// Builds an invalid-value error.
pub(super) fn invalid(field: &'static str, value: impl Into<String>, expected: &'static str) -> CreationError {
    CreationError::Value { field, value: value.into().chars().take(200).collect(), expected }
}

/// Builds an error with Docker's wording around the input `text`.
pub(super) fn docker_error(before: &str, text: &str, after: &str) -> CreationError {
    CreationError::DockerMessage(format!("{before}{}{after}", text.chars().take(200).collect::<String>()))
}

/// Rejects an unsupported field if it is set.
pub(super) fn without(is_set: bool, field: &str) -> Result<(), CreationError> {
    if is_set { Err(CreationError::NotSupported { field: field.to_owned() }) } else { Ok(()) }
}

fn nonempty(text: Option<String>) -> Option<String> {
    text.filter(|text| !text.is_empty())
}

/// An existing network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownNetwork {
    pub name: String,
    /// 64 hexadecimal digits.
    pub id: String,
    /// Whether it is a local or an overlay network.
    pub reach: Reach,
}

/// The scope of a network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// This host only.
    Host,
    /// All hosts of the cluster.
    Cluster {
        /// Whether standalone containers may attach.
        attachable: bool,
    },
}

/// The host state that a new container may refer to.
#[derive(Debug, Clone, Default)]
pub struct HostContext {
    /// The containers that the request may refer to.
    pub containers: Vec<Container>,
    /// The volumes declared by the images of `--volumes-from` containers.
    pub image_volumes: BTreeMap<ContainerId, Vec<String>>,
    /// All networks.
    pub networks: Vec<KnownNetwork>,
    /// The networks that have been created on this host.
    pub bridges: Vec<NetworkRecord>,
    /// The ports exposed by the new container's image: `80/tcp`.
    pub image_ports: Vec<String>,
    /// The host's CPU count.
    pub processors: u32,
    /// The CPUs and memory nodes available for cpusets.
    pub online: Online,
    /// Runtimes other than the built-in one.
    pub runtimes: BTreeSet<String>,
    /// The daemon's data directory.
    pub root: PathBuf,
}

impl HostContext {
    /// Creates a context with only the host's properties, without containers or networks.
    pub fn of_host() -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        Self { processors: u32::try_from(cpus).unwrap_or(u32::MAX), online: Online::read(), ..Self::default() }
    }
}

/// A volume to create if it does not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewVolume {
    pub name: String,
    /// Its labels and driver options.
    pub description: VolumeDescription,
}

/// The objects to create for a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Creation {
    /// The container, without its name.
    pub config: ContainerConfig,
    /// Warnings for the client.
    pub warnings: Vec<String>,
    /// Volumes referenced by the container's mounts.
    pub volumes: Vec<NewVolume>,
}

/// The parsed request body.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct CreateRequest {
    body: ContainerCreateBody,
    older: Older,
}

/// Fields that can be expressed in several equivalent ways, exactly as the client sent them. Tools compare these with
/// the inspect output and recreate the container if they differ.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
pub struct Asked {
    pub host_config: HostConfig,
    /// The environment variables, including names without a value.
    pub env: Vec<String>,
    /// Targets of anonymous volumes.
    pub volumes: Vec<String>,
    pub attach_stdin: bool,
    pub attach_stdout: bool,
    pub attach_stderr: bool,
}

/// Fields that were removed in newer API versions.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Older {
    mac_address: Option<String>,
    host_config: OlderHostConfig,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
struct OlderHostConfig {
    #[serde(rename = "KernelMemory")]
    kernel_memory: i64,
    #[serde(rename = "KernelMemoryTCP")]
    kernel_memory_tcp: i64,
}

impl OlderHostConfig {
    /// Warns about limits that the kernel no longer supports and that Docker also discards.
    fn warnings(&self) -> Vec<String> {
        let discarded = [
            (
                self.kernel_memory,
                "Your kernel does not support kernel memory limit capabilities or the cgroup is not mounted. Limitation discarded.",
            ),
            (
                self.kernel_memory_tcp,
                "Your kernel does not support kernel memory TCP limit capabilities or the cgroup is not mounted. Limitation discarded.",
            ),
        ];
        discarded.into_iter().filter(|(bytes, _)| *bytes > 0).map(|(_, warning)| warning.to_owned()).collect()
    }
}

impl CreateRequest {
    /// Parses a body by Docker's rules: `null` equals an absent field, and a command may be a single string.
    pub fn read(bytes: &[u8]) -> Result<Self, ApiError> {
        let wrong = |error: serde_json::Error| ApiError::Body { problem: error.to_string() };
        let mut document: Value = json::parse(bytes)?;
        for key in ["Cmd", "Entrypoint", "Shell"] {
            if let Some(word @ Value::String(_)) = json::member_mut(&mut document, key) {
                *word = Value::Array(vec![word.take()]);
            }
        }
        if let Some(host) = json::member(&document, "HostConfig") {
            check_words(host)?;
        }
        let older = json::from_value(document.clone()).map_err(wrong)?;
        Ok(Self { body: json::from_value(document).map_err(wrong)?, older })
    }

    /// The requested image.
    pub fn image(&self) -> Result<&str, CreationError> {
        let image = self.body.image.as_deref().filter(|image| !image.is_empty());
        image.ok_or(CreationError::Rule("no image specified: set `Image`"))
    }

    /// The `--volumes-from` values as given: `NAME` or `NAME:ro`.
    pub fn volumes_from(&self) -> &[String] {
        self.body.host_config.as_ref().and_then(|host| host.volumes_from.as_deref()).unwrap_or_default()
    }

    /// Whether it names a network other than the predefined ones.
    pub fn names_a_network(&self) -> bool {
        let mode = self.body.host_config.iter().flat_map(|host| &host.network_mode);
        let endpoints = self.body.networking_config.iter().flat_map(|config| config.endpoints_config.iter().flatten());
        let is_predefined = |name: &String| ["", "default", "bridge", "host", "none"].contains(&name.as_str());
        !mode.chain(endpoints.map(|(name, _)| name)).all(is_predefined)
    }

    /// The names of the containers that the request refers to.
    pub fn containers(&self) -> Vec<&str> {
        let host = self.body.host_config.as_ref();
        let modes = host.into_iter().flat_map(|host| [&host.network_mode, &host.pid_mode, &host.ipc_mode]).flatten();
        let links = host.and_then(|host| host.links.as_ref()).into_iter().flatten();
        let links = links.map(|text| text.split_once(':').map_or(text.as_str(), |(name, _)| name));
        let sources = self.volumes_from().iter();
        let sources = sources.map(|text| text.rsplit_once(':').map_or(text.as_str(), |(name, _)| name));
        modes.filter_map(|mode| mode.strip_prefix("container:")).chain(links).chain(sources).collect()
    }

    /// Translates the request for this host.
    pub fn translate(self, world: &HostContext, version: ApiVersion) -> Result<Creation, ApiError> {
        let Self { mut body, older } = self;
        let mut host = body.host_config.take().unwrap_or_default();
        if version < PRIVATE_IPC && host.ipc_mode.as_deref().unwrap_or_default().is_empty() {
            host.ipc_mode = Some("shareable".to_owned());
        }
        host.pids_limit = host.pids_limit.filter(|limit| *limit > 0);
        let mut asked = Asked {
            env: body.env.clone().unwrap_or_default(),
            attach_stdin: body.attach_stdin.unwrap_or(false),
            attach_stdout: body.attach_stdout.unwrap_or(false),
            attach_stderr: body.attach_stderr.unwrap_or(false),
            ..Asked::default()
        };
        let mut creation = Creation { config: process(&mut body, &host)?, warnings: Vec::new(), volumes: Vec::new() };
        creation.warnings.extend(older.host_config.warnings());
        lifetime(&mut creation.config, &body, &host)?;
        resources::apply(&mut creation.config, &host, world)?;
        isolation::apply(&mut creation, &host, world)?;
        networking::apply(&mut creation, &body, &host, world)?;
        networking::address(&mut creation, older.mac_address, version)?;
        mounts::apply(&mut creation, &body, &host, world)?;
        asked.host_config = host;
        asked.volumes = body.volumes.take().unwrap_or_default();
        creation.config.asked = serde_json::to_value(asked).ok();
        Ok(creation)
    }
}

/// Validates enum-like fields up front, to report Docker's messages instead of the JSON parser's.
fn check_words(host: &Value) -> Result<(), CreationError> {
    let word = |value: Option<&Value>| value.and_then(Value::as_str).unwrap_or_default().to_owned();
    let policy = word(json::member(host, "RestartPolicy").and_then(|policy| json::member(policy, "Name")));
    if !["", "no", "always", "unless-stopped", "on-failure"].contains(&policy.as_str()) {
        return Err(CreationError::RestartPolicy(policy.chars().take(80).collect()));
    }
    for mount in json::member(host, "Mounts").and_then(Value::as_array).into_iter().flatten() {
        let kind = word(json::member(mount, "Type"));
        if !["", "bind", "volume", "image", "tmpfs", "npipe", "cluster"].contains(&kind.as_str()) {
            return Err(CreationError::MountKind(kind.chars().take(80).collect()));
        }
    }
    Ok(())
}

fn strings(map: Option<std::collections::HashMap<String, String>>) -> BTreeMap<String, String> {
    map.unwrap_or_default().into_iter().collect()
}

/// The process settings: what runs, and as which user.
fn process(body: &mut ContainerCreateBody, host: &HostConfig) -> Result<ContainerConfig, CreationError> {
    let mut config = ContainerConfig {
        image: nonempty(body.image.take()).unwrap_or_default(),
        // An empty list counts as unset, so the image's value is used.
        entrypoint: body.entrypoint.take().filter(|words| !words.is_empty()),
        command: body.cmd.take().filter(|words| !words.is_empty()),
        labels: strings(body.labels.take()),
        user: nonempty(body.user.take()),
        working_dir: nonempty(body.working_dir.take())
            .map(|path| if path.starts_with('/') { clean(&path) } else { path }),
        hostname: nonempty(body.hostname.take()),
        domainname: nonempty(body.domainname.take()),
        tty: body.tty.unwrap_or(false),
        stdin_open: body.open_stdin.unwrap_or(false),
        stdin_once: body.stdin_once.unwrap_or(false),
        stop_signal: nonempty(body.stop_signal.take()),
        ..ContainerConfig::default()
    };
    // `--entrypoint ""` is sent as a single empty string, which clears the image's entrypoint.
    if config.entrypoint.as_deref() == Some(&[String::new()]) {
        config.entrypoint = Some(Vec::new());
    }
    let mut removed = BTreeSet::new();
    for entry in body.env.take().unwrap_or_default() {
        match entry.split_once('=') {
            Some(("", _)) => return Err(docker_error("invalid environment variable: ", &entry, "")),
            Some((key, value)) => {
                config.environment.insert(key.to_owned(), value.to_owned());
                removed.remove(key);
            }
            None if entry.is_empty() => return Err(docker_error("invalid environment variable: ", &entry, "")),
            None => {
                config.environment.remove(&entry);
                removed.insert(entry);
            }
        }
    }
    config.environment_removed = removed.into_iter().collect();
    for (field, name, longest) in [("Hostname", &config.hostname, 64), ("Domainname", &config.domainname, 64)] {
        let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
        if let Some(name) = name.as_ref().filter(|name| name.len() > longest || !name.bytes().all(plain)) {
            return Err(invalid(field, name, "expected at most 64 letters, digits, `-`, `.` and `_`"));
        }
    }
    config.terminal_size = terminal_size(host.console_size.as_deref());
    let shell = body.shell.take().unwrap_or_default();
    config.healthcheck = body.healthcheck.take().map(|check| healthcheck(check, &shell)).transpose()?.flatten();
    Ok(config)
}

/// `[height, width]`. Zeros mean unknown.
pub fn terminal_size(sides: Option<&[usize]>) -> Option<TerminalSize> {
    let [rows, columns] = *sides? else { return None };
    let size = TerminalSize { rows: u16::try_from(rows).ok()?, columns: u16::try_from(columns).ok()? };
    Some(size).filter(|size| size.rows > 0 && size.columns > 0)
}

fn healthcheck(check: HealthConfig, shell: &[String]) -> Result<Option<Healthcheck>, CreationError> {
    let span = |field: &'static str, nanoseconds: Option<i64>| match nanoseconds {
        None | Some(0) => Ok(None),
        Some(nanoseconds) => match u64::try_from(nanoseconds) {
            Ok(nanoseconds) if nanoseconds >= 1_000_000 => Ok(Some(Duration::from_nanos(nanoseconds))),
            _ => Err(CreationError::DockerMessage(format!("{field} in Healthcheck cannot be less than 1ms"))),
        },
    };
    let mut test = check.test.unwrap_or_default();
    if let [kind, line] = test.as_slice()
        && kind == "CMD-SHELL"
        && !shell.is_empty()
    {
        let words = shell.iter().chain([line]).cloned();
        test = std::iter::once("CMD".to_owned()).chain(words).collect();
    }
    if let Some(kind) = test.first().filter(|kind| !["NONE", "CMD", "CMD-SHELL"].contains(&kind.as_str())) {
        return Err(invalid("Healthcheck.Test", kind, "expected `NONE`, `CMD` or `CMD-SHELL` first"));
    }
    let retries = match check.retries.unwrap_or(0) {
        0 => None,
        retries => {
            Some(u32::try_from(retries).map_err(|_| CreationError::Rule("Retries in Healthcheck cannot be negative"))?)
        }
    };
    let made = Healthcheck {
        test,
        interval: span("Interval", check.interval)?,
        timeout: span("Timeout", check.timeout)?,
        retries,
        start_period: span("StartPeriod", check.start_period)?,
        start_interval: span("StartInterval", check.start_interval)?,
    };
    Ok(Some(made).filter(|made| *made != Healthcheck::default()))
}

/// Converts the restart policy.
pub fn restart_policy(asked: &bollard_stubs::models::RestartPolicy) -> Result<RestartPolicy, CreationError> {
    let max = asked.maximum_retry_count.unwrap_or(0);
    let name = asked.name.unwrap_or(RestartPolicyNameEnum::EMPTY);
    let max = u32::try_from(max)
        .map_err(|_| CreationError::Rule("invalid restart policy: maximum retry count cannot be negative"))?;
    if max != 0 && name != RestartPolicyNameEnum::ON_FAILURE {
        return Err(CreationError::Rule(
            "invalid restart policy: maximum retry count can only be used with 'on-failure'",
        ));
    }
    Ok(match name {
        RestartPolicyNameEnum::EMPTY | RestartPolicyNameEnum::NO => RestartPolicy::No,
        RestartPolicyNameEnum::ALWAYS => RestartPolicy::Always,
        RestartPolicyNameEnum::UNLESS_STOPPED => RestartPolicy::UnlessStopped,
        RestartPolicyNameEnum::ON_FAILURE => RestartPolicy::OnFailure { most: max },
    })
}

/// Decodes a container update request into changes and warnings. Only the host's properties in `world` are used, not
/// its containers or networks.
pub fn decode_update(
    body: &[u8],
    config: &ContainerConfig,
    world: &HostContext,
    version: ApiVersion,
) -> Result<(ContainerChange, Vec<String>), ApiError> {
    const DEVICE_LISTS: [&str; 5] = [
        "BlkioWeightDevice",
        "BlkioDeviceReadBps",
        "BlkioDeviceWriteBps",
        "BlkioDeviceReadIOps",
        "BlkioDeviceWriteIOps",
    ];
    let now = &config.resources;
    let wrong = |error: serde_json::Error| ApiError::Body { problem: error.to_string() };
    let document: Value = json::parse(body)?;
    check_words(&document)?;
    let older: OlderHostConfig = json::from_value(document.clone()).map_err(wrong)?;
    let mut host: HostConfig = json::from_value(document).map_err(wrong)?;
    // Earlier clients send empty lists, and mean no change.
    if version < DEVICE_UPDATES {
        (host.blkio_weight_device, host.blkio_device_read_bps, host.blkio_device_write_bps) = (None, None, None);
        (host.blkio_device_read_iops, host.blkio_device_write_iops) = (None, None);
    }
    let restart = match &host.restart_policy {
        Some(policy) if policy.name.is_some_and(|name| name != RestartPolicyNameEnum::EMPTY) => {
            Some(restart_policy(policy)?)
        }
        _ => None,
    };
    let resources = resources::changed(&host, now, world)?;
    // Inspect reports a removed CPU quota using the value that the client sent, and an unlimited pids limit as zero.
    let mut asked = config.asked.clone();
    if let Some(asked) = &mut asked {
        let sent = serde_json::to_value(&host).map_err(wrong)?;
        for (field, list) in DEVICE_LISTS.into_iter().filter_map(|field| Some((field, sent.get(field)?))) {
            asked["HostConfig"][field] = list.clone();
        }
        if let Some(quota) = host.cpu_quota {
            asked["HostConfig"]["CpuQuota"] = quota.into();
        }
        if let Some(limit) = host.pids_limit {
            asked["HostConfig"]["PidsLimit"] = limit.max(0).into();
        }
    }
    let asked = asked.filter(|asked| Some(asked) != config.asked.as_ref());
    let change = ContainerChange { resources: Some(resources).filter(|changed| changed != now), restart, asked };
    Ok((change, older.warnings()))
}

/// The stop, restart and logging settings.
fn lifetime(config: &mut ContainerConfig, body: &ContainerCreateBody, host: &HostConfig) -> Result<(), CreationError> {
    config.stop_grace = body.stop_timeout.map(|seconds| {
        // A negative value waits forever.
        let seconds = u32::try_from(seconds).unwrap_or(u32::MAX);
        Duration::from_secs(u64::from(seconds))
    });
    config.auto_remove = host.auto_remove.unwrap_or(false);
    config.init = host.init.unwrap_or(false);
    let restart = host.restart_policy.clone().unwrap_or_default();
    config.restart = restart_policy(&restart)?;
    if config.auto_remove && config.restart != RestartPolicy::No {
        return Err(CreationError::Rule("can't create 'AutoRemove' container with restart policy"));
    }
    let logging = host.log_config.clone().unwrap_or_default();
    if let Some(driver) = logging.typ.as_ref().filter(|driver| !driver.is_empty())
        && !stack_engine::logs::DRIVERS.contains(&driver.as_str())
    {
        return Err(CreationError::LogDriver(driver.chars().take(80).collect()));
    }
    config.logging = Logging { driver: nonempty(logging.typ), options: strings(logging.config), image_name: None };
    config.annotations = strings(host.annotations.clone());
    if config.annotations.contains_key("") {
        return Err(CreationError::Rule("invalid Annotations: the empty string is not permitted as an annotation key"));
    }
    Ok(())
}

#[cfg(test)]
#[path = "create_tests.rs"]
mod tests;
