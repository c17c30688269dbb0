//! Forwards a request to the host that it concerns. Both bodies are streams, and the controller stores neither.

use std::marker::PhantomData;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::{HeaderMap, HeaderValue, Method, header};
use serde::Serialize;
use stack_api::operation::Operation;
use stack_api::routes::{self, Route};
use stack_identity::mesh::with_request_id;
use stack_model::Node;

use super::{Context, Failure, hosts};

/// The parts of a request that are forwarded to the host.
pub struct Forwarded {
    /// Only `Content-Type` and `Accept` are sent.
    pub headers: HeaderMap,
    pub query: Option<String>,
    pub body: reqwest::Body,
}

impl Forwarded {
    pub(super) fn new(headers: HeaderMap, body: impl Into<reqwest::Body>) -> Self {
        Self { headers, query: None, body: body.into() }
    }

    pub(super) fn json(mut headers: HeaderMap, body: &impl Serialize) -> Result<Self, Failure> {
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
        Ok(Self::new(headers, hosts::to_json(body)?))
    }
}

/// A host's response. On success, its body is an `R`.
pub struct Proxied<R>(pub Response, PhantomData<fn() -> R>);

impl<R> IntoResponse for Proxied<R> {
    fn into_response(self) -> Response {
        self.0
    }
}

impl<R> stack_routing::Responds<R> for Proxied<R> {}

/// Forwards a request to a host. `names` are the path parameters of the host's route.
pub(super) async fn forward<Q, B, R>(
    context: &Context,
    node: &Node,
    (operation, names): (Operation<Q, B, R>, &[&str]),
    request: Forwarded,
) -> Result<Proxied<R>, Failure> {
    let response = send(context, node, (operation.route, names), request).await?;
    let (status, content_type) = (response.status(), response.headers().get(header::CONTENT_TYPE).cloned());
    let mut response = (status, Body::from_stream(response.bytes_stream())).into_response();
    response.headers_mut().extend(content_type.map(|value| (header::CONTENT_TYPE, value)));
    Ok(Proxied(response, PhantomData))
}

pub(super) async fn send(
    context: &Context,
    node: &Node,
    (route, names): (Route, &[&str]),
    request: Forwarded,
) -> Result<reqwest::Response, Failure> {
    let mut headers = with_request_id(&context.request_id);
    for name in [header::CONTENT_TYPE, header::ACCEPT] {
        headers.extend(request.headers.get(&name).map(|value| (name, value.clone())));
    }
    let mut path = routes::fill(route.path, names);
    path.extend(request.query.map(|query| format!("?{query}")));
    let method = Method::from_bytes(route.method.as_bytes()).unwrap_or_default();
    let response = context.store.mesh().stream((node.id, node.address), method, &path, headers, request.body).await;
    response.map_err(|error| Failure::of_host(node, error))
}

/// Forwards a request that needs no processing by the controller. `node` is the host's name or id.
pub async fn to_node<Q, B, R>(
    context: &Context,
    operation: Operation<Q, B, R>,
    node: &str,
    request: Forwarded,
) -> Result<Proxied<R>, Failure> {
    let state = context.store.state();
    forward(context, super::nodes::find_node(&state, node)?, (operation, &[]), request).await
}
