//! Netlink: links, addresses, routes and neighbours ([`Rtnetlink`]), nftables ([`nftables`]), connection tracking
//! ([`Conntrack`]), TCP sockets ([`SockDiag`]) and WireGuard ([`wireguard`]).
//!
//! The kernel executes a request before the system call returns, so nothing here is asynchronous. A socket stays in the
//! network namespace in which it was opened, regardless of the calling thread's.

mod conntrack;
mod error;
mod message;
mod namespace;
pub mod nftables;
mod rtnetlink;
mod sock_diag;
mod socket;
pub mod wireguard;

pub use conntrack::{Connection, Conntrack, Filter, Tuple};
pub use error::Error;
pub use namespace::within;
pub use rtnetlink::{
    IpvlanMode, IpvlanReach, Link, LinkChange, LinkKind, MacAddress, MacvlanMode, Neighbour, NewLink, PortFlag, Route,
    RouteKind, Rtnetlink, Vxlan,
};
pub use sock_diag::{Orphan, SockDiag};
