//! Connections to log servers: datagrams and streams, remote and local.

use std::io::{self, IoSlice, Write as _};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use nix::fcntl::{FcntlArg, SealFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, Interest};
use tokio::net::{TcpStream, UdpSocket, UnixDatagram, UnixStream};

use super::tls;
use crate::logs::endpoint::{Address, Endpoint};
use crate::logs::message::{Batch, acknowledges};

/// Connect timeout.
const CONNECT: Duration = Duration::from_secs(10);
/// How often to check whether the peer has received the sent data.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Possible socket paths of the local syslog daemon.
const LOCAL_SYSLOG: [&str; 3] = ["/dev/log", "/var/run/syslog", "/var/run/log"];

/// An error sending to a log server.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    #[error("dial {endpoint}")]
    Connect { endpoint: String, source: io::Error },
    #[error("send to {endpoint}")]
    Send { endpoint: String, source: io::Error },
}

impl SendError {
    /// The message with its cause.
    pub fn text(&self) -> String {
        let (Self::Connect { source, .. } | Self::Send { source, .. }) = self;
        format!("{self}: {source}")
    }
}

trait ReadWrite: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> ReadWrite for T {}

enum Kind {
    Udp(UdpSocket),
    Datagram {
        socket: UnixDatagram,
        /// Oversized messages can be passed as a file descriptor.
        takes_files: bool,
    },
    Stream {
        stream: Box<dyn ReadWrite>,
        /// A duplicate of the socket, for querying its send queue.
        socket: OwnedFd,
    },
}

pub struct Connection {
    endpoint: String,
    kind: Kind,
    timeout: Duration,
}

async fn within<T>(time: Duration, what: &str, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(time, work).await.unwrap_or_else(|_| {
        Err(io::Error::new(io::ErrorKind::TimedOut, format!("{what} within {} s", time.as_secs_f32())))
    })
}

fn stream<T: ReadWrite + 'static>(stream: T, socket: BorrowedFd<'_>) -> io::Result<Kind> {
    let socket = socket.try_clone_to_owned()?;
    Ok(Kind::Stream { stream: Box::new(stream), socket })
}

async fn udp(address: &Address) -> io::Result<UdpSocket> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the hostname did not resolve to an address");
    for found in tokio::net::lookup_host((address.host.as_str(), address.port)).await? {
        let any = if found.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        let socket = UdpSocket::bind(any).await?;
        match socket.connect(found).await {
            Ok(()) => return Ok(socket),
            Err(error) => last = error,
        }
    }
    Err(last)
}

