//! Detects a host that is itself in a user namespace, such as an unprivileged LXC container. There, root cannot create
//! device nodes or set device rules or `trusted.*` xattrs.

use std::os::unix::fs::MetadataExt as _;
use std::sync::OnceLock;

/// The kernel's fixed inode number of the initial user namespace.
const INITIAL_INODE: u64 = 0xEFFF_FFFD;

/// Whether this process is in a user namespace. Cached after the first call.
#[must_use]
pub fn in_user_namespace() -> bool {
    static ANSWER: OnceLock<bool> = OnceLock::new();
    *ANSWER.get_or_init(|| std::fs::metadata("/proc/self/ns/user").is_ok_and(|found| found.ino() != INITIAL_INODE))
}
