//! Pure. Diagnostics, each with a message, a source position and a suggested fix.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Serialize;

use crate::code::Code;

/// The maximum number of errors kept. The same limit applies separately to warnings. Without it, a broken million-line
/// file could produce one per line.
const MAX_DIAGNOSTICS: usize = 200;

/// Whether a diagnostic prevents a deploy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// The file can still be deployed.
    Warning,
    /// The file cannot be deployed.
    Error,
}

impl fmt::Display for Severity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Warning => "warning",
            Self::Error => "error",
        })
    }
}

/// A position in a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Location {
    /// The file's name as the caller gave it.
    pub file: String,
    /// 1-based.
    pub line: u32,
    /// In characters, 1-based.
    pub column: u32,
    /// The length of the span in characters. It is at least 1 and does not extend past the line.
    pub length: u32,
    /// The whole source line, for display. Empty if the file's contents must not be shown (environment files).
    pub line_text: String,
}

/// An error or warning about a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Diagnostic {
    /// The stable code, explained by [`crate::explain`].
    pub code: Code,
    /// Whether it prevents a deploy.
    pub severity: Severity,
    /// What is wrong, in one sentence.
    pub message: String,
    /// `None` if the problem has no position in a file.
    pub location: Option<Location>,
    /// The affected attribute, such as `services.web.ports[0]`; empty for a whole file.
    pub path: String,
    /// A suggested fix.
    pub hint: Option<String>,
}

impl fmt::Display for Diagnostic {
    /// One line, for logs: `app.yml:3:5: error E0301: …`.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(location) = &self.location {
            write!(formatter, "{}:{}:{}: ", location.file, location.line, location.column)?;
        }
        write!(formatter, "{} {}: {}", self.severity, self.code, self.message)
    }
}

/// A span within one line of a source file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Position {
    /// Index of the file in the [`Journal`], plus 1; 0 means no location.
    pub file: u32,
    /// 1-based.
    pub line: u32,
    /// In characters, 1-based.
    pub column: u32,
    /// In characters.
    pub length: u32,
}

/// A path in the attribute tree, as a linked list on the call stack.
#[derive(Clone, Copy)]
pub(crate) enum Path<'a> {
    Root,
    Key(&'a Path<'a>, &'a str),
    Index(&'a Path<'a>, usize),
}

impl<'a> Path<'a> {
    /// The path of the child attribute `key`.
    pub fn key(&'a self, key: &'a str) -> Path<'a> {
        Path::Key(self, key)
    }

    /// The path of the list item at the 0-based `index`.
    pub fn index(&'a self, index: usize) -> Path<'a> {
        Path::Index(self, index)
    }
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root => Ok(()),
            Self::Key(Self::Root, key) => formatter.write_str(key),
            Self::Key(parent, key) => write!(formatter, "{parent}.{key}"),
            Self::Index(parent, index) => write!(formatter, "{parent}[{index}]"),
        }
    }
}

/// A diagnostic under construction.
pub(crate) struct Problem {
    code: Code,
    place: Position,
    path: String,
    message: String,
    hint: Option<String>,
}

impl Problem {
    /// The severity is derived from the code.
    pub fn new(code: Code, place: Position, path: &Path<'_>, message: impl Into<String>) -> Self {
        Self { code, place, path: path.to_string(), message: message.into(), hint: None }
    }

    /// Adds a suggested fix.
    pub fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hint = Some(hint.into());
        self
    }
}

struct SourceText {
    name: String,
    text: String,
    shown: bool,
    line_starts: Vec<usize>,
    /// That of the first file with this name.
    first_index: u32,
}

/// Collects the files that were read and the diagnostics reported for them.
#[derive(Default)]
pub(crate) struct Journal {
    /// Interpolation is off, so a string with a dollar sign cannot be validated.
    pub variables_left: bool,
    /// The number of ports that ranges have expanded to.
    pub ports: usize,
    files: Vec<SourceText>,
    first_indexes: BTreeMap<String, u32>,
    problems: Vec<Problem>,
    seen: BTreeSet<(Code, Position, String)>,
    /// Spans that failed to parse, for which further diagnostics are suppressed.
    settled: BTreeSet<Position>,
    errors: usize,
    warnings: usize,
    notes: usize,
    dropped: usize,
}

impl Journal {
    /// Registers a file and returns the index to use in its nodes' spans. `shown` controls whether diagnostics may
    /// quote the file's lines.
    pub fn add_file(&mut self, name: &str, text: &str, shown: bool) -> u32 {
        let mut line_starts = vec![0];
        if shown {
            line_starts.extend(text.match_indices('\n').map(|(at, _)| at + 1));
        }
        let text = if shown { text.to_owned() } else { String::new() };
        let index = u32::try_from(self.files.len() + 1).unwrap_or(u32::MAX);
        let first_index = *self.first_indexes.entry(name.to_owned()).or_insert(index);
        self.files.push(SourceText { name: name.to_owned(), text, shown, line_starts, first_index });
        index
    }

    /// The name under which a file was added.
    pub fn file_name(&self, file: u32) -> &str {
        self.source(file).map_or("", |source| source.name.as_str())
    }

    fn source(&self, file: u32) -> Option<&SourceText> {
        self.files.get(usize::try_from(file).ok()?.checked_sub(1)?)
    }

    /// Suppresses further diagnostics for a span, since they would only be follow-up errors.
    pub fn settle(&mut self, place: Position) {
        self.settled.insert(place);
    }

