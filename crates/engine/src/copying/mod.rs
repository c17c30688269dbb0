//! Copies files from and to containers as archives.
//!
//! `view` mounts the container's overlay and volumes in a single thread's mount namespace, so they disappear with the
//! thread. No program from the container runs. The kernel resolves every path within the view's root (`path`), so
//! symlinks cannot reach the host, even if swapped concurrently. `transfer` streams the archive.

mod files;
mod path;
mod transfer;
mod view;

use std::io;
use std::path::PathBuf;

pub use files::Files;
pub(crate) use path::{ExtractionPointError, Resolved, examine, extraction_point};
pub use transfer::{ArchiveStream, ChunkWriter, outgoing};
pub(crate) use view::{Base, View, ViewMount, ViewPlan, ViewSource};

use crate::container::ContainerId;
use crate::volume::VolumeError;
use stack_images::pack::PackError;
use stack_images::unpack::UnpackError;

/// Metadata of a path in a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PathStat {
    /// The last component of the requested path.
    pub name: Vec<u8>,
    /// In bytes.
    pub size: u64,
    /// File type and permissions; see inode(7).
    pub mode: u32,
    /// Seconds and nanoseconds since the Unix epoch.
    pub modified: (i64, u32),
    /// A symlink's resolved target in the container.
    pub link_target: Option<Vec<u8>>,
}

/// Options for extracting an archive into a container.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ExtractOptions {
    /// Give all files to the container's user instead of the owners in the archive.
    pub as_container_user: bool,
    /// Never replace a directory with a non-directory, or vice versa.
    pub keeps_kinds: bool,
}

/// An error copying files, possibly after a partial copy.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error("container {id} does not exist")]
    Missing { id: ContainerId },
    #[error("Could not find the file {path} in container {id}")]
    NotFound { path: String, id: ContainerId },
    /// A path component is a file, or a file has a trailing slash.
    #[error("{path} in container {id}: not a directory")]
    NotADirectory { path: String, id: ContainerId },
    #[error("extraction point is not a directory")]
    ExtractionPoint,
    #[error("container rootfs is marked read-only")]
    ReadOnlyRoot,
    #[error("mounted volume is marked read-only")]
    ReadOnlyVolume,
    #[error("cannot open {path} in container {id}")]
    Path { path: String, id: ContainerId, source: io::Error },
    /// The container's user does not exist in its account files.
    #[error("{problem}")]
    User { problem: String },
    /// A mount's source is missing.
    #[error("cannot mount {} at {target} to access the files of container {id}", path.display())]
    MountSource {
        /// The path in the container.
        target: String,
        path: PathBuf,
        id: ContainerId,
        source: io::Error,
    },
    #[error("a volume of container {id} is unavailable")]
    Volume { id: ContainerId, source: VolumeError },
    #[error("cannot {action} to access the files of container {id}")]
    View {
        /// The failed operation, as a verb phrase.
        action: &'static str,
        id: ContainerId,
        source: io::Error,
    },
    #[error(transparent)]
    Pack(#[from] PackError),
    #[error(transparent)]
    Unpack(#[from] UnpackError),
    /// The client disconnected or the daemon is shutting down.
    #[error("the copy was interrupted")]
    Broken,
}
