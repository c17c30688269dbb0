//! Pure. When reports are proposed: at once on an idle leader, in batches under load.

use std::time::{Duration, Instant};

/// The number of proposals in quick succession that do not wait. The start of a task takes about four reports.
const BURST: u32 = 8;

/// A token bucket that gains one proposal for each `delay`.
#[derive(Debug)]
pub struct Pace {
    delay: Duration,
    /// When the bucket is full again.
    full_at: Option<Instant>,
}

impl Pace {
    pub const fn new(delay: Duration) -> Self {
        Self { delay, full_at: None }
    }

    /// Until when a report that arrives now waits for others. `None`: it does not wait.
    pub fn gathers_until(&self, now: Instant) -> Option<Instant> {
        let is_empty = self.full_at.is_some_and(|full_at| full_at > now + self.delay * (BURST - 1));
        is_empty.then(|| now + self.delay)
    }

    pub fn proposed(&mut self, now: Instant) {
        let full_at = self.full_at.map_or(now, |full_at| full_at.max(now)) + self.delay;
        // Full batches do not wait, and must not delay the reports after the load.
        self.full_at = Some(full_at.min(now + self.delay * BURST));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAY: Duration = Duration::from_millis(20);

    #[test]
    fn a_burst_does_not_wait_and_neither_does_the_next_one_after_a_pause() {
        let (mut pace, mut now) = (Pace::new(DELAY), Instant::now());
        for _ in 0..2 {
            for _ in 0..BURST {
                assert_eq!(pace.gathers_until(now), None);
                pace.proposed(now);
            }
            assert_eq!(pace.gathers_until(now), Some(now + DELAY));
            (0..1000).for_each(|_| pace.proposed(now));
            now += DELAY * BURST;
        }
    }

    #[test]
    fn steady_load_makes_one_proposal_for_each_delay() {
        let begin = Instant::now();
        let (mut pace, mut now, mut proposals) = (Pace::new(DELAY), begin, 0);
        while now < begin + DELAY * 500 {
            now = pace.gathers_until(now).unwrap_or(now);
            pace.proposed(now);
            proposals += 1;
            now += Duration::from_micros(100);
        }
        assert!((490..=501 + BURST).contains(&proposals), "{proposals}");
    }
}
