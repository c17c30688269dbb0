//! Starts the handshake with a new peer before a container needs it.
//!
//! WireGuard repeats a handshake only after 5 s. That is the fate of one that is sent before the peer knows the key, and of two that
//! cross. A peer that has rebooted is noticed only after 15 s.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::net::{Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsFd as _;
use std::time::Duration;

use stack_tunnel::PublicKey;
use stack_tunnel::protocol::PeerState;

/// How long the host with the higher key waits for the handshake of the other.
const DELAY: Duration = Duration::from_millis(400);
/// The same through a relay, whose connection comes first.
const RELAYED_DELAY: Duration = Duration::from_millis(2500);
/// The discard service. The peer's rules drop the packet.
const PORT: u16 = 9;

/// The pairs of an own key and a peer's whose handshake was started.
#[derive(Debug, Default)]
pub(super) struct Greeter(BTreeSet<(PublicKey, PublicKey)>);

impl Greeter {
    /// `own` is the sending key.
    pub(super) fn greet(&mut self, host: &File, own: PublicKey, peers: &[PeerState]) {
        let before = std::mem::take(&mut self.0);
        let mut due = Vec::new();
        for peer in peers.iter().filter(|peer| peer.handshake_seconds.is_none()) {
            let Some(endpoint) = peer.endpoint else { continue };
            self.0.insert((own, peer.public_key));
            if !before.contains(&(own, peer.public_key)) {
                let delay = if endpoint.ip().is_loopback() { RELAYED_DELAY } else { DELAY };
                due.push((if own < peer.public_key { Duration::ZERO } else { delay }, peer.public_key.address()));
            }
        }
        if !due.is_empty()
            && let Err(error) = send(host, due)
        {
            tracing::debug!(%error, "could not start the handshakes; the first packets of containers will");
        }
    }
}

fn send(host: &File, mut due: Vec<(Duration, Ipv6Addr)>) -> io::Result<()> {
    let socket = stack_netlink::within(host.as_fd(), || UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)))?;
    socket.set_nonblocking(true)?;
    due.sort_unstable();
    let start = tokio::time::Instant::now();
    stack_spawn::spawn(async move {
        for (delay, address) in due {
            tokio::time::sleep_until(start + delay).await;
            // A firewall may reject it, which costs only time.
            let _ = socket.send_to(&[], SocketAddr::from((address, PORT)));
        }
    });
    Ok(())
}
