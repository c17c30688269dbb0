//! Pure. Message formats of remote drivers.

mod fluentd;
mod gelf;
mod journald;
mod msgpack;
mod syslog;

use jiff::tz::TimeZone;
use serde::{Deserialize, Serialize};

use super::options::{Format, Plan};
use super::subject::{Attributes, Subject};
use super::{LogRecord, Source};
use stack_shim::log_record::MAX_OUTPUT;

/// A line or part of one, without its newline.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line<'a> {
    /// Nanoseconds since the Unix epoch.
    pub time: u64,
    pub source: Source,
    /// The raw bytes.
    pub text: &'a [u8],
    /// `None` for a complete line.
    pub part: Option<Part>,
}

/// One part of a line that is too long for a single record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Part {
    /// Shared by all parts of the line, and unique to it.
    pub id: String,
    /// Starts at 1.
    pub ordinal: u64,
    /// Whether this is the final part.
    pub last: bool,
}

/// The incomplete long lines. Saved as part of the log cursor.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartialLines {
    #[serde(default)]
    output: Option<(String, u64)>,
    #[serde(default)]
    error: Option<(String, u64)>,
}

impl PartialLines {
    /// Determines which part of its line a record is. `begins` supplies the id if the line starts here.
    pub fn part(&mut self, record: &LogRecord, begins: impl FnOnce() -> String) -> Option<Part> {
        // A shorter record without a newline is the end of the output.
        let goes_on = record.partial && record.output.len() >= MAX_OUTPUT;
        let state = match record.source {
            Source::Stdout => &mut self.output,
            Source::Stderr => &mut self.error,
        };
        let (id, ordinal) = match state.take() {
            Some((id, ordinal)) => (id, ordinal + 1),
            None if goes_on => (begins(), 1),
            None => return None,
        };
        if goes_on {
            *state = Some((id.clone(), ordinal));
        }
        Some(Part { id, ordinal, last: !goes_on })
    }
}

/// A record's text.
pub fn text(record: &LogRecord) -> &[u8] {
    record.output.strip_suffix(b"\n").unwrap_or(&record.output)
}

/// The encoded messages for some lines.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Batch {
    /// Each is a datagram, or the next bytes of a stream.
    pub messages: Vec<Vec<u8>>,
    /// The acknowledgement to expect from the server.
    pub acknowledgement: Option<String>,
    /// The number of lines that the driver cannot encode.
    pub unfit: u64,
}

/// Encodes one container's lines as messages.
#[derive(Debug, Clone)]
pub struct Encoder {
    format: Format,
    tag: String,
    kind: Kind,
    /// Messages are datagrams.
    datagrams: bool,
}

#[derive(Debug, Clone)]
enum Kind {
    Syslog(syslog::Header),
    /// All fields that are the same in every entry.
    Journald(Vec<u8>),
    /// The key-value pairs that are the same in every record.
    Fluentd(Vec<(String, String)>),
    Gelf(gelf::Fixed),
}

/// The properties shared by all messages from this host.
#[derive(Debug, Clone)]
pub struct Sender {
    /// The pid of the sending process.
    pub pid: u32,
    /// The time zone for formats without an offset.
    pub zone: TimeZone,
}

impl Encoder {
    /// Creates an encoder for `subject`. `None` if its log is not forwarded.
    pub fn new(plan: &Plan, subject: &Subject, sender: Sender) -> Option<Self> {
        let remote = plan.remote.as_ref()?;
        let tag = plan.tag.clone().unwrap_or_default().of(subject);
        let attributes: &Attributes = &plan.attributes;
        let datagrams = remote.endpoint.is_datagram();
        let kind = match remote.format {
            Format::Syslog { facility, layout } => Kind::Syslog(syslog::Header {
                facility,
                layout,
                framed: matches!(remote.endpoint, super::endpoint::Endpoint::Tls(..)),
                tag: tag.clone(),
                host: subject.host.clone(),
                sender,
            }),
            Format::Journald => Kind::Journald(journald::fields(subject, &tag, attributes)),
            Format::Fluentd { .. } => {
                let mut pairs = vec![
                    ("container_id".to_owned(), subject.id.clone()),
                    // Docker includes the leading slash here, and users' filter rules depend on it.
                    ("container_name".to_owned(), format!("/{}", subject.name)),
                ];
                pairs.extend(attributes.of(subject, str::to_owned));
                Kind::Fluentd(pairs)
            }
            Format::Gelf { .. } => Kind::Gelf(gelf::Fixed::new(subject, &tag, attributes)),
        };
        Some(Self { format: remote.format, tag, kind, datagrams })
    }

    /// Encodes some lines. `id` must return a new value on each call.
    pub fn encode(&self, lines: &[Line<'_>], mut id: impl FnMut() -> [u8; 8]) -> Batch {
        let mut batch = Batch::default();
        // Graylog rejects empty messages.
        let has_text = |line: &&Line<'_>| !line.text.is_empty();
        match (&self.kind, self.format) {
            (Kind::Syslog(header), _) => batch.messages.extend(lines.iter().map(|line| header.message(line))),
            (Kind::Journald(fields), _) => {
                batch.messages.extend(lines.iter().map(|line| journald::entry(fields, line)));
            }
            (Kind::Fluentd(pairs), Format::Fluentd { sub_second, acknowledged }) => {
                let chunk = acknowledged.then(|| fluentd::chunk([id(), id()]));
                batch.messages.push(fluentd::forward(&self.tag, pairs, lines, sub_second, chunk.as_deref()));
                batch.acknowledgement = chunk;
            }
            (Kind::Gelf(fixed), Format::Gelf { compression, level }) if self.datagrams => {
                for line in lines.iter().filter(has_text) {
                    match gelf::datagrams(&fixed.message(line), compression, level, id()) {
                        Some(datagrams) => batch.messages.extend(datagrams),
                        None => batch.unfit += 1,
                    }
                }
            }
            (Kind::Gelf(fixed), _) => batch.messages.extend(lines.iter().filter(has_text).map(|line| {
                let mut message = fixed.message(line);
                message.push(0);
                message
            })),
            // Unreachable: the kind and the format come from the same options.
            (Kind::Fluentd(_), _) => {}
        }
        batch
    }
}

/// Whether a fluentd response acknowledges the sent chunk.
pub fn acknowledges(response: &[u8], requested: &str) -> bool {
    fluentd::acknowledges(response, requested)
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
