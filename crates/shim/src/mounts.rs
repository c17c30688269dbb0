//! Builds the container's file systems in its mount namespace. Uses file descriptors rather than paths, which other
//! processes could swap.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns};
use nix::sys::stat::{Mode, fchmod, fstat, umask};
use stack_shim::copy_up::{self, Attributes};
use stack_shim::launch::{IdRange, Launch, Mount, MountSource, Propagation, Root};
use stack_shim::mount_calls::{
    FilesystemContext, allow_exec, c_string, clone_tree, image, map_owners, mount_setattr, move_mount, openat2, overlay,
};
use stack_shim::protocol::{Failure, FailureKind};
use stack_shim::root_path::{self, Links, Make};

use crate::failure::{During, failing, failure};
use crate::peer::Peers;
use crate::users::cannot_map;
use crate::{devices, syscalls};

/// The source of a bind mount, opened before detaching from the host's mounts.
pub struct Source {
    tree: OwnedFd,
    is_directory: bool,
}

/// Opens every bind mount's source, in mount order. This must happen first, while the copies are still in the host's
/// peer groups, so that shared propagation works.
///
/// `users` is the user namespace for idmapped mounts.
pub fn take_sources(
    mounts: &[Mount],
    peers: &Peers,
    users: Option<BorrowedFd<'_>>,
) -> Result<Vec<Option<Source>>, Failure> {
    mounts
        .iter()
        .map(|mount| match &mount.source {
            // These do not come from the host; see `take_images`.
            MountSource::Filesystem { .. } | MountSource::Image { .. } => Ok(None),
            MountSource::OfPeer { peer, path } => clone_peer_mount(peers.get(*peer)?, path).map(Some),
            MountSource::Bind { path, subpath, recursive, mapped, .. } => {
                take_bind(mount, path, subpath.as_deref(), *recursive, users.filter(|_| *mapped)).map(Some)
            }
        })
        .collect()
}

fn take_bind(
    mount: &Mount,
    path: &Path,
    subpath: Option<&str>,
    recursive: bool,
    users: Option<BorrowedFd<'_>>,
) -> Result<Source, Failure> {
    let shown = path.display();
    let step = || format!("open {shown} for the mount at {}", mount.target);
    let missing = |error: io::Error| {
        if error.kind() == io::ErrorKind::NotFound {
            let reason = match subpath {
                Some(subpath) => {
                    format!("cannot access path {subpath} in {shown}: create it, or correct the subpath")
                }
                None => format!("{shown} does not exist on this host: create it, or correct the path"),
            };
            failure(FailureKind::MountSourceMissing, step(), reason)
        } else {
            failing(&error, step())
        }
    };
    let whole = c_string(path.as_os_str().as_encoded_bytes()).during(step)?;
    let tree = match subpath {
        None => clone_tree(None, &whole, recursive).map_err(missing)?,
        Some(subpath) => {
            let root = File::open(path).map_err(missing)?;
            let within = root_path::open(root.as_fd(), subpath, libc::O_PATH, Links::Follow).map_err(missing)?;
            clone_tree(Some(within.as_fd()), c"", recursive).map_err(missing)?
        }
    };
    if let Some(users) = users {
        map_owners(tree.as_fd(), users, recursive).map_err(|error| cannot_map(&error, step()))?;
    }
    if mount.executable {
        allow_exec(tree.as_fd()).during(step)?;
    }
    let kind = fstat(tree.as_fd()).during(step)?.st_mode & libc::S_IFMT;
    Ok(Source { tree, is_directory: kind == libc::S_IFDIR })
}

/// Mounts the source of a bind mount at its [`Mount::staged_source`].
pub fn stage(mount: &Mount, place: &Path) -> Result<(), Failure> {
    let MountSource::Bind { path, subpath, recursive, .. } = &mount.source else { return Ok(()) };
    let step = || format!("prepare the mount at {} for the runtime", mount.target);
    let source = take_bind(mount, path, subpath.as_deref(), *recursive, None)?;
    if source.is_directory { fs::create_dir_all(place) } else { fs::write(place, "") }.during(step)?;
    move_mount(source.tree.as_fd(), File::open(place).during(step)?.as_fd()).during(step)
}

