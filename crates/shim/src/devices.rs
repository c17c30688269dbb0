//! Device nodes of a container.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::{fs, io};

use nix::errno::Errno;
use nix::fcntl::AtFlags;
use nix::sys::stat::{Mode, SFlag, fstat, mknodat};
use nix::unistd::fchownat;
use stack_shim::launch::{DeviceKind, DeviceNode, Launch};
use stack_shim::mount_calls::{c_string, clone_tree, move_mount};
use stack_shim::root_path::{self, Links, Make};
use stack_shim::user_namespace::in_user_namespace;

/// Creates a device node under `root`. Call it before pivoting away from the host's root.
pub fn make(root: BorrowedFd<'_>, launch: &Launch, device: &DeviceNode) -> io::Result<()> {
    let (kind, class) = match device.kind {
        DeviceKind::Character => (SFlag::S_IFCHR, "char"),
        DeviceKind::Block => (SFlag::S_IFBLK, "block"),
    };
    let part = |number| u32::try_from(number).unwrap_or(u32::MAX);
    let number = libc::makedev(part(device.major), part(device.minor));
    if in_user_namespace() {
        let node = host_node(device, class, kind, number)?;
        let target = root_path::open_or_make(root, &device.path, Make::File, Links::Refuse)?;
        return move_mount(node.as_fd(), target.as_fd());
    }
    let (directory, name) = device.path.rsplit_once('/').unwrap_or(("/", &device.path));
    let directory = root_path::open_or_make(root, directory, Make::Directory, Links::Refuse)?;
    match mknodat(directory.as_fd(), name, kind, Mode::from_bits_truncate(device.mode), number) {
        // Outside /dev, the node from the previous start still exists.
        Err(Errno::EEXIST)
            if is_node(&root_path::open(root, &device.path, libc::O_PATH, Links::Refuse)?, kind, number) =>
        {
            return Ok(());
        }
        result => result?,
    }
    if (device.uid, device.gid) != (0, 0) {
        // An owner that is not mapped in the container's user namespace is replaced by the container's root user.
        let owner =
            |id: u32| launch.users.as_ref().map_or(id, |users| users.ids.on_host(id).unwrap_or(users.ids.first));
        let (uid, gid) = (Some(owner(device.uid).into()), Some(owner(device.gid).into()));
        fchownat(directory.as_fd(), name, uid, gid, AtFlags::AT_SYMLINK_NOFOLLOW)?;
    }
    Ok(())
}

fn is_node(file: &OwnedFd, kind: SFlag, number: libc::dev_t) -> bool {
    fstat(file).is_ok_and(|found| found.st_mode & libc::S_IFMT == kind.bits() && found.st_rdev == number)
}

/// A bind mount of the host's device node, found by the same path or by the kernel's name for the device number.
fn host_node(device: &DeviceNode, class: &str, kind: SFlag, number: libc::dev_t) -> io::Result<OwnedFd> {
    let take =
        |path: &str| clone_tree(None, &c_string(path).ok()?, false).ok().filter(|node| is_node(node, kind, number));
    let by_numbers = || {
        let uevent = fs::read_to_string(format!("/sys/dev/{class}/{}:{}/uevent", device.major, device.minor)).ok()?;
        take(&format!("/dev/{}", uevent.lines().find_map(|line| line.strip_prefix("DEVNAME="))?))
    };
    take(&device.path).or_else(by_numbers).ok_or_else(|| {
        io::Error::other(
            "the daemon runs in a user namespace, where it cannot create device nodes: use the device's path on \
             the host",
        )
    })
}
