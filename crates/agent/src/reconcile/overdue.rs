//! Pure. Limits how long this host holds back an acknowledgement, because of its proxy or of a network that it cannot apply.
//!
//! The time counts from when the kernel was given a revision. The leader's clock would also count the time before this host
//! learnt of it.

use std::collections::VecDeque;

use stack_model::Draining;
use tokio::time::Instant;

/// The unacknowledged revisions with their deadlines, oldest first.
#[derive(Debug, Default)]
pub(super) struct Overdue(VecDeque<(u64, Instant)>);

impl Overdue {
    pub(super) fn begin(&mut self, revision: u64, now: Instant) {
        if self.0.back().is_none_or(|(last, _)| *last < revision) {
            self.0.push_back((revision, now + Draining::MAX_WAIT.to_duration()));
        }
    }

    /// Removes and returns the newest revision after `acknowledged` whose deadline has passed.
    pub(super) fn take(&mut self, acknowledged: u64, now: Instant) -> Option<u64> {
        self.0.retain(|(revision, _)| *revision > acknowledged);
        let passed = self.0.partition_point(|(_, deadline)| *deadline <= now);
        self.0.drain(..passed).next_back().map(|(revision, _)| revision)
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.0.front().map(|(_, deadline)| *deadline)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn each_revision_has_its_own_deadline_until_it_is_acknowledged() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut overdue = Overdue::default();
        for (revision, second) in [(5, 0), (5, 2), (7, 4), (9, 6)] {
            overdue.begin(revision, at(second));
        }
        assert_eq!((overdue.take(0, at(9)), overdue.next_deadline()), (None, Some(at(10))));
        assert_eq!((overdue.take(0, at(10)), overdue.next_deadline()), (Some(5), Some(at(14))));
        assert_eq!((overdue.take(7, at(15)), overdue.next_deadline()), (None, Some(at(16))));
        assert_eq!((overdue.take(7, at(20)), overdue.next_deadline()), (Some(9), None));
    }
}
