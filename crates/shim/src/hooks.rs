//! Device hooks (`createContainer` in the OCI runtime specification): host programs that run while a container is
//! created, after all mounts, in its namespaces but with the host's root.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::SigSet;
use serde_json::json;
use stack_shim::launch::{Hook, Launch};
use stack_shim::protocol::{Failure, FailureKind};

use crate::failure::{During, failure};
use crate::syscalls;

/// The default hook timeout. Hooks block the container's start.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum bytes of a hook's stderr to report.
const MAX_STDERR_BYTES: usize = 1000;

/// Runs the hooks in order, stopping at the first failure.
pub fn run(launch: &Launch) -> Result<(), Failure> {
    if launch.hooks.is_empty() {
        return Ok(());
    }
    // Hooks must not inherit this process's file descriptors.
    syscalls::close_on_exec_from(3).during(|| "close file descriptors".to_owned())?;
    let state = state(launch);
    for hook in &launch.hooks {
        let step = || format!("run the device hook {}", hook.path);
        let (status, complaint) = run_one(hook, &state).during(step)?;
        let complaint = complaint.trim();
        let reason = match status {
            Some(status) if status.success() => continue,
            Some(status) if complaint.is_empty() => format!("it exited with {status}"),
            Some(status) => format!("it exited with {status}: {complaint}"),
            None => format!("it timed out after {} s and was killed", timeout(hook).as_secs()),
        };
        return Err(failure(FailureKind::Setting, step(), reason));
    }
    Ok(())
}

/// The container state that a hook reads on stdin. The bundle is the directory with `config.json`, which gives the root
/// path.
fn state(launch: &Launch) -> String {
    // The host's /proc is still mounted, so this is the pid in the host's namespace.
    let pid = fs::read_link("/proc/self").ok().and_then(|own| own.to_str()?.parse().ok());
    json!({
        "ociVersion": stack_shim::launch::RUNTIME_VERSION,
        "id": launch.id,
        "status": "creating",
        "pid": pid.unwrap_or_else(|| nix::unistd::getpid().as_raw()),
        "bundle": launch.root.mountpoint.parent().unwrap_or(Path::new("/")),
    })
    .to_string()
}

fn timeout(hook: &Hook) -> Duration {
    hook.timeout_seconds.map_or(DEFAULT_TIMEOUT, |seconds| Duration::from_secs(seconds.into()))
}

fn run_one(hook: &Hook, state: &str) -> io::Result<(Option<ExitStatus>, String)> {
    let mut command = Command::new(&hook.path);
    if let Some((name, arguments)) = hook.arguments.split_first() {
        command.arg0(name).args(arguments);
    }
    command
        .env_clear()
        .envs(hook.environment.iter().filter_map(|variable| variable.split_once('=')))
        .current_dir("/")
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    // SAFETY: the closure only makes one system call between fork and exec, to unblock the signals that the shim
    // blocks.
    unsafe {
        command.pre_exec(|| SigSet::empty().thread_set_mask().map_err(Into::into));
    }
    let mut child = command.spawn()?;
    if let Some(mut input) = child.stdin.take() {
        // A hook may close stdin without reading it.
        let _ = input.write_all(state.as_bytes());
    }
    let errors = child.stderr.take().map(|stream| File::from(OwnedFd::from(stream)));
    let ended = wait(&mut child, errors, Instant::now() + timeout(hook));
    if !matches!(ended, Ok((Some(_), _))) {
        // The hook may have exited already.
        let _ = child.kill();
        child.wait()?;
    }
    ended
}

/// Waits for the hook itself to exit, not for its children, and drains its stderr meanwhile.
fn wait(child: &mut Child, errors: Option<File>, until: Instant) -> io::Result<(Option<ExitStatus>, String)> {
    let process = syscalls::open_process(child.id())?;
    let (mut errors, mut message) = (errors, Vec::new());
    loop {
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok((None, String::new()));
        }
        let mut waited = vec![PollFd::new(process.as_fd(), PollFlags::POLLIN)];
        waited.extend(errors.as_ref().map(|errors| PollFd::new(errors.as_fd(), PollFlags::POLLIN)));
        match poll(&mut waited, PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX)) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
        let is_ready = |at: usize| waited.get(at).is_some_and(|fd| fd.any().unwrap_or(false));
        let (ended, talks) = (is_ready(0), is_ready(1));
        if talks && let Some(stream) = &mut errors {
            let mut bytes = [0; 4096];
            match stream.read(&mut bytes) {
                Ok(0) => errors = None,
                Ok(length) => {
                    message.extend(bytes.iter().take(length));
                    // Keep the tail, which usually has the cause.
                    let surplus = message.len().saturating_sub(MAX_STDERR_BYTES);
                    message.drain(..surplus);
                    continue;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        if ended {
            return Ok((Some(child.wait()?), String::from_utf8_lossy(&message).into_owned()));
        }
    }
}
