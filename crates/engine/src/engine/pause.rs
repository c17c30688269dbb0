//! Freezes and thaws containers, for users and for [readers of their files](super::reader_pause).

use std::io;

use stack_faults::crash_point;
use tokio_util::sync::CancellationToken;

use super::fencing::Fence;
use super::{Engine, Slot};
use crate::cgroup;
use crate::container::{ContainerId, ContainerState, EventKind, PauseError};

/// One uninterrupted time in which a container is frozen.
pub(super) struct Pause {
    /// The readers that it is for. The pause of a user has none.
    pub readers: usize,
    /// Cancelled before the container runs again.
    pub ended: CancellationToken,
}

impl Pause {
    pub fn by(readers: usize) -> Self {
        Self { readers, ended: CancellationToken::new() }
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        self.ended.cancel();
    }
}

impl Slot {
    pub(super) fn check_running(&self) -> Result<(), PauseError> {
        match self.current() {
            ContainerState::Running { .. } => Ok(()),
            _ => Err(PauseError::NotRunning { id: self.record().id.clone() }),
        }
    }

    fn note_pause(&self) {
        if let Some(prober) = &self.data.lock().prober {
            prober.note_pause();
        }
    }

    /// Writes to the freezer, and waits for the kernel.
    pub(super) async fn set_frozen(&self, frozen: bool) -> Result<(), PauseError> {
        self.note_pause();
        let record = self.record();
        let id = record.id.clone();
        let outcome = stack_spawn::spawn_blocking(move || cgroup::freeze(&record.cgroups, frozen)).await;
        outcome.map_err(io::Error::other).flatten().map_err(|source| PauseError::Kernel { id, source })?;
        crash_point!("pause.frozen");
        Ok(())
    }
}

impl Engine {
    /// Freezes a running container's processes until [`Engine::unpause`], also across restarts of the engine.
    ///
    /// # Errors
    /// Fails if it is not running or already paused, or on a kernel error.
    pub async fn pause(&self, id: &ContainerId) -> Result<(), PauseError> {
        let slot = self.slot(id).ok_or_else(|| PauseError::Missing { id: id.clone() })?;
        let _turn = slot.turn.lock().await;
        slot.check_running()?;
        if slot.data.lock().pause.is_some() {
            return Err(PauseError::Paused { id: id.clone() });
        }
        slot.set_frozen(true).await?;
        slot.data.lock().pause = Some(Pause::by(0));
        self.emitter().emit(id, EventKind::Paused);
        Ok(())
    }

    /// Resumes a paused container. A copy of its volumes that is in progress fails.
    ///
    /// # Errors
    /// Fails if it is not paused, or on a kernel error.
    pub async fn unpause(&self, id: &ContainerId) -> Result<(), PauseError> {
        let slot = self.slot(id).ok_or_else(|| PauseError::Missing { id: id.clone() })?;
        let _turn = slot.turn.lock().await;
        slot.check_running()?;
        self.end_pause(&slot).await
    }

    /// The caller has the container's turn.
    pub(super) async fn end_pause(&self, slot: &Slot) -> Result<(), PauseError> {
        let id = slot.record().id.clone();
        let ended = slot.data.lock().pause.as_ref().map(|pause| pause.ended.clone());
        ended.ok_or_else(|| PauseError::NotPaused { id: id.clone() })?.cancel();
        let thawed = if slot.data.lock().fence == Fence::None {
            slot.set_frozen(false).await
        } else {
            slot.note_pause();
            self.thaw_leased(slot).await;
            Ok(())
        };
        // What stays frozen is left to `docker unpause`.
        slot.data.lock().pause = thawed.is_err().then(|| Pause::by(0));
        thawed?;
        self.volume_data().remove_pause_marker(&id);
        self.emitter().emit(&id, EventKind::Unpaused);
        Ok(())
    }

    /// Resumes a container that is being stopped, since frozen processes do not handle signals.
    pub(super) fn thaw(&self, slot: &Slot) {
        if slot.data.lock().pause.take().is_none() {
            return;
        }
        let record = slot.record();
        let thawed = match &mut slot.data.lock().fence {
            Fence::None => None,
            // The next renewal thaws it.
            fence @ (Fence::Leased | Fence::Closed) => {
                *fence = Fence::Closed;
                Some(Ok(()))
            }
        };
        match thawed.unwrap_or_else(|| cgroup::freeze(&record.cgroups, false)) {
            Ok(()) => {
                self.volume_data().remove_pause_marker(&record.id);
                self.emitter().emit(&record.id, EventKind::Unpaused);
            }
            Err(error) => {
                tracing::warn!(container = %record.id, error = stack_faults::full_text(&error), "could not resume a paused container")
            }
        }
    }
}
