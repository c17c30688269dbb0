//! JSON requests from a controller to a host.

use std::time::Duration;

use http::{HeaderValue, Method, header};
use serde::Serialize;
use serde::de::DeserializeOwned;
use stack_api::{ErrorBody, ErrorCode};
use stack_identity::mesh::with_request_id;
use stack_model::Node;

use super::{Context, Failure};

/// A request without a body.
pub(super) async fn call<A: DeserializeOwned>(
    context: &Context,
    node: &Node,
    route: (Method, &str),
    timeout: Duration,
) -> Result<A, Failure> {
    call_with(context, node, route, None::<&()>, timeout).await
}

pub(super) async fn call_with<A: DeserializeOwned>(
    context: &Context,
    node: &Node,
    (method, path): (Method, &str),
    body: Option<&(impl Serialize + Sync)>,
    timeout: Duration,
) -> Result<A, Failure> {
    let mut headers = with_request_id(&context.request_id);
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    let body = body.map(to_json).transpose()?.unwrap_or_default();
    let response =
        context.store.mesh().send((node.id, node.address), method, path, headers, body.into(), timeout).await;
    read_json(node, response.map_err(|error| Failure::of_host(node, error))?).await
}

pub(super) fn to_json(body: &impl Serialize) -> Result<Vec<u8>, Failure> {
    serde_json::to_vec(body).map_err(|error| Failure::new(ErrorCode::Internal, error.to_string()))
}

pub(super) async fn read_json<A: DeserializeOwned>(node: &Node, response: reqwest::Response) -> Result<A, Failure> {
    let upstream = |error: &dyn std::fmt::Display| {
        Failure::new(ErrorCode::Upstream, format!("cannot read the response of {}: {error}", node.name))
    };
    let bytes = successful(node, response).await?.bytes().await.map_err(|error| upstream(&error))?;
    serde_json::from_slice(&bytes).map_err(|error| upstream(&error))
}

/// Converts a host's error response into a `Failure`.
pub(super) async fn successful(node: &Node, response: reqwest::Response) -> Result<reqwest::Response, Failure> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    let without_body = |_| Failure::new(ErrorCode::Upstream, format!("{} responded with status {status}", node.name));
    Err(response.json::<ErrorBody>().await.map_or_else(without_body, Failure))
}
