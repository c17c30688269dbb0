//! The arguments of `stack volume`.

use std::path::PathBuf;
use std::time::Duration;

use clap::Subcommand;

use super::ListArguments;

/// `stack volume`.
#[derive(Debug, Subcommand)]
pub enum VolumeCommand {
    /// List volumes, their sizes and the hosts with their data
    Ls(ListArguments),
    /// Print hosts, sizes, labels and users of a volume as JSON
    Inspect {
        /// Full name; `STACK_KEY` in a stack
        name: String,
    },
    /// Write a volume's data to a tar archive; its containers are paused while the final changes are copied
    Backup {
        /// Full name; `STACK_KEY` in a stack
        name: String,
        /// Tar archive; `-` is standard output
        file: PathBuf,
        /// Host, if several have data
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
        /// Do not pause containers; files may change while they are read
        #[arg(long)]
        live: bool,
    },
    /// Replace a volume's data with the contents of a tar archive, plain or compressed
    Restore {
        /// Full name; `STACK_KEY` in a stack
        name: String,
        /// Tar archive; `-` is standard input
        file: PathBuf,
        /// Host to restore the data on [default: the volume's host]
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Move a volume with its tasks to another host
    Move {
        /// Full name; `STACK_KEY` in a stack
        name: String,
        /// Destination host [default: the best one for its task]
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
        /// Do not wait for the move to finish
        #[arg(short, long)]
        detach: bool,
        /// Timeout for the tasks to be ready on the destination
        #[arg(long, default_value = "5m", value_parser = humantime::parse_duration, value_name = "TIME")]
        timeout: Duration,
        /// How long they must run without failing
        #[arg(long, default_value = "2s", value_parser = humantime::parse_duration, value_name = "TIME")]
        stable: Duration,
    },
    /// Switch a volume with its tasks to the host of its standby copy, without losing a write
    Failover {
        /// Full name; `STACK_KEY` in a stack
        name: String,
        /// Timeout for the tasks to be ready there, and then for a new standby copy
        #[arg(long, default_value = "5m", value_parser = humantime::parse_duration, value_name = "TIME")]
        timeout: Duration,
    },
    /// Continue with the standby copy of a volume whose host is lost; writes since its last update are lost
    Promote {
        /// Full name; `STACK_KEY` in a stack
        name: String,
        /// Host with the copy [default: the host with the newest copy]
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Remove a volume with its data from all hosts
    Rm {
        /// Full name; `STACK_KEY` in a stack
        name: String,
        /// Remove only the data on this host
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Remove volumes that no stack or container uses
    Prune {
        /// Do not prompt for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Discard the data on a lost host; the waiting task starts elsewhere with an empty volume
    Forget {
        /// Full name; `STACK_KEY` in a stack
        name: String,
        /// Only accept that this host's copy is gone or rolled back, as `stack status` reports; no files change
        #[arg(long)]
        node: Option<String>,
    },
}
