//! Pure. `.dockerignore` files, which exclude paths from a build context.

use std::collections::BTreeMap;

use regex::{Regex, RegexSet, RegexSetBuilder};

use crate::paths::clean;
use crate::text::decode;

/// Size limit for the compiled patterns.
const MAX_COMPILED: usize = 32 << 20;
/// Maximum number of patterns with wildcards.
const MAX_WILDCARDS: usize = 5000;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum IgnoreError {
    #[error("line {line}: `{pattern}` is not a valid pattern: {reason}")]
    Pattern {
        /// The line number, starting at 1.
        line: usize,
        pattern: String,
        reason: &'static str,
    },
    #[error("there are more than {MAX_WILDCARDS} patterns with wildcards, or they are too long")]
    TooLarge,
}

/// Whether a path belongs to the build context.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    Include,
    /// Excluded, but files under it may be included.
    Exclude,
    /// Excluded, along with everything under it.
    ExcludeAll,
}

/// The patterns of a `.dockerignore` file, or of `--exclude`.
#[derive(Debug, Clone)]
pub struct Ignore {
    /// For each pattern, whether it begins with `!`.
    exceptions: Vec<bool>,
    /// Maps the path of each literal pattern to the index of the last pattern with that path.
    paths: BTreeMap<String, usize>,
    /// The wildcard patterns. Each matches a path and everything under it.
    set: RegexSet,
    /// The pattern index of each entry in `set`.
    numbers: Vec<usize>,
    /// The `!` patterns that contain wildcards, split into path components. Used to test whether anything under a
    /// directory can match.
    open: Vec<(usize, Vec<Component>)>,
    excludes_everything: bool,
}

#[derive(Debug, Clone)]
enum Component {
    /// Contains `**`, so anything below can match.
    Anything,
    Name(Regex),
}

impl Ignore {
    /// Parses a `.dockerignore` file.
    ///
    /// # Errors
    /// Fails if a pattern is invalid.
    pub fn parse(bytes: &[u8]) -> Result<Self, IgnoreError> {
        let text = decode(bytes);
        Self::from_lines(text.split('\n').enumerate().filter(|(_, line)| !line.starts_with('#')))
    }

    /// Compiles patterns without comment handling, such as those of `--exclude`.
    ///
    /// # Errors
    /// Fails if a pattern is invalid.
    pub fn from_patterns<'a>(patterns: impl IntoIterator<Item = &'a str>) -> Result<Self, IgnoreError> {
        Self::from_lines(patterns.into_iter().enumerate())
    }

    fn from_lines<'a>(lines: impl Iterator<Item = (usize, &'a str)>) -> Result<Self, IgnoreError> {
        let (mut exceptions, mut paths, mut expressions) = (Vec::new(), BTreeMap::new(), Vec::new());
        let (mut numbers, mut open, mut excludes_everything) = (Vec::new(), Vec::new(), false);
        for (index, line) in lines {
            let written = line.trim();
            let error = |reason| IgnoreError::Pattern { line: index + 1, pattern: written.to_owned(), reason };
            let (exception, text) = written.strip_prefix('!').map_or((false, written), |rest| (true, rest.trim()));
            if text.is_empty() {
                if exception {
                    return Err(error("a path must follow `!`"));
                }
                continue;
            }
            let cleaned = clean(text);
            let path = cleaned.strip_prefix('/').filter(|rest| !rest.is_empty()).unwrap_or(&cleaned);
            let number = exceptions.len();
            exceptions.push(exception);
            if !path.contains(['*', '?', '[', '\\']) {
                paths.insert(path.to_owned(), number);
                continue;
            }
            expressions.push(format!("(?s)^(?:{})(?:/.*)?$", expression(path).map_err(error)?));
            if expressions.len() > MAX_WILDCARDS {
                return Err(IgnoreError::TooLarge);
            }
            numbers.push(number);
            excludes_everything |= matches!(path, "*" | "**" | "**/*");
            if exception {
                open.push((number, components(path).map_err(error)?));
            }
        }
        let set =
            RegexSetBuilder::new(&expressions).size_limit(MAX_COMPILED).build().map_err(|_| IgnoreError::TooLarge)?;
        Ok(Self { exceptions, paths, set, numbers, open, excludes_everything })
    }

    /// Decides whether to include a context path such as `src/main.rs`. The last pattern that matches the path or one
    /// of its ancestors wins.
    #[must_use]
    pub fn decide(&self, path: &str) -> Decision {
        let path = path.trim_matches('/');
        if path.is_empty() || path == "." || self.exceptions.is_empty() {
            return Decision::Include;
        }
        let wild = self.set.matches(path).iter().next_back().map(|index| self.numbers[index]);
        let ends = path.match_indices('/').map(|(at, _)| at).chain([path.len()]);
        let plain = ends.filter_map(|end| self.paths.get(&path[..end])).max().copied();
        let Some(last) = wild.max(plain) else { return Decision::Include };
        if self.exceptions[last] {
            return Decision::Include;
        }
        // This pattern also matches everything below, so only a later exception can override it.
        let below = format!("{path}/");
        let mut plain = self.paths.range(below.clone()..).take_while(|(known, _)| known.starts_with(&below));
        let mut open = self.open.iter().skip_while(|(number, _)| *number < last);
        let can_match = plain.any(|(_, number)| *number > last && self.exceptions[*number])
            || open.any(|(_, components)| can_match_below(components, path));
        if can_match { Decision::Exclude } else { Decision::ExcludeAll }
    }

    /// Whether the path is excluded.
    #[must_use]
    pub fn excludes(&self, path: &str) -> bool {
        self.decide(path) != Decision::Include
    }

    /// Whether there are `!` patterns.
    #[must_use]
    pub fn has_exceptions(&self) -> bool {
        self.exceptions.contains(&true)
    }

    /// Whether a pattern excludes the entire context.
    pub(crate) fn excludes_everything(&self) -> bool {
        self.excludes_everything
    }
}

