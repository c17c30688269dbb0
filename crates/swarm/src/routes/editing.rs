//! Changes of single services.

use std::time::Duration;

use axum::extract::{ConnectInfo, FromRequestParts};
use axum::http::request::Parts;
use stack_api::bodies::ScaleRequest;
use stack_api::routes;
use stack_controller::service::changes::{self, ServiceUpdate, update_service};
use stack_controller::service::{Actor, Deadline};
use stack_docker_api::{ApiError, ClusterError, ConnectionState};
use stack_model::{RegistryCredential, ServiceKey, ServiceName, StackName, StackSpec};
use stack_planner::State;

use super::Client;
use crate::documents::accept;
use crate::{Swarm, SwarmError, cluster_error};

/// The timeout for an edit, including resolving images at their registries.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The client of a change.
pub struct Editor {
    pub actor: Actor,
    connection: ConnectionState,
}

impl<S: Sync> FromRequestParts<S> for Editor {
    type Rejection = std::convert::Infallible;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Self::Rejection> {
        let Client(actor) = Client::from_request_parts(parts, state).await?;
        let connection = parts.extensions.get::<ConnectInfo<ConnectionState>>().map(|info| info.0.clone());
        Ok(Self { actor, connection: connection.unwrap_or_default() })
    }
}

/// See [`update_service`].
pub async fn edit(
    swarm: &Swarm,
    editor: &Editor,
    (stack, service): (&StackName, Option<&ServiceName>),
    login: Option<(&str, RegistryCredential)>,
    change: impl Fn(&State, &mut StackSpec) -> Result<bool, SwarmError>,
) -> Result<Vec<String>, ApiError> {
    let (last_change, deadline) = (&*editor.connection.last_change, Deadline::after(TIMEOUT));
    let update = ServiceUpdate { stack, service, login, is_rollback: false, last_change, deadline };
    commit(swarm, editor, update, change).await
}

/// Like [`edit`], for a `change` that restores the previous spec of a service.
pub async fn roll_back(
    swarm: &Swarm,
    editor: &Editor,
    key: &ServiceKey,
    change: impl Fn(&State, &mut StackSpec) -> Result<bool, SwarmError>,
) -> Result<Vec<String>, ApiError> {
    let (stack, service) = (&key.stack, Some(&key.service));
    let (last_change, deadline) = (&*editor.connection.last_change, Deadline::after(TIMEOUT));
    let update = ServiceUpdate { stack, service, login: None, is_rollback: true, last_change, deadline };
    commit(swarm, editor, update, change).await
}

pub async fn scale(swarm: &Swarm, editor: &Editor, key: &ServiceKey, count: u32) -> Result<Vec<String>, ApiError> {
    let request = swarm.begin(&editor.actor, routes::SCALE).await?;
    let body = ScaleRequest { replicas: [(key.clone(), count)].into() };
    let written = changes::scale(&request, body).await.map_err(cluster_error)?;
    Ok([written.data_warnings, written.warnings].concat())
}

async fn commit(
    swarm: &Swarm,
    editor: &Editor,
    update: ServiceUpdate<'_>,
    change: impl Fn(&State, &mut StackSpec) -> Result<bool, SwarmError>,
) -> Result<Vec<String>, ApiError> {
    let request = swarm.begin(&editor.actor, routes::EDIT_STACK).await?;
    let change = |state: &State, spec: &mut StackSpec| change(state, spec).inspect(|_| accept::forget_unused(spec));
    match update_service(&request, update, change).await.map_err(cluster_error) {
        Ok(warnings) => Ok(warnings?),
        // Docker's status for a conflict is 409 for services, and 403 for other objects.
        Err(ClusterError::Conflict(text)) => Err(SwarmError::Conflict(text).into()),
        Err(error) => Err(error.into()),
    }
}
