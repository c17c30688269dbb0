//! Pure. Limits repeated log messages: once at the start, once a minute, once at the end.

use std::time::{Duration, Instant};

/// Shorter outages are not logged.
const MIN_OUTAGE: Duration = Duration::from_secs(1);
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// Tracks whether an operation is failing, and for how long.
#[derive(Debug, Default)]
pub struct LogThrottle(Option<Lasting>);

#[derive(Debug)]
struct Lasting {
    since: Instant,
    told: Option<Instant>,
    failures: u64,
}

/// What to log now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogDecision {
    /// The operation has started failing.
    Begins,
    /// It is still failing.
    Lasts {
        /// The duration so far.
        span: Duration,
        failures: u64,
    },
    /// It has recovered.
    Ends {
        /// The duration of the outage.
        span: Duration,
        failures: u64,
    },
}

impl LogThrottle {
    /// Records a failure.
    pub fn failed(&mut self, now: Instant) -> Option<LogDecision> {
        let lasting = self.0.get_or_insert(Lasting { since: now, told: None, failures: 0 });
        lasting.failures += 1;
        let span = now.saturating_duration_since(lasting.since);
        let telling = match lasting.told {
            None if span >= MIN_OUTAGE => LogDecision::Begins,
            Some(reported) if now.saturating_duration_since(reported) >= REPEAT_INTERVAL => {
                LogDecision::Lasts { span, failures: lasting.failures }
            }
            None | Some(_) => return None,
        };
        lasting.told = Some(now);
        Some(telling)
    }

    /// Records a success.
    pub fn worked(&mut self, now: Instant) -> Option<LogDecision> {
        let Lasting { since, told: reported, failures } = self.0.take()?;
        reported.map(|_told| LogDecision::Ends { span: now.saturating_duration_since(since), failures })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ten_failures_per_second_log_one_line_per_minute() {
        let start = Instant::now();
        let at = |milliseconds| start + Duration::from_millis(milliseconds);
        let mut problem = LogThrottle::default();
        let reported: Vec<LogDecision> = (0..1_300).filter_map(|number| problem.failed(at(number * 100))).collect();
        assert_eq!(reported.len(), 3, "{reported:?}");
        assert_eq!(reported[0], LogDecision::Begins);
        assert!(matches!(reported[1], LogDecision::Lasts { failures: 611, .. }), "{reported:?}");
        let ends = problem.worked(at(130_000));
        assert_eq!(ends, Some(LogDecision::Ends { span: Duration::from_secs(130), failures: 1_300 }));
        assert_eq!(problem.worked(at(130_100)), None);
    }

    #[test]
    fn a_brief_outage_is_not_logged() {
        let start = Instant::now();
        let mut problem = LogThrottle::default();
        assert_eq!(problem.failed(start), None);
        assert_eq!(problem.failed(start + Duration::from_millis(900)), None);
        assert_eq!(problem.worked(start + Duration::from_millis(950)), None);
        assert_eq!(problem.failed(start + Duration::from_millis(1_500)), None, "another trouble");
    }
}
