//! Pure. The build graph: steps and their dependencies.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stack_oci::{Digest, Platform, Ulimit};

use crate::check::Warning;
use crate::image::ImageConfiguration;
use crate::instruction::{Device, Network, Security};
use crate::mount::Sharing;
use crate::position::Span;

/// An index into [`Graph::nodes`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NodeId(pub usize);

/// An index into [`Node::inputs`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Input(pub usize);

/// The steps of a build.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Graph {
    /// The steps in topological order. Independent steps can run concurrently.
    pub nodes: Vec<Node>,
    /// The results, one for each platform.
    pub results: Vec<BuildResult>,
    /// The contexts that the steps need, each with the paths required from it. Paths may contain `*`, `?` and `[]`. `/`
    /// means the whole context.
    pub contexts: BTreeMap<String, BTreeSet<String>>,
    /// Proxy variables such as `HTTP_PROXY=…`, in upper and lower case, for every `RUN`. They affect neither cache keys
    /// nor the image.
    #[serde(skip)]
    pub proxy: Vec<String>,
    /// The image's timestamp and the upper bound for file timestamps in its new layers, in Unix seconds.
    pub source_date_epoch: Option<i64>,
    /// Check warnings, in Dockerfile order.
    pub warnings: Vec<Warning>,
}

/// The result for one platform.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct BuildResult {
    pub platform: Platform,
    /// The step that produces the file system. `None` if it is empty.
    pub root: Option<NodeId>,
    /// The steps whose changes form the layers above the base image, bottom first.
    pub layers: Vec<NodeId>,
    /// The configuration, without the new layers: [`ImageConfiguration::finished`] adds them.
    pub configuration: ImageConfiguration,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Node {
    pub step: Step,
    /// The steps that this step depends on.
    pub inputs: Vec<NodeId>,
    /// The progress label: `[build 2/5] RUN make`.
    pub description: String,
    /// The position of the step's instruction.
    pub span: Span,
    /// Whether the step bypasses the cache.
    pub ignore_cache: bool,
    /// `step` serialized without positions and timestamps, and with secrets replaced by digests. Together with the keys
    /// of the step's inputs, this forms the cache key. Context files are not included, so steps that use them also need
    /// a digest of those files.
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
    /// Creates a directory and its parents if they are missing.
    Directory {
        /// The root file system.
        root: Option<Input>,
        /// An absolute path.
        path: String,
        /// `USER[:GROUP]`, or root.
        owner: Option<String>,
    },
    /// Adds the layer of a `COPY --link` on top of a file system.
    Link {
        /// The base file system.
        lower: Option<Input>,
        upper: Input,
    },
}

impl Step {
    /// The file system that the step modifies.
    #[must_use]
    pub fn root(&self) -> Option<Input> {
        match self {
            Self::Run(step) => step.root,
            Self::Copy(CopyStep { root, .. }) | Self::Directory { root, .. } | Self::Link { lower: root, .. } => *root,
            Self::Image(_) | Self::Context { .. } | Self::Download(_) | Self::Git(_) => None,
        }
    }

    /// Whether the step fetches files that are not pinned by a checksum or commit.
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
    /// The fully qualified name.
    pub reference: String,
    /// The digest of its manifest or index.
    pub digest: Option<Digest>,
    pub platform: Platform,
}

/// A file downloaded from a URL. The result is a directory that contains the file with mode 0600.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Download {
    pub url: String,
    /// The name of the file.
    pub name: String,
    /// The expected digest.
    pub checksum: Option<Digest>,
}

/// The files of a Git repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GitSource {
    /// The URL without fragment and query.
    pub remote: String,
    /// A branch, tag or commit. `None` means the default branch.
    pub reference: Option<String>,
    /// The subdirectory to use.
    pub directory: Option<String>,
    /// The expected commit hash, or a prefix of it.
    pub checksum: Option<String>,
    /// Whether to keep `.git`.
    pub keep_git_directory: bool,
    /// Whether submodules are fetched.
    pub submodules: bool,
}

/// A `RUN` command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunStep {
    /// The root file system.
    pub root: Option<Input>,
    /// The program and its arguments.
    pub arguments: Vec<String>,
    /// `NAME=value`
    pub environment: Vec<String>,
    /// The working directory.
    pub directory: String,
    /// `USER[:GROUP]`. Empty for root.
    pub user: String,
    pub mounts: Vec<Mount>,
    /// A here-document with a shebang line. It is mounted as `/dev/pipes/NAME` with mode 0755.
    pub script: Option<File>,
    pub network: Network,
    pub security: Security,
    pub devices: Vec<Device>,
    pub platform: Platform,
    pub hostname: Option<String>,
    /// `/etc/hosts` entries, as names and addresses.
    pub hosts: Vec<(String, String)>,
    /// Process resource limits.
    pub ulimits: BTreeMap<String, Ulimit>,
    /// The size of `/dev/shm` in bytes.
    pub shm_size: Option<u64>,
}

/// A file defined inline in the Dockerfile.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct File {
    pub name: String,
    pub content: String,
}

/// A `RUN` mount. Targets are absolute paths.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum Mount {
    /// Files from another step. Changes are discarded.
    Bind {
        /// The source step.
        from: Option<Input>,
        /// An absolute path in the source.
        source: String,
        target: String,
        read_only: bool,
    },
    /// A directory that persists on the host between builds.
    Cache {
        /// The cache id.
        id: String,
        /// The source of the initial content.
        from: Option<Input>,
        /// An absolute path in the source.
        source: String,
        target: String,
        read_only: bool,
        /// How concurrent steps share the cache.
        sharing: Sharing,
        /// The initial owner and mode.
        access: Access,
    },
    Tmpfs {
        target: String,
        /// The size of the tmpfs in bytes.
        size: Option<u64>,
    },
    Secret {
        /// The secret id.
        id: String,
        /// The path at which the secret is mounted.
        target: Option<String>,
        /// The environment variable to set.
        environment: Option<String>,
        /// Whether the step fails if the secret is missing.
        required: bool,
        /// The owner and mode of the file.
        access: Access,
    },
    /// The socket of an SSH agent.
    Ssh {
        /// The agent id.
        id: String,
        /// The socket path. `SSH_AUTH_SOCK` points to the socket of the first SSH mount.
        target: String,
        /// Whether the step fails if the agent is missing.
        required: bool,
        /// The owner and mode of the socket.
        access: Access,
    },
}

/// An owner and mode.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

/// Copies files to one destination.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyStep {
    /// The root file system. `None` for `COPY --link`.
    pub root: Option<Input>,
    /// The sources, in order.
    pub sources: Vec<CopySource>,
    /// An absolute path. A trailing `/` marks a directory.
    pub destination: String,
    /// `USER[:GROUP]`, or root if unset. Names are resolved through the file system's `/etc/passwd` and `/etc/group`.
    pub owner: Option<String>,
    /// An octal mode, or a symbolic one such as `u+x`. If unset, files keep their mode.
    pub mode: Option<String>,
    /// Patterns of excluded files, for [`crate::Ignore::from_patterns`].
    pub exclude: Vec<String>,
}

/// A source of a copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopySource {
    /// Files from another step. For a directory, only its contents are copied. A symlink at the path itself is
    /// followed.
    Files {
        /// The source step. `None` for an empty file system.
        from: Option<Input>,
        /// An absolute path, which may contain `*`, `?` and `[]`.
        path: String,
        /// `--parents`: a pattern relative to `path`. Matching files keep their parent directories.
        keep_parents: Option<String>,
        /// Whether archives are unpacked.
        unpack: bool,
    },
    /// A here-document.
    File(File),
}
