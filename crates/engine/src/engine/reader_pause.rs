//! Pauses containers while their files are read. They resume after the last reader, or after a crash.

use std::collections::HashMap;
use std::fs::File;
use std::io;

use super::VolumeData;
use super::locked;
use crate::container::{ContainerId, PauseError};

/// The number of readers of each paused container.
pub(super) type Holds = tokio::sync::Mutex<HashMap<ContainerId, usize>>;

impl VolumeData<'_> {
    /// Pauses a container for a reader, and writes a marker so that the next process resumes it after a crash. Returns
    /// false if it has exited or another request has paused it.
    pub(super) async fn pause_for_reader(self, id: &ContainerId) -> Result<bool, PauseError> {
        let mut holds = self.engine.inner.holds.lock().await;
        if let Some(readers) = holds.get_mut(id)
            && self.is_paused(id)
        {
            *readers += 1;
            return Ok(true);
        }
        let note = File::create(self.engine.inner.launcher.commit_pause_file(id));
        let paused = match note {
            Ok(_) => self.engine.pause(id).await,
            // The container has exited, which removed its directory.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
            Err(source) => Err(PauseError::Kernel { id: id.clone(), source }),
        };
        match paused {
            Ok(()) => {
                *holds.entry(id.clone()).or_default() += 1;
                Ok(true)
            }
            Err(error) => {
                self.forget_paused(id);
                match error {
                    PauseError::NotRunning { .. } | PauseError::Paused { .. } | PauseError::Missing { .. } => Ok(false),
                    error => Err(error),
                }
            }
        }
    }

    /// Releases one reader's hold. The last release resumes the container.
    pub(super) async fn resume_after_reader(self, id: &ContainerId) {
        let mut holds = self.engine.inner.holds.lock().await;
        if let Some(readers) = holds.get_mut(id).filter(|readers| **readers > 1) {
            *readers -= 1;
            return;
        }
        holds.remove(id);
        if let Err(error) = self.engine.unpause(id).await {
            tracing::debug!(container = %id, %error, "the container was resumed by another request");
        }
        self.forget_paused(id);
    }

    pub(super) fn is_paused(self, id: &ContainerId) -> bool {
        self.engine.slot(id).is_some_and(|slot| locked(&slot.data).paused)
    }

    fn forget_paused(self, id: &ContainerId) {
        match std::fs::remove_file(self.engine.inner.launcher.commit_pause_file(id)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(container = %id, %error, "could not remove its pause marker");
            }
            _ => {}
        }
    }
}
