//! Daemon settings, from one file and a few flags.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Parser, ValueEnum};
use serde::Deserialize;
use stack_agent::images::gc::ImageCollection;
use stack_agent::network::encryption::Rotation;
use stack_engine::container::{IdRange, LOWEST_ID, MIN_ID_COUNT, RuntimeProgram, Runtimes, UserNamespaces};
use stack_engine::selinux::SelinuxMode;
use stack_images::LayerForm;
use stack_network::encryption::{Implementation, TunnelsConfig};
use stack_store::tuning::Tuning;

use crate::backups::{self, Backups};
use crate::{capacity, encryption_at_rest};

/// The default configuration file.
pub const DEFAULT_FILE: &str = "/etc/stack/stackd.toml";

/// The daemon for every host: container engine, agent and, on controller nodes, the controller.
#[derive(Debug, Parser)]
#[command(name = "stackd", version = stack_program::VERSION, max_term_width = 110)]
pub struct Arguments {
    /// The configuration file
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Directory for persistent state
    #[arg(long, value_name = "DIRECTORY")]
    state_dir: Option<PathBuf>,
    /// Directory for sockets
    #[arg(long, value_name = "DIRECTORY")]
    run_dir: Option<PathBuf>,
    /// Address to listen on for other hosts, once this host is in a cluster
    #[arg(long, value_name = "ADDRESS:PORT")]
    listen: Option<SocketAddr>,
    /// Address at which other hosts reach this one
    #[arg(long, value_name = "ADDRESS:PORT")]
    advertise: Option<SocketAddr>,
    /// Path of the shim, the parent process of each container
    #[arg(long, value_name = "FILE")]
    shim: Option<PathBuf>,
    /// The log format
    #[arg(long, value_enum)]
    log_format: Option<LogFormat>,
    /// Stop all containers, remove the firewall rules and links, and exit. The daemon must be stopped; its state stays
    #[arg(long)]
    tear_down: bool,
}

/// The log format.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// The raw configuration file.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct File {
    state_dir: Option<PathBuf>,
    run_dir: Option<PathBuf>,
    listen: Option<SocketAddr>,
    advertise: Option<SocketAddr>,
    hostname: Option<String>,
    shim: Option<PathBuf>,
    cgroup_parent: Option<String>,
    cdi_directories: Option<Vec<PathBuf>>,
    docker_link: Option<PathBuf>,
    privileged_builds: bool,
    insecure_registries: BTreeSet<String>,
    registry_mirrors: BTreeMap<String, Vec<String>>,
    registry_authorities: Vec<PathBuf>,
    credential_helpers: BTreeMap<String, String>,
    log_format: Option<LogFormat>,
    labels: BTreeMap<String, String>,
    max_tasks: Option<u32>,
    generic_resources: BTreeMap<String, toml::Value>,
    network: Network,
    images: Images,
    share_images: Option<bool>,
    image_copies: Option<u8>,
    registry_listen: Option<SocketAddr>,
    registry_certificate: Option<PathBuf>,
    registry_key: Option<PathBuf>,
    registry_anonymous_pull: bool,
    registry_upstreams: Vec<String>,
    encryption: Encryption,
    encryption_at_rest: encryption_at_rest::Settings,
    ingress: Ingress,
    runtimes: BTreeMap<String, Runtime>,
    user_namespaces: Users,
    selinux: Option<SelinuxMode>,
    heartbeat: Option<String>,
    node_timeout: Option<String>,
    slow_node_timeout: Option<String>,
    raft_multiplier: Option<u32>,
    backup_schedule: Option<String>,
    backup_keep: Option<usize>,
    backup_directory: Option<PathBuf>,
    backup_recipients: Option<PathBuf>,
    backup_bucket: Option<String>,
    backup_endpoint: Option<String>,
    backup_region: Option<String>,
    backup_credentials: Option<PathBuf>,
    backup_images: Option<bool>,
}

