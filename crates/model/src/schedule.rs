//! Pure. Cron schedules, in UTC.

use std::str::FromStr;

use chrono::{DateTime, Utc};
use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};

use crate::Timestamp;

/// A cron pattern: `0 3 * * *`, `@daily`.
#[derive(Debug, Clone)]
pub struct Schedule(Cron);

/// An invalid cron pattern.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "`{text}` is not a valid cron pattern: expected minute, hour, day of the month, month and weekday, as in `0 3 \
     * * *`"
)]
pub struct ScheduleError {
    text: String,
}

impl FromStr for Schedule {
    type Err = ScheduleError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parser = CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed).build();
        parser.parse(text).map(Self).map_err(|_| ScheduleError { text: text.chars().take(80).collect() })
    }
}

fn utc(time: Timestamp) -> Option<DateTime<Utc>> {
    DateTime::from_timestamp_millis(i64::try_from(time.0).ok()?)
}

fn timestamp(time: &DateTime<Utc>) -> Option<Timestamp> {
    u64::try_from(time.timestamp_millis()).ok().map(Timestamp)
}

impl Schedule {
    /// The latest scheduled time at or before `now`.
    #[must_use]
    pub fn last(&self, now: Timestamp) -> Option<Timestamp> {
        timestamp(&self.0.find_previous_occurrence(&utc(now)?, true).ok()?)
    }

    /// The first scheduled time after `now`.
    #[must_use]
    pub fn next(&self, now: Timestamp) -> Option<Timestamp> {
        timestamp(&self.0.find_next_occurrence(&utc(now)?, false).ok()?)
    }
}

/// Formats a time for backup names, such as `20261223T030000Z`. These sort chronologically.
#[must_use]
pub fn stamp(time: Timestamp) -> String {
    utc(time).map_or_else(|| time.0.to_string(), |time| time.format("%Y%m%dT%H%M%SZ").to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> Timestamp {
        timestamp(&text.parse().expect("a time")).expect("after 1970")
    }

    #[test]
    fn the_last_and_the_next_time_surround_now() {
        let daily: Schedule = "0 3 * * *".parse().expect("a pattern");
        let now = at("2026-12-23T14:20:00Z");
        assert_eq!(
            (daily.last(now), daily.next(now)),
            (Some(at("2026-12-23T03:00:00Z")), Some(at("2026-12-24T03:00:00Z")))
        );
        let exact = at("2026-12-23T03:00:00Z");
        assert_eq!((daily.last(exact), daily.next(exact)), (Some(exact), Some(at("2026-12-24T03:00:00Z"))));
        assert_eq!(stamp(exact), "20261223T030000Z");
        assert!("@weekly".parse::<Schedule>().is_ok());
    }

    #[test]
    fn patterns_that_released_versions_accepted_still_parse() {
        let now = at("2026-12-23T14:20:00Z");
        for text in ["0 0 * * 1,L", "0 0 * * jan"] {
            let schedule: Schedule = text.parse().expect(text);
            assert_eq!(schedule.next(now), Some(at("2026-12-28T00:00:00Z")), "{text}");
        }
    }

    #[test]
    fn invalid_patterns_are_rejected_with_an_example() {
        for text in ["", "daily", "61 * * * *", "* * * * * *", "0 3 * *"] {
            let error = text.parse::<Schedule>().expect_err(text).to_string();
            assert!(error.contains("`0 3 * * *`"), "{error}");
        }
    }
}
