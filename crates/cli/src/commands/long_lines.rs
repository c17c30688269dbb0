//! Pure. Reassembles long lines that were split across log records.

use std::collections::BTreeMap;

use stack_api::views::{LogLine, OutputStream};
use stack_model::TaskId;

/// Maximum size of a host's log record. A shorter record without a newline marks the end of the output.
const RECORD: usize = 16 * 1024;
/// Maximum buffered bytes per line. Longer lines are split.
const MAX_LINE_LENGTH: usize = 1024 * 1024;

/// Incomplete lines, by task and stream.
#[derive(Debug, Default)]
pub struct LongLines {
    under_way: BTreeMap<(TaskId, OutputStream), LogLine<'static>>,
}

impl LongLines {
    /// Adds a record, and returns the line if the record completes it.
    pub fn take<'a>(&mut self, record: LogLine<'a>) -> Option<LogLine<'a>> {
        if !record.partial && self.under_way.is_empty() {
            return Some(record);
        }
        // An incomplete UTF-8 sequence (up to 3 bytes) may have been deferred to the next record.
        let goes_on = record.partial && record.line.len() + 3 >= RECORD;
        let key = (record.task, record.stream);
        let line = match self.under_way.remove(&key) {
            None => record,
            Some(mut line) => {
                line.line.to_mut().push_str(&record.line);
                line
            }
        };
        if goes_on && line.line.len() < MAX_LINE_LENGTH {
            self.under_way.insert(key, line.into_owned());
            return None;
        }
        Some(line)
    }

    /// Returns the unterminated lines at the end of the input.
    pub fn rest(self) -> impl Iterator<Item = LogLine<'static>> {
        self.under_way.into_values()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(task: u128, line: &str, partial: bool) -> LogLine<'_> {
        LogLine {
            task: TaskId::from_bits(task),
            time_nanoseconds: 1,
            stream: OutputStream::Stdout,
            line: line.into(),
            partial,
        }
    }

    #[test]
    fn interleaved_parts_are_joined_into_one_line() {
        let part = "x".repeat(RECORD);
        let mut lines = LongLines::default();
        let mut take = |record| lines.take(record).map(|line| line.line.len());
        assert_eq!(take(record(1, "short", false)), Some(5));
        assert_eq!(take(record(1, &part, true)), None);
        assert_eq!(take(record(2, "other", false)), Some(5));
        assert_eq!(take(record(1, &part[2..], true)), None);
        assert_eq!(take(record(1, "end", false)), Some(2 * RECORD + 1));
        assert_eq!(take(record(1, "no line end", true)), Some(11));
        assert_eq!(take(record(2, &part, true)), None);
        assert_eq!(lines.rest().map(|line| line.line.len()).collect::<Vec<_>>(), [RECORD]);
    }

    #[test]
    fn an_unterminated_line_is_not_buffered_indefinitely() {
        let part = "x".repeat(RECORD);
        let mut lines = LongLines::default();
        let shown = (0..200).filter_map(|_| lines.take(record(1, &part, true))).map(|line| line.line.len());
        assert_eq!(shown.collect::<Vec<_>>(), [MAX_LINE_LENGTH; 3]);
    }
}