/// An additional container runtime.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Runtime {
    path: PathBuf,
    #[serde(default)]
    arguments: Vec<String>,
}

/// Image storage and garbage collection settings.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Images {
    collect_above_percent: Option<u8>,
    collect_down_to_percent: Option<u8>,
    collect_unused_for: Option<String>,
    layers: LayerForm,
}

/// Settings for encrypted networks.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Encryption {
    port: Option<u16>,
    program: Option<PathBuf>,
    implementation: Option<Implementation>,
    rotate_after: Option<String>,
}

/// Settings for this host's proxy.
#[derive(Debug, Clone, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Ingress {
    pub enabled: bool,
    /// The address of ports 80 and 443.
    pub listen: std::net::IpAddr,
    pub program: PathBuf,
}

impl Default for Ingress {
    fn default() -> Self {
        Self {
            enabled: true,
            listen: std::net::Ipv6Addr::UNSPECIFIED.into(),
            program: beside_this_program("stack-proxy"),
        }
    }
}

/// User namespace settings.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Users {
    by_default: Option<bool>,
    first: Option<u32>,
    count: Option<u32>,
}

/// Network settings.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Network {
    prefix: Option<String>,
    table: Option<String>,
    pools: Option<Vec<ipnet::Ipv4Net>>,
    mtu: Option<u32>,
}

/// The daemon's effective configuration.
#[derive(Debug, Clone)]
pub struct Configuration {
    /// Holds persistent state.
    pub state_directory: PathBuf,
    /// Holds the sockets.
    pub run_directory: PathBuf,
    /// The address to listen on for other hosts.
    pub listen: SocketAddr,
    /// The address advertised to other hosts. Detected if unset.
    pub advertise: Option<SocketAddr>,
    /// Overrides the host name.
    pub hostname: Option<String>,
    /// The shim, which is the parent process of each container.
    pub shim: PathBuf,
    /// The parent cgroup for containers.
    pub cgroup_parent: Option<String>,
    /// Additional container runtimes, by name.
    pub runtimes: Runtimes,
    /// Directories with CDI specifications. Later ones take precedence.
    pub cdi_directories: Vec<PathBuf>,
    /// The conventional path of Docker's socket. A symlink is created there if it is free.
    pub docker_link: Option<PathBuf>,
    /// Whether build steps may run privileged.
    pub privileged_builds: bool,
    /// Whether containers are labelled for SELinux.
    pub selinux: SelinuxMode,
    pub registry: stack_images::RegistryConfig,
    pub network: stack_network::NetworkConfig,
    /// The user namespace mode for containers.
    pub users: UserNamespaces,
    /// When unused images are removed.
    pub images: ImageCollection,
    /// Whether task images are shared with other hosts.
    pub share_images: bool,
    /// The number of hosts that store each cluster image. Controllers only.
    pub image_copies: u8,
    /// The registry that this host serves.
    pub registry_server: RegistryServer,
    /// The storage format for new image layers.
    pub layers: LayerForm,
    /// Settings for tunnels to other hosts.
    pub tunnels: TunnelsConfig,
    pub ingress: Ingress,
    /// When the tunnel keys are rotated.
    pub rotation: Rotation,
    pub log_format: LogFormat,
    /// This host's labels, available to constraints as `engine.labels.*`.
    pub labels: BTreeMap<String, String>,
    /// What the host states for the scheduler, without the CDI devices that it finds.
    pub capacity: stack_model::capacity::Capacity,
    /// `--tear-down`.
    pub tears_down: bool,
    /// The node heartbeat interval. Controllers only.
    pub heartbeat: Option<Duration>,
    /// How long a node may be silent before it is considered down. Controllers only.
    pub node_timeout: Option<Duration>,
    /// The same for a node whose kernel answers.
    pub slow_node_timeout: Option<Duration>,
    /// The least multiplier of Raft's timeouts. Controllers only.
    pub raft_multiplier: Option<u32>,
    /// Scheduled backups of the cluster state. Controllers only.
    pub backups: Option<Backups>,
    pub encryption_at_rest: encryption_at_rest::Settings,
}

