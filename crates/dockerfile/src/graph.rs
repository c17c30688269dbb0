//! Pure. The steps of a build, and what each needs.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stack_oci::{Digest, Platform, Ulimit};

use crate::check::Warning;
use crate::image::ImageConfiguration;
use crate::instruction::{Device, Network, Security};
use crate::mount::Sharing;
use crate::position::Span;

/// The number of a node in [`Graph::nodes`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub usize);

/// The number of an input in [`Node::inputs`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Input(pub usize);

/// The steps of a build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Graph {
    /// The steps. Each comes after its inputs. Steps without a path between them can run at the same time.
    pub nodes: Vec<Node>,
    /// The results, one for each platform.
    pub results: Vec<BuildResult>,
    /// The contexts that the steps need, and their paths, which may have `*`, `?` and `[]`. `/` is the whole context.
    pub contexts: BTreeMap<String, BTreeSet<String>>,
    /// `HTTP_PROXY=…` and the like, in upper and lower case, for each `RUN`. They belong to no key and no image.
    #[serde(skip)]
    pub proxy: Vec<String>,
    /// The time of the image, and the latest of files in its new layers, in seconds since 1970.
    pub source_date_epoch: Option<i64>,
    /// Findings of the checks, in the order of the Dockerfile.
    pub warnings: Vec<Warning>,
}

/// The result for one platform.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct BuildResult {
    /// The platform.
    pub platform: Platform,
    /// The step with the file system. None for an empty one.
    pub root: Option<NodeId>,
    /// The steps whose changes are the layers above those of the base image, lowest first.
    pub layers: Vec<NodeId>,
    /// The configuration, without the new layers: [`ImageConfiguration::finished`] adds them.
    pub configuration: ImageConfiguration,
}

/// A step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Node {
    /// What it does.
    pub step: Step,
    /// The steps whose results it needs.
    pub inputs: Vec<NodeId>,
    /// The text for progress: `[build 2/5] RUN make`.
    pub description: String,
    /// The position of its instruction.
    pub span: Span,
    /// Whether it runs without the cache.
    pub ignore_cache: bool,
    /// `step` as text, with digests in place of secrets, and without positions and times. With the keys of its inputs it is the key
    /// for the cache. The files of contexts are no part of it, so steps that use them also need the digest of these files.
    #[serde(skip)]
    pub definition: String,
    /// Identifies the node in messages: the digest of its definition and of its inputs' digests.
    #[serde(skip)]
    pub digest: Digest,
}

/// What a step does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// The file system of an image.
    Image(ImageSource),
    /// The files of a build context.
    Context {
        /// `context` for the main one, or the name of a named context.
        name: String,
    },
    /// A file from a URL.
    Download(Download),
    /// The files of a Git repository.
    Git(GitSource),
    /// Runs a command.
    Run(Box<RunStep>),
    /// Copies files.
    Copy(CopyStep),
    /// Makes a directory with those above it, if it is missing.
    Directory {
        /// The file system.
        root: Option<Input>,
        /// An absolute path.
        path: String,
        /// `USER[:GROUP]`, or root.
        owner: Option<String>,
    },
    /// Puts the layer of a `COPY --link` on a file system.
    Link {
        /// The file system.
        lower: Option<Input>,
        /// The layer.
        upper: Input,
    },
}

impl Step {
    /// The file system that it changes.
    #[must_use]
    pub fn root(&self) -> Option<Input> {
        match self {
            Self::Run(step) => step.root,
            Self::Copy(CopyStep { root, .. }) | Self::Directory { root, .. } | Self::Link { lower: root, .. } => *root,
            Self::Image(_) | Self::Context { .. } | Self::Download(_) | Self::Git(_) => None,
        }
    }

    /// Whether it fetches files that no checksum or commit pins.
    #[must_use]
    pub fn is_unpinned_download(&self) -> bool {
        let is_commit = |text: &str| text.len() == 40 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        match self {
            Self::Download(download) => download.checksum.is_none(),
            Self::Git(git) => git.checksum.is_none() && !git.reference.as_deref().is_some_and(is_commit),
            Self::Image(_)
            | Self::Context { .. }
            | Self::Run(_)
            | Self::Copy(_)
            | Self::Directory { .. }
            | Self::Link { .. } => false,
        }
    }
}

/// An image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageSource {
    /// The full name.
    pub reference: String,
    /// The digest of its manifest or index.
    pub digest: Option<Digest>,
    /// The platform.
    pub platform: Platform,
}

