//! The planner's state as a Raft state machine: commands are JSON for `planner::apply`.

use std::io::{BufWriter, Write as _};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use stack_model::{Origin, ProposalId, RequestId, Timestamp};
use stack_planner::{Applied, Command, Entry, Rejected, State};
use tokio::sync::watch;

use crate::raft::machine::{ApplyEntryError, Machine, ReadSnapshot, WriteSnapshot};
use crate::raft::snapshot::BUFFER_BYTES;

/// The payload of a log entry.
#[derive(Debug, Serialize, Deserialize)]
struct Proposal {
    /// Cluster time, set by the leader. A leader on an older release keeps the time set by the controller that received
    /// the request.
    time: Timestamp,
    /// The user request that caused this entry.
    #[serde(default)]
    request: Option<RequestId>,
    /// The deduplication id, which stays the same across retries.
    #[serde(default)]
    proposal: Option<ProposalId>,
    /// For a deploy, the location of the stack's files. Kept outside the command, because older controllers parse
    /// commands strictly.
    #[serde(default)]
    origin: Option<Origin>,
    /// The requester.
    #[serde(default)]
    by: Option<String>,
    command: Command,
}

/// The metadata that accompanies a command.
#[derive(Debug, Default)]
pub(super) struct Cause<'a> {
    pub(super) request: Option<RequestId>,
    pub(super) proposal: Option<ProposalId>,
    pub(super) origin: Option<&'a Origin>,
    pub(super) by: Option<&'a str>,
}

/// Encodes a command for replication.
pub(super) fn encode(time: Timestamp, cause: &Cause<'_>, command: &Command) -> Result<Bytes, serde_json::Error> {
    #[derive(Serialize)]
    struct Borrowed<'command> {
        time: Timestamp,
        #[serde(skip_serializing_if = "Option::is_none")]
        request: Option<&'command RequestId>,
        #[serde(skip_serializing_if = "Option::is_none")]
        proposal: Option<ProposalId>,
        #[serde(skip_serializing_if = "Option::is_none")]
        origin: Option<&'command Origin>,
        #[serde(skip_serializing_if = "Option::is_none")]
        by: Option<&'command str>,
        command: &'command Command,
    }
    let Cause { request, proposal, origin, by } = cause;
    let proposal = Borrowed { time, request: request.as_ref(), proposal: *proposal, origin: *origin, by: *by, command };
    serde_json::to_vec(&proposal).map(Bytes::from)
}

/// Replaces the time of an encoded command without reparsing it. [`encode`] writes the time first, and the rest may be
/// large.
pub(super) fn stamped(payload: Bytes, time: Timestamp) -> Bytes {
    const BEFORE: &[u8] = br#"{"time":"#;
    let Some(rest) = payload.strip_prefix(BEFORE) else { return payload };
    let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let (_, rest) = rest.split_at(digits);
    [BEFORE, time.0.to_string().as_bytes(), rest].concat().into()
}

/// Decodes the state machine's result.
pub(super) fn decode_outcome(bytes: &[u8]) -> Result<Result<Applied, Rejected>, serde_json::Error> {
    serde_json::from_slice(bytes)
}

/// The state and its watchers.
pub(super) struct StateMachine {
    state: State,
    published: watch::Sender<Arc<State>>,
}

impl StateMachine {
    pub(super) fn new() -> (Self, watch::Receiver<Arc<State>>) {
        let (published, receiver) = watch::channel(Arc::default());
        (Self { state: State::default(), published }, receiver)
    }
}

impl Machine for StateMachine {
    fn apply(&mut self, index: u64, payload: &[u8]) -> Result<Bytes, ApplyEntryError> {
        let unreadable = |source| ApplyEntryError { index, source };
        let Proposal { time, request, proposal, origin, by, command } =
            serde_json::from_slice(payload).map_err(unreadable)?;
        let kind = command.kind();
        let entry = Entry { revision: index, time, request, proposal, origin, by };
        let outcome = stack_planner::apply(&mut self.state, entry, command);
        match &outcome {
            Ok(applied) => tracing::debug!(index, kind, changed = applied.changed, "applied"),
            Err(rejected) => tracing::debug!(index, kind, reason = %rejected, "refused"),
        }
        serde_json::to_vec(&outcome).map(Bytes::from).map_err(unreadable)
    }

    fn publish(&mut self) {
        if self.published.borrow().revision != self.state.revision {
            self.published.send_replace(Arc::new(self.state.clone()));
        }
    }

    fn snapshot(&self) -> WriteSnapshot {
        let state = self.state.clone();
        Box::new(move |body| {
            let mut buffered = BufWriter::with_capacity(BUFFER_BYTES, body);
            serde_json::to_writer(&mut buffered, &state)?;
            buffered.flush()
        })
    }

    fn restorer(&self) -> ReadSnapshot {
        let published = self.published.clone();
        Box::new(|bytes| Ok(Box::new(Self { state: serde_json::from_slice(bytes)?, published })))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stamping_changes_only_the_time_of_a_command() {
        let command = Command::RemoveNetwork { name: "{\"time\":5".to_owned() };
        let cause = Cause { request: "abc".parse().ok(), proposal: Some(ProposalId::from_bits(7)), ..Cause::default() };
        let payload = encode(Timestamp(1), &cause, &command).unwrap();
        let stamped = stamped(payload, Timestamp(1_000_000));
        assert_eq!(stamped, encode(Timestamp(1_000_000), &cause, &command).unwrap());
    }
}
