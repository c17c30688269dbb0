//! Changes to existing containers: name, limits, restart.

use std::sync::Arc;
use std::time::Duration;

use super::{Data, Engine, Slot};
use crate::cgroup;
use crate::container::{
    ChangeError, ContainerId, ContainerState, EventKind, ExitStatus, NetworkMode, Record, RecordedState, RenameError,
    Resources, RestartError, RestartPolicy, SpecError, StopError, next_backoff,
};
use stack_faults::crash_point;

/// An update to a container.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContainerChange {
    /// Replaces all its limits.
    pub resources: Option<Resources>,
    pub restart: Option<RestartPolicy>,
    /// Replaces the stored original request.
    pub asked: Option<serde_json::Value>,
}

impl Engine {
    /// Removes a container's link alias. Returns false if it has no such link. Its `/etc/hosts` is unchanged until the
    /// next start.
    ///
    /// # Errors
    /// Fails if the container does not exist or its record cannot be saved.
    pub async fn unlink(&self, id: &ContainerId, alias: &str) -> Result<bool, ChangeError> {
        let slot = self.slot(id).ok_or_else(|| ChangeError::Missing { id: id.clone() })?;
        let _turn = slot.turn.lock().await;
        let mut record = (*slot.record()).clone();
        let before = record.config.links.len();
        record.config.links.retain(|(_, own)| own != alias);
        if record.config.links.len() == before {
            return Ok(false);
        }
        self.save(&record).await.map_err(|source| ChangeError::Record { id: id.clone(), source })?;
        slot.data.lock().record = Arc::new(record);
        Ok(true)
    }

    /// Renames a container.
    ///
    /// # Errors
    /// Fails if it does not exist, the name is taken, or the record cannot be saved.
    pub async fn rename(&self, id: &ContainerId, name: &str) -> Result<(), RenameError> {
        let slot = self.slot(id).ok_or_else(|| RenameError::Missing { id: id.clone() })?;
        let _turn = slot.turn.lock().await;
        let (before, record) = {
            // Hold the lock across the check and the change, so that only one container gets the name.
            let mut containers = self.inner.containers.lock();
            if let Some(other) = containers.named(name) {
                return Err(RenameError::Taken { name: name.to_owned(), other: other.clone() });
            }
            let mut record = (*slot.record()).clone();
            let before = record.name();
            record.config.name = Some(name.to_owned());
            slot.data.lock().record = Arc::new(record.clone());
            containers.rename(id, name);
            (before, record)
        };
        if let Err(source) = self.save(&record).await {
            let mut back = record;
            self.inner.containers.lock().rename(id, &before);
            back.config.name = Some(before);
            slot.data.lock().record = Arc::new(back);
            return Err(RenameError::Record { id: id.clone(), source });
        }
        crash_point!("rename.recorded");
        self.networking().update_standalone_names(id, &slot.data.lock().record.clone());
        if let Err(error) = self.networks().rename(id.as_str(), name) {
            tracing::warn!(container = %id, error = stack_faults::full_text(&error), "its network records still use its previous name");
        }
        crash_point!("rename.told");
        self.emitter().emit(id, EventKind::Renamed { before });
        Ok(())
    }

    /// Checks that this host supports the requested real-time CPU budget.
    pub(super) fn check_realtime(&self, resources: &Resources) -> Result<(), SpecError> {
        let is_asked = resources.cpu_realtime_runtime_us.is_some() || resources.cpu_realtime_period_us.is_some();
        if is_asked && !cgroup::has_realtime(self.hierarchies()) {
            return Err(SpecError::NoRealtime);
        }
        Ok(())
    }

    /// Updates a container's limits and restart policy. Limits apply immediately if it is running.
    ///
    /// # Errors
    /// Fails if it does not exist, the kernel rejects a limit, or the record cannot be saved.
    pub async fn update(&self, id: &ContainerId, change: ContainerChange) -> Result<(), ChangeError> {
        let slot = self.slot(id).ok_or_else(|| ChangeError::Missing { id: id.clone() })?;
        let _turn = slot.turn.lock().await;
        if slot.current() == ContainerState::Removing {
            return Err(ChangeError::Missing { id: id.clone() });
        }
        let mut record = (*slot.record()).clone();
        if record.config.auto_remove && change.restart.is_some_and(|policy| policy != RestartPolicy::No) {
            return Err(ChangeError::AutoRemove { id: id.clone() });
        }
        if let Some(resources) = change.resources {
            self.check_realtime(&resources).map_err(|source| ChangeError::Spec { id: id.clone(), source })?;
            if matches!(slot.current(), ContainerState::Running { .. }) {
                let launcher = self.inner.launcher.clone();
                let (record, resources) = (record.clone(), resources.clone());
                let task = stack_spawn::spawn_blocking(move || launcher.limit(&record, &resources));
                task.await.unwrap_or(Ok(()))?;
            }
            crash_point!("update.limited");
            record.config.resources = resources;
        }
        if let Some(restart) = change.restart {
            record.config.restart = restart;
        }
        record.config.asked = change.asked.or(record.config.asked);
        self.save(&record).await.map_err(|source| ChangeError::Record { id: id.clone(), source })?;
        slot.data.lock().record = Arc::new(record);
        crash_point!("update.recorded");
        self.emitter().emit(id, EventKind::Updated);
        Ok(())
    }

