//! The arguments of `stack backup`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::output::Format;

/// `stack backup`.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// List the backups of a volume, or all in a directory or bucket
    Ls {
        /// Full name; `STACK_KEY` in a stack
        #[arg(required_unless_present = "from")]
        volume: Option<String>,
        #[command(flatten)]
        source: BackupSource,
        /// Output format
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Back up a volume now, as configured in its `x-stack-backup`
    Run {
        /// Full name; `STACK_KEY` in a stack
        volume: String,
    },
    /// Read a volume backup in full and verify its digest
    Verify(BackupChoice),
    /// Stop the services that use a volume, restore its data from a backup, and restart them
    Restore {
        #[command(flatten)]
        choice: BackupChoice,
        /// Host to restore the data on [default: the volume's host]
        #[arg(long, value_name = "NODE")]
        node: Option<String>,
    },
}

/// Selects one backup of a volume.
#[derive(Debug, Args)]
pub struct BackupChoice {
    /// Full name; `STACK_KEY` in a stack
    pub volume: String,
    /// Name from `stack backup ls` [default: the newest, if all belong to one series]
    pub backup: Option<String>,
    /// age identity file, for an encrypted backup
    #[arg(long, value_name = "FILE")]
    pub identity_file: Option<PathBuf>,
    #[command(flatten)]
    pub source: BackupSource,
}

/// A directory or bucket that the client reads directly.
#[derive(Debug, Args)]
pub struct BackupSource {
    /// Read from a local directory or `s3://BUCKET/PREFIX`
    #[arg(long, value_name = "DIRECTORY|URL")]
    pub from: Option<String>,
    /// S3 endpoint of the bucket [default: Amazon S3]
    #[arg(long, value_name = "URL", requires = "from")]
    pub s3_endpoint: Option<String>,
    /// Region of the bucket [default: us-east-1]
    #[arg(long, value_name = "REGION", requires = "from")]
    pub s3_region: Option<String>,
    /// File with `ACCESS_KEY:SECRET_KEY` for the bucket
    #[arg(long, value_name = "FILE", requires = "from")]
    pub s3_credentials: Option<PathBuf>,
}
