//! Pure. Converts values of a canonical tree to Rust types, with diagnostics.

use stack_model::Milliseconds;
use stack_model::validation::rules::Rule;
use stack_units::duration;

use crate::code::Code;
use crate::diagnostic::{Journal, Path, Position, Problem};
use crate::schema::check::{as_boolean, as_integer, as_number};
use crate::short::bytes;
use crate::tree::{Mapping, Node, Value};

/// A mapping that is being read, with its path and the journal.
pub(crate) struct Fields<'a> {
    pub mapping: Option<&'a Mapping>,
    pub path: Path<'a>,
    /// The mapping's span, used to report missing keys.
    pub place: Position,
}

impl<'a> Fields<'a> {
    pub fn new(node: &'a Node, path: Path<'a>) -> Self {
        Self { mapping: node.as_mapping(), path, place: node.place }
    }

    /// The value of a key. Null counts as absent.
    pub fn node(&self, key: &str) -> Option<&'a Node> {
        self.mapping?.get(key).map(|entry| &entry.node).filter(|node| !node.is_null())
    }

    /// Like `node`, but an empty string also counts as absent, as in `platform: ${PLATFORM:-}`.
    pub fn given(&self, key: &str) -> Option<&'a Node> {
        self.node(key).filter(|node| node.as_text() != Some(""))
    }

    /// The span of a key.
    pub fn key_place(&self, key: &str) -> Position {
        self.mapping.and_then(|mapping| mapping.get(key)).map_or(self.place, |entry| entry.key_place)
    }

    /// The nested mapping under a key.
    pub fn fields<'b>(&'b self, key: &'b str) -> Fields<'b> {
        let node = self.node(key);
        Fields {
            mapping: node.and_then(Node::as_mapping),
            path: Path::Key(&self.path, key),
            place: node.map_or(self.place, |node| node.place),
        }
    }

    pub fn items(&self, key: &str) -> &'a [Node] {
        self.node(key).and_then(Node::as_sequence).unwrap_or_default()
    }

    pub fn text(&self, key: &str, journal: &mut Journal) -> Option<String> {
        let node = self.node(key)?;
        text(node, &self.path.key(key), journal)
    }

    /// Parses a string value with `FromStr`. `what` describes the expected format, with an example.
    pub fn parsed<T: std::str::FromStr>(&self, key: &str, what: &str, journal: &mut Journal) -> Option<T> {
        let node = self.given(key)?;
        let path = self.path.key(key);
        let value = text(node, &path, journal)?.parse().ok();
        if value.is_none() {
            wrong(node, &path, what, journal);
        }
        value
    }

    pub fn boolean(&self, key: &str, journal: &mut Journal) -> Option<bool> {
        let node = self.node(key)?;
        let value = as_boolean(node);
        if value.is_none() {
            wrong(node, &self.path.key(key), "`true` or `false`", journal);
        }
        value
    }

    /// An integer in `least..=most`.
    pub fn integer(&self, key: &str, min: i64, max: i64, journal: &mut Journal) -> Option<i64> {
        let node = self.node(key)?;
        let path = self.path.key(key);
        let Some(value) = as_integer(node) else {
            wrong(node, &path, "an integer", journal);
            return None;
        };
        if (min..=max).contains(&value) {
            return Some(value);
        }
        let range = match (min, max) {
            (min, i64::MAX | 0xffff_ffff) => format!("{min} or more"),
            (min, max) => format!("from {min} to {max}"),
        };
        journal.push(
            Problem::new(Code::OutOfRange, node.place, &path, format!("{} is out of range", node.quoted()))
                .hint(format!("`{key}` must be {range}")),
        );
        None
    }

    /// A non-negative integer.
    pub fn count(&self, key: &str, journal: &mut Journal) -> Option<u32> {
        self.integer(key, 0, i64::from(u32::MAX), journal).and_then(|value| u32::try_from(value).ok())
    }

    pub fn number(&self, key: &str, journal: &mut Journal) -> Option<f64> {
        let node = self.node(key)?;
        let value = as_number(node).filter(|value| value.is_finite());
        if value.is_none() {
            wrong(node, &self.path.key(key), "a number", journal);
        }
        value
    }

    /// A non-negative size in bytes.
    pub fn size(&self, key: &str, journal: &mut Journal) -> Option<u64> {
        let node = self.node(key)?;
        let path = self.path.key(key);
        let value = match &node.value {
            Value::Integer(value) => *value,
            Value::Text(text) => match bytes::parse(text) {
                Ok(value) => value,
                Err(error) => {
                    journal.push(
                        Problem::new(
                            Code::BadSize,
                            node.place,
                            &path,
                            format!("{} is not a size: {error}", node.quoted()),
                        )
                        .hint("use a number and a unit: `512k`, `64m`, `1.5g`"),
                    );
                    return None;
                }
            },
            _ => {
                wrong(node, &path, "a size such as `64m`", journal);
                return None;
            }
        };
        let size = u64::try_from(value).ok();
        if size.is_none() {
            journal.push(
                Problem::new(Code::OutOfRange, node.place, &path, format!("{} is negative", node.quoted()))
                    .hint("omit the key for no limit"),
            );
        }
        size
    }

    pub fn duration(&self, key: &str, journal: &mut Journal) -> Option<Milliseconds> {
        let node = self.node(key)?;
        let path = self.path.key(key);
        match node.as_text().map(duration::parse_with_days) {
            Some(Ok(value)) => Some(value.into()),
            Some(Err(error)) => {
                journal.push(
                    Problem::new(
                        Code::BadDuration,
                        node.place,
                        &path,
                        format!("{} is not a duration: {error}", node.quoted()),
                    )
                    .hint("use numbers with units: `10s`, `1m30s`, `250ms`"),
                );
                None
            }
            None => {
                wrong(node, &path, "a duration such as `1m30s`", journal);
                None
            }
        }
    }

    /// A list of strings.
    pub fn texts(&self, key: &str, journal: &mut Journal) -> Option<Vec<String>> {
        let node = self.node(key)?;
        let path = self.path.key(key);
        let Some(items) = node.as_sequence() else {
            wrong(node, &path, "a list of strings", journal);
            return None;
        };
        Some(items.iter().enumerate().filter_map(|(index, item)| text(item, &path.index(index), journal)).collect())
    }

    /// A mapping from strings to strings.
    pub fn pairs(&self, key: &str, journal: &mut Journal) -> std::collections::BTreeMap<String, String> {
        let fields = self.fields(key);
        let mut pairs = std::collections::BTreeMap::new();
        for (name, entry) in fields.mapping.into_iter().flatten() {
            if entry.node.is_null() {
                pairs.insert(name.clone(), String::new());
            } else if let Some(value) = text(&entry.node, &fields.path.key(name), journal) {
                pairs.insert(name.clone(), value);
            }
        }
        pairs
    }
}

