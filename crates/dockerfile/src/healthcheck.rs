//! Pure. `HEALTHCHECK`, and durations in Go's format: `1m30s`.

use std::time::Duration;

use stack_oci::Healthcheck;

use crate::error::ParseError;
use crate::words::{Flags, array, split_keyword};

const FORM: &str = "HEALTHCHECK [--interval=30s] [--timeout=30s] [--start-period=0s] [--start-interval=5s] [--retries=3] CMD COMMAND, or HEALTHCHECK NONE";
/// The shortest duration that Docker accepts.
const SHORTEST: Duration = Duration::from_millis(1);

pub(crate) fn parse(flags: &[String], rest: &str) -> Result<Healthcheck, ParseError> {
    let known = &["interval", "timeout", "start-period", "start-interval", "retries"];
    let mut flags = Flags::new("HEALTHCHECK", flags, known)?;
    let (kind, command) = split_keyword(rest);
    let wrong = || ParseError::Form { form: FORM, comment: false };
    if kind.eq_ignore_ascii_case("NONE") {
        if !command.is_empty() {
            return Err(wrong());
        }
        return Ok(Healthcheck { test: vec!["NONE".to_owned()], ..Healthcheck::default() });
    }
    if !kind.eq_ignore_ascii_case("CMD") || command.is_empty() {
        return Err(wrong());
    }
    let test = match array(command)? {
        Some(words) if words.is_empty() => return Err(wrong()),
        Some(words) => std::iter::once("CMD".to_owned()).chain(words).collect(),
        None => vec!["CMD-SHELL".to_owned(), command.to_owned()],
    };
    let mut duration = |flag: &str| {
        let Some(value) = flags.text(flag)? else { return Ok(None) };
        let expected = "a duration of at least 1ms, such as `1m30s`";
        match parse_duration(&value) {
            Some(Duration::ZERO) => Ok(None),
            Some(duration) if duration >= SHORTEST => Ok(Some(duration)),
            _ => Err(ParseError::FlagValue { flag: flag.to_owned(), value, expected }),
        }
    };
    let (interval, timeout) = (duration("interval")?, duration("timeout")?);
    let (start_period, start_interval) = (duration("start-period")?, duration("start-interval")?);
    let retries = flags.text("retries")?.map(|value| {
        let number = value.parse::<u32>().ok().filter(|number| i32::try_from(*number).is_ok());
        number.ok_or_else(|| ParseError::FlagValue { flag: "retries".to_owned(), value, expected: "a number" })
    });
    let retries = retries.transpose()?.filter(|number| *number > 0);
    Ok(Healthcheck { test, interval, timeout, retries, start_period, start_interval })
}

fn parse_duration(text: &str) -> Option<Duration> {
    stack_units::duration::parse(text).ok()
}

/// Formats a duration for the image history: `1m30s`.
pub(crate) fn write_duration(duration: Option<Duration>) -> String {
    let duration = duration.unwrap_or_default();
    let total = duration.as_secs();
    if total == 0 && duration.subsec_nanos() > 0 {
        return format!("{}ms", duration.as_secs_f64() * 1000.0);
    }
    let (hours, minutes) = (total / 3600, total / 60 % 60);
    let seconds = (total % 60) as f64 + f64::from(duration.subsec_nanos()) / 1e9;
    match (hours, minutes) {
        (0, 0) => format!("{seconds}s"),
        (0, _) => format!("{minutes}m{seconds}s"),
        _ => format!("{hours}h{minutes}m{seconds}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_and_written() {
        for (text, milliseconds, written) in [
            ("1m30s", 90_000, "1m30s"),
            ("1.5s", 1500, "1.5s"),
            ("100ms", 100, "100ms"),
            ("2h", 7_200_000, "2h0m0s"),
            ("0", 0, "0s"),
        ] {
            let duration = parse_duration(text).unwrap();
            assert_eq!(duration, Duration::from_millis(milliseconds));
            assert_eq!(write_duration(Some(duration)), written);
        }
        for text in ["", "1", "s", "1x", "1.2.3s", "-1s", "99999999999999h"] {
            assert_eq!(parse_duration(text), None, "{text}");
        }
    }
}
