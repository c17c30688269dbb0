//! The arguments of `stack cluster upgrade`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use crate::output::Format;
use crate::remote::Target;

#[derive(Debug, Args)]
pub struct UpgradeArguments {
    /// Tarball or directory of the release, one for each architecture [default: follow the upgrade in progress]
    #[arg(value_name = "RELEASE")]
    pub releases: Vec<PathBuf>,
    /// Show the last upgrade. Exits with 8 while it is in progress, and with 4 if it has stopped
    #[arg(long, conflicts_with_all = ["releases", "abort"])]
    pub status: bool,
    /// Stop the upgrade after the host that is restarting
    #[arg(long, conflicts_with = "releases")]
    pub abort: bool,
    /// Check the hosts and upload the programs, but restart none
    #[arg(long, requires = "releases")]
    pub dry_run: bool,
    /// Permit an earlier version that can read the state
    #[arg(long, requires = "releases")]
    pub downgrade: bool,
    /// File for the backup of the cluster [default: before-upgrade-TIME.age]
    #[arg(long, value_name = "FILE")]
    pub backup: Option<PathBuf>,
    /// Encrypt the backup to the public keys in this file (`age1…`, one per line)
    #[arg(long, value_name = "FILE", conflicts_with = "passphrase_file")]
    pub recipients_file: Option<PathBuf>,
    /// File with the passphrase of the backup [default: prompt]
    #[arg(long, value_name = "FILE")]
    pub passphrase_file: Option<PathBuf>,
    /// Take no backup
    #[arg(long, conflicts_with_all = ["backup", "recipients_file", "passphrase_file"])]
    pub no_backup: bool,
    /// How long a host may take to return, before it starts its previous programs again
    #[arg(long, default_value = "1m", value_parser = humantime::parse_duration, value_name = "TIME")]
    pub host_timeout: Duration,
    /// Upgrade the hosts of release 0.3.0 over ssh, as this user at their addresses
    #[arg(long, value_name = "USER")]
    pub ssh_user: Option<String>,
    /// Another way to such a host; may be repeated
    #[arg(long, value_name = "NODE=ssh://[USER@]HOST[:PORT]", value_parser = node_and_target)]
    pub ssh: Vec<(String, Target)>,
    /// Do not wait for completion
    #[arg(long)]
    pub detach: bool,
    /// How long to wait for completion; the upgrade continues after that
    #[arg(long, default_value = "1h", value_parser = humantime::parse_duration, value_name = "TIME")]
    pub timeout: Duration,
    /// Output format of `--status`
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
    /// Print the node id of this host. An upgrade over ssh makes sure with it that it has reached the right one
    #[arg(long, hide = true, conflicts_with = "releases")]
    pub print_node_id: bool,
}

fn node_and_target(text: &str) -> Result<(String, Target), String> {
    let (node, target) = text.split_once('=').ok_or("expected NODE=ssh://[USER@]HOST[:PORT]")?;
    Ok((node.to_owned(), target.parse()?))
}
