//! The `before` and `after` commands of backups.
//!
//! `after` often ends a lock or a maintenance mode, so it is stored before `before` runs. It then also runs after a restart of
//! `stackd`, and in the successor of a replaced task.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use stack_api::volumes::SaveVolumeRequest;
use stack_engine::Engine;
use stack_engine::container::{Container, ContainerId, ContainerState};
use stack_model::Digest;
use stack_model::lifecycle::Hook;

use crate::hooks;
use crate::labels::{TASK_LABEL, slot_of};

const FILE_PREFIX: &str = "backup-after-";
/// The total timeout for a backup's `before` commands, and again for its `after` commands.
const TIMEOUT: Duration = Duration::from_secs(3600);
/// How long `after` waits for the successor of a task that has ended.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(120);
/// A command that ends with its container fails before the engine knows of that exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The `after` commands of a backup that has begun.
#[derive(Serialize, Deserialize)]
struct PendingAfter {
    volume: String,
    container: ContainerId,
    /// `STACK/SERVICE.SLOT`
    slot: Option<String>,
    hooks: Vec<Hook>,
}

/// The caller holds the lock of the volume.
#[derive(Clone)]
pub(super) struct BackupHooks {
    pub(super) engine: Engine,
    pub(super) directory: PathBuf,
}

fn read(file: &Path) -> io::Result<PendingAfter> {
    Ok(serde_json::from_slice(&stack_keyring::read(file)?)?)
}

impl BackupHooks {
    fn file(&self, volume: &str) -> PathBuf {
        // The name of a volume can be as long as a file name.
        self.directory.join(format!("{FILE_PREFIX}{}.json", Digest::of(volume.as_bytes()).hex()))
    }

    /// The volumes whose `after` commands have yet to run.
    pub(super) fn pending_volumes(&self) -> Vec<String> {
        let entries = std::fs::read_dir(&self.directory).into_iter().flatten().flatten();
        let files = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(FILE_PREFIX));
        files.filter_map(|entry| Some(read(&entry.path()).ok()?.volume)).collect()
    }

    /// Returns the container in which `before` has run.
    pub(super) async fn run_before(
        &self,
        volume: &str,
        request: &SaveVolumeRequest,
    ) -> Result<Option<Container>, String> {
        if !request.spec.has_hooks() {
            return Ok(None);
        }
        let container = request.task.and_then(|task| self.engine.inspect(&task.to_string().parse().ok()?));
        let container = container.ok_or("no task is running to execute the commands")?;
        let Container { id, labels, .. } = &container;
        if !request.spec.after.is_empty() {
            let (slot, hooks) = (slot_of(labels), request.spec.after.clone());
            let (file, pending) =
                (self.file(volume), PendingAfter { volume: volume.to_owned(), container: id.clone(), slot, hooks });
            let store = move || stack_keyring::write(&file, serde_json::to_vec(&pending)?);
            let stored = stack_spawn::spawn_blocking(store).await.unwrap_or_else(|error| Err(error.into()));
            stored.map_err(|error| format!("not run, because `after` cannot be stored: {error}"))?;
        }
        hooks::run(&self.engine, id, &request.spec.before, TIMEOUT).await?;
        Ok((!request.spec.before.is_empty()).then_some(container))
    }

    /// Whether a container has run without interruption since it was inspected.
    pub(super) fn is_same_run(&self, container: &Container) -> bool {
        self.engine.inspect(&container.id).is_some_and(|now| is_running(&now) && now.starts == container.starts)
    }

    /// Runs the pending `after` commands of a volume, if it has any.
    pub(super) async fn run_after(&self, volume: &str) -> Result<(), String> {
        let file = self.file(volume);
        let result = match read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => Err(format!("cannot read {}: {error}", file.display())),
            Ok(pending) => self.run_pending(&pending).await,
        };
        let removed = std::fs::remove_file(&file).and_then(|()| stack_durable::sync_parent(&file));
        result.and(removed.map_err(|error| format!("cannot remove {}: {error}", file.display())))
    }

    async fn run_pending(&self, pending: &PendingAfter) -> Result<(), String> {
        let mut container = self.running_container(pending).await?;
        if let Err(problem) = hooks::run(&self.engine, &container.id, &pending.hooks, TIMEOUT).await {
            let has_ended = || (!self.is_same_run(&container)).then_some(());
            poll(EXIT_TIMEOUT, has_ended).await.ok_or(problem)?;
            container = self.running_container(pending).await?;
            hooks::run(&self.engine, &container.id, &pending.hooks, TIMEOUT).await?;
        }
        // What `before` began may have ended with the task, while the volume was being read.
        (container.id == pending.container).then_some(()).ok_or("ran in another task than `before`".to_owned())
    }

    /// The container of `before`, or else its successor.
    async fn running_container(&self, pending: &PendingAfter) -> Result<Container, &'static str> {
        let is_successor = |container: &Container| {
            container.labels.contains_key(TASK_LABEL) && slot_of(&container.labels) == pending.slot
        };
        let successor = || self.engine.list().into_iter().filter(is_running).find(is_successor);
        let find = || self.engine.inspect(&pending.container).filter(is_running).or_else(successor);
        poll(SUCCESSOR_TIMEOUT, find).await.ok_or("did not run, because the task has no successor on this host")
    }
}

const fn is_running(container: &Container) -> bool {
    matches!(container.state, ContainerState::Running { .. })
}

async fn poll<T>(timeout: Duration, find: impl Fn() -> Option<T>) -> Option<T> {
    let deadline = tokio::time::Instant::now() + timeout;
    loop {
        let found = find();
        if found.is_some() || tokio::time::Instant::now() >= deadline {
            return found;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
