//! Host shutdown: stops all containers gracefully before the system kills them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::stop::DEFAULT_GRACE_PERIOD;
use super::{Engine, Slot};
use stack_faults::full_text;

use crate::container::ContainerState;

impl Engine {
    /// Stops all containers concurrently, killing each after its grace period, capped at `longest`. This is not a
    /// manual stop, so restart policies still apply at the next boot. Nothing is restarted from here on.
    pub async fn end_with_host(&self, longest: Duration) {
        self.inner.ending.store(true, Ordering::SeqCst);
        let slots: Vec<Arc<Slot>> = self.inner.containers.lock().values().cloned().collect();
        let ends = slots.iter().map(|slot| async move {
            if let Some(pending) = slot.data.lock().pending.take() {
                pending.abort();
            }
            // Let a start in progress finish first.
            drop(slot.turn.lock().await);
            if !matches!(slot.current(), ContainerState::Running { .. }) {
                return;
            }
            let record = slot.record();
            let grace = record.config.stop_grace.unwrap_or(DEFAULT_GRACE_PERIOD).min(longest);
            if let Err(error) = self.end_now(slot, None, Some(grace)).await {
                tracing::warn!(container = %record.id, error = full_text(&error), "did not stop during host shutdown");
            }
        });
        futures::future::join_all(ends).await;
    }
}
