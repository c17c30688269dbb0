//! Access control. Every rejection is logged with its reason and the caller's address.

use std::net::SocketAddr;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use rand::Rng as _;
use stack_api::routes::{Caller, Route};
use stack_api::{CONTROLLERS_HEADER, ErrorCode, REQUEST_ID_HEADER};
use stack_routing::Endpoint;
use tracing::Instrument as _;

use super::{RequestId, unread_body};
use crate::identity::Peer;
use crate::service::views::controller_addresses;
use crate::service::{Actor, Failure, ServiceLayer, access};
use crate::store::Store;

/// The maximum size of an error message produced by an HTTP library.
const MAX_REASON: usize = 64 * 1024;

/// The remote address of a connection; `None` for the local socket.
#[derive(Debug, Clone, Copy)]
pub struct PeerAddress(pub Option<SocketAddr>);

/// Adds access control to a router whose routes do not go through the service layer.
pub fn protect(router: Router, caller: Caller, store: Option<Store>) -> Router {
    router.route_layer(from_fn_with_state((caller, store), admit))
}

async fn admit(State((caller, store)): State<(Caller, Option<Store>)>, request: Request, next: Next) -> Response {
    let client = Client::of(&request);
    let response = match access::authorize(store.as_ref(), &Actor::Peer(client.peer.clone()), caller).await {
        Ok(()) => next.run(request).await,
        Err(denied) => denied.into_response(),
    };
    client.finish(store.as_ref(), response)
}

/// Authorises each request before its body is read, and gives the handler its [`crate::service::Context`].
pub(super) fn with_context(endpoint: Endpoint<()>, service: &ServiceLayer, store: &Store) -> Endpoint<()> {
    let Endpoint { route, handler } = endpoint;
    Endpoint { route, handler: handler.route_layer(from_fn_with_state((route, service.clone(), store.clone()), enter)) }
}

async fn enter(
    State((route, service, store)): State<(Route, ServiceLayer, Store)>,
    mut request: Request,
    next: Next,
) -> Response {
    let client = Client::of(&request);
    let id = request.extensions().get::<RequestId>().cloned().or_else(|| RequestId::from_headers(request.headers()));
    let response =
        match service.authorize(Actor::Peer(client.peer.clone()), route, id.map(|id| id.0).unwrap_or_default()).await {
            Ok(context) => {
                request.extensions_mut().insert(context);
                next.run(request).await
            }
            Err(denied) => denied.into_response(),
        };
    client.finish(Some(&store), response)
}

struct Client {
    peer: Peer,
    address: Option<SocketAddr>,
    uri: Uri,
}

impl Client {
    fn of(request: &Request) -> Self {
        Self {
            peer: request.extensions().get::<Peer>().cloned().unwrap_or(Peer::Anonymous),
            address: request.extensions().get::<PeerAddress>().and_then(|address| address.0),
            uri: request.uri().clone(),
        }
    }

    fn finish(self, store: Option<&Store>, mut response: Response) -> Response {
        if let Some(Failure(body)) = response.extensions().get()
            && matches!(body.code, ErrorCode::Forbidden | ErrorCode::Unauthenticated)
        {
            let address = self.address.map_or_else(|| "local socket".to_owned(), |address| address.to_string());
            tracing::warn!(peer = %self.peer, address, path = self.uri.path(), reason = body.message, "refused");
        } else if let (Peer::Operator { .. }, Some(store)) = (&self.peer, store) {
            add_controllers_header(store, &mut response);
        }
        response
    }
}

/// Adds the controller addresses to responses for operators, so that their CLI contexts stay up to date. A partitioned
/// controller omits the header.
fn add_controllers_header(store: &Store, response: &mut Response) {
    if store.allows_stale_reads() || store.leader().is_none() {
        return;
    }
    let addresses: Vec<String> = controller_addresses(&store.state()).iter().map(ToString::to_string).collect();
    if let Ok(value) = HeaderValue::from_str(&addresses.join(",")) {
        response.headers_mut().insert(CONTROLLERS_HEADER, value);
    }
}

/// The outermost layer: assigns every request an id, logs it, and adds the id to the response.
pub async fn follow(request: Request, next: Next) -> Response {
    let (mut request, rest) = unread_body::share(request);
    let id = RequestId::from_headers(request.headers())
        .unwrap_or_else(|| RequestId(format!("{:016x}", rand::rng().random::<u64>())));
    request.extensions_mut().insert(id.clone());
    let peer = request.extensions().get::<Peer>().cloned().unwrap_or(Peer::Anonymous);
    let (method, path) = (request.method().clone(), request.uri().path().to_owned());
    let span = tracing::info_span!("request", id = %id.0, %peer, %method, path);
    let mut response = next.run(request).instrument(span.clone()).await;
    let status = response.status().as_u16();
    span.in_scope(|| {
        if method != Method::GET && path.starts_with("/v1/") && !path.starts_with("/v1/node/") {
            tracing::info!(status, "responded");
        } else {
            tracing::debug!(status, "responded");
        }
    });
    if is_library_error(&response) {
        response = to_api_error(response, &method, &path).await;
    }
    if let Some(failure) = response.extensions_mut().remove::<Failure>() {
        let mut body = failure.0;
        body.request_id = Some(id.0.clone());
        response = (response.status(), axum::Json(body)).into_response();
    }
    if let Ok(value) = HeaderValue::from_str(&id.0) {
        response.headers_mut().insert(REQUEST_ID_HEADER, value);
    }
    if response.status().is_client_error() {
        rest.discard();
    }
    response
}

/// Whether an error response comes from a library: an unknown path, or an invalid body or query.
fn is_library_error(response: &Response) -> bool {
    let is_failure = response.status().is_client_error() || response.status().is_server_error();
    let is_json = response.headers().get(header::CONTENT_TYPE).is_some_and(|kind| kind == "application/json");
    is_failure && !is_json
}

/// Converts a library's error response to the API's standard error body.
async fn to_api_error(response: Response, method: &Method, path: &str) -> Response {
    let status = response.status();
    let text = axum::body::to_bytes(response.into_body(), MAX_REASON).await.unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let code = match status {
        StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED => ErrorCode::NotFound,
        StatusCode::PAYLOAD_TOO_LARGE => ErrorCode::TooLarge,
        status if status.is_client_error() => ErrorCode::BadRequest,
        _ => ErrorCode::Internal,
    };
    let message = match (text.trim(), code) {
        ("", ErrorCode::NotFound) => format!("there is no {method} {path}"),
        ("", _) => format!("{method} {path} failed: {status}"),
        (text, _) => text.to_owned(),
    };
    Failure::new(code, message).into_response()
}
