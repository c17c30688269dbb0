//! Pure. Checks references and contradictions in a whole stack file.

use std::collections::{BTreeMap, BTreeSet};

use crate::code::Code;
use crate::diagnostic::{Journal, Path, Position, Problem, did_you_mean};
use crate::schema::check::{as_boolean, as_integer};
use crate::short::volume;
use crate::tree::{Entry, Mapping, Node, Value};
use crate::validate::is_external;

/// Checks a merged canonical tree. `disabled` lists the services that no selected profile enables.
pub(crate) fn check(root: &Node, disabled: &BTreeSet<String>, journal: &mut Journal) {
    let keys = |section: &str| -> BTreeSet<String> {
        root.get(section)
            .and_then(Node::as_mapping)
            .map(|mapping| mapping.keys().cloned().collect())
            .unwrap_or_default()
    };
    let known = Definitions {
        services: keys("services"),
        disabled,
        networks: keys("networks"),
        volumes: keys("volumes"),
        configs: keys("configs"),
        secrets: keys("secrets"),
        models: keys("models"),
    };
    let path = Path::Key(&Path::Root, "services");
    let mut containers: BTreeMap<String, Position> = BTreeMap::new();
    for (name, entry) in root.get("services").and_then(Node::as_mapping).into_iter().flatten() {
        let path = path.key(name);
        let nothing = Mapping::new();
        let service = match &entry.node.value {
            Value::Mapping(service) => service,
            Value::Null => &nothing,
            _ => continue,
        };
        has_image(service, entry.key_place, &path, journal);
        references(service, &known, &path, journal);
        dependencies(service, &known, &path, journal);
        mounts(service, &path, journal);
        replicas(service, &path, journal);
        ulimits(service, &path, journal);
        network_mode(service, &path, journal);
        container_name(service, &path, &mut containers, journal);
    }
    for (section, noun) in [("configs", "config"), ("secrets", "secret")] {
        let path = Path::Key(&Path::Root, section);
        for (key, entry) in root.get(section).and_then(Node::as_mapping).into_iter().flatten() {
            check_single_source(entry, noun, &path.key(key), journal);
        }
    }
    cycles(root, journal);
}

/// Checks that a config or secret has exactly one source.
fn check_single_source(entry: &Entry, noun: &str, path: &Path<'_>, journal: &mut Journal) {
    let Some(mapping) = entry.node.as_mapping() else { return };
    let origins: &[&str] =
        if noun == "config" { &["file", "environment", "content"] } else { &["file", "environment", "driver"] };
    let given: Vec<&str> = origins.iter().copied().filter(|key| mapping.contains_key(*key)).collect();
    if is_external(mapping) {
        return;
    }
    if given.is_empty() {
        journal.push(
            Problem::new(
                Code::MissingKey,
                entry.key_place,
                path,
                format!("the {noun} has no source: one of `{}` is required", origins.join("`, `")),
            )
            .hint(format!("add `file:` with the path of the {noun}, or `external: true`")),
        );
    }
    if let [_, second, ..] = given.as_slice()
        && let Some(second_entry) = mapping.get(*second)
    {
        journal.push(
            Problem::new(
                Code::Conflict,
                second_entry.key_place,
                &path.key(second),
                format!("the {noun} has more than one source: `{}`", given.join("`, `")),
            )
            .hint("keep one of them"),
        );
    }
}

struct Definitions<'a> {
    services: BTreeSet<String>,
    disabled: &'a BTreeSet<String>,
    networks: BTreeSet<String>,
    volumes: BTreeSet<String>,
    configs: BTreeSet<String>,
    secrets: BTreeSet<String>,
    models: BTreeSet<String>,
}

fn value<'a>(service: &'a Mapping, key: &str) -> Option<&'a Node> {
    service.get(key).map(|entry| &entry.node).filter(|node| !node.is_null())
}

fn has_image(service: &Mapping, place: Position, path: &Path<'_>, journal: &mut Journal) {
    if ["image", "build", "provider"].iter().all(|key| value(service, key).is_none()) {
        journal.push(
            Problem::new(Code::NothingToRun, place, path, format!("`{path}` has no image"))
                .hint("add `image:` with the name of an image, such as `nginx:1.27`"),
        );
    }
}

