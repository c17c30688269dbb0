//! Pure. All names, addresses and paths of a test cluster, assigned before anything is created.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The maximum number of hosts. One machine cannot sustain more, and the subnet has 254 addresses.
pub const MAX_HOSTS: u8 = 64;
/// The port that each host's `stackd` listens on.
pub const DAEMON_PORT: u16 = 4600;
/// A Unix socket path is limited to 107 bytes (`sun_path` in unix(7)), and `node64/run/docker.sock` is appended to the
/// directory.
const MAX_DIRECTORY: usize = 107 - "/node64/run/docker.sock".len();

/// The options of `stack dev up`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterOptions {
    pub name: String,
    /// The directory for all of the cluster's files.
    pub directory: PathBuf,
    /// The number of hosts.
    pub nodes: u8,
    /// The number of controllers, which are the first hosts.
    pub controllers: u8,
    /// The daemon to run on each host.
    pub stackd: PathBuf,
    /// The shim that the daemon starts.
    pub shim: PathBuf,
    /// Registries without TLS. The host name `gateway` refers to this machine.
    pub insecure_registries: Vec<String>,
    /// `KEY=VALUE` settings for every host's `stackd.toml`. Dotted keys address nested tables.
    pub settings: Vec<String>,
    /// Whether hosts are cut off from networks beyond this machine.
    pub isolated: bool,
}

/// The persisted description of a test cluster. It is saved before any of the cluster's resources are created.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cluster {
    /// Unique on this machine.
    pub name: String,
    /// The directory for all of the cluster's files.
    pub directory: PathBuf,
    /// The first address of the /24 that the hosts share.
    pub subnet: Ipv4Addr,
    /// The bridge that connects the hosts, in the creator's network namespace.
    pub bridge: String,
    /// The nftables table that gives the hosts outbound access, unless they are isolated.
    pub table: Option<String>,
    /// Whether IP forwarding was disabled before and must be disabled again on removal.
    pub forwarding_was_off: bool,
    /// The number of controllers, which are the first hosts.
    pub controllers: u8,
    /// The daemon to run on each host.
    pub stackd: PathBuf,
    /// The shim that the daemon starts.
    pub shim: PathBuf,
    /// Registries without TLS.
    pub insecure_registries: Vec<String>,
    /// `KEY=VALUE` lines for every host's `stackd.toml`.
    pub settings: Vec<String>,
    /// Sorted by host number.
    pub hosts: Vec<Host>,
}

/// One namespaced host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Host {
    /// `node1`, `node2`, …
    pub name: String,
    /// The host's address in the cluster's subnet.
    pub address: Ipv4Addr,
    /// The name of the host's link on this machine's side.
    pub link: String,
    /// The host's directory, which contains `state`, `run`, `log` and `stackd.toml`.
    pub directory: PathBuf,
    /// The host's cgroup path, relative to each hierarchy's root and without a leading slash.
    pub cgroup: PathBuf,
}

/// Invalid options for `stack dev up`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OptionsError {
    #[error(
        "`{name}` is not a valid cluster name: expected 1 to 32 lower-case letters, digits and `-`, starting with \
         a letter"
    )]
    Name { name: String },
    #[error("cannot create a cluster of {nodes} hosts: expected 1 to {MAX_HOSTS}")]
    Nodes { nodes: u8 },
    #[error(
        "cannot use {controllers} controllers with {nodes} hosts: expected 1, 3 or 5, and at most the number of hosts"
    )]
    Controllers { controllers: u8, nodes: u8 },
    /// The path is too long for Unix sockets.
    #[error("the path {} exceeds {MAX_DIRECTORY} bytes, which is too long for Unix sockets; choose a shorter one with \
         --state-dir", directory.display())]
    Directory {
        /// The given or default directory.
        directory: PathBuf,
    },
    #[error("the directory {} is not absolute", directory.display())]
    Relative { directory: PathBuf },
    /// Not `KEY=VALUE`.
    #[error("`--set {setting}`: expected KEY=VALUE, as in `heartbeat=\"500ms\"` or `network.pool=[\"172.30.0.0/16\"]`")]
    Setting { setting: String },
}

/// Validates the options and lays out a cluster in a free subnet.
pub fn decide(options: &ClusterOptions, subnet: Ipv4Addr) -> Result<Cluster, OptionsError> {
    check(options)?;
    let [first, second, third, _] = subnet.octets();
    let at = |last| Ipv4Addr::new(first, second, third, last);
    let link = |address: Ipv4Addr| format!("sd{:08x}", u32::from(address));
    let gateway = at(1);
    let host = |number: u8| {
        let name = format!("node{number}");
        Host {
            address: at(number + 1),
            link: link(at(number + 1)),
            directory: options.directory.join(&name),
            cgroup: Path::new(CGROUP).join(&options.name).join(&name),
            name,
        }
    };
    let registry = |registry: &String| match registry.strip_prefix("gateway:") {
        Some(port) => format!("{gateway}:{port}"),
        None => registry.clone(),
    };
    Ok(Cluster {
        name: options.name.clone(),
        directory: options.directory.clone(),
        subnet: at(0),
        bridge: link(at(0)),
        table: (!options.isolated).then(|| format!("stack-dev-{:08x}", u32::from(at(0)))),
        forwarding_was_off: false,
        controllers: options.controllers,
        stackd: options.stackd.clone(),
        shim: options.shim.clone(),
        insecure_registries: options.insecure_registries.iter().map(registry).collect(),
        settings: options.settings.clone(),
        hosts: (1..=options.nodes).map(host).collect(),
    })
}

