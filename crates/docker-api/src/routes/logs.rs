//! `/containers/{id}/logs`.

use std::collections::BTreeMap;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use bytes::{Bytes, BytesMut};
use stack_engine::logs::{LogError, LogRecord, Source};

use super::Name;
use crate::Daemon;
use crate::decode::{LogsRequest, Parameters};
use crate::encode::text::nanoseconds;
use crate::error::{ApiError, full_text};
use crate::frame::{Channel, Framing, HEAD, frame, put};
use crate::version::ApiVersion;

/// Since this API version, the content type indicates whether a stream is multiplexed.
const MULTIPLEXED_CONTENT_TYPE_SINCE: ApiVersion = ApiVersion { major: 1, minor: 42 };

/// Tracks lines that continue across log records.
#[derive(Debug, Default)]
struct Lines {
    output: bool,
    error: bool,
    /// The prefix of each line, after the timestamp.
    details: String,
}

/// Formats labels and variables as Docker does: `a=1,b=2 `, or a single space if there are none.
fn details_text(details: &BTreeMap<String, String>, requested: bool) -> String {
    if !requested {
        return String::new();
    }
    let escape = |text: &str| -> String {
        text.bytes()
            .map(|byte| match byte {
                b' ' => "+".to_owned(),
                b'-' | b'_' | b'.' | b'~' => char::from(byte).to_string(),
                _ if byte.is_ascii_alphanumeric() => char::from(byte).to_string(),
                _ => format!("%{byte:02X}"),
            })
            .collect()
    };
    let pairs: Vec<String> = details.iter().map(|(key, value)| format!("{}={}", escape(key), escape(value))).collect();
    format!("{} ", pairs.join(","))
}

impl Lines {
    /// Appends one record in wire format, unless its stream was not requested.
    fn write(&mut self, request: &LogsRequest, framing: Framing, record: &LogRecord, to: &mut BytesMut) {
        let (requested, under_way, channel) = match record.source {
            Source::Stdout => (request.output, &mut self.output, Channel::Output),
            Source::Stderr => (request.error, &mut self.error, Channel::Error),
        };
        let begins = !std::mem::replace(under_way, record.partial);
        let stamp = if request.timestamps && begins { format!("{} ", nanoseconds(record.time)) } else { String::new() };
        let details = if begins { self.details.as_bytes() } else { &[] };
        if requested {
            put(framing, channel, &[stamp.as_bytes(), details, &record.output], to);
        }
    }

    fn all(&mut self, request: &LogsRequest, framing: Framing, records: &[LogRecord]) -> Bytes {
        let length = records.iter().map(|record| record.output.len() + HEAD).sum();
        let mut chunk = BytesMut::with_capacity(length);
        for record in records {
            self.write(request, framing, record, &mut chunk);
        }
        chunk.freeze()
    }
}

/// `GET /containers/{id}/logs`.
pub async fn logs(
    State(daemon): State<Daemon>,
    Extension(version): Extension<ApiVersion>,
    Name(name): Name,
    parameters: Parameters,
) -> Result<Response, ApiError> {
    let request = LogsRequest::decode(&parameters)?;
    let container = daemon.container(&name)?;
    let logging = &container.config.logging;
    if logging.driver.as_deref() == Some("none") || !logging.is_readable() {
        return Err(ApiError::LogNotReadable);
    }
    let details = if parameters.flag("details") {
        daemon.engine.log_forwarding().details(&container.id)
    } else {
        BTreeMap::new()
    };
    let framing = if container.config.tty { Framing::Raw } else { Framing::Multiplexed };
    let lines = Lines { details: details_text(&details, parameters.flag("details")), ..Lines::default() };
    let records = daemon.engine.logs(&container.id, request.query.clone());
    // Send each batch of records as one chunk.
    let chunks =
        futures::stream::unfold((records, lines, request), move |(mut records, mut lines, request)| async move {
            loop {
                let chunk = match records.next_batch().await? {
                    Ok(batch) => lines.all(&request, framing, &batch),
                    Err(error) => error_frame(framing, &error),
                };
                if !chunk.is_empty() {
                    return Some((Ok::<_, std::convert::Infallible>(chunk), (records, lines, request)));
                }
            }
        });
    let content = match framing {
        Framing::Multiplexed if version >= MULTIPLEXED_CONTENT_TYPE_SINCE => {
            "application/vnd.docker.multiplexed-stream"
        }
        Framing::Multiplexed | Framing::Raw => "application/vnd.docker.raw-stream",
    };
    Ok(([(header::CONTENT_TYPE, content)], Body::from_stream(chunks)).into_response())
}

/// Encodes an error as a stream frame, because the response headers have already been sent.
fn error_frame(framing: Framing, error: &LogError) -> Bytes {
    let text = full_text(error);
    tracing::warn!(text, "could not read a log to its end");
    frame(framing, Channel::Daemon, &[format!("Error grabbing logs: {text}\n").as_bytes()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_split_across_records_has_one_timestamp() {
        let pairs = ["stdout", "timestamps"].map(|name| (name.to_owned(), "1".to_owned()));
        let request = LogsRequest::decode(&Parameters::new(pairs.to_vec())).unwrap();
        let record = |source, text: &'static str| LogRecord {
            time: 1_700_000_000_000_000_000,
            source,
            output: Bytes::from_static(text.as_bytes()),
            partial: !text.ends_with('\n'),
        };
        let mut lines = Lines::default();
        let mut write = |record| lines.all(&request, Framing::Raw, &[record]);
        let stamp = "2023-11-14T22:13:20.000000000Z ";
        assert_eq!(write(record(Source::Stdout, "half ")), Bytes::from(format!("{stamp}half ")));
        assert_eq!(write(record(Source::Stderr, "not asked for\n")), Bytes::new());
        assert_eq!(write(record(Source::Stdout, "a line\n")), Bytes::from("a line\n"));
        assert_eq!(write(record(Source::Stdout, "next\n")), Bytes::from(format!("{stamp}next\n")));
        let details =
            [("team", "a b"), ("com.example/x", "1,2")].map(|(key, value)| (key.to_owned(), value.to_owned()));
        lines.details = details_text(&details.into(), true);
        let mut write = |record| lines.all(&request, Framing::Raw, &[record]);
        let expected = format!("{stamp}com.example%2Fx=1%2C2,team=a+b a line\n");
        assert_eq!(write(record(Source::Stdout, "a line\n")), Bytes::from(expected));
        assert_eq!(details_text(&BTreeMap::new(), true), " ");
    }
}
