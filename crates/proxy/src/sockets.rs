//! The listening sockets, and their transfer from one proxy process to the next.

use std::io::{self, IoSlice, IoSliceMut, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::fd::{AsRawFd as _, FromRawFd as _, RawFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg};
use socket2::{Domain, Socket, TcpKeepalive, Type};
use stack_proxy::protocol::Request;

use crate::Error;

const BACKLOG: i32 = 4096;
/// How long a client may leave sent data unacknowledged or unread.
const SEND_TIMEOUT: Duration = Duration::from_secs(120);
/// Finds dead peers of silent streams.
pub const KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(30)).with_interval(Duration::from_secs(10));
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Sockets {
    /// HTTP and HTTPS.
    pub listeners: Vec<TcpListener>,
    /// The control connection to the process that still accepts on the same sockets.
    predecessor: Option<UnixStream>,
}

impl Sockets {
    /// Takes the sockets of a running proxy, or binds new ones.
    pub fn open(addresses: [SocketAddr; 2], predecessor: &Path) -> Result<Self, Error> {
        if let Ok(stream) = UnixStream::connect(predecessor) {
            let listeners = receive(&stream).map_err(|error| format!("the running proxy kept its sockets: {error}"))?;
            let is_same = |(listener, desired): (&TcpListener, SocketAddr)| {
                listener.local_addr().is_ok_and(|bound| bound == desired || bound == without_ipv6(desired))
            };
            let mut sockets = Self { listeners, predecessor: Some(stream) };
            if sockets.listeners.len() == addresses.len() && sockets.listeners.iter().zip(addresses).all(is_same) {
                return Ok(sockets);
            }
            // The configured addresses have changed, and may overlap with the old ones. `stackd` retries until those are closed.
            sockets.stop_predecessor();
        }
        let listeners = addresses
            .map(|address| bind(address).map_err(|error| format!("cannot listen on port {}: {error}", address.port())));
        Ok(Self { listeners: listeners.into_iter().collect::<Result<_, _>>()?, predecessor: None })
    }

    pub fn stop_predecessor(&mut self) {
        // A write fails only if it has exited.
        let _ = self.predecessor.take().map(|stream| request(&stream, &Request::Stop));
    }

    /// Responds to [`Request::HandOver`].
    pub fn send(&self, to: RawFd) -> io::Result<()> {
        let descriptors: Vec<RawFd> = self.listeners.iter().map(TcpListener::as_raw_fd).collect();
        let rights = [ControlMessage::ScmRights(&descriptors)];
        sendmsg::<()>(to, &[IoSlice::new(b"\n")], &rights, MsgFlags::MSG_NOSIGNAL, None)?;
        Ok(())
    }
}

fn request(mut stream: &UnixStream, request: &Request) -> io::Result<()> {
    writeln!(stream, "{}", serde_json::to_string(request)?)
}

fn receive(stream: &UnixStream) -> io::Result<Vec<TcpListener>> {
    stream.set_read_timeout(Some(HANDOVER_TIMEOUT))?;
    request(stream, &Request::HandOver)?;
    let (mut byte, mut space) = ([0], nix::cmsg_space!([RawFd; 2]));
    let mut data = [IoSliceMut::new(&mut byte)];
    let message = recvmsg::<()>(stream.as_raw_fd(), &mut data, Some(&mut space), MsgFlags::MSG_CMSG_CLOEXEC)?;
    let mut listeners = Vec::new();
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(descriptors) = control {
            // SAFETY: the kernel has just created these descriptors, and nothing else owns them.
            listeners.extend(descriptors.into_iter().map(|descriptor| unsafe { TcpListener::from_raw_fd(descriptor) }));
        }
    }
    Ok(listeners)
}

/// The address that replaces `[::]` on a kernel without IPv6.
fn without_ipv6(address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() { (Ipv4Addr::UNSPECIFIED, address.port()).into() } else { address }
}

/// Accepted sockets inherit the options.
fn bind(mut address: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None).or_else(|_| {
        address = without_ipv6(address);
        Socket::new(Domain::for_address(address), Type::STREAM, None)
    })?;
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_reuse_address(true)?;
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_keepalive(&KEEPALIVE)?;
    socket.set_tcp_user_timeout(Some(SEND_TIMEOUT))?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}