/// The parent cgroup of all test clusters on this machine.
pub const CGROUP: &str = "stack-dev";

fn check(options: &ClusterOptions) -> Result<(), OptionsError> {
    let plain = |character: char| character.is_ascii_lowercase() || character.is_ascii_digit() || character == '-';
    let name = &options.name;
    if !name.starts_with(|first: char| first.is_ascii_lowercase()) || name.len() > 32 || !name.chars().all(plain) {
        return Err(OptionsError::Name { name: name.clone() });
    }
    if !(1..=MAX_HOSTS).contains(&options.nodes) {
        return Err(OptionsError::Nodes { nodes: options.nodes });
    }
    if !matches!(options.controllers, 1 | 3 | 5) || options.controllers > options.nodes {
        return Err(OptionsError::Controllers { controllers: options.controllers, nodes: options.nodes });
    }
    if !options.directory.is_absolute() {
        return Err(OptionsError::Relative { directory: options.directory.clone() });
    }
    if options.directory.as_os_str().len() > MAX_DIRECTORY {
        return Err(OptionsError::Directory { directory: options.directory.clone() });
    }
    for setting in &options.settings {
        apply_setting(&mut toml::Table::new(), setting)?;
    }
    Ok(())
}

impl Cluster {
    /// This machine's address in the hosts' subnet.
    #[must_use]
    pub fn gateway(&self) -> Ipv4Addr {
        Ipv4Addr::from(u32::from(self.subnet) | 1)
    }

    #[must_use]
    pub fn host(&self, name: &str) -> Option<&Host> {
        self.hosts.iter().find(|host| host.name == name)
    }

    /// The cgroup that holds the hosts' cgroups.
    #[must_use]
    pub fn cgroup(&self) -> PathBuf {
        Path::new(CGROUP).join(&self.name)
    }

    /// The text of a host's `stackd.toml`.
    #[must_use]
    pub fn configuration(&self, host: &Host) -> String {
        let text = |path: &Path| toml::Value::String(path.display().to_string());
        let listen = SocketAddr::new(IpAddr::V4(host.address), DAEMON_PORT).to_string();
        let mut table = toml::Table::new();
        table.insert("hostname".to_owned(), toml::Value::String(host.name.clone()));
        table.insert("state_dir".to_owned(), text(&host.state_directory()));
        table.insert("run_dir".to_owned(), text(&host.run_directory()));
        table.insert("listen".to_owned(), toml::Value::String(listen.clone()));
        table.insert("advertise".to_owned(), toml::Value::String(listen));
        table.insert("cgroup_parent".to_owned(), text(&Path::new("/").join(host.container_cgroup())));
        table.insert("shim".to_owned(), text(&self.shim));
        let registries = self.insecure_registries.iter().cloned().map(toml::Value::String).collect();
        table.insert("insecure_registries".to_owned(), toml::Value::Array(registries));
        for setting in &self.settings {
            // Already validated when the cluster was laid out.
            let _ = apply_setting(&mut table, setting);
        }
        table.to_string()
    }
}

impl Host {
    /// The directory for data that survives a power-off.
    #[must_use]
    pub fn state_directory(&self) -> PathBuf {
        self.directory.join("state")
    }

    /// The directory for sockets and other files that do not survive a power-off.
    #[must_use]
    pub fn run_directory(&self) -> PathBuf {
        self.directory.join("run")
    }

    #[must_use]
    pub fn log_directory(&self) -> PathBuf {
        self.directory.join("log")
    }

    /// The daemon's configuration.
    #[must_use]
    pub fn configuration_file(&self) -> PathBuf {
        self.directory.join("stackd.toml")
    }

    /// The socket on which the supervisor accepts CLI requests.
    #[must_use]
    pub fn control_socket(&self) -> PathBuf {
        self.run_directory().join("host.sock")
    }

    /// The socket of the daemon's native API.
    #[must_use]
    pub fn stackd_socket(&self) -> PathBuf {
        self.run_directory().join("stackd.sock")
    }

    /// The socket of the Docker Engine API.
    #[must_use]
    pub fn docker_socket(&self) -> PathBuf {
        self.run_directory().join("docker.sock")
    }

    /// The cgroup of the supervisor and the daemon. It is a separate leaf because on cgroup v2 a cgroup that delegates
    /// controllers cannot contain processes.
    #[must_use]
    pub fn daemon_cgroup(&self) -> PathBuf {
        self.cgroup.join("daemon")
    }

