//! The read-only API, for programs such as a dashboard or proxy in a container.

use axum::Router;
use axum::extract::Request;
use axum::http::Method;
use axum::response::IntoResponse as _;
use tower::ServiceExt as _;

use crate::error::ApiError;
use crate::version::negotiate;

/// Marks a request from a read-only socket. Cluster secrets are omitted from the response.
#[derive(Debug, Clone, Copy)]
pub struct ReadOnly;

/// Whether a request changes nothing and exposes no container files. `path` may start with a version.
fn is_read(method: &Method, path: &str) -> bool {
    // The API itself rejects unsupported versions.
    let Ok((_, path)) = negotiate(path) else { return true };
    let parts: Vec<&str> = path.split('/').collect();
    // Use an allowlist, so that new routes and alternative spellings of a path are rejected.
    let is_listed = matches!(
        parts.as_slice(),
        ["", "_ping" | "version" | "info" | "events" | "swarm"]
            | ["", "system", "df"]
            | ["", "containers" | "images", "json"]
            | ["", "containers", _, "json" | "logs" | "stats" | "top" | "changes"]
            | ["", "images", _, .., "json" | "history"]
            | ["", "volumes" | "networks" | "nodes" | "services" | "tasks" | "secrets" | "configs"]
            | ["", "volumes" | "networks" | "nodes" | "services" | "tasks" | "secrets" | "configs", _]
            | ["", "services" | "tasks", _, "logs"]
    );
    (method == Method::GET || method == Method::HEAD) && is_listed
}

/// Restricts an API router to reads.
pub fn read_only(api: Router) -> Router {
    Router::new().fallback(move |mut request: Request| {
        let api = api.clone();
        async move {
            if !is_read(request.method(), request.uri().path()) {
                let what = format!("{} {}", request.method(), request.uri().path());
                return ApiError::ReadOnly { what }.into_response();
            }
            request.extensions_mut().insert(ReadOnly);
            match api.oneshot(request).await {
                Ok(response) => response,
                Err(never) => match never {},
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reads_pass() {
        for path in ["/_ping", "/v1.41/containers/json", "/services", "/v1.51/containers/a/json", "/events"] {
            assert!(is_read(&Method::GET, path), "{path}");
            assert!(!is_read(&Method::POST, path), "{path}");
        }
        for path in [
            "/containers/a/archive",
            "/v1.41/containers/a/export",
            "/containers/a/attach/ws",
            "/images/get",
            "/v1.41/images/team/app:1/get",
            "/swarm/unlockkey",
            "/moby.buildkit.v1.Control/Solve",
            "/images/app/%67et",
            "/images/app%2Fget",
            "/images/search",
            "/distribution/app/json",
        ] {
            assert!(!is_read(&Method::GET, path), "{path}");
        }
    }
}
