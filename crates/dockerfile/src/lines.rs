//! Pure. Splits a Dockerfile into logical lines: joins continuations, drops comments and reads here-documents.

use crate::error::{Limit, ParseError};
use crate::instruction::Heredoc;
use crate::position::{Located, Span, number};

/// The text of one instruction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Line {
    /// The instruction text, with continuation lines joined.
    pub text: String,
    pub span: Span,
    /// The comments directly before the instruction, without `#`.
    pub comments: Vec<String>,
    /// The number of the first empty line within the instruction.
    pub empty_line: Option<u32>,
}

/// A reader of logical lines.
pub(crate) struct Lines<'a> {
    lines: std::str::Split<'a, char>,
    /// The number of lines read.
    read: usize,
    escape: char,
    /// Lines at the start of the file that are directives, not comments.
    directives: usize,
}

impl<'a> Lines<'a> {
    pub(crate) fn new(text: &'a str, escape: char, directives: usize) -> Self {
        Self { lines: text.split('\n'), read: 0, escape, directives }
    }

    fn read(&mut self) -> Option<&'a str> {
        let line = self.lines.next()?;
        self.read += 1;
        Some(line)
    }

    /// The next instruction.
    pub(crate) fn next_line(&mut self) -> Option<Line> {
        let mut comments = Vec::new();
        loop {
            let line = self.read()?;
            let trimmed = line.trim();
            if let Some(comment) = trimmed.strip_prefix('#') {
                let comment = comment.trim();
                if comment.is_empty() {
                    comments.clear();
                } else if self.read > self.directives {
                    comments.push(comment.to_owned());
                }
                continue;
            }
            if trimmed.is_empty() {
                comments.clear();
                continue;
            }
            let start = line.trim_start();
            let (text, continues) = self.without_continuation(start);
            if text.is_empty() && !continues {
                continue;
            }
            let first = self.read;
            let column = line.chars().count() - start.chars().count() + 1;
            let mut joined = text.to_owned();
            let mut empty_line = None;
            let (mut open, mut last) = (continues, first);
            while open {
                let Some(line) = self.read() else { break };
                let trimmed = line.trim_start();
                if trimmed.starts_with('#') {
                    continue;
                }
                if trimmed.is_empty() {
                    empty_line.get_or_insert(number(self.read));
                    continue;
                }
                let (text, continues) = self.without_continuation(line);
                joined.push_str(text);
                (open, last) = (continues, self.read);
            }
            if joined.trim().is_empty() {
                continue;
            }
            let span = Span {
                line: number(first),
                last_line: number(last),
                column: number(column),
                length: number(start.trim_end().chars().count()),
            };
            return Some(Line { text: joined, span, comments, empty_line });
        }
    }

    /// Strips a trailing continuation character and reports whether there was one. A doubled continuation character
    /// does not continue the line.
    fn without_continuation(&self, line: &'a str) -> (&'a str, bool) {
        let trimmed = line.trim_end_matches([' ', '\t']);
        match trimmed.strip_suffix(self.escape) {
            Some(rest) if !rest.ends_with(self.escape) => (rest, true),
            _ => (line, false),
        }
    }

    /// Reads the here-documents that `line` opens, and extends the line's span to cover them.
    pub(crate) fn heredocs(&mut self, line: &mut Line) -> Result<Vec<Heredoc>, Located<ParseError>> {
        let mut found = heredocs_of(&line.text);
        if found.len() > Limit::HEREDOCS {
            return Err(Located { span: line.span, error: ParseError::TooMany(Limit::Heredocs) });
        }
        for document in &mut found {
            let mut almost = None;
            loop {
                let Some(text) = self.read() else {
                    let error = ParseError::UnterminatedHeredoc { name: document.name.clone(), almost };
                    return Err(Located { span: line.span, error });
                };
                if almost.is_none() && text.trim() == document.name {
                    almost = Some(number(self.read));
                }
                let end = if document.strip_tabs { text.trim_start_matches('\t') } else { text };
                if end == document.name {
                    break;
                }
                document.content.push_str(text);
                document.content.push('\n');
            }
        }
        if !found.is_empty() {
            line.span.last_line = number(self.read);
        }
        Ok(found)
    }
}

