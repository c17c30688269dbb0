//! Pure. Checks keys and types of a file.

use std::collections::BTreeSet;

use super::{Field, Object, STACK, Shape, Support};
use crate::code::Code;
use crate::diagnostic::{Journal, Path, Problem, did_you_mean};
use crate::short::bytes;
use crate::tree::{Mapping, Node, Value, scalar};
use stack_units::duration;

/// Reports every unknown key and every value of a wrong type in one file.
pub(crate) fn check_file(root: &Node, journal: &mut Journal) {
    check(root, &Shape::Object(&STACK), &Path::Root, journal);
}

/// Reports every missing key, once all files are merged.
pub(crate) fn check_required(root: &Node, journal: &mut Journal) {
    required(root, &Shape::Object(&STACK), &Path::Root, journal);
}

/// Reports every key that is rejected or accepted with a note, once all files are merged and short forms are expanded.
pub(crate) fn check_support(root: &Node, journal: &mut Journal) {
    support(root, &Shape::Object(&STACK), &Path::Root, &mut BTreeSet::new(), journal);
}

fn check(node: &Node, shape: &Shape, path: &Path<'_>, journal: &mut Journal) {
    if node.directive == Some(crate::tree::Directive::Reset) {
        return;
    }
    if journal.variables_left && node.as_text().is_some_and(|text| text.contains('$')) {
        return;
    }
    match shape {
        Shape::Any => {}
        Shape::Text => match &node.value {
            Value::Text(_) => {}
            _ => wrong_type(node, shape, path, journal),
        },
        Shape::Null => {
            if !node.is_null() {
                wrong_type(node, shape, path, journal);
            }
        }
        Shape::Integer => {
            if as_integer(node).is_none() {
                wrong_type(node, shape, path, journal);
            }
        }
        Shape::Number => {
            if as_number(node).is_none() {
                wrong_type(node, shape, path, journal);
            }
        }
        Shape::StrictBoolean => {
            let fits = matches!(node.value, Value::Boolean(_)) || (node.interpolated && as_boolean(node).is_some());
            if !fits {
                wrong_type(node, shape, path, journal);
            }
        }
        Shape::Boolean => match &node.value {
            Value::Boolean(_) => {}
            Value::Text(text) => match as_boolean(node) {
                Some(value) if !matches!(text.as_str(), "true" | "false" | "True" | "False" | "TRUE" | "FALSE") => {
                    journal.push(
                        Problem::new(
                            Code::OldBoolean,
                            node.place,
                            path,
                            format!("{} is read as the boolean `{value}`", node.quoted()),
                        )
                        .hint(format!("use `{value}`")),
                    );
                }
                Some(_) => {}
                None => wrong_type(node, shape, path, journal),
            },
            _ => wrong_type(node, shape, path, journal),
        },
        Shape::Size => match &node.value {
            Value::Text(text) => {
                if let Err(error) = bytes::parse(text) {
                    journal.push(
                        Problem::new(
                            Code::BadSize,
                            node.place,
                            path,
                            format!("{} is not a size: {error}", node.quoted()),
                        )
                        .hint("use a number and a unit: `512k`, `64m`, `1.5g`"),
                    );
                }
            }
            Value::Integer(_) | Value::Float(_) => {}
            _ => wrong_type(node, shape, path, journal),
        },
        Shape::Duration => match &node.value {
            Value::Text(text) => {
                if let Err(error) = duration::parse_with_days(text) {
                    journal.push(
                        Problem::new(
                            Code::BadDuration,
                            node.place,
                            path,
                            format!("{} is not a duration: {error}", node.quoted()),
                        )
                        .hint("use numbers with units: `10s`, `1m30s`, `250ms`"),
                    );
                }
            }
            _ => wrong_type(node, shape, path, journal),
        },
        Shape::TextOrNumber => {
            if !matches!(node.value, Value::Text(_) | Value::Integer(_) | Value::Float(_)) {
                wrong_type(node, shape, path, journal);
            }
        }
        Shape::Scalar => {
            if !matches!(node.value, Value::Text(_) | Value::Integer(_) | Value::Float(_) | Value::Boolean(_)) {
                wrong_type(node, shape, path, journal);
            }
        }
        Shape::Choice(choices) => match &node.value {
            Value::Text(text) if choices.contains(&text.as_str()) => {}
            Value::Text(text) => {
                let problem = Problem::new(
                    Code::NotAllowed,
                    node.place,
                    path,
                    format!("{} is not allowed here: expected {}", node.quoted(), shape.expected()),
                );
                journal.push(match did_you_mean(text, choices.iter().copied()).filter(|_| !node.interpolated) {
                    Some(meant) => problem.hint(format!("did you mean `{meant}`?")),
                    None => problem,
                });
            }
            _ => wrong_type(node, shape, path, journal),
        },
        Shape::List(item_shape) | Shape::UniqueList(item_shape) => match &node.value {
            Value::Sequence(items) => {
                for (index, item) in items.iter().enumerate() {
                    check(item, item_shape, &path.index(index), journal);
                }
                if matches!(shape, Shape::UniqueList(_)) {
                    unique(items, path, journal);
                }
            }
            _ => wrong_type(node, shape, path, journal),
        },
        Shape::Entries(value_shape) | Shape::Named(value_shape) => match &node.value {
            Value::Mapping(mapping) => {
                for (key, entry) in mapping {
                    let path = path.key(key);
                    if matches!(shape, Shape::Named(_)) && !may_be_name(key, journal) {
                        not_a_name(&format!("`{}`", crate::tree::shortened(key)), entry.key_place, &path, journal);
                        continue;
                    }
                    number_as_text(&entry.node, shape, &path, journal);
                    check(&entry.node, value_shape, &path, journal);
                }
            }
            _ => wrong_type(node, shape, path, journal),
        },
        Shape::Object(object) => match &node.value {
            Value::Mapping(mapping) => check_object(mapping, object, path, journal),
            _ => wrong_type(node, shape, path, journal),
        },
        Shape::Either(shapes) => match shapes.iter().find(|shape| same_kind(node, shape)) {
            Some(fitting) => {
                check(node, fitting, path, journal);
                if shapes.iter().any(|shape| matches!(shape, Shape::Named(_))) {
                    names(node, path, journal);
                }
            }
            None => wrong_type(node, shape, path, journal),
        },
    }
}

