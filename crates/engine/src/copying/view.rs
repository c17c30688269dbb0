//! Mounts a container's file system in one thread's mount namespace. The kernel removes the mounts when the thread
//! exits.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use nix::fcntl::OFlag;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::{Mode, fstat};
use nix::sys::statfs::{OVERLAYFS_SUPER_MAGIC, fstatfs};
use stack_shim::launch::{IdRange, Root};
use stack_shim::mount_calls::{FilesystemContext, clone_tree, image, map_owners, mount_setattr, move_mount, overlay};
use stack_shim::root_path::{self, Links, Make};
use stack_shim::{copy_up, credentials};

use super::{CopyError, path};
use crate::container::{ContainerId, OverlayDirectories};
use stack_images::owners::Owners;

/// The source of the view's root.
#[derive(Debug)]
pub(crate) enum Base {
    /// A running container's overlay, cloned from its mount namespace.
    Running {
        /// The container's mount namespace.
        mounts: OwnedFd,
        /// Its user namespace, if it has one. File owners there differ from those on disk.
        users: Option<(OwnedFd, IdRange)>,
    },
    /// A stopped container's overlay, for writing. It must not be mounted elsewhere.
    Written,
    /// A stopped container's layers under a throwaway upper layer, for reading.
    Read,
}

/// One of a container's mounts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ViewMount {
    /// Absolute, in the container.
    pub target: String,
    pub source: ViewSource,
    /// Mount only this path within the source.
    pub subpath: Option<String>,
    /// Include the host's submounts.
    pub recursive: bool,
    pub read_only: bool,
    /// Populate it from the image if it is empty.
    pub copy_up: bool,
    /// In a user namespace, use an idmapped mount so that files keep their owners.
    pub mapped: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ViewSource {
    Path(PathBuf),
    /// The layers of an image, the topmost first.
    Image(Vec<PathBuf>),
}

impl ViewSource {
    /// The source path, for error messages.
    fn path(&self) -> PathBuf {
        match self {
            Self::Path(path) => path.clone(),
            Self::Image(layers) => layers.first().cloned().unwrap_or_default(),
        }
    }
}

/// The specification of a view.
#[derive(Debug)]
pub(crate) struct ViewPlan {
    pub id: ContainerId,
    pub overlay: OverlayDirectories,
    pub base: Base,
    /// The mounts, parents first.
    pub mounts: Vec<ViewMount>,
    /// The working directory. It is created if missing, since clients copy into it before the first start.
    pub working_dir: Option<String>,
    /// The directory to mount the view on. Only this thread sees the mount.
    pub mountpoint: PathBuf,
}

/// A mounted view. It must be dropped on the thread that created it.
pub(crate) struct View {
    id: ContainerId,
    root: Option<OwnedFd>,
    mounts: Vec<ViewMount>,
    mountpoint: PathBuf,
    owners: Owners,
}