/// Clones another container's mount at `path`, then returns to this namespace.
fn clone_peer_mount(there: BorrowedFd<'_>, path: &str) -> Result<Source, Failure> {
    let step = || format!("open {path} in the other container");
    let here = File::open("/proc/self/ns/mnt").during(step)?;
    setns(there, CloneFlags::CLONE_NEWNS).during(step)?;
    let taken = File::open("/").and_then(|root| {
        let found = root_path::open(root.as_fd(), path, libc::O_PATH, Links::Refuse)?;
        clone_tree(Some(found.as_fd()), c"", false)
    });
    setns(here.as_fd(), CloneFlags::CLONE_NEWNS).during(step)?;
    let tree = taken.during(step)?;
    // Accept only a tmpfs: the other container could have replaced the mount.
    if nix::sys::statfs::fstatfs(&tree).during(step)?.filesystem_type() != nix::sys::statfs::TMPFS_MAGIC {
        return Err(failure(FailureKind::Setting, step(), "the other container has replaced the mount"));
    }
    Ok(Source { tree, is_directory: true })
}

/// Makes all mounts in this namespace private, so that new mounts do not propagate to the host.
pub fn make_mounts_private() -> Result<(), Failure> {
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)
        .during(|| "make the mounts private".to_owned())
}

/// Makes all mounts in this namespace slaves of the host's, so that new mounts do not propagate to the host.
pub fn make_mounts_slave() -> Result<(), Failure> {
    mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)
        .during(|| "stop mount propagation to the host".to_owned())
}

/// Creates the image mounts, in mount order. Call it after propagation to the host is off and before mounting the root,
/// because each is temporarily attached at the root's mountpoint.
pub fn take_images(launch: &Launch, sources: &mut [Option<Source>]) -> Result<(), Failure> {
    let label = launch.root.label.as_deref();
    for (mount, source) in launch.mounts.iter().zip(sources) {
        let MountSource::Image { lower, subpath } = &mount.source else { continue };
        let step = || format!("open the image for the mount at {}", mount.target);
        let tree = image(lower, subpath.as_deref(), &launch.root.mountpoint, label).map_err(|error| match subpath {
            Some(subpath) if error.kind() == io::ErrorKind::NotFound => {
                let reason = format!("`{subpath}` does not exist in the image: correct the subpath");
                failure(FailureKind::MountSourceMissing, step(), reason)
            }
            _ => failing(&error, step()),
        })?;
        let kind = fstat(tree.as_fd()).during(step)?.st_mode & libc::S_IFMT;
        *source = Some(Source { tree, is_directory: kind == libc::S_IFDIR });
    }
    Ok(())
}

/// Mounts the root's overlay and opens it.
pub fn mount_root(root: &Root) -> Result<OwnedFd, Failure> {
    let step = || format!("mount the root file system at {}", root.mountpoint.display());
    let target = File::open(&root.mountpoint).during(step)?;
    let overlay = overlay(root).during(step)?;
    move_mount(overlay.as_fd(), target.as_fd()).during(step)?;
    // Reopen it to get the mount's root rather than the directory underneath.
    let opened = File::open(&root.mountpoint).during(step)?;
    Ok(opened.into())
}

