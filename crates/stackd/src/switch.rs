//! A listener whose routes change when the host joins a cluster.

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::response::Response;
use parking_lot::RwLock;
use stack_routing::any;
use tower::ServiceExt;

/// Routes that can be replaced while connections are open.
#[derive(Clone, Default)]
pub struct Switch(Arc<RwLock<Router>>);

impl Switch {
    /// Replaces the routes.
    pub fn set(&self, router: Router) {
        // Without `with_state`, each request would build the middleware of its route.
        *self.0.write() = router.with_state(());
    }

    /// A router that dispatches each request to the current routes.
    pub fn router(&self) -> Router {
        let switch = self.clone();
        let response = move |request: Request| {
            let switch = switch.clone();
            async move { switch.respond(request).await }
        };
        // Use a fallback instead of a wildcard route, whose extra path parameter would break the inner handlers.
        Router::new().fallback(any(response))
    }

    /// Handles a request with the current routes.
    pub async fn respond(&self, request: Request) -> Response {
        let router = self.0.read().clone();
        match router.oneshot(request).await {
            Ok(response) => response,
            Err(never) => match never {},
        }
    }
}
