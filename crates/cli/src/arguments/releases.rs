//! The arguments of commands for rollouts and jobs.

use std::time::Duration;

use clap::{Args, Subcommand};

use crate::output::Format;

/// Whether and how long a command waits for its effect.
#[derive(Debug, Clone, Copy, Args)]
pub struct WaitArguments {
    /// Do not wait for completion
    #[arg(long)]
    pub detach: bool,
    /// Timeout
    #[arg(long, default_value = "5m", value_parser = humantime::parse_duration, value_name = "TIME")]
    pub timeout: Duration,
}

/// The release that a rollout command applies to.
#[derive(Debug, Args)]
pub struct ReleaseArguments {
    /// `STACK`
    #[arg(value_name = "STACK")]
    pub stack: String,
    /// Revision of the release, so that a later one is not affected [default: the latest]
    #[arg(long, value_name = "REVISION")]
    pub release: Option<u64>,
}

/// `stack rollout`.
#[derive(Debug, Subcommand)]
pub enum RolloutCommand {
    /// Show the outcome of a release; exits with 4 if it did not succeed, and with 8 while it is in progress
    Status {
        /// Release
        #[command(flatten)]
        release: ReleaseArguments,
        /// Wait until it ends, or needs `promote` or `resume`
        #[arg(short, long)]
        wait: bool,
        /// Timeout for `--wait`
        #[arg(long, default_value = "5m", value_parser = humantime::parse_duration, value_name = "TIME")]
        timeout: Duration,
        /// Output format
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Replace no further tasks until `stack rollout resume`
    Pause {
        /// Release
        #[command(flatten)]
        release: ReleaseArguments,
    },
    /// Continue a paused rollout, or retry a failed one
    Resume {
        /// Release
        #[command(flatten)]
        release: ReleaseArguments,
        /// Waiting
        #[command(flatten)]
        wait: WaitArguments,
    },
    /// Accept the canaries, and update the remaining tasks
    Promote {
        /// Release
        #[command(flatten)]
        release: ReleaseArguments,
        /// Waiting
        #[command(flatten)]
        wait: WaitArguments,
    },
    /// Give up an unfinished or failed release, and roll back to the last successful one
    Abort {
        /// Release
        #[command(flatten)]
        release: ReleaseArguments,
        /// Waiting
        #[command(flatten)]
        wait: WaitArguments,
    },
}

/// `stack job`.
#[derive(Debug, Subcommand)]
pub enum JobCommand {
    /// List scheduled jobs, or the recent runs of one
    Ls {
        /// `STACK` for its jobs, or `STACK/SERVICE` for the runs of a job
        #[arg(value_name = "NAME")]
        name: Option<String>,
        /// Output format
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Run a job now, and wait for its result
    Run {
        /// `STACK/SERVICE`
        #[arg(value_name = "NAME")]
        name: String,
        /// Waiting
        #[command(flatten)]
        wait: WaitArguments,
    },
    /// Print the output of one run of a scheduled job
    Logs {
        /// `STACK/SERVICE`
        #[arg(value_name = "NAME")]
        name: String,
        /// Id of the run, as listed by `stack job ls NAME` [default: the latest]
        #[arg(long, value_name = "ID")]
        run: Option<u64>,
    },
}
