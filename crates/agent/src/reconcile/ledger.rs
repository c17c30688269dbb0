//! The persisted assignment and restart state, which let the agent work without a controller.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use stack_model::{Assignment, NodeId};
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::reconcile::networks::HostNetworks;
use crate::reconcile::restart_state::Memory;

/// A ledger error.
#[derive(Debug, thiserror::Error)]
pub enum LedgerError {
    /// A file cannot be read or written.
    #[error("cannot {action} {}", path.display())]
    File {
        /// The failed operation: `read` or `write`.
        action: &'static str,
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// A controller sent an assignment that is older than the current one, or differs at the same generation.
    #[error("rejected an assignment of generation {offered}: this host already has generation {present}")]
    Stale { offered: u64, present: u64 },
    /// A controller sent another node's assignment.
    #[error("rejected an assignment for node {offered}: this is node {present}")]
    ForeignNode { offered: NodeId, present: NodeId },
}

/// Whether `offered` replaces `present`. Returns false if they are equal.
///
/// # Errors
/// Fails if it is older, differs at the same generation, or is for another node.
pub fn is_changed(present: &Assignment, offered: &Assignment) -> Result<bool, LedgerError> {
    if offered.node != present.node {
        return Err(LedgerError::ForeignNode { offered: offered.node, present: present.node });
    }
    if offered == present {
        return Ok(false);
    }
    let without_dependencies = |assignment: &Assignment| {
        let mut assignment = assignment.clone();
        assignment.tasks.values_mut().for_each(|task| task.depends_on.clear());
        assignment
    };
    // Only they change within a generation.
    if offered.generation <= present.generation && without_dependencies(offered) != without_dependencies(present) {
        return Err(LedgerError::Stale { offered: offered.generation, present: present.generation });
    }
    Ok(true)
}

/// A host's three persisted documents: the assignment, the per-task state (`Memory`) and the networks.
#[derive(Debug)]
pub struct Ledger {
    directory: PathBuf,
    assignment: Assignment,
    memory: Memory,
    networks: HostNetworks,
    /// The documents that are in effect but not yet on disk.
    unsaved: Unsaved,
    /// A save failure has already been logged.
    complained: bool,
}

#[derive(Debug, Clone, Copy, Default)]
struct Unsaved {
    assignment: bool,
    memory: bool,
    networks: bool,
}

impl Ledger {
    /// Loads the ledger from `directory`, or starts empty. A damaged document is moved aside, and the controllers
    /// resend it.
    ///
    /// # Errors
    /// Fails if a file is unreadable or belongs to another node.
    pub fn open(directory: &Path, node: NodeId) -> Result<Self, LedgerError> {
        std::fs::create_dir_all(directory).map_err(|source| LedgerError::File {
            action: "write",
            path: directory.to_owned(),
            source,
        })?;
        let empty = Assignment {
            node,
            generation: 0,
            tasks: Default::default(),
            registry_credentials: Default::default(),
            networks: Default::default(),
            contents: Default::default(),
            kept_volumes: None,
            unattached_volumes: Default::default(),
            pairings: Default::default(),
        };
        let assignment: Assignment = read(&directory.join("assignment.json"))?.unwrap_or(empty);
        if assignment.node != node {
            return Err(LedgerError::ForeignNode { offered: assignment.node, present: node });
        }
        let memory = read(&directory.join("memory.json"))?.unwrap_or_default();
        let mut networks: HostNetworks = read(&directory.join("networks.json"))?.unwrap_or_default();
        networks.assigned.clone_from(&assignment.networks);
        let directory = directory.to_owned();
        Ok(Self { directory, assignment, memory, networks, unsaved: Unsaved::default(), complained: false })
    }

    /// The generation of the assignment that `directory` has for `node`, or 0. Unlike [`open`](Self::open), it changes nothing.
    #[must_use]
    pub fn stored_generation(directory: &Path, node: NodeId) -> u64 {
        let path = directory.join("assignment.json");
        let stored = std::fs::read(&path).and_then(|bytes| decode::<Assignment>(&path, bytes));
        stored.ok().filter(|stored| stored.node == node).map_or(0, |stored| stored.generation)
    }

    /// The host's current assignment.
    #[must_use]
    pub const fn assignment(&self) -> &Assignment {
        &self.assignment
    }

    /// The agent's per-task state.
    #[must_use]
    pub const fn memory(&self) -> &Memory {
        &self.memory
    }

    /// Whether all documents are on disk.
    #[must_use]
    pub const fn is_saved(&self) -> bool {
        !(self.unsaved.assignment || self.unsaved.memory || self.unsaved.networks)
    }

    /// The last known state of the host's networks.
    #[must_use]
    pub const fn networks(&self) -> &HostNetworks {
        &self.networks
    }

    /// Replaces the networks and saves them if they changed. A failed save is handled as in [`accept`](Self::accept).
    pub fn set_networks(&mut self, networks: HostNetworks) {
        if networks != self.networks {
            self.networks = networks;
            self.unsaved.networks = true;
        }
        self.save();
    }