fn undefined(node: &Node, noun: &str, name: &str, known: &BTreeSet<String>, path: &Path<'_>, journal: &mut Journal) {
    undefined_at(node, node.place, noun, name, known, path, journal);
}

fn undefined_at(
    node: &Node,
    place: Position,
    noun: &str,
    name: &str,
    known: &BTreeSet<String>,
    path: &Path<'_>,
    journal: &mut Journal,
) {
    let shown =
        if node.interpolated { "of that name".to_owned() } else { format!("`{}`", crate::tree::shortened(name)) };
    let problem = Problem::new(Code::Undefined, place, path, format!("there is no {noun} {shown} at the top level"));
    if journal.is_full() {
        journal.push(problem);
        return;
    }
    let meant = did_you_mean(name, known.iter().map(String::as_str));
    journal.push(match meant {
        Some(meant) => problem.hint(format!("did you mean `{meant}`?")),
        None if node.interpolated => problem.hint(format!("define it under `{noun}s:` at the top level")),
        None if noun == "volume" => problem.hint(format!(
            "add `volumes: {{{name}: }}` at the top level, or start the source with `/` if it is a host path"
        )),
        None => problem.hint(format!("add `{noun}s: {{{name}: …}}` at the top level, or correct the name")),
    });
}

fn references(service: &Mapping, known: &Definitions<'_>, path: &Path<'_>, journal: &mut Journal) {
    let networks = path.key("networks");
    for (name, entry) in value(service, "networks").and_then(Node::as_mapping).into_iter().flatten() {
        if name != "default" && !known.networks.contains(name) {
            undefined_at(&entry.node, entry.key_place, "network", name, &known.networks, &networks.key(name), journal);
        }
    }
    let models = path.key("models");
    for (name, entry) in value(service, "models").and_then(Node::as_mapping).into_iter().flatten() {
        if !known.models.contains(name) {
            undefined_at(&entry.node, entry.key_place, "model", name, &known.models, &models.key(name), journal);
        }
    }
    for (key, noun, names) in [("configs", "config", &known.configs), ("secrets", "secret", &known.secrets)] {
        let list = path.key(key);
        for (index, item) in value(service, key).and_then(Node::as_sequence).unwrap_or_default().iter().enumerate() {
            if let Some(source) = item.get("source")
                && let Some(name) = source.as_text().filter(|name| !names.contains(*name))
            {
                undefined(source, noun, name, names, &list.index(index), journal);
            }
        }
    }
    let build = path.key("build");
    let secrets = value(service, "build").and_then(|build| build.get("secrets")).and_then(Node::as_sequence);
    for item in secrets.unwrap_or_default() {
        if let Some(source) = item.get("source")
            && let Some(name) = source.as_text().filter(|name| !known.secrets.contains(*name))
        {
            undefined(source, "secret", name, &known.secrets, &build.key("secrets"), journal);
        }
    }
    let list = path.key("volumes");
    for (index, item) in value(service, "volumes").and_then(Node::as_sequence).unwrap_or_default().iter().enumerate() {
        if item.get("type").and_then(Node::as_text) != Some("volume") {
            continue;
        }
        let Some(source) = item.get("source") else { continue };
        let Some(name) = source.as_text().filter(|name| !name.is_empty() && !known.volumes.contains(*name)) else {
            continue;
        };
        let path = list.index(index);
        if volume::is_path(name) {
            journal.push(
                Problem::new(
                    Code::BadVolume,
                    source.place,
                    &path.key("source"),
                    format!("{} is a path, but the `type` is `volume`", source.quoted()),
                )
                .hint("use `type: bind`"),
            );
        } else {
            undefined(source, "volume", name, &known.volumes, &path.key("source"), journal);
        }
    }
}

/// A dependency on another service.
struct Dependency {
    name: String,
    /// Where the dependency is declared.
    place: Position,
    optional: bool,
    /// The name comes from a variable, so messages must not quote it.
    interpolated: bool,
}

