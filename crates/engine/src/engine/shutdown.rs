//! Host shutdown: stops all containers gracefully before the system kills them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{Engine, Slot};
use stack_faults::full_text;

use crate::container::{ContainerId, ContainerState};

impl Engine {
    /// Stops these containers concurrently, killing each after its grace period. This is not a manual stop, so restart
    /// policies still apply at the next boot. No container is restarted from here on.
    pub async fn end_with_host(&self, ids: &[ContainerId]) {
        self.inner.ending.store(true, Ordering::SeqCst);
        let slots: Vec<Arc<Slot>> = ids.iter().filter_map(|id| self.inner.containers.lock().get(id).cloned()).collect();
        let ends = slots.iter().map(|slot| async move {
            if let Some(pending) = slot.data.lock().pending.take() {
                pending.abort();
            }
            // Let a start in progress finish first.
            drop(slot.turn.lock().await);
            if !matches!(slot.current(), ContainerState::Running { .. }) {
                return;
            }
            if let Err(error) = self.end_now(slot, None, None).await {
                tracing::warn!(container = %slot.record().id, error = full_text(&error), "did not stop during host shutdown");
            }
        });
        futures::future::join_all(ends).await;
    }
}