    /// The parent cgroup of the daemon's containers.
    #[must_use]
    pub fn container_cgroup(&self) -> PathBuf {
        self.cgroup.join("containers")
    }
}

/// Sets `KEY=VALUE` in a table. A value that is not valid TOML is treated as a string.
fn apply_setting(table: &mut toml::Table, setting: &str) -> Result<(), OptionsError> {
    let reject = || OptionsError::Setting { setting: setting.to_owned() };
    let (key, value) = setting.split_once('=').ok_or_else(reject)?;
    let parsed = toml::from_str::<toml::Table>(&format!("value = {value}"));
    let value = match parsed.ok().filter(|read| read.len() == 1).and_then(|mut read| read.remove("value")) {
        Some(value) => value,
        None => toml::Value::String(value.to_owned()),
    };
    let mut parts: Vec<&str> = key.trim().split('.').collect();
    let plain = |character: char| character.is_ascii_alphanumeric() || matches!(character, '-' | '_');
    if parts.iter().any(|part| part.is_empty() || !part.chars().all(plain)) {
        return Err(reject());
    }
    let last = parts.pop().ok_or_else(reject)?;
    let mut target = table;
    for part in parts {
        let inner = target.entry(part).or_insert_with(|| toml::Value::Table(toml::Table::new()));
        target = inner.as_table_mut().ok_or_else(reject)?;
    }
    target.insert(last.to_owned(), value);
    Ok(())
}

/// The first free /24 in 10.64.0.0/10, searching from the random offset `draw`.
#[must_use]
pub fn choose_subnet(taken: &[(Ipv4Addr, u8)], draw: u32) -> Option<Ipv4Addr> {
    const SUBNETS: u32 = 1 << 14;
    const FIRST: u32 = 0x0a40_0000;
    (0..SUBNETS)
        .map(|step| Ipv4Addr::from(FIRST + ((draw % SUBNETS + step) % SUBNETS) * 256))
        .find(|subnet| !taken.iter().any(|&(other, length)| overlaps(*subnet, other, length)))
}

/// Whether a /24 overlaps a route. Default routes are ignored.
fn overlaps(subnet: Ipv4Addr, other: Ipv4Addr, length: u8) -> bool {
    if length == 0 {
        return false;
    }
    let mask = u32::MAX << (32 - u32::from(length.min(24)));
    u32::from(subnet) & mask == u32::from(other) & mask
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options() -> ClusterOptions {
        ClusterOptions {
            name: "demo".to_owned(),
            directory: "/var/lib/stack-dev/demo".into(),
            nodes: 2,
            controllers: 1,
            stackd: "/opt/stackd".into(),
            shim: "/opt/stack-shim".into(),
            insecure_registries: vec!["gateway:5000".to_owned(), "10.1.2.3:80".to_owned()],
            settings: vec!["heartbeat=500ms".to_owned(), "network.pools=[\"172.30.0.0/16\"]".to_owned()],
            isolated: false,
        }
    }

    #[test]
    fn a_cluster_is_decided_whole() {
        let cluster = decide(&options(), Ipv4Addr::new(10, 64, 7, 0)).unwrap();
        insta::assert_snapshot!(serde_json::to_string_pretty(&cluster).unwrap());
        insta::assert_snapshot!(cluster.configuration(&cluster.hosts[1]));
    }

    #[test]
    fn what_makes_no_sense_is_refused() {
        let rejected = |change: fn(&mut ClusterOptions)| {
            let mut options = options();
            change(&mut options);
            decide(&options, Ipv4Addr::new(10, 64, 7, 0)).unwrap_err().to_string()
        };
        insta::assert_snapshot!(
            [
                rejected(|options| options.name = "../etc".to_owned()),
                rejected(|options| options.nodes = 0),
                rejected(|options| options.controllers = 2),
                rejected(|options| options.controllers = 3),
                rejected(|options| options.directory = "here".into()),
                rejected(|options| options.directory = format!("/{}", "x".repeat(100)).into()),
                rejected(|options| options.settings = vec!["heartbeat".to_owned()]),
                rejected(|options| options.settings = vec!["a..b=1".to_owned()]),
            ]
            .join("\n")
        );
    }

    #[test]
    fn the_chosen_subnet_is_free() {
        let all = choose_subnet(&[], 5).unwrap();
        assert_eq!(all, Ipv4Addr::new(10, 64, 5, 0));
        let taken =
            [(Ipv4Addr::new(10, 64, 5, 128), 25), (Ipv4Addr::new(10, 64, 6, 0), 23), (Ipv4Addr::UNSPECIFIED, 0)];
        assert_eq!(choose_subnet(&taken, 5), Some(Ipv4Addr::new(10, 64, 8, 0)));
        assert_eq!(choose_subnet(&[(Ipv4Addr::new(10, 0, 0, 0), 8)], 5), None);
        assert_eq!(choose_subnet(&[], (1 << 14) + 5), Some(all));
    }
}
