//! Ends a trial that is not accepted in time, and has the installed daemon started again. It is a process of the previous
//! program, so it needs nothing of the new one.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use nix::fcntl::{Flock, FlockArg};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, getppid};
use serde::{Deserialize, Serialize};
use stack_model::upgrade::DAEMON;

use super::installation::{Installation, Verdict};

pub const FLAG: &str = "--upgrade-watchdog";
/// In the run directory. The supervisor of `stack dev` reads it too.
const PID_FILE: &str = "upgrade-watchdog.pid";
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// From SIGTERM to SIGKILL.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The time that a service manager has to restart the daemon by itself.
const RESTART_DELAY: Duration = Duration::from_secs(2);

/// The first argument after [`FLAG`]. The command line of the daemon follows.
#[derive(Debug, Serialize, Deserialize)]
pub struct Watch {
    /// The parent of the watchdog, also after it has executed the new program.
    pub pid: i32,
    pub program: PathBuf,
    pub state_directory: PathBuf,
    pub timeout: Duration,
}

pub fn spawn(watch: &Watch, run_directory: &Path) -> io::Result<()> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("stackd-watchdog").arg(FLAG).arg(serde_json::to_string(watch)?).args(std::env::args_os());
    let pid = command.stdin(Stdio::null()).process_group(0).spawn()?.id();
    stack_durable::write_unsynced(&run_directory.join(PID_FILE), stack_durable::PUBLIC, pid.to_string().as_bytes())
}

/// Collects the exit status of the watchdog, which has become a child of the new daemon.
pub fn reap(run_directory: &Path) {
    let path = run_directory.join(PID_FILE);
    let Some(pid) = fs::read_to_string(&path).ok().and_then(|text| text.parse().ok()) else { return };
    // A file that stays names a process that has ended.
    let _ = fs::remove_file(path);
    std::thread::spawn(move || nix::sys::wait::waitpid(Pid::from_raw(pid), None));
}

/// Returns when the trial is accepted, or a service manager has the daemon. Otherwise this process becomes the daemon.
pub fn run(mut arguments: impl Iterator<Item = OsString>) -> io::Result<()> {
    let watch: Watch = serde_json::from_slice(arguments.next().unwrap_or_default().as_encoded_bytes())?;
    let (installation, daemon) = (Installation::of(&watch.program), Pid::from_raw(watch.pid));
    let has_exited = || getppid() != daemon;
    wait_until(watch.timeout, || has_exited() || installation.trial().is_none());
    let verdict = if has_exited() { Verdict::Exited } else { Verdict::TimedOut };
    match installation.decide(verdict) {
        Ok(false) => return Ok(()),
        Ok(true) => {}
        // The installed daemon ends the trial at its start.
        Err(error) => tracing::warn!(%error, "could not record the end of the trial"),
    }
    tracing::error!(?verdict, "the new daemon has not returned to the cluster: starting the previous one");
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        if !has_exited() {
            // It fails only if the daemon has just exited.
            let _ = kill(daemon, signal);
            wait_until(STOP_TIMEOUT, has_exited);
        }
    }
    sleep(RESTART_DELAY);
    if let Some(unit) = systemd_unit() {
        // systemd restarts the daemon, except after exit code 2. A unit that the operator has stopped has not failed.
        let systemctl = |verb: &str| Command::new("systemctl").args([verb, "--quiet", &unit]).status();
        return if systemctl("is-failed")?.success() { systemctl("start").map(drop) } else { Ok(()) };
    }
    if is_locked(&watch.state_directory) {
        return Ok(());
    }
    let mut command = Command::new(installation.installed.join(DAEMON));
    Err(command.arg0(arguments.next().unwrap_or_else(|| DAEMON.into())).args(arguments).exec())
}

fn wait_until(timeout: Duration, is_done: impl Fn() -> bool) {
    let started = Instant::now();
    while !is_done() && started.elapsed() < timeout {
        sleep(POLL_INTERVAL);
    }
}

/// Whether another daemon runs.
fn is_locked(state_directory: &Path) -> bool {
    let lock = File::open(state_directory.join("stackd.lock"));
    lock.is_ok_and(|file| Flock::lock(file, FlockArg::LockExclusiveNonblock).is_err())
}

fn systemd_unit() -> Option<String> {
    std::env::var_os("NOTIFY_SOCKET")?;
    unit_of(&fs::read_to_string("/proc/self/cgroup").ok()?).map(str::to_owned)
}

/// Pure. The service in the text of `/proc/self/cgroup`. Only the unified hierarchy and that of systemd are sure to name it.
fn unit_of(cgroups: &str) -> Option<&str> {
    let lines = cgroups.lines().filter(|line| line.starts_with("0::") || line.contains(":name=systemd:"));
    lines.flat_map(|line| line.rsplit('/')).find(|name| name.ends_with(".service"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_unit_is_found_in_both_versions_of_cgroups() {
        assert_eq!(unit_of("0::/system.slice/stackd.service/daemon\n"), Some("stackd.service"));
        assert_eq!(unit_of("4:cpu:/a.service\n1:name=systemd:/system.slice/stackd.service\n"), Some("stackd.service"));
        assert_eq!(unit_of("0::/user.slice/session-1.scope\n"), None);
    }
}
