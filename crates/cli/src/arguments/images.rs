//! The arguments of `stack builder` and `stack image`.

use std::path::PathBuf;

use clap::Subcommand;

use super::{ListArguments, NodeArguments};
use crate::output::Format;

/// `stack builder`.
#[derive(Debug, Subcommand)]
pub enum BuilderCommand {
    /// List build cache entries
    Du {
        /// Hosts
        #[command(flatten)]
        nodes: NodeArguments,
        /// Output format
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Remove cache entries that no build is using
    Prune {
        /// Amount of most recently used cache to keep on each host, for example `5GiB`
        #[arg(long, value_name = "SIZE")]
        keep: Option<bytesize::ByteSize>,
        /// Keep entries used within this period, for example `7d`
        #[arg(long, value_name = "TIME")]
        older_than: Option<humantime::Duration>,
        /// Hosts
        #[command(flatten)]
        nodes: NodeArguments,
    },
}

/// `stack image`.
#[derive(Debug, Subcommand)]
pub enum ImageCommand {
    /// Load an archive from `docker save`, or an OCI archive
    Load {
        /// Archive file [default: standard input]
        #[arg(short, long, value_name = "FILE")]
        input: Option<PathBuf>,
        /// Hosts
        #[command(flatten)]
        nodes: NodeArguments,
    },
    /// Create an image from a root filesystem tarball
    Import {
        /// Tar file; `-` is standard input
        file: PathBuf,
        /// Name of the image
        reference: String,
        /// Default command, one argument per word
        #[arg(long, num_args = 1.., value_name = "WORD", allow_hyphen_values = true)]
        command: Vec<String>,
        /// Entrypoint, one argument per word
        #[arg(long, num_args = 1.., value_name = "WORD", allow_hyphen_values = true)]
        entrypoint: Vec<String>,
        /// Hosts
        #[command(flatten)]
        nodes: NodeArguments,
    },
    /// Pull an image from its registry
    Pull {
        /// Name of the image
        reference: String,
        /// Hosts
        #[command(flatten)]
        nodes: NodeArguments,
    },
    /// List images
    Ls {
        /// Hosts
        #[command(flatten)]
        nodes: NodeArguments,
        /// Output format
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Remove an image
    Rm {
        /// Name, digest, or id prefix
        reference: String,
        /// Hosts
        #[command(flatten)]
        nodes: NodeArguments,
    },
    /// Push a local image to the cluster, skipping layers that it already has
    Push {
        /// Name of the image
        reference: String,
        /// Archive from `docker save`, `-` is standard input [default: the image in the local Docker or stackd]
        #[arg(short, long, value_name = "FILE")]
        input: Option<PathBuf>,
    },
    /// Remove unused untagged images
    Prune {
        /// Also remove unused tagged images
        #[arg(short, long)]
        all: bool,
        /// Keep images pushed or loaded within this period, for example `7d`
        #[arg(long, value_name = "TIME", default_value = "0s")]
        older_than: humantime::Duration,
        /// Hosts
        #[command(flatten)]
        nodes: NodeArguments,
    },
    /// Show the build history of an image
    History {
        /// Name, digest, or id prefix
        reference: String,
        /// Output format
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Check stored images and repair corrupt data from other hosts or the registry
    Fsck {
        /// Only report; do not repair
        #[arg(long)]
        dry_run: bool,
        /// Hosts
        #[command(flatten)]
        nodes: NodeArguments,
        /// Output format
        #[arg(long, value_enum, default_value_t)]
        format: Format,
    },
    /// Manage access tokens for the cluster's registry
    #[command(subcommand)]
    Token(ImageTokenCommand),
    /// Manage image signature rules
    #[command(subcommand)]
    Trust(TrustCommand),
}

/// `stack image token`.
#[derive(Debug, Subcommand)]
pub enum ImageTokenCommand {
    /// Create a token and print it
    Create {
        /// User name for the token
        name: String,
        /// Allow only pulls
        #[arg(long)]
        read_only: bool,
    },
    /// List tokens
    Ls(ListArguments),
    /// Remove a token
    Rm {
        /// User name of the token
        name: String,
    },
    /// Print the cluster's CA certificate, which registry clients must trust
    Certificate,
}

/// `stack image trust`.
#[derive(Debug, Subcommand)]
pub enum TrustCommand {
    /// Require images to have a cosign signature from this key
    Add {
        /// Name of the rule
        name: String,
        /// Public key, PEM; `-` is standard input
        #[arg(long, value_name = "FILE")]
        key: PathBuf,
        /// Only images whose full name matches, for example `docker.io/team/*` (repeatable) [default: all]
        #[arg(long = "image", value_name = "PATTERN")]
        images: Vec<String>,
    },
    /// List rules
    Ls(ListArguments),
    /// Remove a rule
    Rm {
        /// Name of the rule
        name: String,
    },
}
