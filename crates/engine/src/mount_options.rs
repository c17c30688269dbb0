//! Pure. Mount options by their mount(8) names.

/// Parses a generic mount(8) option into a `MOUNT_ATTR_*` bit and whether to set or clear it.
pub(crate) fn mount_attribute(option: &str) -> Option<(u64, bool)> {
    Some(match option {
        "ro" => (libc::MOUNT_ATTR_RDONLY, true),
        "rw" => (libc::MOUNT_ATTR_RDONLY, false),
        "nosuid" => (libc::MOUNT_ATTR_NOSUID, true),
        "suid" => (libc::MOUNT_ATTR_NOSUID, false),
        "nodev" => (libc::MOUNT_ATTR_NODEV, true),
        "dev" => (libc::MOUNT_ATTR_NODEV, false),
        "noexec" => (libc::MOUNT_ATTR_NOEXEC, true),
        "exec" => (libc::MOUNT_ATTR_NOEXEC, false),
        "noatime" => (libc::MOUNT_ATTR_NOATIME, true),
        "nodiratime" => (libc::MOUNT_ATTR_NODIRATIME, true),
        "relatime" | "defaults" => (0, true),
        _ => return None,
    })
}
