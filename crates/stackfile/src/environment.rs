//! Pure. Adds the content of `env_file` and `label_file` to `environment` and `labels`.

use std::cell::Cell;

use indexmap::IndexMap;

use crate::code::Code;
use crate::diagnostic::{Journal, Path, Problem};
use crate::dotenv;
use crate::load::{report_environment_file, report_incomplete};
use crate::paths;
use crate::source::{Environment, FileError, Files};
use crate::tree::{Mapping, Node, Value, insert};

/// Reads every service's files, and resolves variables that have no explicit value.
pub(crate) fn read_files(
    root: &mut Node,
    directory: &str,
    reader: &dyn Files,
    environment: &Environment,
    journal: &mut Journal,
) {
    let services =
        root.as_mapping_mut().and_then(|top| top.get_mut("services")).and_then(|entry| entry.node.as_mapping_mut());
    let path = Path::Key(&Path::Root, "services");
    let read = Reading { room: Cell::new(MAX_BYTES), directory, reader, environment };
    for (name, entry) in services.into_iter().flatten() {
        let path = path.key(name);
        let Some(service) = entry.node.as_mapping_mut() else { continue };
        read.environment_files(service, &path, journal);
        read.label_files(service, &path, journal);
    }
}

/// The maximum total size of all services' files, in bytes.
const MAX_BYTES: usize = 16 << 20;

struct Reading<'a> {
    /// The remaining byte budget.
    room: Cell<usize>,
    directory: &'a str,
    reader: &'a dyn Files,
    environment: &'a Environment,
}

impl Reading<'_> {
    fn read(&self, name: &str) -> Result<String, FileError> {
        let text = self.reader.read(&paths::join(self.directory, name))?;
        let Some(room) = self.room.get().checked_sub(text.len()) else {
            return Err(FileError::Other(format!(
                "the environment and label files of this stack exceed {MAX_BYTES} bytes in total"
            )));
        };
        self.room.set(room);
        Ok(text)
    }

    fn environment_files(&self, service: &mut Mapping, path: &Path<'_>, journal: &mut Journal) {
        let files = service.get("env_file").map(|entry| entry.node.clone());
        let mut values: IndexMap<String, Node> = IndexMap::new();
        let list = path.key("env_file");
        for (index, file) in files.as_ref().and_then(Node::as_sequence).unwrap_or_default().iter().enumerate() {
            let path = list.index(index);
            let Some(name) = file.get("path").and_then(Node::as_text) else { continue };
            let required = !matches!(file.get("required").map(|node| &node.value), Some(Value::Boolean(false)));
            let format = file.get("format").and_then(Node::as_text).unwrap_or_default();
            let text = match self.read(name) {
                Ok(text) => text,
                Err(FileError::NotFound) if !required => continue,
                Err(error) => {
                    unreadable(file, "environment file", &error, &path, journal);
                    continue;
                }
            };
            let outside = |name: &str| self.environment.get(name).map(str::to_owned);
            let before = |name: &str| values.get(name).and_then(|node| node.as_text().map(str::to_owned));
            let read = match format {
                "" => dotenv::parse(&text, &outside, &before),
                "raw" => dotenv::parse_raw(&text, &outside),
                _ => {
                    let node = file.get("format").unwrap_or(file);
                    journal.push(
                        Problem::new(
                            Code::NotAllowed,
                            node.place,
                            &path.key("format"),
                            format!("{} is not a valid environment file format", node.quoted()),
                        )
                        .hint("omit it, or use `raw`"),
                    );
                    continue;
                }
            };
            match read {
                Ok(read) => {
                    report_incomplete(journal, name, &read.incomplete);
                    for (name, value) in read.into_variables() {
                        let mut node = file.part(value);
                        node.interpolated = true;
                        node.written = None;
                        values.insert(name, node);
                    }
                }
                Err(error) => report_environment_file(journal, name, &text, &error),
            }
        }
        self.merge_values(service, "environment", values, true);
    }

    fn label_files(&self, service: &mut Mapping, path: &Path<'_>, journal: &mut Journal) {
        let files = service.get("label_file").map(|entry| entry.node.clone());
        let mut values: IndexMap<String, Node> = IndexMap::new();
        let list = path.key("label_file");
        for (index, file) in files.as_ref().and_then(Node::as_sequence).unwrap_or_default().iter().enumerate() {
            let Some(name) = file.as_text() else { continue };
            match self.read(name) {
                Ok(text) => {
                    match dotenv::parse(&text, &|name| self.environment.get(name).map(str::to_owned), &|_| None) {
                        Ok(read) => {
                            report_incomplete(journal, name, &read.incomplete);
                            for (name, value) in read.into_variables() {
                                values.insert(name, file.part(value));
                            }
                        }
                        Err(error) => report_environment_file(journal, name, &text, &error),
                    }
                }
                Err(error) => unreadable(file, "label file", &error, &list.index(index), journal),
            }
        }
        self.merge_values(service, "labels", values, false);
    }

    /// The service's own values override those from its files. A variable without a value takes it from the outside
    /// environment, if set.
    fn merge_values(&self, service: &mut Mapping, key: &str, values: IndexMap<String, Node>, look_up: bool) {
        if values.is_empty() && !service.contains_key(key) {
            return;
        }
        let mut merged = Mapping::new();
        for (name, node) in values {
            insert(&mut merged, &name, node);
        }
        // Keep the key's position so that the printed form round-trips.
        let Some(own) = service.get_mut(key) else {
            let place = merged.values().next().map(|entry| entry.key_place).unwrap_or_default();
            insert(service, key, Node::mapping(merged, place));
            return;
        };
        let Value::Mapping(own_mapping) = &mut own.node.value else { return };
        let own_mapping = std::mem::take(own_mapping);
        for (name, mut entry) in own_mapping {
            if look_up && entry.node.is_null() {
                if let Some(value) = self.environment.get(&name) {
                    entry.node.value = Value::Text(value.to_owned());
                    entry.node.interpolated = true;
                } else if merged.contains_key(&name) {
                    continue;
                }
            }
            merged.insert(name, entry);
        }
        own.node = Node::mapping(merged, own.node.place);
    }
}

fn unreadable(node: &Node, noun: &str, error: &FileError, path: &Path<'_>, journal: &mut Journal) {
    let shown = node.get("path").unwrap_or(node);
    let problem = Problem::new(
        Code::Unreadable,
        shown.place,
        path,
        format!("the {noun} {} cannot be read: {error}", shown.quoted()),
    );
    journal.push(match (error, noun) {
        (FileError::NotFound, "environment file") => {
            problem.hint("use `- {path: FILE, required: false}` if it may be missing")
        }
        _ => problem,
    });
}
