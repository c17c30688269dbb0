//! Detects a log that has lost committed entries, as by a truncated file or an incomplete copy.
//!
//! The log cannot show that by itself: it looks like one with a torn tail. Raft's elections assume that no voter forgets an entry, so its
//! controller could elect one that lacks the entries too, or itself, and serve the older state as the current one.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use openraft::StorageHelper;
use openraft::async_runtime::WatchReceiver as _;
use openraft::storage::{RaftLogStorage as _, RaftStateMachine as _};
use stack_planner::State;
use tokio::sync::watch;

use crate::OpenStoreError;
use crate::raft::Raft;
use crate::raft::log::LogStore;
use crate::raft::machine::MachineStore;
use crate::raft::types::{Committed, RaftId};

/// One [`Record`]. It is only a lower bound, so it needs no `fsync`.
const APPLIED_FILE: &str = "applied";
const RECORD_INTERVAL: Duration = Duration::from_millis(100);

/// The last entry that this controller has applied.
#[derive(Default)]
struct Record {
    entry: Committed,
    /// An emptied log has no membership that would show it.
    is_only_voter: bool,
}

impl Record {
    fn read(directory: &Path) -> Self {
        let text = std::fs::read_to_string(directory.join(APPLIED_FILE)).unwrap_or_default();
        match text.split_whitespace().map(str::parse).collect::<Result<Vec<u64>, _>>().as_deref() {
            Ok(&[index, term, only]) => Self { entry: Committed { term, index }, is_only_voter: only == 1 },
            Ok(_) | Err(_) => Self::default(),
        }
    }

    /// Has a fixed length, so that it can be overwritten in place: ext4 flushes a file that is truncated or replaced.
    fn line(&self) -> String {
        format!("{:020} {:020} {}\n", self.entry.index, self.entry.term, u8::from(self.is_only_voter))
    }
}

/// The committed position that the log does not reach, by `known_revision` or by the record. Fails if there is no other voter to get it from.
pub(crate) async fn missing(
    directory: &Path,
    own: RaftId,
    known_revision: u64,
    log: &mut LogStore,
    machine: &mut MachineStore,
) -> Result<Option<Committed>, OpenStoreError> {
    let record = Record::read(directory);
    let committed = Committed { index: known_revision.max(record.entry.index), ..record.entry };
    let last = log.get_log_state().await?.last_log_id.max(machine.applied_state().await?.0);
    if committed.is_reached_by(last) {
        return Ok(None);
    }
    let (last, expected) = (last.map_or(0, |last| last.index), committed.index);
    let membership = StorageHelper::new(log, machine).get_membership().await.map_err(io::Error::other)?;
    let voters: Vec<RaftId> = membership.effective().voter_ids().collect();
    if voters == [own] || (voters.is_empty() && record.is_only_voter) {
        return Err(OpenStoreError::LostEntries { directory: directory.to_owned(), last, expected });
    }
    // A log may lag behind the assignment without any loss.
    if last < record.entry.index {
        tracing::warn!(last, expected, "the Raft log has lost entries: waiting for a controller that has them");
    }
    Ok(Some(committed))
}

/// Lets this controller stand for election once its log reaches `committed`.
pub(crate) async fn enable_elections_at(raft: Raft, committed: Committed) {
    let mut metrics = raft.data_metrics();
    while !committed.is_reached_by(metrics.borrow_watched().last_log) {
        if metrics.changed().await.is_err() {
            return;
        }
    }
    raft.runtime_config().elect(true);
}

/// Records the applied revision until the store stops.
pub(crate) async fn record_applied(
    directory: PathBuf,
    raft: Raft,
    own: RaftId,
    mut state: watch::Receiver<Arc<State>>,
) {
    let result: io::Result<()> = async {
        let mut highest = Record::read(&directory).entry.index;
        let path = directory.join(APPLIED_FILE);
        let file = Arc::new(OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(path)?);
        while let Ok(index) = state.wait_for(|state| state.revision > highest).await.map(|state| state.revision) {
            highest = index;
            let Ok(metrics) = raft.wait(None).applied_index_at_least(Some(index), "the record").await else { break };
            let term = metrics.last_applied.map_or(0, |last| last.leader_id.term);
            let is_only_voter = metrics.membership_config.voter_ids().eq([own]);
            let (file, line) = (Arc::clone(&file), Record { entry: Committed { term, index }, is_only_voter }.line());
            stack_spawn::spawn_blocking(move || file.write_all_at(line.as_bytes(), 0))
                .await
                .map_err(io::Error::other)??;
            tokio::time::sleep(RECORD_INTERVAL).await;
        }
        Ok(())
    }
    .await;
    if let Err(error) = result {
        tracing::warn!(error = stack_api::error::full_text(&error), "could not record the applied revision");
    }
}