fn needs(service: &Mapping) -> Vec<Dependency> {
    let mut needs = Vec::new();
    for (name, entry) in value(service, "depends_on").and_then(Node::as_mapping).into_iter().flatten() {
        let optional = entry.node.get("required").and_then(as_boolean) == Some(false);
        let interpolated = entry.node.interpolated;
        needs.push(Dependency { name: name.clone(), place: entry.key_place, optional, interpolated });
    }
    for key in ["network_mode", "ipc", "pid", "uts", "cgroup"] {
        if let Some(node) = value(service, key)
            && let Some(name) = node.as_text().and_then(|text| text.strip_prefix("service:"))
        {
            let (place, interpolated) = (node.place, node.interpolated);
            needs.push(Dependency { name: name.to_owned(), place, optional: false, interpolated });
        }
    }
    for key in ["volumes_from", "links"] {
        for item in value(service, key).and_then(Node::as_sequence).unwrap_or_default() {
            if let Some(text) = item.as_text().filter(|text| !text.starts_with("container:")) {
                let name = text.split(':').next().unwrap_or_default();
                let (place, interpolated) = (item.place, item.interpolated);
                needs.push(Dependency { name: name.to_owned(), place, optional: false, interpolated });
            }
        }
    }
    needs
}

fn dependencies(service: &Mapping, known: &Definitions<'_>, path: &Path<'_>, journal: &mut Journal) {
    for Dependency { name, place, optional, interpolated } in needs(service) {
        if optional || known.services.contains(&name) {
            continue;
        }
        let shown =
            if interpolated { "of that name".to_owned() } else { format!("`{}`", crate::tree::shortened(&name)) };
        let path = path.key("depends_on");
        if known.disabled.contains(&name) {
            journal.push(
                Problem::new(
                    Code::Undefined,
                    place,
                    &path,
                    format!("the service {shown} is required, but none of its profiles is enabled"),
                )
                .hint("enable one of its profiles, or use `required: false` in `depends_on`"),
            );
            continue;
        }
        let problem = Problem::new(Code::Undefined, place, &path, format!("there is no service {shown}"));
        if journal.is_full() {
            journal.push(problem);
            continue;
        }
        journal.push(match did_you_mean(&name, known.services.iter().map(String::as_str)) {
            Some(meant) => problem.hint(format!("did you mean `{meant}`?")),
            None => problem.hint("add it under `services:`, or remove it here"),
        });
    }
}

/// Rejects two mounts with the same target, which would shadow each other.
fn mounts(service: &Mapping, path: &Path<'_>, journal: &mut Journal) {
    let mut taken: BTreeMap<String, Position> = BTreeMap::new();
    for key in ["volumes", "tmpfs"] {
        let list = path.key(key);
        for (index, item) in value(service, key).and_then(Node::as_sequence).unwrap_or_default().iter().enumerate() {
            let target = match item.as_text() {
                Some(text) => Some(text.split(':').next().unwrap_or_default()),
                None => item.get("target").and_then(Node::as_text),
            };
            let Some(target) = target.filter(|target| !target.is_empty()) else { continue };
            if let Some(first) = taken.insert(target.to_owned(), item.place) {
                let shown = if item.interpolated {
                    "this path".to_owned()
                } else {
                    format!("`{}`", crate::tree::shortened(target))
                };
                journal.push(
                    Problem::new(
                        Code::Conflict,
                        item.place,
                        &list.index(index),
                        format!("another mount already uses {shown}"),
                    )
                    .hint(format!("see line {}; remove one of the two", first.line)),
                );
            }
        }
    }
}

fn replicas(service: &Mapping, path: &Path<'_>, journal: &mut Journal) {
    let deploy = path.key("deploy");
    let scale = value(service, "scale").map(|node| (node, path.key("scale")));
    let replicas =
        value(service, "deploy").and_then(|node| node.get("replicas")).map(|node| (node, deploy.key("replicas")));
    for (node, path) in scale.iter().chain(replicas.iter()) {
        if as_integer(node).is_some_and(|count| count < 0) {
            journal.push(
                Problem::new(Code::OutOfRange, node.place, path, format!("{} is out of range", node.quoted()))
                    .hint("the number of tasks must be 0 or more"),
            );
        }
    }
}

