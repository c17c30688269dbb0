//! The names that are visible outside a process, and their text form in the golden files.
//!
//! ```text
//! struct model::node::Node [closed reads writes]
//!     id: string [required]
//!     description: option<@model::node::NodeDescription> [omitted]
//! ```
//!
//! The label of a definition (`model::node::Node`) links definitions and locates errors. It is not part of the format.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// Definitions by label.
#[derive(Debug, Clone, Default)]
pub struct Schema(pub BTreeMap<String, Definition>);

/// A struct, an enum, a command, or another set of names.
#[derive(Debug, Clone)]
pub struct Definition {
    pub kind: String,
    pub flags: Flags,
    /// By serialized name.
    pub members: BTreeMap<String, Member>,
}

/// A field, a variant, an option of a command, or a plain name.
#[derive(Debug, Clone, Default)]
pub struct Member {
    /// Such as `list<@LABEL>`. Empty for a plain name.
    pub shape: String,
    pub flags: Flags,
}

pub type Flags = BTreeSet<String>;

/// The flags whose condition holds.
pub fn flags<const N: usize>(conditions: [(&str, bool); N]) -> Flags {
    conditions.into_iter().filter(|(_, holds)| *holds).map(|(flag, _)| flag.to_owned()).collect()
}

impl Definition {
    pub fn new(kind: &str) -> Self {
        Self { kind: kind.to_owned(), flags: Flags::new(), members: BTreeMap::new() }
    }
}

impl Member {
    pub fn new(shape: impl Into<String>) -> Self {
        Self { shape: shape.into(), flags: Flags::new() }
    }

    fn tokens(&self) -> impl Iterator<Item = &str> {
        self.shape.split_inclusive(['<', '>', ','])
    }

    /// The labels in the shape, in order.
    pub fn references(&self) -> impl Iterator<Item = &str> {
        self.tokens().filter_map(|token| token.trim_end_matches(['<', '>', ',']).strip_prefix('@'))
    }

    /// The shape without labels.
    pub fn outline(&self) -> String {
        let is_kept = |character: &char| "@<>,".contains(*character);
        let unlabelled = |token: &str| token.chars().filter(is_kept).collect();
        self.tokens().map(|token| if token.starts_with('@') { unlabelled(token) } else { token.to_owned() }).collect()
    }
}

impl Schema {
    pub fn parse(text: &str) -> Self {
        let mut definitions: Vec<(String, Definition)> = Vec::new();
        for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            let (line, flags) = match line.strip_suffix(']').and_then(|line| line.rsplit_once(" [")) {
                Some((line, flags)) => (line, flags.split(' ').map(str::to_owned).collect()),
                None => (line, Flags::new()),
            };
            if let Some(member) = line.strip_prefix("    ") {
                let (name, shape) = member.split_once(": ").unwrap_or((member, ""));
                let (_, definition) = definitions.last_mut().expect("a member follows a definition");
                definition.members.insert(name.to_owned(), Member { shape: shape.to_owned(), flags });
            } else {
                let (kind, label) = line.split_once(' ').expect("a definition has a kind and a label");
                definitions.push((label.to_owned(), Definition { flags, ..Definition::new(kind) }));
            }
        }
        Self(definitions.into_iter().collect())
    }
}

impl fmt::Display for Schema {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let suffix = |flags: &Flags| {
            if flags.is_empty() { String::new() } else { format!(" [{}]", Vec::from_iter(flags.clone()).join(" ")) }
        };
        for (label, definition) in &self.0 {
            writeln!(out, "\n{} {label}{}", definition.kind, suffix(&definition.flags))?;
            for (name, member) in &definition.members {
                let separator = if member.shape.is_empty() { "" } else { ": " };
                writeln!(out, "    {name}{separator}{}{}", member.shape, suffix(&member.flags))?;
            }
        }
        Ok(())
    }
}
