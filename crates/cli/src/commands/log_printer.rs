//! Prints logs, either as text (whole lines) or as JSON (one object per record). Output is buffered.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::Arc;

use serde::Serialize;
use stack_api::views::{LogLine, TaskView};
use stack_model::TaskId;

use crate::arguments::LogsArguments;
use crate::commands::list::task_name;
use crate::commands::long_lines::LongLines;
use crate::output::Format;

/// Size of the output buffer in bytes.
const BUFFER_SIZE: usize = 64 * 1024;

/// The labels printed with a task's lines.
#[derive(Debug, Default)]
pub struct TaskLabels {
    name: String,
    node: String,
}

impl TaskLabels {
    pub fn of(task: &TaskView) -> Arc<Self> {
        Arc::new(Self { name: task_name(task), node: task.node_name.clone() })
    }
}

/// One line of JSON output.
#[derive(Serialize)]
struct Line<'a> {
    name: &'a str,
    node: &'a str,
    #[serde(flatten)]
    line: &'a LogLine<'a>,
}

/// Writes complete lines in order.
pub struct Printer<W> {
    format: Format,
    timestamps: bool,
    prefix: bool,
    long: LongLines,
    /// Labels of the tasks that have an incomplete line.
    speakers: BTreeMap<TaskId, Arc<TaskLabels>>,
    written: Vec<u8>,
    to: W,
}

impl<W: Write> Printer<W> {
    pub fn new(arguments: &LogsArguments, to: W) -> Self {
        Self {
            format: arguments.format,
            timestamps: arguments.timestamps,
            prefix: !arguments.no_prefix,
            long: LongLines::default(),
            speakers: BTreeMap::new(),
            written: Vec::new(),
            to,
        }
    }

    /// Prints a record. Output is buffered until [`flush`](Self::flush).
    pub fn print(&mut self, speaker: &Arc<TaskLabels>, line: LogLine<'_>) -> io::Result<()> {
        if self.format == Format::Json {
            let line = Line { name: &speaker.name, node: &speaker.node, line: &line };
            serde_json::to_writer(&mut self.written, &line)?;
            self.written.push(b'\n');
        } else {
            let task = line.task;
            match self.long.take(line) {
                Some(line) => self.write(speaker, &line)?,
                None => {
                    self.speakers.insert(task, Arc::clone(speaker));
                }
            }
        }
        if self.written.len() >= BUFFER_SIZE { self.flush() } else { Ok(()) }
    }

    fn write(&mut self, speaker: &TaskLabels, line: &LogLine<'_>) -> io::Result<()> {
        if self.prefix {
            for part in [&speaker.name, "@", &speaker.node, " | "] {
                self.written.extend_from_slice(part.as_bytes());
            }
        }
        if self.timestamps {
            let time = jiff::Timestamp::from_nanosecond(i128::from(line.time_nanoseconds)).unwrap_or_default();
            write!(self.written, "{time:.9} ")?;
        }
        self.written.extend_from_slice(line.line.as_bytes());
        self.written.push(b'\n');
        Ok(())
    }

    /// Writes all complete lines. Call this when no more input is immediately available.
    pub fn flush(&mut self) -> io::Result<()> {
        if !self.written.is_empty() {
            self.to.write_all(&self.written)?;
            self.to.flush()?;
            self.written.clear();
        }
        Ok(())
    }

    /// Writes any incomplete lines at the end of the input.
    pub fn finish(mut self) -> io::Result<()> {
        for line in std::mem::take(&mut self.long).rest() {
            let speaker = self.speakers.remove(&line.task).unwrap_or_default();
            self.write(&speaker, &line)?;
        }
        self.flush()
    }
}
