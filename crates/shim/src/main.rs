//! `stack-shim`: the parent of one container, started by the engine.
//!
//! - `stack-shim run DIRECTORY` creates the container described by the launch document in `DIRECTORY`. Stdin is the
//!   listening socket.
//! - `stack-shim exec DIRECTORY` does the same for another process in a running container. Without `DIRECTORY`, the
//!   process ends when the connection on stdin closes.
//! - `stack-shim users DIRECTORY FIRST COUNT` probes user namespace support with these ids, in an empty directory.

mod apparmor;
mod connection;
mod container;
mod devices;
mod exec;
mod failure;
mod hooks;
mod init;
mod lease;
mod log_compression;
mod log_files;
mod log_writer;
mod mounts;
mod oci_runtime;
mod pauses;
mod peer;
mod process;
mod run;
mod selinux;
mod supervisor;
mod syscalls;
mod users;

use std::io::Write;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::process::ExitCode;

use stack_shim::launch::IdRange;

/// Moves stdin to another file descriptor, so that a container's process cannot inherit it.
fn take_standard_input() -> std::io::Result<OwnedFd> {
    let input = std::io::stdin().as_fd().try_clone_to_owned()?;
    nix::unistd::dup2_stdin(std::fs::OpenOptions::new().read(true).write(true).open("/dev/null")?)?;
    Ok(input)
}

fn run_verb() -> std::io::Result<()> {
    // Do not keep the engine's working directory busy.
    std::env::set_current_dir("/")?;
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    match arguments.iter().map(|argument| argument.to_str()).collect::<Vec<_>>().as_slice() {
        [Some("run"), _] => take_standard_input().and_then(|listener| run::run(Path::new(&arguments[1]), listener)),
        [Some("exec")] => take_standard_input().and_then(exec::run),
        [Some("exec"), _] => {
            take_standard_input().and_then(|listener| exec::supervise(Path::new(&arguments[1]), listener))
        }
        [Some("users"), Some(directory), Some(first), Some(count)] => match (first.parse(), count.parse()) {
            (Ok(first), Ok(count)) => {
                users::probe(Path::new(directory), IdRange { first, count }).map_err(std::io::Error::other)
            }
            _ => Err(std::io::Error::new(std::io::ErrorKind::InvalidInput, "expected numeric ids")),
        },
        [Some("--version")] => writeln!(std::io::stdout(), "stack-shim {}", env!("CARGO_PKG_VERSION")),
        _ => Err(std::io::Error::new(
            std::io::ErrorKind::InvalidInput,
            "usage: stack-shim run DIRECTORY | stack-shim exec [DIRECTORY] (started by stackd, not by hand)",
        )),
    }
}

fn main() -> ExitCode {
    match run_verb() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // There is nowhere to report a failure to write to stderr.
            let _ = writeln!(std::io::stderr(), "stack-shim: {error}");
            ExitCode::FAILURE
        }
    }
}