/// Checks the items of a list that is the short form of a mapping keyed by name.
fn names(list: &Node, path: &Path<'_>, journal: &mut Journal) {
    for (index, item) in list.as_sequence().unwrap_or_default().iter().enumerate() {
        if item.as_text().is_some_and(|name| !may_be_name(name, journal)) {
            not_a_name(&item.quoted(), item.place, &path.index(index), journal);
        }
    }
}

fn may_be_name(text: &str, journal: &Journal) -> bool {
    is_name(text) || (journal.variables_left && text.contains('$'))
}

fn not_a_name(shown: &str, place: crate::diagnostic::Position, path: &Path<'_>, journal: &mut Journal) {
    journal.push(
        Problem::new(Code::BadName, place, path, format!("{shown} is not a valid name"))
            .hint("names consist of letters, digits, `.`, `_` and `-`"),
    );
}

/// Warns about a number whose string form differs from what was written.
fn number_as_text(node: &Node, shape: &Shape, path: &Path<'_>, journal: &mut Journal) {
    let becomes_text = match shape {
        Shape::Entries(Shape::Either(shapes)) => {
            shapes.iter().any(|shape| matches!(shape, Shape::Scalar | Shape::TextOrNumber))
        }
        Shape::Entries(Shape::Scalar | Shape::TextOrNumber) => true,
        _ => false,
    };
    // Strings are kept as written, except for `$$`.
    let becomes_text = becomes_text && !matches!(node.value, Value::Text(_));
    if let (true, false, Some(written), Some(text)) =
        (becomes_text, node.interpolated, &node.written, node.scalar_text())
    {
        journal.push(
            Problem::new(
                Code::NumberAsText,
                node.place,
                path,
                format!("YAML reads unquoted `{written}` as a number, which becomes the string `{text}`"),
            )
            .hint(format!("put it in quotes to keep it as written: `\"{written}\"`")),
        );
    }
}

