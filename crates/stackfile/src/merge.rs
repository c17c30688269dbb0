//! Pure. Merges canonical files; later files override earlier ones.
//!
//! Mappings are merged by key and lists are appended, with the exceptions in the tables below. List items with the same
//! identity (ports, volume targets) replace each other. Merging is therefore associative, except for `logging`, where
//! the specification discards the options when the driver changes.

use std::collections::BTreeMap;

use indexmap::IndexMap;

use crate::diagnostic::Path;
use crate::schema::check::as_boolean;
use crate::tree::{Directive, Mapping, Node, Value};

/// Merges `change` over `base`.
pub(crate) fn merge(base: Node, change: Node) -> Node {
    merge_at(base, change, &Path::Root)
}

/// Merges one service over another, for `extends`.
pub(crate) fn merge_service(base: Node, change: Node) -> Node {
    let services = Path::Key(&Path::Root, "services");
    merge_at(base, change, &Path::Key(&services, "x"))
}

fn merge_at(base: Node, change: Node, path: &Path<'_>) -> Node {
    match change.directive {
        // Keep the directive, because its target may be in an included file that is merged in later. It is stripped at
        // the end.
        Some(Directive::Reset | Directive::Override) => return change,
        None => {}
    }
    if base.directive == Some(Directive::Reset) {
        return change;
    }
    if change.is_null() {
        return base;
    }
    if replaces(path, &base, &change) {
        return change;
    }
    let directive = base.directive;
    match (base.value, change.value) {
        (Value::Mapping(base_mapping), Value::Mapping(change_mapping)) => {
            Node { directive, ..Node::mapping(merge_mappings(base_mapping, change_mapping, path), base.place) }
        }
        (Value::Sequence(mut items), Value::Sequence(more)) => {
            if matches!(segments(path).as_slice(), ["services", _, "ports"]) {
                remove_overridden_ports(&mut items, &more);
            }
            items.extend(more);
            Node { directive, ..Node::sequence(unique_items(items, path), base.place) }
        }
        (_, value) => Node { value, ..change },
    }
}

fn merge_mappings(mut base: Mapping, change: Mapping, path: &Path<'_>) -> Mapping {
    for (key, entry) in change {
        match base.get_mut(&key) {
            Some(present) => {
                let old = std::mem::replace(&mut present.node, Node::null(entry.node.place));
                let was_null = old.is_null();
                present.node = merge_at(old, entry.node, &path.key(&key));
                if was_null {
                    present.key_place = entry.key_place;
                }
            }
            None => {
                base.insert(key, entry);
            }
        }
    }
    base
}

/// Removes reset values and all tags once everything is merged.
pub(crate) fn strip_directives(node: &mut Node) {
    node.directive = None;
    match &mut node.value {
        Value::Mapping(mapping) => {
            mapping.retain(|_, entry| entry.node.directive != Some(Directive::Reset));
            mapping.values_mut().for_each(|entry| strip_directives(&mut entry.node));
        }
        Value::Sequence(items) => {
            items.retain(|item| item.directive != Some(Directive::Reset));
            items.iter_mut().for_each(strip_directives);
        }
        _ => {}
    }
}

/// Removes duplicates from every list.
pub(crate) fn unique_lists(node: &mut Node) {
    unique_lists_at(node, &Path::Root);
}

fn unique_lists_at(node: &mut Node, path: &Path<'_>) {
    match &mut node.value {
        Value::Mapping(mapping) => {
            for (key, entry) in mapping {
                unique_lists_at(&mut entry.node, &path.key(key));
            }
        }
        Value::Sequence(items) => *items = unique_items(std::mem::take(items), path),
        _ => {}
    }
}

/// The keys from the root to this node.
fn segments<'a>(path: &'a Path<'a>) -> Vec<&'a str> {
    match path {
        Path::Root => Vec::new(),
        Path::Key(parent, key) => {
            let mut all = segments(parent);
            all.push(key);
            all
        }
        Path::Index(parent, _) => {
            let mut all = segments(parent);
            all.push("[]");
            all
        }
    }
}

