//! Pure. Expands variables, quotes and escapes in instruction arguments.

use std::collections::BTreeSet;
use std::iter::Peekable;
use std::str::Chars;

use crate::pattern;

/// Maximum size of an expanded string. Variables that repeat other variables grow exponentially.
const MAX_BYTES: usize = 1 << 20;
/// Maximum nesting depth of `${A:-${B:-…}}`.
const MAX_NESTED: usize = 32;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ExpandError {
    #[error("unterminated quote {0}")]
    OpenQuote(char),
    #[error("`${{` has no closing `}}`")]
    OpenBrace,
    #[error("a replacement has the form `${{NAME/PATTERN/TEXT}}`; the second `/` is missing")]
    MissingSlash,
    #[error("`${{` must be followed by a variable name")]
    NoName,
    #[error(
        "invalid `${{{name}{modifier}…}}`; the name must be followed by `}}`, `:-`, `-`, `:+`, `+`, `:?`, `?`, \
         `#`, `%` or `/`"
    )]
    Modifier {
        name: String,
        /// The text after the name.
        modifier: String,
    },
    /// `${NAME:?MESSAGE}` without a value.
    #[error("{name}: {message}")]
    Required { name: String, message: String },
    #[error("the pattern of a variable is too long")]
    Pattern,
    #[error("the expanded string is longer than {} MiB", MAX_BYTES >> 20)]
    TooLong,
    #[error("variables are nested more than {MAX_NESTED} levels deep")]
    TooDeep,
}

/// Expansion options.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Rules {
    pub escape: char,
    /// Keep quotes in the result.
    pub keep_quotes: bool,
    /// Leave unset variables unexpanded.
    pub keep_unset: bool,
    /// Treat quotes as ordinary characters.
    pub ignore_quotes: bool,
}

impl Rules {
    /// The rules for instruction arguments.
    pub(crate) fn arguments(escape: char) -> Self {
        Self { escape, keep_quotes: false, keep_unset: false, ignore_quotes: false }
    }

    /// The rules for step descriptions.
    pub(crate) fn description(escape: char) -> Self {
        Self { escape, keep_quotes: true, keep_unset: true, ignore_quotes: false }
    }

    /// The rules for here-documents.
    pub(crate) fn heredoc() -> Self {
        Self { escape: '\\', keep_quotes: false, keep_unset: false, ignore_quotes: true }
    }
}

/// An expanded string.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Expansion {
    pub text: String,
    /// The result split at unquoted whitespace, including whitespace in variable values.
    pub words: Vec<String>,
    /// Referenced variables that are set.
    pub used: BTreeSet<String>,
    /// Referenced variables that are unset, unless the expression handles that case.
    pub undefined: BTreeSet<String>,
}

/// Looks up a variable.
pub(crate) type Lookup<'a> = &'a dyn Fn(&str) -> Option<&'a str>;

/// Expands a string.
pub(crate) fn expand<'a>(text: &'a str, rules: Rules, lookup: Lookup<'a>) -> Result<Expansion, ExpandError> {
    let mut state =
        Expander { letters: text.chars().peekable(), rules, lookup, result: Expansion::default(), depth: 0 };
    let mut output = Output::default();
    state.until(None, false, &mut output)?;
    output.end_word();
    Ok(Expansion { text: output.text, words: output.words, ..state.result })
}

#[derive(Default)]
struct Output {
    text: String,
    words: Vec<String>,
    /// Where the current word begins in `text`.
    word: Option<usize>,
}

impl Output {
    fn push(&mut self, text: &str, splits: bool) -> Result<(), ExpandError> {
        if splits && text.contains(char::is_whitespace) {
            for letter in text.chars() {
                if letter.is_whitespace() {
                    self.end_word();
                } else {
                    self.word.get_or_insert(self.text.len());
                }
                self.text.push(letter);
            }
        } else if !text.is_empty() {
            self.word.get_or_insert(self.text.len());
            self.text.push_str(text);
        }
        if self.text.len() > MAX_BYTES { Err(ExpandError::TooLong) } else { Ok(()) }
    }

