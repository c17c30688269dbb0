//! The directory that an archive was just packed from. A layer takes hard links to its files instead of copies.

use std::ffi::OsStr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use nix::fcntl::{AtFlags, OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::stat::{Mode, fstat};
use nix::unistd::linkat;

use super::tar_reader::Entry;

/// A file with a longer list of attribute names is copied.
const MAX_ATTRIBUTE_NAMES: usize = 1024;

/// Nothing may write to its files any more.
#[derive(Debug)]
pub(crate) struct Originals(OwnedFd);

impl Originals {
    pub(crate) fn open(directory: &Path) -> Option<Self> {
        nix::fcntl::open(directory, OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty()).ok().map(Self)
    }

    /// Links the file of an entry as `name` in `parent`. `None` if it differs from what unpacking would create, as with an SELinux
    /// label or an attribute of overlayfs, or if the file system refuses.
    pub(crate) fn link(&self, entry: &Entry, parent: &OwnedFd, name: &OsStr) -> Option<()> {
        let how = OpenHow::new()
            .flags(OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC)
            .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
        let file = openat2(&self.0, OsStr::from_bytes(&entry.path), how).ok()?;
        let status = fstat(&file).ok()?;
        let is_same = (status.st_mode, status.st_uid, status.st_gid)
            == (libc::S_IFREG | entry.mode, entry.user, entry.group)
            && u64::try_from(status.st_size) == Ok(entry.size)
            && (status.st_mtime, status.st_mtime_nsec) == (entry.modified.0, i64::from(entry.modified.1))
            && has_only_attributes_of(entry, &file);
        is_same.then(|| linkat(&file, "", parent, name, AtFlags::AT_EMPTY_PATH).ok())?
    }
}

fn has_only_attributes_of(entry: &Entry, file: &OwnedFd) -> bool {
    let mut names = [0_u8; MAX_ATTRIBUTE_NAMES];
    // SAFETY: `names` is writable for its length.
    let length = unsafe { libc::flistxattr(file.as_raw_fd(), names.as_mut_ptr().cast(), names.len()) };
    let Ok(length) = usize::try_from(length) else { return false };
    names[..length].split(|&byte| byte == 0).all(|name| name.is_empty() || entry.attributes.contains_key(name))
}
