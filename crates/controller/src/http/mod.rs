//! The REST API of a controller: one router, served over mutual TLS and on the local socket. The operations are in
//! [`crate::service`].

mod connection;
mod crowd;
mod extract;
pub mod guard;
mod internal;
pub mod listener;
mod node_auth;
mod relay;
mod routes;
mod stale_read;
mod throttle;
mod unread_body;

use axum::Extension;
use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::middleware::from_fn_with_state;
use stack_api::routes::{Caller, HOST_LEAVE, Route};
use stack_routing::{BodyLimit, Endpoint, post};

pub use self::extract::RequestId;
use crate::control::events::PEER_EVENTS;
use crate::control::image_names::IMAGE_NAMES;
use crate::control::probes::SILENT_NODES;
use crate::service::ServiceLayer;

/// The default limit of a JSON body.
const MAX_BODY_BYTES: usize = 4 * 1024 * 1024;

/// Stands for the routes between controllers, which are not part of the API.
const INTERNAL: Route = Route { name: "INTERNAL", path: "/internal", caller: Caller::Controller, ..HOST_LEAVE };
/// Stands for the routes of Raft.
const RAFT: Route = Route { name: "RAFT", path: "/raft", ..INTERNAL };

/// Stands for the routes of the relay.
const RELAY: Route = Route { name: "RELAY", path: "/internal/relay", caller: Caller::Node, ..INTERNAL };

/// All routes of a controller.
pub(crate) fn router(service: &ServiceLayer) -> Router {
    let store = service.store();
    let stale = stale_read::Old::new(store.clone(), public_routes(&service.with_stale_reads()));
    let internal = Router::new()
        .route(stack_store::PROPOSE, post(internal::propose).layer(DefaultBodyLimit::max(stack_store::MAX_COMMAND)))
        .route(stack_store::READ_INDEX, post(internal::read_index));
    let events = Router::new().route(PEER_EVENTS, post(internal::events));
    let events = events.route(IMAGE_NAMES, post(internal::image_names));
    let events = events.route(SILENT_NODES, post(internal::silent_nodes)).with_state(service.clone());
    let internal = guard::protect(internal.with_state(store.clone()).merge(events), INTERNAL, Some(service.clone()));
    let raft = guard::protect(store.raft_router(), RAFT, Some(service.clone()));
    let relay = guard::protect(relay::router(store.clone()), RELAY, Some(service.clone()));
    public_routes(service)
        .layer(from_fn_with_state(stale, stale_read::respond))
        .merge(internal)
        .merge(raft)
        .merge(relay)
}

fn public_routes(service: &ServiceLayer) -> Router {
    let endpoints = routes::all().map(|endpoint: Endpoint<()>| guard::with_context(endpoint, service));
    stack_routing::router(endpoints)
        .layer((Extension(BodyLimit(MAX_BODY_BYTES)), DefaultBodyLimit::max(MAX_BODY_BYTES)))
}