    fn end_word(&mut self) {
        if let Some(start) = self.word.take() {
            self.words.push(self.text[start..].to_owned());
        }
    }
}

struct Expander<'a> {
    letters: Peekable<Chars<'a>>,
    rules: Rules,
    lookup: Lookup<'a>,
    result: Expansion,
    depth: usize,
}

impl<'a> Expander<'a> {
    /// Reads up to but excluding `end`, or to the end of the input. Escapes are preserved in patterns.
    fn until(&mut self, end: Option<char>, keep_escapes: bool, output: &mut Output) -> Result<(), ExpandError> {
        while let Some(letter) = self.letters.next() {
            if Some(letter) == end {
                return Ok(());
            }
            match letter {
                '$' => {
                    let value = self.variable()?;
                    output.push(&value, true)?;
                }
                '\'' | '"' if !self.rules.ignore_quotes => {
                    let text = self.quoted(letter, keep_escapes)?;
                    if text.is_empty() {
                        output.word.get_or_insert(output.text.len());
                    }
                    output.push(&text, false)?;
                }
                _ if letter == self.rules.escape => {
                    // A trailing escape character is ignored.
                    let Some(escaped) = self.letters.next() else { break };
                    if keep_escapes {
                        output.push(letter.encode_utf8(&mut [0; 4]), false)?;
                    }
                    output.push(escaped.encode_utf8(&mut [0; 4]), false)?;
                }
                _ => output.push(letter.encode_utf8(&mut [0; 4]), true)?,
            }
        }
        match end {
            None => Ok(()),
            Some('/') => Err(ExpandError::MissingSlash),
            Some(_) => Err(ExpandError::OpenBrace),
        }
    }

    /// The text up to the next `quote`.
    fn quoted(&mut self, quote: char, keep_escapes: bool) -> Result<String, ExpandError> {
        let mut text = String::new();
        if self.rules.keep_quotes {
            text.push(quote);
        }
        while let Some(letter) = self.letters.next() {
            if letter == quote {
                if self.rules.keep_quotes {
                    text.push(quote);
                }
                return Ok(text);
            }
            if quote == '\'' {
                text.push(letter);
            } else if letter == '$' {
                text.push_str(&self.variable()?);
            } else if letter == self.rules.escape {
                let special = ['"', '$', self.rules.escape];
                match self.letters.next_if(|next| special.contains(next)) {
                    Some(escaped) => {
                        if keep_escapes {
                            text.push(letter);
                        }
                        text.push(escaped);
                    }
                    None => text.push(letter),
                }
            } else {
                text.push(letter);
            }
            if text.len() > MAX_BYTES {
                return Err(ExpandError::TooLong);
            }
        }
        Err(ExpandError::OpenQuote(quote))
    }

    /// Reads the name after `$` or `${`. A digit or symbol is a special shell parameter.
    fn name(&mut self) -> String {
        let mut name = String::new();
        match self.letters.peek() {
            Some(letter) if letter.is_ascii_digit() => {
                while let Some(digit) = self.letters.next_if(char::is_ascii_digit) {
                    name.push(digit);
                }
                return name;
            }
            Some('@' | '*' | '#' | '?' | '-' | '$' | '!') => return self.letters.next().into_iter().collect(),
            _ => {}
        }
        while let Some(letter) = self.letters.next_if(|letter| letter.is_alphanumeric() || *letter == '_') {
            name.push(letter);
        }
        name
    }

