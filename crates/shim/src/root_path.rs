//! Resolves paths under a container's root. Neither symlinks nor `..` can escape it.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Component, Path};

use nix::sys::stat::{Mode, mkdirat};

use crate::mount_calls::{c_string, openat2};

/// How to treat symlinks in the path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Links {
    /// Follow them within the root.
    Follow,
    /// Reject them, for paths that only the shim should have created.
    Refuse,
}

impl Links {
    fn resolve(self) -> u64 {
        libc::RESOLVE_IN_ROOT
            | libc::RESOLVE_NO_MAGICLINKS
            | match self {
                Self::Follow => 0,
                Self::Refuse => libc::RESOLVE_NO_SYMLINKS,
            }
    }
}

/// What to create if the path is missing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Make {
    Directory,
    /// An empty file.
    File,
}

/// Opens `path` under `root`, with `O_PATH` unless other flags are given.
pub fn open(root: BorrowedFd<'_>, path: &str, flags: i32, links: Links) -> io::Result<OwnedFd> {
    let relative = path.trim_start_matches('/');
    let relative = if relative.is_empty() { "." } else { relative };
    openat2(root, &c_string(relative)?, flags, links.resolve())
}

/// Opens `path` under `root` with `O_PATH`, creating missing parent directories and a final component of type `make`.
pub fn open_or_make(root: BorrowedFd<'_>, path: &str, make: Make, links: Links) -> io::Result<OwnedFd> {
    match open(root, path, libc::O_PATH, links) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        found => return found,
    }
    let names: Vec<&str> = Path::new(path)
        .components()
        .filter_map(|component| match component {
            Component::Normal(name) => name.to_str(),
            Component::RootDir | Component::CurDir | Component::Prefix(_) => None,
            // This cannot escape the root, because the kernel resolves `..` of the root to the root itself.
            Component::ParentDir => Some(".."),
        })
        .collect();
    let mut reached = String::new();
    let mut at = open(root, "/", libc::O_PATH | libc::O_DIRECTORY, links)?;
    for (index, name) in names.iter().enumerate() {
        reached.push('/');
        reached.push_str(name);
        // Resolve from the root each time, so that absolute symlinks stay inside.
        at = match open(root, &reached, libc::O_PATH, links) {
            Ok(next) => next,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                if make == Make::File && index + 1 == names.len() {
                    let flags = libc::O_CREAT | libc::O_EXCL | libc::O_NOFOLLOW | libc::O_WRONLY;
                    drop(openat2(at.as_fd(), &c_string(*name)?, flags, libc::RESOLVE_BENEATH)?);
                } else {
                    match mkdirat(at.as_fd(), *name, Mode::from_bits_truncate(0o755)) {
                        Ok(()) | Err(nix::errno::Errno::EEXIST) => {}
                        Err(error) => return Err(error.into()),
                    }
                }
                open(root, &reached, libc::O_PATH, links)?
            }
            Err(error) => return Err(error),
        };
    }
    Ok(at)
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn symlinks_and_parent_components_cannot_escape() {
        let outside = tempfile::tempdir().unwrap();
        let root = outside.path().join("root");
        fs::create_dir_all(root.join("etc")).unwrap();
        symlink("/etc", root.join("absolute")).unwrap();
        symlink("../../../..", root.join("up")).unwrap();
        let fd = File::open(&root).unwrap();
        drop(open_or_make(fd.as_fd(), "/absolute/made", Make::File, Links::Follow).unwrap());
        drop(open_or_make(fd.as_fd(), "/up/above/deep", Make::Directory, Links::Follow).unwrap());
        drop(open_or_make(fd.as_fd(), "/../../above2", Make::Directory, Links::Follow).unwrap());
        assert!(root.join("etc/made").is_file());
        assert!(root.join("above/deep").is_dir());
        assert!(root.join("above2").is_dir());
        assert_eq!(fs::read_dir(outside.path()).unwrap().count(), 1);
    }

    #[test]
    fn planted_symlink_is_rejected_in_strict_mode() {
        let root = tempfile::tempdir().unwrap();
        symlink("/tmp", root.path().join("proc")).unwrap();
        let fd = File::open(root.path()).unwrap();
        assert!(open_or_make(fd.as_fd(), "/proc", Make::Directory, Links::Refuse).is_err());
    }

    #[test]
    fn dangling_symlink_is_not_followed_on_create() {
        let root = tempfile::tempdir().unwrap();
        symlink("/nowhere", root.path().join("file")).unwrap();
        let fd = File::open(root.path()).unwrap();
        assert!(open_or_make(fd.as_fd(), "/file", Make::File, Links::Follow).is_err());
        assert!(!root.path().join("nowhere").exists());
    }
}
