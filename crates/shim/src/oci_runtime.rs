//! Runs containers through an external OCI runtime, with the standard commands `create`, `start`, `exec` and `delete`
//! (runc(8)).
//!
//! The shim holds the streams and adopts the processes when the runtime exits. It mounts the root in its own mount
//! namespace, so no mounts outlive it.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sched::{CloneFlags, unshare};
use nix::unistd::Pid;
use serde_json::{Value, json};
use stack_shim::copy_up;
use stack_shim::launch::{BUNDLE, BUNDLE_FILE, Launch, MountSource, OciRuntime, Process};
use stack_shim::protocol::{Failure, FailureKind};
use stack_shim::root_path::{self, Links};

use crate::container::{self, Streams};
use crate::failure::{During, failure};
use crate::{mounts, process};

/// Longer runtime messages are truncated.
const MAX_MESSAGE: usize = 2000;

/// A process created by a runtime.
pub struct RuntimeProcess {
    /// The pid in the shim's pid namespace.
    pub pid: Pid,
    /// The PTY master, if it has a terminal.
    pub terminal: Option<OwnedFd>,
}

/// Creates a container without starting its program.
pub fn create(launch: &Launch, runtime: &OciRuntime, streams: Streams) -> Result<RuntimeProcess, Failure> {
    unshare(CloneFlags::CLONE_NEWNS).during(|| "create a mount namespace".to_owned())?;
    mounts::make_mounts_slave()?;
    let root = mounts::mount_root(&launch.root)?;
    mounts::mark(root.as_fd(), launch)?;
    prepare_sources(root.as_fd(), launch, runtime)?;
    let bundle = runtime.directory.join(BUNDLE);
    let path = bundle.join(BUNDLE_FILE);
    let read = || format!("read {}", path.display());
    let mut document: Value = serde_json::from_slice(&fs::read(&path).during(read)?).during(read)?;
    identify(&mut document["process"], &launch.process, root.as_fd())?;
    write_document(&path, &document)?;
    drop(root);
    let mut invocation = Invocation::new(runtime, "create", "container", launch.process.terminal)?;
    invocation.command.arg("--bundle").arg(&bundle);
    invocation.make(&runtime.id, streams)
}

/// Starts the program of a created container.
pub fn start(runtime: &OciRuntime) -> Result<(), Failure> {
    Invocation::new(runtime, "start", "start", false)?.call(&runtime.id)
}

/// Deletes the runtime's state of a container and kills its remaining processes.
pub fn delete(runtime: &OciRuntime) -> Result<(), Failure> {
    let mut invocation = Invocation::new(runtime, "delete", "delete", false)?;
    invocation.command.arg("--force");
    invocation.call(&runtime.id)
}

/// Runs another process in a running container whose root is `root`. `document` is its OCI process specification.
pub fn exec(
    runtime: &OciRuntime,
    document: &Value,
    process: &Process,
    root: BorrowedFd<'_>,
    streams: Streams,
) -> Result<RuntimeProcess, Failure> {
    let mut document = document.clone();
    identify(&mut document, process, root)?;
    // Use unique file names, since execs may run concurrently.
    let name = format!("exec-{}", std::process::id());
    let path = runtime.directory.join(format!("{name}.json"));
    write_document(&path, &document)?;
    let made = Invocation::new(runtime, "exec", &name, process.terminal).and_then(|mut invocation| {
        invocation.command.arg("--detach").arg("--process").arg(&path);
        invocation.make(&runtime.id, streams)
    });
    // The file is no longer needed. If this fails, it is removed with the container's directory.
    let _ = fs::remove_file(&path);
    made
}