    fn value(&mut self, name: &str, required: bool) -> Option<&'a str> {
        let value = (self.lookup)(name);
        if value.is_some() {
            self.result.used.insert(name.to_owned());
        } else if required {
            self.result.undefined.insert(name.to_owned());
        }
        value
    }

    /// The value of the variable after a `$`.
    fn variable(&mut self) -> Result<String, ExpandError> {
        if self.letters.next_if_eq(&'{').is_none() {
            let name = self.name();
            if name.is_empty() {
                return Ok("$".to_owned());
            }
            return Ok(match self.value(&name, true) {
                None if self.rules.keep_unset => format!("${name}"),
                value => value.unwrap_or_default().to_owned(),
            });
        }
        if self.depth >= MAX_NESTED {
            return Err(ExpandError::TooDeep);
        }
        self.depth += 1;
        let value = self.in_braces();
        self.depth -= 1;
        value
    }

    fn in_braces(&mut self) -> Result<String, ExpandError> {
        match self.letters.peek() {
            None => return Err(ExpandError::OpenBrace),
            Some('{' | '}' | ':') => return Err(ExpandError::NoName),
            Some(_) => {}
        }
        let name = self.name();
        let Some(first) = self.letters.next() else { return Err(ExpandError::OpenBrace) };
        let colon = first == ':';
        let Some(modifier) = (if colon { self.letters.next() } else { Some(first) }) else {
            return Err(ExpandError::OpenBrace);
        };
        let word = |state: &mut Self, end, keep_escapes| {
            let mut output = Output::default();
            state.until(Some(end), keep_escapes, &mut output).map(|()| output.text)
        };
        let unset = |written: String| Ok(format!("${{{name}{written}}}"));
        let sign = if colon { ":" } else { "" };
        match modifier {
            '}' if !colon => match self.value(&name, true) {
                None if self.rules.keep_unset => unset(String::new()),
                value => Ok(value.unwrap_or_default().to_owned()),
            },
            '-' | '+' | '?' => {
                let word = word(self, '}', false)?;
                let value = self.value(&name, false);
                if value.is_none() && self.rules.keep_unset {
                    return unset(format!("{sign}{modifier}{word}"));
                }
                let present = value.filter(|value| !colon || !value.is_empty());
                match (modifier, present) {
                    ('-', None) | ('+', Some(_)) => Ok(word),
                    ('+', None) => Ok(String::new()),
                    (_, Some(value)) => Ok(value.to_owned()),
                    (_, None) if !word.is_empty() => Err(ExpandError::Required { name, message: word }),
                    (_, None) => {
                        let reason = if value.is_some() { "it is empty" } else { "it is not set" };
                        Err(ExpandError::Required { name, message: reason.to_owned() })
                    }
                }
            }
            '#' | '%' if !colon => {
                let longest = self.letters.next_if_eq(&modifier).is_some();
                let pattern = word(self, '}', true)?;
                let Some(value) = self.value(&name, true) else {
                    let twice = if longest { 2 } else { 1 };
                    let written = format!("{}{pattern}", modifier.to_string().repeat(twice));
                    return if self.rules.keep_unset { unset(written) } else { Ok(String::new()) };
                };
                if modifier == '#' {
                    pattern::without_prefix(value, &pattern, self.rules.escape, longest)
                } else {
                    pattern::without_suffix(value, &pattern, self.rules.escape, longest)
                }
            }
            '/' if !colon => {
                let all = self.letters.next_if_eq(&'/').is_some();
                let pattern = word(self, '/', true)?;
                // Preserve escapes here too, to match Docker's frontend.
                let text = word(self, '}', true)?;
                let Some(value) = self.value(&name, true) else {
                    let slashes = if all { "//" } else { "/" };
                    let written = format!("{slashes}{pattern}/{text}");
                    return if self.rules.keep_unset { unset(written) } else { Ok(String::new()) };
                };
                pattern::replace(value, &pattern, &text, self.rules.escape, all, MAX_BYTES)
            }
            _ => Err(ExpandError::Modifier { name, modifier: format!("{sign}{modifier}") }),
        }
    }
}

#[cfg(test)]
#[path = "expand_tests.rs"]
mod tests;
