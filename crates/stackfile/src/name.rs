//! Pure. The name of the stack.

use stack_model::StackName;

use crate::code::Code;
use crate::diagnostic::{Journal, Path, Position, Problem};
use crate::source::{Environment, Source};
use crate::tree::Node;

/// The value of `${COMPOSE_PROJECT_NAME}`: the name from the command line, the environment, or the directory. A `name:`
/// in the file is found by scanning its lines, because interpolation runs before parsing.
pub(crate) fn before_interpolation(source: Source<'_>, environment: &Environment) -> Option<String> {
    if let Some(name) = source.name {
        return Some(name.to_owned());
    }
    if let Some(name) = environment.get("COMPOSE_PROJECT_NAME").filter(|name| !name.is_empty()) {
        return Some(name.to_owned());
    }
    let written = source.files.iter().rev().find_map(|file| {
        file.text.lines().find_map(|line| {
            let name = line.strip_prefix("name:")?.split(" #").next()?.trim().trim_matches(['"', '\'']);
            let lookup = |variable: &str| environment.get(variable).map(str::to_owned);
            crate::template::substitute(name, &lookup, &mut Vec::new()).ok()
        })
    });
    written
        .filter(|name| !name.is_empty())
        .or_else(|| Some(normalized(source.directory)).filter(|name| !name.is_empty()))
}

/// Whether the stack name defaults to the directory name.
pub(crate) fn is_of_directory(source: Source<'_>, environment: &Environment, root: &Node) -> bool {
    let is_given = |name: Option<&str>| name.is_some_and(|name| !name.is_empty());
    source.name.is_none()
        && !is_given(environment.get("COMPOSE_PROJECT_NAME"))
        && !is_given(root.get("name").and_then(Node::as_text))
}

/// The stack name, with the precedence described by [`Code::StackName`].
pub(crate) fn stack_name(
    source: Source<'_>,
    environment: &Environment,
    root: &Node,
    journal: &mut Journal,
) -> Option<StackName> {
    let path = Path::Root.key("name");
    let written = root.get("name");
    let (text, place, origin) = if let Some(name) = source.name {
        (name.to_owned(), Position::default(), "given on the command line")
    } else if let Some(name) = environment.get("COMPOSE_PROJECT_NAME").filter(|name| !name.is_empty()) {
        (name.to_owned(), Position::default(), "from the variable COMPOSE_PROJECT_NAME")
    } else if let Some(node) = written.filter(|node| node.as_text().is_some_and(|text| !text.is_empty())) {
        (node.as_text().unwrap_or_default().to_owned(), node.place, "")
    } else {
        let name = normalized(source.directory);
        if name.is_empty() {
            journal.push(
                Problem::new(Code::StackName, Position::default(), &path, "the stack has no name")
                    .hint("add `name:` to the stack file, or pass a name on the command line"),
            );
            return None;
        }
        (name, Position::default(), "from the directory name")
    };
    match text.parse() {
        Ok(name) => Some(name),
        Err(error) => {
            let reason = error.reason;
            let shown = match written {
                Some(node) if place != Position::default() => node.quoted(),
                _ => format!("`{}`", crate::tree::shortened(&text)),
            };
            let origin = if origin.is_empty() { String::new() } else { format!(" ({origin})") };
            let problem = Problem::new(
                Code::StackName,
                place,
                &path,
                format!("{shown}{origin} is not a valid stack name: {reason}"),
            );
            let better = normalized(&text);
            let secret = place != Position::default() && written.is_some_and(|node| node.interpolated);
            journal.push(if better.is_empty() || better == text || secret {
                problem.hint("use lower-case letters, digits, `-` and `_`")
            } else {
                problem.hint(format!("`{better}` would be valid"))
            });
            None
        }
    }
}

/// Normalizes a string as the specification does for directory names: lower case, with invalid characters removed.
pub(crate) fn normalized(text: &str) -> String {
    let last = text.trim_end_matches('/').rsplit('/').next().unwrap_or_default();
    let kept: String = last
        .to_lowercase()
        .chars()
        .filter(|character| matches!(character, 'a'..='z' | '0'..='9' | '-' | '_'))
        .take(63)
        .collect();
    kept.trim_start_matches(['-', '_']).to_owned()
}
