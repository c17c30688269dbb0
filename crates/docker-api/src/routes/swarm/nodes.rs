//! `/nodes`.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use bytes::Bytes;
use serde_json::json;
use stack_api::routes;
use stack_model::NodeRole;

use super::Manager;
use crate::Daemon;
use crate::decode::{Parameters, json};
use crate::error::ApiError;
use crate::routes::Name;
use crate::swarm::nodes::{Document, Spec, document, find, list as listed};
use crate::swarm::refused::Refused;

/// `GET /nodes`.
pub async fn list(Manager(sight): Manager, parameters: Parameters) -> Result<Json<Vec<Document>>, ApiError> {
    Ok(Json(listed(&sight.state, &parameters.filters()?, sight.leader)?))
}

/// `GET /nodes/{id}`.
pub async fn inspect(Manager(sight): Manager, Name(name): Name) -> Result<Json<Document>, ApiError> {
    let node = find(&sight.state, &name, sight.node)?;
    Ok(Json(document(&sight.state, node, sight.leader)))
}

/// `POST /nodes/{id}/update`.
pub async fn update(
    State(daemon): State<Daemon>,
    Manager(sight): Manager,
    Name(name): Name,
    parameters: Parameters,
    body: Bytes,
) -> Result<StatusCode, ApiError> {
    let wanted: Spec = json::read(&body)?;
    let node = find(&sight.state, &name, sight.node)?;
    super::in_sequence(&parameters, node.stamp.revision)?;
    let role = match wanted.role.as_str() {
        "manager" => NodeRole::Controller,
        "worker" => NodeRole::Worker,
        other => return Err(Refused::Invalid(format!("invalid Role: \"{other}\"")).into()),
    };
    let availability = match wanted.availability.as_str() {
        "" | "active" => "active",
        known @ ("drain" | "pause") => known,
        other => return Err(Refused::Invalid(format!("invalid Availability: \"{other}\"")).into()),
    };
    if !wanted.name.is_empty() && wanted.name != node.name {
        return Err(Refused::NotSupported("Name: a node has the name of its host".to_owned()).into());
    }
    let gone = node.labels.keys().filter(|label| !wanted.labels.contains_key(*label)).map(|label| (label, None));
    let labels: BTreeMap<&String, Option<&String>> =
        wanted.labels.iter().map(|(label, value)| (label, Some(value))).chain(gone).collect();
    let id = node.id.to_string();
    if availability != node.availability.as_str() || wanted.labels != node.labels {
        let body = json!({"availability": availability, "labels": labels, "expected_revision": node.stamp.revision});
        daemon.change(routes::UPDATE_NODE, &[&id], Some(body)).await?;
    }
    // Last: this controller may be the one that ends.
    if role != node.role {
        daemon.change(routes::SET_ROLE, &[&id], Some(json!({"role": role}))).await?;
    }
    Ok(StatusCode::OK)
}

/// `DELETE /nodes/{id}`.
pub async fn remove(
    State(daemon): State<Daemon>,
    Manager(sight): Manager,
    Name(name): Name,
    parameters: Parameters,
) -> Result<StatusCode, ApiError> {
    let node = find(&sight.state, &name, sight.node)?;
    let query = json!({"force": parameters.flag("force")});
    let names = vec![node.id.to_string()];
    let call = crate::cluster::Call {
        route: routes::REMOVE_NODE,
        names,
        query: Some(query),
        body: None,
        patience: super::PATIENCE,
    };
    daemon.cluster.call(call).await?;
    Ok(StatusCode::OK)
}
