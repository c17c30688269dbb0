//! Pure. The launch document, which holds all of the engine's decisions for a shim. The shim makes no decisions of its
//! own.
//!
//! The document is stored in the container's run directory, and is readable only by root because it contains the
//! environment.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// The name of the launch document in the run directory.
pub const LAUNCH_FILE: &str = "launch.json";
/// The file in the run directory that gives hooks the container's root path, in OCI runtime specification format.
pub const BUNDLE_FILE: &str = "config.json";
/// The OCI runtime specification version.
pub const RUNTIME_VERSION: &str = "1.2.0";
/// The name of the shim's socket in the run directory.
pub const SOCKET_FILE: &str = "shim.sock";
/// The file in the run directory that receives the shim's stderr.
pub const STDERR_FILE: &str = "shim.err";

/// One start of one container. Written by the engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Launch {
    /// The container id, for the shim's messages.
    pub id: String,
    /// The container's start count, which is copied to the exit record.
    pub attempt: u64,
    /// The namespaces to create.
    pub namespaces: Namespaces,
    /// The namespaces of other containers to join.
    #[serde(default)]
    pub joined: Joined,
    /// `None`: the host's user namespace.
    #[serde(default)]
    pub users: Option<Users>,
    pub cgroups: Cgroups,
    pub root: Root,
    /// Additional file systems, in mount order.
    pub mounts: Vec<Mount>,
    /// Device nodes in `/dev`.
    pub devices: Vec<DeviceNode>,
    /// Host programs to run once all file systems are mounted.
    #[serde(default)]
    pub hooks: Vec<Hook>,
    /// Symlinks to create in `/dev`, as (path in the container, target).
    pub symlinks: Vec<(String, String)>,
    /// Empty marker files that programs check for, created if the image lacks them.
    #[serde(default)]
    pub marks: Vec<String>,
    /// Symlinks to create if the image lacks them, as (path in the container, target).
    #[serde(default)]
    pub links: Vec<(String, String)>,
    /// Paths to hide.
    pub masked_paths: Vec<String>,
    /// Paths to make read-only.
    pub read_only_paths: Vec<String>,
    pub hostname: Option<String>,
    pub domainname: Option<String>,
    /// Namespaced sysctls, in dotted notation.
    pub sysctls: BTreeMap<String, String>,
    /// The first process.
    pub process: Process,
    /// Run a minimal init as pid 1, which starts `process`.
    pub init: bool,
    /// Stdin is a pipe that the shim holds open, instead of `/dev/null`.
    pub stdin_open: bool,
    /// The initial size, if there is a terminal.
    #[serde(default)]
    pub terminal_size: Option<crate::protocol::TerminalSize>,
    /// `None` discards the output.
    pub log: Option<LogFiles>,
    /// Where the exit record is written. Absolute.
    pub exit_file: PathBuf,
    /// An external runtime that creates the container from the bundle in its directory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runtime: Option<OciRuntime>,
}

/// An OCI runtime with the command line of runc(8).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OciRuntime {
    /// An absolute path.
    pub program: PathBuf,
    /// Global arguments, placed before the subcommand.
    pub arguments: Vec<String>,
    /// Holds the runtime's state and log, and the container's bundle. Absolute, under the container's run directory.
    pub directory: PathBuf,
    /// The container's id in the runtime.
    pub id: String,
}

/// The bundle directory within the runtime's. The engine writes its `config.json`; the shim fills in the user, which
/// needs the mounted image.
pub const BUNDLE: &str = "bundle";

/// The namespaces that are created for the container. All others are shared with the shim, and thus with the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Namespaces {
    pub pid: bool,
    pub network: bool,
    /// System V IPC and POSIX message queues.
    pub ipc: bool,
    /// Hostname.
    pub uts: bool,
    pub cgroup: bool,
}

/// Namespaces of other containers to join, each identified by a process in it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joined {
    pub pid: Option<Peer>,
    pub network: Option<Peer>,
    /// System V IPC and POSIX message queues.
    pub ipc: Option<Peer>,
}

