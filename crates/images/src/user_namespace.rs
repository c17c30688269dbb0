//! Layer support for a host that itself runs in a user namespace. The shim, which shares no crate with this one,
//! duplicates this check and mounts overlays with `userxattr` in that case.

use std::ffi::CStr;
use std::os::unix::fs::MetadataExt as _;
use std::sync::OnceLock;

/// The kernel's fixed inode number of the initial user namespace.
const INITIAL_INODE: u64 = 0xEFFF_FFFD;

pub(crate) fn in_user_namespace() -> bool {
    static ANSWER: OnceLock<bool> = OnceLock::new();
    *ANSWER.get_or_init(|| std::fs::metadata("/proc/self/ns/user").is_ok_and(|found| found.ino() != INITIAL_INODE))
}

/// The xattr that overlayfs uses to mark an opaque directory on this host.
#[must_use]
pub fn opaque_xattr() -> &'static CStr {
    if in_user_namespace() { c"user.overlay.opaque" } else { c"trusted.overlay.opaque" }
}
