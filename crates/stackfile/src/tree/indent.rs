//! Pure. Like most parsers, accepts flow collections and quoted strings that continue on lines with less indentation
//! than YAML allows. Such lines are re-indented for our parser; their indentation has no meaning.

use std::borrow::Cow;
use std::collections::BTreeSet;

use saphyr_parser::ScanError;

/// Each fix reparses the file from the start; this caps the total bytes parsed.
const MAX_READ: usize = 8 << 20;

/// Source text with some lines re-indented.
#[derive(Debug)]
pub(super) struct Reindented<'text> {
    original: &'text str,
    pub text: Cow<'text, str>,
    /// The re-indented lines, 1-based as in the parser.
    lines: BTreeSet<usize>,
    /// The added indentation, deeper than any in the original text.
    by: usize,
    read: usize,
}

impl<'text> Reindented<'text> {
    pub fn none(original: &'text str) -> Self {
        let indents = original.lines().map(|line| line.len() - line.trim_start_matches(' ').len());
        let by = indents.max().unwrap_or(0) + 1;
        Self { original, text: Cow::Borrowed(original), lines: BTreeSet::new(), by, read: 0 }
    }

    /// Maps a column back to the original text.
    pub fn column(&self, line: usize, column: usize) -> usize {
        if self.lines.contains(&line) { column.saturating_sub(self.by) } else { column }
    }

    /// Re-indents the lines that caused an error. Returns true if the text should be parsed again.
    pub fn reindent(&mut self, error: &ScanError) -> bool {
        let first = error.marker().line();
        let lines = match error.info() {
            // In block context such a line would end the block, so it must be inside brackets.
            "invalid indentation" | "invalid indentation in flow construct" => first..first + 1,
            // The error points to the start of the string.
            "invalid indentation in quoted scalar" => {
                let column = self.column(first, error.marker().col());
                first + 1..first + 1 + lines_of_quoted(self.original, first, column)
            }
            _ => return false,
        };
        self.read += self.text.len();
        let before = self.lines.len();
        self.lines.extend(lines);
        if self.lines.len() == before || self.read > MAX_READ {
            return false;
        }
        let spaces = " ".repeat(self.by);
        let mut text = String::with_capacity(self.original.len() + self.lines.len() * self.by);
        for (number, line) in self.original.split_inclusive('\n').enumerate() {
            if self.lines.contains(&(number + 1)) {
                text.push_str(&spaces);
            }
            text.push_str(line);
        }
        self.text = Cow::Owned(text);
        true
    }
}

/// The number of continuation lines of the quoted string that starts at this position.
fn lines_of_quoted(text: &str, line: usize, column: usize) -> usize {
    let from_line = text.split_inclusive('\n').take(line.saturating_sub(1)).map(str::len).sum::<usize>();
    let mut characters = text[from_line..].chars().skip(column);
    let Some(quote) = characters.next() else { return 0 };
    let mut lines = 0;
    while let Some(character) = characters.next() {
        match character {
            '\n' => lines += 1,
            // An escaped character never ends the string, but an escaped newline still counts as a line.
            '\\' if quote == '"' => lines += usize::from(characters.next() == Some('\n')),
            // `''` is an escaped single quote.
            '\'' if quote == '\'' && characters.clone().next() == Some('\'') => drop(characters.next()),
            _ if character == quote => break,
            _ => {}
        }
    }
    lines
}
