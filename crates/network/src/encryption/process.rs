//! Starts, discovers, configures and stops `stack-tunnel` processes.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use stack_tunnel::protocol::{MAX_LINE, Request, Response, Settings, State};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use zeroize::Zeroizing;

/// A tunnel process that does not respond within this time is restarted.
const TIMEOUT: Duration = Duration::from_secs(5);

/// An error from a tunnel process.
#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
    #[error("could not start {}", program.display())]
    Start { program: PathBuf, source: io::Error },
    #[error("the tunnel process for {interface} is not responding")]
    Talk { interface: String, source: io::Error },
    #[error("the tunnel process for {interface} rejected the request: {reason}")]
    Refused {
        interface: String,
        /// The error message reported by the process.
        reason: String,
    },
}

/// The control socket of an interface's process.
fn socket(directory: &Path, interface: &str) -> PathBuf {
    directory.join(format!("{interface}.sock"))
}

/// Sends the configuration to an interface's process, starting the process if needed. Reports whether it had to be
/// started.
///
/// # Errors
/// Fails if the process cannot start, does not respond, or rejects the configuration.
pub async fn set(
    host: &File,
    program: &Path,
    directory: &Path,
    interface: &str,
    settings: &Settings,
) -> Result<(State, bool), ProcessError> {
    let path = socket(directory, interface);
    let request = Request::Set(settings.clone());
    let (response, started) = match ask(&path, &request).await {
        Ok(response) => (response, false),
        Err(error) if is_not_listening(&error) => {
            start(host, program, &path, interface)
                .map_err(|source| ProcessError::Start { program: program.to_owned(), source })?;
            let response = ask(&path, &request).await;
            (response.map_err(|source| ProcessError::Talk { interface: interface.to_owned(), source })?, true)
        }
        Err(source) => return Err(ProcessError::Talk { interface: interface.to_owned(), source }),
    };
    match response {
        Response::State(state) => Ok((state, started)),
        Response::Failed { reason } => Err(ProcessError::Refused { interface: interface.to_owned(), reason }),
        Response::Stopping => {
            Err(ProcessError::Refused { interface: interface.to_owned(), reason: "it is exiting".to_owned() })
        }
    }
}

/// Stops an interface's process, if any.
///
/// # Errors
/// Fails if the process exists but does not respond.
pub async fn stop(directory: &Path, interface: &str) -> Result<(), ProcessError> {
    let path = socket(directory, interface);
    match ask(&path, &Request::Stop).await {
        Ok(_) => {}
        Err(error) if is_not_listening(&error) => {}
        Err(source) => return Err(ProcessError::Talk { interface: interface.to_owned(), source }),
    }
    // The socket may already be gone.
    let _ = std::fs::remove_file(path);
    Ok(())
}

fn is_not_listening(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused)
}

/// Starts the process in its own session so that it outlives this one. It inherits no file descriptors and no
/// environment except the log filter.
fn start(host: &File, program: &Path, path: &Path, interface: &str) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory)?;
        std::fs::set_permissions(directory, std::fs::Permissions::from_mode(0o700))?;
    }
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = OwnedFd::from(UnixListener::bind(path)?);
    let mut command = std::process::Command::new(program);
    command.arg(interface).stdin(Stdio::from(listener)).stdout(Stdio::null()).env_clear().current_dir("/");
    if let Some(filter) = std::env::var_os("STACK_LOG") {
        command.env("STACK_LOG", filter);
    }
    let netns = host.try_clone()?;
    let enter = move || {
        nix::unistd::setsid()?;
        nix::sched::setns(netns.as_fd(), nix::sched::CloneFlags::CLONE_NEWNET)?;
        Ok(())
    };
    // SAFETY: the closure makes two system calls between fork and exec, and neither allocates nor locks.
    unsafe { std::os::unix::process::CommandExt::pre_exec(&mut command, enter) };
    let mut child = command.spawn()?;
    // Reap the child if it exits while this process is its parent.
    std::thread::Builder::new().name("tunnel".to_owned()).spawn(move || match child.wait() {
        Ok(status) if status.success() => {}
        Ok(status) => tracing::warn!("tunnel process exited with {status}"),
        Err(error) => tracing::warn!(error = stack_faults::full_text(&error), "could not wait for a tunnel process"),
    })?;
    Ok(())
}

async fn ask(path: &Path, request: &Request) -> io::Result<Response> {
    let talk = async {
        let mut line = Zeroizing::new(serde_json::to_vec(request).map_err(io::Error::other)?);
        line.push(b'\n');
        let mut stream = UnixStream::connect(path).await?;
        stream.write_all(&line).await?;
        let mut response = String::new();
        BufReader::new(stream).take(MAX_LINE).read_line(&mut response).await?;
        if response.is_empty() {
            return Err(io::Error::new(io::ErrorKind::ConnectionRefused, "it exited"));
        }
        serde_json::from_str(&response).map_err(io::Error::other)
    };
    tokio::time::timeout(TIMEOUT, talk).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}
