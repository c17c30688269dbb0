//! Pure. Dockerfile instructions as written, before variable expansion.

use serde::{Deserialize, Serialize};
use stack_oci::Healthcheck;

use crate::position::Span;

/// The instructions between one `FROM` and the next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stage {
    /// The position of the `FROM`.
    pub span: Span,
    /// The `FROM` keyword as written.
    pub keyword: String,
    /// The line with continuations joined.
    pub source: String,
    /// The comments directly before the `FROM`.
    pub comments: Vec<String>,
    /// An image, an earlier stage or `scratch`. May contain variables.
    pub base: String,
    /// The name after `AS`, in lower case.
    pub name: Option<String>,
    /// `AS` and the name, as written.
    pub name_as_written: Option<(String, String)>,
    /// The value of `--platform`. May contain variables.
    pub platform: Option<String>,
    pub instructions: Vec<Instruction>,
}

impl Stage {
    /// The stage's description, from a preceding `# NAME DESCRIPTION` comment.
    #[must_use]
    pub fn description(&self) -> Option<&str> {
        description(&self.comments, self.name.as_deref()?)
    }
}

fn description<'a>(comments: &'a [String], name: &str) -> Option<&'a str> {
    comments.iter().find_map(|comment| comment.strip_prefix(name)?.strip_prefix(' ')).map(str::trim)
}

/// An instruction with its position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Instruction {
    /// The position, including continuation lines and here-documents.
    pub span: Span,
    /// The keyword as written.
    pub keyword: String,
    /// The line with continuations joined.
    pub source: String,
    /// The comments directly before the instruction.
    pub comments: Vec<String>,
    pub command: Command,
}

impl Instruction {
    /// The description of a build argument declared by this instruction, from a preceding `# NAME DESCRIPTION` comment.
    #[must_use]
    pub fn description(&self, argument: &str) -> Option<&str> {
        description(&self.comments, argument)
    }
}

/// What an instruction does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    Add(Transfer),
    /// `ARG`: names with their defaults.
    Arg(Vec<Argument>),
    Cmd(CommandLine),
    Copy(Transfer),
    Entrypoint(CommandLine),
    Env(Vec<Pair>),
    Expose(Vec<String>),
    Healthcheck(Healthcheck),
    Label(Vec<Pair>),
    Maintainer(String),
    /// `ONBUILD`: the trigger instruction, including its here-documents.
    Onbuild(String),
    Run(Run),
    Shell(Vec<String>),
    StopSignal(String),
    User(String),
    Volume(Vec<String>),
    Workdir(String),
}

impl Command {
    /// The keyword in upper case.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Add(_) => "ADD",
            Self::Arg(_) => "ARG",
            Self::Cmd(_) => "CMD",
            Self::Copy(_) => "COPY",
            Self::Entrypoint(_) => "ENTRYPOINT",
            Self::Env(_) => "ENV",
            Self::Expose(_) => "EXPOSE",
            Self::Healthcheck(_) => "HEALTHCHECK",
            Self::Label(_) => "LABEL",
            Self::Maintainer(_) => "MAINTAINER",
            Self::Onbuild(_) => "ONBUILD",
            Self::Run(_) => "RUN",
            Self::Shell(_) => "SHELL",
            Self::StopSignal(_) => "STOPSIGNAL",
            Self::User(_) => "USER",
            Self::Volume(_) => "VOLUME",
            Self::Workdir(_) => "WORKDIR",
        }
    }
}

/// A build argument.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Argument {
    pub name: String,
    pub default: Option<String>,
}

/// A name and its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pair {
    pub name: String,
    /// The raw value, including quotes and variables.
    pub value: String,
    /// Whether it uses the legacy `NAME VALUE` form, without `=`.
    pub legacy: bool,
}

/// A command in shell or exec form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommandLine {
    /// A command line for the shell.
    Shell(String),
    /// The program and its arguments.
    Exec(Vec<String>),
}

/// `COPY` or `ADD`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Transfer {
    /// `--from`: a stage by name or number, a named context, or an image.
    pub from: Option<String>,
    /// Paths, patterns, and for `ADD` also URLs.
    pub sources: Vec<String>,
    /// Files defined inline as here-documents.
    pub documents: Vec<Heredoc>,
    pub destination: String,
    /// `--chown`
    pub chown: Option<String>,
    /// `--chmod`
    pub chmod: Option<String>,
    /// `--link`
    pub link: bool,
    /// `--parents`
    pub parents: bool,
    /// `--exclude`
    pub exclude: Vec<String>,
    /// `--checksum`
    pub checksum: Option<String>,
    /// `--keep-git-dir`
    pub keep_git_dir: Option<bool>,
    /// `--unpack`
    pub unpack: Option<bool>,
}

/// `RUN`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Run {
    pub line: CommandLine,
    pub documents: Vec<Heredoc>,
    /// The values of `--mount`.
    pub mounts: Vec<String>,
    /// `--network`
    pub network: Option<Network>,
    /// `--security`
    pub security: Security,
    /// `--device`
    pub devices: Vec<Device>,
}

/// A device for a `RUN`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// A Container Device Interface name (`vendor.com/class=name`) or class.
    pub name: String,
    /// Whether the step fails if the device is missing.
    pub required: bool,
}

/// The network of a `RUN`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Network {
    /// The default build network.
    #[default]
    Default,
    /// Only the loopback interface.
    None,
    /// The host's network.
    Host,
}

/// The privileges of a `RUN`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Security {
    /// The privileges of a normal container.
    #[default]
    Sandbox,
    /// Full privileges. The caller decides whether this is allowed.
    Insecure,
}

/// A here-document: inline text used as a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heredoc {
    /// The delimiter, which also serves as the file name.
    pub name: String,
    /// The content, before tabs are stripped.
    pub content: String,
    /// Whether `COPY` and `ADD` expand variables in the content. Quoting the delimiter disables expansion.
    pub expand: bool,
    /// `<<-`: whether leading tabs are stripped.
    pub strip_tabs: bool,
    /// The file descriptor number before `<<`.
    pub descriptor: u32,
}

impl Heredoc {
    /// The resulting file content.
    #[must_use]
    pub fn text(&self) -> String {
        if !self.strip_tabs {
            return self.content.clone();
        }
        self.content.split_inclusive('\n').map(|line| line.trim_start_matches('\t')).collect()
    }
}
