//! Changes of single services. They are changes of their stack, guarded by its revision.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use stack_api::changes::EditStackRequest;
use stack_api::routes;
use stack_model::{ServiceName, StackName, StackSpec};
use stack_planner::{Stack, State};

use crate::Daemon;
use crate::cluster::{Call, ClusterError};
use crate::error::ApiError;
use crate::swarm::accept;
use crate::swarm::refused::Refused;

/// Images are looked up in their registries before a service is accepted.
const PATIENCE: Duration = Duration::from_secs(60);

fn present<'a>(state: &'a State, stack: &StackName) -> Option<&'a Stack> {
    state.stacks.get(stack).filter(|present| !present.removing)
}

/// The specification of a stack, or an empty one.
pub fn specification(state: &State, stack: &StackName) -> StackSpec {
    let empty = || StackSpec {
        name: stack.clone(),
        services: BTreeMap::new(),
        networks: BTreeMap::new(),
        volumes: BTreeMap::new(),
        secrets: BTreeMap::new(),
        configs: BTreeMap::new(),
    };
    present(state, stack).map_or_else(empty, |present| (*present.spec).clone())
}

/// Changes a stack. `change` returns whether the tasks of `service` are replaced in any case. It runs again if another change of the
/// stack came first.
pub async fn edit(
    daemon: &Daemon,
    stack: &StackName,
    service: Option<&ServiceName>,
    change: impl Fn(&State, &mut StackSpec) -> Result<bool, Refused>,
) -> Result<(), ApiError> {
    let revision = |state: &State| present(state, stack).map_or(0, |present| present.revision);
    let (begun, mut state) = (Instant::now(), daemon.cluster.look().await?.state);
    loop {
        let (mut spec, expected_revision) = (specification(&state, stack), revision(&state));
        let force = change(&state, &mut spec)?;
        accept::forget_unused(&mut spec);
        let request = EditStackRequest { spec, expected_revision, service: service.cloned(), force };
        let body = Some(serde_json::to_value(request).map_err(|_| ApiError::Interrupted)?);
        let call =
            Call { route: routes::EDIT_STACK, names: vec![stack.to_string()], query: None, body, patience: PATIENCE };
        match daemon.cluster.call(call).await {
            Err(ClusterError::Conflict(text)) => {
                state = daemon.cluster.look().await?.state;
                if revision(&state) == expected_revision || begun.elapsed() > PATIENCE {
                    return Err(Refused::Conflict(text).into());
                }
            }
            outcome => return Ok(outcome.map(drop)?),
        }
    }
}
