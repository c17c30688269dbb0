//! Pure. Which peers share a private network with this host. An address proves nothing, because many sites use the same ranges, so
//! the peer must show its certificate there, and then respond to UDP.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use stack_model::NodeId;

/// The delay after the first failure. It doubles.
const FIRST_RETRY: Duration = Duration::from_secs(5);
const MAX_RETRY: Duration = Duration::from_secs(600);
/// How long the probes of the tunnel need to judge another path.
const SETTLING_TIME: Duration = Duration::from_secs(20);

pub(super) type Candidate = (NodeId, SocketAddr);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    Verified { since: Instant },
    Failed { retry_at: Instant, delay: Duration, outcome: Outcome },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Works,
    Absent,
    /// The peer is there, but a firewall drops UDP.
    Blocked,
}

#[derive(Debug, Default)]
pub(super) struct PrivatePaths(BTreeMap<Candidate, Standing>);

impl PrivatePaths {
    pub(super) fn address(&self, node: NodeId, candidates: &[SocketAddr]) -> Option<IpAddr> {
        let is_verified =
            |address: &&SocketAddr| matches!(self.0.get(&(node, **address)), Some(Standing::Verified { .. }));
        candidates.iter().find(is_verified).map(SocketAddr::ip)
    }

    /// Forgets all other candidates, and returns those to verify: new ones, failed ones in time, and those of a broken tunnel.
    pub(super) fn due(
        &mut self,
        all: Vec<Candidate>,
        is_broken: impl Fn(NodeId) -> bool,
        now: Instant,
    ) -> Vec<Candidate> {
        self.0 = all.iter().filter_map(|candidate| Some((*candidate, *self.0.get(candidate)?))).collect();
        let is_due = |candidate: &Candidate| match self.0.get(candidate) {
            None => true,
            Some(Standing::Verified { since }) => is_broken(candidate.0) && now >= *since + SETTLING_TIME,
            Some(Standing::Failed { retry_at, .. }) => now >= *retry_at,
        };
        all.into_iter().filter(is_due).collect()
    }

    pub(super) fn record(&mut self, candidate: Candidate, outcome: Outcome, now: Instant) {
        let failed = |delay: Duration| Standing::Failed { retry_at: now + delay, delay, outcome };
        let standing = match self.0.get(&candidate) {
            _ if outcome == Outcome::Works => Standing::Verified { since: now },
            Some(Standing::Failed { delay, .. }) => failed((*delay * 2).min(MAX_RETRY)),
            Some(Standing::Verified { .. }) | None => failed(FIRST_RETRY),
        };
        self.0.insert(candidate, standing);
    }

    pub(super) fn blocked(&self) -> impl Iterator<Item = IpAddr> {
        let is_blocked = |standing: &Standing| matches!(standing, Standing::Failed { outcome: Outcome::Blocked, .. });
        self.0.iter().filter(move |(_, standing)| is_blocked(standing)).map(|((_, address), _)| address.ip())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_used_only_after_its_last_test_has_passed() {
        use Outcome::{Absent, Blocked, Works};
        let candidate @ (node, address) = (NodeId::from_bits(1), SocketAddr::from(([10, 0, 0, 2], 4600)));
        let (mut paths, start) = (PrivatePaths::default(), Instant::now());
        // Returns whether the address was tried, and whether it is in use afterwards.
        let mut at = |seconds, is_broken, outcome| {
            let now = start + Duration::from_secs(seconds);
            let due = paths.due(vec![candidate], |_| is_broken, now);
            due.iter().for_each(|candidate| paths.record(*candidate, outcome, now));
            (!due.is_empty(), paths.address(node, &[address]).is_some())
        };
        assert_eq!(at(0, false, Works), (true, true));
        assert_eq!(at(100, false, Absent), (false, true));
        assert_eq!(at(101, true, Absent), (true, false));
        assert_eq!(at(102, true, Works), (false, false));
        assert_eq!(at(106, true, Works), (true, true));
        assert_eq!(at(107, true, Works), (false, true), "the failure is that of the path before");
        assert_eq!(at(130, true, Blocked), (true, false));
        assert_eq!(at(10_000, false, Works), (true, true));
    }
}
