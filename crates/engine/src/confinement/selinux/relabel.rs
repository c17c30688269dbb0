//! Relabels host files for the mount options `z` and `Z`.

use std::ffi::{CStr, CString, OsString};
use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::dir::Dir;
use nix::errno::Errno;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;

const NAME: &CStr = c"security.selinux";
/// Maximum directory depth. Each level holds a file descriptor, and a container can nest without limit.
const MAX_DEPTH: usize = 256;

/// System directories that a container label would break. The list is Docker's.
const PROTECTED_DIRECTORIES: [&str; 25] = [
    "/",
    "/bin",
    "/boot",
    "/dev",
    "/etc",
    "/etc/passwd",
    "/etc/pki",
    "/etc/shadow",
    "/home",
    "/lib",
    "/lib64",
    "/media",
    "/opt",
    "/proc",
    "/root",
    "/run",
    "/sbin",
    "/srv",
    "/sys",
    "/tmp",
    "/usr",
    "/var",
    "/var/lib",
    "/var/log",
    "/var/run",
];

/// An error relabelling files.
#[derive(Debug, thiserror::Error)]
pub enum RelabelError {
    /// Relabelling this path would break the host.
    #[error(
        "SELinux relabeling of {path} is not allowed: mount a subdirectory, or remove `z` and `Z` and use \
         `label=disable`"
    )]
    Refused { path: PathBuf },
    #[error("could not label {path} as {label} for SELinux")]
    File { path: PathBuf, label: String, source: io::Error },
}

/// Whether a path must keep its label. `home` is the daemon user's home directory.
fn is_rejected(path: &Path, home: Option<&Path>) -> bool {
    PROTECTED_DIRECTORIES.iter().any(|rejected| path == Path::new(rejected)) || home == Some(path)
}

/// Recursively labels a file or directory, following symlinks only in `path` itself. Skips files that already have the
/// label or do not support one. The directory is labelled last, so its label marks the work as complete; `whole`
/// relabels the contents even if the directory is already labelled.
///
/// # Errors
/// Fails for a system directory or on a kernel error.
pub fn relabel(path: &Path, label: &str, whole: bool) -> Result<(), RelabelError> {
    let failed = |path: &Path| {
        let path = path.to_owned();
        move |source: io::Error| RelabelError::File { path, label: label.to_owned(), source }
    };
    let found = fs::canonicalize(path).map_err(failed(path))?;
    let home = std::env::var_os("HOME").map(PathBuf::from);
    if is_rejected(&found, home.as_deref()) {
        return Err(RelabelError::Refused { path: found });
    }
    let text = CString::new(label).map_err(|error| failed(path)(error.into()))?;
    // Do not follow the final component, even if it is swapped concurrently.
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let held = nix::fcntl::open(&found, flags, Mode::empty()).map_err(|errno| failed(&found)(errno.into()))?;
    let own =
        CString::new(format!("/proc/self/fd/{}", held.as_raw_fd())).map_err(|error| failed(path)(error.into()))?;
    if !whole && has(&own, &text, true) {
        return Ok(());
    }
    let kind = nix::sys::stat::fstat(&held).map_err(|errno| failed(&found)(errno.into()))?.st_mode & libc::S_IFMT;
    if kind == libc::S_IFDIR {
        label_below(&held, &found, &text, 0).map_err(|(path, source)| failed(&path)(source))?;
    }
    set(&own, &text, true).map_err(failed(&found))
}

/// An error and the path at which it occurred.
type PathError = (PathBuf, io::Error);

/// Labels everything in a directory.
fn label_below(directory: &OwnedFd, path: &Path, label: &CStr, depth: usize) -> Result<(), PathError> {
    if depth > MAX_DEPTH {
        let error = format!("its directories are nested more than {MAX_DEPTH} deep");
        return Err((path.to_owned(), io::Error::other(error)));
    }
    let here = |errno: Errno| (path.to_owned(), io::Error::from(errno));
    let flags = OFlag::O_RDONLY | OFlag::O_DIRECTORY | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let opened = openat(directory, ".", flags, Mode::empty()).map_err(here)?;
    let mut names = Vec::new();
    for entry in Dir::from_fd(opened).map_err(here)?.iter() {
        let name = entry.map_err(here)?.file_name().to_owned();
        if ![&b"."[..], b".."].contains(&name.to_bytes()) {
            names.push(name);
        }
    }
    for name in names {
        let below = path.join(OsString::from(std::ffi::OsStr::from_bytes(name.to_bytes())));
        match openat(directory, name.as_c_str(), flags, Mode::empty()) {
            Ok(found) => label_below(&found, &below, label, depth + 1)?,
            // Not a directory, or already removed.
            Err(Errno::ENOTDIR | Errno::ELOOP | Errno::ENOENT) => {}
            Err(errno) => return Err((below, errno.into())),
        }
        let text = [format!("/proc/self/fd/{}/", directory.as_raw_fd()).as_bytes(), name.to_bytes()].concat();
        let Ok(entry) = CString::new(text) else { continue };
        set(&entry, label, false).map_err(|error| (below, error))?;
    }
    Ok(())
}

