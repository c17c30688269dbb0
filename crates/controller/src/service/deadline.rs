//! The time budget of a request that waits for registries and hosts.

use std::time::Duration;

use tokio::time::Instant;

/// The rest of the request gets a quarter of the caller's timeout, and at most this.
const MAX_RESERVE: Duration = Duration::from_secs(2);

/// When a slow step must give up, so that the caller gets the reason before its own timeout. `None`: the caller has no timeout.
#[derive(Debug, Clone, Copy)]
pub struct Deadline(pub Option<Instant>);

impl Deadline {
    /// For a caller that waits this long from now.
    #[must_use]
    pub fn after(timeout: Duration) -> Self {
        Self(Instant::now().checked_add(timeout - MAX_RESERVE.min(timeout / 4)))
    }

    #[must_use]
    pub fn has_passed(self) -> bool {
        self.0.is_some_and(|at| Instant::now() >= at)
    }

    /// The timeout of a first step: at most `max`, and it leaves half of the remaining time to the next step.
    #[must_use]
    pub fn first_step(self, max: Duration) -> Duration {
        self.0.map_or(max, |at| max.min(at.saturating_duration_since(Instant::now()) / 2))
    }
}
