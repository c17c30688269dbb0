//! PID, mount and network namespaces around a run. When they end, the kernel removes all daemons, containers, mounts
//! and interfaces, regardless of how the run ended. Only a directory and cgroups need cleanup.

use std::path::Path;
use std::process::{Command, ExitCode};
use std::{env, fs, io, thread};

use nix::mount::{MsFlags, mount};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::{Pid, geteuid};

use crate::client::poll;

const CGROUPS: &str = "/sys/fs/cgroup";

/// The cgroup for all containers of the run that uses this directory.
pub fn cgroup(directory: &Path) -> String {
    directory.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Re-executes this program in new namespaces and cleans up afterwards.
pub fn run_self() -> io::Result<ExitCode> {
    if !geteuid().is_root() {
        return Err(io::Error::other("the daemons need root: use `make differential` or sudo"));
    }
    // Avoid TMPDIR, which may be too long for socket paths.
    let directory = tempfile::Builder::new().prefix("differential").tempdir_in("/var/tmp")?;
    let mut child = Command::new("unshare")
        .args(["--pid", "--kill-child", "--mount-proc", "--net", "--ipc", "--uts"])
        // The shell remains PID 1 and reaps orphaned shims.
        .args(["sh", "-c", "\"$@\"; exit $?", "sh"])
        .arg(env::current_exe()?)
        .args(env::args_os().skip(1))
        .arg("--sandbox")
        .arg(directory.path())
        .spawn()?;
    let signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP]);
    signals.thread_block()?;
    let pid = Pid::from_raw(child.id().cast_signed());
    thread::spawn(move || signals.wait().and_then(|_| kill(pid, Signal::SIGKILL)));
    let status = child.wait()?;

    let name = cgroup(directory.path());
    let mut groups = vec![Path::new(CGROUPS).join(&name)];
    groups.extend(fs::read_dir(CGROUPS)?.flatten().map(|hierarchy| hierarchy.path().join(&name)));
    poll("the removal of the cgroups", || {
        Ok((groups.iter().filter(|group| !remove_cgroup(group)).count() == 0).then_some(()))
    })?;
    directory.close()?;
    Ok(ExitCode::from(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(2)))
}

/// Returns whether the cgroup was removed.
fn remove_cgroup(group: &Path) -> bool {
    let Ok(entries) = fs::read_dir(group) else { return true };
    for entry in entries.flatten() {
        if entry.file_name() == "freezer.state" {
            // With cgroup v1, a paused container dies only once it is thawed. A failure here shows up as a leftover
            // cgroup.
            fs::write(entry.path(), "THAWED").ok();
        } else if entry.path().is_dir() {
            remove_cgroup(&entry.path());
        }
    }
    fs::remove_dir(group).is_ok()
}

/// Runs inside the namespaces. Hides the sockets of the machine's own daemons, and its DNS settings, which affect
/// results.
pub fn prepare(directory: &Path) -> io::Result<()> {
    // Use tmpfs, because both daemons sync often and on a disk each sync would wait for other programs' writes.
    mount(Some("tmpfs"), directory, Some("tmpfs"), MsFlags::empty(), Some("mode=755"))?;
    let resolv_conf = fs::canonicalize("/etc/resolv.conf")?;
    mount(Some("tmpfs"), "/run", Some("tmpfs"), MsFlags::empty(), Some("mode=755"))?;
    if let Some(parent) = resolv_conf.parent().filter(|parent| parent.starts_with("/run")) {
        fs::create_dir_all(parent)?;
        fs::write(&resolv_conf, "")?;
    }
    let fixed = directory.join("resolv.conf");
    fs::write(&fixed, "nameserver 192.0.2.53\nsearch host.test\n")?;
    mount(Some(&fixed), &resolv_conf, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
    Ok(())
}
