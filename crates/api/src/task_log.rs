//! The wire formats of a task's log: JSON lines for any client, and binary records for our own programs, which parse
//! them many times faster.
//!
//! A record:
//!
//! | bytes | content |
//! |---|---|
//! | 4 | length of the text, little endian |
//! | 8 | nanoseconds since the Unix epoch, little endian |
//! | 1 | bit 0: standard error; bit 1: the line continues in the next record |
//! | n | the text, UTF-8, without the newline |

use std::borrow::Cow;
use std::pin::Pin;

use bytes::{Buf as _, Bytes, BytesMut};
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use stack_model::TaskId;

use crate::ClientError;
use crate::views::{LogLine, OutputStream};

/// The content type of binary records. A client that accepts it may still get JSON lines from an older host.
pub const LOG_RECORDS: &str = "application/vnd.stack.log-records";

/// The size of a record's header in bytes.
pub const RECORD_HEAD: usize = 13;

/// Appends a record.
pub fn write_record(time_nanoseconds: u64, stream: OutputStream, text: &str, partial: bool, to: &mut Vec<u8>) {
    // A log record is at most 16 KiB.
    to.extend_from_slice(&u32::try_from(text.len()).unwrap_or(0).to_le_bytes());
    to.extend_from_slice(&time_nanoseconds.to_le_bytes());
    to.push(u8::from(stream == OutputStream::Stderr) | u8::from(partial) << 1);
    to.extend_from_slice(text.as_bytes());
}

/// A batch of lines from one task.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogBlock {
    task: TaskId,
    /// The text of all lines in one buffer. Allocating a string per line would cost more than the transfer.
    text: String,
    lines: Vec<Line>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Line {
    time_nanoseconds: u64,
    stream: OutputStream,
    partial: bool,
    end: usize,
}

impl LogBlock {
    /// An empty block with a capacity for this many bytes of text.
    #[must_use]
    pub fn with_capacity(task: TaskId, bytes: usize) -> Self {
        Self { task, text: String::with_capacity(bytes), lines: Vec::new() }
    }

    /// Appends a line of the same task.
    pub fn push(&mut self, time_nanoseconds: u64, stream: OutputStream, text: &str, partial: bool) {
        self.text.push_str(text);
        self.lines.push(Line { time_nanoseconds, stream, partial, end: self.text.len() });
    }

    #[must_use]
    pub fn len(&self) -> usize {
        self.lines.len()
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    /// The line at this index.
    #[must_use]
    pub fn get(&self, number: usize) -> Option<LogLine<'_>> {
        let place = self.lines.get(number)?;
        let start = number.checked_sub(1).map_or(0, |before| self.lines[before].end);
        Some(LogLine {
            task: self.task,
            time_nanoseconds: place.time_nanoseconds,
            stream: place.stream,
            line: Cow::Borrowed(&self.text[start..place.end]),
            partial: place.partial,
        })
    }

    /// Keeps only the lines for which `keep` returns true.
    pub fn retain(&mut self, mut keep: impl FnMut(&LogLine<'_>) -> bool) {
        let mut kept = Self::with_capacity(self.task, self.text.len());
        for line in self.iter().filter(|line| keep(line)) {
            kept.push(line.time_nanoseconds, line.stream, &line.line, line.partial);
        }
        *self = kept;
    }

    pub fn iter(&self) -> impl Iterator<Item = LogLine<'_>> {
        (0..self.len()).filter_map(|number| self.get(number))
    }
}

/// Takes all complete records from the buffer.
fn take_records(task: TaskId, buffer: &mut BytesMut) -> Result<LogBlock, String> {
    let mut block = LogBlock::with_capacity(task, buffer.len());
    let mut left = &buffer[..];
    while let Some((head, rest)) = left.split_first_chunk::<RECORD_HEAD>() {
        let [a, b, c, d, time @ .., flags] = *head;
        let length = usize::try_from(u32::from_le_bytes([a, b, c, d])).unwrap_or(usize::MAX);
        let Some((text, rest)) = rest.split_at_checked(length) else { break };
        let text = std::str::from_utf8(text).map_err(|error| error.to_string())?;
        let stream = if flags & 1 == 0 { OutputStream::Stdout } else { OutputStream::Stderr };
        block.push(u64::from_le_bytes(time), stream, text, flags & 2 != 0);
        left = rest;
    }
    let taken = buffer.len() - left.len();
    buffer.advance(taken);
    Ok(block)
}

