//! Pure. Parser directives at the top of a Dockerfile: `syntax`, `escape` and `check`.

use crate::check::Checks;
use crate::error::ParseError;
use crate::options::Options;
use crate::position::{Located, Span, number};

/// The directives of a Dockerfile.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Directives {
    /// `# syntax=`: the frontend image. This crate implements the language of `docker/dockerfile:1`.
    pub syntax: Option<String>,
    /// `# escape=`: `\` or a backquote.
    pub escape: char,
    /// `# check=`: options for the checks.
    pub checks: Checks,
    /// The number of lines that the directives occupy.
    pub(crate) lines: usize,
}

/// Parses the directives, stopping at the first line that is not one.
pub(crate) fn directives(text: &str) -> Result<Directives, Located<ParseError>> {
    let mut found = Directives { syntax: None, escape: '\\', checks: Checks::default(), lines: 0 };
    let mut seen: Vec<String> = Vec::new();
    for (index, line) in text.split('\n').enumerate() {
        // Allow a shebang line.
        if index == 0 && line.starts_with("#!") {
            found.lines = 1;
            continue;
        }
        let Some((name, value)) = directive(line) else { break };
        let line_number = number(index + 1);
        let length = number(line.chars().count());
        let span = Span { line: line_number, last_line: line_number, column: 1, length };
        let error = |error| Located { span, error };
        if seen.contains(&name) {
            return Err(error(ParseError::RepeatedDirective { name }));
        }
        match name.as_str() {
            "syntax" => found.syntax = Some(value.to_owned()),
            "escape" => match value {
                "\\" => found.escape = '\\',
                "`" => found.escape = '`',
                _ => return Err(error(ParseError::InvalidEscape { value: value.to_owned() })),
            },
            "check" => {
                found.checks = Checks::parse(value).map_err(|option| error(ParseError::InvalidCheck { option }))?;
            }
            _ => break,
        }
        seen.push(name);
        found.lines = index + 1;
    }
    Ok(found)
}

/// Returns the frontend requested by `BUILDKIT_SYNTAX` or `# syntax=`, or `None` if it is Docker's own frontend (from
/// any registry).
#[must_use]
pub fn other_frontend(text: &str, options: &Options) -> Option<String> {
    let given = options.arguments.get("BUILDKIT_SYNTAX").filter(|name| !name.is_empty()).cloned();
    let frontend = given.or_else(|| directives(text).ok()?.syntax)?;
    let image = frontend.split_whitespace().next()?;
    let name = image.parse::<stack_oci::Reference>().map(|reference| reference.name()).unwrap_or_default();
    let is_dockers = ["/docker/dockerfile", "/docker/dockerfile-upstream"].iter().any(|end| name.ends_with(end));
    (!is_dockers && image != "dockerfile.v0").then(|| image.to_owned())
}

/// `# name=value`.
fn directive(line: &str) -> Option<(String, &str)> {
    let (name, value) = line.trim().strip_prefix('#')?.split_once('=')?;
    let (name, value) = (name.trim(), value.trim());
    let valid = name.starts_with(|first: char| first.is_ascii_alphabetic())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric())
        && !value.is_empty();
    valid.then(|| (name.to_ascii_lowercase(), value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directives_end_at_the_first_other_line() {
        let read = |text| directives(text).unwrap();
        let all = read("#!/x\n# syntax=docker/dockerfile:1\n#escape = `\n# check=skip=all\nFROM a");
        assert_eq!((all.syntax.as_deref(), all.escape, all.lines), (Some("docker/dockerfile:1"), '`', 4));
        for text in ["# about\n# escape=`", "\n# escape=`", "FROM a\n# escape=`", "# unknown=1\n# escape=`"] {
            assert_eq!(read(text).escape, '\\', "{text}");
        }
        assert!(directives("# escape=x").is_err());
        assert!(directives("# escape=`\n# ESCAPE=`").is_err());
        assert!(directives("# check=skip").is_err());
    }
}