/// A scalar as a string.
pub(crate) fn text(node: &Node, path: &Path<'_>, journal: &mut Journal) -> Option<String> {
    let value = node.scalar_text();
    match &value {
        None => wrong(node, path, "a string", journal),
        Some(text) if text.contains('\0') => {
            journal.push(Problem::new(
                Code::BadValue,
                node.place,
                path,
                "the string contains a NUL character, which cannot be passed to a process",
            ));
            return None;
        }
        Some(_) => {}
    }
    value
}

/// The diagnostic for a value that breaks a rule of the shared validation.
pub(crate) fn violation(code: Code, node: &Node, path: &Path<'_>, rule: Rule) -> Problem {
    Problem::new(code, node.place, path, format!("{} {}", node.quoted(), rule.problem)).hint(rule.hint)
}

/// Like [`violation`], for a name that may be a misspelling of one of the `known` ones.
pub(crate) fn unknown_name(node: &Node, path: &Path<'_>, rule: Rule, known: &[&str]) -> Problem {
    let problem = violation(Code::NotAllowed, node, path, rule);
    let text = node.as_text().filter(|_| !node.interpolated);
    match text.and_then(|text| crate::diagnostic::did_you_mean(text, known.iter().copied())) {
        Some(meant) => problem.hint(format!("did you mean `{meant}`?")),
        None => problem,
    }
}

fn wrong(node: &Node, path: &Path<'_>, expected: &str, journal: &mut Journal) {
    journal.push(Problem::new(
        Code::WrongType,
        node.place,
        path,
        format!("`{path}` must be {expected}, but is {}", node.described()),
    ));
}