/// Takes all complete JSON lines from the buffer.
fn take_lines(task: TaskId, buffer: &mut BytesMut) -> Result<LogBlock, String> {
    let Some(end) = buffer.iter().rposition(|&byte| byte == b'\n') else { return Ok(LogBlock::with_capacity(task, 0)) };
    let whole = buffer.split_to(end + 1);
    let mut block = LogBlock::with_capacity(task, whole.len());
    for line in serde_json::Deserializer::from_slice(&whole).into_iter::<LogLine<'_>>() {
        let line = line.map_err(|error| error.to_string())?;
        block.push(line.time_nanoseconds, line.stream, &line.line, line.partial);
    }
    Ok(block)
}

/// A stream of a task's output, in batches of lines.
pub struct TaskLog {
    task: TaskId,
    target: String,
    is_records: bool,
    stream: Pin<Box<dyn Stream<Item = Result<Bytes, ClientError>> + Send>>,
    buffer: BytesMut,
}

impl std::fmt::Debug for TaskLog {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("TaskLog")
            .field("task", &self.task)
            .field("target", &self.target)
            .finish_non_exhaustive()
    }
}

impl TaskLog {
    /// Decodes a successful response of a log route.
    #[must_use]
    pub fn from_response(task: TaskId, response: reqwest::Response) -> Self {
        let target = response.url().to_string();
        let is_records = response.headers().get(http::header::CONTENT_TYPE).is_some_and(|kind| kind == LOG_RECORDS);
        let url = target.clone();
        let stream = response
            .bytes_stream()
            .map_err(move |source| ClientError::Unreachable { target: url.clone(), source: Box::new(source) });
        Self { task, target, is_records, stream: Box::pin(stream), buffer: BytesMut::new() }
    }

    /// The next batch, or `None` at the end of the stream.
    ///
    /// # Errors
    /// Fails if the connection is lost or the data is malformed.
    pub async fn next(&mut self) -> Result<Option<LogBlock>, ClientError> {
        while let Some(chunk) = self.stream.next().await {
            self.buffer.extend_from_slice(&chunk?);
            let taken = if self.is_records {
                take_records(self.task, &mut self.buffer)
            } else {
                take_lines(self.task, &mut self.buffer)
            };
            let block = taken.map_err(|reason| ClientError::Unexpected {
                target: self.target.clone(),
                reason: format!("{reason} in the log of task {}", self.task),
            })?;
            if !block.is_empty() {
                return Ok(Some(block));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn an_incomplete_line_is_buffered_until_it_ends() {
        let text = format!(
            r#"{{"task":"{}","time_nanoseconds":1,"stream":"stdout","line":"a\nb","partial":false}}"#,
            TaskId::from_bits(1)
        );
        let mut buffer = BytesMut::from(format!("{text}\n{text}\n{}", &text[..20]).as_str());
        let lines = take_lines(TaskId::from_bits(1), &mut buffer).map(|lines| lines.len());
        assert!(lines.is_ok_and(|lines| lines == 2));
        assert_eq!(buffer.len(), 20);
        assert!(take_lines(TaskId::from_bits(1), &mut buffer).is_ok_and(|lines| lines.is_empty()));
        buffer.extend_from_slice(format!("{}\n", &text[20..]).as_bytes());
        assert!(
            take_lines(TaskId::from_bits(1), &mut buffer)
                .is_ok_and(|lines| lines.len() == 1 && lines.get(0).is_some_and(|line| line.line == "a\nb"))
        );
    }

    proptest! {
        #[test]
        fn records_are_reassembled_from_any_chunking(
            lines in proptest::collection::vec((any::<u64>(), any::<bool>(), ".{0,40}", any::<bool>()), 0..20),
            at in 1usize..200,
        ) {
            let task = TaskId::from_bits(7);
            let lines: Vec<LogLine<'_>> = lines
                .into_iter()
                .map(|(time_nanoseconds, error, line, partial)| {
                    let stream = if error { OutputStream::Stderr } else { OutputStream::Stdout };
                    LogLine { task, time_nanoseconds, stream, line: line.into(), partial }
                })
                .collect();
            let mut bytes = Vec::new();
            for line in &lines {
                write_record(line.time_nanoseconds, line.stream, &line.line, line.partial, &mut bytes);
            }
            let (mut buffer, mut taken) = (BytesMut::new(), Vec::new());
            for chunk in bytes.chunks(at) {
                buffer.extend_from_slice(chunk);
                let block = take_records(task, &mut buffer).expect("records");
                taken.extend(block.iter().map(LogLine::into_owned));
            }
            prop_assert_eq!(taken, lines);
            prop_assert!(buffer.is_empty());
        }

        #[test]
        fn arbitrary_bytes_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = take_records(TaskId::from_bits(7), &mut BytesMut::from(bytes.as_slice()));
        }
    }
}
