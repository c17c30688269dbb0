//! The arguments of commands that change running services.

use std::time::Duration;

use clap::Subcommand;

use crate::output::Format;

/// Commands that change running services.
#[derive(Debug, Subcommand)]
pub enum ChangeCommand {
    /// Change the number of replicas until the next deploy
    Scale {
        /// `STACK/SERVICE=REPLICAS`
        #[arg(required = true, value_name = "STACK/SERVICE=N")]
        replicas: Vec<String>,
        /// Do not wait for completion
        #[arg(long)]
        detach: bool,
        /// Timeout
        #[arg(long, default_value = "5m", value_parser = humantime::parse_duration, value_name = "TIME")]
        timeout: Duration,
    },
    /// Replace the tasks of services one at a time
    Restart {
        /// `STACK`, `STACK/SERVICE` or a task
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Do not wait for completion
        #[arg(long)]
        detach: bool,
        /// Timeout
        #[arg(long, default_value = "5m", value_parser = humantime::parse_duration, value_name = "TIME")]
        timeout: Duration,
    },
    /// Move tasks to hosts with fewer of them, starting each successor first
    Rebalance {
        /// `STACK` or `STACK/SERVICE` [default: all]
        #[arg(value_name = "NAME")]
        names: Vec<String>,
        /// Only show the moves
        #[arg(long)]
        dry_run: bool,
        /// Do not wait for completion
        #[arg(long, conflicts_with = "dry_run")]
        detach: bool,
        /// Timeout
        #[arg(long, default_value = "1h", value_parser = humantime::parse_duration, value_name = "TIME")]
        timeout: Duration,
        /// Output format
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Stop services until `stack start` or the next deploy
    ///
    /// Replica counts, volumes, addresses and ports are preserved.
    Stop {
        /// `STACK` or `STACK/SERVICE`
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Do not wait for completion
        #[arg(long)]
        detach: bool,
        /// Timeout
        #[arg(long, default_value = "5m", value_parser = humantime::parse_duration, value_name = "TIME")]
        timeout: Duration,
    },
    /// Start stopped services
    Start {
        /// `STACK` or `STACK/SERVICE`
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Do not wait for completion
        #[arg(long)]
        detach: bool,
        /// Timeout
        #[arg(long, default_value = "5m", value_parser = humantime::parse_duration, value_name = "TIME")]
        timeout: Duration,
    },
    /// List the recent releases of a stack and their outcomes
    History {
        /// `STACK`
        #[arg(value_name = "STACK")]
        stack: String,
        /// Output format
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Compare two versions from the history of a stack
    Diff {
        /// `STACK`
        #[arg(value_name = "STACK")]
        stack: String,
        /// Revision with the old values [default: the one before TO]
        from: Option<u64>,
        /// Revision with the new values [default: the current one]
        to: Option<u64>,
        /// Output format
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Reject deploys, rollbacks and the removal of a stack until `stack unlock`
    Lock {
        /// `STACK`
        #[arg(value_name = "STACK")]
        stack: String,
        /// Reason, shown to everyone whose change is rejected
        #[arg(short, long, value_name = "TEXT")]
        message: String,
    },
    /// Accept deploys of a locked stack again
    Unlock {
        /// `STACK`
        #[arg(value_name = "STACK")]
        stack: String,
    },
    /// Roll back a stack or service to its last successful release
    ///
    /// Jobs are not run again, and volumes keep their data.
    Rollback {
        /// `STACK` or `STACK/SERVICE`
        #[arg(value_name = "NAME")]
        name: String,
        /// Revision to roll back to, as listed by `stack history`
        #[arg(long, value_name = "REVISION")]
        to: Option<u64>,
        /// Run the jobs of that release again
        #[arg(long)]
        run_jobs: bool,
        /// Do not wait for completion
        #[arg(long)]
        detach: bool,
        /// Timeout
        #[arg(long, default_value = "5m", value_parser = humantime::parse_duration, value_name = "TIME")]
        timeout: Duration,
    },
    /// Show recent cluster events
    Events {
        /// Only this `STACK`
        #[arg(value_name = "STACK")]
        stack: Option<String>,
        /// Keep streaming new events
        #[arg(short, long)]
        follow: bool,
        /// Only events within the last TIME
        #[arg(long, value_parser = humantime::parse_duration, value_name = "TIME")]
        since: Option<Duration>,
        /// Output format; `json` prints one object per line
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
}