    /// Adds a diagnostic, unless it is a duplicate or its span is suppressed.
    pub fn push(&mut self, problem: Problem) {
        let severity = problem.code.severity();
        if self.settled.contains(&problem.place) && problem.place.file != 0 {
            return;
        }
        if matches!(problem.code, Code::BadTemplate | Code::RequiredVariable | Code::UnknownTag | Code::WrongType) {
            self.settled.insert(problem.place);
        }
        let what = if problem.place.file == 0 { problem.message.clone() } else { String::new() };
        // `extends` and `include` add a file once for each use.
        let file = self.source(problem.place.file).map_or(0, |source| source.first_index);
        if !self.seen.insert((problem.code, Position { file, ..problem.place }, what)) {
            return;
        }
        // Notes are mostly hidden, so they must neither crowd out warnings nor be reported as too many.
        self.notes += usize::from(problem.code.is_note());
        let kept = match severity {
            Severity::Warning if problem.code.is_note() && self.notes > MAX_DIAGNOSTICS => return,
            Severity::Warning if problem.code.is_note() => true,
            Severity::Error => {
                self.errors += 1;
                self.errors <= MAX_DIAGNOSTICS
            }
            // Count warnings separately so that they cannot crowd out errors.
            Severity::Warning => {
                self.warnings += 1;
                self.warnings <= MAX_DIAGNOSTICS
            }
        };
        if !kept {
            self.dropped += 1;
            return;
        }
        self.problems.push(problem);
    }

    /// Whether `text` appears literally at a span, rather than coming from a variable.
    pub fn is_written(&self, place: Position, text: &str) -> bool {
        self.locate(place).is_some_and(|location| location.line_text.contains(text))
    }

    /// Whether the limit is reached and further problems are only counted, so hints need not be computed.
    pub fn is_full(&self) -> bool {
        self.errors >= MAX_DIAGNOSTICS
    }

    /// Whether any diagnostic prevents a deploy.
    pub fn has_errors(&self) -> bool {
        self.errors > 0
    }

    fn locate(&self, place: Position) -> Option<Location> {
        let source = self.source(place.file)?;
        let line_text = if source.shown {
            let index = usize::try_from(place.line).ok()?.saturating_sub(1);
            let start = source.line_starts.get(index).copied().unwrap_or(source.text.len());
            source.text.get(start..).and_then(|rest| rest.lines().next()).unwrap_or("").to_owned()
        } else {
            String::new()
        };
        let width = u32::try_from(line_text.chars().count()).unwrap_or(u32::MAX);
        let room = width.saturating_sub(place.column.saturating_sub(1)).max(1);
        Some(Location {
            file: source.name.clone(),
            line: place.line,
            column: place.column,
            length: place.length.clamp(1, if source.shown { room } else { u32::MAX }),
            line_text,
        })
    }

    /// All errors and warnings, sorted by file and line.
    pub fn finish(mut self) -> Vec<Diagnostic> {
        let dropped = self.dropped;
        let mut problems = std::mem::take(&mut self.problems);
        problems.sort_by_key(|problem| (problem.place.file, problem.place.line, problem.place.column));
        let mut diagnostics: Vec<Diagnostic> = problems
            .into_iter()
            .map(|problem| Diagnostic {
                code: problem.code,
                severity: problem.code.severity(),
                location: self.locate(problem.place),
                path: problem.path,
                message: problem.message,
                hint: problem.hint,
            })
            .collect();
        if dropped > 0 {
            diagnostics.push(Diagnostic {
                code: Code::TooManyProblems,
                severity: if self.errors > 0 { Severity::Error } else { Severity::Warning },
                message: format!("{dropped} further problems are not shown"),
                location: None,
                path: String::new(),
                hint: Some("fix the first ones and check again".to_owned()),
            });
        }
        diagnostics
    }
}

/// The maximum number of candidates compared. A file with more names is unlikely to be hand-written.
const MAX_CANDIDATES: usize = 500;

/// The closest candidate to `written`, if it is close enough to be a typo.
#[must_use]
pub fn did_you_mean<'a>(written: &str, candidates: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let written = written.to_ascii_lowercase();
    let max = match written.chars().count() {
        0..=3 => 1,
        4..=6 => 2,
        _ => 3,
    };
    candidates
        .into_iter()
        .take(MAX_CANDIDATES)
        .map(|candidate| (distance(&written, &candidate.to_ascii_lowercase(), max), candidate))
        .filter(|(steps, _)| *steps <= max)
        .min()
        .map(|(_, candidate)| candidate)
}

/// The edit distance (optimal string alignment), or any number above `max` if it is larger.
fn distance(from: &str, to: &str, max: usize) -> usize {
    let [from, to]: [String; 2] = [from, to].map(|text| text.chars().take(64).collect());
    if from.chars().count().abs_diff(to.chars().count()) > max {
        return max + 1;
    }
    strsim::osa_distance(&from, &to)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typos_are_recognised() {
        let keys = ["image", "command", "environment", "volumes"];
        assert_eq!(did_you_mean("imgae", keys), Some("image"));
        assert_eq!(did_you_mean("enviroment", keys), Some("environment"));
        assert_eq!(did_you_mean("Volumes", keys), Some("volumes"));
        assert_eq!(did_you_mean("zzz", keys), None);
    }
}
