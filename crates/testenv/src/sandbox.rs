//! PID, mount and network namespaces around a run. When they end, the kernel removes all daemons, containers, mounts
//! and interfaces, regardless of how the run ended. Only a directory and cgroups need cleanup.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};
use std::{env, fs, io, thread};

use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::{Pid, geteuid};

use crate::namespaced::TIMEOUT;

const CGROUPS: &str = "/sys/fs/cgroup";

/// The cgroup for all containers of the run that uses this directory. Other cgroups of the run have it in their names.
pub fn cgroup(directory: &Path) -> String {
    directory.file_name().unwrap_or_default().to_string_lossy().to_lowercase()
}

/// Re-executes this program in new namespaces, with `--sandbox` and a new directory, and cleans up afterwards.
pub fn run_self(parent: &Path, prefix: &str) -> io::Result<ExitCode> {
    if !geteuid().is_root() {
        return Err(io::Error::other("the daemons need root: use make or sudo"));
    }
    let directory = tempfile::Builder::new().prefix(prefix).tempdir_in(parent)?;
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

    remove_cgroups(&cgroup(directory.path()))?;
    directory.close()?;
    Ok(ExitCode::from(status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(2)))
}

/// The deepest are those of `stack dev` with cgroup v1: `HIERARCHY/stack-dev/NAME`.
fn remove_cgroups(name: &str) -> io::Result<()> {
    let with_children =
        |path: PathBuf| fs::read_dir(&path).into_iter().flatten().flatten().map(|entry| entry.path()).chain([path]);
    let all = with_children(CGROUPS.into()).flat_map(with_children).flat_map(with_children);
    let mut groups: Vec<_> = all.filter(|group| group.to_string_lossy().contains(name)).collect();
    let start = Instant::now();
    while start.elapsed() < TIMEOUT {
        groups.retain(|group| !remove_cgroup(group));
        if groups.is_empty() {
            return Ok(());
        }
        thread::sleep(Duration::from_millis(50));
    }
    Err(io::Error::other(format!("cannot remove the cgroups {groups:?}")))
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
