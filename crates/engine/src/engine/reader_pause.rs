//! Pauses containers while their files are read. They resume after the last reader. If the engine dies or hangs, their shims
//! resume them; for shims of earlier releases the next engine does.

use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::pause::Pause;
use super::{Slot, VolumeData};
use crate::cgroup;
use crate::container::{ContainerId, EventKind, PauseDeadline, PauseError};

/// One reader's share of a pause. Dropping it releases it, too.
pub(super) struct Hold {
    /// Cancelled before the engine lets the container run again.
    ended: CancellationToken,
    /// `None` if a user has paused the container.
    own: Option<OwnHold>,
}

struct OwnHold {
    /// Gone once the hold has ended. It belongs to the task, so that the shim forgets the pause even if the reader hangs.
    timeout: Weak<Timeout>,
    /// Set when the task ends the hold because of the timeout.
    has_timed_out: Arc<AtomicBool>,
    release: DropGuard,
    released: JoinHandle<()>,
}

/// When a hold ends without its reader.
struct Timeout {
    limit: Option<Instant>,
    deadline: Option<PauseDeadline>,
}

impl Timeout {
    fn has_passed(&self) -> bool {
        self.limit.is_some_and(|limit| Instant::now() >= limit)
            || self.deadline.as_ref().is_some_and(PauseDeadline::has_passed)
    }

    async fn passed(&self) {
        tokio::select! {
            Some(()) = async { tokio::time::sleep_until(self.limit?).await; Some(()) } => {}
            Some(()) = async { self.deadline.as_ref()?.passed().await; Some(()) } => {}
            else => std::future::pending().await,
        }
    }
}

impl Hold {
    /// Whether the container may have run because the pause took too long.
    pub fn has_timed_out(&self) -> bool {
        // After a SIGSTOP the reader may run before the task does.
        self.own.as_ref().is_some_and(|own| {
            own.timeout.upgrade().is_some_and(|timeout| timeout.has_passed())
                || own.has_timed_out.load(Ordering::SeqCst)
        })
    }

    /// Whether the container has been frozen all the time.
    pub fn is_intact(&self) -> bool {
        !self.has_timed_out() && !self.ended.is_cancelled()
    }

    /// Returns once the container runs, if this was the last reader.
    pub async fn release(self) {
        let Some(OwnHold { release, released, .. }) = self.own else { return };
        drop(release);
        // The task only fails if the runtime shuts down.
        let _ = released.await;
    }
}

impl VolumeData<'_> {
    /// Pauses a container for a reader, at most until `limit`. Returns `None` if it has exited. Not cancel-safe.
    pub(super) async fn pause_for_reader(
        self,
        id: &ContainerId,
        limit: Option<Instant>,
    ) -> Result<Option<Hold>, PauseError> {
        let Some(slot) = self.engine.slot(id) else { return Ok(None) };
        let _turn = slot.turn.lock().await;
        if slot.check_running().is_err() {
            return Ok(None);
        }
        if let Some(pause) = slot.data.lock().pause.as_ref().filter(|pause| pause.readers == 0) {
            return Ok(Some(Hold { ended: pause.ended.clone(), own: None }));
        }
        let deadline = self.freeze_with_deadline(&slot, limit).await?;
        let (pause_ended, is_first) = {
            let mut data = slot.data.lock();
            let pause = data.pause.get_or_insert_with(|| Pause::by(0));
            pause.readers += 1;
            (pause.ended.clone(), pause.readers == 1)
        };
        if is_first {
            self.engine.emitter().emit(id, EventKind::Paused);
        }
        let (timeout, ended) = (Arc::new(Timeout { limit, deadline }), pause_ended.child_token());
        let (shared_timeout, has_timed_out) = (Arc::downgrade(&timeout), Arc::new(AtomicBool::new(false)));
        let released = stack_spawn::spawn({
            let (engine, slot) = (self.engine.clone(), Arc::clone(&slot));
            let (ended, has_timed_out) = (ended.clone(), Arc::clone(&has_timed_out));
            async move {
                let has_passed = ended.run_until_cancelled(timeout.passed()).await.is_some();
                has_timed_out.store(has_passed, Ordering::SeqCst);
                ended.cancel();
                engine.volume_data().remove_reader(&slot, &pause_ended).await;
                drop(timeout);
            }
        });
        let own = OwnHold { timeout: shared_timeout, has_timed_out, release: ended.clone().drop_guard(), released };
        Ok(Some(Hold { ended, own: Some(own) }))
    }

    /// Also freezes for a second reader, because the shim may have just ended the pause of the first.
    async fn freeze_with_deadline(
        self,
        slot: &Slot,
        limit: Option<Instant>,
    ) -> Result<Option<PauseDeadline>, PauseError> {
        let (launcher, record) = (&self.engine.inner.launcher, slot.record());
        let failed = |source| PauseError::Kernel { id: record.id.clone(), source };
        let frozen = async {
            File::create(launcher.reader_pause_file(&record.id)).map_err(failed)?;
            let deadline = match cgroup::describe_freezer(&record.cgroups) {
                Some(freezer) => PauseDeadline::begin(&launcher.run_directory(&record.id), freezer, limit).await,
                None => Ok(None),
            };
            let deadline = deadline.map_err(failed)?;
            slot.set_frozen(true).await.map(|()| deadline)
        };
        let frozen = frozen.await;
        if frozen.is_err() && slot.data.lock().pause.is_none() {
            self.remove_pause_marker(&record.id);
        }
        frozen
    }

    /// The last reader resumes the container. `ended` identifies the pause, which another one may have followed.
    async fn remove_reader(self, slot: &Slot, ended: &CancellationToken) {
        let Some(_turn) = ended.run_until_cancelled(slot.turn.lock()).await else { return };
        match &mut slot.data.lock().pause {
            Some(_) if ended.is_cancelled() => return,
            Some(pause) if pause.readers > 1 => {
                pause.readers -= 1;
                return;
            }
            Some(_) => {}
            None => return,
        }
        if let Err(error) = self.engine.end_pause(slot).await {
            tracing::warn!(
                error = stack_faults::full_text(&error),
                "could not resume a container after reading its files"
            );
        }
    }

    pub(super) fn remove_pause_marker(self, id: &ContainerId) {
        match std::fs::remove_file(self.engine.inner.launcher.reader_pause_file(id)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(container = %id, error = stack_faults::full_text(&error), "could not remove its pause marker");
            }
            _ => {}
        }
    }
}
