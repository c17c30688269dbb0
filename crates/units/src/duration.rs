//! Pure. Durations: `10s`, `1m30s`, `1.5h`.

use std::time::Duration;

use crate::{NumberError, is_numeric, multiply, split_number};

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum DurationError {
    #[error("it is empty")]
    Empty,
    #[error("a number is missing")]
    NoNumber,
    #[error("a unit (`us`, `ms`, `s`, `m`, `h`) is missing after a number")]
    NoUnit,
    #[error("a unit is not one of `ns`, `us`, `ms`, `s`, `m`, `h`, `d`, `w`")]
    Unit,
    #[error("it is negative")]
    Negative,
    #[error("it is too long")]
    TooLong,
}

/// Like Go's `time.ParseDuration`, without negative values.
pub fn parse(text: &str) -> Result<Duration, DurationError> {
    sum(text, false)
}

/// Also with days and weeks, as in Compose files.
pub fn parse_with_days(text: &str) -> Result<Duration, DurationError> {
    sum(text.trim(), true)
}

fn sum(text: &str, has_days: bool) -> Result<Duration, DurationError> {
    const SECOND: u64 = 1_000_000_000;
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    match rest {
        "" => return Err(DurationError::Empty),
        "0" => return Ok(Duration::ZERO),
        _ if rest.starts_with('-') => return Err(DurationError::Negative),
        _ => {}
    }
    let mut total = 0;
    while !rest.is_empty() {
        let (number, after) = split_number(rest);
        let (unit, after) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        let nanoseconds = match unit {
            _ if number.is_empty() => return Err(DurationError::NoNumber),
            "" => return Err(DurationError::NoUnit),
            "ns" => 1,
            "us" | "µs" | "μs" => 1000,
            "ms" => 1_000_000,
            "s" => SECOND,
            "m" => 60 * SECOND,
            "h" => 3600 * SECOND,
            "d" if has_days => 86_400 * SECOND,
            "w" if has_days => 604_800 * SECOND,
            _ => return Err(DurationError::Unit),
        };
        total += multiply(number, nanoseconds).map_err(|error| match error {
            NumberError::Invalid => DurationError::NoNumber,
            NumberError::Overflow => DurationError::TooLong,
        })?;
        i64::try_from(total).map_err(|_| DurationError::TooLong)?;
        rest = after;
    }
    Ok(Duration::from_nanos(total))
}

/// Formats a duration as Go does: `1m30s`, `2h0m0s`, `250ms`.
#[must_use]
pub fn print(duration: Duration) -> String {
    let nanoseconds = duration.as_nanos();
    if nanoseconds == 0 {
        return "0s".to_owned();
    }
    let decimal = |unit: u128, name: &str| {
        let whole = nanoseconds / unit;
        let fraction = nanoseconds % unit;
        if fraction == 0 {
            return format!("{whole}{name}");
        }
        let digits = unit.to_string().len() - 1;
        let fraction = format!("{fraction:0digits$}");
        format!("{whole}.{}{name}", fraction.trim_end_matches('0'))
    };
    match nanoseconds {
        ..1_000 => format!("{nanoseconds}ns"),
        1_000..1_000_000 => decimal(1_000, "µs"),
        1_000_000..1_000_000_000 => decimal(1_000_000, "ms"),
        _ => {
            let (minutes, rest) = (nanoseconds / 60_000_000_000, nanoseconds % 60_000_000_000);
            let mut seconds = format!("{}", rest / 1_000_000_000);
            if rest % 1_000_000_000 != 0 {
                let fraction = format!("{:09}", rest % 1_000_000_000);
                seconds = format!("{seconds}.{}", fraction.trim_end_matches('0'));
            }
            match (minutes / 60, minutes % 60) {
                (0, 0) => format!("{seconds}s"),
                (0, minutes) => format!("{minutes}m{seconds}s"),
                (hours, minutes) => format!("{hours}h{minutes}m{seconds}s"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn durations_are_read_and_printed() {
        for (text, milliseconds, printed) in [
            ("10s", 10_000, "10s"),
            ("1m30s", 90_000, "1m30s"),
            ("1.5h", 5_400_000, "1h30m0s"),
            ("250ms", 250, "250ms"),
            ("2m", 120_000, "2m0s"),
            ("0", 0, "0s"),
            ("1d", 86_400_000, "24h0m0s"),
        ] {
            assert_eq!(parse_with_days(text), Ok(Duration::from_millis(milliseconds)), "{text}");
            assert_eq!(print(Duration::from_millis(milliseconds)), printed);
        }
        assert_eq!(parse("1d"), Err(DurationError::Unit));
        assert_eq!(parse("2562047h2562047h"), Err(DurationError::TooLong));
        assert_eq!(parse("10"), Err(DurationError::NoUnit));
        assert_eq!(parse("10 s"), Err(DurationError::Unit));
        assert_eq!(parse("-1s"), Err(DurationError::Negative));
        assert_eq!(parse("s"), Err(DurationError::NoNumber));
    }

    proptest! {
        #[test]
        fn printed_durations_round_trip(milliseconds in 0u64..1_000_000_000) {
            let duration = Duration::from_millis(milliseconds);
            prop_assert_eq!(parse(&print(duration)), Ok(duration));
        }

        #[test]
        fn arbitrary_input_does_not_panic(text in ".{0,20}") {
            let _ = parse(&text);
        }
    }
}
