//! Pure. Finds the migrations that the rollback of an atomic release stops. The leader starts that one, so no response has a warning.

use std::collections::{BTreeMap, BTreeSet};

use stack_api::views::{ServiceView, StackStatus};
use stack_model::{DesiredState, Phase, ServiceKey, TaskId};

#[derive(Default)]
pub struct RunningJobs {
    /// A rollback may remove the service of a task, and the task with it.
    tasks: BTreeMap<TaskId, ServiceKey>,
    jobs: BTreeSet<ServiceKey>,
    reported: BTreeSet<ServiceKey>,
}

impl RunningJobs {
    pub fn observe(&mut self, status: &StackStatus) {
        let is_job =
            |service: &&ServiceView| service.job.is_some() || service.pre_start_of.is_some() || service.skipped;
        self.jobs.extend(status.services.iter().filter(is_job).map(|service| service.key.clone()));
        for task in &status.tasks {
            if task.exit_code == Some(0) || task.phase == Phase::Failed {
                self.tasks.remove(&task.id);
            } else if task.pid.is_some() {
                self.tasks.insert(task.id, task.service.clone());
            }
        }
    }

    /// A warning for each job that has been stopped, once.
    pub fn take_stopped(&mut self, status: &StackStatus) -> Vec<String> {
        let continues =
            |id: &TaskId| status.tasks.iter().any(|task| task.id == *id && task.desired == DesiredState::Running);
        let stopped = self.tasks.iter().filter(|(id, job)| self.jobs.contains(job) && !continues(id));
        let warning = |(_, job)| {
            format!("the rollback stops the job {job}, so its work may be incomplete: see `stack logs {job}`")
        };
        stopped.filter(|(_, job)| self.reported.insert((*job).clone())).map(warning).collect()
    }
}