/// A container's user namespace, which owns all its other namespaces.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Users {
    /// The host ids of its users and groups.
    pub ids: IdRange,
    /// The container whose user namespace is shared. Set when other namespaces of that container are joined.
    pub shared: Option<Peer>,
    /// The root's layer directories. They are idmapped, so that files have the same owner in the container as on disk.
    pub layers: Vec<PathBuf>,
}

/// A range of host uids and gids that map to the container's ids from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdRange {
    /// The host id of the container's root user.
    pub first: u32,
    pub count: u32,
}

impl IdRange {
    /// Maps a container id to a host id.
    #[must_use]
    pub fn on_host(self, id: u32) -> Option<u32> {
        if id < self.count { self.first.checked_add(id) } else { None }
    }

    /// Maps a host id to a container id.
    #[must_use]
    pub fn in_container(self, id: u32) -> Option<u32> {
        id.checked_sub(self.first).filter(|id| *id < self.count)
    }
}

/// The first process of another container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The pid in the shim's pid namespace.
    pub pid: i32,
    /// The start time (field 22 of /proc/PID/stat), which detects pid reuse.
    pub started: u64,
}

/// The cgroups, created by the engine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cgroups {
    /// The cgroup v1 directories that the first process joins.
    pub joined: Vec<PathBuf>,
    /// The cgroup v2 directory that the first process is cloned into.
    pub unified: Option<PathBuf>,
    /// The file that counts the container's OOM kills.
    pub oom: Option<OomCounter>,
}

/// A file with a line `oom_kill N`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OomCounter {
    /// `memory.events` (version 2) or `memory.oom_control` (version 1).
    pub path: PathBuf,
}

/// The root file system: an overlayfs that is mounted only in the container's namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Root {
    /// Read-only layers, the topmost first.
    pub lower: Vec<PathBuf>,
    /// The writable layer.
    pub upper: PathBuf,
    /// The overlayfs work directory.
    pub work: PathBuf,
    /// An empty directory to mount the root on, in the container's mount namespace.
    pub mountpoint: PathBuf,
    /// Remount the root read-only after setup.
    pub read_only: bool,
    /// The SELinux label of all its files, and of the container's other private mounts. `None`: the default label.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
    /// Whether the overlay is volatile: changes are not synced on unmount, and are lost if the host crashes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub volatile: bool,
}

/// One file system in the container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// The absolute path in the container. Created if missing.
    pub target: String,
    pub source: MountSource,
    /// `MOUNT_ATTR_*` bits, see mount_setattr(2).
    pub attributes: u64,
    /// Apply the attributes only to this mount, not to submounts of its source.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub topmost_only: bool,
    /// Clear the `noexec` flag that a bind mount would inherit from its source.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub executable: bool,
    /// How later mounts on either side propagate.
    pub propagation: Propagation,
}

impl Mount {
    /// The path at which the shim pre-mounts the source for an external runtime, if needed: runtimes neither resolve a
    /// subpath safely nor clear `noexec`. `index` is the position in [`Launch::mounts`].
    #[must_use]
    pub fn staged_source(&self, runtime: &OciRuntime, index: usize) -> Option<PathBuf> {
        let is_staged =
            matches!(&self.source, MountSource::Bind { subpath, .. } if subpath.is_some() || self.executable);
        is_staged.then(|| runtime.directory.join(format!("mount-{index}")))
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountSource {
    /// A bind mount of a host path.
    Bind {
        /// The absolute path on the host.
        path: PathBuf,
        /// A subpath, resolved without escaping `path`.
        subpath: Option<String>,
        /// Include submounts.
        recursive: bool,
        /// If the source is an empty directory, first populate it from the image's files at the target.
        copy_up: bool,
        /// In a user namespace, use an idmapped mount so that files keep their owners.
        #[serde(default)]
        mapped: bool,
    },
    /// A read-only mount of an image.
    Image {
        /// Its layers, the topmost first; at least one.
        lower: Vec<PathBuf>,
        /// A subpath, resolved without escaping the image.
        subpath: Option<String>,
    },
    /// A mount from another container, at a path where only that container's shim can have mounted something.
    OfPeer {
        peer: Peer,
        /// The absolute path in that container.
        path: String,
    },
    /// A new file system.
    Filesystem {
        /// The file system type, as in /proc/filesystems.
        kind: String,
        /// Shown in /proc/mounts.
        source: String,
        /// Options for fsconfig(2); those without a value are flags. A tmpfs without `mode` inherits its target's.
        options: Vec<(String, Option<String>)>,
        /// Reject symlinks in the target path, which an image could plant.
        strict_target: bool,
    },
}

/// Mount propagation; see mount_namespaces(7).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Propagation {
    /// No propagation.
    #[default]
    Private,
    /// From the host to the container.
    Slave,
    /// Both ways.
    Shared,
}

/// A device node to create.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceNode {
    /// The absolute path in the container.
    pub path: String,
    pub kind: DeviceKind,
    pub major: u64,
    pub minor: u64,
    /// Permission bits.
    pub mode: u32,
    /// Owner.
    pub uid: u32,
    pub gid: u32,
}

