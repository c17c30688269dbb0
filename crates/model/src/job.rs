//! Pure. Scheduled jobs and their runs.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::schedule::ZonedSchedule;
use crate::time::{Milliseconds, Timestamp};

/// When a job runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct JobSchedule {
    /// A cron pattern with five fields.
    pub cron: String,
    /// An IANA time zone such as `Europe/Berlin`. Defaults to UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timezone: Option<String>,
    /// What happens if a run is due while the previous one is active.
    #[serde(default)]
    pub concurrency: Concurrency,
    /// What happens to runs that were due while the cluster had no leader or the job was stopped.
    #[serde(default)]
    pub missed_fires: MissedFires,
    /// A run is stopped after this time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Milliseconds>,
}

impl JobSchedule {
    /// The due times. `None` if the pattern or the time zone is invalid.
    #[must_use]
    pub fn times(&self) -> Option<ZonedSchedule> {
        ZonedSchedule::new(&self.cron, self.timezone.as_deref())
    }
}

/// What happens if a run is due while the previous one is active. Runs never overlap.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Concurrency {
    /// The new run is skipped.
    #[default]
    Forbid,
    /// One run starts when the previous one has ended.
    Queue,
}

/// What happens to runs that could not start in time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum MissedFires {
    /// One run makes up for all of them.
    #[default]
    One,
    /// They are skipped.
    Skip,
}

/// One run of a scheduled job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JobRun {
    /// The revision that started or skipped it.
    pub id: u64,
    /// The time that it was scheduled for. `None` if it was started manually.
    pub due: Option<Timestamp>,
    /// When it started or was skipped.
    pub started_at: Timestamp,
    /// `None` while it is running.
    pub ended_at: Option<Timestamp>,
    /// Its result so far.
    pub outcome: RunOutcome,
    /// Why it did not succeed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The result of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RunOutcome {
    /// It has not ended.
    Running,
    /// All its tasks exited with code 0.
    Succeeded,
    /// A task failed, or the job was stopped.
    Failed,
    /// It was stopped after its timeout.
    TimedOut,
    /// It was never started.
    Skipped,
}

impl fmt::Display for RunOutcome {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Running => "running",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::TimedOut => "timed out",
            Self::Skipped => "skipped",
        })
    }
}
