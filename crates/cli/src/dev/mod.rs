//! `stack dev`: a cluster on one machine. Each host is a supervisor process with its own network, mount and UTS
//! namespaces, cgroup and directory, and runs the real `stackd`.
//!
//! `plan` assigns names and addresses (pure). `cluster` creates and removes a cluster, `host` a single host.
//! `supervisor` is a host's init process. `cgroups`, `wiring`, `firewall` and `process` talk to the kernel.

mod cgroups;
mod cluster;
mod firewall;
mod host;
mod plan;
mod process;
mod supervisor;
#[cfg(test)]
mod tests;
mod wiring;

use std::future::Future;
use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use cluster::ClusterError;
pub use host::{HostError, HostState};
pub use plan::{Cluster, ClusterOptions, Host};
pub use supervisor::{Launcher, SupervisorError};

use cgroups::Hierarchies;
use cluster::ClusterDirectory;

/// An error from a [`ClusterSetup`] implementation.
pub type SetupError = Box<dyn std::error::Error + Send + Sync>;

/// Forms a cluster from running hosts. The rest of the CLI implements this through the daemons' sockets.
pub trait ClusterSetup {
    /// Whether a host's daemon responds.
    fn is_ready(&self, host: &Host) -> impl Future<Output = bool>;

    /// Joins the ready hosts into a cluster and creates a CLI context for it.
    fn form(&self, cluster: &Cluster) -> impl Future<Output = Result<(), SetupError>>;

    /// Removes the context if it exists.
    fn forget(&self, cluster: &Cluster) -> impl Future<Output = Result<(), SetupError>>;

    /// The ports of the tasks that run on the hosts.
    fn ports(&self, cluster: &Cluster) -> impl Future<Output = Result<Vec<TaskPort>, SetupError>>;
}

/// A published port of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskPort {
    /// The name of the task's host.
    #[serde(skip)]
    pub node: String,
    pub task: String,
    /// `stack/service`.
    pub service: String,
    /// The host port.
    pub published: u16,
    /// The container port.
    pub target: u16,
    /// `tcp`, `udp`, `sctp`.
    pub protocol: String,
}

/// One host in `stack dev ls --format json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ListedHost {
    /// `node1`, …
    pub name: String,
    /// The host's IP address, on which its published ports are reachable.
    pub address: Ipv4Addr,
    /// The value to use for `DOCKER_HOST`.
    pub docker_host: String,
    /// The socket of the daemon's native API.
    pub stackd_socket: PathBuf,
    pub state: HostState,
    /// The daemon's pid in this machine's pid namespace.
    pub pid: Option<i32>,
    /// The ports published by the host's tasks.
    pub ports: Vec<TaskPort>,
}

/// Selects a cluster.
#[derive(Debug, Clone, clap::Args)]
pub struct Which {
    /// Name of the cluster
    #[arg(long, default_value = "demo")]
    pub name: String,
    /// Directory of the cluster [default: /var/lib/stack-dev/NAME]
    #[arg(long, value_name = "DIR")]
    pub state_dir: Option<PathBuf>,
}

impl Which {
    fn directory(&self) -> PathBuf {
        self.state_dir.clone().unwrap_or_else(|| PathBuf::from(cluster::CLUSTERS).join(&self.name))
    }
}

/// Output format of a listing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Human-readable table.
    #[default]
    Table,
    /// Machine-readable JSON.
    Json,
}

