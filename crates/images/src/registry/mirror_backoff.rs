//! Tracks unreachable mirrors, so that a pull waits for the timeout once instead of once per manifest and layer.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const BACKOFF: Duration = Duration::from_secs(60);

/// Backoff state of one mirror, shared by all pulls.
#[derive(Debug, Clone, Default)]
pub(super) struct MirrorBackoff(Arc<Mutex<Option<Instant>>>);

impl MirrorBackoff {
    pub(super) fn is_active(&self) -> bool {
        self.0.lock().is_some_and(|since| since.elapsed() < BACKOFF)
    }

    pub(super) fn start(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    pub(super) fn reset(&self) {
        *self.0.lock() = None;
    }
}