fn check_object(mapping: &Mapping, object: &'static Object, path: &Path<'_>, journal: &mut Journal) {
    for (key, entry) in mapping {
        // Keys with the `x-stack-` prefix are this project's extensions, so a misspelled one is reported.
        let is_ours = || key.starts_with("x-stack-") || object.field(&key.replace('_', "-")).is_some();
        if object.extensions && key.starts_with("x-") && !is_ours() {
            continue;
        }
        let path = path.key(key);
        let Some(field) = object.field(key) else {
            unknown_key(key, entry.key_place, object, &path, journal);
            continue;
        };
        if entry.node.is_null() && entry.node.directive.is_none() && !accepts_null(&field.shape) {
            empty_value(field, entry, &path, journal);
            continue;
        }
        check(&entry.node, &field.shape, &path, journal);
    }
}

/// Checks a key without a value. As in Docker Compose, a top-level key that takes a mapping or a list is then treated
/// as absent. Anywhere else it is a type error.
fn empty_value(field: &Field, entry: &crate::tree::Entry, path: &Path<'_>, journal: &mut Journal) {
    let lenient = matches!(field.shape, Shape::Named(_))
        || matches!(field.shape, Shape::Either(shapes) if shapes.iter().any(|shape| matches!(shape, Shape::Entries(_))));
    if !lenient {
        wrong_type_at(&entry.node, entry.key_place, &field.shape, path, journal);
    }
}

fn accepts_null(shape: &Shape) -> bool {
    match shape {
        Shape::Null | Shape::Any => true,
        Shape::Either(shapes) => shapes.iter().any(accepts_null),
        _ => false,
    }
}

fn unknown_key(key: &str, place: crate::diagnostic::Position, object: &Object, path: &Path<'_>, journal: &mut Journal) {
    let shown = crate::tree::shortened(key);
    let problem = Problem::new(Code::UnknownKey, place, path, format!("`{shown}` is not a key of {}", object.noun));
    if journal.is_full() {
        journal.push(problem);
        return;
    }
    let hint = match (elsewhere(key, object), did_you_mean(key, object.fields.iter().map(|field| field.name))) {
        (Some(noun), _) => format!("`{shown}` is a key of {noun}; check the indentation"),
        (None, Some(meant)) => format!("did you mean `{meant}`?"),
        (None, None) if object.extensions => "remove it, or prefix it with `x-` if it is for another tool".to_owned(),
        (None, None) => "remove it".to_owned(),
    };
    journal.push(problem.hint(hint));
}

/// Finds a different object type in which this key is valid.
fn elsewhere(key: &str, here: &Object) -> Option<&'static str> {
    let candidates: [&'static Object; 3] = [&STACK, &super::SERVICE, &super::deploy::PLACEMENT];
    let mut found = candidates.into_iter().filter(|object| !std::ptr::eq(*object, here));
    found.find(|object| object.field(key).is_some()).map(|object| object.noun).or_else(|| {
        let deploy = super::SERVICE.field("deploy")?;
        let Shape::Either([Shape::Object(deploy), ..]) = deploy.shape else { return None };
        (!std::ptr::eq(*deploy, here) && deploy.field(key).is_some()).then_some(deploy.noun)
    })
}

