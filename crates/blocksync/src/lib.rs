//! Copies of a directory that are updated by changed blocks.
//!
//! An [`Index`] describes what a copy has. A pass of the [`Scanner`] compares the directory with the index, and gives the differences
//! to a [`Sink`]. Passes may run while the directory is written to. One last pass with paused writers then reads only the files that
//! have changed since, and makes the copy crash-consistent.
//!
//! Containers change the directory, and other hosts send the changes. So every name is opened relative to its directory, and no
//! symbolic link of theirs is followed.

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

/// The unit of comparison: a page of PostgreSQL.
pub const BLOCK_BYTES: u64 = 8 << 10;
/// Each level costs a file descriptor.
const MAX_DEPTH: usize = 258;

/// Selects the extended attributes that are copied, by name.
pub type AttributeFilter = fn(&[u8]) -> bool;

/// Why a pass failed. Its index is then useless.
#[derive(Debug, thiserror::Error)]
pub enum SyncError {
    /// A file system refused.
    #[error("cannot {action} `{}`", path.display())]
    File {
        /// The attempt, as a verb.
        action: &'static str,
        /// Relative to the directory.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The stream of changes failed.
    #[error("the transfer broke off")]
    Stream(#[source] io::Error),
    /// The stream of changes is not well formed.
    #[error("the transferred data is damaged: {0}")]
    Damaged(&'static str),
    /// The sender has failed, with this message.
    #[error("the sending host failed: {0}")]
    Remote(String),
    /// The caller has stopped the pass.
    #[error("the copy was cancelled")]
    Cancelled,
}

impl SyncError {
    fn file(action: &'static str, path: &[Vec<u8>], source: impl Into<io::Error>) -> Self {
        Self::File { action, path: path.iter().map(|name| OsStr::from_bytes(name)).collect(), source: source.into() }
    }

    /// Whether a disk has no room for the copy.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        let (Self::File { source, .. } | Self::Stream(source)) = self else { return false };
        matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
    }
}
