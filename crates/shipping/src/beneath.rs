//! Path resolution that is safe against concurrent changes by a running container.

use std::fs::File;
use std::io;

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};

/// Opens a path from a file listing, relative to `root`, without following any symlink. Does not block on a FIFO.
pub(crate) fn open(root: &File, path: &str, flags: OFlag) -> io::Result<File> {
    let how = OpenHow::new()
        .flags(flags | OFlag::O_CLOEXEC | OFlag::O_NONBLOCK | OFlag::O_NOCTTY)
        .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
    Ok(openat2(root, if path.is_empty() { "." } else { path }, how)?.into())
}

/// Opens a regular file. A container could replace it with a device node, so the type is checked before the real open.
pub(crate) fn open_file(root: &File, path: &str, write: bool) -> io::Result<File> {
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS);
    let handle = File::from(openat2(root, path, how)?);
    if !handle.metadata()?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }
    File::options().read(!write).write(write).open(path_of(&handle))
}

/// A path that resolves to an open file even if it is renamed.
pub(crate) fn path_of(file: &File) -> std::path::PathBuf {
    format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(file)).into()
}

/// Adds the path to an error.
pub(crate) fn at(path: &str) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("./{path}: {error}"))
}
