//! The init process of a host. It starts `stackd`, reaps orphans and serves CLI requests. It runs in the host's
//! namespaces and cgroup.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead, BufReader, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::Pid;
use parking_lot::Mutex;

use super::cgroups::wait_until;
use super::plan::{Cluster, Host};
use super::process::Identity;

/// How long the CLI waits for a supervisor to respond.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A failed supervisor operation.
#[derive(Debug, thiserror::Error)]
#[error("the supervisor of {host} could not {what}")]
pub struct SupervisorError {
    pub host: String,
    /// The failed action, as a verb phrase.
    pub what: String,
    pub source: io::Error,
}

/// The supervisor's state for its daemon.
struct Daemon {
    /// Set while the daemon is running.
    pid: Option<i32>,
    /// Wakes the reaper when a new child is started.
    started: Sender<()>,
}

/// The file in which the supervisor records the daemon's process identity.
#[must_use]
pub fn daemon_file(host: &Host) -> PathBuf {
    host.run_directory().join("stackd.pid")
}

/// Runs until the host is powered off.
///
/// # Errors
/// Fails if it cannot listen for CLI requests.
pub fn supervise(cluster: &Cluster, host: &Host) -> Result<(), SupervisorError> {
    let failed = |what: &str| {
        let (host, what) = (host.name.clone(), what.to_owned());
        move |source| SupervisorError { host, what, source }
    };
    // Reap orphans, such as shims after stackd dies, as init does on a real host.
    nix::sys::prctl::set_child_subreaper(true).map_err(|errno| failed("become a child subreaper")(errno.into()))?;
    use_reachable_name_servers().map_err(failed("configure reachable nameservers"))?;
    let listener = UnixListener::bind(host.control_socket()).map_err(failed("listen for the CLI"))?;
    let (started, starts) = channel();
    let daemon = Arc::new(Mutex::new(Daemon { pid: None, started }));
    let reaper = Arc::clone(&daemon);
    let (file, log) = (daemon_file(host), daemon_log(host));
    std::thread::Builder::new()
        .name("reaper".to_owned())
        .spawn(move || reap(&reaper, &starts, &file, &log))
        .map_err(failed("start its reaper"))?;
    for stream in listener.incoming() {
        match stream.and_then(|stream| respond(&stream, cluster, host, &daemon)) {
            Ok(()) => {}
            // A disconnected client must not take the host down.
            Err(error) => tracing::warn!(host = host.name, %error, "could not respond to a CLI request"),
        }
    }
    Ok(())
}

fn daemon_log(host: &Host) -> PathBuf {
    host.log_directory().join("stackd.log")
}

/// Appends the daemon's exit status to its log, where users look for the reason.
fn note_end(log: &Path, status: WaitStatus) {
    let how = match status {
        WaitStatus::Exited(_, code) => format!("it exited with {code}"),
        WaitStatus::Signaled(_, signal, _) => format!("it was killed by {signal}"),
        _ => return,
    };
    // Ignore write errors: waiters still see the daemon exit.
    let _ = OpenOptions::new().create(true).append(true).open(log).and_then(|mut log| writeln!(log, "(stackd: {how})"));
}

fn reap(daemon: &Mutex<Daemon>, starts: &Receiver<()>, file: &Path, log: &Path) {
    loop {
        match waitpid(None, None) {
            Ok(status @ (WaitStatus::Exited(pid, _) | WaitStatus::Signaled(pid, _, _))) => {
                let mut daemon = daemon.lock();
                if daemon.pid == Some(pid.as_raw()) {
                    let next = successor(file);
                    daemon.pid = next.map(|next| next.pid);
                    note_end(log, status);
                    // If this fails, readers still detect that the recorded process is gone.
                    let _ = next.map_or_else(|| fs::remove_file(file), |next| next.write(file));
                }
            }
            Ok(_) | Err(Errno::EINTR) => {}
            // No children: block until one is started.
            Err(_) => {
                if starts.recv().is_err() {
                    return;
                }
            }
        }
    }
}

fn respond(stream: &UnixStream, cluster: &Cluster, host: &Host, daemon: &Mutex<Daemon>) -> io::Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    let reply = match line.trim() {
        "start" => match start(cluster, host, daemon) {
            Ok(pid) => format!("pid {pid}\n"),
            Err(error) => format!("error {error}\n"),
        },
        "ping" => "here\n".to_owned(),
        other => format!("error unknown command `{other}`: expected `start` or `ping`\n"),
    };
    let mut stream = stream;
    stream.write_all(reply.as_bytes())
}

/// Starts the daemon unless it is running.
fn start(cluster: &Cluster, host: &Host, daemon: &Mutex<Daemon>) -> io::Result<i32> {
    // A killed daemon appears dead before its last thread exits, but still holds its locks and ports. Wait until it has
    // been reaped.
    if !wait_until(|| daemon.lock().pid.is_none() || Identity::read(&daemon_file(host)).is_some()) {
        return Err(io::Error::other("the previous stackd did not exit"));
    }
    let mut daemon = daemon.lock();
    if let Some(pid) = daemon.pid {
        return Ok(pid);
    }
    let log = OpenOptions::new().create(true).append(true).open(daemon_log(host))?;
    let child = daemon_command(cluster, host)
        .arg("--config")
        .arg(host.configuration_file())
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .process_group(0)
        .spawn()?;
    let pid = i32::try_from(child.id()).map_err(io::Error::other)?;
    daemon.pid = Some(pid);
    Identity::of(pid)?.write(&daemon_file(host))?;
    // The reaper lives as long as this process.
    let _ = daemon.started.send(());
    Ok(pid)
}

