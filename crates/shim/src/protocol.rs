//! The protocol of a shim's socket: frames of a 4-byte big-endian length followed by JSON. Each request gets one
//! response, in order.

use std::io::{self, Read, Write};
use std::path::PathBuf;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::launch::{Cgroups, IdRange, Namespaces, OciRuntime, Process};

/// Maximum frame size; a longer frame is a protocol error. The largest payload is an exec's environment.
pub const MAX_FRAME: usize = 4 * 1024 * 1024;

/// A request from the engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Query the state. Answered by [`Response::State`].
    Describe,
    /// The network is ready: run the first process. Answered by [`Response::State`] or [`Response::Failed`].
    Start,
    /// Send a signal to the first process. Answered by [`Response::Done`] or [`Response::NotRunning`].
    Signal {
        number: i32,
    },
    /// Answered by [`Response::State`] once the container has exited and its exit record is written.
    Wait,
    /// Receive output from now on, and send input. Answered by [`Response::Attached`]; afterwards the connection only
    /// carries [`crate::stream`] packets.
    Attach(Attach),
    /// Like `Attach`, for an exec: the process blocks on this connection while it is open, so no output is lost.
    AttachPatiently(Attach),
    /// Set the terminal size. Answered by [`Response::Done`], or [`Response::BadRequest`] if there is no terminal.
    Resize(TerminalSize),
    /// Hold the file descriptors sent with this frame, replacing any previous ones, so that they outlive the engine.
    /// Answered by [`Response::Done`].
    Keep,
    /// Answered by [`Response::Kept`], with duplicates of the held file descriptors.
    Kept,
    /// The engine is about to freeze the container for a limited time. The shim thaws it once every such pause has timed out or
    /// lost its connection. Answered by [`Response::Done`]; by earlier shims with [`Response::BadRequest`].
    BeginPause {
        freezer: Freezer,
        timeout_ms: u64,
    },
    /// Sets a new timeout for this connection's pause. Answered by [`Response::Done`] or [`Response::PauseTimedOut`].
    ExtendPause {
        timeout_ms: u64,
    },
    /// Forgets this connection's pause, without a thaw. Answered by [`Response::Done`].
    EndPause,
    /// The shim freezes the container at this [`boot_time`], unless another request has changed it. `None` ends the lease. It thaws
    /// nothing. Answered by [`Response::Lease`], like the next two; by earlier shims with [`Response::BadRequest`].
    SetLease {
        freezer: Freezer,
        until: Option<u64>,
    },
    /// Thaws the container, unless its lease has expired.
    Thaw {
        freezer: Freezer,
    },
    DescribeLease,
}

/// Milliseconds on the clock of leases, `CLOCK_BOOTTIME`. It cannot be set, and counts the time in which the host is suspended.
#[must_use]
pub fn boot_time() -> u64 {
    // Without a clock, every lease has expired.
    let time = nix::time::clock_gettime(nix::time::ClockId::CLOCK_BOOTTIME).map(std::time::Duration::from);
    time.ok().and_then(|time| u64::try_from(time.as_millis()).ok()).unwrap_or(u64::MAX)
}

/// The control file of a container's cgroup freezer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Freezer {
    pub file: PathBuf,
    /// The content that freezes.
    pub frozen: String,
    /// The content that thaws.
    pub thawed: String,
}

/// Maximum file descriptors per frame.
pub const MAX_DESCRIPTORS: usize = 4;

/// The streams that a connection attaches to.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attach {
    /// Send stdin.
    pub input: bool,
    /// Receive stdout, or all output with a terminal.
    pub output: bool,
    /// Receive stderr.
    pub error: bool,
    /// Start with the current partial line, which is not in the log yet.
    pub replay: bool,
}

/// The size of a terminal, in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TerminalSize {
    pub rows: u16,
    pub columns: u16,
}

