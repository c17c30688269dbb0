//! Looks up a process's user and groups in its container's account files.

use std::fs::File;
use std::io::Read as _;
use std::os::fd::BorrowedFd;

use crate::identity::{self, Identity};
use crate::root_path::{self, Links};

/// The maximum size of a passwd or group file. Longer files are truncated, since they come from an untrusted image.
const MAX_FILE: u64 = 16 * 1024 * 1024;

/// Resolves `user` and the additional groups `more` from the files under the container's `root`.
///
/// # Errors
/// See [`identity::resolve`].
pub fn look_up(user: &str, more: &[String], root: BorrowedFd<'_>) -> Result<Identity, String> {
    let file = |path: &str| -> String {
        // A missing, special or unreadable file is treated as empty, so the lookup fails with an error that names the
        // missing user.
        let flags = libc::O_RDONLY | libc::O_NONBLOCK | libc::O_NOCTTY;
        let Ok(file) = root_path::open(root, path, flags, Links::Follow).map(File::from) else { return String::new() };
        let is_file = file.metadata().is_ok_and(|found| found.is_file());
        let mut bytes = Vec::new();
        if !is_file || file.take(MAX_FILE).read_to_end(&mut bytes).is_err() {
            return String::new();
        }
        String::from_utf8_lossy(&bytes).into_owned()
    };
    identity::resolve(user, more, &file("/etc/passwd"), &file("/etc/group"))
}
