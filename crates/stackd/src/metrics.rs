//! Prometheus metrics of engine, agent and controller.

use std::sync::Arc;

use axum::Router;
use axum::http::header;
use axum::response::{IntoResponse, Response};
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use stack_api::{ErrorCode, routes};
use stack_controller::controller::Controller;
use stack_controller::service::Failure;
use stack_routing::handle;

/// The end marker of the metrics text format.
const END: &str = "# EOF\n";

/// The metrics route. The caller must add authorization.
pub fn route(registry: Arc<Registry>, controller: Option<Arc<Controller>>) -> Router {
    let response = move || {
        let (registry, controller) = (Arc::clone(&registry), controller.clone());
        async move { render(&registry, controller.as_deref()) }
    };
    handle(routes::operations::METRICS, response).into_router()
}

fn render(registry: &Registry, controller: Option<&Controller>) -> Result<Response, Failure> {
    let failed = |error| Failure::new(ErrorCode::Internal, format!("cannot encode the metrics: {error}"));
    let mut text = String::new();
    encode(&mut text, registry).map_err(failed)?;
    if let Some(controller) = controller {
        let own = text.strip_suffix(END).unwrap_or(&text).to_owned();
        text = own + &controller.metrics().map_err(failed)?;
    }
    let kind = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    Ok(([(header::CONTENT_TYPE, kind)], text).into_response())
}