/// Mounts everything in the launch document under `root` except the terminal, and creates the devices and symlinks.
pub fn populate_root(root: BorrowedFd<'_>, launch: &Launch, sources: Vec<Option<Source>>) -> Result<(), Failure> {
    // Use the exact modes, regardless of the engine's umask.
    umask(Mode::empty());
    // Create these before the mounts, so that they end up in the container and not in a host directory.
    mark(root, launch)?;
    let mut mounts: Vec<_> = launch.mounts.iter().zip(sources).collect();
    order_by_links(root, &mut mounts);
    // Copy before attaching the first mount, which could hide image files needed by a nested volume.
    for (mount, source) in &mounts {
        if let (MountSource::Bind { copy_up: true, .. }, Some(Source { tree, is_directory: true })) =
            (&mount.source, source)
        {
            let working_dir = &launch.process.working_dir;
            let is_read_only = mount.attributes & libc::MOUNT_ATTR_RDONLY != 0;
            if is_read_only && launch.process.make_working_dir && Path::new(working_dir).starts_with(&mount.target) {
                // Create the working directory first, so that it is copied into this volume along with the image's
                // files.
                root_path::open_or_make(root, working_dir, Make::Directory, Links::Follow)
                    .during(|| format!("create the working directory {working_dir}"))?;
            }
            copy_up::fill_from(root, &mount.target, tree.as_fd(), attributes_of_volumes(launch))
                .during(|| format!("copy the image's {} into the new volume", mount.target))?;
        } else if let (MountSource::Bind { mapped: true, .. }, Some(Source { tree, .. })) = (&mount.source, source) {
            copy_up::wait(tree.as_fd()).during(|| format!("wait until the volume at {} is filled", mount.target))?;
        }
    }
    let mut read_only = Vec::new();
    for (mount, source) in mounts {
        match (&mount.source, source) {
            (MountSource::Filesystem { kind, source, options, strict_target }, _) => {
                read_only.extend(mount_filesystem(root, mount, kind, source, options, *strict_target)?);
                // Files in devpts belong to their creator, but its root directory belongs to the host's root.
                if let Some(users) = launch.users.as_ref().filter(|_| kind == "devpts") {
                    own_mounted(root, &mount.target, users.ids)?;
                }
                // The label cannot be a mount option, because the IPC namespace's mqueue already exists. A shared one
                // is labelled by its owner.
                if let Some(label) = launch.root.label.as_ref().filter(|_| kind == "mqueue" && launch.namespaces.ipc) {
                    label_mounted(root, &mount.target, label)?;
                }
            }
            (MountSource::Bind { recursive, .. }, Some(source)) => {
                mount_bind(root, mount, &source, *recursive)?;
            }
            (MountSource::OfPeer { .. } | MountSource::Image { .. }, Some(source)) => {
                mount_bind(root, mount, &source, false)?;
            }
            (MountSource::Bind { .. } | MountSource::OfPeer { .. } | MountSource::Image { .. }, None) => {}
        }
        // Populate /dev right away, since later mounts may be under it.
        if mount.target == "/dev" && matches!(mount.source, MountSource::Filesystem { .. }) {
            make_nodes(root, launch)?;
        }
    }
    make_devices(root, launch, false)?;
    // Create the working directory before the root becomes read-only.
    if launch.process.make_working_dir {
        let path = &launch.process.working_dir;
        root_path::open_or_make(root, path, Make::Directory, Links::Follow)
            .during(|| format!("create the working directory {path}"))?;
    }
    for tmpfs in read_only {
        mount_setattr(tmpfs.as_fd(), libc::MOUNT_ATTR_RDONLY, 0, false)
            .during(|| "make a tmpfs read-only".to_owned())?;
    }
    umask(Mode::from_bits_truncate(0o022));
    Ok(())
}

/// Moves a mount ahead of those that it would hide because of a symlink in the image: `/var/run` before `/run/file`.
/// The engine only sorts them by path.
fn order_by_links<T>(root: BorrowedFd<'_>, mounts: &mut [(&Mount, T)]) {
    let is_system = |mount: &Mount| matches!(mount.source, MountSource::Filesystem { strict_target: true, .. });
    let real_path = |mount: &Mount| -> Option<PathBuf> {
        let target = Path::new(&mount.target);
        target.ancestors().filter(|_| !is_system(mount)).find_map(|existing| {
            let opened = root_path::open(root, existing.to_str()?, libc::O_PATH, Links::Follow).ok()?;
            let real = fs::read_link(format!("/proc/self/fd/{}", opened.as_raw_fd())).ok()?;
            Some(real.join(target.strip_prefix(existing).ok()?))
        })
    };
    let mut paths: Vec<Option<PathBuf>> = mounts.iter().map(|(mount, _)| real_path(mount)).collect();
    for index in 0..mounts.len() {
        let Some(outer) = &paths[index] else { continue };
        let is_hidden =
            |path: &Option<PathBuf>| path.as_ref().is_some_and(|path| path != outer && path.starts_with(outer));
        // Keep the mount after those that its own path passes through.
        let target = Path::new(&mounts[index].0.target);
        let earliest =
            mounts[..index].iter().rposition(|(other, _)| target.starts_with(&other.target)).map_or(0, |at| at + 1);
        if let Some(first) = (earliest..index).find(|other| is_hidden(&paths[*other])) {
            mounts[first..=index].rotate_right(1);
            paths[first..=index].rotate_right(1);
        }
    }
}