/// Checks that a ulimit given as a mapping has both `soft` and `hard`.
fn ulimits(service: &Mapping, path: &Path<'_>, journal: &mut Journal) {
    let limits = path.key("ulimits");
    for (name, entry) in value(service, "ulimits").and_then(Node::as_mapping).into_iter().flatten() {
        let Some(limit) = entry.node.as_mapping() else { continue };
        for key in ["soft", "hard"] {
            if !limit.contains_key(key) {
                journal.push(
                    Problem::new(
                        Code::MissingKey,
                        entry.key_place,
                        &limits.key(name),
                        format!("a ulimit in mapping form needs the key `{key}`"),
                    )
                    .hint("add it, or use a single number for both limits"),
                );
            }
        }
    }
}

fn network_mode(service: &Mapping, path: &Path<'_>, journal: &mut Journal) {
    let Some(mode) = value(service, "network_mode").and_then(Node::as_text).filter(|mode| !mode.is_empty()) else {
        return;
    };
    if let Some(networks) = service.get("networks")
        && networks.node.as_mapping().is_some_and(|mapping| !mapping.is_empty())
    {
        journal.push(
            Problem::new(
                Code::Conflict,
                networks.key_place,
                &path.key("networks"),
                "`networks` cannot be used together with `network_mode`",
            )
            .hint(if mode == "host" {
                "remove one of the two: with `network_mode: host` the container uses its host's network"
            } else {
                "remove one of the two"
            }),
        );
    }
}

fn container_name(
    service: &Mapping,
    path: &Path<'_>,
    containers: &mut BTreeMap<String, Position>,
    journal: &mut Journal,
) {
    let Some(node) = value(service, "container_name") else { return };
    let Some(name) = node.as_text() else { return };
    if let Some(first) = containers.insert(name.to_owned(), node.place) {
        journal.push(
            Problem::new(
                Code::Conflict,
                node.place,
                &path.key("container_name"),
                format!("{} is also the `container_name` of another service", node.quoted()),
            )
            .hint(format!("see line {}; choose another name, or remove both", first.line)),
        );
    }
}

/// Reports each dependency cycle once.
fn cycles(root: &Node, journal: &mut Journal) {
    let services = root.get("services").and_then(Node::as_mapping);
    let edges: BTreeMap<&str, Vec<(String, Position)>> = services
        .into_iter()
        .flatten()
        .filter_map(|(name, entry)| {
            let needs = needs(entry.node.as_mapping()?);
            Some((name.as_str(), needs.into_iter().map(|need| (need.name, need.place)).collect()))
        })
        .collect();
    let mut done: BTreeSet<&str> = BTreeSet::new();
    let mut found = 0;
    for start in edges.keys() {
        // Iterative depth-first search, because a chain can be as long as the file.
        let mut stack: Vec<(&str, usize)> = vec![(start, 0)];
        let mut on_path: BTreeSet<&str> = BTreeSet::new();
        while let Some((name, next)) = stack.pop() {
            if done.contains(name) {
                continue;
            }
            let Some((target, place)) = edges.get(name).and_then(|needs| needs.get(next)) else {
                done.insert(name);
                on_path.remove(name);
                continue;
            };
            on_path.insert(name);
            stack.push((name, next + 1));
            if on_path.contains(target.as_str()) {
                report_cycle(&stack, target, *place, journal);
                found += 1;
                if found == MAX_CYCLES {
                    return;
                }
            } else if let Some((known, _)) = edges.get_key_value(target.as_str()) {
                stack.push((known, 0));
            }
        }
    }
}

/// The maximum number of cycles reported. Further ones are probably variants of the same cycle.
const MAX_CYCLES: usize = 10;

fn report_cycle(stack: &[(&str, usize)], target: &str, place: Position, journal: &mut Journal) {
    let from = stack.iter().position(|(name, _)| *name == target).unwrap_or(0);
    let mut names: Vec<&str> = stack[from..].iter().map(|(name, _)| *name).collect();
    if names.len() > 10 {
        names.truncate(10);
        names.push("…");
    }
    names.push(target);
    let path = Path::Key(&Path::Root, "services");
    journal.push(
        Problem::new(
            Code::DependencyCycle,
            place,
            &path,
            format!("services depend on each other in a cycle: `{}`", names.join("` → `")),
        )
        .hint("remove one of the dependencies"),
    );
}