    /// The disk usage of a container's writable layer, in bytes. `None` if it does not exist or cannot be read.
    pub async fn own_bytes(&self, id: &ContainerId) -> Option<u64> {
        let upper = self.slot(id)?.record().overlay.upper.clone();
        stack_spawn::spawn_blocking(move || crate::volume::bytes_below(&upper).ok()).await.ok()?
    }

    /// A container's cumulative statistics. `None` if it is not running.
    #[must_use]
    pub fn statistics(&self, id: &ContainerId) -> Option<cgroup::Statistics> {
        let slot = self.slot(id)?;
        let ContainerState::Running { pid, .. } = slot.current() else { return None };
        let record = slot.record();
        let has_own = matches!(record.config.network_mode, NetworkMode::Networks | NetworkMode::None);
        Some(cgroup::statistics(&record.cgroups, has_own.then_some(pid)))
    }

    /// A container's sorted pids. Empty if it is not running.
    #[must_use]
    pub fn pids(&self, id: &ContainerId) -> Vec<i32> {
        self.slot(id).map(|slot| cgroup::pids(&slot.record().cgroups)).unwrap_or_default()
    }

    /// Stops a container if it is running, then starts it.
    pub async fn restart(
        &self,
        id: &ContainerId,
        signal: Option<i32>,
        grace: Option<Duration>,
    ) -> Result<(), RestartError> {
        let slot = self.slot(id).ok_or_else(|| StopError::Missing { id: id.clone() })?;
        let _restarting = slot.restarts.read().await;
        self.stop_with(id, signal, grace).await?;
        self.start(id).await?;
        self.emitter().emit(id, EventKind::Restarted);
        Ok(())
    }

    /// Records a manual stop, so that the restart policy does not restart the container.
    pub(super) async fn mark_stopped(&self, slot: &Slot) {
        if let Some(pending) = slot.data.lock().pending.take() {
            pending.abort();
        }
        let record = slot.record();
        let has_policy = record.config.restart != RestartPolicy::No;
        if record.stopped || !(has_policy || matches!(slot.current(), ContainerState::Running { .. })) {
            return;
        }
        let record = Record { stopped: true, ..(*record).clone() };
        slot.data.lock().record = Arc::new(record.clone());
        // Without a policy only the agent needs it, which records the exit at once. That is not worth an fsync in every stop.
        if has_policy && let Err(error) = self.save(&record).await {
            tracing::warn!(container = %record.id, error = stack_faults::full_text(&error), "could not record the manual stop");
        }
    }

    /// After an exit, schedules a restart if the policy calls for one. The caller holds the slot's `turn`.
    pub(super) fn restart_by_policy(&self, slot: &Arc<Slot>, status: &ExitStatus) {
        let record = slot.record();
        let is_ending = self.inner.ending.load(std::sync::atomic::Ordering::SeqCst);
        if is_ending || !record.config.restart.restarts_after(status, record.restarts, record.stopped) {
            return;
        }
        let ran = status.started_at.map_or(0, |started| status.finished_at.saturating_sub(started));
        let mut data = slot.data.lock();
        let pause = next_backoff(data.last_backoff, Duration::from_millis(ran));
        data.last_backoff = Some(pause);
        self.start_later(slot, &mut data, pause);
    }

    /// Starts a container after a delay, unless it is stopped or removed first.
    pub(super) fn start_later(&self, slot: &Arc<Slot>, data: &mut Data, pause: Duration) {
        let (engine, weak) = (self.clone(), Arc::downgrade(slot));
        let task = stack_spawn::spawn(async move {
            tokio::time::sleep(pause).await;
            let Some(slot) = weak.upgrade() else { return };
            let id = slot.record().id.clone();
            // Spawn a task, so that the start cannot be cancelled halfway.
            let started = stack_spawn::spawn({
                let (engine, id) = (engine.clone(), id.clone());
                async move { engine.start_now(&id, true).await }
            });
            if let Ok(Err(error)) = started.await {
                tracing::warn!(container = %id, error = stack_faults::full_text(&error), "could not restart the container");
            }
        });
        data.pending = Some(task.abort_handle());
    }

    /// Starts the containers whose policy is to run whenever the daemon does.
    pub(super) fn start_with_daemon(&self, ended: &[(Arc<Slot>, RecordedState)]) {
        for (slot, before) in ended {
            let record = slot.record();
            let ContainerState::Exited(status) = slot.current() else { continue };
            let starts = match before {
                RecordedState::Started => {
                    record.config.restart.restarts_after(&status, record.restarts, record.stopped)
                }
                RecordedState::Exited(_) => record.config.restart.starts_with_daemon(record.stopped),
                RecordedState::Created | RecordedState::Removing => false,
            };
            if starts {
                tracing::info!(container = %record.id, "restarted by its policy");
                self.start_later(slot, &mut slot.data.lock(), Duration::ZERO);
            }
        }
    }
}
