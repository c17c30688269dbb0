//! Stale reads. Without quorum, a client that opts in gets the last known state, marked as stale and with the names of
//! the unreachable controllers.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use futures::future::join_all;
use parking_lot::Mutex;
use stack_api::routes;
use stack_api::stale_read::{OLD_STATE_HEADER, StaleRead};
use stack_identity::Peer;
use stack_store::{READ_INDEX, Store};
use tower::ServiceExt as _;

use super::RequestId;
use super::connection::Connection;
use crate::service::Failure;

/// How long to wait for quorum. An election takes less.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a failed quorum check is cached, because one command makes several calls.
const NO_QUORUM_CACHE_TIME: Duration = Duration::from_secs(3);
/// A controller that does not respond within this time counts as missing.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Larger responses are marked only in the header.
const MAX_MARKED_BODY: usize = 64 * 1024 * 1024;

/// Serves reads from this controller's local state.
#[derive(Clone)]
pub(super) struct Old {
    store: Store,
    /// The same routes, with a store that allows stale reads.
    routes: Router,
    last: Arc<Mutex<Option<Minority>>>,
}

/// The time of the last failed quorum check, and the controllers that were unreachable.
#[derive(Clone)]
struct Minority {
    at: Instant,
    missing: Vec<String>,
}

impl Old {
    pub(super) fn new(store: Store, routes: Router) -> Self {
        Self { store, routes, last: Arc::default() }
    }

    /// The unreachable controllers, or `None` if there is quorum.
    async fn missing(&self) -> Option<Vec<String>> {
        let last = self.last.lock().clone();
        if let Some(last) = last.filter(|last| last.at.elapsed() < NO_QUORUM_CACHE_TIME) {
            return Some(last.missing);
        }
        if let Ok(Ok(())) = tokio::time::timeout(QUORUM_TIMEOUT, self.store.read_barrier()).await {
            return None;
        }
        let missing = missing(&self.store).await;
        *self.last.lock() = Some(Minority { at: Instant::now(), missing: missing.clone() });
        Some(missing)
    }
}

pub(super) async fn respond(State(old): State<Old>, request: Request, next: Next) -> Response {
    let is_read = request.method() == Method::GET || request.uri().path() == routes::DOCTOR.path;
    let is_operator = matches!(
        request.extensions().get::<Peer>(),
        Some(Peer::Operator { .. } | Peer::Token { .. } | Peer::LocalSocket)
    );
    if !is_read || !is_operator || !request.headers().contains_key(OLD_STATE_HEADER) {
        return next.run(request).await;
    }
    // Boxed, so that other requests do not allocate the room for it.
    Box::pin(read(old, request, next)).await
}

async fn read(old: Old, request: Request, next: Next) -> Response {
    let (request, missing) = match old.missing().await {
        Some(missing) => (anew(request), Some(missing)),
        None => {
            let (request, again) = twice(request);
            let response = next.run(request).await;
            if response.status() != StatusCode::SERVICE_UNAVAILABLE {
                return response;
            }
            // Quorum may have been lost since it was checked.
            let missing = old.missing().await;
            // If it is back, the check has made the local state current. Another read barrier could meet the next election.
            if missing.is_none()
                && !response.extensions().get::<Failure>().is_some_and(|failure| failure.0.nothing_done)
            {
                return response;
            }
            (again, missing)
        }
    };
    let state = missing.map(|missing| StaleRead { revision: old.store.state().revision, missing });
    let Ok(response) = old.routes.oneshot(request).await;
    match state {
        Some(state) => mark(response, &state).await,
        None => response,
    }
}

/// Duplicates a request for a second attempt. Reads have no body.
fn twice(request: Request) -> (Request, Request) {
    let (parts, body) = request.into_parts();
    let again = anew(Request::from_parts(parts.clone(), Body::empty()));
    (Request::from_parts(parts, body), again)
}

/// Resets a request to its unrouted form, since its path parameters would otherwise be extracted twice.
fn anew(request: Request) -> Request {
    let (parts, body) = request.into_parts();
    let mut request = Request::new(body);
    *request.method_mut() = parts.method;
    *request.uri_mut() = parts.uri;
    *request.headers_mut() = parts.headers;
    let known = &parts.extensions;
    let extensions = request.extensions_mut();
    known.get::<Peer>().cloned().map(|peer| extensions.insert(peer));
    known.get::<Connection>().cloned().map(|connection| extensions.insert(connection));
    known.get::<RequestId>().cloned().map(|id| extensions.insert(id));
    request
}

/// The sorted names of the controllers that do not respond.
async fn missing(store: &Store) -> Vec<String> {
    let state = store.state();
    let others = state.controllers.keys().filter(|id| **id != store.node()).filter_map(|id| state.nodes.get(id));
    let asked = others.map(|node| async move {
        let target = (node.id, node.address);
        let question = store.mesh().post(target, READ_INDEX, http::HeaderMap::new(), "".into(), PROBE_TIMEOUT).await;
        question.is_err_and(|error| !error.is_answer()).then(|| node.name.clone())
    });
    let mut missing: Vec<String> = join_all(asked).await.into_iter().flatten().collect();
    missing.sort();
    missing
}

/// Marks a response as stale in its header and, for a JSON object, in the field `old_state`.
async fn mark(response: Response, state: &StaleRead) -> Response {
    let (mut parts, mut body) = response.into_parts();
    if let Ok(value) = HeaderValue::from_str(&state.to_string()) {
        parts.headers.insert(OLD_STATE_HEADER, value);
    }
    let is_json = parts.headers.get(header::CONTENT_TYPE).is_some_and(|kind| kind == "application/json");
    let length = axum::body::HttpBody::size_hint(&body).exact().and_then(|length| usize::try_from(length).ok());
    if is_json && parts.status.is_success() && length.is_some_and(|length| length <= MAX_MARKED_BODY) {
        let Ok(bytes) = axum::body::to_bytes(body, MAX_MARKED_BODY).await else {
            // Unreachable in practice: the body is in memory and within the limit.
            return Response::from_parts(parts, Body::empty());
        };
        body = match serde_json::from_slice::<serde_json::Map<String, serde_json::Value>>(&bytes) {
            Ok(mut object) => {
                parts.headers.remove(header::CONTENT_LENGTH);
                object.insert("old_state".to_owned(), serde_json::json!(state));
                Body::from(serde_json::Value::Object(object).to_string())
            }
            Err(_list) => Body::from(bytes),
        };
    }
    Response::from_parts(parts, body)
}
