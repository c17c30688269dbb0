//! Incremental, block-level copies of a directory.
//!
//! An [`Index`] describes the contents of a copy. A pass of the [`Scanner`] compares the directory with the index and
//! feeds the differences to a [`Sink`]. Passes may run while the directory is being written to. A final pass with the
//! writers paused then reads only the files that have changed since, which makes the copy crash-consistent.
//!
//! Containers can modify the source directory, and the changes come from other hosts. Every name is therefore opened
//! relative to its parent directory, and symlinks from either are never followed.

mod apply;
mod change;
mod destination;
mod index;
mod metadata;
mod scan;
mod spool;
mod stamp;

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

pub use apply::Applier;
pub use change::{Change, Cloned, Encoder, Sink};
pub use destination::Destination;
pub use index::Index;
pub use scan::{Scanner, Writers};
pub use spool::Spool;
pub use stamp::has_reliable_stamps;

/// The unit of comparison, equal to a PostgreSQL page.
pub const BLOCK_BYTES: u64 = 8 << 10;
/// Maximum directory depth. Each level holds a file descriptor open.
const MAX_DEPTH: usize = 258;

/// Selects the extended attributes that are copied, by name.
pub type AttributeFilter = fn(&[u8]) -> bool;

/// Why a pass failed. After a failure, the index must be discarded.
#[derive(Debug, thiserror::Error)]
pub enum SyncError {
    #[error("cannot {action} `{}`", path.display())]
    File {
        /// The operation, as a verb for error messages.
        action: &'static str,
        /// The affected path, relative to the directory being copied.
        path: PathBuf,
        source: io::Error,
    },
    #[error("the transfer was interrupted")]
    Stream(#[source] io::Error),
    #[error("the transferred data is corrupt: {0}")]
    Damaged(&'static str),
    /// The sender failed with this message.
    #[error("the sending host failed: {0}")]
    Remote(String),
    /// The caller cancelled the pass.
    #[error("the copy was cancelled")]
    Cancelled,
}

impl SyncError {
    fn file(action: &'static str, path: &[Vec<u8>], source: impl Into<io::Error>) -> Self {
        Self::File { action, path: path.iter().map(|name| OsStr::from_bytes(name)).collect(), source: source.into() }
    }

    /// Whether the error is caused by a full disk.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        let (Self::File { source, .. } | Self::Stream(source)) = self else { return false };
        matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
    }
}
