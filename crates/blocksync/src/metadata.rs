//! Owners, modes, times and extended attributes.

use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};

use rustix::fs::{
    AtFlags, CWD, FileType, Gid, Mode, Stat, Timespec, Timestamps, Uid, XattrFlags, chmodat, chownat, getxattr,
    listxattr, removexattr, setxattr, utimensat,
};
use rustix::io::Errno;

use crate::AttributeFilter;
use crate::change::{Attribute, Metadata};

/// The kernel's size limit for an xattr value and for the list of names.
const MAX_ATTRIBUTE_BYTES: usize = 64 << 10;

/// A path that resolves to exactly the inode of a file descriptor, even a symlink opened with `O_PATH`.
pub(crate) fn proc_path(file: impl AsFd) -> String {
    format!("/proc/self/fd/{}", file.as_fd().as_raw_fd())
}

fn attribute_names(path: &str, filter: AttributeFilter) -> io::Result<Vec<Vec<u8>>> {
    let mut list = Vec::with_capacity(MAX_ATTRIBUTE_BYTES);
    match listxattr(path, rustix::buffer::spare_capacity(&mut list)) {
        Ok(_) | Err(Errno::OPNOTSUPP) => {}
        Err(errno) => return Err(errno.into()),
    }
    Ok(list.split(|byte| *byte == 0).filter(|name| !name.is_empty() && filter(name)).map(<[u8]>::to_vec).collect())
}

pub(crate) fn read(file: BorrowedFd<'_>, status: &Stat, filter: AttributeFilter) -> io::Result<Metadata> {
    let (path, mut attributes) = (proc_path(file), Vec::new());
    for name in attribute_names(&path, filter)? {
        let mut value = Vec::with_capacity(MAX_ATTRIBUTE_BYTES);
        match getxattr(&path, name.as_slice(), rustix::buffer::spare_capacity(&mut value)) {
            Ok(_) => attributes.push(Attribute { name, value }),
            // Removed concurrently.
            Err(Errno::NODATA) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(Metadata {
        mode: status.st_mode,
        user: status.st_uid,
        group: status.st_gid,
        modified_seconds: status.st_mtime,
        modified_nanoseconds: u32::try_from(status.st_mtime_nsec).unwrap_or(0),
        attributes,
    })
}

/// Returns the number of attributes that the file system does not support.
pub(crate) fn write(file: BorrowedFd<'_>, metadata: &Metadata, filter: AttributeFilter) -> io::Result<u64> {
    let path = proc_path(file);
    if metadata.user == u32::MAX || metadata.group == u32::MAX {
        return Err(Errno::INVAL.into());
    }
    // Set the owner first, because chown clears setuid bits and capabilities.
    chownat(file, "", Some(Uid::from_raw(metadata.user)), Some(Gid::from_raw(metadata.group)), AtFlags::EMPTY_PATH)?;
    // This also removes any ACL that a new file inherited.
    for name in attribute_names(&path, filter)? {
        if metadata.attributes.iter().all(|requested| requested.name != name) {
            removexattr(&path, name.as_slice())?;
        }
    }
    if FileType::from_raw_mode(metadata.mode) != FileType::Symlink {
        chmodat(CWD, &path, Mode::from_raw_mode(metadata.mode), AtFlags::empty())?;
    }
    let mut unsupported = 0;
    for Attribute { name, value } in metadata.attributes.iter().filter(|attribute| filter(&attribute.name)) {
        match setxattr(&path, name.as_slice(), value, XattrFlags::empty()) {
            Ok(()) => {}
            // Losing capabilities would break the program, so that remains an error.
            Err(Errno::OPNOTSUPP | Errno::PERM) if name != b"security.capability" => unsupported += 1,
            Err(errno) => return Err(errno.into()),
        }
    }
    let time = Timespec { tv_sec: metadata.modified_seconds, tv_nsec: metadata.modified_nanoseconds.into() };
    utimensat(CWD, &path, &Timestamps { last_access: time, last_modification: time }, AtFlags::empty())?;
    Ok(unsupported)
}