    /// Accepts a newer assignment, saving it before anything can act on it. If the save fails, e.g. on a full disk, the
    /// assignment still takes effect, since it may free space; the next [`save`](Self::save) writes it. Returns false
    /// if it is unchanged.
    ///
    /// # Errors
    /// Fails if it is older, differs at the same generation, or is for another node.
    pub fn accept(&mut self, mut offered: Assignment) -> Result<bool, LedgerError> {
        // Secret contents are never written to disk.
        offered.contents.clear();
        if !is_changed(&self.assignment, &offered)? {
            return Ok(false);
        }
        self.assignment = offered;
        self.unsaved.assignment = true;
        self.save();
        Ok(true)
    }

    /// Replaces the per-task state and saves it if it changed. A failed save is handled as in [`accept`](Self::accept).
    pub fn set_memory(&mut self, memory: Memory) {
        self.remember(memory);
        self.save();
    }

    /// Replaces the per-task state immediately, and defers writing it to the next save.
    pub fn remember(&mut self, memory: Memory) {
        if memory != self.memory {
            self.unsaved.memory |= memory.durable() != self.memory.durable();
            self.memory = memory;
        }
    }

    /// Writes the unsaved documents. Returns whether all are on disk, and logs when that changes.
    pub fn save(&mut self) -> bool {
        let outcome = self.write_unsaved();
        match &outcome {
            Ok(()) if self.complained => {
                tracing::info!("saved the assignment and the agent state after a retry");
                self.complained = false;
            }
            Err(error) if !self.complained => {
                let cause = std::error::Error::source(error).map(ToString::to_string);
                tracing::error!(%error, cause, "if this host restarts now, it will start from an older state");
                self.complained = true;
            }
            Ok(()) | Err(_) => {}
        }
        outcome.is_ok()
    }

    fn write_unsaved(&mut self) -> Result<(), LedgerError> {
        if self.unsaved.assignment {
            write(&self.directory.join("assignment.json"), &self.assignment)?;
            self.unsaved.assignment = false;
        }
        if self.unsaved.memory {
            write(&self.directory.join("memory.json"), &self.memory.durable())?;
            self.unsaved.memory = false;
        }
        if self.unsaved.networks {
            write(&self.directory.join("networks.json"), &self.networks)?;
            self.unsaved.networks = false;
        }
        Ok(())
    }
}

/// The ledger, shared by the session that writes it and the loop that reads it. Disk writes can be slow, so they are
/// kept off the async worker threads.
#[derive(Debug, Clone)]
pub struct SharedLedger(Arc<Mutex<Ledger>>);

impl SharedLedger {
    #[must_use]
    pub fn new(ledger: Ledger) -> Self {
        Self(Arc::new(Mutex::new(ledger)))
    }

    /// Locks the ledger for reading, waiting for any change in progress.
    pub async fn lock(&self) -> OwnedMutexGuard<Ledger> {
        Arc::clone(&self.0).lock_owned().await
    }

    /// Changes the ledger on a blocking thread.
    pub async fn change<R: Send + 'static>(&self, change: impl FnOnce(&mut Ledger) -> R + Send + 'static) -> R {
        let mut ledger = self.lock().await;
        let changed = stack_spawn::spawn_blocking(move || change(&mut ledger)).await;
        changed.unwrap_or_else(|error| match error.try_into_panic() {
            Ok(panic) => std::panic::resume_unwind(panic),
            // This only happens when the runtime shuts down, which also ends this task.
            Err(_cancelled) => std::panic::resume_unwind(Box::new("the runtime is shutting down")),
        })
    }
}

/// Reads a document. `None` if it is missing, or damaged and moved aside.
fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, LedgerError> {
    match std::fs::read(path) {
        Ok(bytes) => match decode(path, bytes) {
            Ok(document) => Ok(Some(document)),
            Err(error) => {
                let aside = path.with_extension("json.damaged");
                tracing::error!(path = %path.display(), aside = %aside.display(), error = stack_faults::full_text(&error), "an agent state file is corrupt; continuing without it");
                std::fs::rename(path, &aside).map_err(|source| LedgerError::File {
                    action: "set aside",
                    path: path.to_owned(),
                    source,
                })?;
                Ok(None)
            }
        },
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(LedgerError::File { action: "read", path: path.to_owned(), source }),
    }
}

/// Writes a document. The file is readable only by its owner, because assignments contain credentials.
fn decode<T: DeserializeOwned>(path: &Path, bytes: Vec<u8>) -> std::io::Result<T> {
    Ok(serde_json::from_slice(&stack_keyring::of(path).decrypt(bytes)?)?)
}