fn can_match_below(components: &[Component], directory: &str) -> bool {
    let mut parts = directory.split('/');
    for component in components {
        let Component::Name(name) = component else { return true };
        let Some(part) = parts.next() else { return true };
        if !name.is_match(part) {
            return false;
        }
    }
    // The pattern matches the directory itself or an ancestor.
    true
}

fn components(path: &str) -> Result<Vec<Component>, &'static str> {
    let component = |part: &str| {
        if part.contains("**") {
            return Ok(Component::Anything);
        }
        let regex = Regex::new(&format!("(?s)^(?:{})$", expression(part)?)).map_err(|_| "it is too long")?;
        Ok(Component::Name(regex))
    };
    path.split('/').map(component).collect()
}

/// Translates a pattern to a regular expression.
fn expression(pattern: &str) -> Result<String, &'static str> {
    // Unlike `a**name`, `**name` is a plain suffix match.
    if let Some(rest) = pattern.strip_prefix("**")
        && !rest.starts_with('/')
        && !rest.contains(['*', '?', '[', '\\'])
    {
        return Ok(format!(".*{}", regex::escape(rest)));
    }
    let mut text = String::new();
    let mut letters = pattern.chars().peekable();
    while let Some(letter) = letters.next() {
        match letter {
            '*' if letters.next_if_eq(&'*').is_some() => {
                letters.next_if_eq(&'/');
                text.push_str(if letters.peek().is_none() { ".*" } else { "(?:.*/)?" });
            }
            '*' => text.push_str("[^/]*"),
            '?' => text.push_str("[^/]"),
            '\\' => text.push_str(&escaped(letters.next().ok_or("a character must follow `\\`")?)),
            '[' => text.push_str(&class(&mut letters)?),
            _ => text.push_str(&escaped(letter)),
        }
    }
    Ok(text)
}

fn escaped(letter: char) -> String {
    regex::escape(letter.encode_utf8(&mut [0; 4]))
}

/// `[a-z]` or `[^a-z]`, after the `[`.
fn class(letters: &mut std::iter::Peekable<std::str::Chars<'_>>) -> Result<String, &'static str> {
    const OPEN: &str = "`[` has no closing `]`";
    let mut text = String::from(if letters.next_if_eq(&'^').is_some() { "[^" } else { "[" });
    let member = |letters: &mut std::iter::Peekable<std::str::Chars<'_>>| match letters.next().ok_or(OPEN)? {
        '\\' => letters.next().ok_or(OPEN),
        letter => Ok(letter),
    };
    let mut empty = true;
    while empty || letters.next_if_eq(&']').is_none() {
        if empty && letters.peek() == Some(&']') {
            return Err("`[]` is empty");
        }
        let first = member(letters)?;
        let last = if letters.next_if_eq(&'-').is_some() { member(letters)? } else { first };
        if last < first {
            return Err("a range in `[]` is reversed");
        }
        text.push_str(&format!("\\x{{{:x}}}-\\x{{{:x}}}", u32::from(first), u32::from(last)));
        empty = false;
    }
    text.push(']');
    Ok(text)
}

#[cfg(test)]
#[path = "ignore_tests.rs"]
mod tests;
