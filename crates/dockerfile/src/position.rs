//! Pure. Source positions in a Dockerfile, and diagnostics that show them.

use std::fmt::{self, Write as _};

use serde::{Deserialize, Serialize};

/// Maximum number of characters shown per line.
const SHOWN: usize = 160;
/// Maximum number of lines shown per instruction.
const SHOWN_LINES: usize = 4;

/// A range in a Dockerfile.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Span {
    /// The first line, starting at 1. 0 means no line.
    pub line: u32,
    /// The last line.
    pub last_line: u32,
    /// The start column on the first line, starting at 1.
    pub column: u32,
    /// The number of characters on the first line.
    pub length: u32,
}

impl Span {
    /// Narrows the span to the first occurrence of `word`, if there is one.
    pub(crate) fn narrow(self, source: &Source, word: &str) -> Self {
        let word = word.split('\n').next().unwrap_or_default();
        if word.is_empty() || self.line == 0 {
            return self;
        }
        let count = (self.last_line - self.line) as usize + 1;
        for (index, line) in source.lines_from(self.line).enumerate().take(count) {
            if let Some(at) = line.find(word) {
                let line_number = self.line + number(index);
                return Self {
                    line: line_number,
                    last_line: line_number,
                    column: number(line[..at].chars().count() + 1),
                    length: number(word.chars().count()),
                };
            }
        }
        self
    }
}

/// Maximum number of bytes of an instruction to search for a word.
const SEARCHED: usize = 16 << 10;

/// The text of a Dockerfile, with the offset of each line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Source {
    pub text: String,
    starts: Vec<usize>,
}

impl Source {
    pub(crate) fn new(text: String) -> Self {
        let starts = std::iter::once(0).chain(text.match_indices('\n').map(|(at, _)| at + 1)).collect();
        Self { text, starts }
    }

    fn lines_from(&self, line: u32) -> std::str::Split<'_, char> {
        let start = self.starts.get(line.saturating_sub(1) as usize).copied().unwrap_or(self.text.len());
        let end = self.text.floor_char_boundary(start.saturating_add(SEARCHED));
        self.text[start..end].split('\n')
    }
}

/// Converts a line or character count. The file size limit rules out overflow.
pub(crate) fn number(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// An error with its position. Errors that concern the whole build have line 0.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Located<E> {
    pub span: Span,
    pub error: E,
}

impl<E: fmt::Display> fmt::Display for Located<E> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.span.line > 0 {
            write!(formatter, "line {}: ", self.span.line)?;
        }
        self.error.fmt(formatter)
    }
}

impl<E: std::error::Error> std::error::Error for Located<E> {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        self.error.source()
    }
}

impl<E: fmt::Display> Located<E> {
    /// Renders the error with the source lines underlined. `text` is [`crate::Dockerfile::text`] or [`crate::decode`].
    ///
    /// ```text
    /// error: unknown instruction `RUNN`; did you mean `RUN`?
    ///  --> Dockerfile:2:1
    ///   |
    /// 2 | RUNN make
    ///   | ^^^^
    /// ```
    #[must_use]
    pub fn render(&self, file: &str, text: &str) -> String {
        render("error", &self.error.to_string(), self.span, file, text)
    }
}

/// Renders a message with the source underlined. A span without a line refers to the whole file.
pub(crate) fn render(kind: &str, message: &str, span: Span, file: &str, text: &str) -> String {
    let mut shown = format!("{kind}: {}\n", printable(message));
    let margin = span.last_line.to_string().len();
    if span.line == 0 {
        let _ = writeln!(shown, "{:margin$}--> {}", "", printable(file));
        return shown;
    }
    let _ = writeln!(shown, "{:margin$}--> {}:{}:{}", "", printable(file), span.line, span.column);
    let _ = writeln!(shown, "{:margin$} |", "");
    let count = (span.last_line.saturating_sub(span.line) as usize + 1).min(SHOWN_LINES);
    let lines = text.split('\n').enumerate().skip(span.line.saturating_sub(1) as usize).take(count);
    for (index, line) in lines {
        let first = index + 1 == span.line as usize;
        // Show a long line starting just before the underlined text.
        let skipped = if first { (span.column as usize).saturating_sub(SHOWN / 2) } else { 0 };
        let part: String = line.chars().skip(skipped).take(SHOWN).collect();
        let _ = writeln!(shown, "{:>margin$} | {}", index + 1, printable(&part));
        if first {
            let before = (span.column as usize).saturating_sub(1 + skipped);
            let length = (span.length.max(1) as usize).min(part.chars().count().saturating_sub(before).max(1));
            let _ = writeln!(shown, "{:margin$} | {:before$}{}", "", "", "^".repeat(length));
        }
    }
    shown
}

/// Replaces each control character with one space, which protects the terminal and keeps the underline aligned.
fn printable(text: &str) -> String {
    text.chars().map(|letter| if letter.is_control() { ' ' } else { letter }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn underline_is_aligned_with_its_text() {
        let text = "FROM a\n\tRUN b \\\n  --x=1 c\n";
        let span = Span { line: 2, last_line: 3, column: 2, length: 6 };
        assert_eq!(
            render("error", "no", span, "Dockerfile", text),
            "error: no\n --> Dockerfile:2:2\n  |\n2 |  RUN b \\\n  |  ^^^^^^\n3 |   --x=1 c\n"
        );
        let source = Source::new(text.to_owned());
        assert_eq!(span.narrow(&source, "--x"), Span { line: 3, last_line: 3, column: 3, length: 3 });
        assert_eq!(span.narrow(&source, "FROM"), span);
    }
}
