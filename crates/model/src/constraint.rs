//! Pure. Placement constraints in the syntax of stack files and of Swarm: `node.labels.disk == ssd`.

use std::str::FromStr;

use crate::spec::Constraint;
use crate::swarm::oci_architecture;
use crate::validation::rules::{self, Rule};

/// The attributes of a node that are not labels.
pub const ATTRIBUTES: [&str; 6] =
    ["node.id", "node.hostname", "node.ip", "node.role", "node.platform.os", "node.platform.arch"];

const LABEL_PREFIXES: [&str; 2] = ["node.labels.", "engine.labels."];

/// Whether nodes have an attribute of this name, in the form of [`normalize_attribute`].
#[must_use]
pub fn is_attribute(name: &str) -> bool {
    let is_label_key = |key: &str| !key.is_empty() && !key.contains(char::is_whitespace);
    ATTRIBUTES.contains(&name)
        || LABEL_PREFIXES.iter().any(|prefix| name.strip_prefix(prefix).is_some_and(is_label_key))
}

/// As in Swarm, an attribute is case-insensitive except for the key of a label.
#[must_use]
pub fn normalize_attribute(name: &str) -> String {
    let lower = name.to_ascii_lowercase();
    match LABEL_PREFIXES.into_iter().find(|prefix| lower.starts_with(prefix)) {
        Some(prefix) => format!("{prefix}{}", &name[prefix.len()..]),
        None => lower,
    }
}

impl FromStr for Constraint {
    type Err = Rule;

    fn from_str(text: &str) -> Result<Self, Rule> {
        let (attribute, rest) = text.split_at(text.find(['=', '!']).ok_or(rules::CONSTRAINT)?);
        let (equal, value) = match (rest.strip_prefix("=="), rest.strip_prefix("!=")) {
            (Some(value), _) => (true, value.trim()),
            (_, Some(value)) => (false, value.trim()),
            _ => return Err(rules::CONSTRAINT),
        };
        let attribute = normalize_attribute(attribute.trim());
        if !is_attribute(&attribute) || value.is_empty() || value.contains(['=', '!']) {
            return Err(rules::CONSTRAINT);
        }
        let lower = value.to_ascii_lowercase();
        let value = match (attribute.as_str(), lower.as_str()) {
            ("node.role", "manager") => "controller",
            ("node.platform.arch", architecture) => oci_architecture(architecture),
            _ => value,
        };
        Ok(Self { value: value.to_owned(), attribute, equal })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constraints_are_normalized() {
        for (text, attribute, equal, value) in [
            ("node.role == manager", "node.role", true, "controller"),
            ("Node.Labels.Zone!=B", "node.labels.Zone", false, "B"),
            ("node.platform.arch==X86_64", "node.platform.arch", true, "amd64"),
            ("node.platform.arch==aarch64", "node.platform.arch", true, "arm64"),
        ] {
            let expected = Constraint { attribute: attribute.to_owned(), equal, value: value.to_owned() };
            assert_eq!(text.parse(), Ok(expected));
        }
    }

    #[test]
    fn malformed_constraints_are_rejected() {
        for text in ["", "node.role", "node.role==", "node.role=x", "colour==red", "node.labels.==x", "node.id==b==c"] {
            assert_eq!(text.parse::<Constraint>(), Err(rules::CONSTRAINT), "{text}");
        }
    }
}
