//! Bodies of the routes for jobs.

use serde::{Deserialize, Serialize};
use stack_model::job::{JobRun, JobSchedule};
use stack_model::{ServiceKey, TaskId, Timestamp};
use utoipa::ToSchema;

/// A scheduled job and its recent runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ScheduledJobView {
    /// `stack/service`.
    pub key: ServiceKey,
    /// When it runs.
    pub schedule: JobSchedule,
    /// The next due time. `None` while the job is stopped.
    pub next: Option<Timestamp>,
    /// Oldest first.
    pub runs: Vec<JobRunView>,
}

/// One run of a scheduled job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JobRunView {
    /// Its times and outcome.
    pub run: JobRun,
    /// Those of its tasks that are still kept, with their logs.
    pub tasks: Vec<TaskId>,
}

/// `POST /v1/jobs/run`. The revision in the response is the id of the run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RunJobRequest {
    /// A scheduled job, as `stack/service`.
    pub service: ServiceKey,
}
