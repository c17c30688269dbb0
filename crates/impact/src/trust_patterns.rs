//! Pure. The repository patterns of the rules for signed images: their validation, and the images that they cover.

use stack_model::{Reference, registry_name};
use stack_planner::State;
use stack_planner::images::trust::TrustRule;

use crate::registry_paths;

/// Rejects a pattern that can match no image. Also rejects one that matches only some tags, since the same image could
/// then be run by digest.
///
/// # Errors
/// Returns the reason and a suggested fix.
pub fn check_pattern(pattern: &str) -> Result<(), String> {
    let repository = repository(pattern);
    // `*` can stand for a part of a name, of a port, or for several components.
    let is_possible = |filler: &&str| repository.replace('*', filler).parse::<Reference>().is_ok();
    if !["a", "1", "/a", "1/a"].iter().any(is_possible) {
        return Err(format!("`{pattern}` cannot match any image: use a repository pattern such as `team/*`"));
    }
    if !matches!(&pattern[repository.len()..], "" | ":*" | "@*") {
        return Err(format!(
            "`{pattern}` has a tag or digest, but a rule covers whole repositories: use `{repository}`"
        ));
    }
    if !pattern.contains(['/', '*']) && repository.contains('.') {
        return Err(format!(
            "`{pattern}` looks like a registry: use `{pattern}/*`, or `library/{pattern}` for an image"
        ));
    }
    Ok(())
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
fn repository(name: &str) -> &str {
    let name = name.split('@').next().unwrap_or(name);
    let is_port = |rest: &str| rest.contains('/') || !name.contains('/') && rest.ends_with('*') && name.contains('.');
    name.rsplit_once(':').filter(|(_, rest)| !is_port(rest)).map_or(name, |(repository, _)| repository)
}

/// A name or pattern both as written and fully qualified. Stored rules are compared the same way.
fn spellings(state: &State, text: &str) -> [String; 2] {
    let written = repository(text);
    let own = registry_paths::own_path(state, written)
        .map(|path| registry_paths::with_registry(path).unwrap_or_else(|| path.to_owned()));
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