/// The registry that this host serves.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RegistryServer {
    /// `None` disables the registry.
    pub listen: Option<SocketAddr>,
    /// Paths of a certificate and its key. `None` uses the host's cluster certificate.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// Whether unauthenticated clients may pull.
    pub anonymous_pull: bool,
    /// Upstream registries to mirror.
    pub upstreams: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum ConfigurationError {
    #[error("{}: `encryption_at_rest`: {reason}", path.display())]
    EncryptionAtRest { path: PathBuf, reason: &'static str },
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: std::io::Error },
    #[error("{}: {source}", path.display())]
    File { path: PathBuf, source: Box<toml::de::Error> },
    #[error(
        "{}: `images.collect_above_percent` is {above} and `images.collect_down_to_percent` is {down_to}: both \
         must be at most 100 (which disables collection), and the second must not exceed the first",
        path.display()
    )]
    Percent { path: PathBuf, above: u8, down_to: u8 },
    #[error("{}: `docker_link` is `{}`: expected an absolute path", path.display(), link.display())]
    DockerLink { path: PathBuf, link: PathBuf },
    #[error("{}: `cdi_directories` contains `{}`: expected absolute paths", path.display(), directory.display())]
    Directory { path: PathBuf, directory: PathBuf },
    #[error("{}: {reason}", path.display())]
    Capacity { path: PathBuf, reason: String },
    #[error("{}: `image_copies` is 0: expected at least 1", path.display())]
    Copies { path: PathBuf },
    #[error("{}: `raft_multiplier` is {value}: expected 1, 2, 4 or 8", path.display())]
    Multiplier { path: PathBuf, value: u32 },
    #[error("{}: `registry_certificate` and `registry_key` must be set together", path.display())]
    Certificate { path: PathBuf },
    #[error("{}: `encryption.port` is {port}: expected 1024 to 65534, because the following port is also used", path.display())]
    Port { path: PathBuf, port: u16 },
    #[error(
        "{}: `user_namespaces.first` is {first} and `user_namespaces.count` is {count}: expected the first id to \
         be at least {LOWEST_ID} to exclude host users, at least {MIN_ID_COUNT} ids because images use ids up to \
         65534, and the last id to be below 4294967295",
        path.display()
    )]
    Ids { path: PathBuf, first: u32, count: u32 },
    #[error("{}: `encryption.rotate_after` is shorter than 5 s", path.display())]
    Rotation { path: PathBuf },
    #[error(
        "{}: `runtimes.{name}` has the path `{}`: expected an absolute path, and a name other than `stack`, which \
         is the built-in runtime", path.display(), program.display()
    )]
    Runtime { path: PathBuf, name: String, program: PathBuf },
    /// The scheduled backup settings are incomplete.
    #[error("{}: {reason}", path.display())]
    Backups { path: PathBuf, reason: String },
    #[error("{}: `{name}` is `{value}`: expected a duration such as `500ms`", path.display())]
    Time { path: PathBuf, name: &'static str, value: String },
}

impl Configuration {
    /// Loads the configuration. Flags override the file, which overrides the defaults.
    ///
    /// # Errors
    /// Fails if the file cannot be read or contains an invalid setting.
    pub fn read(arguments: Arguments) -> Result<Self, ConfigurationError> {
        let (path, required) = match &arguments.config {
            Some(path) => (path.clone(), true),
            None => (PathBuf::from(DEFAULT_FILE), false),
        };
        let file = match std::fs::read_to_string(&path) {
            Ok(text) => toml::from_str(&text)
                .map_err(|source| ConfigurationError::File { path: path.clone(), source: Box::new(source) })?,
            Err(error) if !required && error.kind() == std::io::ErrorKind::NotFound => File::default(),
            Err(source) => return Err(ConfigurationError::Read { path, source }),
        };
        Self::combine(arguments, file, &path)
    }

