//! Command-line definitions for clap. No side effects.

mod access;
mod backups;
mod changes;
mod clusters;
mod images;
mod ingress;
mod monitoring;
mod releases;
mod tasks;
pub mod upgrades;
mod volumes;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, Args, Parser, Subcommand};

pub use self::access::{
    AuditArguments, AuditKindName, GrantArguments, KindName, OwnerCommand, RoleName, TokenCommand, UserCommand,
};
pub use self::backups::{BackupChoice, BackupCommand, BackupSource};
pub use self::changes::ChangeCommand;
pub use self::clusters::{ClusterCommand, Encryption, TokenRole};
pub use self::images::{BuilderCommand, ImageCommand, ImageTokenCommand, TrustCommand};
pub use self::ingress::{AcmeArguments, DnsCommand, IngressCommand};
pub use self::monitoring::{
    AlertCommand, AlertSettingsArguments, ConsoleArguments, ConsoleCommand, MailArguments, MailTlsName,
    ReceiverCommand, StatusArguments,
};
pub use self::releases::{JobCommand, RolloutCommand, WaitArguments};
pub use self::tasks::*;
pub use self::volumes::VolumeCommand;
use crate::dev::DevCommand;
use crate::output::Format;
use crate::remote::Target;

/// Run applications on a group of Linux servers.
#[derive(Debug, Parser)]
#[command(name = "stack", version = stack_program::VERSION, max_term_width = 110, propagate_version = true)]
pub struct Arguments {
    /// Use the cluster of this context
    #[arg(long, global = true, env = "STACK_CONTEXT", value_name = "NAME")]
    pub context: Option<String>,
    /// Use the daemon of this socket instead of a context
    #[arg(long, global = true, env = "STACK_SOCKET", value_name = "PATH")]
    pub socket: Option<PathBuf>,
    /// Command
    #[command(subcommand)]
    pub command: Command,
}

/// Top-level subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create and join clusters
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Manage hosts
    #[command(subcommand)]
    Node(NodeCommand),
    /// Deploy a stack file and wait until it is running
    Deploy(DeployArguments),
    /// Build the images of a stack file without deploying
    Build(BuildArguments),
    /// Preview a deploy
    Plan(PlanArguments),
    /// Check a stack file without a cluster
    Check(CheckArguments),
    /// Print the resolved stack file: merged, with variables and defaults
    Config(ConfigArguments),
    /// Explain a diagnostic code, such as E0301
    Explain {
        /// Code
        code: String,
    },
    /// Print the JSON Schema of stack files, for editors
    Schema,
    /// Show what is wrong now, and why
    Status(StatusArguments),
    /// Open the web console, with the rights of the current context
    Console(ConsoleArguments),
    /// Manage alerts and their receivers
    #[command(subcommand)]
    Alert(AlertCommand),
    /// List stacks
    Ls(ListArguments),
    /// List services
    Services(StackListArguments),
    /// List tasks
    Ps(PsArguments),
    /// Print details of a stack, service, task or node as JSON
    Inspect {
        /// `STACK`, `STACK/SERVICE`, a task's or node's id or name
        name: String,
    },
    /// Commands for tasks
    #[command(flatten)]
    Task(TaskCommand),
    /// Commands that change running services
    #[command(flatten)]
    Change(ChangeCommand),
    /// Watch and control the current release of a stack
    #[command(subcommand)]
    Rollout(RolloutCommand),
    /// Manage HTTP routes and their certificates
    #[command(subcommand)]
    Ingress(IngressCommand),
    /// List and run jobs
    #[command(subcommand)]
    Job(JobCommand),
    /// Remove a stack and wait for completion; named volumes are kept
    Rm {
        /// Name of the stack
        stack: String,
        /// Do not wait for completion
        #[arg(long)]
        detach: bool,
        /// Timeout
        #[arg(long, default_value = "5m", value_parser = humantime::parse_duration, value_name = "TIME")]
        timeout: Duration,
    },
    /// Manage the build caches of the hosts
    #[command(subcommand)]
    Builder(BuilderCommand),
    /// Manage images on the hosts
    #[command(subcommand)]
    Image(ImageCommand),
    /// Manage overlay networks
    #[command(subcommand)]
    Network(NetworkCommand),
    /// Manage volumes of stacks
    #[command(subcommand)]
    Volume(VolumeCommand),
    /// List, create, verify and restore backups in a directory or bucket
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Check hosts and their connections: ports, MTU, clocks, kernels, disks
    Doctor {
        #[command(flatten)]
        list: ListArguments,
        /// Write what a bug report needs from all hosts to this JSON file, without secrets
        #[arg(long, value_name = "FILE", conflicts_with = "format")]
        bundle: Option<PathBuf>,
    },
    /// Manage secrets
    #[command(subcommand)]
    Secret(FileCommand),
    /// Manage configuration files
    #[command(subcommand)]
    Configs(FileCommand),
    /// Manage registry credentials of the cluster
    #[command(subcommand)]
    Registry(RegistryCommand),
    /// Manage access to clusters
    #[command(subcommand)]
    Context(ContextCommand),
    /// Manage users and their roles
    #[command(subcommand)]
    User(UserCommand),
    /// Manage access tokens for CI and scripts
    #[command(subcommand)]
    Token(TokenCommand),
    /// Manage which stack owns a volume, image, network, secret or config
    #[command(subcommand)]
    Owner(OwnerCommand),
    /// Show who changed or accessed what, and who was denied
    Audit(AuditArguments),
    /// Run a test cluster on this machine
    #[command(subcommand)]
    Dev(DevCommand),
    /// Write manual pages and completion scripts to a directory, for packages
    #[command(hide = true)]
    Pages {
        /// Target directory
        directory: PathBuf,
    },
    /// Demonstrate deploys and recovery on a temporary test cluster
    Demo {
        /// Instead of the tour, keep the cluster running with its console until Ctrl-C
        #[arg(long)]
        console: bool,
    },
    /// Print the versions of client, controllers and hosts
    Version(ListArguments),
    /// Print a shell completion script
    Completion {
        /// Shell
        shell: clap_complete::Shell,
    },
}

