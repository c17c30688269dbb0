//! Pure. Parses query parameters by Docker's rules. Unknown names are ignored, as in Docker.

pub mod build;
pub mod create;
pub mod image;
pub mod json;
pub mod network;
mod timestamp;

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::tz::TimeZone;
use serde::Deserialize;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("invalid request URL: {problem}")]
    Address { problem: String },
    /// An invalid terminal size, with Docker's wording.
    #[error("invalid resize {side} {value:?}: {}", if value.trim_start_matches('-').parse::<u64>().is_ok() { "value out of range" } else { "invalid syntax" })]
    Size {
        /// `height` or `width`.
        side: &'static str,
        /// The input, truncated to 80 characters.
        value: String,
    },
    /// An invalid parameter value.
    #[error("invalid value `{value}` for parameter `{name}`: expected {expected}")]
    Parameter {
        name: &'static str,
        /// The input, truncated to 80 characters.
        value: String,
        /// Description of the valid values.
        expected: &'static str,
    },
    #[error("Invalid signal: {value}")]
    Signal {
        /// The input, truncated to 80 characters.
        value: String,
    },
    #[error("bad parameter: {name} cannot be empty")]
    Missing { name: &'static str },
    #[error("invalid filter '{name}'")]
    Filter { name: String },
    #[error("invalid filter '{name}={value}'")]
    FilterValue { name: &'static str, value: String },
    #[error("Invalid container name ({name}), only [a-zA-Z0-9][a-zA-Z0-9_.-] are allowed")]
    ContainerName {
        /// The input, truncated to 80 characters.
        name: String,
    },
    #[error("Bad parameters: you must choose at least one stream")]
    NoStream,
}

/// The parameters of one request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Parameters(Vec<(String, String)>);

impl Parameters {
    /// Wraps the key-value pairs of a query.
    pub fn new(pairs: Vec<(String, String)>) -> Self {
        Self(pairs)
    }

    /// The first value of a parameter. `None` if it is missing or empty.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.0.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str()).filter(|value| !value.is_empty())
    }

    /// All non-empty values of a parameter.
    pub fn all(&self, name: &str) -> Vec<String> {
        self.0.iter().filter(|(key, value)| key == name && !value.is_empty()).map(|(_, value)| value.clone()).collect()
    }

    /// Parses a boolean. As in Docker, any value is true except for a few specific false values.
    pub fn flag(&self, name: &str) -> bool {
        let no = |value: &str| matches!(value.trim().to_ascii_lowercase().as_str(), "" | "0" | "no" | "false" | "none");
        self.text(name).is_some_and(|value| !no(value))
    }

    /// Parses an integer.
    pub fn number(&self, name: &'static str) -> Result<Option<i64>, DecodeError> {
        let number = |value: &str| {
            value.parse().map_err(|_| DecodeError::Parameter { name, value: short(value), expected: "an integer" })
        };
        self.text(name).map(number).transpose()
    }

    /// Parses Unix seconds with up to nine decimals into nanoseconds. Zero means unset.
    pub fn time(&self, name: &'static str) -> Result<Option<u64>, DecodeError> {
        let wrong = |value: &str| DecodeError::Parameter {
            name,
            value: short(value),
            expected: "seconds since 1970 with up to nine decimals",
        };
        let Some(value) = self.text(name) else { return Ok(None) };
        let (seconds, decimals) = value.split_once('.').unwrap_or((value, ""));
        let plain = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
        if seconds.is_empty() || !plain(seconds) || !plain(decimals) || decimals.len() > 9 {
            return Err(wrong(value));
        }
        let seconds: u64 = seconds.parse().map_err(|_| wrong(value))?;
        let nanoseconds: u64 = format!("{decimals:0<9}").parse().map_err(|_| wrong(value))?;
        // Saturate, since times beyond 64 bits are never reached anyway.
        let time = seconds.saturating_mul(1_000_000_000).saturating_add(nanoseconds);
        Ok(Some(time).filter(|&time| time > 0))
    }

    /// Parses a timestamp (RFC 3339, or seconds with decimals) or a duration before now, into Unix nanoseconds.
    pub fn moment(&self, name: &'static str, now: jiff::Timestamp) -> Result<Option<u64>, DecodeError> {
        let Some(value) = self.text(name) else { return Ok(None) };
        let time = || {
            timestamp::parse(value, now, &TimeZone::system())
                .map(|time| u64::try_from(time.as_nanosecond().max(0)).unwrap_or(u64::MAX))
        };
        match self.time(name) {
            Ok(Some(time)) => Ok(Some(time)),
            Ok(None) => Ok(Some(0)),
            Err(wrong) => time().map(Some).ok_or(wrong),
        }
    }

    /// Parses a signal name or number.
    pub fn signal(&self, name: &'static str) -> Result<Option<i32>, DecodeError> {
        let number = |value: &str| {
            stack_oci::linux::signal_number(value).ok_or_else(|| DecodeError::Signal { value: short(value) })
        };
        self.text(name).map(number).transpose()
    }

    /// The stop timeout `t`. A negative value waits forever.
    pub fn grace(&self) -> Result<Option<Duration>, DecodeError> {
        let span = |seconds: i64| {
            u64::try_from(seconds).map_or(Duration::from_secs(u64::from(u32::MAX)), |seconds| {
                Duration::from_secs(seconds.min(u64::from(u32::MAX)))
            })
        };
        Ok(self.number("t")?.map(span))
    }

    /// Parses the filters: a JSON object of lists, or of maps to `true` as sent by old clients.
    pub fn filters(&self) -> Result<Filters, DecodeError> {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Values {
            List(Vec<String>),
            Map(BTreeMap<String, bool>),
        }
        let Some(text) = self.text("filters") else { return Ok(Filters::default()) };
        let parsed: BTreeMap<String, Values> = serde_json::from_str(text).map_err(|_| DecodeError::Parameter {
            name: "filters",
            value: short(text),
            expected: "JSON such as {\"label\":[\"a=b\"]}",
        })?;
        let values = |values| match values {
            Values::List(list) => list,
            Values::Map(map) => map.into_iter().filter(|(_, requested)| *requested).map(|(value, _)| value).collect(),
        };
        Ok(Filters(parsed.into_iter().map(|(name, found)| (name, values(found))).collect()))
    }
}