/// Does the setup that OCI runtimes do not: stages mount sources and populates new volumes from the image.
fn prepare_sources(root: BorrowedFd<'_>, launch: &Launch, runtime: &OciRuntime) -> Result<(), Failure> {
    for (index, mount) in launch.mounts.iter().enumerate() {
        let staged = mount.staged_source(runtime, index);
        if let Some(place) = &staged {
            mounts::stage(mount, place)?;
        }
        let MountSource::Bind { path, copy_up: is_filled, mapped, .. } = &mount.source else { continue };
        let path = staged.as_ref().unwrap_or(path);
        if !is_filled {
            if *mapped && path.is_dir() {
                let step = || format!("wait until the volume at {} is filled", mount.target);
                copy_up::wait(File::open(path).during(step)?.as_fd()).during(step)?;
            }
            continue;
        }
        let step = || format!("copy the image's files at {} into the volume", mount.target);
        let from = match root_path::open(root, &mount.target, libc::O_PATH, Links::Follow) {
            Ok(from) => from,
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            Err(error) => return Err(error).during(step),
        };
        let is_directory = nix::sys::stat::fstat(&from).during(step)?.st_mode & libc::S_IFMT == libc::S_IFDIR;
        if is_directory && path.is_dir() {
            let to = File::open(path).during(step)?;
            copy_up::fill(from.as_fd(), to.as_fd(), mounts::attributes_of_volumes(launch)).during(step)?;
        }
    }
    Ok(())
}

/// Fills in the numeric user and groups, since runtimes do not resolve names, and the user's home directory.
fn identify(document: &mut Value, process: &Process, root: BorrowedFd<'_>) -> Result<(), Failure> {
    let identity = process::identity(process, root)?;
    document["user"] = json!({ "uid": identity.uid, "gid": identity.gid, "additionalGids": identity.groups });
    if identity.uid != 0 {
        // A non-root user only gets effective capabilities through the ambient set.
        document["capabilities"]["effective"] = document["capabilities"]["ambient"].clone();
    }
    document["env"] = process::environment(process, &identity).into();
    Ok(())
}

fn write_document(path: &Path, document: &Value) -> Result<(), Failure> {
    let step = || format!("write {}", path.display());
    // The file contains the environment, so keep it private.
    let file = OpenOptions::new().create(true).truncate(true).write(true).mode(0o600).open(path).during(step)?;
    serde_json::to_writer(io::BufWriter::new(file), document).during(step)
}

/// One invocation of a runtime.
struct Invocation {
    command: Command,
    step: String,
    log: PathBuf,
    pid_file: PathBuf,
    console: Option<UnixListener>,
    /// Sockets are addressed through this descriptor, since their full paths may exceed the socket address limit.
    directory: File,
}

impl Invocation {
    /// Prepares a runtime command. `name` is the base name of the invocation's files.
    fn new(runtime: &OciRuntime, verb: &str, name: &str, terminal: bool) -> Result<Self, Failure> {
        let step = format!("run `{} {verb}`", runtime.program.display());
        let file = |ending: &str| runtime.directory.join(format!("{name}.{ending}"));
        let (log, pid_file) = (file("log"), file("pid"));
        for path in [&log, &pid_file, &file("sock")] {
            match fs::remove_file(path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error).during(|| step.clone()),
                _ => {}
            }
        }
        let directory = File::open(&runtime.directory).during(|| step.clone())?;
        let mut command = Command::new(&runtime.program);
        command.args(&runtime.arguments).arg("--root").arg(runtime.directory.join("state"));
        command.arg("--log").arg(&log).args(["--log-format", "json", verb]);
        command.env_clear().env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
        let console = if terminal {
            let name = format!("{name}.sock");
            let path = |process: &str| format!("/proc/{process}/fd/{}/{name}", directory.as_raw_fd());
            let listener = UnixListener::bind(path("self")).during(|| step.clone())?;
            command.arg("--console-socket").arg(path(&std::process::id().to_string()));
            Some(listener)
        } else {
            None
        };
        // SAFETY: between fork and exec the closure only calls sigaction and sigprocmask, which are async-signal-safe.
        unsafe {
            command.pre_exec(|| {
                process::default_signals();
                Ok(())
            });
        }
        Ok(Self { command, step, log, pid_file, console, directory })
    }

    /// Runs the command for a container and waits for it.
    fn call(mut self, id: &str) -> Result<(), Failure> {
        self.command.arg(id).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        self.wait()
    }

    fn wait(&mut self) -> Result<(), Failure> {
        let step = || self.step.clone();
        let status = self.command.status().map_err(|error| {
            let reason = format!("{error}: is it installed, and is its path in the daemon's configuration correct?");
            failure(FailureKind::Setting, step(), reason)
        })?;
        if status.success() {
            return Ok(());
        }
        let message = last_message(&fs::read_to_string(&self.log).unwrap_or_default());
        let message = message.unwrap_or_else(|| format!("it exited with {status} without a message"));
        Err(failure(kind(&message), step(), message))
    }

    /// Runs a command that creates a container process with these streams.
    fn make(mut self, id: &str, streams: Streams) -> Result<RuntimeProcess, Failure> {
        // As a subreaper, the shim adopts the process when the runtime exits.
        nix::sys::prctl::set_child_subreaper(true).during(|| "become a subreaper for the container".to_owned())?;
        self.command.arg("--pid-file").arg(&self.pid_file).arg(id);
        self.command.stdin(streams.input.map_or_else(Stdio::null, Stdio::from));
        match streams.output {
            Some((output, error)) => self.command.stdout(output).stderr(error),
            None if self.console.is_some() => self.command.stdout(Stdio::null()).stderr(Stdio::null()),
            None => &mut self.command,
        };
        self.wait()?;
        let step = || self.step.clone();
        let text = fs::read_to_string(&self.pid_file).during(step)?;
        let pid = text.trim().parse().map_err(io::Error::other).during(step)?;
        let terminal = self.console.as_ref().map(receive_terminal).transpose().during(step)?;
        drop(self.directory);
        Ok(RuntimeProcess { pid: Pid::from_raw(pid), terminal })
    }
}

