//! The state of a stopped controller: read in full, and written as the start of a new Raft group.

use std::path::Path;

use stack_planner::State;

use super::directory_of;
use super::machine::StateMachine;
use crate::raft::renewed::{self, SalvageError};
use crate::raft::types::{Member, RaftId};

/// Reads a stopped controller's whole state.
pub async fn read(state_directory: &Path, raft_id: RaftId) -> Result<State, SalvageError> {
    let (machine, state) = StateMachine::new();
    renewed::salvage(&directory_of(state_directory, raft_id), Box::new(machine)).await?;
    let state = state.borrow().as_ref().clone();
    Ok(state)
}

/// Writes a state for a controller that is the only voter.
pub async fn write(state_directory: &Path, raft_id: RaftId, member: Member, state: &State) -> Result<(), SalvageError> {
    let bytes = serde_json::to_vec(state).map_err(std::io::Error::other)?;
    renewed::begin(&directory_of(state_directory, raft_id), raft_id, member, state.revision, &bytes).await
}
