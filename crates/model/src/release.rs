//! Pure. Releases: the changes of a stack, each with an outcome that the leader decides.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::files::FileKind;
use crate::time::Timestamp;

/// The message of a [`ReleaseKind::FileUpdate`], by which a client finds the releases for one file.
#[must_use]
pub fn file_update_message(kind: FileKind, name: &str) -> String {
    format!("new content of {kind} {name}")
}

/// What started a release.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReleaseKind {
    /// A deploy of stack files.
    #[default]
    Deploy,
    /// An update of individual services, such as `docker service update`.
    Edit,
    /// A return to an earlier release.
    Rollback,
    /// Another attempt at a failed release.
    Retry,
    /// A timed `pull_policy` found a new digest.
    ImageUpdate,
    /// An external secret or config got new content.
    FileUpdate,
}

/// The result of a release. It leaves `InProgress` once, and never changes again.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReleaseOutcome {
    /// Not decided yet.
    #[default]
    InProgress,
    /// All its tasks were ready at the same time, and all its jobs completed.
    Succeeded,
    /// It failed, and some of its tasks may still run.
    Failed,
    /// It failed or was aborted, and its services returned to their previous versions.
    RolledBack,
    /// Another release started before it was decided.
    Superseded,
}

impl ReleaseOutcome {
    /// Whether the release is known not to work.
    #[must_use]
    pub const fn is_failure(self) -> bool {
        matches!(self, Self::Failed | Self::RolledBack)
    }
}

impl fmt::Display for ReleaseOutcome {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::InProgress => "in progress",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::RolledBack => "rolled back",
            Self::Superseded => "superseded",
        })
    }
}

/// An operator's intervention in a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RolloutAction {
    /// Replace no further tasks.
    Pause,
    /// Continue a paused rollout, or retry a failed one.
    Resume,
    /// Accept the canaries, and update the remaining tasks.
    Promote,
    /// Give up the release, and roll back to the last successful one.
    Abort,
}

/// A lock that rejects new releases of a stack, and its removal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StackLock {
    /// The operator who set it.
    pub by: Option<String>,
    /// Shown to everyone whose change is rejected.
    pub reason: String,
    /// When it was set.
    pub since: Timestamp,
}

impl fmt::Display for StackLock {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "locked by {}: {}", self.by.as_deref().unwrap_or("an operator"), self.reason)
    }
}
