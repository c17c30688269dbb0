//! Changes of single services.

use std::time::Duration;

use stack_api::routes;
use stack_controller::service::changes::{ServiceUpdate, update_service};
use stack_controller::service::{Actor, Deadline};
use stack_docker_api::{ApiError, ClusterError};
use stack_model::{RegistryCredential, ServiceKey, ServiceName, StackName, StackSpec};
use stack_planner::State;

use crate::documents::accept;
use crate::{Swarm, SwarmError, cluster_error};

/// The timeout for an edit, including resolving images at their registries.
const TIMEOUT: Duration = Duration::from_secs(60);

/// See [`update_service`].
pub async fn edit(
    swarm: &Swarm,
    actor: &Actor,
    (stack, service): (&StackName, Option<&ServiceName>),
    login: Option<(&str, RegistryCredential)>,
    change: impl Fn(&State, &mut StackSpec) -> Result<bool, SwarmError>,
) -> Result<Vec<String>, ApiError> {
    let update = ServiceUpdate { stack, service, login, is_rollback: false, deadline: Deadline::after(TIMEOUT) };
    commit(swarm, actor, update, change).await
}

/// Like [`edit`], for a `change` that restores the previous spec of a service.
pub async fn roll_back(
    swarm: &Swarm,
    actor: &Actor,
    key: &ServiceKey,
    change: impl Fn(&State, &mut StackSpec) -> Result<bool, SwarmError>,
) -> Result<Vec<String>, ApiError> {
    let (stack, service) = (&key.stack, Some(&key.service));
    let update = ServiceUpdate { stack, service, login: None, is_rollback: true, deadline: Deadline::after(TIMEOUT) };
    commit(swarm, actor, update, change).await
}

async fn commit(
    swarm: &Swarm,
    actor: &Actor,
    update: ServiceUpdate<'_>,
    change: impl Fn(&State, &mut StackSpec) -> Result<bool, SwarmError>,
) -> Result<Vec<String>, ApiError> {
    let request = swarm.begin(actor, routes::EDIT_STACK).await?;
    let change = |state: &State, spec: &mut StackSpec| change(state, spec).inspect(|_| accept::forget_unused(spec));
    match update_service(&request, update, change).await.map_err(cluster_error) {
        Ok(warnings) => Ok(warnings?),
        // Docker's status for a conflict is 409 for services, and 403 for other objects.
        Err(ClusterError::Conflict(text)) => Err(SwarmError::Conflict(text).into()),
        Err(error) => Err(error.into()),
    }
}
