//! The arguments of `stack user`, `stack token`, `stack owner` and `stack audit`.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use clap::{Args, Subcommand, ValueEnum};
use stack_model::access::{Exception, StackPattern};
use stack_model::{StackName, Timestamp};

use super::ListArguments;
use crate::output::Format;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RoleName {
    /// Reads specifications, logs and events.
    Viewer,
    /// Also changes stacks, but cannot reach the hosts or other stacks.
    Deployer,
    /// Has no limits. On all stacks, also manages the cluster.
    Admin,
}

/// The rights of a new user or token.
#[derive(Debug, Args)]
pub struct GrantArguments {
    /// Role
    #[arg(long, value_enum)]
    pub role: RoleName,
    /// Stacks that the role applies to; `*` stands for any characters (repeatable)
    #[arg(long = "stack", value_name = "PATTERN", default_value = "*")]
    pub stacks: Vec<StackPattern>,
    /// Also allow exec, attach, run, cp and port-forward
    #[arg(long)]
    pub exec: bool,
    /// Exception from the limits of a deployer, such as `port:8080` or `host:*.example.com` (repeatable)
    #[arg(long, value_name = "EXCEPTION")]
    pub allow: Vec<Exception>,
}

/// `stack user`.
#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Create a user, and print a context for `stack context import`
    Add {
        /// Name
        name: String,
        /// Rights
        #[command(flatten)]
        grant: GrantArguments,
    },
    /// List users with their grants and certificates
    Ls(ListArguments),
    /// Revoke a user with all certificates
    Rm {
        /// Name
        #[arg(required_unless_present = "legacy")]
        name: Option<String>,
        /// Revoke only the certificate with this id
        #[arg(long, value_name = "ID", requires = "name", conflicts_with = "legacy")]
        certificate: Option<String>,
        /// Revoke certificates of earlier releases that are not listed; without a name, all of them
        #[arg(long)]
        legacy: bool,
    },
    /// Give a user or token a role, or add to its grant for a pattern
    Grant {
        /// Name of the user or token
        name: String,
        /// Role [default: that of the present grant]
        #[arg(long, value_enum)]
        role: Option<RoleName>,
        /// Stacks that the role applies to; `*` stands for any characters
        #[arg(long, value_name = "PATTERN", default_value = "*")]
        stack: StackPattern,
        /// Also allow exec, attach, run, cp and port-forward
        #[arg(long)]
        exec: bool,
        /// Exception from the limits of a deployer (repeatable)
        #[arg(long, value_name = "EXCEPTION")]
        allow: Vec<Exception>,
    },
    /// Remove the grant of a user or token for a pattern, or parts of it
    Revoke {
        /// Name of the user or token
        name: String,
        /// Pattern of the grant
        #[arg(long, value_name = "PATTERN", default_value = "*")]
        stack: StackPattern,
        /// Remove only the right `exec`
        #[arg(long)]
        exec: bool,
        /// Remove only this exception (repeatable)
        #[arg(long, value_name = "EXCEPTION")]
        allow: Vec<Exception>,
    },
    /// Show the name and the grants of the current credential
    Whoami(ListArguments),
}

/// `stack token`.
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token for `STACK_TOKEN`, and print it once
    Create {
        /// Name
        name: String,
        /// Rights
        #[command(flatten)]
        grant: GrantArguments,
        /// Lifetime, such as `12h` or `90d` [default: unlimited]
        #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
        expires: Option<Duration>,
        /// Address at which its users reach a controller (repeatable) [default: the advertised ones]
        #[arg(long, value_name = "ADDRESS:PORT")]
        controller: Vec<SocketAddr>,
    },
    /// List tokens
    Ls(ListArguments),
    /// Revoke a token
    Rm {
        /// Name
        name: String,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum KindName {
    Volume,
    Network,
    Secret,
    Config,
    Image,
}

/// `stack owner`.
#[derive(Debug, Subcommand)]
pub enum OwnerCommand {
    /// List volumes, images and manually created objects with their stacks
    Ls(ListArguments),
    /// Give an object to a stack, whose deployers may then use, change and remove it
    Set {
        /// Kind
        #[arg(value_enum)]
        kind: KindName,
        /// Name
        name: String,
        /// Stack
        stack: StackName,
    },
    /// Take an object from its stack, which leaves it to admins
    Rm {
        /// Kind
        #[arg(value_enum)]
        kind: KindName,
        /// Name
        name: String,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum AuditKindName {
    /// Changes of the cluster's state.
    Change,
    /// Exec, copies, builds, and exports of data and credentials.
    Access,
    /// Rejected credentials and missing rights.
    Denial,
}

/// `stack audit`.
#[derive(Debug, Args)]
pub struct AuditArguments {
    /// Only this user or token; `local` is the local socket
    #[arg(long, value_name = "NAME")]
    pub actor: Option<String>,
    /// Only this stack
    #[arg(long, value_name = "NAME")]
    pub stack: Option<String>,
    /// Only this kind
    #[arg(long, value_enum)]
    pub kind: Option<AuditKindName>,
    /// Not before this: an age such as `2h`, or a time such as `2026-03-01T12:00:00Z`
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub since: Option<Timestamp>,
    /// Not after this
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    pub until: Option<Timestamp>,
    /// Only entries after the one with this id
    #[arg(long, value_name = "ID")]
    pub after: Option<u64>,
    /// Only this many of the newest entries
    #[arg(long, short = 'n', value_name = "NUMBER")]
    pub tail: Option<usize>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub format: Format,
}

fn parse_time(text: &str) -> Result<Timestamp, &'static str> {
    let of_age =
        || Some(SystemTime::now().checked_sub(humantime::parse_duration(text).ok()?).unwrap_or(SystemTime::UNIX_EPOCH));
    let of_time =
        || Some(Timestamp(u64::try_from(text.parse::<jiff::Timestamp>().ok()?.as_millisecond()).unwrap_or(0)));
    of_age()
        .map(Timestamp::from)
        .or_else(of_time)
        .ok_or("expected an age such as `2h`, or a time such as `2026-03-01T12:00:00Z`")
}
