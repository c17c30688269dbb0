//! PID, mount and network namespaces around a run. With their end the kernel removes all daemons, containers, mounts
//! and interfaces, however the run ended. Only a directory and cgroups are left to remove.

use std::path::Path;
use std::process::{Command, ExitCode};
use std::{env, fs, io, thread};

use nix::mount::{MsFlags, mount};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::{Pid, geteuid};

use crate::client::poll;

const CGROUPS: &str = "/sys/fs/cgroup";

/// The cgroup of all containers of the run that has this directory.
pub fn cgroup(directory: &Path) -> String {
    directory.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Runs this program again in new namespaces, and cleans up after it.
pub fn run_self() -> io::Result<ExitCode> {
    if !geteuid().is_root() {
        return Err(io::Error::other("the daemons need root: use `make differential` or sudo"));
    }
    // Not in TMPDIR, which may be too long for the paths of sockets.
    let directory = tempfile::Builder::new().prefix("differential").tempdir_in("/var/tmp")?;
    let mut child = Command::new("unshare")
        .args(["--pid", "--kill-child", "--mount-proc", "--net", "--ipc", "--uts"])
        // The shell stays as process 1, and reaps the orphaned shims.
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

/// Returns whether the group is gone.
fn remove_cgroup(group: &Path) -> bool {
    let Ok(entries) = fs::read_dir(group) else { return true };
    for entry in entries.flatten() {
        if entry.file_name() == "freezer.state" {
            // With version 1, a paused container dies only when it is thawed. A failure shows as a group that stays.
            fs::write(entry.path(), "THAWED").ok();
        } else if entry.path().is_dir() {
            remove_cgroup(&entry.path());
        }
    }
    fs::remove_dir(group).is_ok()
}

/// In the namespaces: hides the sockets of the machine's own daemons, and its DNS settings, on which results depend.
pub fn prepare(directory: &Path) -> io::Result<()> {
    // Both daemons sync their file system often. On a disk, each sync would wait for the writes of all other programs.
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