fn unique(items: &[Node], path: &Path<'_>, journal: &mut Journal) {
    let mut seen = std::collections::HashMap::new();
    for (index, item) in items.iter().enumerate() {
        let key = item.to_json().to_string();
        if let Some(first) = seen.insert(key, item.place.line) {
            journal.push(
                Problem::new(
                    Code::DuplicateItem,
                    item.place,
                    &path.index(index),
                    match &item.value {
                        Value::Sequence(_) | Value::Mapping(_) => "this item appears in the list twice".to_owned(),
                        _ => format!("{} appears in the list twice", item.quoted()),
                    },
                )
                .hint(format!("it first appears on line {first}; remove one of them")),
            );
        }
    }
}

fn wrong_type(node: &Node, shape: &Shape, path: &Path<'_>, journal: &mut Journal) {
    wrong_type_at(node, node.place, shape, path, journal);
}

fn wrong_type_at(
    node: &Node,
    place: crate::diagnostic::Position,
    shape: &Shape,
    path: &Path<'_>,
    journal: &mut Journal,
) {
    let problem = Problem::new(
        Code::WrongType,
        place,
        path,
        format!("`{path}` must be {}, but is {}", shape.expected(), node.described()),
    );
    let scalar = node.scalar_text();
    let wants_text = matches!(shape, Shape::Text | Shape::Choice(_))
        || matches!(shape, Shape::Either(shapes) if shapes.iter().any(|shape| matches!(shape, Shape::Text)));
    let wants_list = matches!(shape, Shape::List(_) | Shape::UniqueList(_))
        || matches!(shape, Shape::Either(shapes) if shapes.iter().any(|shape| matches!(shape, Shape::List(_) | Shape::UniqueList(_))));
    let wants_mapping = matches!(shape, Shape::Object(_) | Shape::Entries(_) | Shape::Named(_));
    journal.push(match (&node.value, scalar) {
        (Value::Null, _) => problem.hint("set a value, or remove the key"),
        (_, Some(text)) if wants_text && !node.interpolated => {
            let written = node.written.as_deref().unwrap_or(&text).to_owned();
            problem.hint(format!("put it in quotes: `\"{}\"`", crate::tree::shortened(&written)))
        }
        (_, Some(_)) if wants_list => problem.hint("use a list: one item per line, each starting with `- `"),
        (_, Some(_)) if wants_mapping => problem.hint("add `key: value` lines below it"),
        (Value::Text(_), _) if matches!(shape, Shape::Integer | Shape::Number) => problem.hint("use a number"),
        (Value::Sequence(_), _) if wants_mapping => problem.hint("use `key: value` lines without the leading dashes"),
        (_, Some(_)) if matches!(shape, Shape::Duration) => problem.hint("a duration needs a unit: `10s`, `1m30s`"),
        _ => problem,
    });
}

/// Whether a value has this shape's outer type, ignoring its contents.
fn same_kind(node: &Node, shape: &Shape) -> bool {
    match (&node.value, shape) {
        (_, Shape::Any)
        | (Value::Null, Shape::Null)
        | (
            Value::Text(_),
            Shape::Text | Shape::Choice(_) | Shape::Size | Shape::Duration | Shape::TextOrNumber | Shape::Scalar,
        )
        | (
            Value::Integer(_) | Value::Float(_),
            Shape::Integer | Shape::Number | Shape::Size | Shape::TextOrNumber | Shape::Scalar,
        )
        | (Value::Boolean(_), Shape::Boolean | Shape::StrictBoolean | Shape::Scalar)
        | (Value::Sequence(_), Shape::List(_) | Shape::UniqueList(_))
        | (Value::Mapping(_), Shape::Entries(_) | Shape::Named(_) | Shape::Object(_)) => true,
        (Value::Text(_), Shape::Integer) => as_integer(node).is_some(),
        (Value::Text(_), Shape::Number) => as_number(node).is_some(),
        (Value::Text(_), Shape::Boolean) => as_boolean(node).is_some(),
        (_, Shape::Either(shapes)) => shapes.iter().any(|shape| same_kind(node, shape)),
        _ => false,
    }
}

/// Letters, digits, `.`, `_`, `-`.
pub(crate) fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-'))
}