/// Whether a file has this label. `follow` means that the path is a /proc link to the file.
fn has(path: &CStr, label: &CStr, follow: bool) -> bool {
    let mut value = [0_u8; 4096];
    let read = if follow { libc::getxattr } else { libc::lgetxattr };
    // SAFETY: both strings are NUL-terminated and `value` is writable for its length.
    let length = unsafe { read(path.as_ptr(), NAME.as_ptr(), value.as_mut_ptr().cast(), value.len()) };
    let found = usize::try_from(length).ok().and_then(|length| value.get(..length)).unwrap_or_default();
    // The trailing NUL is optional.
    found.strip_suffix(b"\0").unwrap_or(found) == label.to_bytes()
}

fn set(path: &CStr, label: &CStr, follow: bool) -> io::Result<()> {
    if has(path, label, follow) {
        return Ok(());
    }
    let bytes = label.to_bytes_with_nul();
    let write = if follow { libc::setxattr } else { libc::lsetxattr };
    // SAFETY: both strings are NUL-terminated and `bytes` is readable for its length.
    let result = unsafe { write(path.as_ptr(), NAME.as_ptr(), bytes.as_ptr().cast(), bytes.len(), 0) };
    match Errno::result(result) {
        // The file was removed, or its file system has no per-file labels.
        Ok(_) | Err(Errno::ENOENT | Errno::EOPNOTSUPP) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn system_directories_are_not_relabelled() {
        let home = Path::new("/users/somebody");
        for path in ["/", "/usr", "/etc", "/home", "/var/lib", "/users/somebody"] {
            assert!(is_rejected(Path::new(path), Some(home)), "{path}");
        }
        for path in ["/srv/data", "/home/somebody/site", "/var/lib/web", "/users"] {
            assert!(!is_rejected(Path::new(path), Some(home)), "{path}");
        }
        for path in ["/usr/", "/usr/../etc/.", "/proc/self/root"] {
            let error = relabel(Path::new(path), "u:r:t:s0", true).unwrap_err().to_string();
            assert!(error.starts_with("SELinux relabeling of /") && error.contains("is not allowed"), "{error}");
        }
    }

    /// Works without SELinux too: the kernel then stores the label as an ordinary xattr.
    #[test]
    fn relabelling_is_recursive_and_does_not_follow_symlinks() {
        let place = tempfile::tempdir().unwrap();
        let at = |name: &str| place.path().join(name);
        fs::create_dir_all(at("data/sub/deep")).unwrap();
        fs::create_dir(at("outside")).unwrap();
        for name in ["data/file", "data/sub/deep/file", "outside/file"] {
            fs::write(at(name), "").unwrap();
        }
        symlink(at("outside"), at("data/link")).unwrap();
        symlink(at("outside/file"), at("data/sub/link")).unwrap();
        symlink(at("data"), at("way")).unwrap();
        let label = "system_u:object_r:container_file_t:s0:c1,c2";
        let text = CString::new(label).unwrap();
        let has = |name: &str| has(&CString::new(at(name).as_os_str().as_bytes()).unwrap(), &text, false);
        if let Err(RelabelError::File { source, .. }) = relabel(&at("way"), label, true) {
            assert_eq!(source.kind(), io::ErrorKind::PermissionDenied, "{source}");
            stack_testenv::skip("this process may not set SELinux labels");
        }
        if !has("data") {
            stack_testenv::skip("this file system does not store SELinux labels");
        }
        for name in ["data", "data/file", "data/sub", "data/sub/deep", "data/sub/deep/file", "data/link"] {
            assert!(has(name), "{name}");
        }
        for name in ["outside", "outside/file", "way"] {
            assert!(!has(name), "{name}");
        }
        // A directory that already has the label is skipped unless `whole` is set.
        fs::write(at("data/new"), "").unwrap();
        relabel(&at("data"), label, false).unwrap();
        assert!(!has("data/new"));
        relabel(&at("data"), label, true).unwrap();
        assert!(has("data/new"));
        relabel(&at("data/file"), "system_u:object_r:container_file_t:s0", true).unwrap();
        assert!(!has("data/file"));
        fs::create_dir_all(at("deep").join("d/".repeat(MAX_DEPTH + 1))).unwrap();
        let RelabelError::File { source, .. } = relabel(&at("deep"), label, true).unwrap_err() else { panic!() };
        assert_eq!(source.to_string(), "its directories are nested more than 256 deep");
    }
}
