//! Build step containers. Each is removed when its step ends, even if the build is cancelled.

use std::time::Duration;

use stack_engine::container::{ContainerConfig, ContainerId, RemoveError};
use stack_engine::{Engine, RemoveOptions};
use tokio::sync::oneshot;

use crate::error::BuildError;

/// The label that marks build containers.
const LABEL: &str = "stack.build";
/// Number of removal attempts while the container is still starting.
const ATTEMPTS: usize = 100;

/// A container that is removed on drop.
pub struct Container {
    engine: Engine,
    pub id: ContainerId,
    removed: bool,
}

impl Container {
    pub async fn create(engine: &Engine, mut config: ContainerConfig) -> Result<Self, BuildError> {
        config.labels.insert(LABEL.to_owned(), "step".to_owned());
        let (sender, receiver) = oneshot::channel();
        let engine = engine.clone();
        // Create the container in a separate task, so that cancelling the build cannot leave it half-created. If the
        // receiver was dropped, the container is removed.
        stack_spawn::spawn(async move {
            let made = engine.create(None, config).await;
            let _ = sender.send(made.map(|id| Self { engine, id, removed: false }));
        });
        Ok(receiver.await.map_err(|_| BuildError::Interrupted)??)
    }

    pub async fn start(&self) -> Result<(), BuildError> {
        let (engine, id) = (self.engine.clone(), self.id.clone());
        Ok(stack_spawn::spawn(async move { engine.start(&id).await }).await.map_err(|_| BuildError::Interrupted)??)
    }

    pub async fn remove(mut self) {
        self.removed = true;
        let (engine, id) = (self.engine.clone(), self.id.clone());
        // A panic in the task is already logged.
        let _ = stack_spawn::spawn(async move { remove(&engine, &id).await }).await;
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        if self.removed {
            return;
        }
        let (engine, id) = (self.engine.clone(), self.id.clone());
        // Without a runtime the daemon is shutting down, and the next startup removes the container.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move { remove(&engine, &id).await });
        }
    }
}

async fn remove(engine: &Engine, id: &ContainerId) {
    for _ in 0..ATTEMPTS {
        match engine.remove(id, RemoveOptions { force: true, volumes: true }).await {
            Ok(()) | Err(RemoveError::Missing { .. }) => return,
            // The container is still starting.
            Err(RemoveError::Running { .. }) => tokio::time::sleep(Duration::from_millis(50)).await,
            Err(error) => {
                let error = stack_faults::full_text(&error);
                tracing::warn!(container = %id, error, "could not remove the container of a build step");
                return;
            }
        }
    }
}

/// Removes containers left by builds that a previous daemon did not finish.
pub async fn remove_leftovers(engine: &Engine) {
    for container in engine.list() {
        if container.labels.contains_key(LABEL) {
            remove(engine, &container.id).await;
        }
    }
}
