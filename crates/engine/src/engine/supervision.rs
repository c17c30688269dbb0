//! Supervises a running container: watches its shim, probes its health, records its exit and cleans up.

use std::sync::Arc;
use std::time::Duration;

use stack_shim::protocol::Request;

use super::Supervisor;
use super::events::subject_of;
use super::health_store::HealthFile;
use super::{Deletion, RemoveOptions, Slot, now, report};
use crate::cgroup;
use crate::container::{
    ContainerState, EventKind, ExitStatus, HealthState, Prober, Record, RecordedState, RemoveError, Shim,
};
use stack_faults::crash_point;

impl Supervisor<'_> {
    /// Waits for a running container to exit, then records that and cleans up.
    pub(super) fn supervise(
        self,
        slot: Arc<Slot>,
        mut shim: Shim,
        child: Option<tokio::process::Child>,
        pid: i32,
        started: u64,
    ) {
        let engine = self.engine.clone();
        let record = slot.record();
        let running_for = Duration::from_millis(now().saturating_sub(started / 1_000_000));
        // The previous engine's health status for the same start stays valid until the next probe.
        let verdict = HealthFile {
            path: self.engine.inner.launcher.run_directory(&record.id).join("health.json"),
            start: record.starts,
        };
        let initial = verdict.read().unwrap_or_else(HealthState::starting_now);
        let reporter = {
            let (engine, slot, id) = (engine.clone(), Arc::downgrade(&slot), record.id.clone());
            move |state: HealthState| {
                let Some(slot) = slot.upgrade() else { return };
                let subject = subject_of(&slot.record());
                let mut data = slot.data.lock();
                // Ignore a probe that the container's exit interrupted.
                if data.prober.is_none() {
                    return;
                }
                let before = data.health.replace(state.clone());
                if before.is_none_or(|before| before.health != state.health) {
                    // The exit takes the same lock, so its event comes after this one.
                    engine.emitter().emit_for(&id, EventKind::Health(state.health), subject);
                }
                drop(data);
                verdict.write(&state);
            }
        };
        let prober =
            Prober::start(self.engine.inner.launcher.clone(), record, pid, running_for, initial.clone(), reporter);
        {
            let mut data = slot.data.lock();
            data.health = prober.is_some().then_some(initial);
            data.prober = prober;
        }
        stack_spawn::spawn(async move {
            // The response does not matter: the exit record has the status.
            if let Err(error) = shim.ask(&Request::Wait).await {
                tracing::debug!(%error, "the connection to a shim was lost");
            }
            let reaper = stack_spawn::spawn(async move {
                if let Some(mut child) = child
                    && let Err(error) = child.wait().await
                {
                    tracing::debug!(%error, "could not reap a shim");
                }
            });
            engine.supervisor().finish(&slot).await;
            // The shim has responded or died; wait for it to exit.
            let _ = reaper.await;
        });
    }

    pub(super) async fn finish(self, slot: &Arc<Slot>) {
        let _turn = slot.turn.lock().await;
        let record = slot.record();
        let exit = self.engine.inner.launcher.records.exit(&record.id, record.starts);
        if exit.is_none() {
            // The shim died without a record, so kill the container rather than leave it unsupervised.
            cgroup::kill_all(&record.cgroups);
        }
        let status = exit.map_or_else(|| Record::unknown_exit(now()), |exit| crate::container::exit_status(&exit));
        self.engine.inner.metrics.exits.inc();
        if status.oom {
            self.engine.inner.metrics.out_of_memory.inc();
        }
        {
            let mut data = slot.data.lock();
            data.prober = None;
            data.pause = None;
            data.fence = super::fencing::Fence::None;
        }
        crash_point!("end.noticed");
        // Do this before the exit is visible, so that a polling client does not mistake it for the final exit.
        self.engine.restart_by_policy(slot, &status);
        // Publish the exit before the slower cleanup. A new start waits for the lock.
        let save = self.record_end(slot, status);
        self.engine.emitter().network_changes(&record, false);
        let save = async {
            save.await;
            crash_point!("end.recorded");
        };
        // The next engine completes either of them without the other.
        let ((), failures) = tokio::join!(save, self.engine.inner.launcher.clear(&record.id, &record.cgroups));
        report(&record.id, &failures);
        crash_point!("end.cleared");
        self.remove_if_asked(slot);
    }

    /// Removes an auto-remove container as soon as its lock is released.
    pub(super) fn remove_if_asked(self, slot: &Slot) {
        let record = slot.record();
        if !record.config.auto_remove {
            return;
        }
        let (engine, id, restarts) = (self.engine.clone(), record.id.clone(), Arc::clone(&slot.restarts));
        stack_spawn::spawn(async move {
            let _no_restart = restarts.write().await;
            // Only the Docker API creates such containers, with random ids, so none is reused during the deletion.
            let options = RemoveOptions { force: false, volumes: true };
            match engine.remove_with(&id, options, Deletion::AfterEvent).await {
                // It was already removed or restarted.
                Ok(()) | Err(RemoveError::Missing { .. } | RemoveError::Running { .. }) => {}
                Err(error) => {
                    tracing::warn!(container = %id, error = stack_faults::full_text(&error), "could not auto-remove the container after its exit");
                }
            }
        });
    }

    /// Publishes the exit at once. The future saves it.
    pub(super) fn record_end(self, slot: &Slot, status: ExitStatus) -> impl Future<Output = ()> {
        let record = Record { state: RecordedState::Exited(status.clone()), ..(*slot.record()).clone() };
        let id = record.id.clone();
        slot.data.lock().record = Arc::new(record.clone());
        for volume in crate::container::volumes(&id, &record.config, &record.image) {
            self.engine.volumes().note_use(&volume.name);
        }
        // Its removal follows. Should the engine die first, the next one reads the shim's exit record.
        let is_passing = record.config.auto_remove && status.started_at.is_some();
        let restarting = slot.data.lock().pending.is_some() || slot.restarts.try_write().is_err();
        let subject = crate::container::EventSubject { restarting, ..subject_of(&record) };
        slot.set_and_emit(ContainerState::Exited(status.clone()), || {
            self.engine.emitter().emit_for(&id, EventKind::Exited(status), subject);
        });
        async move {
            if !is_passing && let Err(error) = self.engine.save(&record).await {
                // Not fatal: the next engine reads the shim's exit record instead.
                tracing::warn!(container = %id, error = stack_faults::full_text(&error), "could not record the exit");
            }
        }
    }
}