/// Creates a file or directory with this mode unless the path exists. Returns its actual mode.
fn ensure(root: BorrowedFd<'_>, path: &str, make: Make, mode: u32) -> io::Result<u32> {
    if let Ok(existing) = root_path::open(root, path, libc::O_PATH, Links::Follow) {
        return Ok(fstat(existing)?.st_mode & 0o7777);
    }
    root_path::open_or_make(root, path, make, Links::Follow)?;
    // In a volume, another container could have swapped in a symlink by now.
    let kind = if make == Make::Directory { libc::O_DIRECTORY } else { 0 };
    let made = root_path::open(root, path, libc::O_RDONLY | libc::O_NOFOLLOW | kind, Links::Follow)?;
    fchmod(made, Mode::from_bits_truncate(mode))?;
    Ok(mode)
}

/// Creates the marker files and symlinks that programs expect, if the image lacks them.
pub fn mark(root: BorrowedFd<'_>, launch: &Launch) -> Result<(), Failure> {
    for path in &launch.marks {
        ensure(root, path, Make::File, 0o755).during(|| format!("create the file {path}"))?;
    }
    for (path, target) in &launch.links {
        let step = || format!("create the symlink {path}");
        let (directory, name) = split(path);
        let directory = root_path::open_or_make(root, directory, Make::Directory, Links::Follow).during(step)?;
        match nix::unistd::symlinkat(target.as_str(), directory.as_fd(), name) {
            Ok(()) | Err(nix::errno::Errno::EEXIST) => {}
            Err(error) => return Err(error).during(step),
        }
    }
    Ok(())
}

/// Mounts a new file system. Returns a tmpfs that the caller must still make read-only, once the mountpoints within it
/// exist.
fn mount_filesystem(
    root: BorrowedFd<'_>,
    mount: &Mount,
    kind: &str,
    source: &str,
    options: &[(String, Option<String>)],
    strict: bool,
) -> Result<Option<OwnedFd>, Failure> {
    let step = || format!("mount {kind} at {}", mount.target);
    let mut options = options.to_vec();
    if kind == "tmpfs" && !strict && !options.iter().any(|(key, _)| key == "mode") {
        // Give a new mountpoint the tmpfs default mode, so that the next start finds the same mode.
        let mode = ensure(root, &mount.target, Make::Directory, 0o1777).during(step)?;
        options.push(("mode".to_owned(), Some(format!("{mode:o}"))));
    }
    let links = if strict { Links::Refuse } else { Links::Follow };
    let target = root_path::open_or_make(root, &mount.target, Make::Directory, links).map_err(|error| {
        if error.raw_os_error() == Some(libc::ELOOP) {
            let reason = format!("the image has a symlink at or above {}, which is not allowed there", mount.target);
            failure(FailureKind::Setting, step(), reason)
        } else {
            failure(FailureKind::Kernel, step(), error.to_string())
        }
    })?;
    let deferred = if kind == "tmpfs" && !strict { mount.attributes & libc::MOUNT_ATTR_RDONLY } else { 0 };
    let tree = new_filesystem(kind, source, &options, mount.attributes & !deferred).during(step)?;
    move_mount(tree.as_fd(), target.as_fd()).during(step)?;
    Ok((deferred != 0).then_some(tree))
}

/// Changes the owner of a mount's root to the container's root user.
fn own_mounted(root: BorrowedFd<'_>, target: &str, ids: IdRange) -> Result<(), Failure> {
    let step = || format!("chown {target} to the container's root user");
    let mounted = root_path::open(root, target, libc::O_RDONLY | libc::O_DIRECTORY, Links::Refuse).during(step)?;
    nix::unistd::fchown(mounted.as_fd(), Some(ids.first.into()), Some(ids.first.into())).during(step)
}

/// Sets the SELinux label of a mount's root, if the policy allows it.
fn label_mounted(root: BorrowedFd<'_>, target: &str, label: &str) -> Result<(), Failure> {
    let step = || format!("set the SELinux label of {target}");
    let mounted = root_path::open(root, target, libc::O_RDONLY | libc::O_DIRECTORY, Links::Refuse).during(step)?;
    match syscalls::set_selinux_label(mounted.as_fd(), label) {
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => Ok(()),
        result => result.during(step),
    }
}

/// Creates a new file system as a detached mount.
pub fn new_filesystem(
    kind: &str,
    source: &str,
    options: &[(String, Option<String>)],
    attributes: u64,
) -> io::Result<OwnedFd> {
    let context = FilesystemContext::open(kind)?;
    context.set("source", &c_string(source)?)?;
    for (key, value) in options {
        match value {
            Some(value) => context.set(key, &c_string(value.as_str())?)?,
            None => context.flag(key)?,
        }
    }
    context.mount(attributes)
}

