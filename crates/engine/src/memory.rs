//! Memory-backed directories for secrets.

use std::io;
use std::path::Path;

use nix::mount::{MsFlags, mount};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};

/// Mounts a tmpfs on a directory if it is on disk; those under `/run` are already in memory. Returns whether it mounted
/// one.
pub fn keep_in_memory(directory: &Path, name: &str) -> io::Result<bool> {
    if statfs(directory)?.filesystem_type() == TMPFS_MAGIC {
        return Ok(false);
    }
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    let tmpfs = |options: &str| mount(Some(name), directory, Some("tmpfs"), flags, Some(options));
    // Kernels before 6.4 do not have the option `noswap`.
    tmpfs("mode=0700,noswap").or_else(|_| tmpfs("mode=0700"))?;
    Ok(true)
}