async fn tcp(address: &Address) -> io::Result<TcpStream> {
    let stream = TcpStream::connect((address.host.as_str(), address.port)).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

fn datagrams_to(path: &Path) -> io::Result<UnixDatagram> {
    let socket = UnixDatagram::unbound()?;
    socket.connect(path)?;
    Ok(socket)
}

async fn local_syslog() -> io::Result<Kind> {
    let mut last = io::Error::new(io::ErrorKind::NotFound, "no socket found");
    for path in LOCAL_SYSLOG.map(Path::new) {
        match datagrams_to(path) {
            Ok(socket) => return Ok(Kind::Datagram { socket, takes_files: false }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            // The path may be a stream socket instead.
            Err(_) => {}
        }
        match UnixStream::connect(path).await {
            Ok(unix) => {
                let socket = unix.as_fd().try_clone_to_owned()?;
                return stream(unix, socket.as_fd());
            }
            Err(error) => last = error,
        }
    }
    Err(last)
}

async fn open(endpoint: &Endpoint) -> io::Result<Kind> {
    match endpoint {
        Endpoint::Udp(address) => Ok(Kind::Udp(udp(address).await?)),
        Endpoint::Tcp(address) => {
            let tcp = tcp(address).await?;
            let socket = tcp.as_fd().try_clone_to_owned()?;
            stream(tcp, socket.as_fd())
        }
        Endpoint::Tls(address, files) => {
            let tls = tls::connect(tcp(address).await?, &address.host, files).await?;
            let socket = tls.get_ref().0.as_fd().try_clone_to_owned()?;
            stream(tls, socket.as_fd())
        }
        Endpoint::Unix(path) => {
            let unix = UnixStream::connect(path).await?;
            let socket = unix.as_fd().try_clone_to_owned()?;
            stream(unix, socket.as_fd())
        }
        Endpoint::UnixDatagram(path) => Ok(Kind::Datagram { socket: datagrams_to(path)?, takes_files: false }),
        Endpoint::Journal(path) => Ok(Kind::Datagram { socket: datagrams_to(path)?, takes_files: true }),
        Endpoint::LocalSyslog => local_syslog().await,
    }
}

impl Connection {
    /// Connects. Later sends fail if the peer accepts nothing for `timeout`.
    pub async fn open(endpoint: &Endpoint, timeout: Duration) -> Result<Self, SendError> {
        let kind = within(CONNECT, "no response", open(endpoint)).await;
        let name = endpoint.to_string();
        match kind {
            Ok(kind) => Ok(Self { endpoint: name, kind, timeout }),
            Err(source) => Err(SendError::Connect { endpoint: name, source }),
        }
    }

    /// Sends a batch and waits for the best available delivery confirmation: an acknowledgement, receipt by the peer's
    /// kernel, or hand-off to the network. Returns the number of messages that were too long to send.
    pub async fn send(&mut self, batch: &Batch) -> Result<u64, SendError> {
        let failed = |source| SendError::Send { endpoint: self.endpoint.clone(), source };
        match &mut self.kind {
            Kind::Udp(socket) => {
                let mut unfit = 0;
                for message in &batch.messages {
                    match socket.send(message).await {
                        Ok(_) => {}
                        Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) => unfit += 1,
                        Err(error) => return Err(failed(error)),
                    }
                }
                Ok(unfit)
            }
            Kind::Datagram { socket, takes_files } => {
                let mut unfit = 0;
                for message in &batch.messages {
                    let sent = within(
                        self.timeout,
                        "the server did not read the data",
                        datagram(socket, message, *takes_files),
                    )
                    .await;
                    unfit += u64::from(!sent.map_err(failed)?);
                }
                Ok(unfit)
            }
            Kind::Stream { stream, socket } => {
                let work = async {
                    if is_closed(socket.as_fd())? {
                        return Err(io::ErrorKind::ConnectionReset.into());
                    }
                    // Use a single write, since individual lines are small.
                    stream.write_all(&batch.messages.concat()).await?;
                    stream.flush().await?;
                    match &batch.acknowledgement {
                        Some(requested) => confirmed(stream, requested).await,
                        None => taken(socket.as_fd()).await,
                    }
                };
                within(self.timeout, "the server did not read the data", work).await.map_err(failed)?;
                Ok(0)
            }
        }
    }
}

/// Whether the connection is broken.
fn is_broken(socket: BorrowedFd<'_>) -> io::Result<bool> {
    is_over(socket, PollFlags::empty())
}

/// Whether the peer has closed its side, and may be gone.
fn is_closed(socket: BorrowedFd<'_>) -> io::Result<bool> {
    is_over(socket, PollFlags::from_bits_retain(libc::POLLRDHUP))
}

fn is_over(socket: BorrowedFd<'_>, asked: PollFlags) -> io::Result<bool> {
    let mut waited = [PollFd::new(socket, asked)];
    poll(&mut waited, PollTimeout::ZERO)?;
    // An unrecognized flag can only be the one that was polled for.
    Ok(waited[0].revents().is_none_or(|found| found.intersects(PollFlags::POLLHUP | PollFlags::POLLERR)))
}

nix::ioctl_read_bad!(output_queue, libc::TIOCOUTQ, libc::c_int);

/// Waits until the socket's send queue is empty.
async fn taken(socket: BorrowedFd<'_>) -> io::Result<()> {
    loop {
        let mut waiting = 0;
        // SAFETY: the socket is open, and the kernel writes one integer.
        unsafe { output_queue(socket.as_raw_fd(), &raw mut waiting) }?;
        // If the peer is gone, it may not have read the data.
        if is_broken(socket)? {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        if waiting == 0 {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits for the peer's acknowledgement.
async fn confirmed(stream: &mut Box<dyn ReadWrite>, requested: &str) -> io::Result<()> {
    let mut response = Vec::new();
    loop {
        if stream.read_buf(&mut response).await? == 0 {
            return Err(io::ErrorKind::ConnectionReset.into());
        }
        if acknowledges(&response, requested) {
            return Ok(());
        }
        if response.len() > 1024 {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "unexpected acknowledgement"));
        }
    }
}

/// Sends a datagram. An oversized one is passed as a sealed memfd if the server supports that. Returns false if it
/// cannot be sent.
async fn datagram(socket: &UnixDatagram, message: &[u8], takes_files: bool) -> io::Result<bool> {
    match socket.send(message).await {
        Ok(_) => Ok(true),
        Err(error) if error.raw_os_error() == Some(libc::EMSGSIZE) && !takes_files => Ok(false),
        Err(error) if matches!(error.raw_os_error(), Some(libc::EMSGSIZE | libc::ENOBUFS)) && takes_files => {
            let file = sealed(message)?;
            socket
                .async_io(Interest::WRITABLE, || {
                    let descriptors = [file.as_raw_fd()];
                    let rights = [ControlMessage::ScmRights(&descriptors)];
                    let nothing = [IoSlice::new(&[])];
                    sendmsg::<()>(socket.as_raw_fd(), &nothing, &rights, MsgFlags::empty(), None)?;
                    Ok(true)
                })
                .await
        }
        Err(error) => Err(error),
    }
}

fn sealed(message: &[u8]) -> io::Result<OwnedFd> {
    let file = memfd_create(c"log-entry", MFdFlags::MFD_CLOEXEC | MFdFlags::MFD_ALLOW_SEALING)?;
    let mut file = std::fs::File::from(file);
    file.write_all(message)?;
    let all = SealFlag::F_SEAL_SHRINK | SealFlag::F_SEAL_GROW | SealFlag::F_SEAL_WRITE | SealFlag::F_SEAL_SEAL;
    fcntl(&file, FcntlArg::F_ADD_SEALS(all))?;
    Ok(file.into())
}
