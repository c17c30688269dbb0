//! The time budget of a request that waits for registries and hosts.

use std::time::Duration;

use tokio::time::Instant;

/// The cap on the time reserved for the rest of the request, which is otherwise a quarter of the caller's timeout.
const MAX_RESERVE: Duration = Duration::from_secs(2);

/// The deadline for a slow step, set so that the caller receives the error before its own timeout expires. `None` if
/// the caller has no timeout.
#[derive(Debug, Clone, Copy)]
pub struct Deadline(pub Option<Instant>);

impl Deadline {
    /// The deadline for a caller whose timeout starts now.
    #[must_use]
    pub fn after(timeout: Duration) -> Self {
        Self(Instant::now().checked_add(timeout - MAX_RESERVE.min(timeout / 4)))
    }

    #[must_use]
    pub fn has_passed(self) -> bool {
        self.0.is_some_and(|at| Instant::now() >= at)
    }

    /// The timeout for the first of two steps: half of the remaining time, capped at `max`.
    #[must_use]
    pub fn first_step(self, max: Duration) -> Duration {
        self.0.map_or(max, |at| max.min(at.saturating_duration_since(Instant::now()) / 2))
    }
}
