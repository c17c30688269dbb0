//! The arguments of `stack cluster`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;
use stack_api::views::TokensView;

use crate::output::Format;
use crate::remote::Target;

/// The default of a new cluster's networks.
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct Encryption {
    /// Encrypt overlay networks, even if this host cannot [default: if it can]
    #[arg(long)]
    pub encrypt_networks: bool,
    /// Leave overlay networks unencrypted, for hosts on one trusted network
    #[arg(long, conflicts_with = "encrypt_networks")]
    pub no_encrypt_networks: bool,
}

/// `stack cluster`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Create a cluster on this host
    Init {
        /// Address to advertise to other hosts
        #[arg(long, value_name = "ADDRESS:PORT")]
        advertise: Option<SocketAddr>,
        #[command(flatten)]
        encryption: Encryption,
        /// The address by which `cluster create` has reached this host
        #[arg(long, hide = true, env = "STACK_REACHED_AT")]
        reached_at: Option<std::net::IpAddr>,
        /// IPv4 pool for the subnets of overlay networks, instead of the default ones; may be repeated
        #[arg(long, value_name = "SUBNET")]
        address_pool: Vec<ipnet::Ipv4Net>,
        /// Prefix length of the first subnet of each network
        #[arg(long, value_name = "LENGTH", default_value_t = 26, requires = "address_pool")]
        subnet_size: u8,
        /// Output format
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Install stack on a host over ssh and create a cluster there
    Create {
        /// Host; the user must be root or have passwordless sudo
        #[arg(value_name = "ssh://[USER@]HOST[:PORT]")]
        host: Target,
        /// Name of the new context [default: the host's name]
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
        /// Address to advertise to other hosts
        #[arg(long, value_name = "ADDRESS:PORT")]
        advertise: Option<SocketAddr>,
        #[command(flatten)]
        encryption: Encryption,
        /// Directory with the binaries to install [default: the directory of this binary]
        #[arg(long, value_name = "DIRECTORY")]
        from: Option<PathBuf>,
    },
    /// Join this host to a cluster
    Join {
        /// File with the join token; `-` is standard input [default: standard input]
        #[arg(long, value_name = "FILE", conflicts_with = "token")]
        token_file: Option<PathBuf>,
        /// Join token. Other users of this machine can see it in the process list
        #[arg(long, env = "STACK_JOIN_TOKEN", hide_env_values = true)]
        token: Option<String>,
        /// Address to advertise to other hosts
        #[arg(long, value_name = "ADDRESS:PORT")]
        advertise: Option<SocketAddr>,
        /// Address of at least one controller
        #[arg(required = true, value_name = "ADDRESS:PORT")]
        controllers: Vec<SocketAddr>,
        /// Output format
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Write the cluster state, including keys and secrets, to an encrypted file
    Backup {
        /// File; `-` is standard output
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Encrypt to the public keys in this file (`age1…`, one per line)
        #[arg(long, value_name = "FILE", conflicts_with = "passphrase_file")]
        recipients_file: Option<PathBuf>,
        /// File with the passphrase [default: prompt]
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<PathBuf>,
        /// Include the images that were built, loaded or pushed to the cluster
        #[arg(long)]
        images: bool,
    },
    /// Restore a cluster from a backup, with this host as its controller
    Restore {
        /// File; `-` is standard input. With `--from`, a backup name in that location [default: the newest]
        #[arg(value_name = "FILE", required_unless_present = "from")]
        file: Option<PathBuf>,
        #[command(flatten)]
        source: super::BackupSource,
        /// Restore only the backup's images into a running cluster
        #[arg(long, conflicts_with = "advertise")]
        images_only: bool,
        /// Secret key, for a backup encrypted to a public key
        #[arg(long, value_name = "FILE", conflicts_with = "passphrase_file")]
        identity_file: Option<PathBuf>,
        /// File with the passphrase [default: prompt]
        #[arg(long, value_name = "FILE")]
        passphrase_file: Option<PathBuf>,
        /// Address to advertise to other hosts
        #[arg(long, value_name = "ADDRESS:PORT")]
        advertise: Option<SocketAddr>,
        /// Output format
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Make this host the only controller after quorum is permanently lost
    Recover {
        /// Do not prompt for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Remove this host from its cluster
    Leave {
        /// Leave even if this host has tasks or the cluster is unreachable
        #[arg(long)]
        force: bool,
    },
    /// Encrypt existing and future overlay networks, without stopping tasks
    EncryptNetworks {
        /// Turn encryption off instead. Networks outside of stack files keep it
        #[arg(long)]
        off: bool,
        /// Do not check that hosts reach each other, and never undo the conversion
        #[arg(long)]
        no_verify: bool,
    },
    /// Upgrade all hosts, one after another, without restarting tasks
    Upgrade(Box<super::upgrades::UpgradeArguments>),
    /// Remove the pre-upgrade records that hosts keep for the previous release
    ConfirmUpgrade,
    /// Print the join token for hosts
    Token {
        /// Role of the new host
        #[arg(value_enum, default_value = "worker")]
        role: TokenRole,
        /// Replace the token and invalidate the old one
        #[arg(long)]
        rotate: bool,
        /// Lifetime of the new token, such as `1h` [default: unlimited]
        #[arg(long, requires = "rotate", value_name = "TIME", value_parser = humantime::parse_duration)]
        expires: Option<Duration>,
        /// Print only the token
        #[arg(long, short)]
        quiet: bool,
    },
    /// Print the certificate of the cluster's CA
    Ca {
        /// Output format
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Replace the CA, all certificates of hosts and the join tokens, without restarting tasks
    RotateCa {
        /// Do not wait for completion
        #[arg(long)]
        detach: bool,
        /// Timeout
        #[arg(long, default_value = "5m", value_parser = humantime::parse_duration, value_name = "TIME")]
        timeout: Duration,
    },
    /// Show controllers, voters and the leader
    Info {
        /// Output format
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
}

/// The role that a host joins with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum TokenRole {
    /// Runs tasks.
    Worker,
    /// Runs tasks and stores a replica of the cluster state.
    Controller,
}

impl TokenRole {
    /// The role's command-line spelling.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Worker => "worker",
            Self::Controller => "controller",
        }
    }

    pub const fn expiry(self, tokens: &TokensView) -> Option<stack_model::Timestamp> {
        match self {
            Self::Worker => tokens.worker_expires_at,
            Self::Controller => tokens.controller_expires_at,
        }
    }

    /// The join token for this role.
    pub fn of(self, tokens: &TokensView) -> &str {
        match self {
            Self::Worker => &tokens.worker,
            Self::Controller => &tokens.controller,
        }
    }
}
