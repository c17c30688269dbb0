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

/// A TCP proxy answers handshakes itself. Its delay is steady, unlike the wait for a CPU: of this many greetings,
const KEPT_SAMPLES: usize = 15;
/// this many take at most a quarter longer than the fastest.
const STEADY_SAMPLES: usize = 11;

#[derive(Debug, Clone, Copy)]
pub struct RoundTrip {
    /// Between the daemons.
    pub greeting: Duration,
    /// The least of that and of the kernels' handshakes.
    pub shortest: Duration,
}

/// The recent round-trip times to the other controllers, newest first.
#[derive(Debug, Default)]
pub struct Latencies(BTreeMap<NodeId, VecDeque<RoundTrip>>);

fn distance(samples: &VecDeque<RoundTrip>) -> Option<Duration> {
    let fastest = samples.iter().map(|sample| sample.greeting).min()?;
    let steady = samples.iter().filter(|sample| sample.greeting <= fastest + fastest / 4).count();
    let recent = samples.iter().take(MIN_SAMPLES).map(|sample| sample.shortest).min();
    recent.filter(|_| samples.len() >= MIN_SAMPLES).max((steady >= STEADY_SAMPLES).then_some(fastest))
}

impl Latencies {
    /// Records a round-trip time.
    pub fn measured(&mut self, node: NodeId, round_trip: RoundTrip) {
        let last = self.0.entry(node).or_default();
        last.push_front(round_trip);
        last.truncate(KEPT_SAMPLES);
    }

    /// The timeout multiplier needed for the most distant controller measured so far.
    #[must_use]
    pub fn factor(&self) -> u32 {
        let farthest = self.0.values().filter_map(distance).max().unwrap_or_default();
        let [.., max] = FACTORS;
        FACTORS.into_iter().find(|factor| farthest <= NEAR * *factor).unwrap_or(max)
    }
}

/// The longest round trip for which a multiplier is enough.
#[must_use]
pub fn tolerated(factor: u32) -> Duration {
    NEAR * factor
}

/// Parses a stored multiplier, if it is valid.
#[must_use]
pub fn known(text: &str) -> Option<u32> {
    text.trim().parse().ok().filter(|factor| FACTORS.contains(factor))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn direct(milliseconds: u64) -> RoundTrip {
        RoundTrip { greeting: Duration::from_millis(milliseconds), shortest: Duration::from_millis(milliseconds) }
    }

    #[test]
    fn slow_greetings_count_against_fast_handshakes_only_if_they_are_steady() {
        for (greetings, expected) in [([400, 300, 700, 120, 900], 1), ([150, 160, 155, 900, 170], 4)] {
            let mut distances = Latencies::default();
            for milliseconds in greetings.repeat(3) {
                distances
                    .measured(NodeId::from_bits(1), RoundTrip { shortest: Duration::ZERO, ..direct(milliseconds) });
            }
            assert_eq!(distances.factor(), expected);
        }
    }

    #[test]
    fn timeouts_grow_with_the_most_distant_controller() {
        let mut distances = Latencies::default();
        assert_eq!(distances.factor(), 1);
        for (node, milliseconds) in [(1, 90), (2, 170)] {
            for _time in 0..MIN_SAMPLES {
                distances.measured(NodeId::from_bits(node), direct(milliseconds));
            }
        }
        assert_eq!(distances.factor(), 4);
        for _time in 0..MIN_SAMPLES {
            distances.measured(NodeId::from_bits(2), direct(5000));
        }
        assert_eq!(distances.factor(), 8, "there is a limit");
    }

    #[test]
    fn a_busy_host_is_not_far_away() {
        let mut distances = Latencies::default();
        for milliseconds in [400, 300, 700, 1, 400, 300] {
            distances.measured(NodeId::from_bits(1), direct(milliseconds));
            assert_eq!(distances.factor(), 1);
        }
    }

    #[test]
    fn an_invalid_stored_factor_is_ignored() {
        assert_eq!([known("4\n"), known("3"), known(""), known("0")], [Some(4), None, None, None]);
    }
}
