//! Detects from inode metadata whether a file has changed.
//!
//! A write through `mmap` updates ctime only when it hits a clean page. A stamp is therefore valid only if the file's
//! dirty pages were written back after the stamp was taken and before the content was read.

use std::io;
use std::os::fd::{AsFd, AsRawFd as _};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::fs::{Stat, fstatfs};

/// Minimum age for a reliable stamp. With one-second timestamps a later change may get the same ctime, and a direct
/// write may still be in flight.
const MIN_AGE: Duration = Duration::from_millis(1100);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    device: u64,
    inode: u64,
    size: i64,
    changed: (i64, u64),
    modified: (i64, u64),
}

impl Stamp {
    pub fn of(status: &Stat) -> Self {
        Self {
            device: status.st_dev,
            inode: status.st_ino,
            size: status.st_size,
            changed: (status.st_ctime, status.st_ctime_nsec),
            modified: (status.st_mtime, status.st_mtime_nsec),
        }
    }

    /// Returns a file's change stamp, or `None` if the stamp might not reflect the next change. `now` must be taken
    /// before `status`.
    pub fn reliable(file: impl AsFd, status: &Stat, now: SystemTime) -> Option<Self> {
        let changed = Duration::new(u64::try_from(status.st_ctime).ok()?, u32::try_from(status.st_ctime_nsec).ok()?);
        let is_old = now.duration_since(UNIX_EPOCH + changed).is_ok_and(|age| age >= MIN_AGE);
        (is_old && has_reliable_stamps(file)).then(|| Self::of(status))
    }
}

/// Whether the file system updates ctime on the first write to a mapped page after writeback. tmpfs does not, and
/// others are untested. On those, every pass reads every file.
pub fn has_reliable_stamps(file: impl AsFd) -> bool {
    // ext4, XFS, btrfs. The type of these numbers differs between architectures.
    const MAGIC: [i128; 3] = [0xef53, 0x5846_5342, 0x9123_683e];
    fstatfs(file).is_ok_and(|found| MAGIC.contains(&i128::from(found.f_type)))
}

/// Writes back a file's dirty pages, which write-protects its mapped pages. Unlike `fdatasync`, this flushes neither
/// the journal nor the disk cache.
pub(crate) fn write_back(file: impl AsFd) -> io::Result<()> {
    let flags = libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // SAFETY: the file descriptor is open, and the call takes no pointers.
    let result = unsafe { libc::sync_file_range(file.as_fd().as_raw_fd(), 0, 0, flags) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