    fn combine(arguments: Arguments, file: File, path: &Path) -> Result<Self, ConfigurationError> {
        let time = |name, value: Option<String>| {
            value
                .map(|value| {
                    humantime::parse_duration(&value).map_err(|_| ConfigurationError::Time {
                        path: path.to_owned(),
                        name,
                        value,
                    })
                })
                .transpose()
        };
        let mut registry = stack_images::RegistryConfig::default();
        registry.insecure.extend(file.insecure_registries);
        registry.mirrors.extend(file.registry_mirrors);
        registry.certificate_authorities.extend(file.registry_authorities);
        registry.credential_helpers.extend(file.credential_helpers);
        let defaults = stack_network::NetworkConfig::default();
        let network = stack_network::NetworkConfig {
            prefix: file.network.prefix.unwrap_or(defaults.prefix),
            table: file.network.table.unwrap_or(defaults.table),
            pools: file.network.pools.unwrap_or(defaults.pools),
            mtu: file.network.mtu.or(defaults.mtu),
            subnet_length: defaults.subnet_length,
        };
        let defaults = ImageCollection::default();
        let above = file.images.collect_above_percent.unwrap_or(defaults.above_percent);
        let down_to = file.images.collect_down_to_percent.unwrap_or(defaults.down_to_percent.min(above));
        if above > 100 || down_to > above {
            return Err(ConfigurationError::Percent { path: path.to_owned(), above, down_to });
        }
        let unused_for = time("images.collect_unused_for", file.images.collect_unused_for)?;
        let layers = file.images.layers;
        let images = ImageCollection {
            above_percent: above,
            down_to_percent: down_to,
            unused_for: unused_for.unwrap_or(defaults.unused_for),
        };
        let defaults = TunnelsConfig::default();
        let tunnels = TunnelsConfig {
            port: file.encryption.port.unwrap_or(defaults.port),
            program: file.encryption.program.unwrap_or_else(|| beside_this_program("stack-tunnel")),
            implementation: file.encryption.implementation,
        };
        if !(1024..u16::MAX).contains(&tunnels.port) {
            return Err(ConfigurationError::Port { path: path.to_owned(), port: tunnels.port });
        }
        let defaults = Rotation::default();
        let after = time("encryption.rotate_after", file.encryption.rotate_after)?.unwrap_or(defaults.after);
        if after < Duration::from_secs(5) {
            return Err(ConfigurationError::Rotation { path: path.to_owned() });
        }
        if let Some(value) = file.raft_multiplier.filter(|value| !Tuning::RAFT_MULTIPLIERS.contains(value)) {
            return Err(ConfigurationError::Multiplier { path: path.to_owned(), value });
        }
        let mut runtimes = Runtimes::new();
        for (name, Runtime { path: program, arguments }) in file.runtimes {
            if name == "stack" || name.is_empty() || !program.is_absolute() {
                return Err(ConfigurationError::Runtime { path: path.to_owned(), name, program });
            }
            runtimes.insert(name, RuntimeProgram { program, arguments });
        }
        let usual = || stack_engine::cdi::DIRECTORIES.map(PathBuf::from).to_vec();
        if let Some(link) = file.docker_link.clone().filter(|link| !link.is_absolute()) {
            return Err(ConfigurationError::DockerLink { path: path.to_owned(), link });
        }
        let cdi_directories = file.cdi_directories.unwrap_or_else(usual);
        if let Some(directory) = cdi_directories.iter().find(|directory| !directory.is_absolute()) {
            return Err(ConfigurationError::Directory { path: path.to_owned(), directory: directory.clone() });
        }
        let usual = UserNamespaces::default();
        let first = file.user_namespaces.first.unwrap_or(usual.ids.first);
        let count = file.user_namespaces.count.unwrap_or(usual.ids.count);
        let by_default = file.user_namespaces.by_default.unwrap_or(usual.by_default);
        let users = UserNamespaces { by_default, ids: IdRange { first, count } };
        // `u32::MAX` is not a valid id.
        if first < LOWEST_ID || count < MIN_ID_COUNT || first.checked_add(count).is_none() {
            return Err(ConfigurationError::Ids { path: path.to_owned(), first, count });
        }
        let state_directory = arguments.state_dir.or(file.state_dir).unwrap_or_else(|| "/var/lib/stack".into());
        let backups = backups::Written {
            schedule: file.backup_schedule,
            keep: file.backup_keep,
            directory: file.backup_directory,
            recipients: file.backup_recipients,
            bucket: file.backup_bucket,
            endpoint: file.backup_endpoint,
            region: file.backup_region,
            credentials: file.backup_credentials,
            images: file.backup_images,
        };
        let backups = backups.read(&state_directory);
        let backups = backups.map_err(|reason| ConfigurationError::Backups { path: path.to_owned(), reason })?;
        let checked = file.encryption_at_rest.check(&state_directory);
        checked.map_err(|reason| ConfigurationError::EncryptionAtRest { path: path.to_owned(), reason })?;
        let anywhere = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), stack_api::DEFAULT_PORT);
        Ok(Self {
            state_directory,
            run_directory: arguments.run_dir.or(file.run_dir).unwrap_or_else(|| "/run/stack".into()),
            listen: arguments.listen.or(file.listen).unwrap_or(anywhere),
            advertise: arguments.advertise.or(file.advertise),
            hostname: file.hostname,
            shim: arguments.shim.or(file.shim).unwrap_or_else(|| beside_this_program("stack-shim")),
            cgroup_parent: file.cgroup_parent,
            runtimes,
            cdi_directories,
            docker_link: file.docker_link,
            privileged_builds: file.privileged_builds,
            registry,
            network,
            users,
            selinux: file.selinux.unwrap_or_default(),
            images,
            share_images: file.share_images.unwrap_or(true),
            image_copies: match file.image_copies {
                Some(0) => return Err(ConfigurationError::Copies { path: path.to_owned() }),
                copies => copies.unwrap_or(2),
            },
            registry_server: RegistryServer {
                listen: file.registry_listen,
                certificate: match (file.registry_certificate, file.registry_key) {
                    (Some(certificate), Some(key)) => Some((certificate, key)),
                    (None, None) => None,
                    _ => return Err(ConfigurationError::Certificate { path: path.to_owned() }),
                },
                anonymous_pull: file.registry_anonymous_pull,
                upstreams: file.registry_upstreams,
            },
            layers,
            tunnels,
            ingress: file.ingress,
            rotation: Rotation { after, ..defaults },
            log_format: arguments.log_format.or(file.log_format).unwrap_or_default(),
            labels: file.labels,
            capacity: capacity::configured(file.max_tasks, file.generic_resources)
                .map_err(|reason| ConfigurationError::Capacity { path: path.to_owned(), reason })?,
            tears_down: arguments.tear_down,
            heartbeat: time("heartbeat", file.heartbeat)?,
            node_timeout: time("node_timeout", file.node_timeout)?,
            slow_node_timeout: time("slow_node_timeout", file.slow_node_timeout)?,
            raft_multiplier: file.raft_multiplier,
            backups,
            encryption_at_rest: file.encryption_at_rest,
        })
    }
}