fn short(text: &str) -> String {
    text.chars().take(80).collect()
}

/// List filters: each name with its values.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Filters(BTreeMap<String, Vec<String>>);

impl Filters {
    /// The values of a filter.
    pub fn values(&self, name: &str) -> &[String] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    /// The filter names.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Whether the labels match every `label` filter and no `label!` filter. Each is `key` or `key=value`.
    pub fn match_labels<'a>(&self, label: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.match_pairs("label", &label) && !self.values("label!").iter().any(|requested| has_pair(requested, &label))
    }

    /// Whether a map has each `KEY` or `KEY=VALUE` of a filter.
    pub fn match_pairs<'a>(&self, filter: &str, get: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.values(filter).iter().all(|requested| has_pair(requested, &get))
    }

    /// Parses the `until` filter: a date, a time, Unix seconds, or a duration before now such as `24h`. The earliest of
    /// several values wins.
    pub fn until_time(&self) -> Result<Option<jiff::Timestamp>, DecodeError> {
        let times = self.values("until").iter().map(|text| {
            timestamp::parse(text, jiff::Timestamp::now(), &TimeZone::system())
                .ok_or_else(|| DecodeError::FilterValue { name: "until", value: short(text) })
        });
        Ok(times.collect::<Result<Vec<_>, _>>()?.into_iter().min())
    }

    /// Like `until_time`, in whole Unix seconds.
    pub fn until(&self) -> Result<Option<i64>, DecodeError> {
        Ok(self.until_time()?.map(jiff::Timestamp::as_second))
    }
}

fn has_pair<'a>(requested: &str, get: impl Fn(&str) -> Option<&'a str>) -> bool {
    match requested.split_once('=') {
        None => get(requested).is_some(),
        Some((key, value)) => get(key) == Some(value),
    }
}

/// Selects part of a container's log and its output format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogsRequest {
    pub output: bool,
    pub error: bool,
    /// Prefix each line with its timestamp.
    pub timestamps: bool,
    /// The query for the engine.
    pub query: stack_engine::logs::LogQuery,
}

impl LogsRequest {
    /// Parses the parameters of `/containers/{id}/logs`.
    pub fn decode(parameters: &Parameters) -> Result<Self, DecodeError> {
        let (output, error) = (parameters.flag("stdout"), parameters.flag("stderr"));
        if !output && !error {
            return Err(DecodeError::NoStream);
        }
        // Docker treats any non-numeric value as "all".
        let tail = parameters.text("tail").and_then(|value| value.parse().ok());
        let query = stack_engine::logs::LogQuery {
            follow: parameters.flag("follow"),
            restarts: false,
            since: parameters.time("since")?,
            until: parameters.time("until")?,
            tail,
        };
        Ok(Self { output, error, timestamps: parameters.flag("timestamps"), query })
    }
}

