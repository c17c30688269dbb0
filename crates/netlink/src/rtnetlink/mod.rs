//! Links, addresses, routes and neighbours of a network namespace (linux/rtnetlink.h).

mod addresses;
mod links;
mod neighbours;
mod new_link;
mod routes;

use std::os::fd::{AsFd, BorrowedFd};

use nix::sys::socket::SockProtocol;

pub use links::{Link, LinkChange, PortFlag, Vxlan};
pub use neighbours::Neighbour;
pub use new_link::{IpvlanMode, IpvlanReach, LinkKind, MacvlanMode, NewLink};
pub use routes::{Route, RouteKind};

use crate::error::Error;
use crate::socket::Socket;

pub type MacAddress = [u8; 6];

/// A socket for the links, addresses, routes and neighbours of a network namespace.
#[derive(Debug)]
pub struct Rtnetlink(Socket);

impl Rtnetlink {
    /// Opens a socket in the calling thread's network namespace.
    pub fn open() -> Result<Self, Error> {
        Socket::open(SockProtocol::NetlinkRoute, None).map(Self)
    }

    /// Opens a socket in another network namespace.
    pub fn open_in(netns: impl AsFd) -> Result<Self, Error> {
        let netns: BorrowedFd<'_> = netns.as_fd();
        Socket::open(SockProtocol::NetlinkRoute, Some(netns)).map(Self)
    }
}
