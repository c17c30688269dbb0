//! Pure. The format of `.env` and of environment files, as Docker Compose reads it.

use indexmap::IndexMap;

use crate::template::{self, TemplateError};

/// A syntax error in an environment file. Messages never include values, which are often secrets.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DotenvError {
    /// Neither `NAME=VALUE` nor a bare name.
    #[error("line {line}: a name cannot contain spaces: expected NAME=VALUE")]
    SpaceInName {
        /// 1-based.
        line: u32,
    },
    #[error("line {line}: a name cannot contain `{character}`")]
    CharacterInName {
        /// 1-based.
        line: u32,
        /// The first invalid character.
        character: char,
    },
    #[error("line {line}: unterminated quote in the value of `{name}`")]
    UnterminatedQuote {
        /// The 1-based line of the opening quote.
        line: u32,
        name: String,
    },
    /// An invalid variable reference in a value.
    #[error("line {line}: the value of `{name}`")]
    Template {
        /// 1-based.
        line: u32,
        /// The variable being assigned.
        name: String,
        source: TemplateError,
    },
}

impl DotenvError {
    /// The 1-based line number.
    #[must_use]
    pub fn line(&self) -> u32 {
        match self {
            Self::SpaceInName { line }
            | Self::CharacterInName { line, .. }
            | Self::UnterminatedQuote { line, .. }
            | Self::Template { line, .. } => *line,
        }
    }
}

/// A parsed environment file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Dotenv {
    /// In file order. A bare name takes its value from the outside environment, and is omitted if it is unset there.
    pub values: IndexMap<String, String>,
    /// Names that start with a digit, with their line numbers. They cannot be referenced, so they are not in `values`.
    pub left_out: Vec<(u32, String)>,
    /// The values of `left_out`.
    pub numbered: IndexMap<String, String>,
    pub incomplete: Vec<Incomplete>,
}

/// An assignment whose value refers to an unset variable. That one is not named, because it may be a part of a password.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Incomplete {
    /// 1-based.
    pub line: u32,
    /// The variable being assigned.
    pub name: String,
}

impl Dotenv {
    /// All variables. Containers also get those whose names begin with a digit, such as `2FA_ISSUER`.
    pub fn into_variables(self) -> impl Iterator<Item = (String, String)> {
        self.values.into_iter().chain(self.numbered)
    }
}

/// Parses an environment file. References resolve to `outside` first, then to the file's own variables, then to
/// `before` (earlier files).
///
/// # Errors
/// Returns the first syntax error, with its line.
pub fn parse(
    text: &str,
    outside: &dyn Fn(&str) -> Option<String>,
    before: &dyn Fn(&str) -> Option<String>,
) -> Result<Dotenv, DotenvError> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text).replace("\r\n", "\n");
    let mut reader = Reader { text: &text, at: 0, counted: (0, 1), outside, before, result: Dotenv::default() };
    while reader.statement()? {}
    Ok(reader.result)
}

/// Parses an environment file in the `raw` format: everything after the first `=` is the literal value.
///
/// # Errors
/// Returns the first line that is not `NAME=VALUE`.
pub fn parse_raw(text: &str, outside: &dyn Fn(&str) -> Option<String>) -> Result<Dotenv, DotenvError> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    let mut result = Dotenv::default();
    for (index, line) in text.lines().enumerate() {
        let line_number = u32::try_from(index + 1).unwrap_or(u32::MAX);
        let trimmed = line.trim_start();
        if trimmed.is_empty() || trimmed.starts_with('#') {
            continue;
        }
        let (name, value) = match trimmed.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (trimmed.trim_end(), outside(trimmed.trim_end())),
        };
        if name.contains([' ', '\t']) {
            return Err(DotenvError::SpaceInName { line: line_number });
        }
        if let Some(value) = value {
            result.values.insert(name.to_owned(), value);
        }
    }
    Ok(result)
}

struct Reader<'a> {
    text: &'a str,
    at: usize,
    /// The offset up to which lines were counted, and the line number at that offset.
    counted: (usize, u32),
    outside: &'a dyn Fn(&str) -> Option<String>,
    before: &'a dyn Fn(&str) -> Option<String>,
    result: Dotenv,
}