/// Receives the PTY master from the runtime. The runtime has exited, so this does not block.
fn receive_terminal(listener: &UnixListener) -> io::Result<OwnedFd> {
    listener.set_nonblocking(true)?;
    let (connection, _) = listener.accept()?;
    connection.set_nonblocking(true)?;
    let (_, terminal) = container::receive(connection.as_fd(), &mut [0; 4096])?;
    terminal.ok_or_else(|| io::Error::other("the runtime did not send a terminal"))
}

/// The last error message in a runtime's JSON-lines log.
fn last_message(log: &str) -> Option<String> {
    let complaint = |line: &str| -> Option<String> {
        let line: Value = serde_json::from_str(line).ok()?;
        let is_complaint = ["error", "fatal"].contains(&line["level"].as_str()?);
        let message = line["msg"].as_str().filter(|_| is_complaint)?;
        Some(message.chars().take(MAX_MESSAGE).collect())
    };
    log.lines().rev().find_map(complaint)
}

/// Classifies a runtime's error message. The patterns match runc and crun.
fn kind(message: &str) -> FailureKind {
    let message = message.to_ascii_lowercase();
    let is_of_program = message.contains("exec");
    if message.contains("executable file") && message.contains("not found")
        || is_of_program && message.contains("no such file or directory")
    {
        FailureKind::CommandNotFound
    } else if is_of_program && (message.contains("permission denied") || message.contains("exec format error")) {
        FailureKind::CommandNotExecutable
    } else {
        FailureKind::Setting
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runtime_errors_are_classified() {
        let log = "{\"level\":\"info\",\"msg\":\"x\"}\nnoise\n{\"level\":\"error\",\"msg\":\"exec: \\\"a\\\": executable file not found in $PATH\"}\n{\"level\":\"warning\",\"msg\":\"y\"}\n";
        assert_eq!(last_message(log).unwrap(), "exec: \"a\": executable file not found in $PATH");
        assert_eq!(last_message("{\"level\":\"info\",\"msg\":\"x\"}\n"), None);
        for (text, expected) in [
            ("exec: \"a\": executable file not found in $PATH", FailureKind::CommandNotFound),
            ("executable file `a` not found in $PATH: No such file or directory", FailureKind::CommandNotFound),
            ("exec: \"/a\": stat /a: no such file or directory", FailureKind::CommandNotFound),
            ("exec: \"/data\": permission denied", FailureKind::CommandNotExecutable),
            ("open executable: Permission denied", FailureKind::CommandNotExecutable),
            ("cannot set limits", FailureKind::Setting),
        ] {
            assert_eq!(kind(text), expected, "{text}");
        }
    }
}
