//! Paths in a container: their metadata, and the destination of an archive. The kernel resolves them within the view's
//! root.

pub(super) use stack_units::path::clean_from_root as clean;

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};

use nix::fcntl::{readlink, readlinkat};
use nix::sys::stat::fstat;
use stack_shim::root_path::{self, Links};

use super::PathStat;

/// A resolved path.
pub(crate) struct Resolved {
    /// An `O_PATH` descriptor of the file itself.
    pub held: OwnedFd,
    pub stat: PathStat,
    /// The file's name in an archive.
    pub archived: Vec<u8>,
}

/// Normalizes a path like Docker: always absolute, with `..` resolved lexically. A trailing slash or `/.` is kept,
/// since it means following a symlink.
pub(super) fn absolute(path: &str) -> String {
    let mut text = clean(path);
    if path == "." || path.ends_with("/.") {
        text.push_str(if text.ends_with('/') { "." } else { "/." });
    } else if path.ends_with('/') && !text.ends_with('/') {
        text.push('/');
    }
    text
}

/// The last component of a path, like Go's `filepath.Base`.
fn base(path: &str) -> &str {
    let trimmed = path.trim_end_matches('/');
    if trimmed.is_empty() { "/" } else { trimmed.rsplit('/').next().unwrap_or(trimmed) }
}

/// Resolves a path. A final symlink is only followed if it has a trailing slash.
pub(crate) fn examine(root: BorrowedFd<'_>, path: &str) -> io::Result<Resolved> {
    let path = absolute(path);
    let held = root_path::open(root, &path, libc::O_PATH | libc::O_NOFOLLOW, Links::Follow)?;
    let status = fstat(&held)?;
    let is_link = status.st_mode & libc::S_IFMT == libc::S_IFLNK;
    let link_target = if is_link { Some(target(root, &path, held.as_fd())?) } else { None };
    let name = base(&path).as_bytes().to_vec();
    let stat = PathStat {
        name: name.clone(),
        size: u64::try_from(status.st_size).unwrap_or(0),
        mode: status.st_mode,
        modified: (status.st_mtime, u32::try_from(status.st_mtime_nsec).unwrap_or(0)),
        link_target,
    };
    Ok(Resolved { held, stat, archived: name })
}

/// Resolves a symlink as far as possible.
fn target(root: BorrowedFd<'_>, path: &str, link: BorrowedFd<'_>) -> io::Result<Vec<u8>> {
    if let Ok(end) = root_path::open(root, path, libc::O_PATH, Links::Follow) {
        return place(root, end.as_fd());
    }
    // The symlink is dangling, so resolve it lexically.
    let target = readlinkat(link, "")?.into_vec();
    if target.starts_with(b"/") {
        return Ok(absolute(&String::from_utf8_lossy(&target)).into_bytes());
    }
    let above = path.trim_end_matches('/').rsplit_once('/').map_or("", |(above, _)| above);
    Ok(absolute(&format!("{above}/{}", String::from_utf8_lossy(&target))).into_bytes())
}

/// The canonical absolute path of an open file, relative to the root.
fn place(root: BorrowedFd<'_>, found: BorrowedFd<'_>) -> io::Result<Vec<u8>> {
    let real = |fd: BorrowedFd<'_>| readlink(format!("/proc/self/fd/{}", fd.as_raw_fd()).as_str());
    let (root, found) = (real(root)?, real(found)?);
    // The root of a detached mount shows as `/`.
    let root = root.as_bytes().strip_suffix(b"/").unwrap_or(root.as_bytes());
    let below = found.as_bytes().strip_prefix(root).unwrap_or(found.as_bytes());
    Ok(if below.is_empty() { b"/".to_vec() } else { below.to_vec() })
}

/// Why an archive cannot be extracted at a path.
pub(crate) enum ExtractionPointError {
    NotADirectory,
    Io(io::Error),
}

/// The canonical path of the directory to extract into, without a leading slash. Follows symlinks.
pub(crate) fn extraction_point(root: BorrowedFd<'_>, path: &str) -> Result<Vec<u8>, ExtractionPointError> {
    let found =
        root_path::open(root, &absolute(path), libc::O_PATH, Links::Follow).map_err(ExtractionPointError::Io)?;
    let status = fstat(&found).map_err(|errno| ExtractionPointError::Io(errno.into()))?;
    if status.st_mode & libc::S_IFMT != libc::S_IFDIR {
        return Err(ExtractionPointError::NotADirectory);
    }
    let place = place(root, found.as_fd()).map_err(ExtractionPointError::Io)?;
    Ok(place.strip_prefix(b"/").unwrap_or(&place).to_vec())
}

/// Whether a container directory is at or under the mount `target`.
pub(super) fn is_within(directory: &[u8], target: &str) -> bool {
    let directory = std::path::Path::new(OsStr::from_bytes(directory));
    directory.starts_with(target.trim_matches('/'))
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn paths_are_normalized_like_docker() {
        for (given, expected, name) in [
            ("/etc/passwd", "/etc/passwd", "passwd"),
            ("etc", "/etc", "etc"),
            ("/etc/", "/etc/", "etc"),
            ("/etc/.", "/etc/.", "."),
            ("/", "/", "/"),
            (".", "/.", "."),
            ("/../../x", "/x", "x"),
            ("/a/./b/../c", "/a/c", "c"),
        ] {
            assert_eq!((absolute(given).as_str(), base(&absolute(given))), (expected, name), "{given}");
        }
    }

    #[test]
    fn symlinks_resolve_as_in_the_container() {
        let outside = tempfile::tempdir().unwrap();
        let root = outside.path().join("root");
        fs::create_dir_all(root.join("etc/deep")).unwrap();
        fs::write(root.join("etc/file"), "words").unwrap();
        fs::write(outside.path().join("secret"), "of the host").unwrap();
        symlink("/etc/deep/../file", root.join("absolute")).unwrap();
        symlink("../../../secret", root.join("escape")).unwrap();
        symlink("etc", root.join("directory")).unwrap();
        symlink("loop", root.join("loop")).unwrap();
        let fd = File::open(&root).unwrap();
        let found = |path: &str| examine(fd.as_fd(), path);
        let target =
            |path: &str| found(path).map(|found| found.stat.link_target.map(|text| String::from_utf8(text).unwrap()));
        assert_eq!(target("/absolute").unwrap().as_deref(), Some("/etc/file"));
        assert_eq!(target("/escape").unwrap().as_deref(), Some("/secret"));
        assert_eq!(target("/directory").unwrap().as_deref(), Some("/etc"));
        assert_eq!(target("/directory/").unwrap(), None);
        assert_eq!(target("/loop").unwrap().as_deref(), Some("/loop"));
        assert_eq!(found("/etc/file").unwrap().stat.size, 5);
        assert!(found("/escape/").is_err());
        assert_eq!(found("/etc/file/").err().unwrap().raw_os_error(), Some(libc::ENOTDIR));
        assert!(found("/missing").is_err());
        assert!(matches!(extraction_point(fd.as_fd(), "/directory/deep/"), Ok(place) if place == b"etc/deep"));
        assert!(matches!(extraction_point(fd.as_fd(), "/etc/file"), Err(ExtractionPointError::NotADirectory)));
        assert!(is_within(b"data/x", "/data/") && is_within(b"data", "/data") && !is_within(b"database", "/data"));
    }
}
