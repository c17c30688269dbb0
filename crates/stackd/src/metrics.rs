//! Prometheus metrics of engine, agent, proxy and controller.

use std::sync::Arc;

use axum::Router;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use stack_agent::ingress::Ingress;
use stack_api::{ErrorCode, routes};
use stack_controller::controller::Controller;
use stack_controller::service::Failure;
use stack_routing::handle;

/// The end marker of the metrics text format.
const END: &str = "# EOF\n";

/// The metrics route. The caller must add authorization.
pub fn route(registry: Arc<Registry>, controller: Option<Arc<Controller>>, ingress: Ingress) -> Router {
    let response = move || {
        let (registry, controller, ingress) = (Arc::clone(&registry), controller.clone(), ingress.clone());
        async move { render(ingress.metrics().await, &registry, controller.as_deref()) }
    };
    handle(routes::operations::METRICS, response).into_router()
}

/// Appends to the metrics of the proxy.
fn render(mut text: String, registry: &Registry, controller: Option<&Controller>) -> Result<Response, Failure> {
    let failed = |error| Failure::new(ErrorCode::Internal, format!("cannot encode the metrics: {error}"));
    encode(&mut text, registry).map_err(failed)?;
    if let Some(controller) = controller {
        let own = text.strip_suffix(END).unwrap_or(&text).to_owned();
        text = own + &controller.metrics().map_err(failed)?;
    }
    let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    Ok(([(header::CONTENT_TYPE, kind)], text).into_response())
}
