//! `/nodes`.

use crate::cluster_error;
use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use bytes::Bytes;
use stack_api::bodies::{RemoveNodeQuery, UpdateNodeRequest};
use stack_api::changes::SetRoleRequest;
use stack_api::routes;
use stack_controller::service::{nodes, roles};
use stack_impact::migrations;
use stack_model::{Availability, NodeRole};

use super::{Client, Manager};
use crate::Swarm;
use crate::SwarmError;
use crate::documents::nodes::{Document, Spec, document, find, list as listed};
use stack_docker_api::ApiError;
use stack_docker_api::Name;
use stack_docker_api::decode::{Parameters, json};

/// `GET /nodes`.
pub async fn list(Manager(snapshot): Manager, parameters: Parameters) -> Result<Json<Vec<Document>>, ApiError> {
    Ok(Json(listed(&snapshot.state, &parameters.filters()?, snapshot.leader)?))
}

/// `GET /nodes/{id}`.
pub async fn inspect(Manager(snapshot): Manager, Name(name): Name) -> Result<Json<Document>, ApiError> {
    let node = find(&snapshot.state, &name, snapshot.node)?;
    Ok(Json(document(&snapshot.state, node, snapshot.leader)))
}

/// `POST /nodes/{id}/update`.
pub async fn update(
    State(swarm): State<Swarm>,
    Client(actor): Client,
    Manager(snapshot): Manager,
    Name(name): Name,
    parameters: Parameters,
    body: Bytes,
) -> Result<StatusCode, ApiError> {
    let requested: Spec = json::read(&body)?;
    let node = find(&snapshot.state, &name, snapshot.node)?;
    super::in_sequence(&parameters, node.stamp.revision)?;
    let role = match requested.role.as_str() {
        "manager" => NodeRole::Controller,
        "worker" => NodeRole::Worker,
        other => return Err(SwarmError::Invalid(format!("invalid Role: \"{other}\"")).into()),
    };
    let availability = match requested.availability.as_str() {
        "" | "active" => Availability::Active,
        "drain" => Availability::Drain,
        "pause" => Availability::Pause,
        other => return Err(SwarmError::Invalid(format!("invalid Availability: \"{other}\"")).into()),
    };
    if !requested.name.is_empty() && requested.name != node.name {
        return Err(SwarmError::NotSupported("Name: a node is always named after its host".to_owned()).into());
    }
    // The response has no place for a warning.
    let is_drained = availability == Availability::Drain && node.availability != availability;
    if let Some(job) = migrations::running(&snapshot.state, snapshot.state.tasks_on(node.id)).filter(|_| is_drained) {
        return Err(SwarmError::Conflict(format!(
            "this could interrupt the migration {job}: wait for it, or use `stack node drain {}`",
            node.name
        ))
        .into());
    }
    let gone =
        node.labels.keys().filter(|label| !requested.labels.contains_key(*label)).map(|label| (label.clone(), None));
    let labels =
        requested.labels.iter().map(|(label, value)| (label.clone(), Some(value.clone()))).chain(gone).collect();
    let id = node.id.to_string();
    if availability != node.availability || requested.labels != node.labels {
        let body = UpdateNodeRequest {
            availability: Some(availability),
            labels,
            expected_revision: Some(node.stamp.revision),
        };
        nodes::update(&*swarm.begin(&actor, routes::UPDATE_NODE).await?, id.clone(), body)
            .await
            .map_err(cluster_error)?;
    }
    // Change the role last, because a demotion may stop this controller.
    if role != node.role {
        roles::set(&*swarm.begin(&actor, routes::SET_ROLE).await?, id, SetRoleRequest { role })
            .await
            .map_err(cluster_error)?;
    }
    Ok(StatusCode::OK)
}

/// `DELETE /nodes/{id}`.
pub async fn remove(
    State(swarm): State<Swarm>,
    Client(actor): Client,
    Manager(snapshot): Manager,
    Name(name): Name,
    parameters: Parameters,
) -> Result<StatusCode, ApiError> {
    let id = find(&snapshot.state, &name, snapshot.node)?.id.to_string();
    let query = RemoveNodeQuery { force: parameters.flag("force") };
    nodes::remove(&*swarm.begin(&actor, routes::REMOVE_NODE).await?, id, query).await.map_err(cluster_error)?;
    Ok(StatusCode::OK)
}
