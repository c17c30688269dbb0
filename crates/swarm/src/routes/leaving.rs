//! Removals after removals: `docker stack rm` removes services, then at once what they still use while their tasks end.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use stack_model::{DesiredState, FileKind, StackName};
use stack_planner::State;

use crate::{Consistency, Swarm};
use stack_docker_api::encode::network::between_id;

/// Tasks that take longer to end are a reason to refuse.
const PATIENCE: Duration = Duration::from_secs(60);
const LOOK: Duration = Duration::from_millis(100);

/// A client that removes a stack comes for its networks within this time.
const REMEMBERED: Duration = Duration::from_secs(600);

/// Ids of networks that may have gone with their services. `docker stack rm` removes them afterwards, and fails for a missing one.
#[derive(Clone, Default)]
pub struct Departed(Arc<Mutex<HashMap<String, Instant>>>);

impl Departed {
    /// A service of this stack is removed.
    pub fn note(&self, state: &State, stack: &StackName) {
        let mut ids = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        ids.retain(|_, since| since.elapsed() < REMEMBERED);
        let own = state.networks.iter().filter(|(_, network)| network.stack.as_ref() == Some(stack));
        ids.extend(own.map(|(name, _)| (between_id(name), Instant::now())));
    }

    /// Whether a missing network is one of them. True only once.
    pub fn take(&self, id: &str) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(id).is_some()
    }
}

/// Waits as long as only what ends uses an object. False: it is gone itself.
pub async fn wait(swarm: &Swarm, exists: impl Fn(&State) -> bool, is_leaving: impl Fn(&State) -> bool) -> bool {
    let begun = Instant::now();
    while let Ok(snapshot) = swarm.read(Consistency::Linearizable).await {
        if !exists(&snapshot.state) {
            return false;
        }
        if !is_leaving(&snapshot.state) || begun.elapsed() > PATIENCE {
            break;
        }
        tokio::time::sleep(LOOK).await;
    }
    true
}

/// The same for a network.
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

/// The same for a secret or config.
pub async fn wait_for_file(swarm: &Swarm, kind: FileKind, name: &str) -> bool {
    let removing = |state: &State, stack: &StackName| state.stacks.get(stack).is_none_or(|stack| stack.removing);
    let is_leaving = |state: &State| {
        let file = crate::documents::files::find(state, kind, name).ok();
        let of_stack = file.and_then(|file| file.stack);
        let mut users = stack_planner::files::users(state, kind, name).chain(&of_stack).peekable();
        users.peek().is_some() && users.all(|stack| removing(state, stack))
    };
    wait(swarm, |state| crate::documents::files::find(state, kind, name).is_ok(), is_leaving).await
}