impl View {
    /// Mounts a view. The calling thread permanently leaves the process's mount namespace, so it must be a dedicated
    /// one.
    ///
    /// # Errors
    /// Fails on a kernel error or if a mount source is missing.
    pub fn open(plan: ViewPlan) -> Result<Self, CopyError> {
        let id = plan.id.clone();
        let failed = |action: &'static str| {
            let id = plan.id.clone();
            move |source: io::Error| CopyError::View { action, id, source }
        };
        // Do this before unsharing, since a helper thread must enter the container's mount namespace.
        let taken = match &plan.base {
            Base::Running { mounts, .. } => Some(take_root(mounts).map_err(failed("clone the root file system"))?),
            Base::Written | Base::Read => None,
        };
        unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS)
            .map_err(io::Error::from)
            .map_err(failed("create a private mount namespace"))?;
        // Slave propagation: the host's unmounts apply here, but our mounts stay invisible to the host.
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_SLAVE, None::<&str>)
            .map_err(io::Error::from)
            .map_err(failed("create a private mount namespace"))?;
        let users = match &plan.base {
            Base::Running { users, .. } => users.as_ref(),
            Base::Written | Base::Read => None,
        };
        let namespace = users.map(|(namespace, _)| namespace.as_fd());
        let sources = plan
            .mounts
            .iter()
            .map(|mount| take(&id, mount, &plan.mountpoint, namespace))
            .collect::<Result<Vec<_>, _>>()?;
        let mut owners = Owners::default();
        if let Some((_, ids)) = users {
            owners = Owners::shifted(ids.first, ids.count);
            credentials::make_files_as(ids.first, ids.first).map_err(failed("create files as its root user"))?;
        }
        let is_running = taken.is_some();
        let mut view = Self { id, root: None, mounts: plan.mounts, mountpoint: plan.mountpoint, owners };
        let root = match (taken, plan.base) {
            (Some(tree), _) => mounted(&tree, &view.mountpoint),
            (None, Base::Read) => mount_read(&plan.overlay, &view.mountpoint),
            (None, Base::Written | Base::Running { .. }) => mount_overlay(&plan.overlay, &view.mountpoint),
        };
        let root = root.map_err(failed("mount the root file system"))?;
        if let Some(path) = &plan.working_dir {
            root_path::open_or_make(root.as_fd(), path, Make::Directory, Links::Follow)
                .map_err(failed("create the working directory"))?;
        }
        let mounts: Vec<_> = view.mounts.iter().zip(sources).collect();
        // Copy before attaching the first mount, which could hide image files needed by a nested volume.
        for (mount, source) in
            mounts.iter().filter(|(mount, source)| mount.copy_up && source.is_directory && !is_running)
        {
            copy_up::fill_from(root.as_fd(), &mount.target, source.tree.as_fd(), copy_up::Attributes::TakenWhileNew(0))
                .map_err(|source| mount.failure(&view.id, source))?;
        }
        for (mount, source) in mounts {
            attach(&view.id, root.as_fd(), mount, &source, is_running)?;
        }
        view.root = Some(root);
        Ok(view)
    }

    /// The root of the container's file system. Never fails once the view is open.
    pub fn root(&self) -> Result<BorrowedFd<'_>, CopyError> {
        self.root.as_ref().map(std::os::fd::AsFd::as_fd).ok_or(CopyError::Broken)
    }

    /// How file owners in the view map to the container's ids.
    pub fn owners(&self) -> Owners {
        self.owners
    }

    /// Makes the files durable that were extracted into the directory at this canonical path, as far as they are in volumes.
    pub fn sync_mounts(&self, root: BorrowedFd<'_>, directory: &[u8]) -> io::Result<()> {
        let extracted = String::from_utf8_lossy(directory);
        let is_reached = |mount: &&ViewMount| {
            path::is_within(directory, &mount.target)
                || path::is_within(mount.target.trim_matches('/').as_bytes(), &extracted)
        };
        // All volumes are mapped. `syncfs` on any other mount could flush a whole disk of the host.
        for mount in self.mounts.iter().filter(|mount| mount.mapped && !mount.read_only).filter(is_reached) {
            let (flags, links) = (libc::O_RDONLY | libc::O_DIRECTORY, stack_shim::root_path::Links::Follow);
            match stack_shim::root_path::open(root, &mount.target, flags, links) {
                Err(error) if error.kind() == io::ErrorKind::NotADirectory => {}
                opened => nix::unistd::syncfs(opened?)?,
            }
        }
        Ok(())
    }

    /// Checks that the container could write to the directory at this canonical path.
    pub fn check_writable(&self, directory: &[u8], read_only_root: bool) -> Result<(), CopyError> {
        let innermost = self.mounts.iter().rev().find(|mount| path::is_within(directory, &mount.target));
        match innermost {
            Some(mount) if mount.read_only => Err(CopyError::ReadOnlyVolume),
            None if read_only_root => Err(CopyError::ReadOnlyRoot),
            Some(_) | None => Ok(()),
        }
    }
}

impl Drop for View {
    fn drop(&mut self) {
        self.root = None;
        // Unmount now rather than at thread exit, since the caller may mount the same overlay next. Up to two mounts
        // are stacked here.
        for _ in 0..2 {
            if let Err(errno) = umount2(&self.mountpoint, MntFlags::MNT_DETACH) {
                if errno != nix::errno::Errno::EINVAL {
                    tracing::debug!(container = %self.id, %errno, "could not unmount a container's file system; it will be unmounted when the thread exits");
                }
                return;
            }
        }
    }
}

/// Clones a running container's root mount, without submounts, as a detached mount.
fn take_root(namespace: &OwnedFd) -> io::Result<OwnedFd> {
    let take = || -> io::Result<OwnedFd> {
        // A thread can only switch mount namespaces if it does not share its file system attributes.
        unshare(CloneFlags::CLONE_FS)?;
        setns(namespace, CloneFlags::CLONE_NEWNS)?;
        clone_tree(None, c"/", false)
    };
    let tree = std::thread::scope(|scope| scope.spawn(take).join())
        .map_err(|_| io::Error::other("the helper thread failed"))??;
    if fstatfs(&tree)?.filesystem_type() != OVERLAYFS_SUPER_MAGIC {
        return Err(io::Error::other("the container has replaced its root mount"));
    }
    Ok(tree)
}