/// A response from the shim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    State(State),
    /// The request succeeded.
    Done,
    /// From here on, the connection only carries [`crate::stream`] packets.
    Attached {
        /// Output logged before this time is not sent. Nanoseconds since the Unix epoch.
        at: u64,
    },
    /// This frame carries the file descriptors from [`Request::Keep`], in order.
    Kept {
        count: usize,
    },
    /// The process is not running.
    NotRunning,
    /// The container may have run since [`Request::BeginPause`].
    PauseTimedOut,
    Lease {
        has_deadline: bool,
        /// The container has been frozen for the end of its lease, and not thawed since.
        is_fenced: bool,
    },
    /// The container could not be created or started.
    Failed(Failure),
    /// The request is invalid.
    BadRequest {
        /// A human-readable reason.
        reason: String,
    },
}

/// A container's lifecycle state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    /// Setup is complete, and the first process is waiting for [`Request::Start`].
    Created {
        /// The pid in the shim's pid namespace.
        pid: i32,
    },
    Running {
        /// The pid in the shim's pid namespace.
        pid: i32,
        /// Nanoseconds since the Unix epoch.
        started_at: u64,
    },
    Exited(ExitRecord),
}

/// How a container exited. Also the JSON format of the exit file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExitRecord {
    /// The container's start count.
    pub attempt: u64,
    /// The exit code, or 128 plus the signal number.
    pub code: i32,
    /// The signal that killed it.
    pub signal: Option<i32>,
    /// One of its processes was OOM-killed.
    pub oom: bool,
    /// Nanoseconds since the Unix epoch; `None` when the program was never run.
    pub started_at: Option<u64>,
    /// Nanoseconds since the Unix epoch.
    pub finished_at: u64,
    /// Why it could not be started.
    pub failure: Option<Failure>,
    /// Bytes of output that could not be written to the log.
    #[serde(default)]
    pub log_bytes_lost: u64,
}

/// A failure to start a container or process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{step}: {reason}")]
pub struct Failure {
    /// The failed operation: `mount /data on /srv/data`.
    pub step: String,
    /// The cause, and a remedy if there is one.
    pub reason: String,
    pub kind: FailureKind,
}

/// The category of a failure, for the caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureKind {
    /// There is no such program in the container.
    CommandNotFound,
    /// The program exists but is not executable: wrong permissions, wrong format, or a directory.
    CommandNotExecutable,
    /// The working directory does not exist in the container.
    WorkingDirectoryMissing,
    /// The container has no such user or group.
    UnknownUser,
    /// The source of a mount does not exist.
    MountSourceMissing,
    /// The image or kernel cannot satisfy the container's settings.
    Setting,
    /// The host is out of disk space, memory or processes.
    HostExhausted,
    /// Any other kernel error.
    Kernel,
}

impl FailureKind {
    /// The exit code that Docker reports for this failure.
    #[must_use]
    pub const fn exit_code(self) -> i32 {
        match self {
            Self::CommandNotFound | Self::WorkingDirectoryMissing => 127,
            Self::CommandNotExecutable => 126,
            Self::UnknownUser | Self::MountSourceMissing | Self::Setting | Self::HostExhausted | Self::Kernel => 128,
        }
    }
}

/// The request that the engine sends to `stack-shim exec` on its stdin, a socket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecRequest {
    /// The container's first process.
    pub pid: i32,
    /// That process's start time (field 22 of /proc/PID/stat), which detects pid reuse.
    pub pid_started: u64,
    /// The namespaces to enter in addition to the mount namespace.
    pub namespaces: Namespaces,
    /// The ids of the container's user namespace, which is also entered. `None`: the host's.
    #[serde(default)]
    pub users: Option<IdRange>,
    /// The cgroups that the process joins.
    pub cgroups: Cgroups,
    pub process: Process,
    /// Stdin is a pipe that the helper holds open, instead of `/dev/null`.
    #[serde(default)]
    pub stdin_open: bool,
    /// The initial size, if there is a terminal.
    #[serde(default)]
    pub terminal_size: Option<TerminalSize>,
    /// The external runtime that created the container, and that also creates this process.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runtime: Option<OciExec>,
}

