//! `/tasks`.

use axum::Json;
use axum::extract::State;
use axum::http::Uri;
use axum::response::{IntoResponse as _, Response};

use super::Manager;
use crate::Daemon;
use crate::decode::Parameters;
use crate::error::ApiError;
use crate::routes::Name;
use crate::swarm::tasks::{Document, ListError, find, lister, of_named};

/// `GET /tasks`.
pub async fn list(
    State(daemon): State<Daemon>,
    Manager(sight): Manager,
    address: Uri,
    parameters: Parameters,
) -> Result<Response, ApiError> {
    let filters = parameters.filters()?;
    match of_named(&sight.state, &filters, sight.node)? {
        // Proxies ask for each service in turn. These answers are small, and would displace the large ones.
        Some(documents) => Ok(Json(documents).into_response()),
        None => daemon.answers.answer(&sight.state, address, lister(&sight.state, &filters, sight.node)?),
    }
}

impl From<ListError> for ApiError {
    fn from(error: ListError) -> Self {
        match error {
            ListError::Filter(error) => error.into(),
            ListError::Refused(error) => error.into(),
        }
    }
}

/// `GET /tasks/{id}`.
pub async fn inspect(Manager(sight): Manager, Name(name): Name) -> Result<Json<Document>, ApiError> {
    Ok(Json(find(&sight.state, &name)?))
}