/// `stack node`.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// List nodes
    Ls(ListArguments),
    /// Print details of a node as JSON
    Inspect {
        /// Name or id
        node: String,
    },
    /// Move tasks off a node and stop scheduling new ones on it
    Drain {
        /// Name or id
        node: String,
        /// Also move the volumes that pin tasks to the node
        #[arg(long)]
        move_volumes: bool,
        /// Wait until no task is left, and their successors are ready
        #[arg(short, long)]
        wait: bool,
        /// Timeout; the time for copying volumes does not count
        #[arg(long, default_value = "1h", value_parser = humantime::parse_duration, value_name = "TIME")]
        timeout: Duration,
    },
    /// Stop scheduling new tasks on a node; existing tasks keep running
    Pause {
        /// Name or id
        node: String,
    },
    /// Promote a worker to controller; its tasks keep running
    Promote {
        /// Name or id
        node: String,
    },
    /// Demote a controller to worker; its tasks keep running
    Demote {
        /// Name or id
        node: String,
    },
    /// Allow new tasks on a drained or paused node
    Activate {
        /// Name or id
        node: String,
    },
    /// Remove a node permanently
    Rm {
        /// Name or id
        node: String,
        /// Remove it even if it is up and has tasks or the only copy of a volume
        #[arg(long)]
        force: bool,
    },
    /// Install stack on a host over ssh and join it to the cluster
    Add {
        /// Host; the user must be root or have passwordless sudo
        #[arg(value_name = "ssh://[USER@]HOST[:PORT]")]
        host: Target,
        /// Role of the host
        #[arg(long, value_enum, default_value = "worker")]
        role: TokenRole,
        /// Address to advertise to other hosts
        #[arg(long, value_name = "ADDRESS:PORT")]
        advertise: Option<SocketAddr>,
        /// Directory with the binaries to install [default: the directory of this binary]
        #[arg(long, value_name = "DIRECTORY")]
        from: Option<PathBuf>,
    },
    /// Set and remove labels
    Label {
        /// Name or id
        node: String,
        /// `KEY=VALUE` sets a label, `KEY-` removes it
        #[arg(required = true, value_name = "KEY=VALUE|KEY-")]
        labels: Vec<String>,
    },
}

