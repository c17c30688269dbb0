//! Exponential backoff with jitter.

use std::time::Duration;

/// Delays that double up to a maximum. Each varies by a quarter, so that hosts that fail together do not retry together.
#[derive(Debug, Clone)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    retries: u32,
}

impl Backoff {
    #[must_use]
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Self { initial, max, retries: 0 }
    }

    /// The delay after this many earlier retries, for a caller that counts them itself.
    #[must_use]
    pub fn delay(&self, retries: u32) -> Duration {
        let delay = self.initial.saturating_mul(2_u32.saturating_pow(retries)).min(self.max);
        (delay / 1000).saturating_mul(rand::random_range(750..=1250))
    }

    /// Counts a retry, and returns the delay before it.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.delay(self.retries);
        self.retries = self.retries.saturating_add(1);
        delay
    }

    pub fn reset(&mut self) {
        self.retries = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_to_the_maximum_and_still_vary_there() {
        let mut backoff = Backoff::new(Duration::from_secs(4), Duration::from_secs(40));
        for _ in 0..2 {
            for seconds in [3..=5, 6..=10, 12..=20, 24..=40, 30..=50, 30..=50] {
                assert!(seconds.contains(&backoff.next_delay().as_secs()));
            }
            backoff.reset();
        }
        assert!((0..20).any(|_| backoff.delay(u32::MAX) != backoff.delay(u32::MAX)));
    }
}
