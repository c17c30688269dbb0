//! Execs of running containers.

use std::io;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stack_shim::accounts;
use stack_shim::protocol::{ExitRecord, Request, Response, State};
use tokio::process::Child;
use tokio::sync::watch;
use tokio::time::timeout;

use super::Execs;
use crate::container::exec::{self, ExecConfig, ExecId, ExecState};
use crate::container::{
    Attach, Attachment, ContainerId, ContainerState, EventKind, Exec, ExecError, Shim, TerminalSize, attach,
    exec_request, is_absent, kill_shims_of, spawn_shim,
};
use stack_faults::crash_point;

/// How long an exec's exit status is retained.
const RETENTION: Duration = Duration::from_secs(300);
const HOLD_TIMEOUT: Duration = Duration::from_secs(60);
const HOLD_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a starting engine waits for a helper to respond.
const HELPER_TIMEOUT: Duration = Duration::from_secs(5);

/// The in-memory state of one exec.
pub(super) struct ExecSlot {
    id: ExecId,
    container: ContainerId,
    config: ExecConfig,
    state: watch::Sender<ExecState>,
    ended_at: Mutex<Option<Instant>>,
}

impl ExecSlot {
    fn new(id: ExecId, container: ContainerId, config: ExecConfig, state: ExecState) -> Self {
        Self { id, container, config, state: watch::channel(state).0, ended_at: Mutex::new(None) }
    }

    fn view(&self) -> Exec {
        Exec {
            id: self.id.clone(),
            container: self.container.clone(),
            config: self.config.clone(),
            state: *self.state.borrow(),
        }
    }

    fn end(&self, code: Option<i32>) {
        *self.ended_at.lock() = Some(Instant::now());
        self.state.send_replace(ExecState::Ended { code });
    }

    /// Whether the exec has expired. One that never started expires with its container.
    fn is_forgotten(&self, has_container: bool) -> bool {
        match *self.ended_at.lock() {
            Some(at) => at.elapsed() > RETENTION,
            None => !has_container,
        }
    }
}