impl Reader<'_> {
    fn line(&mut self) -> u32 {
        let (from, line) = self.counted;
        let passed = self.text.as_bytes()[from..self.at].iter().filter(|byte| **byte == b'\n').count();
        self.counted = (self.at, line.saturating_add(u32::try_from(passed).unwrap_or(u32::MAX)));
        self.counted.1
    }

    /// Parses one assignment. Returns false at the end of the input.
    fn statement(&mut self) -> Result<bool, DotenvError> {
        loop {
            let rest = &self.text[self.at..];
            let blank = rest.len() - rest.trim_start().len();
            self.at += blank;
            if !self.text[self.at..].starts_with('#') {
                break;
            }
            self.skip_line();
        }
        let rest = &self.text[self.at..];
        if rest.is_empty() {
            return Ok(false);
        }
        if let Some(after) = rest.strip_prefix("export")
            && after.starts_with([' ', '\t'])
        {
            self.at += "export".len() + (after.len() - after.trim_start_matches([' ', '\t']).len());
        }
        let line = self.line();
        let rest = &self.text[self.at..];
        let end = rest.find(['=', ':', '\n']).unwrap_or(rest.len());
        let inherited = !matches!(rest.as_bytes().get(end), Some(b'=' | b':'));
        let name = rest[..end].trim_end().to_owned();
        check_name(&name, inherited, line)?;
        self.at += (end + 1).min(rest.len());
        if inherited {
            if let Some(value) = (self.outside)(&name) {
                self.result.values.insert(name, value);
            }
            return Ok(true);
        }
        let value = self.value(&name, line)?;
        if name.starts_with(|character: char| character.is_ascii_digit()) {
            self.result.numbered.insert(name.clone(), value);
            self.result.left_out.push((line, name));
        } else {
            self.result.values.insert(name, value);
        }
        Ok(true)
    }

    fn skip_line(&mut self) {
        let rest = &self.text[self.at..];
        self.at += rest.find('\n').map_or(rest.len(), |end| end + 1);
    }

    fn value(&mut self, name: &str, line: u32) -> Result<String, DotenvError> {
        let rest = &self.text[self.at..];
        let blank = rest.len() - rest.trim_start_matches([' ', '\t']).len();
        self.at += blank;
        let rest = &self.text[self.at..];
        match rest.chars().next() {
            Some(quote @ ('"' | '\'')) => {
                let inner = &rest[1..];
                let Some(end) = closing_quote(inner, quote) else {
                    return Err(DotenvError::UnterminatedQuote { line, name: name.to_owned() });
                };
                let raw = &inner[..end];
                self.at += end + 2;
                self.skip_line();
                if quote == '\'' { Ok(raw.replace("\\'", "'")) } else { self.expand(&unescape(raw), name, line) }
            }
            _ => {
                let end = rest.find('\n').unwrap_or(rest.len());
                let raw = &rest[..end];
                self.at += (end + 1).min(rest.len());
                // As in Docker Compose, only a space followed by `#` starts a comment; a value may start with `#` or
                // have one after a tab.
                let raw = raw[..raw.find(" #").unwrap_or(raw.len())].trim_end();
                self.expand(raw, name, line)
            }
        }
    }

    fn expand(&mut self, raw: &str, name: &str, line: u32) -> Result<String, DotenvError> {
        let lookup = |requested: &str| {
            (self.outside)(requested)
                .or_else(|| self.result.values.get(requested).cloned())
                .or_else(|| (self.before)(requested))
        };
        let (mut unset, name) = (Vec::new(), name.to_owned());
        match template::substitute(raw, &lookup, &mut unset) {
            Ok(value) => {
                self.result.incomplete.extend((!unset.is_empty()).then_some(Incomplete { line, name }));
                Ok(value)
            }
            Err(source) => Err(DotenvError::Template { line, name, source }),
        }
    }
}