/// When a container's volumes inherit the attributes of the image's directories.
pub fn attributes_of_volumes(launch: &Launch) -> Attributes {
    if launch.attempt <= 1 {
        Attributes::Taken
    } else {
        Attributes::TakenWhileNew(launch.users.as_ref().map_or(0, |users| users.ids.first))
    }
}

fn mount_bind(root: BorrowedFd<'_>, mount: &Mount, source: &Source, recursive: bool) -> Result<(), Failure> {
    let step = || format!("mount at {}", mount.target);
    let make = if source.is_directory { Make::Directory } else { Make::File };
    let target = root_path::open_or_make(root, &mount.target, make, Links::Follow).during(step)?;
    let target_is_directory = fstat(target.as_fd()).during(step)?.st_mode & libc::S_IFMT == libc::S_IFDIR;
    if target_is_directory != source.is_directory {
        let (what, there) = if source.is_directory { ("a directory", "a file") } else { ("a file", "a directory") };
        return Err(failure(
            FailureKind::Setting,
            step(),
            format!(
                "the source is {what} but the image has {there} there: mount a directory on a directory and a file on a file"
            ),
        ));
    }
    let propagation = match mount.propagation {
        Propagation::Private => libc::MS_PRIVATE,
        Propagation::Slave => libc::MS_SLAVE,
        Propagation::Shared => 0,
    };
    if mount.topmost_only {
        mount_setattr(source.tree.as_fd(), 0, propagation, recursive).during(step)?;
        mount_setattr(source.tree.as_fd(), mount.attributes, 0, false).during(step)?;
    } else {
        mount_setattr(source.tree.as_fd(), mount.attributes, propagation, recursive).during(step)?;
    }
    move_mount(source.tree.as_fd(), target.as_fd()).during(step)
}

/// Creates either the devices in /dev or those outside it.
fn make_devices(root: BorrowedFd<'_>, launch: &Launch, in_dev: bool) -> Result<(), Failure> {
    let mut chosen = launch.devices.iter().filter(|device| device.path.starts_with("/dev/") == in_dev);
    chosen.try_for_each(|device| {
        devices::make(root, launch, device).during(|| format!("create the device {}", device.path))
    })
}

fn make_nodes(root: BorrowedFd<'_>, launch: &Launch) -> Result<(), Failure> {
    make_devices(root, launch, true)?;
    for (path, target) in &launch.symlinks {
        let step = || format!("create the symlink {path}");
        let (directory, name) = split(path);
        let directory = root_path::open_or_make(root, directory, Make::Directory, Links::Refuse).during(step)?;
        nix::unistd::symlinkat(target.as_str(), directory.as_fd(), name).during(step)?;
    }
    Ok(())
}

fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').unwrap_or(("/", path))
}

/// Applies the masked and read-only paths, then makes the root read-only if requested.
pub fn protect(root: BorrowedFd<'_>, launch: &Launch) -> Result<(), Failure> {
    for path in &launch.read_only_paths {
        let step = || format!("make {path} read-only");
        if let Some(target) = existing(root, path).during(step)? {
            let tree = clone_tree(Some(target.as_fd()), c"", true).during(step)?;
            mount_setattr(tree.as_fd(), libc::MOUNT_ATTR_RDONLY, 0, true).during(step)?;
            move_mount(tree.as_fd(), target.as_fd()).during(step)?;
        }
    }
    if !launch.masked_paths.is_empty() {
        // Open the host's /dev/null before pivoting, so that an image cannot substitute its own. It is not a cloned
        // mount, because detached mounts cannot be cloned before Linux 6.15.
        let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
        let null = nix::fcntl::open("/dev/null", flags, Mode::empty()).during(|| "take /dev/null".to_owned())?;
        let found = fstat(null.as_fd()).during(|| "inspect /dev/null".to_owned())?;
        if found.st_mode & libc::S_IFMT != libc::S_IFCHR || found.st_rdev != libc::makedev(1, 3) {
            return Err(failure(FailureKind::Kernel, "mask paths", "the host's /dev/null is not the null device"));
        }
        for path in &launch.masked_paths {
            let step = || format!("mask {path}");
            let Some(target) = existing(root, path).during(step)? else { continue };
            let is_directory = fstat(target.as_fd()).during(step)?.st_mode & libc::S_IFMT == libc::S_IFDIR;
            let cover = if is_directory {
                let blocks = ("nr_blocks".to_owned(), Some("1".to_owned()));
                let label = launch.root.label.clone().map(|label| ("context".to_owned(), Some(label)));
                let options: Vec<_> = std::iter::once(blocks).chain(label).collect();
                new_filesystem("tmpfs", "tmpfs", &options, libc::MOUNT_ATTR_RDONLY)
            } else {
                clone_tree(Some(null.as_fd()), c"", false)
            }
            .during(step)?;
            move_mount(cover.as_fd(), target.as_fd()).during(step)?;
        }
    }
    if launch.root.read_only {
        mount_setattr(root, libc::MOUNT_ATTR_RDONLY, 0, false)
            .during(|| "make the root file system read-only".to_owned())?;
    }
    Ok(())
}