/// Finds the here-documents that a line opens, without their contents. Each must be a separate word: `<<NAME`,
/// `<<-NAME`, `3<<"NAME"`.
pub(crate) fn heredocs_of(line: &str) -> Vec<Heredoc> {
    let mut found = Vec::new();
    let mut rest = line;
    loop {
        rest = rest.trim_start();
        if rest.is_empty() {
            return found;
        }
        if let Some((document, after)) = heredoc_at(rest) {
            found.push(document);
            rest = after;
        } else {
            rest = &rest[word_end(rest)..];
        }
    }
}

fn heredoc_at(text: &str) -> Option<(Heredoc, &str)> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let rest = text[digits..].strip_prefix("<<")?;
    let (strip_tabs, rest) = rest.strip_prefix('-').map_or((false, rest), |rest| (true, rest));
    let rest = rest.trim_start_matches([' ', '\t']);
    let end = word_end(rest);
    let word = &rest[..end];
    if word.contains('<') {
        return None;
    }
    let mut name = String::new();
    let (mut quote, mut quoted) = (None, false);
    let mut letters = word.chars();
    while let Some(letter) = letters.next() {
        match (letter, quote) {
            ('\'' | '"', None) => (quote, quoted) = (Some(letter), true),
            (_, Some(open)) if letter == open => quote = None,
            ('\\', None | Some('"')) => name.extend(letters.next()),
            _ => name.push(letter),
        }
    }
    // With an unclosed quote, this is part of the command and not a here-document.
    if name.is_empty() || quote.is_some() {
        return None;
    }
    let descriptor = text[..digits].parse().unwrap_or(0);
    Some((Heredoc { name, content: String::new(), expand: !quoted, strip_tabs, descriptor }, &rest[end..]))
}

/// The length of an arithmetic expression like `$((1 << 2))`, in which `<<` is not a here-document.
fn arithmetic_end(text: &str) -> Option<usize> {
    const MAX_LENGTH: usize = 200;
    let part = &text[..text.floor_char_boundary(MAX_LENGTH)];
    part.starts_with("$((").then(|| part.find("))").map(|end| end + 2))?
}

/// The length of the first word in `text`. Quoted whitespace does not end a word.
fn word_end(text: &str) -> usize {
    let mut quote = None;
    let mut letters = text.char_indices();
    while let Some((at, letter)) = letters.next() {
        match quote {
            Some('\'') if letter != '\'' => {}
            _ if letter == '\\' => _ = letters.next(),
            Some(open) if letter == open => quote = None,
            Some(_) => {}
            None if letter == '\'' || letter == '"' => quote = Some(letter),
            None if letter.is_whitespace() => return at,
            None if letter == '$' => {
                if let Some(end) = arithmetic_end(&text[at..]) {
                    while letters.clone().next().is_some_and(|(next, _)| next < at + end) {
                        letters.next();
                    }
                }
            }
            None => {}
        }
    }
    text.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(line: &str) -> Vec<(String, bool, bool)> {
        heredocs_of(line).into_iter().map(|found| (found.name, found.expand, found.strip_tabs)).collect()
    }

    #[test]
    fn here_documents_are_whole_words() {
        let found = |name: &str, expand, strip| vec![(name.to_owned(), expand, strip)];
        assert_eq!(names("RUN <<EOF"), found("EOF", true, false));
        assert_eq!(names("RUN <<-'EOF' cat"), found("EOF", false, true));
        assert_eq!(names("RUN << \"a b\""), found("a b", false, false));
        assert_eq!(names("RUN 3<<E\"O\"F"), found("EOF", false, false));
        assert_eq!(names("RUN cat <<A <<B").len(), 2);
        for none in [
            "RUN cat <<<word",
            "RUN cat <<< word",
            "RUN echo $((1<<2))",
            "RUN echo $((1 << 2)) x",
            "RUN echo '<<EOF'",
            "RUN a<<B",
            "RUN <<",
            "RUN echo \\<<A",
        ] {
            assert_eq!(names(none), [], "{none}");
        }
    }

    #[test]
    fn lines_are_joined() {
        let text = "# a\n# b\nRUN a \\ \n  # comment\n\n  b \\\\\nENV c \\";
        let mut lines = Lines::new(text, '\\', 1);
        let line = lines.next_line().unwrap();
        assert_eq!((line.text.as_str(), line.comments.as_slice()), ("RUN a   b \\\\", &["b".to_owned()][..]));
        assert_eq!((line.span.line, line.span.last_line, line.empty_line), (3, 6, Some(5)));
        assert_eq!(lines.next_line().unwrap().text, "ENV c ");
        assert_eq!(lines.next_line(), None);
    }
}
