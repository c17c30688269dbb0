//! Signals and stops.

use std::io;
use std::time::Duration;

use stack_shim::protocol::{Request, Response};

use super::{Engine, Slot};
use crate::cgroup;
use crate::container::{ContainerId, ContainerState, EventKind, KillError, RestartPolicy, Shim, StopError};
use stack_faults::crash_point;

/// How long to wait for a killed container to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);
/// The default grace period between the stop signal and the kill.
const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(10);

impl Engine {
    /// Sends a signal to a container's first process.
    ///
    /// # Errors
    /// Fails if it is not running or the signal is invalid.
    pub async fn kill(&self, id: &ContainerId, signal: i32) -> Result<(), KillError> {
        let slot = self.slot(id).ok_or_else(|| KillError::Missing { id: id.clone() })?;
        // The exit handler needs this lock too, so the exit event is emitted after the signal event.
        let _turn = slot.turn.lock().await;
        let delivered = match self.send(&slot, signal).await {
            // There is no process between two runs, but the kill cancels the pending restart.
            Err(KillError::NotRunning { .. }) if may_restart(&slot) => false,
            sent => sent.map(|()| true)?,
        };
        crash_point!("kill.signalled");
        let record = slot.record();
        let stops = crate::container::stop_signal(&record.config, &record.image).is_ok_and(|stops| stops == signal);
        if signal == libc::SIGKILL || stops {
            self.mark_stopped(&slot).await;
        }
        crash_point!("kill.marked");
        if delivered {
            self.emitter().emit(id, EventKind::Killed { signal });
        }
        Ok(())
    }

    async fn send_and_emit(&self, slot: &Slot, signal: i32) -> Result<(), KillError> {
        // As in `kill`, the lock orders the exit event after this one. A stop must not block on it.
        let _turn = slot.turn.try_lock();
        self.send(slot, signal).await?;
        self.emitter().emit(&slot.record().id, EventKind::Killed { signal });
        Ok(())
    }

    async fn send(&self, slot: &Slot, signal: i32) -> Result<(), KillError> {
        let id = &slot.record().id.clone();
        let not_running = || KillError::NotRunning { id: id.clone() };
        if !matches!(slot.current(), ContainerState::Running { .. }) {
            return Err(not_running());
        }
        let failed = |source| KillError::Shim { id: id.clone(), signal, source };
        let mut shim = match Shim::connect(&self.inner.launcher.run_directory(id)).await {
            Err(error) if crate::container::is_absent(&error) => return Err(not_running()),
            result => result.map_err(failed)?,
        };
        match shim.ask(&Request::Signal { number: signal }).await.map_err(failed)? {
            Some(Response::Done) => {
                if signal == libc::SIGKILL {
                    // Frozen processes cannot exit.
                    self.thaw(slot);
                    if slot.data.lock().fence != super::fencing::Fence::None {
                        cgroup::kill_all(&slot.record().cgroups);
                    }
                }
                Ok(())
            }
            Some(Response::BadRequest { reason }) => Err(failed(io::Error::new(io::ErrorKind::InvalidInput, reason))),
            _ => Err(not_running()),
        }
    }

    /// Sends a container its stop signal, and kills it if it has not exited after `grace` (default: its own setting, or
    /// 10 s).
    ///
    /// # Errors
    /// Fails if it does not exist or survives the kill.
    pub async fn stop(&self, id: &ContainerId, grace: Option<Duration>) -> Result<(), StopError> {
        self.stop_with(id, None, grace).await
    }

    /// Like `stop`, with this signal instead of the container's own.
    pub async fn stop_with(
        &self,
        id: &ContainerId,
        signal: Option<i32>,
        grace: Option<Duration>,
    ) -> Result<(), StopError> {
        let slot = self.slot(id).ok_or_else(|| StopError::Missing { id: id.clone() })?;
        let runs = matches!(slot.current(), ContainerState::Running { .. } | ContainerState::Starting);
        self.stop_now(&slot, signal, grace).await?;
        if runs {
            self.emitter().emit(id, EventKind::Stopped);
        }
        Ok(())
    }

    pub(super) async fn stop_now(
        &self,
        slot: &Slot,
        signal: Option<i32>,
        grace: Option<Duration>,
    ) -> Result<(), StopError> {
        // Let a start in progress finish first.
        let turn = slot.turn.lock().await;
        self.mark_stopped(slot).await;
        drop(turn);
        crash_point!("stop.marked");
        self.end_now(slot, signal, grace).await
    }

    /// Stops a running container without recording a manual stop.
    pub(super) async fn end_now(
        &self,
        slot: &Slot,
        signal: Option<i32>,
        grace: Option<Duration>,
    ) -> Result<(), StopError> {
        let id = &slot.record().id.clone();
        if !matches!(slot.current(), ContainerState::Running { .. }) {
            return Ok(());
        }
        let record = slot.record();
        let signal = match signal {
            Some(signal) => signal,
            None => crate::container::stop_signal(&record.config, &record.image)
                .map_err(|source| StopError::Signal { id: id.clone(), source })?,
        };
        let grace = grace.or(record.config.stop_grace).unwrap_or(DEFAULT_GRACE_PERIOD);
        self.thaw(slot);
        match self.send_and_emit(slot, signal).await {
            // SIGKILL has no grace period, and always takes the path below.
            Ok(()) if signal != libc::SIGKILL && ended_within(slot, grace).await => return Ok(()),
            Ok(()) => {}
            Err(error) => tracing::debug!(container = %id, %error, "could not send the stop signal"),
        }
        crash_point!("stop.asked");
        if signal != libc::SIGKILL
            && let Err(error) = self.send_and_emit(slot, libc::SIGKILL).await
        {
            tracing::debug!(container = %id, %error, "could not kill the container through its shim");
        }
        crash_point!("stop.killed");
        if ended_within(slot, Duration::from_secs(2)).await {
            return Ok(());
        }
        // Fall back to killing everything in its cgroups.
        let cgroups = record.cgroups.clone();
        let _ = stack_spawn::spawn_blocking(move || cgroup::kill_all(&cgroups)).await;
        if ended_within(slot, KILL_TIMEOUT).await {
            return Ok(());
        }
        Err(StopError::Hangs { id: id.clone(), seconds: KILL_TIMEOUT.as_secs() })
    }
}

/// Whether a restart is scheduled, or the program just exited and the restart policy has not been applied yet.
fn may_restart(slot: &Slot) -> bool {
    let has_policy = slot.record().config.restart != RestartPolicy::No;
    (has_policy && matches!(slot.current(), ContainerState::Running { .. })) || slot.data.lock().pending.is_some()
}

pub(super) async fn ended_within(slot: &Slot, span: Duration) -> bool {
    let mut state = slot.state.subscribe();
    let ended = state.wait_for(|state| !matches!(state, ContainerState::Running { .. }));
    tokio::time::timeout(span, ended).await.is_ok()
}
