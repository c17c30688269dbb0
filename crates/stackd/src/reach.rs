//! Probes another host for a controller, whose own path to it may be the broken one.

use std::time::Duration;

use axum::{Json, Router};
use stack_api::reach::{Reach, ReachRequest};
use stack_api::routes::operations;
use stack_routing::handle;

const MAX_TIMEOUT: Duration = Duration::from_secs(5);

/// The caller must add authorization.
pub fn routes() -> Router {
    stack_routing::router([handle(operations::HOST_REACH, reach)])
}

async fn reach(Json(request): Json<ReachRequest>) -> Json<Reach> {
    let timeout = Duration::from_millis(request.timeout_milliseconds).min(MAX_TIMEOUT);
    Json(stack_identity::tcp::reach(request.address, timeout).await)
}
