//! The TCP sockets of a network namespace (linux/inet_diag.h).

use std::os::fd::AsFd;

use nix::errno::Errno;
use nix::sys::socket::SockProtocol;

use crate::error::{Error, ignore_absent};
use crate::message::{Message, at, flag};
use crate::socket::Socket;

/// Message types.
const LIST: u16 = 20;
const DESTROY: u16 = 21;
/// IPv4 and IPv6.
const FAMILIES: [u8; 2] = [2, 10];
const TCP: u8 = 6;
/// The states in which the peer has yet to acknowledge a FIN: `FIN_WAIT1`, `LAST_ACK` and `CLOSING`.
const CLOSING: u32 = 1 << 4 | 1 << 9 | 1 << 11;
/// Offsets in `struct inet_diag_msg`.
const ID: usize = 4;
const INODE: usize = 68;

/// `struct inet_diag_sockid`: ports, addresses, interface and cookie.
type SocketId = [u8; 48];

/// A `sock_diag` socket for one network namespace.
#[derive(Debug)]
pub struct SockDiag(Socket);

/// A TCP socket that no process has open, and whose last data or FIN the kernel is still sending.
#[derive(Debug)]
pub struct Orphan {
    family: u8,
    id: SocketId,
}

/// `struct inet_diag_req_v2`.
fn request(family: u8, id: &SocketId) -> Vec<u8> {
    [&[family, TCP, 0, 0][..], &CLOSING.to_ne_bytes(), id].concat()
}

impl SockDiag {
    /// Opens a socket in another network namespace.
    pub fn open_in(netns: impl AsFd) -> Result<Self, Error> {
        Socket::open(SockProtocol::NetlinkSockDiag, Some(netns.as_fd())).map(Self)
    }

    /// Lists the orphans. Fails without `CONFIG_INET_TCP_DIAG`.
    pub fn orphans(&self) -> Result<Vec<Orphan>, Error> {
        let mut found = Vec::new();
        for family in FAMILIES {
            let read = |body: &[u8]| (at(body, INODE)? == [0; 4]).then_some(Orphan { family, id: at(body, ID)? });
            found.extend(self.0.list(&Message::new(LIST, flag::DUMP, request(family, &[0; _])), read)?);
        }
        Ok(found)
    }

    /// Whether [`Self::destroy`] works on this kernel.
    #[must_use]
    pub fn can_destroy(&self) -> bool {
        self.destroy(&Orphan { family: FAMILIES[0], id: [0; _] }).is_ok()
    }

    /// Aborts the connection, if it still exists. Fails before Linux 6.11, and without `CONFIG_INET_DIAG_DESTROY`.
    pub fn destroy(&self, orphan: &Orphan) -> Result<(), Error> {
        let release = nix::sys::utsname::uname()?.release().to_string_lossy().into_owned();
        if release.split('.').map_while(|number| number.parse::<u32>().ok()).lt([6, 11]) {
            return Err(Error::new(Errno::EOPNOTSUPP, "this kernel would send no reset, and never free the socket"));
        }
        ignore_absent(self.0.request(&Message::new(DESTROY, 0, request(orphan.family, &orphan.id)))).map(drop)
    }
}
