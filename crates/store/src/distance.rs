//! Pure. Adapts Raft's timeouts to the latency between controllers. Timeouts tuned for one region would keep deposing a
//! distant leader.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use stack_model::NodeId;

use crate::tuning::Tuning;

/// The round-trip time that the default timeouts tolerate, with a margin for a busy host.
const NEAR: Duration = Duration::from_millis(50);
/// The possible timeout multipliers. The smallest sufficient one is used.
const FACTORS: [u32; 4] = Tuning::RAFT_MULTIPLIERS;
/// The number of consecutive slow round trips after which a host counts as distant rather than briefly busy.
const MIN_SAMPLES: usize = 4;

/// The recent round-trip times to the other controllers.
#[derive(Debug, Default)]
pub struct Latencies(BTreeMap<NodeId, VecDeque<Duration>>);

impl Latencies {
    /// Records a round-trip time.
    pub fn measured(&mut self, node: NodeId, round_trip: Duration) {
        let last = self.0.entry(node).or_default();
        last.push_back(round_trip);
        if last.len() > MIN_SAMPLES {
            last.pop_front();
        }
    }

    /// The timeout multiplier needed for the most distant controller measured so far.
    #[must_use]
    pub fn factor(&self) -> u32 {
        let settled = self.0.values().filter(|last| last.len() == MIN_SAMPLES);
        let farthest = settled.filter_map(|last| last.iter().min()).max().copied().unwrap_or_default();
        let [.., max] = FACTORS;
        FACTORS.into_iter().find(|factor| farthest <= NEAR * *factor).unwrap_or(max)
    }
}

/// Parses a stored multiplier, if it is valid.
#[must_use]
pub fn known(text: &str) -> Option<u32> {
    text.trim().parse().ok().filter(|factor| FACTORS.contains(factor))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_grow_with_the_most_distant_controller() {
        let mut distances = Latencies::default();
        assert_eq!(distances.factor(), 1);
        for (node, milliseconds) in [(1, 90), (2, 170)] {
            for _time in 0..MIN_SAMPLES {
                distances.measured(NodeId::from_bits(node), Duration::from_millis(milliseconds));
            }
        }
        assert_eq!(distances.factor(), 4);
        for _time in 0..MIN_SAMPLES {
            distances.measured(NodeId::from_bits(2), Duration::from_secs(5));
        }
        assert_eq!(distances.factor(), 8, "there is a limit");
    }

    #[test]
    fn a_busy_host_is_not_far_away() {
        let mut distances = Latencies::default();
        for milliseconds in [400, 300, 700, 1, 400, 300] {
            distances.measured(NodeId::from_bits(1), Duration::from_millis(milliseconds));
            assert_eq!(distances.factor(), 1);
        }
    }

    #[test]
    fn an_invalid_stored_factor_is_ignored() {
        assert_eq!([known("4\n"), known("3"), known(""), known("0")], [Some(4), None, None, None]);
    }
}
