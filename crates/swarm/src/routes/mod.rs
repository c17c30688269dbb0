//! The route handlers. All except `init`, `join` and `leave` need a controller on this host.

mod cluster;
mod editing;
mod files;
mod journal;
mod logs;
mod nodes;
pub mod removal;
mod response_cache;
mod services;
mod tasks;

use axum::Router;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use stack_controller::service::{Actor, Snapshot};
use stack_docker_api::{Cluster as _, Part, ReadOnly};
use stack_model::FileKind;
use stack_routing::{delete, get, post};

pub use self::journal::Journal;
pub use self::removal::Departed;
pub use self::response_cache::ResponseCache;
use crate::SwarmError;
use crate::{Consistency, Swarm};
use stack_docker_api::ApiError;
use stack_docker_api::decode::{DecodeError, Parameters};

pub fn all() -> Router<Swarm> {
    Router::new()
        .route("/swarm", get(cluster::inspect))
        .route("/swarm/init", post(cluster::init))
        .route("/swarm/join", post(cluster::join))
        .route("/swarm/leave", post(cluster::leave))
        .route("/swarm/update", post(cluster::update))
        .route("/swarm/unlock", post(cluster::unlock))
        .route("/swarm/unlockkey", get(cluster::unlock_key))
        .route("/nodes", get(nodes::list))
        .route("/nodes/{id}", get(nodes::inspect).merge(delete(nodes::remove)))
        .route("/nodes/{id}/update", post(nodes::update))
        .route("/services", get(services::list))
        .route("/services/create", post(services::create))
        .route("/services/{id}", get(services::inspect).merge(delete(services::remove)))
        .route("/services/{id}/update", post(services::update))
        .route("/services/{id}/logs", get(logs::of_service))
        .route("/tasks", get(tasks::list))
        .route("/tasks/{id}", get(tasks::inspect))
        .route("/tasks/{id}/logs", get(logs::of_task))
        .merge(files::routes(FileKind::Secret))
        .merge(files::routes(FileKind::Config))
}

/// Extracts this controller's view of the cluster. Rejects the request on a host that is not a controller.
pub struct Manager(pub Snapshot);

impl FromRequestParts<Swarm> for Manager {
    type Rejection = ApiError;

    async fn from_request_parts(_parts: &mut Parts, swarm: &Swarm) -> Result<Self, ApiError> {
        match swarm.part().await {
            Part::None => Err(ApiError::NoManager),
            Part::Worker => Err(ApiError::WorkerNode),
            Part::Controller => Ok(Self(swarm.read(Consistency::Linearizable).await?)),
        }
    }
}

/// The actor of a request.
pub struct Client(pub Actor);

impl<S: Sync> FromRequestParts<S> for Client {
    type Rejection = std::convert::Infallible;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, Self::Rejection> {
        Ok(Self(Actor::DockerSocket { read_only: parts.extensions.get::<ReadOnly>().is_some() }))
    }
}

/// Rejects a change that is based on an outdated version.
fn in_sequence(parameters: &Parameters, present: u64) -> Result<(), ApiError> {
    let given = parameters.text("version").unwrap_or_default();
    let wrong = || DecodeError::Parameter {
        name: "version",
        value: given.chars().take(80).collect(),
        expected: "the Version.Index of the object",
    };
    let based_on: u64 = given.parse().map_err(|_| wrong())?;
    if based_on == present { Ok(()) } else { Err(SwarmError::OutOfSequence.into()) }
}
