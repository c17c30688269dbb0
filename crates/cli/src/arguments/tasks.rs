//! The arguments of commands for tasks.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use clap::{ArgAction, Args, Subcommand};
use stack_api::tasks::detach_keys::DetachKeys;

use crate::output::Format;

/// Commands for tasks.
#[derive(Debug, Subcommand)]
pub enum TaskCommand {
    /// Print the logs of tasks, merged by time
    Logs(LogsArguments),
    /// Run a command in a task on any host
    Exec(ExecArguments),
    /// Copy files from or to a task
    Cp(CopyArguments),
    /// Run a one-off command in a new container that is configured like a service
    Run(RunArguments),
    /// Forward local ports to a task, whether or not its ports are published
    PortForward(PortForwardArguments),
    /// Show CPU, memory, network and disk usage of services, tasks or nodes
    Top(TopArguments),
    /// Attach this terminal to a task's process
    Attach(AttachArguments),
}

/// `stack logs`.
#[derive(Debug, Args)]
pub struct LogsArguments {
    /// `STACK`, `STACK/SERVICE`, or a task by its name or id
    pub name: String,
    /// Follow the output
    #[arg(short, long)]
    pub follow: bool,
    /// Only the last lines of each task
    #[arg(short = 'n', long, value_name = "LINES")]
    pub tail: Option<u64>,
    /// Only output from within this period, such as `10m`
    #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME")]
    pub since: Option<Duration>,
    /// Show timestamps
    #[arg(short, long)]
    pub timestamps: bool,
    /// Do not prefix lines with the task name
    #[arg(long)]
    pub no_prefix: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
}

/// Same default as Docker.
const DETACH_KEYS: &str = "ctrl-p,ctrl-q";

/// `stack exec`.
#[derive(Debug, Args)]
pub struct ExecArguments {
    /// Forward standard input
    #[arg(short, long)]
    pub interactive: bool,
    /// Allocate a TTY
    #[arg(short, long)]
    pub tty: bool,
    /// Run the command in the background
    #[arg(short, long)]
    pub detach: bool,
    /// Run as this user: `USER[:GROUP]`
    #[arg(short, long)]
    pub user: Option<String>,
    /// Run in this directory
    #[arg(short, long, value_name = "DIRECTORY")]
    pub workdir: Option<String>,
    /// Set an environment variable: `NAME=VALUE`, or `NAME` to pass its local value
    #[arg(short, long, value_name = "VARIABLE")]
    pub env: Vec<String>,
    /// Run with all capabilities and no seccomp filter
    #[arg(long)]
    pub privileged: bool,
    /// Key sequence that detaches and leaves the command running
    #[arg(long, value_name = "KEYS", default_value = DETACH_KEYS)]
    pub detach_keys: DetachKeys,
    /// `STACK/SERVICE[.SLOT]`, or a task by its name or id
    pub task: String,
    /// The command and its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    pub command: Vec<String>,
}

/// `stack attach`.
#[derive(Debug, Args)]
pub struct AttachArguments {
    /// Do not forward standard input
    #[arg(long)]
    pub no_stdin: bool,
    /// Forward received signals to the process
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_value_t = true,
        default_missing_value = "true", action = ArgAction::Set)]
    pub sig_proxy: bool,
    /// Key sequence that detaches and leaves the task running
    #[arg(long, value_name = "KEYS", default_value = DETACH_KEYS)]
    pub detach_keys: DetachKeys,
    /// `STACK/SERVICE[.SLOT]`, or a task by its name or id
    pub task: String,
}

/// `stack cp`.
#[derive(Debug, Args)]
pub struct CopyArguments {
    /// Preserve ownership: local copies keep the task's owners, copies in the task belong to its user
    #[arg(short, long)]
    pub archive: bool,
    /// Follow a symlink in the source path
    #[arg(short = 'L', long)]
    pub follow_link: bool,
    /// `TASK:PATH`, a local path, or `-` for an archive on standard input
    pub source: String,
    /// `TASK:PATH`, a local path, or `-` for an archive on standard output
    pub destination: String,
}

/// `stack run`.
#[derive(Debug, Args)]
pub struct RunArguments {
    /// Forward standard input
    #[arg(short, long)]
    pub interactive: bool,
    /// Allocate a TTY
    #[arg(short, long)]
    pub tty: bool,
    /// Run as this user: `USER[:GROUP]`
    #[arg(short, long)]
    pub user: Option<String>,
    /// Run in this directory
    #[arg(short, long, value_name = "DIRECTORY")]
    pub workdir: Option<String>,
    /// Set an environment variable: `NAME=VALUE`, or `NAME` to pass its local value
    #[arg(short, long, value_name = "VARIABLE")]
    pub env: Vec<String>,
    /// Override the service's entrypoint
    #[arg(long, value_name = "PROGRAM")]
    pub entrypoint: Option<String>,
    /// Run on this host; defaults to one with the service's data or one of its tasks
    #[arg(long)]
    pub node: Option<String>,
    /// No effect, for Docker compatibility; the container is always removed
    #[arg(long, hide = true)]
    pub rm: bool,
    /// `STACK/SERVICE`
    pub service: String,
    /// The command and its arguments; defaults to the service's command
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    pub command: Vec<String>,
}

/// `stack port-forward`.
#[derive(Debug, Args)]
pub struct PortForwardArguments {
    /// `STACK/SERVICE[.SLOT]`, or a task by its name or id
    pub task: String,
    /// `[ADDRESS:]LOCAL[:REMOTE]`: the local port and the task's port. Local port 0 picks a free port
    #[arg(required = true, value_name = "PORTS")]
    pub ports: Vec<Forwarding>,
}

/// A mapping from a local address to a task's port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Forwarding {
    /// The local listen address.
    pub at: SocketAddr,
    /// The task's port.
    pub port: u16,
}

impl FromStr for Forwarding {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || format!("`{text}` is not of the form [ADDRESS:]LOCAL[:REMOTE], such as 8080:80");
        let port = |text: &str| text.parse::<u16>().map_err(|_| wrong());
        let (address, ports) = match text.strip_prefix('[').and_then(|rest| rest.split_once("]:")) {
            Some((address, ports)) => (address.parse().map_err(|_| wrong())?, ports),
            None => match text.split_once(':') {
                Some(("localhost", ports)) => (IpAddr::V4(Ipv4Addr::LOCALHOST), ports),
                Some((first, ports)) if first.parse::<Ipv4Addr>().is_ok() => {
                    (first.parse().map_err(|_| wrong())?, ports)
                }
                _ => (IpAddr::V4(Ipv4Addr::LOCALHOST), text),
            },
        };
        let (local, remote) = match ports.split_once(':') {
            Some((local, remote)) => (port(local)?, port(remote)?),
            None => (port(ports)?, port(ports)?),
        };
        if remote == 0 {
            return Err(format!("`{text}` does not specify the task's port: use LOCAL:REMOTE"));
        }
        Ok(Self { at: SocketAddr::new(address, local), port: remote })
    }
}

/// How `stack top` groups its rows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum By {
    /// A service, with all its tasks
    #[default]
    Service,
    /// A task
    Task,
    /// A node, with all its tasks
    Node,
}

/// `stack top`.
#[derive(Debug, Args)]
pub struct TopArguments {
    /// Only this stack, service or task
    pub name: Option<String>,
    /// One line for each service, task or node
    #[arg(long, value_enum, default_value_t)]
    pub by: By,
    /// Print once instead of every five seconds
    #[arg(long)]
    pub no_stream: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
}
