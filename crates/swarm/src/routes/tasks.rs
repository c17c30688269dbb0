//! `/tasks`.

use axum::Json;
use axum::extract::State;
use axum::http::Uri;
use axum::response::{IntoResponse as _, Response};

use super::Manager;
use crate::Swarm;
use crate::documents::tasks::{Document, ListError, find, lister, of_named};
use stack_docker_api::ApiError;
use stack_docker_api::Name;
use stack_docker_api::decode::Parameters;

/// `GET /tasks`.
pub async fn list(
    State(swarm): State<Swarm>,
    Manager(snapshot): Manager,
    address: Uri,
    parameters: Parameters,
) -> Result<Response, ApiError> {
    let filters = parameters.filters()?;
    match of_named(&snapshot.state, &filters, snapshot.node)? {
        // Proxies query each service in turn. These responses are small and would evict the large ones from the cache.
        Some(documents) => Ok(Json(documents).into_response()),
        None => swarm.answers.respond(&snapshot.state, address, lister(&snapshot.state, &filters, snapshot.node)?),
    }
}

impl From<ListError> for ApiError {
    fn from(error: ListError) -> Self {
        match error {
            ListError::Filter(error) => error.into(),
            ListError::SwarmError(error) => error.into(),
        }
    }
}

/// `GET /tasks/{id}`.
pub async fn inspect(Manager(snapshot): Manager, Name(name): Name) -> Result<Json<Document>, ApiError> {
    Ok(Json(find(&snapshot.state, &name)?))
}