/// The condition to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitCondition {
    /// The container is not running.
    NotRunning,
    /// The container's next exit.
    NextExit,
    /// The container is removed.
    Removed,
}

impl WaitCondition {
    /// Parses the `condition` parameter.
    pub fn decode(parameters: &Parameters) -> Result<Self, DecodeError> {
        match parameters.text("condition") {
            None | Some("not-running") => Ok(Self::NotRunning),
            Some("next-exit") => Ok(Self::NextExit),
            Some("removed") => Ok(Self::Removed),
            Some(other) => Err(DecodeError::Parameter {
                name: "condition",
                value: short(other),
                expected: "`not-running`, `next-exit` or `removed`",
            }),
        }
    }
}

/// The signal for `kill`. Defaults to SIGKILL.
pub fn signal(parameters: &Parameters) -> Result<i32, DecodeError> {
    let value = parameters.text("signal").unwrap_or("KILL");
    stack_oci::linux::signal_number(value).ok_or_else(|| DecodeError::Signal { value: short(value) })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parameters(pairs: &[(&str, &str)]) -> Parameters {
        Parameters::new(pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect())
    }

    #[test]
    fn flags_as_docker_reads_them() {
        for (value, expected) in
            [("1", true), ("true", true), ("yes", true), ("0", false), ("False", false), ("", false), ("none", false)]
        {
            assert_eq!(parameters(&[("all", value)]).flag("all"), expected, "{value}");
        }
        assert!(!parameters(&[]).flag("all"));
    }

    #[test]
    fn times_and_numbers() {
        let time = |value| parameters(&[("since", value)]).time("since");
        assert_eq!(time("12.5"), Ok(Some(12_500_000_000)));
        assert_eq!(time("12.000000001"), Ok(Some(12_000_000_001)));
        assert_eq!((time("0"), time("")), (Ok(None), Ok(None)));
        for wrong in ["x", "-1", "1.2.3", "1.0000000001", "2026-01-01", "99999999999999999999999"] {
            assert!(time(wrong).is_err(), "{wrong}");
        }
        let grace = |value| parameters(&[("t", value)]).grace();
        assert_eq!(grace("3"), Ok(Some(Duration::from_secs(3))));
        assert!(grace("-1").unwrap().unwrap() > Duration::from_secs(1 << 30));
        assert_eq!(grace("ten").unwrap_err().to_string(), "invalid value `ten` for parameter `t`: expected an integer");
    }

    #[test]
    fn filters_in_both_forms() {
        let filters = |text| parameters(&[("filters", text)]).filters();
        let old = filters(r#"{"label":{"a=b":true,"c":true,"d":false}}"#).unwrap();
        assert_eq!(old, filters(r#"{"label":["a=b","c"]}"#).unwrap());
        let labels = BTreeMap::from([("a", "b"), ("c", "x")]);
        assert!(old.match_labels(|key| labels.get(key).copied()));
        assert!(!old.match_labels(|key| (key == "a").then_some("b")));
        assert!(filters("[]").is_err() && filters("{\"a\":1}").is_err());
        assert_eq!(parameters(&[]).filters(), Ok(Filters::default()));
    }

    #[test]
    fn logs_require_a_stream() {
        assert_eq!(LogsRequest::decode(&parameters(&[("follow", "1")])), Err(DecodeError::NoStream));
        let request = LogsRequest::decode(&parameters(&[("stdout", "1"), ("tail", "all")])).unwrap();
        assert_eq!((request.output, request.error, request.query.tail), (true, false, None));
        let request = LogsRequest::decode(&parameters(&[("stderr", "1"), ("tail", "5"), ("timestamps", "1")])).unwrap();
        assert_eq!((request.timestamps, request.query.tail), (true, Some(5)));
    }

    #[test]
    fn conditions_and_signals() {
        assert_eq!(WaitCondition::decode(&parameters(&[])), Ok(WaitCondition::NotRunning));
        assert!(WaitCondition::decode(&parameters(&[("condition", "never")])).is_err());
        assert_eq!((signal(&parameters(&[])), signal(&parameters(&[("signal", "SIGHUP")]))), (Ok(9), Ok(1)));
        assert!(signal(&parameters(&[("signal", "NOPE")])).is_err());
    }
}
