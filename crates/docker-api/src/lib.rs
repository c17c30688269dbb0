//! The Docker Engine HTTP API of one host.
//!
//! `version` negotiates the API version, `decode` and `select` parse requests, and `encode` and `frame` build responses
//! (all pure). `routes` calls the engine, and `error` defines the error responses. `surface` returns explicit errors
//! for Docker routes that this daemon does not implement, so that clients do not mistake them for an empty result. The
//! Swarm routes are in `stack-swarm`, which uses this crate's public codecs.

mod cluster;
pub mod decode;
mod detach;
mod drain;
pub mod encode;
mod error;
pub mod frame;
mod host;
mod lineage;
mod listener;
pub mod names;
mod read_only;
mod routes;
mod select;
mod surface;
mod top;
mod version;

use std::path::PathBuf;
use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderName, HeaderValue, Uri, Version, header};
use axum::response::{IntoResponse, Response};
use stack_build::Builder;
use stack_buildkit::Buildkit;
use stack_engine::Engine;
use tower::ServiceExt as _;

pub use crate::cluster::{Cluster, ClusterError, ClusterEvents, ClusterNetwork, NewClusterNetwork, NoCluster, Part};
pub use crate::error::ApiError;
pub use crate::listener::{Connection, ConnectionState, DockerListener};
pub use crate::read_only::{ReadOnly, read_only};
pub use crate::routes::Name;
pub use crate::version::{ApiVersion, DOCKER_29};

/// Information about the daemon.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DaemonInfo {
    /// Uniquely identifies this host. Shown as the `ID` in `docker info`.
    pub id: String,
    /// The program version: `0.1.0`.
    pub version: String,
    /// The source commit. Empty if unknown.
    pub commit: String,
    /// The engine's data directory, for `docker info`.
    pub root: PathBuf,
}

/// The label that marks containers of stack tasks. The agent creates, starts and removes these containers.
const MANAGED: &str = "stack.task";

/// State shared by all handlers.
#[derive(Clone)]
struct Daemon {
    engine: Engine,
    builder: Builder,
    buildkit: Buildkit,
    info: Arc<DaemonInfo>,
    cluster: Arc<dyn Cluster>,
    recent_starts: Arc<routes::RecentStarts>,
}

/// The API for an engine. Serve it only on a local socket restricted to administrators, because any client has full
/// control of the host.
pub fn router(engine: Engine, builder: Builder, daemon: DaemonInfo, cluster: Arc<dyn Cluster>) -> Router {
    let server = HeaderValue::from_str(&format!("stack/{} (linux)", daemon.version))
        .unwrap_or_else(|_| HeaderValue::from_static("stack (linux)"));
    let buildkit = Buildkit::new(builder.clone(), daemon.version.clone());
    let grpc = buildkit.routes().into_axum_router();
    let asked = Arc::clone(&cluster);
    let routes = routes::routes(Daemon {
        engine,
        builder,
        buildkit,
        info: Arc::new(daemon),
        cluster,
        recent_starts: Arc::default(),
    });
    Router::new().fallback(move |request: Request| {
        let (routes, server, cluster) = (routes.clone(), server.clone(), Arc::clone(&asked));
        let grpc = is_grpc(&request).then(|| grpc.clone());
        async move {
            if let Some(grpc) = grpc {
                return grpc.oneshot(request).await.into_response();
            }
            let mut response = respond(routes, request.map(drain::taken)).await;
            let part = match cluster.part().await {
                Part::None => "inactive",
                Part::Worker => "active/worker",
                Part::Controller => "active/manager",
            };
            let headers = response.headers_mut();
            headers.insert(header::SERVER, server);
            for (name, value) in [
                ("api-version", version::NEWEST_TEXT),
                ("docker-experimental", "false"),
                ("ostype", "linux"),
                ("swarm", part),
            ] {
                headers.insert(HeaderName::from_static(name), HeaderValue::from_static(value));
            }
            response
        }
    })
}

/// Whether this is a gRPC request. Newer clients call BuildKit directly on the socket instead of upgrading `POST
/// /grpc`.
fn is_grpc(request: &Request) -> bool {
    request.version() == Version::HTTP_2
        && request
            .headers()
            .get(header::CONTENT_TYPE)
            .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
        && request.extensions().get::<read_only::ReadOnly>().is_none()
}

/// Strips the version from the path, then routes the request.
async fn respond(routes: Router, mut request: Request) -> Response {
    let (version, path) = match version::negotiate(request.uri().path()) {
        Ok(negotiated) => negotiated,
        Err(error) => return ApiError::from(error).into_response(),
    };
    let rest = request.uri().query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
    match rest.parse::<Uri>() {
        Ok(uri) => *request.uri_mut() = uri,
        // The path came from a valid URI, so this fails only if the remainder is not a path.
        Err(_) => return ApiError::PageNotFound.into_response(),
    }
    request.extensions_mut().insert(version);
    match routes.oneshot(request).await {
        Ok(response) => response,
        Err(never) => match never {},
    }
}
