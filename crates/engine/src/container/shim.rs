//! The engine's side of a shim: binary, spawning, protocol.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use nix::cmsg_space;
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, UnixAddr, recvmsg, sendmsg};
use serde::Serialize;
use serde::de::DeserializeOwned;
use stack_shim::launch::{IdRange, SOCKET_FILE, STDERR_FILE};
use stack_shim::protocol::{MAX_DESCRIPTORS, Request, Response, announced_length, encode};
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};

use crate::sealing::seal;

/// The shim binary, held in a sealed memfd. A container that gains access to a shim's `/proc/PID/exe` cannot modify it,
/// and an upgrade on disk does not affect a running engine.
#[derive(Debug, Clone)]
pub(crate) struct ShimProgram {
    memory: Arc<OwnedFd>,
}

impl ShimProgram {
    pub fn load(path: &Path) -> io::Result<Self> {
        let bytes = std::fs::read(path)?;
        // SAFETY: the name is a static C string.
        let fd = unsafe { libc::memfd_create(c"stack-shim".as_ptr(), libc::MFD_CLOEXEC | libc::MFD_ALLOW_SEALING) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the kernel just created this descriptor, and nothing else owns it.
        let mut file = File::from(unsafe { OwnedFd::from_raw_fd(fd) });
        file.write_all(&bytes)?;
        seal(&file)?;
        // Reopened read-only: a file that is open for writing cannot be executed.
        let memory = File::open(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
        Ok(Self { memory: Arc::new(memory.into()) })
    }

    pub fn command(&self) -> Command {
        let mut command = Command::new(format!("/proc/self/fd/{}", self.memory.as_raw_fd()));
        // The shim changes to `/` itself. With `current_dir`, a static binary forks the whole daemon instead of using
        // posix_spawn.
        command.arg0("stack-shim").env_clear().stdout(Stdio::null()).kill_on_drop(false);
        command
    }
}

/// Spawns a shim: `run` for a container, `exec` for an exec. Its socket is already listening, so clients can connect
/// immediately.
pub(crate) fn spawn(program: &ShimProgram, verb: &str, directory: &Path) -> io::Result<Child> {
    let listener = std::os::unix::net::UnixListener::bind(ShortPath::of(directory)?.socket())?;
    let complaints = File::create(directory.join(STDERR_FILE))?;
    program.command().arg(verb).arg(directory).stdin(OwnedFd::from(listener)).stderr(complaints).spawn()
}

/// Timeout for the user namespace probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);

/// Probes whether containers can use user namespaces with these ids on the file system of `place`. Returns the reason
/// if not.
pub(crate) async fn try_user_namespace(program: &ShimProgram, place: &Path, ids: IdRange) -> Result<(), String> {
    let directory = tempfile::Builder::new().prefix(".user-namespace-").tempdir_in(place);
    let directory = directory.map_err(|error| format!("cannot create a directory in {}: {error}", place.display()))?;
    let mut command = program.command();
    command.arg("users").arg(directory.path()).args([ids.first.to_string(), ids.count.to_string()]);
    command.stdin(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
    let tried = match tokio::time::timeout(PROBE_TIMEOUT, command.output()).await {
        Ok(tried) => tried.map_err(|error| format!("cannot run the shim: {error}"))?,
        Err(_) => return Err(format!("the shim did not respond within {} s", PROBE_TIMEOUT.as_secs())),
    };
    if tried.status.success() {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&tried.stderr);
    let message = message.trim().trim_start_matches("stack-shim: ");
    Err(if message.is_empty() {
        format!("the shim failed: {}", tried.status)
    } else {
        message.chars().take(500).collect()
    })
}

/// Addresses a directory through its file descriptor, since a socket path is limited to 107 bytes.
struct ShortPath {
    directory: File,
}

impl ShortPath {
    fn of(directory: &Path) -> io::Result<Self> {
        Ok(Self { directory: File::open(directory)? })
    }

    fn socket(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}/{SOCKET_FILE}", self.directory.as_fd().as_raw_fd()))
    }
}

/// A connection to a shim.
#[derive(Debug)]
pub(crate) struct Shim {
    stream: UnixStream,
}

impl Shim {
    /// Fails with `NotFound` or `ConnectionRefused` if the shim is gone.
    pub async fn connect(directory: &Path) -> io::Result<Self> {
        let short = ShortPath::of(directory)?;
        Ok(Self { stream: UnixStream::connect(short.socket()).await? })
    }

    /// A closed connection, standing in for a shim that has already exited.
    pub fn gone() -> io::Result<Self> {
        let (stream, _) = UnixStream::pair()?;
        Ok(Self { stream })
    }

    /// Returns the stream, for the data that follows the last response.
    pub fn into_stream(self) -> UnixStream {
        self.stream
    }

    /// Sends a request. Returns `None` if the shim is gone.
    pub async fn ask(&mut self, request: &Request) -> io::Result<Option<Response>> {
        match send(&mut self.stream, request).await {
            Err(error) if is_gone(&error) => return Ok(None),
            result => result?,
        }
        match receive(&mut self.stream).await {
            Err(error) if is_gone(&error) => Ok(None),
            result => result,
        }
    }

    /// Hands file descriptors to the shim, so that the next engine can get them with [`Shim::kept`]. Returns false if
    /// the shim is too old for that.
    pub async fn keep(&mut self, descriptors: &[BorrowedFd<'_>]) -> io::Result<bool> {
        let frame = encode(&Request::Keep)?;
        let numbers: Vec<RawFd> = descriptors.iter().map(AsRawFd::as_raw_fd).collect();
        let socket = self.stream.as_raw_fd();
        let sent = self
            .stream
            .async_io(Interest::WRITABLE, || {
                let rights = [ControlMessage::ScmRights(&numbers)];
                Ok(sendmsg::<UnixAddr>(socket, &[IoSlice::new(&frame)], &rights, MsgFlags::empty(), None)?)
            })
            .await?;
        self.stream.write_all(frame.get(sent..).unwrap_or_default()).await?;
        Ok(matches!(receive(&mut self.stream).await?, Some(Response::Done)))
    }

    /// The file descriptors that the shim holds. Empty for an older shim.
    pub async fn kept(&mut self) -> io::Result<Vec<OwnedFd>> {
        send(&mut self.stream, &Request::Kept).await?;
        let mut frame = Vec::new();
        let mut descriptors = Vec::new();
        while frame.len() < 4 || frame.len() < 4 + announced(&frame)? {
            let socket = self.stream.as_raw_fd();
            let read = self.stream.async_io(Interest::READABLE, || receive_part(socket, &mut descriptors)).await?;
            if read.is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            frame.extend(read);
        }
        match serde_json::from_slice(frame.get(4..).unwrap_or_default())? {
            Response::Kept { count } if count == descriptors.len() => Ok(descriptors),
            _ => Ok(Vec::new()),
        }
    }
}

fn announced(frame: &[u8]) -> io::Result<usize> {
    frame.first_chunk::<4>().map_or(Ok(0), |prefix| announced_length(*prefix))
}

/// Receives some bytes and any accompanying file descriptors.
fn receive_part(socket: RawFd, descriptors: &mut Vec<OwnedFd>) -> io::Result<Vec<u8>> {
    let mut buffer = [0; 1024];
    let mut beside = cmsg_space!([RawFd; MAX_DESCRIPTORS]);
    let mut parts = [IoSliceMut::new(&mut buffer)];
    let message = recvmsg::<UnixAddr>(socket, &mut parts, Some(&mut beside), MsgFlags::MSG_CMSG_CLOEXEC)?;
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(numbers) = control {
            // SAFETY: the kernel just created these descriptors, and nothing else owns them.
            descriptors.extend(numbers.into_iter().map(|number| unsafe { OwnedFd::from_raw_fd(number) }));
        }
    }
    let length = message.bytes;
    Ok(buffer.get(..length).unwrap_or_default().to_vec())
}

/// Whether an error means that the shim has exited.
pub(super) fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset | io::ErrorKind::UnexpectedEof)
}