/// A host program that runs while the container is created (`createContainer` in the OCI runtime specification).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hook {
    /// The absolute path on the host.
    pub path: String,
    /// Includes `argv[0]`.
    pub arguments: Vec<String>,
    /// The complete environment, as `KEY=value`.
    pub environment: Vec<String>,
    /// On timeout, the hook is killed and the start fails.
    pub timeout_seconds: Option<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeviceKind {
    Character,
    Block,
}

/// A process to run in the container: the first process or an exec.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Process {
    /// The program and its arguments. A program without `/` is looked up in the container's `PATH`.
    pub arguments: Vec<String>,
    /// `KEY=value`.
    pub environment: Vec<String>,
    /// The working directory, as an absolute path in the container.
    pub working_dir: String,
    /// Create the working directory if it is missing.
    pub make_working_dir: bool,
    /// `user`, `user:group`, `uid:gid`; empty is root. Names are looked up in the container.
    pub user: String,
    /// Additional groups, by name or number.
    pub groups: Vec<String>,
    pub capabilities: Capabilities,
    /// Prevents setuid programs from gaining privileges.
    pub no_new_privileges: bool,
    pub limits: Vec<Limit>,
    /// From -1000 to 1000. `None` inherits the shim's.
    pub oom_score_adj: Option<i32>,
    /// Whether its standard streams are a TTY.
    pub terminal: bool,
    /// A compiled seccomp filter: an array of `struct sock_filter`.
    pub seccomp: Option<PathBuf>,
    /// The AppArmor profile.
    #[serde(default)]
    pub confinement: Option<Confinement>,
    /// The SELinux label. `None`: the policy's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub label: Option<String>,
    /// The file mode creation mask. `None`: 022.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub umask: Option<u32>,
}

/// An AppArmor profile for a process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Confinement {
    /// The name of a loaded profile.
    pub profile: String,
    pub moment: ConfinementMoment,
}

/// When a process's profile takes effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConfinementMoment {
    /// Before the user switch, so the profile must allow both the switch and the exec. Unlike `Program`, this does not
    /// clear the parent-death signal.
    Now,
    /// On exec.
    Program,
}

/// Capability sets as bit masks, with bit N for capability N (linux/capability.h).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capabilities {
    /// The upper bound for the process and its children.
    pub bounding: u64,
    /// Also the effective set if the process runs as root.
    pub permitted: u64,
    /// Preserved across exec for a non-root user.
    pub ambient: u64,
}

/// One resource limit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limit {
    /// `RLIMIT_*` as a number.
    pub resource: u32,
    /// The limit's name for error messages, such as `nofile`.
    pub name: String,
    pub soft: u64,
    pub hard: u64,
}

/// The log files of one container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogFiles {
    /// An absolute path.
    pub directory: PathBuf,
    /// The file size at which the log rotates.
    pub max_bytes: u64,
    /// The number of files to keep, including the current one. At least 1.
    pub max_files: u32,
    /// Compress rotated files.
    #[serde(default)]
    pub compress: bool,
    /// The size of a memory buffer for output when the disk is slow; overflow is dropped. `None`: the container blocks
    /// on the disk.
    #[serde(default)]
    pub buffer_bytes: Option<u64>,
}