/// An integer, or a string that parses as one.
pub(crate) fn as_integer(node: &Node) -> Option<i64> {
    match &node.value {
        Value::Integer(number) => Some(*number),
        #[allow(clippy::cast_possible_truncation, reason = "an integer within the exact range of a double")]
        Value::Float(number) if number.fract() == 0.0 && number.abs() < 9e15 => Some(*number as i64),
        Value::Text(text) => scalar::integer(text),
        _ => None,
    }
}

/// A number, or a string that parses as one.
pub(crate) fn as_number(node: &Node) -> Option<f64> {
    match &node.value {
        #[allow(clippy::cast_precision_loss, reason = "numbers in a stack file are small")]
        Value::Integer(number) => Some(*number as f64),
        Value::Float(number) => Some(*number),
        Value::Text(text) => match scalar::resolve(text) {
            Value::Text(_) | Value::Null | Value::Boolean(_) | Value::Sequence(_) | Value::Mapping(_) => None,
            number => as_number(&Node::new(number, node.place)),
        },
        _ => None,
    }
}

/// A boolean, or a string that parses as one.
pub(crate) fn as_boolean(node: &Node) -> Option<bool> {
    match &node.value {
        Value::Boolean(value) => Some(*value),
        Value::Text(text) => match text.to_ascii_lowercase().as_str() {
            "true" => Some(true),
            "false" => Some(false),
            _ => scalar::old_boolean(text),
        },
        _ => None,
    }
}

fn required(node: &Node, shape: &Shape, path: &Path<'_>, journal: &mut Journal) {
    each_child(node, shape, path, &mut |child, shape, path| required(child, shape, path, journal));
    let Shape::Object(object) = shape else {
        if let Shape::Either(shapes) = shape
            && let Some(fitting) = shapes.iter().find(|shape| same_kind(node, shape))
        {
            required(node, fitting, path, journal);
        }
        return;
    };
    let Some(mapping) = node.as_mapping() else { return };
    for key in object.required {
        if mapping.get(*key).is_none_or(|entry| entry.node.is_null()) {
            journal.push(
                Problem::new(Code::MissingKey, node.place, path, format!("{} needs the key `{key}`", object.noun))
                    .hint(format!("add `{key}:` to `{path}`")),
            );
        }
    }
}

/// Matches Docker Compose.
const BUILD_BESIDE_IMAGE: &str =
    "the image is not built if its registry has it; `pull_policy: build` and `stack deploy --build` always build it";

/// Why a build is unsupported, for a service whose image can be pulled instead.
pub(crate) fn build_rejection(build: &Node, path: &Path<'_>) -> Option<crate::Diagnostic> {
    let mut apart = Journal::default();
    let field = super::SERVICE.field("build")?;
    support(build, &field.shape, path, &mut BTreeSet::new(), &mut apart);
    apart.finish().into_iter().find(|found| found.severity == crate::Severity::Error)
}

/// Checks the support status of the keys under a node. Notes that were already reported are tracked, so that each
/// appears only once.
fn support(node: &Node, shape: &Shape, path: &Path<'_>, message: &mut BTreeSet<&'static str>, journal: &mut Journal) {
    if let Shape::Either(shapes) = shape {
        if let Some(fitting) = shapes.iter().find(|shape| same_kind(node, shape)) {
            support(node, fitting, path, message, journal);
        }
        return;
    }
    if let (Shape::Object(object), Some(mapping)) = (shape, node.as_mapping()) {
        for (key, entry) in mapping {
            let Some(field) = object.field(key) else { continue };
            if is_empty(&entry.node) || has_default_value(field, &entry.node) {
                continue;
            }
            let path = path.key(key);
            let has_image = || mapping.get("image").is_some_and(|entry| !entry.node.is_null());
            if std::ptr::eq(*object, &raw const super::SERVICE) && key == "build" && has_image() {
                let always = mapping.get("pull_policy").and_then(|entry| entry.node.as_text()) == Some("build");
                if !always && message.insert(BUILD_BESIDE_IMAGE) {
                    let problem = format!("`{key}`: {BUILD_BESIDE_IMAGE}");
                    journal.push(Problem::new(Code::Noted, entry.key_place, &path, problem));
                }
                continue;
            }
            match field.support {
                Support::Applied => support(&entry.node, &field.shape, &path, message, journal),
                Support::Noted(note) => {
                    if message.insert(note) {
                        journal.push(Problem::new(Code::Noted, entry.key_place, &path, format!("`{key}`: {note}")));
                    }
                    support_refusals_below(&entry.node, &field.shape, &path, journal);
                }
                Support::Refused(reason, instead) => journal.push(
                    Problem::new(Code::Refused, entry.key_place, &path, format!("`{key}` is not supported: {reason}"))
                        .hint(instead),
                ),
            }
        }
        return;
    }
    each_child(node, shape, path, &mut |child, shape, path| support(child, shape, path, message, journal));
}