/// Kills unresponsive shims that were started with this verb and directory. They are identified by binary and
/// arguments.
pub(crate) fn kill_shims_of(verb: &str, directory: &Path) {
    let Ok(processes) = std::fs::read_dir("/proc") else { return };
    let requested: Vec<u8> = ["stack-shim", verb]
        .iter()
        .map(|word| word.as_bytes())
        .chain([directory.as_os_str().as_bytes()])
        .flat_map(|word| word.iter().copied().chain([0]))
        .collect();
    for process in processes.filter_map(Result::ok) {
        let Some(pid) = process.file_name().to_str().and_then(|name| name.parse::<i32>().ok()) else { continue };
        // Both reads fail for a process that has exited meanwhile.
        let is_ours = std::fs::read(process.path().join("cmdline")).is_ok_and(|words| words == requested)
            && std::fs::read_link(process.path().join("exe"))
                .is_ok_and(|program| program.as_os_str().as_bytes().starts_with(b"/memfd:stack-shim"));
        if is_ours {
            let _ = nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL);
        }
    }
}

/// Whether an error from [`Shim::connect`] means that there is no shim.
pub(crate) fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused)
}

/// Sends one frame.
pub(crate) async fn send<T: Serialize>(stream: &mut UnixStream, value: &T) -> io::Result<()> {
    stream.write_all(&encode(value)?).await
}

/// Receives one frame. Returns `None` at EOF.
pub(crate) async fn receive<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<Option<T>> {
    let mut prefix = [0; 4];
    match stream.read_exact(&mut prefix).await {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        result => result?,
    };
    let mut body = vec![0; announced_length(prefix)?];
    stream.read_exact(&mut body).await?;
    Ok(Some(serde_json::from_slice(&body)?))
}
