//! Threads for the sessions of a large cluster. On the daemon's runtime, their requests would delay Raft's heartbeats, and each election
//! would add the handshakes of all nodes to the load.

use std::num::NonZero;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Handle, Runtime};

/// The connections that a listener serves on the daemon's runtime. Smaller clusters need no further threads.
pub(super) const MAX_UNCROWDED: usize = 128;
const MAX_THREADS: usize = 8;
/// A new connection that has waited this long for a thread is closed. Its client would give up during the handshake, and the work is
/// better spent on the sessions that exist.
const MAX_QUEUE_TIME: Duration = Duration::from_millis(500);

/// The threads start with the first use.
#[derive(Default)]
pub(super) struct Crowd(OnceLock<Option<Runtime>>);

impl Crowd {
    /// `None` if the threads cannot be started.
    pub(super) fn handle(&self) -> Option<&Handle> {
        let start = || {
            let threads = std::thread::available_parallelism().map_or(1, NonZero::get).min(MAX_THREADS);
            let runtime =
                Builder::new_multi_thread().worker_threads(threads).thread_name("sessions").enable_all().build();
            runtime.inspect_err(|error| tracing::warn!(%error, "could not start the threads for sessions")).ok()
        };
        self.0.get_or_init(start).as_ref().map(Runtime::handle)
    }
}

impl Drop for Crowd {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take().flatten() {
            runtime.shutdown_background();
        }
    }
}

/// A task that does `work`, unless it has to wait too long for a thread.
pub(super) fn admit<F: Future<Output = ()>>(work: impl FnOnce() -> F) -> impl Future<Output = ()> {
    let queued = Instant::now();
    async move {
        if queued.elapsed() <= MAX_QUEUE_TIME {
            work().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_connection_that_has_waited_too_long_is_dropped() {
        let task = admit(async || panic!("it was served"));
        tokio::time::sleep(MAX_QUEUE_TIME * 2).await;
        task.await;
    }
}