/// A file from a URL. Its result is a directory with this file, which has mode 0600.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Download {
    /// The URL.
    pub url: String,
    /// The name of the file.
    pub name: String,
    /// The digest that the file must have.
    pub checksum: Option<Digest>,
}

/// The files of a Git repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GitSource {
    /// The URL without fragment and query.
    pub remote: String,
    /// A branch, tag or commit. Otherwise the default branch.
    pub reference: Option<String>,
    /// The directory to use.
    pub directory: Option<String>,
    /// The start of the commit's hash.
    pub checksum: Option<String>,
    /// Whether `.git` stays.
    pub keep_git_directory: bool,
    /// Whether submodules are fetched.
    pub submodules: bool,
}

/// A command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunStep {
    /// The file system.
    pub root: Option<Input>,
    /// The program and its arguments.
    pub arguments: Vec<String>,
    /// `NAME=value`
    pub environment: Vec<String>,
    /// The working directory.
    pub directory: String,
    /// `USER[:GROUP]`. Empty for root.
    pub user: String,
    /// Its mounts.
    pub mounts: Vec<Mount>,
    /// A here-document with its own interpreter. It is the file `/dev/pipes/NAME`, with mode 0755.
    pub script: Option<File>,
    /// The network.
    pub network: Network,
    /// The privileges.
    pub security: Security,
    /// Its devices.
    pub devices: Vec<Device>,
    /// The platform.
    pub platform: Platform,
    /// The host name.
    pub hostname: Option<String>,
    /// Entries of `/etc/hosts`: names and addresses.
    pub hosts: Vec<(String, String)>,
    /// Limits of processes.
    pub ulimits: BTreeMap<String, Ulimit>,
    /// The size of `/dev/shm` in bytes.
    pub shm_size: Option<u64>,
}

/// A file of the Dockerfile.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct File {
    /// Its name.
    pub name: String,
    /// Its text.
    pub content: String,
}

/// A mount of a command. Targets are absolute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum Mount {
    /// Files of another step. Changes are lost.
    Bind {
        /// The step.
        from: Option<Input>,
        /// An absolute path there.
        source: String,
        /// The target.
        target: String,
        /// Whether the command cannot change them.
        read_only: bool,
    },
    /// A directory that stays on the host.
    Cache {
        /// Its name.
        id: String,
        /// Its first content.
        from: Option<Input>,
        /// An absolute path there.
        source: String,
        /// The target.
        target: String,
        /// Whether the command cannot change it.
        read_only: bool,
        /// How steps share it.
        sharing: Sharing,
        /// Its owner and mode at first.
        access: Access,
    },
    /// A directory in memory.
    Tmpfs {
        /// The target.
        target: String,
        /// Its size in bytes.
        size: Option<u64>,
    },
    /// A secret.
    Secret {
        /// Its name.
        id: String,
        /// The file.
        target: Option<String>,
        /// The variable.
        environment: Option<String>,
        /// Whether the step fails without it.
        required: bool,
        /// The owner and mode of the file.
        access: Access,
    },
    /// The socket of an SSH agent.
    Ssh {
        /// The name of the agent.
        id: String,
        /// The socket. `SSH_AUTH_SOCK` names the first one.
        target: String,
        /// Whether the step fails without it.
        required: bool,
        /// The owner and mode of the socket.
        access: Access,
    },
}

/// An owner and mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    /// The user's number.
    pub uid: u32,
    /// The group's number.
    pub gid: u32,
    /// The permissions.
    pub mode: u32,
}

/// Copies files to one destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyStep {
    /// The file system. `COPY --link` has none.
    pub root: Option<Input>,
    /// The sources, in this order.
    pub sources: Vec<CopySource>,
    /// An absolute path. With `/` at its end it is a directory.
    pub destination: String,
    /// `USER[:GROUP]`, or root. With names, the file system has `/etc/passwd` and `/etc/group`.
    pub owner: Option<String>,
    /// An octal number, or changes such as `u+x`. Otherwise files keep their mode.
    pub mode: Option<String>,
    /// Patterns of excluded files, for [`crate::Ignore::from_patterns`].
    pub exclude: Vec<String>,
}

/// A source of a copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopySource {
    /// Files of another step. Of a directory, only its content is copied. Symbolic links at the path itself are followed.
    Files {
        /// The step. None for an empty file system.
        from: Option<Input>,
        /// An absolute path, which may have `*`, `?` and `[]`.
        path: String,
        /// `--parents`: the pattern of the files below `path`, which keep their directories.
        keep_parents: Option<String>,
        /// Whether archives are unpacked.
        unpack: bool,
    },
    /// A here-document.
    File(File),
}
