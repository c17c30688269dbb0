//! Pure. Timestamp formats in Docker's filters.

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp, civil};

/// Parses Unix seconds with decimals, a duration before `now`, or RFC 3339 truncated anywhere after the date. `zone`
/// applies to times without an offset.
pub fn parse(text: &str, now: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
    if text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') {
        return Timestamp::from_duration(format!("{text}s").parse().ok()?).ok();
    }
    if let Ok(span) = text.parse::<SignedDuration>() {
        return now.checked_sub(span).ok();
    }
    let date_with_offset = || {
        let (date, offset) = text.split_at_checked("2001-02-03".len())?;
        format!("{date}T00:00{offset}").parse().ok()
    };
    let local = || zone.to_timestamp(text.parse::<civil::DateTime>().ok()?).ok();
    text.parse().ok().or_else(date_with_offset).or_else(local)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_forms_are_read() {
        let (now, zone) = ("2001-02-03T12:00Z".parse().unwrap(), TimeZone::fixed(jiff::tz::offset(-1)));
        for (text, time) in [
            ("2001-02-03", "01:00:00"),
            ("2001-02-03Z", "00:00:00"),
            ("2001-02-03-02:00", "02:00:00"),
            ("2001-02-03T04", "05:00:00"),
            ("2001-02-03T04:05:06", "05:05:06"),
            ("2001-02-03T04:05:06.25+01:00", "03:05:06.25"),
            ("981173106.5", "04:05:06.5"),
            ("1h30m", "10:30:00"),
        ] {
            assert_eq!(parse(text, now, &zone).unwrap().to_string(), format!("2001-02-03T{time}Z"), "{text}");
        }
        for text in ["", ".", "1.2.3", "soon", "2001-13-03", "99999999999999999999"] {
            assert_eq!(parse(text, now, &zone), None, "{text}");
        }
    }
}