/// Opens a path to mask or protect. These are all on file systems that we mounted, so symlinks are not followed.
fn existing(root: BorrowedFd<'_>, path: &str) -> io::Result<Option<OwnedFd>> {
    match root_path::open(root, path, libc::O_PATH, Links::Refuse) {
        Ok(found) => Ok(Some(found)),
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::ENOTDIR)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// A private procfs without overmounts, for [`write_sysctls`] and LSM attributes. Create it before entering the
/// container's user namespace, where that is not permitted.
pub fn own_proc() -> Result<OwnedFd, Failure> {
    new_filesystem("proc", "proc", &[], 0).during(|| "mount a procfs for kernel settings".to_owned())
}

/// Writes namespaced sysctls. Only root in the container's user namespace may write the IPC ones.
pub fn write_sysctls(proc: BorrowedFd<'_>, sysctls: &BTreeMap<String, String>) -> Result<(), Failure> {
    for (name, value) in sysctls {
        let step = || format!("set the kernel parameter {name}");
        let path = c_string(format!("sys/{}", name.replace('.', "/"))).during(step)?;
        let resolve = libc::RESOLVE_BENEATH | libc::RESOLVE_NO_SYMLINKS | libc::RESOLVE_NO_XDEV;
        let written =
            openat2(proc, &path, libc::O_WRONLY, resolve).and_then(|file| File::from(file).write_all(value.as_bytes()));
        match written {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(failure(FailureKind::Setting, step(), "this kernel has no such parameter"));
            }
            Err(error) if matches!(error.raw_os_error(), Some(libc::EINVAL)) => {
                return Err(failure(FailureKind::Setting, step(), format!("the kernel rejects the value `{value}`")));
            }
            result => result.during(step)?,
        }
    }
    Ok(())
}

/// Mounts the terminal at /dev/console.
pub fn mount_console(root: BorrowedFd<'_>, terminal: BorrowedFd<'_>) -> Result<(), Failure> {
    let step = || "mount the terminal at /dev/console".to_owned();
    let target = root_path::open_or_make(root, "/dev/console", Make::File, Links::Refuse).during(step)?;
    let tree = clone_tree(Some(terminal), c"", false).during(step)?;
    move_mount(tree.as_fd(), target.as_fd()).during(step)
}

/// Pivots to `root` and detaches the host's root.
pub fn enter(root: BorrowedFd<'_>) -> Result<(), Failure> {
    let step = || "change to the container's root".to_owned();
    nix::unistd::fchdir(root).during(step)?;
    // With identical arguments, the old root is stacked on top of the new one and can be unmounted right away.
    nix::unistd::pivot_root(".", ".").during(step)?;
    umount2(".", MntFlags::MNT_DETACH).during(step)?;
    nix::unistd::chdir("/").during(step)
}

/// Opens the container's PTY multiplexer, and checks that it was not replaced.
pub fn open_terminal_multiplexer(root: BorrowedFd<'_>) -> Result<OwnedFd, Failure> {
    let step = || "allocate a terminal".to_owned();
    let flags = (OFlag::O_RDWR | OFlag::O_NOCTTY | OFlag::O_NONBLOCK).bits();
    let opened = root_path::open(root, "/dev/pts/ptmx", flags, Links::Refuse).during(step)?;
    let system = nix::sys::statfs::fstatfs(&opened).during(step)?.filesystem_type();
    let found = fstat(opened.as_fd()).during(step)?;
    if system != nix::sys::statfs::DEVPTS_SUPER_MAGIC || found.st_rdev != libc::makedev(5, 2) {
        return Err(failure(
            FailureKind::Setting,
            step(),
            "the container's /dev/pts/ptmx is not a terminal multiplexer",
        ));
    }
    Ok(opened)
}
