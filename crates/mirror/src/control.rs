//! How the daemon steers a primary: datagrams with JSON, each answered by a [`Status`]. A stopped daemon can therefore block no I/O.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::TcpStream;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd, RawFd};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::Duration;

use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, UnixAddr, bind, recvmsg, sendmsg, sendto};
use serde::{Deserialize, Serialize};

use crate::{Keys, Lineage};

const SOCKET: &str = "mirror.sock";
const MAX_BYTES: usize = 4096;
/// The primary responds between two requests of its device, which may wait for the disk.
const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Request {
    Status,
    SetEpoch(Option<u64>),
    /// It comes with the socket.
    Connect {
        epoch: u64,
        keys: Keys,
    },
}

/// What completes a flush.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mode {
    /// The local disk.
    Alone,
    /// Nothing yet: the replica must have it too, and is unreachable or still catching up.
    Waiting,
    /// Both disks.
    Mirrored,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The epoch of the replica, if there is to be one.
    pub epoch: Option<u64>,
    pub mode: Mode,
    pub is_connected: bool,
    /// For how long the replica has held up flushes, or would have.
    pub stalled_for: Duration,
    /// The size of the image file.
    pub size: u64,
    pub lineage: Lineage,
    /// What resynchronisations have sent since the start of the process.
    pub resent_bytes: u64,
    /// Why the last connection ended, until a replica has caught up.
    pub failure: Option<String>,
}

/// The path of a socket is limited to 108 bytes.
fn short_path(directory: &File) -> String {
    format!("/proc/self/fd/{}/{SOCKET}", directory.as_raw_fd())
}

pub(crate) fn listen(directory: &Path) -> io::Result<UnixDatagram> {
    // If this fails, so does the next line.
    let _ = std::fs::remove_file(directory.join(SOCKET));
    let socket = UnixDatagram::bind(short_path(&File::open(directory)?))?;
    std::fs::set_permissions(directory.join(SOCKET), std::fs::Permissions::from_mode(0o600))?;
    Ok(socket)
}

pub(crate) fn call(directory: &Path, request: &Request, stream: Option<&TcpStream>) -> io::Result<Status> {
    let socket = UnixDatagram::unbound()?;
    // The response needs an address.
    bind(socket.as_raw_fd(), &UnixAddr::new_unnamed())?;
    socket.connect(short_path(&File::open(directory)?))?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.set_write_timeout(Some(TIMEOUT))?;
    let descriptors: Vec<RawFd> = stream.iter().map(|stream| stream.as_raw_fd()).collect();
    let rights = Vec::from_iter(stream.map(|_| ControlMessage::ScmRights(&descriptors)));
    let (request, mut response) = (serde_json::to_vec(request)?, [0; MAX_BYTES]);
    let sent = sendmsg::<()>(socket.as_raw_fd(), &[IoSlice::new(&request)], &rights, MsgFlags::empty(), None);
    match sent.map_err(io::Error::from).and_then(|_| socket.recv(&mut response)) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            Err(io::Error::new(io::ErrorKind::TimedOut, "its mirror process does not respond"))
        }
        length => Ok(serde_json::from_slice(&response[..length?])?),
    }
}

/// Serves one request, if one is waiting. Invalid ones get no response.
pub(crate) fn serve(socket: &UnixDatagram, respond: impl FnOnce(Request, Option<TcpStream>) -> Status) {
    let (mut request, mut space) = ([0; MAX_BYTES], nix::cmsg_space!(RawFd));
    let (mut parts, flags) = ([IoSliceMut::new(&mut request)], MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_CMSG_CLOEXEC);
    let Ok(received) = recvmsg::<UnixAddr>(socket.as_raw_fd(), &mut parts, Some(&mut space), flags) else { return };
    let mut stream = None;
    for message in received.cmsgs().into_iter().flatten() {
        if let ControlMessageOwned::ScmRights(descriptors) = message {
            for descriptor in descriptors {
                // SAFETY: the kernel has just made it for this process.
                stream = Some(TcpStream::from(unsafe { OwnedFd::from_raw_fd(descriptor) }));
            }
        }
    }
    let (length, client) = (received.bytes, received.address);
    let (Ok(request), Some(client)) = (serde_json::from_slice(&request[..length]), client) else { return };
    if let Ok(status) = serde_json::to_vec(&respond(request, stream)) {
        // A client that has given up asks again.
        let _ = sendto(socket.as_raw_fd(), &status, &client, MsgFlags::MSG_DONTWAIT);
    }
}