/// A host runs the programs in its directory `bin`, if it has one. An upgrade must not replace those of the machine.
fn daemon_command(cluster: &Cluster, host: &Host) -> Command {
    let own = host.directory.join("bin");
    let has_own = own.join("stackd").exists();
    let mut command = Command::new(if has_own { own.join("stackd") } else { cluster.stackd.clone() });
    if has_own {
        command.arg("--shim").arg(own.join("stack-shim"));
    } else {
        command.env("STACK_SHARED_PROGRAMS", "1");
    }
    command
}

/// The watchdog of an upgrade becomes the previous daemon if the new one exits.
fn successor(file: &Path) -> Option<Identity> {
    let watchdog = file.with_file_name("upgrade-watchdog.pid");
    let pid = fs::read_to_string(&watchdog).ok()?.parse().ok()?;
    fs::remove_file(watchdog).ok()?;
    Identity::of(pid).ok().filter(|identity| identity.is_alive())
}

/// A loopback resolver is unreachable from another network namespace, so use its upstream servers.
fn use_reachable_name_servers() -> io::Result<()> {
    const BEHIND_SYSTEMD_RESOLVED: &str = "/run/systemd/resolve/resolv.conf";
    let present = fs::read_to_string("/etc/resolv.conf").unwrap_or_default();
    let servers: Vec<&str> =
        present.lines().filter_map(|line| line.strip_prefix("nameserver")).map(str::trim).collect();
    let unreachable = !servers.is_empty() && servers.iter().all(|server| server.starts_with("127."));
    if !unreachable || !Path::new(BEHIND_SYSTEMD_RESOLVED).exists() {
        return Ok(());
    }
    let flags = nix::mount::MsFlags::MS_BIND;
    let nothing: Option<&str> = None;
    nix::mount::mount(Some(BEHIND_SYSTEMD_RESOLVED), "/etc/resolv.conf", nothing, flags, nothing)
        .map_err(io::Error::from)
}

/// Sends one line to a host's supervisor and returns the response.
fn call(host: &Host, line: &str) -> io::Result<String> {
    let mut stream = UnixStream::connect(host.control_socket())?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(format!("{line}\n").as_bytes())?;
    let mut reply = String::new();
    BufReader::new(stream).read_line(&mut reply)?;
    match reply.trim().strip_prefix("error ") {
        Some(reason) => Err(io::Error::other(reason.to_owned())),
        None => Ok(reply.trim().to_owned()),
    }
}

/// Whether the host's supervisor responds.
#[must_use]
pub fn is_up(host: &Host) -> bool {
    call(host, "ping").is_ok()
}

/// Asks the supervisor to start the daemon unless it is running.
pub fn start_daemon(host: &Host) -> Result<Pid, SupervisorError> {
    let failed = |source| SupervisorError { host: host.name.clone(), what: "start stackd".to_owned(), source };
    let reply = call(host, "start").map_err(failed)?;
    let pid = reply.strip_prefix("pid ").and_then(|pid| pid.parse().ok());
    pid.map(Pid::from_raw).ok_or_else(|| failed(io::Error::other(format!("it responded with `{reply}`"))))
}

/// The binary that runs as a host's init process, and the arguments that precede the host-specific ones.
#[derive(Debug, Clone)]
pub struct Launcher {
    /// The path of the `stack` binary.
    pub program: PathBuf,
    /// The subcommand: `dev host`.
    pub arguments: Vec<String>,
}

/// Starts a host's supervisor in new namespaces and in the host's cgroups.
pub fn launch(
    launcher: &Launcher,
    cluster: &Cluster,
    host: &Host,
    members: &[PathBuf],
) -> Result<Pid, SupervisorError> {
    let failed = |what: &str| {
        let (host, what) = (host.name.clone(), what.to_owned());
        move |source| SupervisorError { host, what, source }
    };
    let log = OpenOptions::new()
        .create(true)
        .append(true)
        .open(host.log_directory().join("host.log"))
        .map_err(failed("open its log"))?;
    let log_too = log.try_clone().map_err(failed("open its log"))?;
    let cgroups = members
        .iter()
        .map(|path| OpenOptions::new().write(true).open(path))
        .collect::<io::Result<Vec<File>>>()
        .map_err(failed("enter its cgroups"))?;
    let hostname = host.name.clone();
    let mut command = Command::new(&launcher.program);
    command
        .args(&launcher.arguments)
        .arg(&cluster.directory)
        .arg(&host.name)
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(log_too)
        .current_dir("/");
    // SAFETY: between fork and exec only system calls are made; nothing is allocated and no lock is taken.
    unsafe {
        command.pre_exec(move || {
            use nix::mount::{MsFlags, mount};
            use nix::sched::{CloneFlags, unshare};
            nix::unistd::setsid()?;
            for mut cgroup in &cgroups {
                // Writing 0 moves the writing process (cgroups(7)).
                cgroup.write_all(b"0")?;
            }
            unshare(CloneFlags::CLONE_NEWNET | CloneFlags::CLONE_NEWNS | CloneFlags::CLONE_NEWUTS)?;
            let nothing: Option<&str> = None;
            mount(nothing, "/", nothing, MsFlags::MS_REC | MsFlags::MS_PRIVATE, nothing)?;
            nix::unistd::sethostname(&hostname)?;
            Ok(())
        });
    }
    let child = command.spawn().map_err(failed("start"))?;
    i32::try_from(child.id()).map(Pid::from_raw).map_err(|error| failed("start")(io::Error::other(error)))
}
