//! This host's proxy, and the routes through which controllers query it.

use axum::extract::State;
use axum::{Json, Router};
use stack_agent::ingress::{Ingress, Process};
use stack_api::ErrorCode;
use stack_api::ingress::{AccessLogLine, AccessLogQuery, ProxyRequest, ProxyStatus};
use stack_api::routes::operations;
use stack_controller::service::Failure;
use stack_model::ingress::PORTS;
use stack_routing::handle;

use crate::configuration::Configuration;

pub fn open(configuration: &Configuration) -> Ingress {
    let Configuration { ingress, run_directory, state_directory, .. } = configuration;
    let [http, https] = PORTS.map(|port| (ingress.listen, port).into());
    let (run_directory, log_directory) = (run_directory.join("proxy"), state_directory.join("ingress"));
    let process = Process { program: ingress.program.clone(), run_directory, log_directory, http, https };
    Ingress::open(process, ingress.enabled, &state_directory.join("agent"))
}

/// The caller must add authorization.
pub fn routes(ingress: Ingress) -> Router {
    let endpoints = [handle(operations::HOST_INGRESS, status), handle(operations::HOST_INGRESS_LOG, access_log)];
    stack_routing::router(endpoints).with_state(ingress)
}

async fn status(State(ingress): State<Ingress>, Json(request): Json<ProxyRequest>) -> Json<ProxyStatus> {
    Json(ingress.status(request).await)
}

async fn access_log(
    State(ingress): State<Ingress>,
    Json(query): Json<AccessLogQuery>,
) -> Result<Json<Vec<AccessLogLine>>, Failure> {
    let lines = ingress.access_log(query).await;
    lines.map(Json).map_err(|error| Failure::new(ErrorCode::Internal, format!("cannot read the access log: {error}")))
}
