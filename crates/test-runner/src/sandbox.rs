//! Isolates a test from the machine and from other tests.

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::{env, io};

use nix::libc;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use nix::sys::statvfs::{FsFlags, statvfs};
use stack_netlink::Rtnetlink;

/// Moves this process into a network namespace that has only loopback.
pub fn isolate_network() -> io::Result<()> {
    unshare(CloneFlags::CLONE_NEWNET)?;
    Rtnetlink::open().and_then(|socket| socket.set_up("lo")).map_err(io::Error::other)
}

/// Moves this process into a mount namespace in which the checkout is read-only, so that root leaves no file there.
pub fn protect_checkout() -> io::Result<()> {
    const NONE: Option<&str> = None;
    let checkout = stack_testenv::repository();
    unshare(CloneFlags::CLONE_NEWNS)?;
    mount(NONE, "/", NONE, MsFlags::MS_REC | MsFlags::MS_PRIVATE, NONE)?;
    mount(Some(checkout), checkout, NONE, MsFlags::MS_BIND | MsFlags::MS_REC, NONE)?;
    let mut flags = MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY;
    // Preserve the current flags, which a remount would clear.
    let present = statvfs(checkout)?.flags();
    flags.set(MsFlags::MS_NOSUID, present.contains(FsFlags::ST_NOSUID));
    flags.set(MsFlags::MS_NODEV, present.contains(FsFlags::ST_NODEV));
    mount(NONE, checkout, NONE, flags, NONE)?;
    // The working directory still refers to the underlying mount, so re-enter it.
    env::set_current_dir(env::current_dir()?)
}

/// Runs the test as the user who invoked sudo, or as root without capabilities, so a lowest-tier test that needs
/// privileges also fails in `make test`. Only the former catches a test that chowns files to root.
pub fn drop_privileges(test: &mut Command, directory: &Path) -> io::Result<()> {
    let id = |name| env::var(name).ok()?.parse::<u32>().ok().filter(|id| *id != 0);
    if let Some((user, group)) = id("SUDO_UID").zip(id("SUDO_GID")) {
        std::os::unix::fs::chown(directory, Some(user), Some(group))?;
        test.uid(user).gid(group);
        return Ok(());
    }
    // SAFETY: the call takes no pointers. With this bit, root gains no capabilities from `execve`.
    match unsafe { libc::prctl(libc::PR_SET_SECUREBITS, libc::SECBIT_NOROOT) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Removes the variables that would send a client of the test to the developer's own daemon, cluster, agent or proxy.
pub fn clean_environment(test: &mut Command, keep_proxies: bool) {
    let is_foreign = |name: &OsString| {
        let name = name.to_string_lossy().to_uppercase();
        ["DOCKER_", "COMPOSE_", "BUILDX_", "BUILDKIT_", "XDG_"].iter().any(|prefix| name.starts_with(prefix))
            && name != "DOCKER_REFERENCE"
            || ["STACK_CONTEXT", "STACK_SOCKET", "STACK_CONFIG_DIR", "SSH_AUTH_SOCK"].contains(&name.as_str())
            || name.ends_with("_PROXY") && !keep_proxies
    };
    for name in env::vars_os().map(|(name, _)| name).filter(is_foreign) {
        test.env_remove(name);
    }
}
