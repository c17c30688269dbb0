//! Actions on one host: start, stop, disconnect, kill or start its daemon.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::Serialize;

use super::cgroups::{CgroupError, Hierarchies, wait_until};
use super::plan::{Cluster, Host};
use super::process::Identity;
use super::supervisor::{self, Launcher, SupervisorError};
use super::wiring::{self, WiringError};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum HostState {
    /// Running and connected to the other hosts.
    Running,
    /// Its processes are frozen.
    Paused,
    /// Running but disconnected from the other hosts.
    Partitioned,
    /// The host is powered off and has no processes.
    Dead,
}

impl HostState {
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Partitioned => "partitioned",
            Self::Dead => "dead",
        }
    }
}

/// A failed operation on a host.
#[derive(Debug, thiserror::Error)]
pub enum HostError {
    #[error("could not {what} {}", path.display())]
    File {
        /// The failed action, as a verb phrase.
        what: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("{host} is powered off; `stack dev restart {host}` powers it on")]
    Dead { host: String },
    /// The host's supervisor exited or is not responding.
    #[error("{host} failed to start; the end of {}:\n{tail}", log.display())]
    Silent {
        host: String,
        /// The supervisor's log file.
        log: PathBuf,
        tail: String,
    },
    #[error("stackd on {host} (process {pid}) did not exit")]
    DaemonStillRunning { host: String, pid: i32 },
    #[error("could not signal process {pid} of {host}")]
    Signal { host: String, pid: i32, source: Errno },
    #[error(transparent)]
    Cgroup(#[from] CgroupError),
    #[error(transparent)]
    Wiring(#[from] WiringError),
    #[error(transparent)]
    Supervisor(#[from] SupervisorError),
}

/// The last lines of a log, for error messages.
#[must_use]
pub fn tail(log: &Path) -> String {
    let text = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<&str> = text.lines().collect();
    let kept = &lines[lines.len().saturating_sub(20)..];
    if kept.is_empty() { "(nothing)".to_owned() } else { kept.join("\n") }
}

/// Powers a host on: sets up its directories, cgroups, namespaces, supervisor, link and daemon. Existing state is kept.
///
/// # Errors
/// After a failure, [`power_off`] cleans up the partial setup.
pub async fn boot(
    hierarchies: &Hierarchies,
    launcher: &Launcher,
    cluster: &Cluster,
    host: &Host,
) -> Result<Pid, HostError> {
    clear_run_directory(host)?;
    for directory in [&host.directory, &host.state_directory(), &host.run_directory(), &host.log_directory()] {
        let made = DirBuilder::new().recursive(true).mode(0o700).create(directory);
        made.map_err(|source| HostError::File { what: "make", path: directory.clone(), source })?;
    }
    let file = host.configuration_file();
    // A reboot keeps the edits of the operator, such as the key for encryption at rest.
    if !file.exists() {
        let written = fs::write(&file, cluster.configuration(host));
        written.map_err(|source| HostError::File { what: "write", path: file, source })?;
    }
    hierarchies.make(&host.daemon_cgroup())?;
    hierarchies.make(&host.container_cgroup())?;
    let pid = supervisor::launch(launcher, cluster, host, &hierarchies.member_files(&host.daemon_cgroup()))?;
    let namespace = PathBuf::from(format!("/proc/{pid}/ns/net"));
    let netns = File::open(&namespace).map_err(|source| HostError::File { what: "open", path: namespace, source })?;
    wiring::wire(cluster, host, &netns)?;
    let identity = Identity::of(pid.as_raw()).ok();
    let answered = wait_until(|| supervisor::is_up(host) || identity.is_none_or(|identity| !identity.is_alive()));
    if !answered || !supervisor::is_up(host) {
        let log = host.log_directory().join("host.log");
        return Err(HostError::Silent { host: host.name.clone(), tail: tail(&log), log });
    }
    Ok(supervisor::start_daemon(host)?)
}

/// On a real host the run directory is a tmpfs; emulate that by clearing it.
fn clear_run_directory(host: &Host) -> Result<(), HostError> {
    let path = host.run_directory();
    match fs::remove_dir_all(&path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(HostError::File { what: "clear", path, source }),
        _ => Ok(()),
    }
}

/// Powers a host off: kills all processes at once, which also removes its mounts and namespaces. Its state is kept.
///
/// # Errors
/// Stops at the first failure; calling it again resumes.
pub async fn power_off(hierarchies: &Hierarchies, host: &Host) -> Result<(), HostError> {
    // Dying processes close their connections, which a power cut does not. Frozen ones do not see their link go.
    let _ = hierarchies.freeze(&host.cgroup, true);
    let unplugged = wiring::remove_link(&host.link);
    hierarchies.kill(&host.cgroup)?;
    unplugged?;
    hierarchies.remove(&host.cgroup)?;
    clear_run_directory(host)
}

/// The current state of a host.
pub async fn state(hierarchies: &Hierarchies, host: &Host) -> Result<HostState, HostError> {
    Ok(if hierarchies.processes(&host.cgroup).is_empty() {
        HostState::Dead
    } else if hierarchies.is_frozen(&host.cgroup) {
        HostState::Paused
    } else if wiring::is_partitioned(&host.link)? {
        HostState::Partitioned
    } else {
        HostState::Running
    })
}

/// The host's daemon process, if it is running.
#[must_use]
pub fn daemon(host: &Host) -> Option<Identity> {
    Identity::read(&supervisor::daemon_file(host))
}

/// Whether the daemon has exited, and the supervisor has added its exit status to the log.
#[must_use]
pub fn is_daemon_reaped(host: &Host) -> bool {
    !supervisor::daemon_file(host).exists()
}

/// Stops only a host's daemon, either immediately or gracefully as in an upgrade. Succeeds if it is not running.
pub fn end_daemon(host: &Host, at_once: bool) -> Result<(), HostError> {
    let Some(identity) = daemon(host) else { return Ok(()) };
    let signal = if at_once { Signal::SIGKILL } else { Signal::SIGTERM };
    match kill(Pid::from_raw(identity.pid), signal) {
        Ok(()) | Err(Errno::ESRCH) => {}
        Err(source) => return Err(HostError::Signal { host: host.name.clone(), pid: identity.pid, source }),
    }
    // The supervisor removes the file after reaping the daemon; only then can the next one start.
    let file = supervisor::daemon_file(host);
    if wait_until(|| !identity.is_alive() && (!file.exists() || daemon(host).is_some())) {
        Ok(())
    } else {
        Err(HostError::DaemonStillRunning { host: host.name.clone(), pid: identity.pid })
    }
}

/// Fails if the host is powered off.
pub fn ensure_alive(hierarchies: &Hierarchies, host: &Host) -> Result<(), HostError> {
    if hierarchies.processes(&host.cgroup).is_empty() {
        Err(HostError::Dead { host: host.name.clone() })
    } else {
        Ok(())
    }
}