impl ViewMount {
    fn failure(&self, id: &ContainerId, source: io::Error) -> CopyError {
        CopyError::MountSource { target: self.target.clone(), path: self.source.path(), id: id.clone(), source }
    }
}

struct Source {
    tree: OwnedFd,
    is_directory: bool,
}

/// Opens a mount's source.
fn take(
    id: &ContainerId,
    mount: &ViewMount,
    mountpoint: &Path,
    users: Option<BorrowedFd<'_>>,
) -> Result<Source, CopyError> {
    let take = || -> io::Result<Source> {
        let tree = match &mount.source {
            ViewSource::Image(layers) => image(layers, mount.subpath.as_deref(), mountpoint, None)?,
            ViewSource::Path(path) => {
                let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
                let held = nix::fcntl::open(path, flags, Mode::empty())?;
                let within = match &mount.subpath {
                    None => held,
                    Some(subpath) => root_path::open(held.as_fd(), subpath, libc::O_PATH, Links::Follow)?,
                };
                clone_tree(Some(within.as_fd()), c"", mount.recursive)?
            }
        };
        if let (Some(users), ViewSource::Path(_)) = (users.filter(|_| mount.mapped), &mount.source) {
            map_owners(tree.as_fd(), users, mount.recursive)?;
        }
        let kind = fstat(&tree)?.st_mode & libc::S_IFMT;
        Ok(Source { tree, is_directory: kind == libc::S_IFDIR })
    };
    take().map_err(|source| mount.failure(id, source))
}

fn mounted(tree: &OwnedFd, mountpoint: &Path) -> io::Result<OwnedFd> {
    let target = File::open(mountpoint)?;
    move_mount(tree.as_fd(), target.as_fd())?;
    // Reopen it to get the mount's root rather than the directory underneath.
    Ok(File::open(mountpoint)?.into())
}

fn mount_overlay(directories: &OverlayDirectories, mountpoint: &Path) -> io::Result<OwnedFd> {
    directories.allow_mount()?;
    let root = Root {
        lower: directories.lower.clone(),
        upper: directories.upper.clone(),
        work: directories.work.clone(),
        mountpoint: mountpoint.to_owned(),
        read_only: false,
        // The copying thread is not a container process, so it needs no label.
        label: None,
        volatile: false,
    };
    mounted(&overlay(&root)?, mountpoint)
}

/// Mounts the container's layers under a tmpfs upper layer, so that mountpoints can be created without changing the
/// container.
fn mount_read(directories: &OverlayDirectories, mountpoint: &Path) -> io::Result<OwnedFd> {
    let context = FilesystemContext::open("tmpfs")?;
    context.set("mode", c"700")?;
    mounted(&context.mount(0)?, mountpoint)?;
    let (upper, work) = (mountpoint.join("upper"), mountpoint.join("work"));
    fs::create_dir(&upper)?;
    fs::create_dir(&work)?;
    // The merged root has the topmost directory's mode and owner.
    let found = fs::metadata(&directories.upper)?;
    std::os::unix::fs::chown(&upper, Some(found.uid()), Some(found.gid()))?;
    fs::set_permissions(&upper, fs::Permissions::from_mode(found.mode() & 0o7777))?;
    let mut lower = vec![directories.upper.clone()];
    lower.extend(directories.lower.iter().cloned());
    mount_overlay(&OverlayDirectories { lower, upper, work }, mountpoint)
}

/// Attaches a mount in the view, as a container start would.
fn attach(
    id: &ContainerId,
    root: BorrowedFd<'_>,
    mount: &ViewMount,
    source: &Source,
    is_running: bool,
) -> Result<(), CopyError> {
    let attach = || -> io::Result<()> {
        let make = if source.is_directory { Make::Directory } else { Make::File };
        let target = if is_running {
            match root_path::open(root, &mount.target, libc::O_PATH, Links::Follow) {
                // The container has moved the mountpoint.
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
                found => found?,
            }
        } else {
            root_path::open_or_make(root, &mount.target, make, Links::Follow)?
        };
        let target_is_directory = fstat(&target)?.st_mode & libc::S_IFMT == libc::S_IFDIR;
        if target_is_directory != source.is_directory {
            return Err(io::Error::other("one path is a directory and the other is not"));
        }
        let attributes = if mount.read_only { libc::MOUNT_ATTR_RDONLY } else { 0 };
        mount_setattr(source.tree.as_fd(), attributes, libc::MS_SLAVE, mount.recursive)?;
        move_mount(source.tree.as_fd(), target.as_fd())
    };
    attach().map_err(|source| mount.failure(id, source))
}
