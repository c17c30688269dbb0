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
    /// The address that the peer listens on. Without one, it is learnt from the peer's packets.
    pub endpoint: Option<SocketAddr>,
    /// Return to `endpoint` at each request, even if the peer's packets come from elsewhere.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pinned: bool,
    /// Seconds between keepalives, which keep a NAT mapping open.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keepalive: Option<u16>,
}

impl Peer {
    /// A peer that listens at `endpoint`, and may move.
    #[must_use]
    pub const fn at(public_key: PublicKey, endpoint: SocketAddr) -> Self {
        Self { public_key, endpoint: Some(endpoint), pinned: false, keepalive: None }
    }

    /// The endpoint to set, if any. `before` is the last configuration of this peer, and `seen` its present endpoint. One that
    /// WireGuard has learnt is newer than a configured one that has not changed.
    #[must_use]
    pub fn new_endpoint(&self, before: Option<&Self>, seen: Option<SocketAddr>) -> Option<SocketAddr> {
        let is_configured = before.is_some_and(|before| before.endpoint == self.endpoint);
        self.endpoint.filter(|endpoint| seen != Some(*endpoint) && (self.pinned || !is_configured || seen.is_none()))
    }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_learnt_endpoint_gives_way_only_to_a_new_or_pinned_one() {
        let [old, new, learnt] = [1, 2, 3].map(|last| SocketAddr::from(([192, 0, 2, last], 4794)));
        let before = Peer::at(PrivateKey::generate().public(), old);
        let after = |peer: Peer| peer.new_endpoint(Some(&before), Some(learnt));
        assert_eq!(after(before.clone()), None);
        assert_eq!(after(Peer { keepalive: Some(3), ..before.clone() }), None);
        assert_eq!(after(Peer { endpoint: None, ..before.clone() }), None);
        assert_eq!(after(Peer { endpoint: Some(new), ..before.clone() }), Some(new));
        assert_eq!(after(Peer { pinned: true, ..before.clone() }), Some(old));
    }

    #[test]
    fn a_peer_without_nat_is_sent_as_the_tunnel_of_an_earlier_release_reads_it() {
        let peer = Peer::at(PrivateKey::generate().public(), ([192, 0, 2, 1], 4794).into());
        let expected = serde_json::json!({"public_key": peer.public_key, "endpoint": "192.0.2.1:4794"});
        assert_eq!(serde_json::to_value(&peer).unwrap(), expected);
    }
}
