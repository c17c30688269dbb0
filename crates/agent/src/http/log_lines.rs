//! Pure. Converts a container's log records to API lines. A long line spans several records, and a character may be
//! split between two.

use std::borrow::Cow;

use serde::Serialize;
use stack_api::task_log::{RECORD_HEAD, write_record};
use stack_api::views::OutputStream;
use stack_engine::logs::{LogRecord, MAX_OUTPUT, Source};

/// Serializes like a [`LogLine`](stack_api::views::LogLine) without constructing one, since there can be a million per
/// second.
#[derive(Serialize)]
struct Written<'a> {
    task: &'a str,
    time_nanoseconds: u64,
    stream: OutputStream,
    line: &'a str,
    partial: bool,
}

/// The output format.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Form {
    /// JSON lines.
    #[default]
    Json,
    /// The format described in [`stack_api::task_log`].
    Records,
}

/// Encodes a task's log, carrying each stream's partial character over to its next record.
#[derive(Debug, Default)]
pub struct LogLines {
    task: String,
    form: Form,
    output: Vec<u8>,
    error: Vec<u8>,
}

/// The number of trailing bytes that form an incomplete UTF-8 character.
fn unfinished(bytes: &[u8]) -> usize {
    // A character has at most four bytes, and its first byte gives its length.
    (1..=bytes.len().min(3))
        .find(|back| {
            let needed = match bytes[bytes.len() - back] {
                0xc2..=0xdf => 2,
                0xe0..=0xef => 3,
                0xf0..=0xf4 => 4,
                _ => 0,
            };
            let is_rest = bytes[bytes.len() - back + 1..].iter().all(|byte| (0x80..=0xbf).contains(byte));
            needed > *back && is_rest
        })
        .unwrap_or(0)
}

impl LogLines {
    /// Creates an encoder for one task.
    pub fn of(task: String, form: Form) -> Self {
        Self { task, form, ..Self::default() }
    }

    /// Appends the next records. Never fails in practice.
    pub fn write_all(&mut self, records: &[LogRecord], to: &mut Vec<u8>) -> serde_json::Result<()> {
        // This is a lower bound, since JSON adds an unknown number of escapes.
        to.reserve(records.iter().map(|record| record.output.len() + RECORD_HEAD).sum());
        records.iter().try_for_each(|record| self.write(record, to))
    }

    /// Appends the next record. Never fails in practice.
    pub fn write(&mut self, record: &LogRecord, to: &mut Vec<u8>) -> serde_json::Result<()> {
        let (stream, rest) = match record.source {
            Source::Stdout => (OutputStream::Stdout, &mut self.output),
            Source::Stderr => (OutputStream::Stderr, &mut self.error),
        };
        let mut bytes: Cow<'_, [u8]> = Cow::Borrowed(&record.output);
        if !rest.is_empty() {
            let mut whole = std::mem::take(rest);
            whole.extend_from_slice(&record.output);
            bytes = Cow::Owned(whole);
        }
        let mut length = bytes.len();
        if record.partial {
            // A short partial record is the end of the output, so nothing continues it.
            if record.output.len() >= MAX_OUTPUT {
                length -= unfinished(&bytes);
                *rest = bytes[length..].to_vec();
            }
        } else {
            length = length.saturating_sub(1);
            if bytes[..length].last() == Some(&b'\r') {
                length -= 1;
            }
        }
        // Fast path: most lines are valid UTF-8.
        let line = match std::str::from_utf8(&bytes[..length]) {
            Ok(line) => Cow::Borrowed(line),
            Err(_) => String::from_utf8_lossy(&bytes[..length]),
        };
        let (time_nanoseconds, partial) = (record.time, record.partial);
        if self.form == Form::Records {
            write_record(time_nanoseconds, stream, &line, partial, to);
            return Ok(());
        }
        let written = Written { task: &self.task, time_nanoseconds, stream, line: &line, partial };
        serde_json::to_writer(&mut *to, &written)?;
        to.push(b'\n');
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Bytes;
    use proptest::prelude::*;
    use stack_api::views::LogLine;
    use stack_model::TaskId;

    use super::*;

    fn records(output: &[u8]) -> Vec<LogRecord> {
        let parts = output.chunks(MAX_OUTPUT);
        parts
            .map(|part| LogRecord {
                time: 1,
                source: Source::Stdout,
                output: Bytes::copy_from_slice(part),
                partial: !part.ends_with(b"\n"),
            })
            .collect()
    }

    fn together(output: &[u8]) -> String {
        let task = TaskId::from_bits(1);
        let mut lines = LogLines::of(task.to_string(), Form::Json);
        let mut written = Vec::new();
        for record in records(output) {
            lines.write(&record, &mut written).expect("written");
        }
        let read = serde_json::Deserializer::from_slice(&written).into_iter::<LogLine>();
        read.map(|line| line.expect("a line"))
            .inspect(|line| {
                assert_eq!((line.task, line.time_nanoseconds, line.stream), (task, 1, OutputStream::Stdout))
            })
            .map(|line| line.line)
            .collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn characters_split_across_records_stay_intact(before in 0usize..8, text in "[aä€😀]{5000,9000}") {
            let output = format!("{}{text}\n", "x".repeat(before));
            prop_assert_eq!(together(output.as_bytes()), output.trim_end_matches('\n'));
        }

        #[test]
        fn arbitrary_bytes_are_neither_lost_nor_panic(bytes in proptest::collection::vec(any::<u8>(), 0..40), before in 0usize..20) {
            let mut output = vec![b'x'; MAX_OUTPUT - before];
            output.extend(bytes.iter().map(|byte| if *byte == b'\n' || *byte == b'\r' { 0xff } else { *byte }));
            output.push(b'\n');
            let expected = String::from_utf8_lossy(&output[..output.len() - 1]).into_owned();
            prop_assert_eq!(together(&output), expected);
        }
    }

    #[test]
    fn ends_of_lines_and_of_output() {
        assert_eq!(together(b"dos\r\n"), "dos");
        assert_eq!(together(b"two\r\r\n"), "two\r");
        assert_eq!(together(b"\n"), "");
        assert_eq!(together(b"the end \xe2\x82"), "the end \u{fffd}");
    }
}
