//! The arguments of `stack volume`.

use std::path::PathBuf;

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
    /// Write the data of a volume to a tar archive; its containers are paused for the last changes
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
    /// Replace the data of a volume by a tar archive, plain or compressed
    Restore {
        /// Full name; `STACK_KEY` in a stack
        name: String,
        /// Tar archive; `-` is standard input
        file: PathBuf,
        /// Host that gets the data [default: the host of the volume]
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Move a volume with its tasks to another host
    Move {
        /// Full name; `STACK_KEY` in a stack
        name: String,
        /// Host that gets the volume [default: the best one for its task]
        #[arg(long, value_name = "NODE")]
        to: Option<String>,
        /// Do not wait for the end of the move
        #[arg(short, long)]
        detach: bool,
    },
    /// Continue with the standby copy of a volume whose host is lost; writes since its last update are lost
    Promote {
        /// Full name; `STACK_KEY` in a stack
        name: String,
        /// Host with the copy [default: that of the newest one]
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Remove a volume with its data from all hosts
    Rm {
        /// Full name; `STACK_KEY` in a stack
        name: String,
        /// Remove only the data of this host
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
    /// Remove volumes without a stack and without a container
    Prune {
        /// Do not ask
        #[arg(short, long)]
        yes: bool,
    },
    /// Give up the data of a lost host; the waiting task starts elsewhere with an empty volume
    Forget {
        /// Full name; `STACK_KEY` in a stack
        name: String,
    },
}
