//! Pure. Relative mounts, whose source paths exist on the client but not on the hosts. Each becomes a named volume that
//! the client uploads its files to. A small file that no service can write becomes a config instead.
//!
//! A volume's name depends only on the stack file, never on the contents of the client's disk. A path within another one becomes a
//! directory in that one's volume only at the deploy, because it may have a volume from an earlier release.

use std::collections::BTreeSet;

use indexmap::IndexMap;
use stack_model::shipping::{RelativeMount, Shipment};
use stack_model::spec::MountSource;
use stack_model::{Content, StackSpec};

use crate::code::Code;
use crate::diagnostic::{Journal, Path, Position, Problem};
use crate::paths;
use crate::schema::check::as_boolean;
use crate::source::{Files, Found, FoundFile};
use crate::tree::{Mapping, Node, insert};

/// A client path that is backed by a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MountedPath {
    /// The key of the volume in the stack.
    pub volume: String,
    /// The normalised source, such as `./data`.
    pub source: String,
    /// The path on the client. It may start with `~`.
    pub path: String,
    /// Whether the path exists on the client.
    pub exists: bool,
    /// Whether any service mounts the path without `:ro`.
    pub writable: bool,
}

/// All mounts of one path.
struct Usage {
    mounted: MountedPath,
    found: Found,
    /// It lies within a path that a service may write to.
    is_within_writable: bool,
    /// The span of the first mount.
    place: Position,
}

impl Usage {
    fn as_config(&self) -> Option<&FoundFile> {
        let Found::File(file) = &self.found else { return None };
        let is_small = usize::try_from(file.bytes).is_ok_and(|bytes| bytes <= Content::MAX_BYTES);
        (is_small && !self.mounted.writable && !self.is_within_writable).then_some(file)
    }

    const fn is_supported(&self) -> bool {
        !matches!(self.found, Found::TooMuch | Found::Unknown)
    }
}

/// Replaces the relative mounts of all services. Unsupported ones are left for `lower` to reject.
pub(crate) fn replace(root: &mut Node, directory: &str, reader: &dyn Files, journal: &mut Journal) -> Vec<MountedPath> {
    let mut usages = usages(root, directory, reader);
    usages.retain(|_, usage| usage.is_supported());
    warn_of_collisions(&usages, journal);
    warn_of_readable_secrets(&usages, journal);
    let Some(top) = root.as_mapping_mut() else { return Vec::new() };
    for (_, entry) in top.get_mut("services").and_then(|entry| entry.node.as_mapping_mut()).into_iter().flatten() {
        if let Some(service) = entry.node.as_mapping_mut() {
            replace_in_service(service, directory, &usages);
        }
    }
    for usage in usages.values() {
        let (section, definition) = match usage.as_config() {
            Some(_) => ("configs", mapping(&[("file", &usage.mounted.path)], usage.place)),
            None => ("volumes", Mapping::new()),
        };
        if top.get(section).is_none_or(|entry| entry.node.is_null()) {
            insert(top, section, Node::mapping(Mapping::new(), usage.place));
        }
        if let Some(section) = top.get_mut(section).and_then(|entry| entry.node.as_mapping_mut()) {
            insert(section, &usage.mounted.volume, Node::mapping(definition, usage.place));
        }
    }
    usages.into_values().filter(|usage| usage.as_config().is_none()).map(|usage| usage.mounted).collect()
}

/// Marks the volumes that back these paths as relative mounts in the services that use them.
pub(crate) fn mark(spec: &mut StackSpec, paths: &[MountedPath]) {
    for container in spec.services.values_mut().map(|service| &mut service.container) {
        for mount in &container.mounts {
            let MountSource::Volume { name: Some(key), .. } = &mount.source else { continue };
            let Some(path) = paths.iter().find(|path| path.volume == *key) else { continue };
            let files = if path.exists { Shipment::Pending } else { Shipment::Missing };
            let relative = RelativeMount { source: path.source.clone(), writable: path.writable, files };
            container.relative_mounts.insert(key.clone(), relative);
        }
    }
}

/// The mounts grouped by client path, in file order.
fn usages(root: &Node, directory: &str, reader: &dyn Files) -> IndexMap<String, Usage> {
    let section = |name: &str| root.get(name).and_then(Node::as_mapping).into_iter().flatten();
    let mut keys: BTreeSet<String> = section("configs").chain(section("volumes")).map(|(key, _)| key.clone()).collect();
    let mut usages: IndexMap<String, Usage> = IndexMap::new();
    for item in section("services").filter_map(|(_, entry)| entry.node.get("volumes")?.as_sequence()).flatten() {
        let Some((written, _target)) = relative_bind(item) else { continue };
        let path = client_path(directory, written);
        let usage = usages.entry(path.clone()).or_insert_with(|| {
            let (found, volume) = (reader.look(&path), new_key(written, &mut keys));
            let exists = found != Found::Nothing;
            let mounted = MountedPath { volume, source: normalised(written), path, exists, writable: false };
            Usage { mounted, found, is_within_writable: false, place: item.place }
        });
        usage.mounted.writable |= item.get("read_only").and_then(as_boolean) != Some(true);
    }
    let writable: Vec<String> =
        usages.iter().filter(|(_, usage)| usage.mounted.writable).map(|(path, _)| path.clone()).collect();
    for (path, usage) in &mut usages {
        usage.is_within_writable = writable.iter().any(|outer| std::path::Path::new(path).starts_with(outer));
    }
    usages
}

