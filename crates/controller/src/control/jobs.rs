//! The long work of a step, such as a copy or a delivery: one task for each key.

use tokio::task::{AbortHandle, JoinError, JoinSet};

/// Dropping it cancels all jobs.
pub(super) struct Jobs<Key, Output = ()> {
    tasks: JoinSet<Output>,
    running: Vec<(Key, AbortHandle)>,
}

impl<Key, Output> Default for Jobs<Key, Output> {
    fn default() -> Self {
        Self { tasks: JoinSet::new(), running: Vec::new() }
    }
}

/// Returns only if the task was cancelled.
pub(super) fn resume_panic(error: JoinError) -> JoinError {
    match error.try_into_panic() {
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(cancelled) => cancelled,
    }
}

impl<Key: PartialEq + Clone, Output: Send + 'static> Jobs<Key, Output> {
    pub(super) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.running.iter().map(|(key, _)| key)
    }

    /// Does nothing while the key has a job.
    pub(super) fn start<Job: Future<Output = Output> + Send + 'static>(
        &mut self,
        key: Key,
        job: impl FnOnce(Key) -> Job,
    ) {
        if self.running.iter().all(|(other, _)| *other != key) {
            self.running.push((key.clone(), self.tasks.spawn(job(key))));
        }
    }

    /// Starts the missing jobs, and cancels those that are no longer desired.
    pub(super) fn reconcile<Job: Future<Output = Output> + Send + 'static>(
        &mut self,
        desired: Vec<Key>,
        job: impl Fn(Key) -> Job,
    ) {
        self.running.extract_if(.., |(key, _)| !desired.contains(key)).for_each(|(_, task)| task.abort());
        desired.into_iter().for_each(|key| self.start(key, &job));
    }

    /// Waits for the end of a job, and frees its key. The panic of a job becomes that of the caller. Cancel-safe.
    pub(super) async fn ended(&mut self) -> Output {
        while let Some(result) = self.tasks.join_next_with_id().await {
            if let Ok((id, output)) = result.map_err(resume_panic) {
                self.running.retain(|(_, task)| task.id() != id);
                return output;
            }
        }
        std::future::pending().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    #[should_panic(expected = "job 2")]
    async fn only_a_desired_job_runs_and_its_panic_reaches_the_step() {
        let mut jobs = Jobs::<u8>::default();
        for key in [1, 2] {
            jobs.reconcile(vec![key], |key| async move { panic!("job {key}") });
        }
        jobs.ended().await;
    }
}
