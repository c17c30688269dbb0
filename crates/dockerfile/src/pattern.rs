//! Pure. The patterns in `${NAME#PATTERN}`, `${NAME%PATTERN}` and `${NAME/PATTERN/TEXT}`: `*`, `?` and escaped characters.

use regex::Regex;

use crate::expand::ExpandError;

/// A part of a pattern.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    /// `*`
    Any,
    /// `?`
    One,
    Letter(char),
}

fn parts(pattern: &str, escape: char) -> Vec<Part> {
    let mut found = Vec::new();
    let mut letters = pattern.chars();
    while let Some(letter) = letters.next() {
        found.push(match letter {
            '*' => Part::Any,
            '?' => Part::One,
            _ if letter == escape => Part::Letter(letters.next().unwrap_or(escape)),
            _ => Part::Letter(letter),
        });
    }
    found
}

/// Compiles to a regular expression, which matches in linear time for any pattern.
fn compile(parts: &[Part], longest: bool, at_start: bool) -> Result<Regex, ExpandError> {
    let mut text = String::from(if at_start { "(?s)^" } else { "(?s)" });
    for part in parts {
        match part {
            Part::Any => text.push_str(if longest { ".*" } else { ".*?" }),
            Part::One => text.push('.'),
            Part::Letter(letter) => text.push_str(&regex::escape(letter.encode_utf8(&mut [0; 4]))),
        }
    }
    Regex::new(&text).map_err(|_| ExpandError::Pattern)
}

/// Removes the matching prefix.
pub(crate) fn without_prefix(value: &str, pattern: &str, escape: char, longest: bool) -> Result<String, ExpandError> {
    let regex = compile(&parts(pattern, escape), longest, true)?;
    Ok(regex.find(value).map_or(value, |found| &value[found.end()..]).to_owned())
}

/// Removes the matching suffix.
pub(crate) fn without_suffix(value: &str, pattern: &str, escape: char, longest: bool) -> Result<String, ExpandError> {
    // Match a suffix as a prefix of the reversed string.
    let mut parts = parts(pattern, escape);
    parts.reverse();
    let reversed: String = value.chars().rev().collect();
    let regex = compile(&parts, longest, true)?;
    Ok(regex.find(&reversed).map_or(value, |found| &value[..value.len() - found.end()]).to_owned())
}

/// Replaces the first match, or all matches.
pub(crate) fn replace(
    value: &str,
    pattern: &str,
    text: &str,
    escape: char,
    all: bool,
    max: usize,
) -> Result<String, ExpandError> {
    let regex = compile(&parts(pattern, escape), true, false)?;
    let mut replaced = String::new();
    let mut end = 0;
    for found in regex.find_iter(value).take(if all { usize::MAX } else { 1 }) {
        replaced.push_str(&value[end..found.start()]);
        replaced.push_str(text);
        end = found.end();
        if replaced.len() > max {
            return Err(ExpandError::TooLong);
        }
    }
    replaced.push_str(&value[end..]);
    Ok(replaced)
}