impl Execs<'_> {
    /// Rejects commands in a container that a user has paused, since they would freeze and block the caller. A pause
    /// for a backup, a standby copy or a lease is temporary, so this function waits for it to end.
    pub(super) async fn check_awake(self, slot: &super::Slot) -> Result<(), ExecError> {
        let (id, deadline) = (slot.record().id.clone(), Instant::now() + HOLD_TIMEOUT);
        loop {
            let is_fenced = slot.data.lock().fence == super::fencing::Fence::Closed;
            let readers = slot.data.lock().pause.as_ref().map(|pause| pause.readers).or(is_fenced.then_some(1));
            match readers {
                None => return Ok(()),
                Some(1..) if Instant::now() <= deadline => tokio::time::sleep(HOLD_POLL_INTERVAL).await,
                Some(_) => return Err(ExecError::Paused { id }),
            }
        }
    }

    fn exec_slot(self, id: &ExecId) -> Result<Arc<ExecSlot>, ExecError> {
        self.engine.inner.execs.lock().get(id).cloned().ok_or_else(|| ExecError::NoSuchExec { id: id.clone() })
    }

    fn exec_directory(self, slot: &ExecSlot) -> PathBuf {
        exec::directory(&self.engine.inner.launcher.run_directory(&slot.container)).join(slot.id.as_str())
    }

    /// Creates an exec in a running container without starting it.
    ///
    /// # Errors
    /// Fails if the container is not running or the configuration is invalid for it.
    pub async fn create(self, container: &ContainerId, config: ExecConfig) -> Result<ExecId, ExecError> {
        let missing = || ExecError::Missing { id: container.clone() };
        let slot = self.engine.slot(container).ok_or_else(missing)?;
        let not_running = || ExecError::NotRunning { id: container.clone() };
        let ContainerState::Running { pid, .. } = slot.current() else { return Err(not_running()) };
        self.check_awake(&slot).await?;
        let id = ExecId::draw();
        let (launcher, record) = (self.engine.inner.launcher.clone(), slot.record());
        let exec = Arc::new(ExecSlot::new(id.clone(), container.clone(), config.clone(), ExecState::Created));
        let work = {
            let (id, config) = (id.clone(), config.clone());
            move || {
                // Validate now to report errors early. The request is rebuilt at start.
                let request = exec_request(&launcher, &record, pid, &config)?;
                // If the container exits right now, the start detects it.
                if let Ok(root) = std::fs::File::open(format!("/proc/{pid}/root")) {
                    accounts::look_up(&request.process.user, &request.process.groups, root.as_fd())
                        .map_err(|reason| ExecError::User { reason })?;
                }
                let run = launcher.run_directory(&record.id);
                exec::record(&run, &id, &config).map_err(|source| ExecError::Shim {
                    id: record.id.clone(),
                    what: "save a command",
                    source,
                })
            }
        };
        let failed =
            |error| ExecError::Shim { id: container.clone(), what: "save a command", source: io::Error::other(error) };
        stack_spawn::spawn_blocking(work).await.map_err(failed)??;
        crash_point!("exec.recorded");
        self.remove_expired().await;
        self.engine.inner.execs.lock().insert(id.clone(), exec);
        self.engine
            .emitter()
            .emit(container, EventKind::ExecCreated { exec: id.clone(), command: config.arguments.join(" ") });
        Ok(id)
    }

    /// Removes expired execs from memory and disk.
    async fn remove_expired(self) {
        let mut forgotten = Vec::new();
        self.engine.inner.execs.lock().retain(|_, exec| {
            let is_forgotten = exec.is_forgotten(self.engine.slot(&exec.container).is_some());
            if is_forgotten {
                forgotten.push(self.exec_directory(exec));
            }
            !is_forgotten
        });
        if forgotten.is_empty() {
            return;
        }
        let removal = stack_spawn::spawn_blocking(move || {
            for directory in forgotten {
                match std::fs::remove_dir_all(&directory) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => {
                        tracing::debug!(%error, path = %directory.display(), "could not remove an exec's directory");
                    }
                    _ => {}
                }
            }
        });
        if let Err(error) = removal.await {
            tracing::debug!(%error, "could not remove the execs directory");
        }
    }

    /// Starts a created exec, attaching the requested streams before it produces output.
    ///
    /// # Errors
    /// Fails if it was already started, its container has exited, or its program cannot be run.
    pub async fn start(
        self,
        id: &ExecId,
        requested: Option<Attach>,
        size: Option<TerminalSize>,
    ) -> Result<Option<Attachment>, ExecError> {
        let exec = self.exec_slot(id)?;
        let mut begins = false;
        exec.state.send_if_modified(|state| {
            begins = *state == ExecState::Created;
            if begins {
                *state = ExecState::Starting;
            }
            begins
        });
        if !begins {
            return Err(ExecError::Started { id: id.clone() });
        }
        // Use a separate task, so that a cancelled caller does not leave a start half done.
        let (engine, slot) = (self.engine.clone(), Arc::clone(&exec));
        let started = stack_spawn::spawn(async move { engine.execs().start_now(&slot, requested, size).await }).await;
        let container = exec.container.clone();
        let result = started.unwrap_or_else(|error| {
            Err(ExecError::Shim { id: container, what: "start the command", source: io::Error::other(error) })
        });
        if let Err(error) = &result {
            let code = match error {
                ExecError::Command { source, .. } => source.kind.exit_code(),
                _ => 128,
            };
            exec.end(Some(code));
            let command = exec.config.arguments.join(" ");
            self.engine.emitter().emit(&exec.container, EventKind::ExecStarted { exec: id.clone(), command });
            self.engine.emitter().emit(&exec.container, EventKind::ExecEnded { exec: id.clone(), code: Some(code) });
        }
        result
    }

    async fn start_now(
        self,
        exec: &Arc<ExecSlot>,
        requested: Option<Attach>,
        size: Option<TerminalSize>,
    ) -> Result<Option<Attachment>, ExecError> {
        let container = &exec.container;
        let slot = self.engine.slot(container).ok_or_else(|| ExecError::Missing { id: container.clone() })?;
        let not_running = || ExecError::NotRunning { id: container.clone() };
        let ContainerState::Running { pid, .. } = slot.current() else { return Err(not_running()) };
        self.check_awake(&slot).await?;
        let failed =
            |what: &'static str| move |source: io::Error| ExecError::Shim { id: container.clone(), what, source };
        let directory = self.exec_directory(exec);
        let (launcher, record) = (self.engine.inner.launcher.clone(), slot.record());
        let work = {
            let (directory, config) = (directory.clone(), exec.config.clone());
            move || {
                let mut request = exec_request(&launcher, &record, pid, &config)?;
                request.terminal_size = size;
                exec::write_launch(&directory, request).map_err(|source| ExecError::Shim {
                    id: record.id.clone(),
                    what: "save a command",
                    source,
                })
            }
        };
        stack_spawn::spawn_blocking(work).await.map_err(io::Error::other).map_err(failed("start the helper"))??;
        crash_point!("exec.launch");
        let child =
            spawn_shim(&self.engine.inner.launcher.program, "exec", &directory).map_err(failed("start the helper"))?;
        let mut conversation = Shim::connect(&directory).await.map_err(failed("reach the helper"))?;
        crash_point!("exec.spawned");
        let attachment = match requested {
            Some(requested) => {
                let attached = attach(&directory, Request::AttachPatiently(requested)).await;
                Some(attached.map_err(failed("reach the helper"))?)
            }
            None => None,
        };
        crash_point!("exec.attached");
        match conversation.ask(&Request::Start).await.map_err(failed("run the command"))? {
            Some(Response::State(State::Running { pid, .. })) => {
                crash_point!("exec.running");
                exec.state.send_replace(ExecState::Running { pid });
                let command = exec.config.arguments.join(" ");
                self.engine.emitter().emit(container, EventKind::ExecStarted { exec: exec.id.clone(), command });
                self.supervise_exec(Arc::clone(exec), conversation, Some(child));
                Ok(attachment)
            }
            Some(Response::Failed(source)) => {
                reap(child);
                Err(ExecError::Command { id: container.clone(), source })
            }
            _ => {
                reap(child);
                Err(failed("run the command")(io::ErrorKind::UnexpectedEof.into()))
            }
        }
    }

    /// Waits for an exec's process to exit.
    fn supervise_exec(self, exec: Arc<ExecSlot>, mut shim: Shim, child: Option<Child>) {
        let engine = self.engine.clone();
        stack_spawn::spawn(async move {
            let reported = match shim.ask(&Request::Wait).await {
                Ok(Some(Response::State(State::Exited(record)))) => Some(record),
                // The helper exited without responding, but may have written an exit record.
                _ => exec::ended(&engine.execs().exec_directory(&exec)),
            };
            engine.execs().exec_ended(&exec, reported);
            if let Some(child) = child {
                reap(child);
            }
        });
    }

    fn exec_ended(self, exec: &ExecSlot, reported: Option<ExitRecord>) {
        let code = reported.map(|record| record.code);
        exec.end(code);
        self.engine.emitter().emit(&exec.container, EventKind::ExecEnded { exec: exec.id.clone(), code });
    }

    /// Adopts the execs of a running container.
    pub(super) async fn adopt(self, container: &ContainerId) {
        for (id, config, ended) in exec::recorded(&self.engine.inner.launcher.run_directory(container)) {
            let exec = Arc::new(ExecSlot::new(id.clone(), container.clone(), config, ExecState::Created));
            self.engine.inner.execs.lock().insert(id, Arc::clone(&exec));
            if let Some(record) = ended {
                exec.end(Some(record.code));
                continue;
            }
            let directory = self.exec_directory(&exec);
            match Shim::connect(&directory).await {
                Ok(mut shim) => match timeout(HELPER_TIMEOUT, shim.ask(&Request::Describe)).await {
                    Ok(Ok(Some(Response::State(State::Running { pid, .. })))) => {
                        exec.state.send_replace(ExecState::Running { pid });
                        self.supervise_exec(exec, shim, None);
                    }
                    Err(_elapsed) => {
                        tracing::warn!(%container, "an exec's helper is not responding; its exit status will be unknown");
                        exec.end(None);
                    }
                    // The exec's start was interrupted and will not be resumed.
                    _ => {
                        kill_shims_of("exec", &directory);
                        exec.end(exec::ended(&directory).map(|record| record.code));
                    }
                },
                // No helper was ever spawned, so the exec can still be started.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(_) => exec.end(exec::ended(&directory).map(|record| record.code)),
            }
        }
    }

    /// Looks up an exec. It stays available for a few minutes after it exits.
    #[must_use]
    pub fn inspect(self, id: &ExecId) -> Option<Exec> {
        self.engine.inner.execs.lock().get(id).map(|exec| exec.view())
    }

    /// A container's execs that have not exited.
    #[must_use]
    pub fn of_container(self, container: &ContainerId) -> Vec<Exec> {
        let all = self.engine.inner.execs.lock();
        let of_it = all.values().filter(|exec| exec.container == *container).map(|exec| exec.view());
        of_it.filter(|exec| !matches!(exec.state, ExecState::Ended { .. })).collect()
    }

    /// Waits for an exec to exit and returns its exit code, if known.
    pub async fn wait(self, id: &ExecId) -> Result<Option<i32>, ExecError> {
        let exec = self.exec_slot(id)?;
        let mut state = exec.state.subscribe();
        let ended = state.wait_for(|state| matches!(state, ExecState::Ended { .. })).await;
        match ended.as_deref() {
            Ok(ExecState::Ended { code }) => Ok(*code),
            _ => Err(ExecError::NoSuchExec { id: id.clone() }),
        }
    }

    /// Emits the event for a client that detached from an exec with its detach keys.
    pub fn emit_detached(self, id: &ExecId) {
        if let Some(exec) = self.inspect(id) {
            self.engine.emitter().emit(&exec.container, EventKind::ExecDetached { exec: exec.id });
        }
    }

    /// Resizes an exec's terminal, if it has one.
    ///
    /// # Errors
    /// Fails if the exec is not running.
    pub async fn resize(self, id: &ExecId, size: TerminalSize) -> Result<(), ExecError> {
        match self.request(id, "resize the terminal of a command", &Request::Resize(size)).await? {
            Some(Response::Done) => Ok(()),
            Some(Response::BadRequest { reason }) => Err(ExecError::Resize { id: id.clone(), reason }),
            _ => Err(ExecError::ExecNotRunning { id: id.clone() }),
        }
    }

    /// Sends a signal to an exec's process.
    ///
    /// # Errors
    /// Fails if it is not running or the signal is invalid.
    pub async fn signal(self, id: &ExecId, number: i32) -> Result<(), ExecError> {
        match self.request(id, "send a signal to a command", &Request::Signal { number }).await? {
            Some(Response::Done) => Ok(()),
            Some(Response::BadRequest { reason }) => {
                let container = self.exec_slot(id)?.container.clone();
                let source = io::Error::new(io::ErrorKind::InvalidInput, reason);
                Err(ExecError::Shim { id: container, what: "send a signal to a command", source })
            }
            _ => Err(ExecError::ExecNotRunning { id: id.clone() }),
        }
    }

    /// Sends a request to a running exec's helper.
    async fn request(self, id: &ExecId, what: &'static str, request: &Request) -> Result<Option<Response>, ExecError> {
        let exec = self.exec_slot(id)?;
        let not_running = || ExecError::ExecNotRunning { id: id.clone() };
        // Clients send the size while the start is still in progress.
        let mut state = exec.state.subscribe();
        let settled = state.wait_for(|state| *state != ExecState::Starting).await.map(|state| *state);
        if !matches!(settled, Ok(ExecState::Running { .. })) {
            return Err(not_running());
        }
        let failed = |source| ExecError::Shim { id: exec.container.clone(), what, source };
        let mut shim = match Shim::connect(&self.exec_directory(&exec)).await {
            Err(error) if is_absent(&error) => return Err(not_running()),
            result => result.map_err(failed)?,
        };
        shim.ask(request).await.map_err(failed)
    }
}

/// Reaps a helper that is about to exit.
fn reap(mut child: Child) {
    stack_spawn::spawn(async move {
        if let Err(error) = child.wait().await {
            tracing::debug!(%error, "could not reap a helper");
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exited_execs_expire_after_minutes_and_unstarted_ones_with_their_container() {
        let exec = ExecSlot::new(ExecId::draw(), "web".parse().unwrap(), ExecConfig::default(), ExecState::Created);
        assert!(!exec.is_forgotten(true));
        assert!(exec.is_forgotten(false));
        exec.end(Some(3));
        assert!(!exec.is_forgotten(false), "whoever started it still asks how it ended");
        *exec.ended_at.lock() = Instant::now().checked_sub(RETENTION + Duration::from_secs(1));
        assert!(exec.is_forgotten(true));
    }
}
