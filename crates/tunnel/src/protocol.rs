//! The protocol between `stackd` and `stack-tunnel` on a Unix socket: JSON lines, one response per request.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::key::{PrivateKey, PublicKey};

/// Maximum line length in bytes, enough for about 20,000 peers.
pub const MAX_LINE: u64 = 4 * 1024 * 1024;

/// A request to the tunnel process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    /// Apply these settings and return the state.
    Set(Settings),
    /// Return the state.
    Show,
    /// Exit.
    Stop,
}

/// The complete desired state of an interface.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// The private key, which cannot change during the interface's lifetime.
    pub private_key: PrivateKey,
    /// The UDP listen port.
    pub port: u16,
    /// The interface's MTU in bytes.
    pub mtu: u16,
    pub peers: Vec<Peer>,
}

/// A remote peer. Packets for its [`PublicKey::address`] are routed to the peer, and packets from the peer are accepted
/// only with that source address.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Peer {
    pub public_key: PublicKey,
    /// The address that the peer listens on.
    pub endpoint: SocketAddr,
}

/// A response from the tunnel process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Response {
    State(State),
    Stopping,
    Failed {
        /// A human-readable reason.
        reason: String,
    },
}

/// The current state of an interface.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct State {
    /// The interface's public key, or `None` if no key has been set yet.
    pub public_key: Option<PublicKey>,
    /// The UDP listen port.
    pub port: u16,
    /// Sorted by key.
    pub peers: Vec<PeerState>,
}

/// The current state of a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PeerState {
    pub public_key: PublicKey,
    /// The last seen or configured endpoint.
    pub endpoint: Option<SocketAddr>,
    /// Seconds since the last handshake; `None` if there was none.
    pub handshake_seconds: Option<u64>,
    /// Bytes received from the peer.
    pub received: u64,
    /// Bytes sent to the peer.
    pub sent: u64,
}
