//! Supports `docker stack rm`, which removes services and then immediately removes objects that their stopping tasks
//! still use.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use stack_model::{DesiredState, FileKind, StackName};
use stack_planner::State;

use crate::{Consistency, Swarm};
use stack_docker_api::encode::network::overlay_id;

/// The removal is rejected if tasks take longer than this to stop.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A client that removes a stack is expected to remove its networks within this time.
const RETENTION: Duration = Duration::from_secs(600);

/// What may have been removed along with services, while their client is not done.
#[derive(Clone, Default)]
pub struct Departed {
    /// By id. `docker stack rm` removes them after the services, and would fail on a missing one.
    networks: Arc<Mutex<HashMap<String, Instant>>>,
}

impl Departed {
    /// Records that a service of this stack is being removed.
    pub fn note(&self, state: &State, stack: &StackName) {
        let mut ids = self.networks.lock();
        ids.retain(|_, since| since.elapsed() < RETENTION);
        let own = state.networks.iter().filter(|(_, network)| network.stack.as_ref() == Some(stack));
        ids.extend(own.map(|(name, _)| (overlay_id(name), Instant::now())));
    }

    /// Whether a missing network was recorded here. Returns true only once.
    pub fn take(&self, id: &str) -> bool {
        self.networks.lock().remove(id).is_some()
    }
}

/// Waits while an object is used only by tasks that are stopping. Returns false if the object itself disappears.
pub async fn wait(swarm: &Swarm, exists: impl Fn(&State) -> bool, is_leaving: impl Fn(&State) -> bool) -> bool {
    let begun = Instant::now();
    while let Ok(snapshot) = swarm.read(Consistency::Linearizable).await {
        if !exists(&snapshot.state) {
            return false;
        }
        if !is_leaving(&snapshot.state) || begun.elapsed() > TIMEOUT {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}

/// Like `wait`, for a network.
pub async fn wait_for_network(swarm: &Swarm, name: &str) -> bool {
    let is_leaving = |state: &State| {
        let Some(network) = state.networks.get(name) else { return false };
        let of_stack = network.stack.as_ref().and_then(|stack| state.stacks.get(stack));
        let goes = |key| state.services.get(key).is_none_or(|service| service.removing);
        // The leader may not have stopped the tasks of a removed service yet.
        let ends =
            |id| state.tasks.get(id).is_none_or(|task| task.desired == DesiredState::Stopped || goes(&task.service));
        let has_users = !network.tasks.is_empty() || !network.services.is_empty() || of_stack.is_some();
        has_users
            && network.tasks.keys().all(ends)
            && network.services.keys().all(goes)
            && of_stack.is_none_or(|stack| stack.removing)
    };
    wait(swarm, |state| state.networks.contains_key(name), is_leaving).await
}

/// Like `wait`, for a secret or config.
pub async fn wait_for_file(swarm: &Swarm, kind: FileKind, name: &str) -> bool {
    let removing = |state: &State, stack: &StackName| state.stacks.get(stack).is_none_or(|stack| stack.removing);
    let is_leaving = |state: &State| {
        let file = crate::documents::files::find(state, kind, name).ok();
        let of_stack = file.and_then(|file| file.stack);
        let mut users = stack_planner::apply::secrets::users(state, kind, name).chain(&of_stack).peekable();
        users.peek().is_some() && users.all(|stack| removing(state, stack))
    };
    wait(swarm, |state| crate::documents::files::find(state, kind, name).is_ok(), is_leaving).await
}
