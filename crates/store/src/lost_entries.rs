//! Detects a log that has lost committed entries, as by a truncated file or an incomplete copy.
//!
//! The log cannot show that by itself: it looks like one with a torn tail. A controller with peers gets the entries again from the leader. The
//! only voter would instead elect itself and serve the older state as the current one.

use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use openraft::StorageHelper;
use openraft::storage::{RaftLogStorage as _, RaftStateMachine as _};
use stack_planner::State;
use tokio::sync::watch;

use crate::OpenStoreError;
use crate::raft::log::LogStore;
use crate::raft::machine::MachineStore;
use crate::raft::types::RaftId;

/// The highest applied revision, in decimal. It is only a lower bound, so it needs no `fsync`.
const APPLIED_FILE: &str = "applied";
const RECORD_INTERVAL: Duration = Duration::from_millis(100);

fn recorded(directory: &Path) -> u64 {
    std::fs::read_to_string(directory.join(APPLIED_FILE)).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

/// Fails if `own` is the only voter, and its log ends before `known_revision` or before the recorded one.
pub(crate) async fn check(
    directory: &Path,
    own: RaftId,
    known_revision: u64,
    log: &mut LogStore,
    machine: &mut MachineStore,
) -> Result<(), OpenStoreError> {
    let expected = known_revision.max(recorded(directory));
    let last = log.get_log_state().await?.last_log_id.max(machine.applied_state().await?.0);
    let last = last.map_or(0, |last| last.index);
    if last >= expected {
        return Ok(());
    }
    let membership = StorageHelper::new(log, machine).get_membership().await.map_err(io::Error::other)?;
    if membership.effective().voter_ids().eq([own]) {
        return Err(OpenStoreError::LostEntries { directory: directory.to_owned(), last, expected });
    }
    Ok(())
}

/// Records the applied revision until the store stops.
pub(crate) async fn record_applied(directory: PathBuf, mut state: watch::Receiver<Arc<State>>) {
    let result: io::Result<()> = async {
        let mut highest = recorded(&directory);
        let path = directory.join(APPLIED_FILE);
        let file = Arc::new(OpenOptions::new().create(true).truncate(false).write(true).mode(0o600).open(path)?);
        while let Ok(revision) = state.wait_for(|state| state.revision > highest).await.map(|state| state.revision) {
            highest = revision;
            let file = Arc::clone(&file);
            // In place, because ext4 flushes a file that is truncated or replaced.
            let write = move || file.write_all_at(format!("{revision:020}\n").as_bytes(), 0);
            stack_spawn::spawn_blocking(write).await.map_err(io::Error::other)??;
            tokio::time::sleep(RECORD_INTERVAL).await;
        }
        Ok(())
    }
    .await;
    if let Err(error) = result {
        tracing::warn!(error = stack_api::error::full_text(&error), "could not record the applied revision");
    }
}