fn write<T: Serialize>(path: &Path, value: &T) -> Result<(), LedgerError> {
    let write = || stack_keyring::write(path, serde_json::to_vec(value)?);
    write().map_err(|source| LedgerError::File { action: "write", path: path.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assignment(generation: u64) -> Assignment {
        Assignment {
            node: NodeId::from_bits(1),
            generation,
            tasks: Default::default(),
            registry_credentials: Default::default(),
            networks: Default::default(),
            contents: Default::default(),
            kept_volumes: None,
            unattached_volumes: Default::default(),
            pairings: Default::default(),
        }
    }

    #[test]
    fn secret_contents_are_not_written_to_disk() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let mut ledger = Ledger::open(directory.path(), NodeId::from_bits(1)).expect("opens");
        let id = stack_model::ContentId::of_bytes([7; 32]);
        let reported =
            Assignment { contents: [(id, stack_model::Content(b"hunter2".to_vec()))].into(), ..assignment(7) };
        assert!(ledger.accept(reported.clone()).expect("newer"));
        assert!(ledger.assignment().contents.is_empty());
        let written = std::fs::read_to_string(directory.path().join("assignment.json")).expect("a file");
        assert!(!written.contains("contents"), "{written}");
        assert!(!ledger.accept(reported).expect("the same"), "it is refused as another one of the same generation");
    }

    #[test]
    fn older_assignment_is_rejected_and_a_newer_one_persists() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let node = NodeId::from_bits(1);
        let mut ledger = Ledger::open(directory.path(), node).expect("opens");
        assert!(ledger.accept(assignment(7)).expect("newer"));
        assert!(!ledger.accept(assignment(7)).expect("the same"));
        assert!(matches!(ledger.accept(assignment(6)), Err(LedgerError::Stale { offered: 6, present: 7 })));
        drop(ledger);
        let mut ledger = Ledger::open(directory.path(), node).expect("opens again");
        assert_eq!(ledger.assignment().generation, 7);
        let foreign = Assignment { node: NodeId::from_bits(2), ..assignment(9) };
        assert!(matches!(ledger.accept(foreign), Err(LedgerError::ForeignNode { .. })));
    }

    #[test]
    fn only_dependencies_may_differ_within_a_generation() {
        let with = |image: &str, depends_on: &[&str]| {
            let spec = serde_json::json!({"container": {"image": {"reference": image}}});
            let task = serde_json::json!({
                "service": "shop/web", "slot": {"replica": 1}, "spec": spec, "desired": "running", "depends_on": depends_on,
            });
            let task = serde_json::from_value(task).expect("a task");
            Assignment { tasks: [(stack_model::TaskId::from_bits(3), task)].into(), ..assignment(7) }
        };
        assert!(matches!(is_changed(&with("web", &[]), &with("web", &["db"])), Ok(true)));
        assert!(matches!(is_changed(&with("web", &[]), &with("other", &[])), Err(LedgerError::Stale { .. })));
    }

    #[tokio::test]
    async fn slow_disk_does_not_block_other_tasks() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let ledger = SharedLedger::new(Ledger::open(directory.path(), NodeId::from_bits(1)).expect("opens"));
        let (slow, disk) = std::sync::mpsc::channel();
        let change = ledger.change(move |ledger| {
            disk.recv().expect("the disk answers");
            ledger.accept(assignment(7))
        });
        // Both futures share one thread. If the first blocked it, the second would never run.
        let (accepted, ()) = tokio::join!(change, async move { slow.send(()).expect("somebody waits") });
        assert!(accepted.expect("newer"));
        assert_eq!(ledger.lock().await.assignment().generation, 7);
    }

    #[test]
    fn deferred_memory_takes_effect_and_is_written_with_the_next_save() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let node = NodeId::from_bits(1);
        let mut ledger = Ledger::open(directory.path(), node).expect("opens");
        ledger.remember(Memory::default());
        assert!(ledger.is_saved(), "nothing is new");
        let mut other = Memory::default();
        other.end_with_host([stack_model::TaskId::from_bits(3)]);
        ledger.remember(other.clone());
        assert_eq!((ledger.memory(), ledger.is_saved()), (&other, false));
        let on_disk = |directory: &Path| Ledger::open(directory, node).expect("opens again").memory().clone();
        assert_eq!(on_disk(directory.path()), Memory::default());
        assert!(ledger.save());
        assert_eq!(on_disk(directory.path()), other);
    }

    #[test]
    fn failed_save_takes_effect_and_is_written_later() {
        let parent = tempfile::tempdir().expect("a temporary directory");
        let directory = parent.path().join("agent");
        let node = NodeId::from_bits(1);
        let mut ledger = Ledger::open(&directory, node).expect("opens");
        std::fs::remove_dir(&directory).expect("removed");
        assert!(ledger.accept(assignment(7)).expect("newer"));
        assert_eq!(ledger.assignment().generation, 7);
        assert!(!ledger.save(), "there is no directory");
        std::fs::create_dir(&directory).expect("made");
        assert!(ledger.save());
        assert_eq!(Ledger::open(&directory, node).expect("opens again").assignment().generation, 7);
    }
}