/// Whether a later value replaces an earlier one instead of merging with it.
fn replaces(path: &Path<'_>, base: &Node, change: &Node) -> bool {
    match segments(path).as_slice() {
        ["services", _, "command" | "entrypoint"] | ["services", _, "healthcheck", "test"] => true,
        ["services", _, "ulimits", _] | ["services", _, "build", "ulimits", _] => true,
        // An external resource does not inherit an earlier file's definition.
        ["networks" | "volumes" | "configs" | "secrets", _] => {
            let external = |node: &Node| node.get("external").and_then(as_boolean).unwrap_or(false);
            external(change) && !external(base)
        }
        // Options are specific to their driver.
        ["services", _, "logging"] => {
            let driver = |node: &Node| node.get("driver").and_then(Node::scalar_text);
            matches!((driver(base), driver(change)), (Some(old), Some(new)) if old != new)
        }
        _ => false,
    }
}

/// How list items are matched across files, depending on the list's path.
#[derive(Clone, Copy)]
enum Identity {
    /// By its whole value.
    Value,
    /// By the first of these keys that is present.
    Key(&'static [&'static str]),
    /// By all of these keys.
    Keys(&'static [&'static str]),
    /// By the part before `=`.
    Name,
    /// By this key; matching items are merged.
    Merged(&'static str),
}

fn identity(path: &Path<'_>) -> Option<Identity> {
    match segments(path).as_slice() {
        ["services", _, "ports"] => Some(Identity::Keys(&["host_ip", "published", "target", "protocol"])),
        ["services", _, "volumes"] | ["services", _, "devices"] => Some(Identity::Key(&["target"])),
        ["services", _, "configs" | "secrets"] => Some(Identity::Key(&["target", "source"])),
        ["services", _, "env_file"] => Some(Identity::Key(&["path"])),
        [
            "services",
            _,
            "cap_add"
            | "cap_drop"
            | "dns"
            | "dns_opt"
            | "dns_search"
            | "expose"
            | "external_links"
            | "profiles"
            | "tmpfs"
            | "security_opt"
            | "group_add"
            | "device_cgroup_rules"
            | "extra_hosts"
            | "label_file",
        ]
        | ["services", _, "networks", _, "aliases" | "link_local_ips"]
        | ["services", _, "build", "tags" | "platforms" | "extra_hosts"] => Some(Identity::Value),
        ["services", _, "links"] => Some(Identity::Name),
        ["networks", _, "ipam", "config"] => Some(Identity::Merged("subnet")),
        _ => None,
    }
}

/// Removes an earlier file's port mappings if a later file maps the same host port to a different target, because a
/// host port can have only one target.
fn remove_overridden_ports(earlier: &mut Vec<Node>, later: &[Node]) {
    let published = |port: &Node| {
        let text = |key: &str| port.get(key).and_then(Node::scalar_text).unwrap_or_default();
        let published = text("published");
        (!published.is_empty()).then(|| (text("host_ip"), published, text("protocol")))
    };
    let taken: BTreeMap<_, String> =
        later.iter().filter_map(|port| Some((published(port)?, port.get("target")?.scalar_text()?))).collect();
    earlier.retain(|port| {
        let target = port.get("target").and_then(Node::scalar_text).unwrap_or_default();
        published(port).and_then(|key| taken.get(&key)).is_none_or(|other| *other == target)
    });
}

/// Deduplicates items by identity: the last one wins and takes the position of the first.
fn unique_items(items: Vec<Node>, path: &Path<'_>) -> Vec<Node> {
    let Some(identity) = identity(path) else { return items };
    let mut unique: IndexMap<String, Node> = IndexMap::with_capacity(items.len());
    for (index, item) in items.into_iter().enumerate() {
        let key = match identity {
            Identity::Value => item.to_json().to_string(),
            Identity::Name => {
                let text = item.scalar_text().unwrap_or_default();
                text.split('=').next().unwrap_or_default().to_owned()
            }
            Identity::Merged(key) => {
                item.get(key).and_then(Node::scalar_text).unwrap_or_else(|| format!("\u{0}{index}"))
            }
            Identity::Key(keys) => keys
                .iter()
                .find_map(|key| item.get(key).and_then(Node::scalar_text))
                .unwrap_or_else(|| format!("\u{0}{index}")),
            Identity::Keys(keys) => keys
                .iter()
                .map(|key| item.get(key).and_then(Node::scalar_text).unwrap_or_default())
                .collect::<Vec<_>>()
                .join("\u{0}"),
        };
        match (identity, unique.get_mut(&key)) {
            (Identity::Merged(_), Some(present)) => {
                let place = item.place;
                let old = std::mem::replace(present, Node::null(place));
                *present = merge_at(old, item, &path.index(0));
            }
            _ => {
                unique.insert(key, item);
            }
        }
    }
    unique.into_values().collect()
}
