//! Pure. Which peers cannot be reached by UDP at their advertised address. A silent tunnel is only a reason to test that, because the
//! peer may be down, or have nothing to say.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use stack_model::NodeId;
use stack_network::encryption::PeerState;

/// The state of the tunnels is up to two seconds old.
const SILENCE: Duration = Duration::from_millis(2500);
const RETEST: Duration = Duration::from_secs(10);

#[derive(Debug, Default, Clone, Copy)]
struct Path {
    /// The counters of the tunnel: sent and received.
    bytes: (u64, u64),
    silent_since: Option<Instant>,
    tested_at: Option<Instant>,
    is_blocked: bool,
    /// Of the last test.
    has_verdict: bool,
}

#[derive(Debug, Default)]
pub(super) struct PublicPaths(BTreeMap<NodeId, Path>);

impl PublicPaths {
    pub(super) fn is_blocked(&self, node: NodeId) -> bool {
        self.0.get(&node).is_some_and(|path| path.is_blocked)
    }

    /// False for a blocked peer that has gone down.
    pub(super) fn has_verdict(&self, node: NodeId) -> bool {
        self.0.get(&node).is_some_and(|path| path.has_verdict)
    }

    /// Forgets all other peers, and returns those to test, the one that has waited longest first.
    ///
    /// A loss in one direction is silence only for the host that does not receive, and that cannot test a peer behind NAT. So a host
    /// behind NAT tests all its peers.
    pub(super) fn due<'a>(
        &mut self,
        all: impl Iterator<Item = (NodeId, Option<&'a PeerState>)>,
        is_behind_nat: bool,
        now: Instant,
    ) -> Vec<NodeId> {
        let observe = |(node, tunnel): (NodeId, Option<&PeerState>)| {
            let mut path = self.0.get(&node).copied().unwrap_or_default();
            let Some(tunnel) = tunnel else { return (node, path) };
            let (sent, received) = std::mem::replace(&mut path.bytes, (tunnel.sent, tunnel.received));
            if tunnel.handshake_seconds.is_some() && tunnel.received != received {
                path.silent_since = None;
            } else if tunnel.handshake_seconds.is_none() || tunnel.sent != sent {
                path.silent_since.get_or_insert(now);
            }
            (node, path)
        };
        self.0 = all.map(observe).collect();
        let is_due = |path: &Path| {
            (is_behind_nat || path.is_blocked || path.silent_since.is_some_and(|since| now >= since + SILENCE))
                && path.tested_at.is_none_or(|at| now >= at + RETEST)
        };
        let mut due: Vec<_> = self.0.iter().filter(|(_, path)| is_due(path)).collect();
        due.sort_by_key(|(_, path)| path.tested_at);
        due.into_iter().map(|(node, _)| *node).collect()
    }

    /// Returns whether the verdict is new. A test without one changes no path.
    pub(super) fn record(&mut self, node: NodeId, passes: Option<bool>, now: Instant) -> bool {
        let Some(path) = self.0.get_mut(&node) else { return false };
        (path.tested_at, path.silent_since, path.has_verdict) = (Some(now), None, passes.is_some());
        passes.is_some_and(|passes| std::mem::replace(&mut path.is_blocked, !passes) == passes)
    }
}

#[cfg(test)]
mod tests {
    use stack_network::encryption::PrivateKey;

    use super::*;

    #[test]
    fn only_a_failed_test_blocks_a_path_and_only_a_passed_one_ends_that() {
        let (mut paths, node, start) = (PublicPaths::default(), NodeId::from_bits(1), Instant::now());
        let public_key = PrivateKey::generate().public();
        // Returns whether it was tested, and whether it is blocked afterwards.
        let mut at = |seconds, (sent, received), passes| {
            let now = start + Duration::from_secs(seconds);
            let tunnel = PeerState { public_key, endpoint: None, handshake_seconds: Some(1), received, sent };
            let due = paths.due([(node, Some(&tunnel))].into_iter(), false, now);
            due.iter().for_each(|node| _ = paths.record(*node, passes, now));
            (!due.is_empty(), paths.is_blocked(node))
        };
        assert_eq!(at(0, (1, 1), Some(false)), (false, false));
        assert_eq!(at(100, (1, 1), Some(false)), (false, false), "an idle tunnel is not silent");
        assert_eq!(at(101, (2, 1), None), (false, false));
        assert_eq!(at(104, (3, 1), None), (true, false), "the peer is down");
        assert_eq!(at(108, (4, 1), Some(false)), (false, false));
        assert_eq!(at(114, (5, 1), Some(false)), (true, true));
        assert_eq!(at(124, (6, 2), None), (true, true));
        assert_eq!(at(134, (7, 3), Some(true)), (true, false));
    }
}
