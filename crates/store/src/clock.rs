//! Pure. Cluster time, for entries and plans.
//!
//! It follows the median of the controllers' clocks, so one wrong clock has no effect. It never goes backwards or
//! stops, so timeouts last about as long as they should.

use std::collections::BTreeMap;
use std::time::Duration;

use stack_model::{NodeId, Timestamp};

/// While cluster time is ahead of the clocks, it is slowed by one part in this many until they catch up.
const SLOWER_BY: u32 = 8;

/// Cluster time as seen by one controller. In all methods, `elapsed` is this controller's monotonic clock.
#[derive(Debug, Default)]
pub struct ClusterClock {
    /// Each other controller's clock at the origin of this one's monotonic clock, in milliseconds since the Unix epoch.
    /// Unaffected by steps of the local clock.
    others: BTreeMap<NodeId, i64>,
    /// The last reading (since the Unix epoch), and when it was taken.
    last: Option<(Duration, Duration)>,
}

impl ClusterClock {
    /// Records another controller's clock.
    pub fn heard(&mut self, node: NodeId, clock: Timestamp, elapsed: Duration) {
        self.others.insert(node, beginning(clock, elapsed));
    }

    /// Reads cluster time. `own` is the local clock and `state` the time of the last entry. Only the clocks of current
    /// controllers count.
    pub fn read(
        &mut self,
        elapsed: Duration,
        own: Timestamp,
        state: Timestamp,
        is_controller: impl Fn(NodeId) -> bool,
    ) -> Timestamp {
        self.others.retain(|node, _| is_controller(*node));
        let clocks = median(self.others.values().copied().chain([beginning(own, elapsed)]));
        let clocks =
            Duration::from_millis(clocks.saturating_add_unsigned(milliseconds(elapsed)).try_into().unwrap_or(0));
        let going_on = self.last.map_or(Duration::ZERO, |(reading, at)| {
            let span = elapsed.saturating_sub(at);
            reading + (span - span / SLOWER_BY)
        });
        let reading = going_on.max(clocks).max(Duration::from_millis(state.0));
        self.last = Some((reading, elapsed));
        Timestamp(milliseconds(reading))
    }
}

fn milliseconds(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}

fn beginning(clock: Timestamp, elapsed: Duration) -> i64 {
    i64::try_from(clock.0).unwrap_or(i64::MAX).saturating_sub_unsigned(milliseconds(elapsed))
}

/// The median offset of the clocks from a reference clock, which breaks ties.
#[must_use]
pub fn usual(ahead: impl IntoIterator<Item = i64>) -> i64 {
    let mut ahead: Vec<i64> = ahead.into_iter().collect();
    if ahead.len().is_multiple_of(2) {
        ahead.push(0);
    }
    median(ahead)
}

/// The median; the lower one for an even count.
#[must_use]
pub fn median(clocks: impl IntoIterator<Item = i64>) -> i64 {
    let mut clocks: Vec<i64> = clocks.into_iter().collect();
    clocks.sort_unstable();
    clocks.get(clocks.len().saturating_sub(1) / 2).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOUR: u64 = 3_600_000;
    const NOON: u64 = 12 * HOUR;

    fn seconds(number: u64) -> Duration {
        Duration::from_secs(number)
    }

    #[test]
    fn one_wrong_clock_of_three_does_not_move_the_time() {
        for wrong in 0..3 {
            for error in [-3_600_000, 180_000, 3_600_000] {
                let says =
                    |which, now| Timestamp(if which == wrong { u64::saturating_add_signed(now, error) } else { now });
                let mut clock = ClusterClock::default();
                clock.heard(NodeId::from_bits(1), says(1, NOON), seconds(5));
                clock.heard(NodeId::from_bits(2), says(2, NOON), seconds(5));
                let read = clock.read(seconds(6), says(0, NOON + 1000), Timestamp(0), |_| true);
                assert_eq!(read, Timestamp(NOON + 1000), "{wrong} is wrong by {error}");
            }
        }
    }

    #[test]
    fn a_step_of_the_leaders_own_clock_does_not_move_the_time() {
        let mut clock = ClusterClock::default();
        clock.heard(NodeId::from_bits(1), Timestamp(NOON), seconds(0));
        clock.heard(NodeId::from_bits(2), Timestamp(NOON), seconds(0));
        assert_eq!(clock.read(seconds(1), Timestamp(NOON + 1000), Timestamp(0), |_| true), Timestamp(NOON + 1000));
        assert_eq!(clock.read(seconds(2), Timestamp(NOON + HOUR), Timestamp(0), |_| true), Timestamp(NOON + 2000));
    }

    #[test]
    fn time_that_is_an_hour_ahead_keeps_advancing_until_the_clocks_catch_up() {
        let mut clock = ClusterClock::default();
        let state = Timestamp(NOON + HOUR);
        assert_eq!(clock.read(seconds(0), Timestamp(NOON), state, |_| true), state);
        let next = clock.read(seconds(8), Timestamp(NOON + 8_000), state, |_| true);
        assert_eq!(next.0 - state.0, 7_000);
        let last = clock.read(seconds(9 * 3600), Timestamp(NOON + 9 * HOUR), next, |_| true);
        assert_eq!(last, Timestamp(NOON + 9 * HOUR));
    }

    #[test]
    fn time_catches_up_after_a_host_suspend() {
        let mut clock = ClusterClock::default();
        assert_eq!(clock.read(seconds(0), Timestamp(NOON), Timestamp(3), |_| true), Timestamp(NOON));
        // The host was suspended, so its monotonic clock did not advance.
        let morning = Timestamp(NOON + 20 * HOUR);
        assert_eq!(clock.read(seconds(1), morning, Timestamp(3), |_| true), morning);
    }

    proptest! {
        #[test]
        fn time_is_monotonic_and_keeps_advancing(
            reads in proptest::collection::vec((2u64..100_000, 0..4 * HOUR, 0..4 * HOUR, 0..4 * HOUR), 1..50),
        ) {
            let mut clock = ClusterClock::default();
            let mut elapsed = Duration::ZERO;
            let mut before: Option<Timestamp> = None;
            for (span, own, other, state) in reads {
                elapsed += Duration::from_millis(span);
                clock.heard(NodeId::from_bits(1), Timestamp(other), elapsed);
                let reading = clock.read(elapsed, Timestamp(own), Timestamp(state), |_| true);
                prop_assert!(reading.0 >= state);
                if let Some(before) = before {
                    // A reading is truncated to whole milliseconds.
                    prop_assert!(reading.0 + 1 >= before.0 + span - span / 8, "{before:?} {reading:?} after {span}");
                }
                before = Some(reading);
            }
        }
    }
}