/// A cluster on one machine, for trying things out
#[derive(Debug, Clone, clap::Subcommand)]
pub enum DevCommand {
    /// Create a cluster of network namespaces, each running stackd
    Up {
        /// The cluster.
        #[command(flatten)]
        which: Which,
        /// Number of hosts
        #[arg(long, default_value_t = 3)]
        nodes: u8,
        /// Number of controllers [default: 3 with at least 3 hosts, else 1]
        #[arg(long)]
        controllers: Option<u8>,
        /// Registry without TLS; `gateway:PORT` is this machine
        #[arg(long, value_name = "HOST:PORT")]
        insecure_registry: Vec<String>,
        /// Setting for stackd.toml of every host, such as heartbeat="500ms"
        #[arg(long, value_name = "KEY=VALUE")]
        set: Vec<String>,
        /// Restrict the hosts to each other and this machine
        #[arg(long)]
        isolated: bool,
        /// Daemon binary [default: stackd next to this binary]
        #[arg(long, value_name = "PATH")]
        stackd: Option<PathBuf>,
        /// Timeout for the daemons in seconds
        #[arg(long, default_value_t = 60, value_name = "SECONDS")]
        timeout: u64,
    },
    /// Remove a cluster and its data
    Down {
        /// The cluster.
        #[command(flatten)]
        which: Which,
    },
    /// List the hosts of a cluster
    Ls {
        /// The cluster.
        #[command(flatten)]
        which: Which,
        /// Output format
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Power off a host, or kill only its stackd
    Kill {
        /// The host.
        #[command(flatten)]
        target: Target,
        /// Kill only stackd
        #[arg(long)]
        daemon: bool,
    },
    /// Freeze all processes of a host
    Pause {
        /// The host.
        #[command(flatten)]
        target: Target,
    },
    /// Resume a paused host
    Resume {
        /// The host.
        #[command(flatten)]
        target: Target,
    },
    /// Disconnect a host from the others
    Partition {
        /// The host.
        #[command(flatten)]
        target: Target,
    },
    /// Reconnect a host
    Heal {
        /// The host.
        #[command(flatten)]
        target: Target,
    },
    /// Power-cycle a host, or restart only its stackd
    Restart {
        /// The host.
        #[command(flatten)]
        target: Target,
        /// Restart only stackd
        #[arg(long)]
        daemon: bool,
    },
    /// Run as the init process of a host
    #[command(hide = true)]
    Host {
        /// The cluster's directory
        directory: PathBuf,
        /// The host's name
        host: String,
    },
}

/// Selects a host.
#[derive(Debug, Clone, clap::Args)]
pub struct Target {
    /// The cluster.
    #[command(flatten)]
    pub which: Which,
    /// Host: node1, node2, …
    pub node: String,
}

/// Why a command of `stack dev` failed.
#[derive(Debug, thiserror::Error)]
pub enum DevError {
    /// A binary that the hosts need is missing.
    #[error("there is no {program} at {}; build it, or pass its path with --stackd", path.display())]
    NoProgram {
        /// `stackd`, `stack-shim`.
        program: &'static str,
        path: PathBuf,
    },
    #[error("could not determine the path of this binary")]
    OwnProgram { source: io::Error },
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Host(#[from] HostError),
    #[error(transparent)]
    Supervisor(#[from] SupervisorError),
    #[error("could not write the output")]
    Write { source: io::Error },
}

impl From<cgroups::CgroupError> for DevError {
    fn from(error: cgroups::CgroupError) -> Self {
        Self::Cluster(error.into())
    }
}

impl From<wiring::WiringError> for DevError {
    fn from(error: wiring::WiringError) -> Self {
        Self::Cluster(error.into())
    }
}

/// Runs a command. Results go to stdout, progress to stderr.
pub async fn run<S: ClusterSetup>(command: DevCommand, setup: &S) -> Result<ExitCode, DevError> {
    let program = std::env::current_exe().map_err(|source| DevError::OwnProgram { source })?;
    let launcher = Launcher { program, arguments: vec!["dev".to_owned(), "host".to_owned()] };
    run_with(command, &launcher, setup).await
}

/// Like [`run`], with another binary as the init process of each host.
pub async fn run_with<S: ClusterSetup>(
    command: DevCommand,
    launcher: &Launcher,
    setup: &S,
) -> Result<ExitCode, DevError> {
    match command {
        DevCommand::Up { which, nodes, controllers, insecure_registry, set, isolated, stackd, timeout } => {
            let beside = |name| launcher.program.with_file_name(name);
            let stackd = stackd.unwrap_or_else(|| beside("stackd"));
            if !stackd.is_file() {
                return Err(DevError::NoProgram { program: "stackd", path: stackd });
            }
            let options = ClusterOptions {
                name: which.name.clone(),
                directory: which.directory(),
                nodes,
                controllers: controllers.unwrap_or(if nodes >= 3 { 3 } else { 1 }),
                shim: stackd.with_file_name("stack-shim"),
                stackd,
                insecure_registries: insecure_registry,
                settings: set,
                isolated,
            };
            let made = cluster::up(&options, launcher, Duration::from_secs(timeout), setup).await?;
            let hosts: Vec<String> = made.hosts.iter().map(|host| format!("{} {}", host.name, host.address)).collect();
            say(&format!("cluster `{}` is up: {}\n", made.name, hosts.join(", ")), &mut io::stderr())?;
        }
        DevCommand::Down { which } => {
            let removed = cluster::down(&which.directory(), setup).await?;
            let what = if removed { "is removed" } else { "does not exist" };
            say(&format!("cluster `{}` {what}\n", which.name), &mut io::stderr())?;
        }
        DevCommand::Ls { which, format } => {
            let listed = list(&cluster::load(&which.directory())?, setup).await?;
            let text = match format {
                Format::Json => {
                    serde_json::to_string_pretty(&listed)
                        .map_err(|error| DevError::Write { source: io::Error::other(error) })?
                        + "\n"
                }
                Format::Table => table(&listed),
            };
            say(&text, &mut io::stdout())?;
        }
        DevCommand::Kill { target, daemon } => {
            let (_place, cluster) = open(&target)?;
            let host = cluster::find_host(&cluster, &target.node)?;
            if daemon {
                host::end_daemon(host, true)?;
            } else {
                host::power_off(&Hierarchies::find()?, host).await?;
            }
        }
        DevCommand::Pause { target } => freeze(&target, true)?,
        DevCommand::Resume { target } => freeze(&target, false)?,
        DevCommand::Partition { target } => {
            let (_place, cluster) = open(&target)?;
            let host = cluster::find_host(&cluster, &target.node)?;
            host::ensure_alive(&Hierarchies::find()?, host)?;
            wiring::partition(&host.link)?;
        }
        DevCommand::Heal { target } => {
            let (_place, cluster) = open(&target)?;
            let host = cluster::find_host(&cluster, &target.node)?;
            host::ensure_alive(&Hierarchies::find()?, host)?;
            wiring::heal(&host.link, &cluster.bridge)?;
        }
        DevCommand::Restart { target, daemon } => {
            let (_place, cluster) = open(&target)?;
            let host = cluster::find_host(&cluster, &target.node)?;
            let hierarchies = Hierarchies::find()?;
            if daemon {
                host::ensure_alive(&hierarchies, host)?;
                host::end_daemon(host, false)?;
                supervisor::start_daemon(host)?;
            } else {
                host::power_off(&hierarchies, host).await?;
                host::boot(&hierarchies, launcher, &cluster, host).await?;
            }
            cluster::wait_ready(host, Duration::from_secs(60), setup).await?;
        }
        DevCommand::Host { directory, host } => {
            let cluster = cluster::load(&directory)?;
            let host = cluster::find_host(&cluster, &host)?;
            supervisor::supervise(&cluster, host)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn open(target: &Target) -> Result<(ClusterDirectory, Cluster), DevError> {
    let place = ClusterDirectory::existing(&target.which.directory())?;
    let cluster = place.load()?;
    Ok((place, cluster))
}

fn freeze(target: &Target, frozen: bool) -> Result<(), DevError> {
    let (_place, cluster) = open(target)?;
    let host = cluster::find_host(&cluster, &target.node)?;
    let hierarchies = Hierarchies::find()?;
    host::ensure_alive(&hierarchies, host)?;
    Ok(hierarchies.freeze(&host.cgroup, frozen)?)
}

/// The current state of a cluster's hosts. Failing to fetch the ports is only a warning.
pub async fn list<S: ClusterSetup>(cluster: &Cluster, setup: &S) -> Result<Vec<ListedHost>, DevError> {
    let hierarchies = Hierarchies::find()?;
    let ports = match setup.ports(cluster).await {
        Ok(ports) => ports,
        Err(error) => {
            tracing::warn!("could not fetch the cluster's ports: {error}");
            Vec::new()
        }
    };
    let mut listed = Vec::new();
    for host in &cluster.hosts {
        listed.push(ListedHost {
            name: host.name.clone(),
            address: host.address,
            docker_host: format!("unix://{}", host.docker_socket().display()),
            stackd_socket: host.stackd_socket(),
            state: host::state(&hierarchies, host).await?,
            pid: host::daemon(host).map(|daemon| daemon.pid),
            ports: ports.iter().filter(|port| port.node == host.name).cloned().collect(),
        });
    }
    Ok(listed)
}

fn table(listed: &[ListedHost]) -> String {
    let mut table = comfy_table::Table::new();
    table.load_style(comfy_table::presets::NOTHING).set_header(["NAME", "ADDRESS", "STATE", "STACKD", "PORTS"]);
    for host in listed {
        let ports: Vec<String> =
            host.ports.iter().map(|port| format!("{}->{}/{}", port.published, port.target, port.protocol)).collect();
        table.add_row([
            host.name.clone(),
            host.address.to_string(),
            host.state.as_str().to_owned(),
            host.pid.map_or_else(|| "-".to_owned(), |pid| pid.to_string()),
            ports.join(", "),
        ]);
    }
    format!("{}\n", table.trim_fmt())
}

fn say(text: &str, to: &mut impl Write) -> Result<(), DevError> {
    match to.write_all(text.as_bytes()).and_then(|()| to.flush()) {
        // Ignore a closed pipe (`| head`).
        Err(source) if source.kind() != io::ErrorKind::BrokenPipe => Err(DevError::Write { source }),
        _ => Ok(()),
    }
}
