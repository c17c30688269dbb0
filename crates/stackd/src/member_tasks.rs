//! The background tasks of a cluster member. They end with the membership, while the engine and local sockets keep
//! running.

use std::time::Duration;

use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

#[derive(Default)]
pub struct MemberTasks {
    stop: Mutex<CancellationToken>,
    tracker: TaskTracker,
}

impl MemberTasks {
    /// Cancelled when the current membership or the daemon ends.
    pub fn token(&self) -> CancellationToken {
        self.stop.lock().clone()
    }

    /// Spawns a member task, which must exit when [`Self::token`] is cancelled.
    pub fn spawn(&self, task: impl Future + Send + 'static) {
        self.tracker.spawn(stack_spawn::boxed(task.map(drop)));
    }

    /// Cancels the member tasks. Returns whether all of them ended in time.
    pub async fn stop(&self, timeout: Duration) -> bool {
        self.token().cancel();
        self.tracker.close();
        tokio::time::timeout(timeout, self.tracker.wait()).await.is_ok()
    }

    /// Prepares for the next membership.
    pub fn reset(&self) {
        *self.stop.lock() = CancellationToken::new();
    }
}
