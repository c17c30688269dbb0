//! openraft's state machine interface: applies entries in order, writes snapshots.
//!
//! A [`Machine`] interprets the entries. Its state is in memory; the log and the last snapshot are on disk.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::EntryPayload;
use openraft::RaftSnapshotBuilder;
use openraft::storage::{EntryResponder, RaftStateMachine, Snapshot};

use super::snapshot::{self, SnapshotFile};
use super::types::{LogId, Outcome, SnapshotMeta, StoredMembership, Types};

/// A committed entry cannot be applied. This controller must stop rather than skip it.
#[derive(Debug, thiserror::Error)]
#[error("entry {index} cannot be read: was it written by a newer version?")]
pub struct ApplyEntryError {
    pub index: u64,
    #[source]
    pub source: serde_json::Error,
}

/// Serializes the state as of the closure's creation.
pub type WriteSnapshot = Box<dyn FnOnce(&mut dyn io::Write) -> io::Result<()> + Send + Sync>;

/// Decodes a snapshot into the successor of a machine, which has the same watchers.
pub type ReadSnapshot = Box<dyn FnOnce(&[u8]) -> Result<Box<dyn Machine>, serde_json::Error> + Send>;

/// The replicated state machine. The same entries in the same order must produce the same state everywhere.
pub trait Machine: Send + Sync + 'static {
    /// Applies one entry and returns the result for its proposer.
    ///
    /// # Errors
    /// Fails if this version cannot decode the entry.
    fn apply(&mut self, index: u64, payload: &[u8]) -> Result<Bytes, ApplyEntryError>;

    /// Publishes the state to watchers after a batch of entries.
    fn publish(&mut self);

    /// Captures the current state. Called between entries, so it must be cheap; the returned closure runs on another
    /// thread.
    fn snapshot(&self) -> WriteSnapshot;

    /// The returned closure may run on another thread.
    fn restorer(&self) -> ReadSnapshot;
}

/// The state machine and its Raft metadata.
pub struct MachineStore {
    machine: Box<dyn Machine>,
    directory: Arc<PathBuf>,
    applied: Option<LogId>,
    membership: StoredMembership,
}

impl fmt::Debug for MachineStore {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("MachineStore").field("applied", &self.applied).finish_non_exhaustive()
    }
}

/// Why the last snapshot cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum OpenMachineError {
    /// The file is unreadable or corrupt.
    #[error("cannot read the last snapshot in {}", directory.display())]
    Snapshot {
        directory: PathBuf,
        #[source]
        source: io::Error,
    },
    /// The file is intact, but this version cannot decode it.
    #[error("cannot decode the snapshot {}: was it written by a newer version?", path.display())]
    Restore {
        path: PathBuf,
        #[source]
        source: serde_json::Error,
    },
}

impl MachineStore {
    /// Loads the last snapshot from a directory, creating the directory if needed.
    pub fn open(directory: &Path, mut machine: Box<dyn Machine>) -> Result<Self, OpenMachineError> {
        let rejected = |source| OpenMachineError::Snapshot { directory: directory.to_owned(), source };
        let (mut applied, mut membership) = (None, StoredMembership::default());
        snapshot::prepare(directory).map_err(rejected)?;
        if let Some(file) = snapshot::latest(directory).map_err(rejected)? {
            let (meta, body) = file.read().map_err(rejected)?;
            machine = machine.restorer()(&body)
                .map_err(|source| OpenMachineError::Restore { path: file.path().to_owned(), source })?;
            (applied, membership) = (meta.last_log_id, meta.last_membership);
            machine.publish();
        }
        Ok(Self { machine, directory: Arc::new(directory.to_owned()), applied, membership })
    }

    /// Direct access to the machine, for use while Raft is not running.
    pub(super) fn machine(&mut self) -> &mut dyn Machine {
        &mut *self.machine
    }
}

/// Builds one snapshot while entries continue to be applied.
pub struct SnapshotBuilder {
    meta: SnapshotMeta,
    write: Option<WriteSnapshot>,
    directory: Arc<PathBuf>,
}

impl RaftSnapshotBuilder<Types> for SnapshotBuilder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<super::types::Snapshot, io::Error> {
        let write = self.write.take().ok_or_else(|| io::Error::other("a snapshot builder can be used only once"))?;
        let (meta, directory) = (self.meta.clone(), Arc::clone(&self.directory));
        let file = stack_spawn::spawn_blocking(move || snapshot::write(&directory, &meta, write))
            .await
            .map_err(io::Error::other)??;
        Ok(Snapshot { meta: self.meta.clone(), snapshot: file })
    }
}

impl RaftStateMachine<Types> for MachineStore {
    type SnapshotData = SnapshotFile;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + openraft::OptionalSend,
    {
        let mut responses = Vec::new();
        while let Some(next) = entries.next().await {
            let (entry, responder) = next?;
            let outcome = match entry.payload {
                EntryPayload::Blank => Bytes::new(),
                EntryPayload::Normal(payload) => {
                    self.machine.apply(entry.log_id.index, &payload.0).map_err(io::Error::other)?
                }
                EntryPayload::Membership(membership) => {
                    self.membership = StoredMembership::new(Some(entry.log_id), membership);
                    Bytes::new()
                }
            };
            self.applied = Some(entry.log_id);
            responses.extend(responder.map(|responder| (responder, outcome)));
        }
        // Publish before responding, so that a proposer can read its own write.
        self.machine.publish();
        for (responder, outcome) in responses {
            responder.send(Outcome(outcome));
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self::SnapshotBuilder {
        SnapshotBuilder {
            meta: SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() },
            write: Some(self.machine.snapshot()),
            directory: Arc::clone(&self.directory),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotFile) -> Result<(), io::Error> {
        let (meta, directory, restore) = (meta.clone(), Arc::clone(&self.directory), self.machine.restorer());
        let (meta, machine) = stack_spawn::spawn_blocking(move || {
            let (_, body) = snapshot.read()?;
            snapshot::keep(&directory, &meta, &snapshot)?;
            Ok::<_, io::Error>((meta, restore(&body).map_err(io::Error::other)?))
        })
        .await
        .map_err(io::Error::other)??;
        self.machine = machine;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership;
        self.machine.publish();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<super::types::Snapshot>, io::Error> {
        let directory = Arc::clone(&self.directory);
        stack_spawn::spawn_blocking(move || {
            let Some(file) = snapshot::latest(&directory)? else { return Ok(None) };
            let meta = file.read_meta()?;
            Ok(Some(Snapshot { meta, snapshot: file }))
        })
        .await
        .map_err(io::Error::other)?
    }
}
