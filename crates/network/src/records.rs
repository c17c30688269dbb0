//! Records on disk: one file for each network and container.
//!
//! Network and template records and port conflicts are fsynced, because they are needed after a reboot. The other
//! records describe kernel state that a reboot clears, and only have to survive a restart of `stackd`. An incomplete
//! file is moved aside with a warning.

use std::fs;
use std::io::{self};
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::forwarding::InitialForwarding;
use super::overlay::PortConflict;
use super::request::{ContainerRecord, NetworkRecord, NetworkTemplate};
use stack_faults::crash_point;

/// A record that could not be read or written.
#[derive(Debug, thiserror::Error)]
#[error("{what} the network record {}", path.display())]
pub struct RecordError {
    /// The failed operation: `write`, `read` or `remove`.
    pub what: &'static str,
    pub path: PathBuf,
    pub source: io::Error,
}

/// The directory of records.
#[derive(Debug)]
pub struct Records {
    networks: PathBuf,
    containers: PathBuf,
    templates: PathBuf,
    /// The host's forwarding state as found by the first daemon after boot.
    forwarding: PathBuf,
    port_conflicts: PathBuf,
}

/// The records loaded at startup.
#[derive(Debug, Default)]
pub struct LoadedRecords {
    pub networks: Vec<NetworkRecord>,
    pub containers: Vec<ContainerRecord>,
    /// Configuration networks.
    pub templates: Vec<NetworkTemplate>,
    /// One warning for each corrupt file that was moved aside.
    pub warnings: Vec<String>,
}

impl Records {
    /// Creates the directories if needed.
    pub fn open(root: &Path) -> Result<Self, RecordError> {
        let records = Self {
            networks: root.join("networks"),
            containers: root.join("containers"),
            templates: root.join("templates"),
            forwarding: root.join("forwarding.json"),
            port_conflicts: root.join("port-conflicts.json"),
        };
        for path in [&records.networks, &records.containers, &records.templates] {
            fs::create_dir_all(path).map_err(|source| RecordError { what: "make", path: path.clone(), source })?;
        }
        Ok(records)
    }

    /// Loads all records.
    pub fn load(&self) -> Result<LoadedRecords, RecordError> {
        let mut remembered = LoadedRecords::default();
        remembered.networks = read_all(&self.networks, &mut remembered.warnings)?;
        remembered.containers = read_all(&self.containers, &mut remembered.warnings)?;
        remembered.templates = read_all(&self.templates, &mut remembered.warnings)?;
        Ok(remembered)
    }

    /// The saved forwarding state. `None` if it is missing or corrupt.
    #[must_use]
    pub fn forwarding(&self) -> Option<InitialForwarding> {
        serde_json::from_slice(&fs::read(&self.forwarding).ok()?).ok()
    }

    /// Saves the forwarding state.
    pub fn put_forwarding(&self, found: &InitialForwarding) -> Result<(), RecordError> {
        write(&self.forwarding, found, Lifetime::UntilReboot)
    }

    /// The saved conflicts of the routing mesh. Empty if they are missing or corrupt.
    #[must_use]
    pub fn port_conflicts(&self) -> Vec<PortConflict> {
        fs::read(&self.port_conflicts).ok().and_then(|text| serde_json::from_slice(&text).ok()).unwrap_or_default()
    }

    /// Saves who had each port first, because a reboot starts them in another order.
    pub fn put_port_conflicts(&self, conflicts: &[PortConflict]) -> Result<(), RecordError> {
        write(&self.port_conflicts, &conflicts, Lifetime::Persistent)
    }

    /// Saves a network's record. On failure, the old one is kept.
    pub fn put_network(&self, network: &NetworkRecord) -> Result<(), RecordError> {
        write(&self.networks.join(format!("{}.json", network.file())), network, Lifetime::Persistent)
    }

    /// Saves a container's record. On failure, the old one is kept.
    pub fn put_container(&self, container: &ContainerRecord) -> Result<(), RecordError> {
        write(&self.containers.join(format!("{}.json", container.id)), container, Lifetime::UntilReboot)
    }

    /// Saves a configuration network.
    pub fn put_template(&self, template: &NetworkTemplate) -> Result<(), RecordError> {
        write(&self.templates.join(format!("{}.json", template.id)), template, Lifetime::Persistent)
    }

    /// Removes a configuration network's record, if it exists.
    pub fn remove_template(&self, template: &NetworkTemplate) -> Result<(), RecordError> {
        remove(self.templates.join(format!("{}.json", template.id)), Lifetime::Persistent)
    }

    /// Removes a network's record, if it exists.
    pub fn remove_network(&self, network: &NetworkRecord) -> Result<(), RecordError> {
        remove(self.networks.join(format!("{}.json", network.file())), Lifetime::Persistent)
    }

    /// Removes a container's record, if it exists.
    pub fn remove_container(&self, id: &str) -> Result<(), RecordError> {
        remove(self.containers.join(format!("{id}.json")), Lifetime::UntilReboot)
    }
}

fn read_all<T: DeserializeOwned>(directory: &Path, warnings: &mut Vec<String>) -> Result<Vec<T>, RecordError> {
    let failed = |path: &Path| {
        let path = path.to_owned();
        move |source| RecordError { what: "read", path, source }
    };
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).map_err(failed(directory))? {
        let path = entry.map_err(failed(directory))?.path();
        match path.extension().and_then(|extension| extension.to_str()) {
            Some("json") => {}
            Some(stack_durable::TEMPORARY_EXTENSION) => {
                // Left by a process that was killed before renaming the file.
                fs::remove_file(&path).map_err(failed(&path))?;
                continue;
            }
            _ => continue,
        }
        let text = fs::read(&path).map_err(failed(&path))?;
        match serde_json::from_slice(&text) {
            Ok(record) => found.push(record),
            Err(error) => {
                let aside = path.with_extension("unreadable");
                fs::rename(&path, &aside).map_err(failed(&path))?;
                warnings.push(format!(
                    "the network record {} is corrupt ({error}); it was moved to {}",
                    path.display(),
                    aside.display()
                ));
            }
        }
    }
    Ok(found)
}

/// Whether a record must survive a power loss.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lifetime {
    Persistent,
    UntilReboot,
}

fn write<T: Serialize>(path: &Path, record: &T, lifetime: Lifetime) -> Result<(), RecordError> {
    let attempt = || -> io::Result<()> {
        let file =
            stack_durable::Replacement::new(path, stack_durable::PUBLIC)?.with(&serde_json::to_vec_pretty(record)?)?;
        crash_point!("network_record.written");
        if lifetime == Lifetime::Persistent { file.commit() } else { file.rename().map(drop) }
    };
    attempt().map_err(|source| RecordError { what: "write", path: path.to_owned(), source })
}

fn remove(path: PathBuf, lifetime: Lifetime) -> Result<(), RecordError> {
    let sync = |()| if lifetime == Lifetime::Persistent { stack_durable::sync_parent(&path) } else { Ok(()) };
    match fs::remove_file(&path).and_then(sync) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(RecordError { what: "remove", path, source }),
        _ => Ok(()),
    }
}
