//! Removes directory trees of any depth. Subtrees deeper than the limit on open directories are first moved to the top.

use std::ffi::OsStr;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{OFlag, openat, renameat};
use nix::sys::stat::Mode;
use nix::unistd::{UnlinkatFlags, unlinkat};

/// Maximum recursion depth before a subtree is moved to the top.
const LEVELS: usize = 48;

/// Removes `path` recursively without following symlinks. A missing path is not an error.
pub fn remove_tree(path: &Path) -> io::Result<()> {
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let top = match nix::fcntl::open(path, flags, Mode::empty()) {
        Ok(top) => top,
        Err(Errno::ENOENT) => return Ok(()),
        Err(Errno::ENOTDIR | Errno::ELOOP) => return std::fs::remove_file(path),
        Err(errno) => return Err(errno.into()),
    };
    let mut moved = 0;
    // Each pass removes everything except the subtrees it moved to the top.
    while !empty(&top, &top, 0, &mut moved)? {}
    std::fs::remove_dir(path)
}

/// Empties a directory. Returns true if no subtree had to be moved to the top.
fn empty(directory: &OwnedFd, top: &OwnedFd, level: usize, moved: &mut u64) -> io::Result<bool> {
    let mut complete = true;
    for name in names(directory)? {
        let name = OsStr::from_bytes(&name);
        match unlinkat(directory, name, UnlinkatFlags::NoRemoveDir) {
            Ok(()) | Err(Errno::ENOENT) => continue,
            Err(Errno::EISDIR) => {}
            Err(errno) => return Err(errno.into()),
        }
        if level == LEVELS {
            loop {
                *moved += 1;
                match renameat(directory, name, top, format!("deep-{moved}").as_str()) {
                    // The name is already taken, so try the next one.
                    Err(Errno::EEXIST | Errno::ENOTEMPTY | Errno::ENOTDIR) => {}
                    response => break response?,
                }
            }
            complete = false;
            continue;
        }
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let inside = openat(directory, name, flags, Mode::empty())?;
        complete &= empty(&inside, top, level + 1, moved)?;
        drop(inside);
        match unlinkat(directory, name, UnlinkatFlags::RemoveDir) {
            Ok(()) | Err(Errno::ENOENT) => {}
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(complete)
}

fn names(directory: &OwnedFd) -> io::Result<Vec<Vec<u8>>> {
    let mut listing =
        Dir::openat(directory, ".", OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty())?;
    let mut names = Vec::new();
    for entry in listing.iter() {
        let entry = entry?;
        let name = entry.file_name().to_bytes();
        if !matches!(name, b"." | b"..") {
            names.push(name.to_vec());
        }
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removes_a_tree_deeper_than_path_max() {
        let root = tempfile::tempdir().unwrap();
        let top = root.path().join("tree");
        std::fs::create_dir(&top).unwrap();
        std::fs::write(top.join("deep-1"), b"the tree's own").unwrap();
        std::fs::create_dir(top.join("deep-2")).unwrap();
        std::fs::write(top.join("deep-2/file"), b"x").unwrap();
        let outside = root.path().join("outside");
        std::fs::write(&outside, b"stays").unwrap();
        let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC;
        let mut inside = nix::fcntl::open(&top, flags, Mode::empty()).unwrap();
        for _ in 0..3000 {
            nix::sys::stat::mkdirat(&inside, "d", Mode::from_bits_truncate(0o700)).unwrap();
            inside = openat(&inside, "d", flags, Mode::empty()).unwrap();
        }
        nix::unistd::symlinkat(&outside, &inside, "link").unwrap();
        drop(inside);
        remove_tree(&top).unwrap();
        assert!(!top.exists());
        assert!(outside.exists());
        remove_tree(&top).unwrap();
    }

    #[test]
    fn removes_a_symlink_but_not_its_target() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir(root.path().join("tree")).unwrap();
        std::os::unix::fs::symlink(root.path().join("tree"), root.path().join("link")).unwrap();
        remove_tree(&root.path().join("link")).unwrap();
        assert!(root.path().join("tree").exists());
    }
}