/// Options that select the stack files.
#[derive(Debug, Args)]
#[command(after_help = FILES_HELP)]
pub struct FileArguments {
    /// Stack files; later ones override earlier ones; `-` is standard input
    #[arg(value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Additional stack file, as in Docker Compose
    #[arg(short = 'f', long = "file", value_name = "FILE")]
    pub more_files: Vec<PathBuf>,
    /// Stack file, as in `docker stack deploy -c FILE STACK`
    #[arg(short = 'c', long = "compose-file", value_name = "FILE", value_delimiter = ',')]
    pub compose_files: Vec<PathBuf>,
    /// Name of the stack [default: `name:` of the file, else the directory]
    #[arg(short, long, short_alias = 'p', alias = "project-name", value_name = "STACK")]
    pub name: Option<String>,
    /// Base directory for relative paths [default: directory of the first file]
    #[arg(long, value_name = "DIRECTORY")]
    pub project_directory: Option<PathBuf>,
    /// Environment files to use instead of `.env`; later ones override earlier ones
    #[arg(long, value_name = "FILE")]
    pub env_file: Vec<PathBuf>,
    /// Enable services of this profile; `*` enables all
    #[arg(long, value_name = "NAME")]
    pub profile: Vec<String>,
}

impl FileArguments {
    /// Returns the stack files in order, and the stack name if the command line specifies one.
    pub fn meant(&self) -> (Vec<PathBuf>, Option<&str>) {
        let all =
            |first: &[PathBuf]| first.iter().chain(&self.more_files).chain(&self.compose_files).cloned().collect();
        match (self.files.as_slice(), &self.name) {
            ([word], None) if !self.compose_files.is_empty() => (all(&[]), word.to_str()),
            (files, name) => (all(files), name.as_deref()),
        }
    }
}

const FILES_HELP: &str = "\
Without a FILE, the command uses the variable COMPOSE_FILE (separated by `:` or COMPOSE_PATH_SEPARATOR). Otherwise it looks \
for stack.yaml, stack.yml, compose.yaml, compose.yml, docker-compose.yml and docker-compose.yaml, in the working directory and \
then above it, and adds compose.override.yaml (stack.override.yaml) from the same directory.

Variables come from the environment, then from --env-file or COMPOSE_ENV_FILES, else from `.env`. COMPOSE_PROJECT_NAME sets the \
name of the stack and COMPOSE_PROFILES the profiles; both may be in `.env`. COMPOSE_DISABLE_ENV_FILE=1 ignores `.env`.";

/// `stack deploy`.
#[derive(Debug, Args)]
pub struct DeployArguments {
    /// Files
    #[command(flatten)]
    pub files: FileArguments,
    /// Do not wait until the tasks are running
    #[arg(short, long, action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value_t = false,
          default_missing_value = "true", value_name = "BOOL")]
    pub detach: bool,
    /// Replace a stack of the same name from another project
    #[arg(long)]
    pub prune: bool,
    /// Build all images, even those available in a registry
    #[arg(long, conflicts_with = "no_build")]
    pub build: bool,
    /// Do not build; the images must exist in the cluster or a registry
    #[arg(long)]
    pub no_build: bool,
    /// Replace the tasks of unchanged services too
    #[arg(long)]
    pub force: bool,
    /// Deploy only this service, and leave the others as they are (repeatable)
    #[arg(long, value_name = "SERVICE")]
    pub service: Vec<stack_model::ServiceName>,
    /// Roll back all services if one fails
    #[arg(long)]
    pub atomic: bool,
    /// Description of the release, for `stack history`
    #[arg(short, long, value_name = "TEXT")]
    pub message: Option<String>,
    /// Git commit of the release [default: HEAD of the repository with the stack file]
    #[arg(long, value_name = "COMMIT")]
    pub commit: Option<String>,
    /// No effect, for compatibility with `docker stack deploy`; use `stack registry login`
    #[arg(long, hide = true)]
    pub with_registry_auth: bool,
    /// Timeout
    #[arg(long, default_value = "5m", value_parser = humantime::parse_duration, value_name = "TIME")]
    pub timeout: Duration,
    /// How long tasks must run without failing
    #[arg(long, default_value = "2s", value_parser = humantime::parse_duration, value_name = "TIME")]
    pub stable: Duration,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
}

/// `stack build`.
#[derive(Debug, Args)]
#[command(override_usage = "stack build [OPTIONS] [FILE]... [SERVICE]...")]
pub struct BuildArguments {
    /// Files, and names of services
    #[command(flatten)]
    pub files: FileArguments,
    /// Ignore the cache
    #[arg(long)]
    pub no_cache: bool,
    /// Check for newer base images
    #[arg(long)]
    pub pull: bool,
    /// Build argument; without a value, it is read from the environment (repeatable)
    #[arg(long, value_name = "NAME[=VALUE]")]
    pub build_arg: Vec<String>,
}

