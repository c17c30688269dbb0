//! Remounts sockets in running containers. A bind mount pins the original inode, and each daemon start creates a new
//! socket.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::stat::fstat;
use nix::unistd::fchdir;
use stack_shim::mount_calls::{c_string, clone_tree, map_owners, mount_setattr, move_mount};
use stack_shim::root_path::{self, Links};

use super::Engine;
use crate::container::{ContainerMount, ContainerMountSource, ContainerState};

impl Engine {
    /// Remounts the current socket in running containers that mount one of these paths. Blocks.
    pub fn renew_socket_mounts(&self, sockets: &[PathBuf]) {
        for container in self.list() {
            let ContainerState::Running { pid, .. } = container.state else { continue };
            for mount in &container.config.mounts {
                let ContainerMountSource::Bind { path, mapped, .. } = &mount.source else { continue };
                if !sockets.contains(path) {
                    continue;
                }
                // Use a throwaway thread, so that no other work runs in the container's namespace.
                let renewed = std::thread::scope(|scope| scope.spawn(|| renew(pid, path, mount, *mapped)).join());
                if let Err(error) = renewed.unwrap_or_else(|_| Err(io::Error::other("its thread panicked"))) {
                    let (container, socket) = (&container.name, path.display());
                    tracing::warn!(container, %socket, error = stack_faults::full_text(&error), "could not remount the Docker socket of a container: restart the container");
                }
            }
        }
    }
}

fn renew(pid: i32, socket: &Path, mount: &ContainerMount, mapped: bool) -> io::Result<()> {
    let root = File::open(format!("/proc/{pid}/root"))?;
    let target = || root_path::open(root.as_fd(), &mount.target, libc::O_PATH, Links::Follow);
    let previous = target()?;
    let status = fstat(&previous)?;
    if status.st_mode & libc::S_IFMT != libc::S_IFSOCK || status.st_nlink > 0 {
        return Ok(());
    }
    let tree = clone_tree(None, &c_string(socket.as_os_str().as_bytes())?, false)?;
    let users = format!("/proc/{pid}/ns/user");
    if mapped && std::fs::read_link(&users)? != std::fs::read_link("/proc/self/ns/user")? {
        map_owners(tree.as_fd(), File::open(users)?.as_fd(), false)?;
    }
    mount_setattr(tree.as_fd(), if mount.read_only { libc::MOUNT_ATTR_RDONLY } else { 0 }, libc::MS_PRIVATE, false)?;
    let (namespace, descriptors) = (File::open(format!("/proc/{pid}/ns/mnt"))?, File::open("/proc/self/fd")?);
    // A thread can only switch mount namespaces if it does not share its file system attributes.
    unshare(CloneFlags::CLONE_FS)?;
    setns(&namespace, CloneFlags::CLONE_NEWNS)?;
    // Nothing can be mounted on a deleted file. Address it by descriptor, so that the container cannot redirect the
    // path.
    fchdir(&descriptors)?;
    umount2(previous.as_raw_fd().to_string().as_str(), MntFlags::MNT_DETACH)?;
    move_mount(tree.as_fd(), target()?.as_fd())
}