/// Below a key that already has a note, reports only rejections, because further notes would be redundant.
fn support_refusals_below(node: &Node, shape: &Shape, path: &Path<'_>, journal: &mut Journal) {
    match shape {
        Shape::Either(shapes) => {
            if let Some(fitting) = shapes.iter().find(|shape| same_kind(node, shape)) {
                support_refusals_below(node, fitting, path, journal);
            }
        }
        Shape::Object(object) => {
            for (key, entry) in node.as_mapping().into_iter().flatten() {
                let Some(field) = object.field(key) else { continue };
                if let Support::Refused(reason, instead) = field.support {
                    if !is_empty(&entry.node) && !has_default_value(field, &entry.node) {
                        let problem = format!("`{key}` is not supported: {reason}");
                        journal
                            .push(Problem::new(Code::Refused, entry.key_place, &path.key(key), problem).hint(instead));
                    }
                } else if !matches!(field.support, Support::Noted(_)) {
                    support_refusals_below(&entry.node, &field.shape, &path.key(key), journal);
                }
            }
        }
        _ => each_child(node, shape, path, &mut |child, shape, path| {
            support_refusals_below(child, shape, path, journal);
        }),
    }
}

/// Whether a key is set to its default, such as `internal: false`.
fn has_default_value(field: &Field, node: &Node) -> bool {
    let default = matches!(field.name, "enable_ipv4" | "attach");
    let boolean = matches!(field.shape, Shape::Boolean | Shape::StrictBoolean)
        || matches!(field.shape, Shape::Either(shapes) if shapes.iter().any(|shape| matches!(shape, Shape::Boolean)));
    boolean && !matches!(field.support, Support::Applied) && as_boolean(node) == Some(default)
}

/// Whether a key is empty, such as `labels: {}` or `build:`, so that ignoring it loses nothing.
fn is_empty(node: &Node) -> bool {
    match &node.value {
        Value::Null => true,
        Value::Sequence(items) => items.is_empty(),
        Value::Mapping(mapping) => mapping.is_empty(),
        _ => false,
    }
}

fn each_child(node: &Node, shape: &Shape, path: &Path<'_>, visit: &mut dyn FnMut(&Node, &Shape, &Path<'_>)) {
    match (shape, &node.value) {
        (Shape::List(item_shape) | Shape::UniqueList(item_shape), Value::Sequence(items)) => {
            for (index, item) in items.iter().enumerate() {
                visit(item, item_shape, &path.index(index));
            }
        }
        (Shape::Entries(value_shape) | Shape::Named(value_shape), Value::Mapping(mapping)) => {
            for (key, entry) in mapping {
                visit(&entry.node, value_shape, &path.key(key));
            }
        }
        (Shape::Object(object), Value::Mapping(mapping)) => {
            for (key, entry) in mapping {
                if let Some(field) = object.field(key) {
                    visit(&entry.node, &field.shape, &path.key(key));
                }
            }
        }
        _ => {}
    }
}