fn check_name(name: &str, inherited: bool, line: u32) -> Result<(), DotenvError> {
    for character in name.chars() {
        match character {
            '_' | '.' | '-' | '[' | ']' => {}
            ' ' | '\t' if inherited => return Err(DotenvError::SpaceInName { line }),
            _ if character.is_alphanumeric() => {}
            ' ' | '\t' => return Err(DotenvError::SpaceInName { line }),
            _ => return Err(DotenvError::CharacterInName { line, character }),
        }
    }
    Ok(())
}

/// The position of the closing quote, skipping backslash-escaped quotes.
fn closing_quote(text: &str, quote: char) -> Option<usize> {
    let mut escaped = false;
    for (at, character) in text.char_indices() {
        if character == quote && !escaped {
            return Some(at);
        }
        escaped = character == '\\' && !escaped;
    }
    None
}

/// Processes the escapes of a double-quoted value. `\$` becomes `$$` so that it survives expansion; unknown escapes are
/// kept.
fn unescape(text: &str) -> String {
    let mut result = String::with_capacity(text.len());
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        if character != '\\' {
            result.push(character);
            continue;
        }
        match characters.next() {
            Some('n') => result.push('\n'),
            Some('r') => result.push('\r'),
            Some('t') => result.push('\t'),
            Some('a') => result.push('\u{7}'),
            Some('b') => result.push('\u{8}'),
            Some('f') => result.push('\u{c}'),
            Some('v') => result.push('\u{b}'),
            Some('$') => result.push_str("$$"),
            Some(plain @ ('"' | '\\' | '\'')) => result.push(plain),
            Some('0') => {
                let mut digits = String::new();
                while digits.len() < 3
                    && let Some(digit) = characters.next_if(|digit| ('0'..='7').contains(digit))
                {
                    digits.push(digit);
                }
                match u8::from_str_radix(&digits, 8) {
                    Ok(byte) => result.push(char::from(byte)),
                    Err(_) => {
                        result.push_str("\\0");
                        result.push_str(&digits);
                    }
                }
            }
            Some(other) => {
                result.push('\\');
                result.push(other);
            }
            None => result.push('\\'),
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn none(_: &str) -> Option<String> {
        None
    }

    #[test]
    fn an_escaped_dollar_is_literal() {
        assert_eq!(parse("A=\"\\$HOME\"\nB='$HOME'\nC=$$HOME", &none, &none).unwrap().values["A"], "$HOME");
        assert_eq!(parse("B='$HOME'", &none, &none).unwrap().values["B"], "$HOME");
    }

    #[test]
    fn a_comment_begins_with_a_space_and_a_number_sign() {
        let read = parse("A=#ops\nB= #1a2b3c\nC=x # y\nD=x\t#y\nE=x#y", &none, &none).unwrap();
        let values: Vec<&str> = read.values.values().map(String::as_str).collect();
        assert_eq!(values, ["#ops", "#1a2b3c", "x", "x\t#y", "x#y"]);
    }

    #[test]
    fn no_error_quotes_a_value() {
        for text in ["PASSWORD=\"hunter2", "PASSWORD=hunter2${", "A B=hunter2", "A$=hunter2"] {
            let error = parse(text, &none, &none).unwrap_err();
            assert!(!error.to_string().contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn raw_files_are_read_literally() {
        let read = parse_raw("A='$B' # c\n# no\nB=\"x\n", &none).unwrap();
        assert_eq!(read.values["A"], "'$B' # c");
        assert_eq!(read.values["B"], "\"x");
    }

    proptest! {
        #[test]
        fn arbitrary_input_does_not_panic(text in "[ -~\\n\u{e9}]{0,120}") {
            let _ = parse(&text, &none, &none);
            let _ = parse_raw(&text, &none);
        }

        #[test]
        fn single_quotes_keep_everything(value in "[^'\\\\]{0,40}") {
            prop_assume!(!value.contains('\r'));
            let read = parse(&format!("A='{value}'\n"), &none, &none).unwrap();
            prop_assert_eq!(&read.values["A"], &value);
        }
    }
}
