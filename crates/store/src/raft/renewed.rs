//! Starts a new Raft group from one controller's state. The previous members cannot take part, because the new group
//! does not know their ids.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use openraft::impls::leader_id_adv::LeaderId;
use openraft::storage::{RaftLogStorage as _, RaftStateMachine as _};
use openraft::{EntryPayload, Membership, RaftLogReader as _};

use super::log::{LogStore, OpenLogError};
use super::machine::{Machine, MachineStore, OpenMachineError};
use super::snapshot;
use super::types::{LogId, Member, RaftId, SnapshotMeta, StoredMembership, Vote};

/// The first term of a new group. The previous group's terms are irrelevant.
const FIRST_TERM: u64 = 1;

/// Why the state of a stopped controller cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum SalvageError {
    #[error("cannot open the Raft log")]
    Log(#[from] OpenLogError),
    #[error(transparent)]
    Machine(#[from] OpenMachineError),
    /// An entry cannot be read or applied.
    #[error("cannot apply the entries of the Raft log")]
    Entries(#[from] io::Error),
}

/// Applies a stopped controller's last snapshot and all later entries to a machine. No entry is skipped, because the
/// last ones may be committed without this controller knowing it.
pub async fn salvage(directory: &Path, machine: Box<dyn Machine>) -> Result<(), SalvageError> {
    let mut machine = MachineStore::open(&directory.join("snapshots"), machine)?;
    let (applied, _) = machine.applied_state().await?;
    let mut log = LogStore::open(&directory.join("log"))?;
    let next = applied.map_or(0, |applied| applied.index + 1);
    let entries = log.try_get_log_entries(next..).await;
    log.close().await;
    for entry in entries? {
        if let EntryPayload::Normal(payload) = entry.payload {
            machine.machine().apply(entry.log_id.index, &payload.0).map_err(io::Error::other)?;
        }
    }
    machine.machine().publish();
    Ok(())
}

/// Writes a state as the start of a new single-member Raft group. `revision` is the index of its last entry.
pub async fn begin(
    directory: &Path,
    own: RaftId,
    member: Member,
    revision: u64,
    state: &[u8],
) -> Result<(), SalvageError> {
    let leader_id = LeaderId { term: FIRST_TERM, node_id: own };
    let last = LogId { leader_id, index: revision };
    let members =
        Membership::new(vec![BTreeSet::from([own])], BTreeMap::from([(own, member)])).map_err(io::Error::other)?;
    let meta = SnapshotMeta { last_log_id: Some(last), last_membership: StoredMembership::new(Some(last), members) };
    let snapshots = directory.join("snapshots");
    snapshot::prepare(&snapshots)?;
    snapshot::write(&snapshots, &meta, |body| body.write_all(state))?;
    let mut log = LogStore::open(&directory.join("log"))?;
    let written = async {
        log.save_vote(&Vote::new(FIRST_TERM, own)).await?;
        log.purge(last).await
    };
    let written = written.await;
    log.close().await;
    Ok(written?)
}
