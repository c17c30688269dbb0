//! Locks for file copies to and from containers. A writable overlay can only be mounted once, so a start or removal
//! waits for copies, up to a timeout.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};
use tokio_util::sync::CancellationToken;

/// How long a start waits for copies before cancelling them.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);

/// The copies in progress for one container.
#[derive(Default)]
pub(super) struct Copies {
    lock: Arc<RwLock<()>>,
    cancel: Mutex<CancellationToken>,
}

/// Held for the duration of a copy.
pub(super) enum CopyGuard {
    Shared { _guard: OwnedRwLockReadGuard<()> },
    Alone { _guard: OwnedRwLockWriteGuard<()> },
}

impl Copies {
    /// Starts a copy that may run alongside others.
    pub async fn share(&self) -> CopyGuard {
        CopyGuard::Shared { _guard: Arc::clone(&self.lock).read_owned().await }
    }

    /// Starts an exclusive copy.
    pub async fn alone(&self) -> CopyGuard {
        CopyGuard::Alone { _guard: Arc::clone(&self.lock).write_owned().await }
    }

    /// The token that aborts the running copies.
    pub fn cancelled(&self) -> CancellationToken {
        self.cancel.lock().clone()
    }

    /// Waits for all copies to finish, cancelling them after the timeout. No new copy starts until the guard is
    /// dropped.
    pub async fn end(&self, timeout: Duration) -> OwnedRwLockWriteGuard<()> {
        let mut alone = Box::pin(Arc::clone(&self.lock).write_owned());
        if let Ok(alone) = tokio::time::timeout(timeout, &mut alone).await {
            return alone;
        }
        self.cancelled().cancel();
        let alone = alone.await;
        *self.cancel.lock() = CancellationToken::new();
        alone
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn start_waits_for_copies_and_then_cancels_them() {
        let copies = Arc::new(Copies::default());
        let (one, other) = (copies.share().await, copies.share().await);
        let cancelled = copies.cancelled();
        let start = stack_spawn::spawn({
            let copies = Arc::clone(&copies);
            async move { drop(copies.end(Duration::from_millis(50)).await) }
        });
        drop(one);
        cancelled.cancelled().await;
        assert!(!start.is_finished());
        drop(other);
        start.await.unwrap();
        assert!(!copies.cancelled().is_cancelled());
        drop(copies.alone().await);
    }
}