fn beside_this_program(name: &str) -> PathBuf {
    std::env::current_exe()
        .ok()
        .and_then(|program| Some(program.parent()?.join(name)))
        .unwrap_or_else(|| Path::new("/usr/local/bin").join(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str, flags: &[&str]) -> Result<Configuration, ConfigurationError> {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let path = directory.path().join("stackd.toml");
        std::fs::write(&path, text).expect("written");
        let mut line = vec!["stackd", "--config", path.to_str().expect("UTF-8")];
        line.extend(flags);
        Configuration::read(Arguments::parse_from(line))
    }

    #[test]
    fn flags_override_the_file_and_the_file_overrides_defaults() {
        let configuration = read("state_dir = \"/a\"\nrun_dir = \"/b\"\nheartbeat = \"250ms\"", &["--state-dir", "/c"])
            .expect("settings");
        assert_eq!(configuration.state_directory, Path::new("/c"));
        assert_eq!(configuration.run_directory, Path::new("/b"));
        assert_eq!(configuration.listen.port(), stack_api::DEFAULT_PORT);
        assert_eq!(configuration.heartbeat, Some(Duration::from_millis(250)));
    }

    #[test]
    fn unknown_setting_is_rejected_with_its_position() {
        let error = read("state_dir = \"/a\"\nstat_dir = \"/b\"", &[]).expect_err("refused").to_string();
        assert!(error.contains("stat_dir") && error.contains("line 2"), "{error}");
        let error = read("cdi_directories = [\"/etc/cdi\", \"cdi\"]", &[]).expect_err("refused").to_string();
        assert!(error.ends_with("`cdi_directories` contains `cdi`: expected absolute paths"), "{error}");
        let error = read("node_timeout = \"soon\"", &[]).expect_err("refused").to_string();
        assert!(error.contains("node_timeout") && error.contains("soon"), "{error}");
        let error = read("raft_multiplier = 3", &[]).expect_err("refused").to_string();
        assert!(error.contains("`raft_multiplier` is 3: expected 1, 2, 4 or 8"), "{error}");
    }

    #[test]
    fn other_runtimes_have_names_and_absolute_paths() {
        let text = "[runtimes.crun]\npath = \"/usr/bin/crun\"\narguments = [\"--debug\"]";
        let runtimes = read(text, &[]).expect("settings").runtimes;
        assert_eq!(runtimes["crun"].program, Path::new("/usr/bin/crun"));
        assert_eq!(runtimes["crun"].arguments, ["--debug"]);
        for (name, path) in [("stack", "/usr/bin/crun"), ("crun", "crun")] {
            let error = read(&format!("[runtimes.{name}]\npath = \"{path}\""), &[]).expect_err("refused").to_string();
            assert!(error.contains(&format!("runtimes.{name}")) && error.contains(path), "{error}");
        }
    }

    #[test]
    fn user_namespace_ids_exclude_host_users() {
        assert_eq!(read("", &[]).expect("settings").users, UserNamespaces::default());
        let users = read("[user_namespaces]\nby_default = true\nfirst = 300000", &[]).expect("settings").users;
        assert!(users.by_default);
        assert_eq!(users.ids, IdRange { first: 300_000, count: MIN_ID_COUNT });
        for wrong in ["first = 1000", "count = 1000", "first = 4294950000", "frist = 1000000"] {
            let error = read(&format!("[user_namespaces]\n{wrong}"), &[]).expect_err("refused").to_string();
            assert!(error.contains("first") && error.contains("stackd.toml"), "{error}");
        }
        read("[user_namespaces]\nfirst = 4294901759", &[]).expect("the last id is 4294967294");
    }

    #[test]
    fn image_collection_follows_the_file() {
        let text = "[images]\ncollect_above_percent = 70\ncollect_unused_for = \"1h\"";
        let images = read(text, &[]).expect("settings").images;
        let requested =
            ImageCollection { above_percent: 70, down_to_percent: 70, unused_for: Duration::from_secs(3600) };
        assert_eq!(images, requested);
        assert_eq!(read("", &[]).expect("settings").images, ImageCollection::default());
        for wrong in ["collect_above_percent = 101", "collect_down_to_percent = 86"] {
            let error = read(&format!("[images]\n{wrong}"), &[]).expect_err("refused").to_string();
            assert!(error.contains("collect_above_percent"), "{error}");
        }
    }
}
