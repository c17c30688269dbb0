//! Tunnels for encrypted networks, using in-kernel WireGuard or a user-space process that outlives this one.
//!
//! Each of the host's keys has an interface whose address is derived from the key. An encrypted network is a VXLAN
//! between these addresses. A single route selects the interface, so switching the sending key only changes that route.
//! `overlay::rules` drops packets that bypass the tunnel in either direction, so if a tunnel is missing, packets are
//! lost rather than sent unencrypted.

mod handshakes;
mod kernel;
mod process;
mod request;
mod tunnels;

pub use process::ProcessError;
pub use request::{
    DEFAULT_PORT, Encryption, Implementation, OVERHEAD_IPV4, OVERHEAD_IPV6, OwnKey, Slot, TunnelsConfig,
};
pub use stack_tunnel::protocol::{Peer, PeerState};
pub use stack_tunnel::{KeyError, PREFIX, PREFIX_LENGTH, PrivateKey, PublicKey};
pub use tunnels::{TunnelFailure, Tunnels, Unable};
