//! The generic cell rate algorithm: one time for each client, at which it has its whole burst again.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stack_proxy::protocol::RateLimit;

/// For each of the two generations.
const MAX_CLIENTS: usize = 50_000;

pub struct RateLimiter {
    limit: RateLimit,
    /// When the first is full, it replaces the second. That forgets the clients that have been silent for longest.
    generations: Mutex<[HashMap<IpAddr, Instant>; 2]>,
}

impl RateLimiter {
    pub fn new(limit: RateLimit) -> Self {
        Self { limit, generations: Mutex::default() }
    }

    /// Counts a request, or returns how long its client must wait.
    pub fn delay(&self, client: IpAddr, now: Instant) -> Option<Duration> {
        let [recent, older] = &mut *self.generations.lock();
        if recent.len() >= MAX_CLIENTS {
            *older = std::mem::take(recent);
        }
        let rested_at = recent.entry(client).or_insert_with(|| older.remove(&client).unwrap_or(now));
        let tolerance = self.limit.interval.saturating_mul(self.limit.burst.saturating_sub(1));
        let delay = rested_at.duration_since(now).saturating_sub(tolerance);
        if !delay.is_zero() {
            return Some(delay);
        }
        *rested_at = now.max(*rested_at) + self.limit.interval;
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_gets_its_burst_and_then_its_rate_among_any_number_of_others() {
        let (second, start) = (Duration::from_secs(1), Instant::now());
        let limiter = RateLimiter::new(RateLimit { interval: second, burst: 3 });
        let delay = |client: u32, seconds: u32| limiter.delay(client.to_be_bytes().into(), start + second * seconds);
        assert_eq!([0, 0, 0, 0, 1, 1].map(|at| delay(0, at)), [None, None, None, Some(second), None, Some(second)]);
        assert!((1..120_000).all(|other| delay(other, 1).is_none() && delay(0, 1).is_some()));
        assert!(limiter.generations.lock().iter().all(|clients| clients.len() <= MAX_CLIENTS));
        assert_eq!([99; 4].map(|at| delay(0, at)), [None, None, None, Some(second)]);
    }
}
