//! Pure. Converts short forms to long forms, for merging and lowering.
//!
//! Values of the wrong type are left unchanged, because the type check has already reported them.

mod service;

use crate::code::Code;
use crate::diagnostic::{Journal, Path, Problem};
use crate::tree::{Entry, Mapping, Node, Value, insert};

/// Expands every short form in one file.
pub(crate) fn canonicalize(root: &mut Node, journal: &mut Journal) {
    let Some(top) = root.as_mapping_mut() else { return };
    for (key, entry) in top.iter_mut() {
        let path = Path::Root.key(key);
        match key.as_str() {
            "services" => each(&mut entry.node, &path, &mut |node, path| service::service(node, path, journal)),
            "networks" | "volumes" | "secrets" | "configs" => each(&mut entry.node, &path, &mut |node, path| {
                resource(node, path, journal);
            }),
            "include" => list_items(&mut entry.node, include),
            "models" => {}
            _ => {}
        }
    }
}

fn each(node: &mut Node, path: &Path<'_>, change: &mut dyn FnMut(&mut Node, &Path<'_>)) {
    for (key, entry) in node.as_mapping_mut().into_iter().flatten() {
        if !key.starts_with("x-") || entry.node.as_mapping().is_some() {
            change(&mut entry.node, &path.key(key));
        }
    }
}

/// Converts `external: {name: x}` to `external: true` and `name: x`, and labels and options to string mappings.
fn resource(node: &mut Node, path: &Path<'_>, journal: &mut Journal) {
    if let Some(mapping) = node.as_mapping_mut() {
        field(mapping, "labels", |node| key_values(node, Missing::Empty));
        field(mapping, "driver_opts", texts_of_mapping);
        let named = mapping.get("external").and_then(|entry| entry.node.get("name")).cloned();
        if let Some(name) = named {
            field(mapping, "external", |node| {
                let place = node.place;
                *node = Node::boolean(true, place);
            });
            match mapping.get("name") {
                None => insert(mapping, "name", name),
                Some(own) if own.node.as_text() != name.as_text() => journal.push(
                    Problem::new(
                        Code::Conflict,
                        name.place,
                        &path.key("external"),
                        "`external.name` and `name` differ",
                    )
                    .hint("use `external: true`, and set the name with the `name` key"),
                ),
                Some(_) => {}
            }
        }
    }
}

fn include(node: &mut Node) {
    if node.as_text().is_some() {
        let path = node.clone();
        let mut mapping = Mapping::new();
        insert(&mut mapping, "path", path);
        *node = Node { directive: node.directive, ..Node::mapping(mapping, node.place) };
    }
    if let Some(mapping) = node.as_mapping_mut() {
        field(mapping, "path", list);
        field(mapping, "env_file", list);
    }
}

/// Applies `change` to a key's value if the key exists.
pub(crate) fn field(mapping: &mut Mapping, key: &str, change: impl FnOnce(&mut Node)) {
    if let Some(entry) = mapping.get_mut(key) {
        change(&mut entry.node);
    }
}

/// Changes every item of a list.
pub(crate) fn list_items(node: &mut Node, mut change: impl FnMut(&mut Node)) {
    if let Value::Sequence(items) = &mut node.value {
        items.iter_mut().for_each(&mut change);
    }
}

/// Wraps a single value in a list.
pub(crate) fn list(node: &mut Node) {
    if matches!(node.value, Value::Text(_) | Value::Integer(_) | Value::Float(_)) {
        let item = Node { directive: None, ..node.clone() };
        node.value = Value::Sequence(vec![item]);
    }
}

/// How a key without a value is interpreted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Missing {
    /// An empty string, as for labels.
    Empty,
    /// Null, to be looked up later, as for environment variables.
    Null,
}

/// Converts a list of `KEY=value` or a mapping of scalars to a string mapping.
pub(crate) fn key_values(node: &mut Node, missing: Missing) {
    match &mut node.value {
        Value::Sequence(items) if items.iter().all(|item| item.as_text().is_some()) => {
            let mut mapping = Mapping::new();
            for item in items.iter() {
                let text = item.as_text().unwrap_or_default();
                let (key, value) = match text.split_once('=') {
                    Some((key, value)) => (key, item.part(value)),
                    None if missing == Missing::Empty => (text, item.part("")),
                    None => (text, Node::null(item.place)),
                };
                mapping.insert(key.to_owned(), Entry { key_place: item.place, node: value });
            }
            node.value = Value::Mapping(mapping);
        }
        Value::Mapping(mapping) => {
            for entry in mapping.values_mut() {
                if entry.node.is_null() && missing == Missing::Empty {
                    entry.node.value = Value::Text(String::new());
                }
                text(&mut entry.node);
            }
        }
        _ => {}
    }
}

/// Converts a scalar to a string.
pub(crate) fn text(node: &mut Node) {
    if !matches!(node.value, Value::Text(_))
        && let Some(text) = node.scalar_text()
    {
        node.value = Value::Text(text);
    }
}

/// Converts the scalar values of a mapping to strings.
pub(crate) fn texts_of_mapping(node: &mut Node) {
    for (_, entry) in node.as_mapping_mut().into_iter().flatten() {
        text(&mut entry.node);
    }
}

/// Converts a list of names to a mapping with values from `make`.
pub(crate) fn names_to_mapping(node: &mut Node, make: impl Fn(&Node) -> Node) {
    if let Value::Sequence(items) = &node.value
        && items.iter().all(|item| item.as_text().is_some())
    {
        let mapping = items
            .iter()
            .map(|item| {
                let node = Node { interpolated: item.interpolated, ..make(item) };
                (item.as_text().unwrap_or_default().to_owned(), Entry { key_place: item.place, node })
            })
            .collect();
        node.value = Value::Mapping(mapping);
    }
}

/// Wraps a string in a mapping with one key.
pub(crate) fn text_to_mapping(node: &mut Node, key: &str) {
    if node.as_text().is_some() {
        let mut mapping = Mapping::new();
        insert(&mut mapping, key, Node { directive: None, ..node.clone() });
        node.value = Value::Mapping(mapping);
    }
}