/// An exec through an external runtime.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OciExec {
    pub runtime: OciRuntime,
    /// The OCI process specification, without the user.
    pub process: serde_json::Value,
}

/// The launch document of `stack-shim exec DIRECTORY`, for a process that outlives the engine. The helper speaks the
/// shim protocol on its socket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecLaunch {
    /// The process to run on [`Request::Start`].
    pub request: ExecRequest,
    /// Where the exit record is written. Absolute.
    pub exit_file: PathBuf,
}

/// The file name of the [`ExecLaunch`] document.
pub const EXEC_FILE: &str = "exec.json";

/// A response from `stack-shim exec`: first `Started` or `Failed`, then `Exited`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExecResponse {
    Started {
        /// The pid in the engine's pid namespace.
        pid: i32,
    },
    Failed(Failure),
    Exited {
        /// The exit code, or 128 plus the signal number.
        code: i32,
    },
}

/// Encodes a frame.
///
/// # Errors
/// Fails if the value cannot be serialized or exceeds [`MAX_FRAME`].
pub fn encode<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; 4];
    serde_json::to_writer(&mut frame, value)?;
    let length = frame.len() - 4;
    let prefix = u32::try_from(length)
        .ok()
        .filter(|_| length <= MAX_FRAME)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, format!("a frame of {length} bytes is too long")))?;
    frame[..4].copy_from_slice(&prefix.to_be_bytes());
    Ok(frame)
}

/// Parses a frame's length prefix.
///
/// # Errors
/// Fails if the length exceeds [`MAX_FRAME`].
pub fn announced_length(prefix: [u8; 4]) -> io::Result<usize> {
    let length = usize::try_from(u32::from_be_bytes(prefix)).unwrap_or(usize::MAX);
    if length > MAX_FRAME {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("a frame of {length} bytes is too long")));
    }
    Ok(length)
}

/// Reads one frame. Returns `None` if the peer closed the connection.
///
/// # Errors
/// Fails on an I/O error, or if the frame is truncated, too long or invalid.
pub fn read_frame<T: DeserializeOwned>(from: &mut impl Read) -> io::Result<Option<T>> {
    let mut prefix = [0; 4];
    let mut have = 0;
    while have < prefix.len() {
        match from.read(&mut prefix[have..]) {
            Ok(0) if have == 0 => return Ok(None),
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(count) => have += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    let mut body = vec![0; announced_length(prefix)?];
    from.read_exact(&mut body)?;
    Ok(Some(serde_json::from_slice(&body)?))
}

/// Writes one frame.
pub fn write_frame<T: Serialize>(to: &mut impl Write, value: &T) -> io::Result<()> {
    to.write_all(&encode(value)?)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn frames_round_trip(reason in ".{0,200}") {
            let value = Response::BadRequest { reason };
            let mut bytes = Vec::new();
            write_frame(&mut bytes, &value).unwrap();
            prop_assert_eq!(read_frame::<Response>(&mut bytes.as_slice()).unwrap(), Some(value));
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let _ = read_frame::<Request>(&mut bytes.as_slice());
        }
    }

    #[test]
    fn closed_connection_is_not_an_error_but_a_truncated_frame_is() {
        assert!(read_frame::<Request>(&mut [].as_slice()).unwrap().is_none());
        let frame = encode(&Request::Wait).unwrap();
        for length in 1..frame.len() {
            assert!(read_frame::<Request>(&mut &frame[..length]).is_err(), "{length}");
        }
    }

    #[test]
    fn oversized_length_is_rejected_before_allocating() {
        assert!(read_frame::<Request>(&mut [0xff; 8].as_slice()).is_err());
    }
}
