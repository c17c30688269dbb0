//! Pure. The arguments of an instruction: flags, words, arrays and pairs.

use serde_json::Value;

use crate::error::ParseError;
use crate::instruction::{Argument, Pair};
use crate::suggest::suggest;

/// The first word of a line, and the rest.
pub(crate) fn split_keyword(line: &str) -> (&str, &str) {
    let line = line.trim();
    line.split_once(char::is_whitespace).map_or((line, ""), |(keyword, rest)| (keyword, rest.trim_start()))
}

/// Splits the arguments into leading flags, with quotes removed, and the rest.
pub(crate) fn split_flags(arguments: &str) -> (Vec<String>, &str) {
    let mut flags = Vec::new();
    let mut rest = arguments.trim_start();
    while rest.starts_with("--") {
        let mut flag = String::new();
        let mut quote = None;
        let mut end = rest.len();
        let mut letters = rest.char_indices();
        while let Some((at, letter)) = letters.next() {
            match (letter, quote) {
                ('\\', _) => flag.extend(letters.next().map(|(_, escaped)| escaped)),
                (_, Some(open)) if letter == open => quote = None,
                ('\'' | '"', None) => quote = Some(letter),
                (_, None) if letter.is_whitespace() => {
                    end = at;
                    break;
                }
                _ => flag.push(letter),
            }
        }
        rest = rest[end..].trim_start();
        if flag == "--" {
            break;
        }
        flags.push(flag);
    }
    (flags, rest.trim_end())
}

/// The flags of one instruction.
pub(crate) struct Flags {
    instruction: &'static str,
    /// Flags that have not been consumed yet.
    left: Vec<(String, Option<String>)>,
    known: &'static [&'static str],
}

impl Flags {
    pub(crate) fn new(
        instruction: &'static str,
        flags: &[String],
        known: &'static [&'static str],
    ) -> Result<Self, ParseError> {
        let split = flags.iter().map(|flag| {
            let flag = flag.strip_prefix("--").unwrap_or(flag);
            flag.split_once('=')
                .map_or((flag.to_owned(), None), |(name, value)| (name.to_owned(), Some(value.to_owned())))
        });
        let left: Vec<(String, Option<String>)> = split.collect();
        if let Some((flag, _)) = left.iter().find(|(name, _)| !known.contains(&name.as_str())) {
            let suggestion = suggest(flag, known.iter().copied()).map(|name| format!("--{name}"));
            return Err(ParseError::UnknownFlag {
                instruction: instruction.to_owned(),
                flag: flag.clone(),
                suggestion,
            });
        }
        Ok(Self { instruction, left, known })
    }

    /// All values of a flag.
    pub(crate) fn texts(&mut self, name: &str) -> Result<Vec<String>, ParseError> {
        debug_assert!(self.known.contains(&name), "{} has no flag {name}", self.instruction);
        let mut values = Vec::new();
        for (_, value) in self.left.extract_if(.., |(flag, _)| flag == name) {
            values.push(value.ok_or_else(|| ParseError::FlagWithoutValue { flag: name.to_owned() })?);
        }
        Ok(values)
    }

    /// The value of a flag that may occur once.
    pub(crate) fn text(&mut self, name: &str) -> Result<Option<String>, ParseError> {
        let mut values = self.texts(name)?;
        if values.len() > 1 {
            return Err(ParseError::RepeatedFlag { flag: name.to_owned() });
        }
        Ok(values.pop())
    }

    /// A flag without a value, or with `true` or `false`.
    pub(crate) fn switch(&mut self, name: &str) -> Result<Option<bool>, ParseError> {
        for (flag, value) in &mut self.left {
            if flag == name {
                value.get_or_insert_with(|| "true".to_owned());
            }
        }
        let Some(value) = self.text(name)? else { return Ok(None) };
        match value.to_lowercase().as_str() {
            "true" => Ok(Some(true)),
            "false" => Ok(Some(false)),
            _ => Err(ParseError::FlagValue { flag: name.to_owned(), value, expected: "`true` or `false`" }),
        }
    }
}

/// Parses a JSON array of strings. `None` if the input is not an array, in which case it is a shell command.
pub(crate) fn array(text: &str) -> Result<Option<Vec<String>>, ParseError> {
    let text = text.trim();
    if !text.starts_with('[') {
        return Ok(None);
    }
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<Vec<Value>>();
    let Some(Ok(elements)) = values.next() else { return Ok(None) };
    let rest = text[values.byte_offset()..].trim_start();
    // `[ "$A" ] && make` is a command.
    if !rest.is_empty() && !rest.starts_with('#') {
        return Ok(None);
    }
    let strings = elements.into_iter().map(|element| match element {
        Value::String(text) => Some(text),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::Array(_) | Value::Object(_) => None,
    });
    strings.collect::<Option<Vec<String>>>().map(Some).ok_or(ParseError::NotStrings)
}

/// Parses a JSON array or whitespace-separated words.
pub(crate) fn list(text: &str) -> Result<Vec<String>, ParseError> {
    Ok(array(text)?.unwrap_or_else(|| text.split_whitespace().map(str::to_owned).collect()))
}

/// Splits into words, keeping their quotes. Quoted whitespace does not end a word.
pub(crate) fn quoted_words(text: &str, escape: char) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut quote = None;
    let mut letters = text.chars();
    while let Some(letter) = letters.next() {
        match quote {
            None if letter.is_whitespace() => {
                if !word.is_empty() {
                    words.push(std::mem::take(&mut word));
                }
                continue;
            }
            None if letter == '\'' || letter == '"' => quote = Some(letter),
            Some(open) if letter == open => quote = None,
            _ => {}
        }
        if letter == escape && quote != Some('\'') {
            // A trailing escape character is ignored.
            if let Some(escaped) = letters.next() {
                word.push(letter);
                word.push(escaped);
            }
        } else {
            word.push(letter);
        }
    }
    if !word.is_empty() {
        words.push(word);
    }
    words
}

/// Parses `NAME=VALUE …`, or the legacy form `NAME VALUE`, where the rest of the line is the value.
pub(crate) fn pairs(text: &str, escape: char, form: &'static str) -> Result<Vec<Pair>, ParseError> {
    let words = quoted_words(text, escape);
    let Some(first) = words.first() else { return Err(ParseError::Form { form, comment: false }) };
    if !first.contains('=') {
        let Some((name, value)) = text.trim().split_once(char::is_whitespace) else {
            return Err(ParseError::Form { form, comment: false });
        };
        return Ok(vec![Pair { name: name.to_owned(), value: value.trim_start().to_owned(), legacy: true }]);
    }
    let pair = |word: String| match word.split_once('=') {
        None => Err(ParseError::NotPair { word }),
        Some(("", _)) => Err(ParseError::NoName { word }),
        Some((name, value)) => Ok(Pair { name: name.to_owned(), value: value.to_owned(), legacy: false }),
    };
    words.into_iter().map(pair).collect()
}

/// `NAME[=DEFAULT] …`
pub(crate) fn arguments(text: &str, escape: char) -> Result<Vec<Argument>, ParseError> {
    let words = quoted_words(text, escape);
    if words.is_empty() {
        return Err(ParseError::Form { form: "ARG NAME[=DEFAULT]...", comment: false });
    }
    let argument = |word: String| match word.split_once('=') {
        None => Ok(Argument { name: word, default: None }),
        Some(("", _)) => Err(ParseError::NoName { word }),
        Some((name, default)) => Ok(Argument { name: name.to_owned(), default: Some(default.to_owned()) }),
    };
    words.into_iter().map(argument).collect()
}