fn normalised(written: &str) -> String {
    if let Some(rest) = written.strip_prefix('~') {
        let rest = paths::clean(rest.trim_start_matches('/'));
        return if rest == "." { "~/".to_owned() } else { format!("~/{rest}") };
    }
    let clean = paths::clean(written);
    if matches!(clean.split('/').next(), Some("." | "..")) { clean } else { format!("./{clean}") }
}

fn client_path(directory: &str, written: &str) -> String {
    paths::join(directory, &normalised(written))
}

/// Derives a volume key from a mount source. The naming scheme must not change, because existing volumes use these
/// names.
fn new_key(written: &str, taken: &mut BTreeSet<String>) -> String {
    let written = written.strip_prefix('~').map_or_else(|| written.to_owned(), |rest| format!("home{rest}"));
    let plain = written.replace(|letter: char| !letter.is_ascii_alphanumeric() && !"._-".contains(letter), "-");
    let plain = Some(plain.trim_matches(['.', '-', '_'])).filter(|plain| !plain.is_empty()).unwrap_or("directory");
    let mut key = plain.to_owned();
    let mut number = 2;
    while !taken.insert(key.clone()) {
        key = format!("{plain}-{number}");
        number += 1;
    }
    key
}

/// Warns about names that depend on file order. After a stack is removed, controllers cannot detect that two paths have
/// swapped volumes.
fn warn_of_collisions(usages: &IndexMap<String, Usage>, journal: &mut Journal) {
    let mut first_by_key: IndexMap<String, &MountedPath> = IndexMap::new();
    for Usage { mounted, place, .. } in usages.values() {
        let first = *first_by_key.entry(new_key(&mounted.source, &mut BTreeSet::new())).or_insert(mounted);
        if first != mounted && (first.writable || mounted.writable) {
            let message = format!(
                "`{}` uses the volume `{}`, and `{}` uses `{}`: these names depend on the order of the mounts in \
                 the file, so do not reorder them",
                first.source, first.volume, mounted.source, mounted.volume
            );
            journal.push(Problem::new(Code::Differs, *place, &Path::Root.key("services"), message));
        }
    }
}

/// Viewers can read configs, and nothing in the file says that a mount becomes one.
fn warn_of_readable_secrets(usages: &IndexMap<String, Usage>, journal: &mut Journal) {
    for Usage { mounted, place, .. } in usages.values().filter(|usage| usage.as_config().is_some()) {
        if matches!(mounted.source.rsplit_once('.'), Some((_, "env" | "key"))) {
            let message = format!(
                "`{}` is stored as a config, which every viewer of the stack can read: list it under `secrets` if it has credentials",
                mounted.source
            );
            journal.push(Problem::new(Code::Differs, *place, &Path::Root.key("services"), message));
        }
    }
}

fn replace_in_service(service: &mut Mapping, directory: &str, usages: &IndexMap<String, Usage>) {
    let Some(list) = service.get_mut("volumes").map(|entry| &mut entry.node) else { return };
    let Some(items) = list.as_sequence() else { return };
    let (mut mounts, mut configs) = (Vec::new(), Vec::new());
    for item in items {
        let bind = relative_bind(item);
        let usage = bind.and_then(|(written, target)| Some((usages.get(&client_path(directory, written))?, target)));
        let Some((usage, target)) = usage.filter(|(usage, _)| usage.mounted.exists || may_be_created(item)) else {
            mounts.push(item.clone());
            continue;
        };
        let mut fields = mapping(&[("source", &usage.mounted.volume), ("target", target)], item.place);
        if let Some(file) = usage.as_config() {
            insert(&mut fields, "mode", Node::text(if file.is_executable { "0555" } else { "0444" }, item.place));
            configs.push(Node::mapping(fields, item.place));
        } else {
            insert(&mut fields, "type", Node::text("volume", item.place));
            if let Some(read_only) = item.get("read_only") {
                insert(&mut fields, "read_only", read_only.clone());
            }
            mounts.push(Node::mapping(fields, item.place));
        }
    }
    *list = Node::sequence(mounts, list.place);
    let Some(place) = configs.first().map(|config| config.place) else { return };
    match service.get_mut("configs").map(|entry| &mut entry.node) {
        Some(list) => *list = Node::sequence([list.as_sequence().unwrap_or_default(), &configs].concat(), list.place),
        None => insert(service, "configs", Node::sequence(configs, place)),
    }
}

/// The source and target of a bind mount of a client path. `~user` and Windows paths are not supported.
fn relative_bind(item: &Node) -> Option<(&str, &str)> {
    let text = |key: &str| item.get(key).and_then(Node::as_text);
    let source = text("source").filter(|source| !source.is_empty())?;
    let is_relative = source == "~" || source.starts_with("~/") || !source.starts_with(['/', '~', '\\']);
    (is_relative && text("type")? == "bind").then_some((source, text("target")?))
}

/// Whether a missing source directory may be created. Docker creates it unless `create_host_path` is false.
fn may_be_created(item: &Node) -> bool {
    item.get("bind").and_then(|bind| bind.get("create_host_path")).and_then(as_boolean) != Some(false)
}

fn mapping(fields: &[(&str, &str)], place: Position) -> Mapping {
    let mut mapping = Mapping::new();
    for (key, value) in fields {
        insert(&mut mapping, key, Node::text(*value, place));
    }
    mapping
}
