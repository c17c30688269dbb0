//! Pure. `--filter` of `docker builder prune` and `docker buildx du`.

use regex::{Regex, RegexBuilder};

use crate::cache::Cached;

/// Size limit for a compiled regular expression.
const MAX_REGEX_BYTES: usize = 1 << 20;

/// Selects cache entries. The default matches everything.
#[derive(Debug, Clone, Default)]
pub struct CacheFilter {
    /// An entry matches if it meets all conditions of any one alternative.
    alternatives: Vec<Vec<Condition>>,
}

#[derive(Debug, Clone)]
struct Condition {
    field: Field,
    pattern: Regex,
    is_negated: bool,
}

#[derive(Debug, Clone, Copy)]
enum Field {
    Id,
    Type,
    Description,
}

impl Condition {
    fn parse(text: &str) -> Result<Self, String> {
        let unknown = || format!("the filter `{text}` is not supported: use `until`, `type`, `id` or `description`");
        let (name, rest) = text.split_at(text.find(['=', '!', '~']).ok_or_else(unknown)?);
        let field = match name {
            "id" => Field::Id,
            "type" => Field::Type,
            "description" => Field::Description,
            _ => return Err(unknown()),
        };
        let (operator, value) = rest.split_at_checked(2).ok_or_else(unknown)?;
        let value = value.trim_matches('"');
        let pattern = match operator {
            "~=" => value.to_owned(),
            "==" | "!=" => format!("^{}$", regex::escape(value)),
            _ => return Err(unknown()),
        };
        let pattern = RegexBuilder::new(&pattern).size_limit(MAX_REGEX_BYTES).build();
        let pattern = pattern.map_err(|error| format!("the filter `{text}` is invalid: {error}"))?;
        Ok(Self { field, pattern, is_negated: operator == "!=" })
    }
}

impl CacheFilter {
    /// Parses alternatives such as `type==regular,description~=npm`.
    ///
    /// # Errors
    /// Returns a user-facing message if a field or operator is unknown.
    pub fn parse(texts: &[String]) -> Result<Self, String> {
        let conditions =
            |text: &String| text.split(',').filter(|part| !part.is_empty()).map(Condition::parse).collect();
        Ok(Self { alternatives: texts.iter().map(conditions).collect::<Result<_, _>>()? })
    }

    /// Whether the filter matches an entry.
    #[must_use]
    pub fn matches(&self, entry: &Cached) -> bool {
        self.selects(&entry.name, entry.kind(), &entry.description)
    }

    /// Whether the filter matches cached build contexts.
    pub(crate) fn matches_contexts(&self) -> bool {
        self.selects("", "source.local", "")
    }

    fn selects(&self, id: &str, kind: &str, description: &str) -> bool {
        let holds = |condition: &Condition| {
            let value = match condition.field {
                Field::Id => id,
                Field::Type => kind,
                Field::Description => description,
            };
            condition.pattern.is_match(value) != condition.is_negated
        };
        self.alternatives.is_empty() || self.alternatives.iter().any(|conditions| conditions.iter().all(holds))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_select_entries() {
        for (text, expected) in [
            ("", Some(true)),
            ("type==regular", Some(true)),
            ("type==reg", Some(false)),
            ("type!=exec.cachemount,description~=np.", Some(true)),
            ("type==regular,id~=^x", Some(false)),
            ("shared", None),
            ("id~=(", None),
        ] {
            let filter = CacheFilter::parse(&[text.to_owned()]).ok();
            assert_eq!(filter.map(|filter| filter.selects("build/1", "regular", "RUN npm ci")), expected, "{text}");
        }
    }
}
