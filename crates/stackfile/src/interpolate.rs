//! Pure. Interpolates variables in a file, before the type check. Keys are not interpolated.

use crate::code::Code;
use crate::diagnostic::{Journal, Path, Position, Problem};
use crate::template::{self, TemplateError};
use crate::tree::{Node, Value};

/// Interpolates every string in the tree.
pub(crate) fn interpolate(node: &mut Node, lookup: &dyn Fn(&str) -> Option<String>, journal: &mut Journal) {
    let mut room = MAX_BYTES;
    walk(node, lookup, &Path::Root, &mut room, journal);
}

/// The maximum total size of interpolated values in one file, in bytes.
const MAX_BYTES: usize = 32 << 20;

fn walk(
    node: &mut Node,
    lookup: &dyn Fn(&str) -> Option<String>,
    path: &Path<'_>,
    room: &mut usize,
    journal: &mut Journal,
) {
    match &mut node.value {
        Value::Sequence(items) => {
            for (index, item) in items.iter_mut().enumerate() {
                walk(item, lookup, &path.index(index), room, journal);
            }
        }
        Value::Mapping(mapping) => {
            for (key, entry) in mapping {
                walk(&mut entry.node, lookup, &path.key(key), room, journal);
            }
        }
        Value::Text(text) if text.contains('$') => {
            let mut unset = Vec::new();
            match template::substitute(text, lookup, &mut unset) {
                Ok(result) if result.len() > *room => {
                    *room = 0;
                    journal.push(Problem::new(
                        Code::TooLarge,
                        node.place,
                        path,
                        format!("the variables in this file expand to more than {MAX_BYTES} bytes"),
                    ));
                }
                Ok(result) => {
                    *room -= result.len();
                    for name in unset {
                        report_unset(&name, node.place, path, journal);
                    }
                    // `$$` is only an escape. Values from variables must not be quoted in messages.
                    node.interpolated = text.replace("$$", "").contains('$');
                    node.written = Some(std::mem::replace(text, result).into());
                }
                Err(error) => report(&error, node.place, path, journal),
            }
        }
        _ => {}
    }
}

fn report_unset(name: &str, place: Position, path: &Path<'_>, journal: &mut Journal) {
    let key = match path {
        Path::Key(_, key) => key.to_ascii_uppercase(),
        _ => String::new(),
    };
    let secret = ["PASSWORD", "SECRET", "TOKEN", "PASSWD"].iter().any(|word| key.contains(word));
    if secret {
        journal.push(
            Problem::new(
                Code::DollarInSecret,
                place,
                path,
                format!("the variable `{name}` is not set, so it expands to an empty string"),
            )
            .hint("use `$$` for a dollar sign that is part of the value"),
        );
    } else {
        journal.push(
            Problem::new(
                Code::UnsetVariable,
                place,
                path,
                format!("the variable `{name}` is not set, so it expands to an empty string"),
            )
            .hint(format!("set it in the environment or in `.env`, or provide a default: `${{{name}:-…}}`")),
        );
    }
}

fn report(error: &TemplateError, place: Position, path: &Path<'_>, journal: &mut Journal) {
    journal.push(match error {
        TemplateError::Invalid { .. } => Problem::new(Code::BadTemplate, place, path, error.to_string())
            .hint("use `${NAME}` or `${NAME:-default}`; a literal dollar sign is `$$`"),
        TemplateError::Required { name, .. } => Problem::new(Code::RequiredVariable, place, path, error.to_string())
            .hint(format!("set `{name}` in the environment, or in the `.env` file next to the stack file")),
        TemplateError::TooDeep | TemplateError::TooLong => {
            Problem::new(Code::BadTemplate, place, path, error.to_string())
        }
    });
}
