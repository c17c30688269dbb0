//! Pure. Restart policies.
//!
//! Containers of tasks have none: the agent restarts them.

use std::time::Duration;

use super::ExitStatus;
use crate::config::RestartPolicy;

/// The initial restart backoff.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// The maximum backoff.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// A container that runs for this long has its backoff reset.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(10);

impl RestartPolicy {
    /// Whether to restart a container after this exit. `restarts` counts the restarts since the last manual start;
    /// `stopped` is whether it was stopped manually.
    #[must_use]
    pub const fn restarts_after(self, status: &ExitStatus, restarts: u32, stopped: bool) -> bool {
        match self {
            Self::No => false,
            Self::OnFailure { most: max } => !stopped && status.code != 0 && (max == 0 || restarts < max),
            Self::Always | Self::UnlessStopped => !stopped,
        }
    }

    /// Whether a container that was not running when the daemon exited is started when the daemon starts.
    #[must_use]
    pub const fn starts_with_daemon(self, stopped: bool) -> bool {
        match self {
            Self::No | Self::OnFailure { .. } => false,
            Self::Always => true,
            Self::UnlessStopped => !stopped,
        }
    }
}

/// The next backoff, given the previous one and the length of the last run.
#[must_use]
pub fn next_backoff(before: Option<Duration>, ran: Duration) -> Duration {
    match before {
        Some(before) if ran < BACKOFF_RESET_AFTER => (before * 2).min(MAX_BACKOFF),
        _ => INITIAL_BACKOFF,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ended(code: i32) -> ExitStatus {
        ExitStatus { code, signal: None, oom: false, started_at: None, finished_at: 0, error: None }
    }

    #[test]
    fn policies_match_docker() {
        let limited = RestartPolicy::OnFailure { most: 2 };
        assert!(!RestartPolicy::No.restarts_after(&ended(1), 0, false));
        assert!(!limited.restarts_after(&ended(0), 0, false));
        assert!(limited.restarts_after(&ended(1), 1, false) && !limited.restarts_after(&ended(1), 2, false));
        assert!(RestartPolicy::OnFailure { most: 0 }.restarts_after(&ended(1), 99, false));
        for policy in [RestartPolicy::Always, RestartPolicy::UnlessStopped] {
            assert!(policy.restarts_after(&ended(0), 99, false) && !policy.restarts_after(&ended(0), 0, true));
        }
        assert!(RestartPolicy::Always.starts_with_daemon(true));
        assert!(!RestartPolicy::UnlessStopped.starts_with_daemon(true));
        assert!(RestartPolicy::UnlessStopped.starts_with_daemon(false) && !limited.starts_with_daemon(false));
    }

    #[test]
    fn backoff_doubles_up_to_a_minute_and_resets_after_a_long_run() {
        let mut pause = None;
        let mut all = Vec::new();
        for _ in 0..12 {
            let next = next_backoff(pause, Duration::from_secs(1));
            all.push(next.as_millis());
            pause = Some(next);
        }
        assert_eq!(all[..4], [100, 200, 400, 800]);
        assert_eq!(all[11], 60_000);
        assert_eq!(next_backoff(pause, Duration::from_secs(10)), INITIAL_BACKOFF);
    }
}
