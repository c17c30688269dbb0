//! Pure. Rules for signed images: which images need a signature, and by which keys.

use serde::{Deserialize, Serialize};
use stack_model::{Timestamp, registry_name};

use crate::images;
use crate::state::State;

/// Requires matching images to be signed by this key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TrustRule {
    /// The public key, PEM.
    pub key: String,
    /// Repository patterns, written as in a stack file (`team/*`); `*` matches any characters. Empty matches all
    /// images.
    pub images: Vec<String>,
    pub created_at: Timestamp,
}

/// The rules that cover an image, with their names. The image must be signed by one of their keys; if no rule applies,
/// it needs no signature.
#[must_use]
pub fn rules_for<'a>(state: &'a State, name: &str) -> Vec<(&'a str, &'a TrustRule)> {
    let names = spellings(state, name);
    let covers = |pattern: &String| {
        spellings(state, pattern).iter().any(|pattern| names.iter().any(|name| matches(pattern, name)))
    };
    let rules = state.images.trust.iter().filter(|(_, rule)| rule.images.is_empty() || rule.images.iter().any(covers));
    rules.map(|(rule_name, rule)| (rule_name.as_str(), rule)).collect()
}

/// Strips the tag or digest.
#[must_use]
pub fn repository(name: &str) -> &str {
    let name = name.split('@').next().unwrap_or(name);
    let is_port = |rest: &str| rest.contains('/') || !name.contains('/') && rest.ends_with('*') && name.contains('.');
    name.rsplit_once(':').filter(|(_, rest)| !is_port(rest)).map_or(name, |(repository, _)| repository)
}

/// A name or pattern both as written and fully qualified. Stored rules are compared the same way.
fn spellings(state: &State, text: &str) -> [String; 2] {
    let written = repository(text);
    let own =
        images::own_path(state, written).map(|path| images::with_registry(path).unwrap_or_else(|| path.to_owned()));
    let name = own.as_deref().unwrap_or(written);
    let (registry, path) = match name.split_once('/') {
        Some((first, rest)) if first.contains(['.', ':']) || first == "localhost" => (registry_name(first), rest),
        Some(_) | None => ("docker.io", name),
    };
    let is_official = registry == "docker.io" && !path.contains('/') && !path.starts_with('*');
    [written.to_owned(), format!("{registry}/{}{path}", if is_official { "library/" } else { "" })]
}

/// Whether a string matches a pattern in which `*` stands for any characters.
fn matches(pattern: &str, text: &str) -> bool {
    let mut parts = pattern.split('*');
    let Some(mut rest) = text.strip_prefix(parts.next().unwrap_or_default()) else { return false };
    let mut last = None;
    for part in parts {
        if let Some(middle) = last.replace(part) {
            let Some(at) = str::find(rest, middle) else { return false };
            rest = &rest[at + middle.len()..];
        }
    }
    last.map_or(rest.is_empty(), |end| rest.ends_with(end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_whole_names() {
        for (pattern, name, fits) in [
            ("docker.io/team/app", "docker.io/team/app", true),
            ("docker.io/team/app", "docker.io/team/app2", false),
            ("docker.io/team/*", "docker.io/team/app", true),
            ("docker.io/team/*", "docker.io/other/app", false),
            ("*", "anything", true),
            ("*/app", "docker.io/team/app", true),
            ("*/app", "docker.io/app/team", false),
            ("ghcr.io/*/web*", "ghcr.io/a/b/web-1", true),
            ("a*a", "a", false),
            ("a*a", "aa", true),
            ("", "a", false),
        ] {
            assert_eq!(matches(pattern, name), fits, "{pattern} {name}");
        }
    }
}
