//! Requests between controllers.

use std::collections::BTreeSet;

use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use stack_model::event::Event;
use stack_model::{Milliseconds, NodeId};
use stack_store::{Forwarded, ReadIndex, Store};

use crate::service::{Failure, ServiceLayer};

pub(super) async fn propose(State(store): State<Store>, payload: Bytes) -> Result<Json<Forwarded>, Failure> {
    if !store.is_leader() {
        return Ok(Json(Forwarded::NotLeader));
    }
    Ok(Json(store.propose_here(payload).await?))
}

pub(super) async fn read_index(State(store): State<Store>) -> Result<Json<ReadIndex>, Failure> {
    if !store.is_leader() {
        return Ok(Json(ReadIndex::NotLeader));
    }
    Ok(Json(store.read_index().await?))
}

/// The body is the revision after which the caller lacks events.
pub(super) async fn events(State(service): State<ServiceLayer>, after: String) -> Json<Vec<Event>> {
    Json(service.events_after(after.parse().unwrap_or(0)))
}

pub(super) async fn silent_nodes(
    State(service): State<ServiceLayer>,
    Json(nodes): Json<BTreeSet<NodeId>>,
) -> Json<BTreeSet<NodeId>> {
    Json(service.control().silent_among(nodes).await)
}

pub(super) async fn image_names(
    State(service): State<ServiceLayer>,
    Json(timeout): Json<Milliseconds>,
) -> Json<Option<BTreeSet<NodeId>>> {
    Json(service.control().await_image_names(timeout.to_duration()).await)
}
