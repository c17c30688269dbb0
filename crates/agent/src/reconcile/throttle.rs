//! Bounds the number of steps that run at once, so that an assignment of thousands of tasks does not exhaust memory and threads.

use std::time::Duration;

use tokio::sync::Semaphore;

use crate::reconcile::plan::Step;

const STEPS_PER_CPU: usize = 8;
/// A step that takes longer is waiting rather than working, for example for a registry or a hook. It stops counting, so that a few
/// stuck steps cannot block all others.
const MAX_PERMIT_TIME: Duration = Duration::from_secs(10);

/// Each kind of step has its own queue, so that a restart does not wait behind the creation of all other containers.
#[derive(Debug)]
pub(super) struct Throttle {
    pulls: Semaphore,
    creations: Semaphore,
    starts: Semaphore,
    removals: Semaphore,
    max_permit_time: Duration,
}

impl Throttle {
    pub(super) fn new(cpus: usize) -> Self {
        let [pulls, creations, starts, removals] = [(); 4].map(|()| Semaphore::new(cpus * STEPS_PER_CPU));
        Self { pulls, creations, starts, removals, max_permit_time: MAX_PERMIT_TIME }
    }

    /// Calls `execute` when it is the step's turn. Its future is not allocated before that.
    pub(super) async fn run<F: Future>(&self, step: &Step, execute: impl FnOnce() -> F) -> F::Output {
        let permit = match step {
            Step::Pull { .. } => self.pulls.acquire().await.ok(),
            Step::Create { .. } => self.creations.acquire().await.ok(),
            Step::Start { .. } => self.starts.acquire().await.ok(),
            Step::Remove { .. } => self.removals.acquire().await.ok(),
            // It mostly waits for the container.
            Step::Stop { .. } => None,
        };
        let mut execution = Box::pin(execute());
        if let Ok(output) = tokio::time::timeout(self.max_permit_time, &mut execution).await {
            return output;
        }
        drop(permit);
        execution.await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use stack_model::TaskId;
    use tokio::sync::Barrier;

    use super::*;

    const STEP: Step = Step::Remove { task: TaskId::from_bits(1), container: String::new() };

    #[tokio::test]
    async fn only_some_steps_run_at_once() {
        let (throttle, step) = (Throttle { max_permit_time: Duration::from_secs(3600), ..Throttle::new(1) }, STEP);
        let running = AtomicUsize::new(0);
        let execute = || async {
            let count = running.fetch_add(1, Ordering::Relaxed) + 1;
            tokio::task::yield_now().await;
            running.fetch_sub(1, Ordering::Relaxed);
            count
        };
        let counts = futures::future::join_all((0..20).map(|_| throttle.run(&step, execute))).await;
        assert_eq!(counts.into_iter().max(), Some(STEPS_PER_CPU));
    }

    #[tokio::test]
    async fn stuck_steps_do_not_block_the_others() {
        let (throttle, step) = (Throttle { max_permit_time: Duration::from_millis(1), ..Throttle::new(1) }, STEP);
        let barrier = Barrier::new(100);
        let all = futures::future::join_all((0..100).map(|_| throttle.run(&step, || barrier.wait())));
        assert!(tokio::time::timeout(Duration::from_secs(120), all).await.is_ok());
    }
}