/// `stack plan`.
#[derive(Debug, Args)]
pub struct PlanArguments {
    /// Files
    #[command(flatten)]
    pub files: FileArguments,
    /// Allow replacing a stack from another project, as in `deploy`
    #[arg(long)]
    pub prune: bool,
    /// Exit with status 7 if a deploy would change anything
    #[arg(long)]
    pub exit_code: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
}

/// `stack check`.
#[derive(Debug, Args)]
pub struct CheckArguments {
    /// Files
    #[command(flatten)]
    pub files: FileArguments,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub format: CheckFormat,
    /// Also report what `docker stack deploy` rejects: versions outside 3 to 3.13, or mismatched versions
    #[arg(long)]
    pub docker_stack: bool,
    /// Also print notes, which need no action
    #[arg(short, long)]
    pub verbose: bool,
}

/// Output format of `stack check`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum CheckFormat {
    /// Human-readable text, on standard error.
    #[default]
    Text,
    /// One JSON document.
    Json,
    /// SARIF 2.1.0, for code-scanning tools.
    Sarif,
}

/// `stack config`.
#[derive(Debug, Args)]
#[allow(clippy::struct_excessive_bools, reason = "each bool is a command-line flag")]
pub struct ConfigArguments {
    /// Files
    #[command(flatten)]
    pub files: FileArguments,
    /// Only this service and its dependencies (repeatable)
    #[arg(long, value_name = "SERVICE")]
    pub service: Vec<String>,
    /// Print only one part of the configuration
    #[command(flatten)]
    pub part: ConfigPart,
    /// Do not interpolate variables
    #[arg(long)]
    pub no_interpolate: bool,
    /// Do not add defaults: names, the default network, implied dependencies
    #[arg(long)]
    pub no_normalize: bool,
    /// Keep relative paths
    #[arg(long)]
    pub no_path_resolution: bool,
    /// Do not read `env_file` and `label_file`
    #[arg(long)]
    pub no_env_resolution: bool,
    /// Do not check references
    #[arg(long)]
    pub no_consistency: bool,
    /// Add the digest of each image, as the cluster resolves it
    #[arg(long, conflicts_with = "no_interpolate")]
    pub resolve_image_digests: bool,
    /// Print only errors and warnings
    #[arg(short, long)]
    pub quiet: bool,
    /// Write to a file instead of standard output
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub format: ConfigFormat,
}

/// Mutually exclusive flags that restrict `stack config` to one part of its output.
#[derive(Debug, Args)]
#[group(multiple = false)]
#[allow(
    clippy::struct_excessive_bools,
    reason = "each bool is a command-line flag; clap makes them mutually exclusive"
)]
pub struct ConfigPart {
    /// Print only service names
    #[arg(long)]
    pub services: bool,
    /// Print only images
    #[arg(long)]
    pub images: bool,
    /// Print only volume names
    #[arg(long)]
    pub volumes: bool,
    /// Print only network names
    #[arg(long)]
    pub networks: bool,
    /// Print only model names
    #[arg(long)]
    pub models: bool,
    /// Print only profiles
    #[arg(long)]
    pub profiles: bool,
    /// Print a hash of each service, or of the named ones; it changes when their tasks do
    #[arg(long, value_name = "SERVICE,…", num_args = 0..=1, require_equals = true, default_missing_value = "*")]
    pub hash: Option<String>,
    /// Print the variables in the files and their defaults
    #[arg(long)]
    pub variables: bool,
    /// Print the environment used for interpolation
    #[arg(long)]
    pub environment: bool,
}

/// Output format of `stack config`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum ConfigFormat {
    /// YAML.
    #[default]
    Yaml,
    /// JSON.
    Json,
}

/// Arguments of an unfiltered list command.
#[derive(Debug, Args)]
pub struct ListArguments {
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
}

/// Arguments of a list command that can be filtered by stack.
#[derive(Debug, Args)]
pub struct StackListArguments {
    /// Only this `STACK`, `STACK/SERVICE` or task
    #[arg(value_name = "NAME")]
    pub stack: Option<String>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
}

/// `stack ps`.
#[derive(Debug, Args)]
pub struct PsArguments {
    /// Only this `STACK`, `STACK/SERVICE` or task
    #[arg(value_name = "NAME")]
    pub stack: Option<String>,
    /// Only on this node
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Include old tasks
    #[arg(short, long)]
    pub all: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
}

