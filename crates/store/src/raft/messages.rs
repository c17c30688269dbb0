//! Pure. The JSON messages whose types have changed in openraft since controllers of earlier releases were built.

use openraft::raft::{AppendError, AppendResult, VoteRequest};
use serde::{Deserialize, Serialize};

use super::types::{LogId, Types, Vote};

#[derive(Debug, Serialize, Deserialize)]
pub enum AppendResponse {
    Success,
    PartialSuccess(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

impl AppendResponse {
    /// `last` is the id of the request's last entry, or else its `prev_log_id`.
    pub fn new(result: AppendResult<Types>, last: Option<LogId>) -> Self {
        match result {
            Ok(matched) if matched == last => Self::Success,
            Ok(matched) => Self::PartialSuccess(matched),
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }

    /// `None` for a conflict at the start of the log, which no follower can have.
    pub fn into_result(self, previous: Option<LogId>, last: Option<LogId>) -> Option<AppendResult<Types>> {
        Some(match self {
            Self::Success => Ok(last),
            Self::PartialSuccess(matched) => Ok(matched),
            Self::Conflict => Err(AppendError::Conflict { log_id: previous?, hint: None }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct VoteMessage {
    vote: Vote,
    last_log_id: Option<LogId>,
    /// Earlier releases have only this flag.
    #[serde(default)]
    leadership_transfer: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    leadership_transfer_from: Option<Vote>,
}

impl From<VoteRequest<Types>> for VoteMessage {
    fn from(VoteRequest { vote, last_log_id, leadership_transfer_from }: VoteRequest<Types>) -> Self {
        Self { vote, last_log_id, leadership_transfer: leadership_transfer_from.is_some(), leadership_transfer_from }
    }
}

impl VoteMessage {
    /// A transfer that names no leader is taken for one by the leader of `own`, the receiver's vote.
    pub fn into_request(self, own: Vote) -> VoteRequest<Types> {
        let leadership_transfer_from = self.leadership_transfer_from.or(self.leadership_transfer.then_some(own));
        VoteRequest { vote: self.vote, last_log_id: self.last_log_id, leadership_transfer_from }
    }
}