/// Selects the hosts that a command applies to.
#[derive(Debug, Args)]
pub struct NodeArguments {
    /// Only on this node (repeatable) [default: all ready nodes]
    #[arg(long, value_name = "NODE")]
    pub node: Vec<String>,
}

/// `stack network`.
#[derive(Debug, Subcommand)]
pub enum NetworkCommand {
    /// List networks
    Ls(ListArguments),
    /// Print a network and its members as JSON
    Inspect {
        /// Full name; `STACK_KEY` in a stack
        name: String,
    },
    /// Create a network for stacks with `external: true`
    Create {
        /// Name
        name: String,
        /// Subnet, at most one for IPv4 and one for IPv6 [default: from the cluster's pool]
        #[arg(long = "subnet", value_name = "CIDR")]
        subnets: Vec<ipnet::IpNet>,
        /// Add IPv6 addresses
        #[arg(long)]
        ipv6: bool,
        /// Restrict external access to the network
        #[arg(long)]
        internal: bool,
        /// Encrypt traffic between hosts [default: setting of the cluster]
        #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        encrypted: Option<bool>,
        /// Allow standalone containers to attach
        #[arg(long)]
        attachable: bool,
        /// MTU in bytes [default: largest that the hosts support]
        #[arg(long, value_name = "BYTES")]
        mtu: Option<u32>,
        /// Label (repeatable)
        #[arg(long = "label", value_name = "KEY=VALUE")]
        labels: Vec<String>,
    },
    /// Remove an unused network
    Rm {
        /// Name
        name: String,
    },
}

/// `stack secret` and `stack configs`.
#[derive(Debug, Subcommand)]
pub enum FileCommand {
    /// List
    Ls(ListArguments),
    /// Print details as JSON, without the content of secrets
    Inspect {
        /// Full name; `STACK_KEY` in a stack
        name: String,
    },
    /// Create one for stacks with `external: true`
    Create {
        /// Name
        name: String,
        /// File with the content, up to 500 KiB; `-` is standard input
        #[arg(default_value = "-")]
        file: PathBuf,
        /// Label (repeatable)
        #[arg(long = "label", value_name = "KEY=VALUE")]
        labels: Vec<String>,
    },
    /// Replace the content of one that was created manually, and update the services that use it
    Update {
        /// Name
        name: String,
        /// File with the content, up to 500 KiB; `-` is standard input
        #[arg(default_value = "-")]
        file: PathBuf,
        /// Waiting
        #[command(flatten)]
        wait: WaitArguments,
    },
    /// Remove an unused entry that was created manually
    Rm {
        /// Name
        name: String,
    },
}

/// `stack registry`.
#[derive(Debug, Subcommand)]
pub enum RegistryCommand {
    /// Store a credential; the password is read from standard input
    Login {
        /// Host and port of the registry
        registry: String,
        /// User name
        #[arg(short, long)]
        username: String,
    },
    /// List registries with credentials
    Ls(ListArguments),
    /// Remove a credential
    Logout {
        /// Host and port of the registry
        registry: String,
    },
}

/// `stack context`.
#[derive(Debug, Subcommand)]
pub enum ContextCommand {
    /// List contexts
    Ls(ListArguments),
    /// Create a context from certificates
    Create {
        /// Name
        name: String,
        /// Address of a controller (repeatable)
        #[arg(long, required = true, value_name = "ADDRESS:PORT")]
        controller: Vec<SocketAddr>,
        /// CA certificate of the cluster (PEM)
        #[arg(long, value_name = "FILE")]
        ca: PathBuf,
        /// Certificate of the operator (PEM)
        #[arg(long, value_name = "FILE")]
        certificate: PathBuf,
        /// Private key of the operator (PEM)
        #[arg(long, value_name = "FILE")]
        key: PathBuf,
    },
    /// Print a context with a new certificate, for another machine
    Export {
        /// Name of the user; a new name becomes an admin
        operator: String,
    },
    /// Add a context from `stack context export`
    Import {
        /// Name of the context
        name: String,
        /// File; `-` is standard input
        #[arg(default_value = "-")]
        file: PathBuf,
    },
    /// Select the default context; without a name, use the local daemon
    Use {
        /// Name of the context
        name: Option<String>,
    },
    /// Remove a context
    Rm {
        /// Name of the context
        name: String,
    },
}
