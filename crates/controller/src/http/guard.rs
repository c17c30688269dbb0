//! Access control. Every refusal is logged with its reason and the address of the caller.

use std::net::SocketAddr;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use rand::Rng as _;
use stack_api::routes::Caller;
use stack_api::{CONTROLLERS_HEADER, ErrorCode, REQUEST_ID_HEADER};
use stack_model::NodeRole;
use tracing::Instrument as _;

use super::views::controller_addresses;
use super::{Failure, RequestId, session, unread_body};
use crate::identity::Peer;
use crate::store::Store;

/// A library's reason is no longer.
const LONGEST_REASON: usize = 64 * 1024;

/// Where a connection came from; the local socket has none.
#[derive(Debug, Clone, Copy)]
pub struct PeerAddress(pub Option<SocketAddr>);

/// Lets through whom a route is for.
#[derive(Debug, Clone)]
pub struct Gate {
    /// Who may call.
    pub caller: Caller,
    /// Where it is looked up whether a node is still a member. `None` on a host without a controller, which knows only
    /// what certificates say.
    pub store: Option<Store>,
}

/// Protects all routes of a router.
pub fn protect(router: Router, caller: Caller, store: Option<Store>) -> Router {
    router.route_layer(axum::middleware::from_fn_with_state(Gate { caller, store }, admit))
}

/// The layer that asks the gate.
pub async fn admit(State(gate): State<Gate>, request: Request, next: Next) -> Response {
    let peer = request.extensions().get::<Peer>().cloned().unwrap_or(Peer::Anonymous);
    let mut refusal = gate.refusal(&peer);
    // This controller may lag behind the one that let the node in.
    if let (Some(_), Some(_), Some(store)) = (&refusal, peer.node(), &gate.store)
        && store.read_barrier().await.is_ok()
    {
        refusal = gate.refusal(&peer);
    }
    match refusal {
        None => {
            let mut response = next.run(request).await;
            if let (Peer::Operator { .. }, Some(store)) = (&peer, &gate.store) {
                tell_controllers(store, &mut response);
            }
            response
        }
        Some(refusal) => {
            let address = request.extensions().get::<PeerAddress>().and_then(|address| address.0);
            refused(&peer, address, request.uri().path(), &refusal.0.message);
            refusal.into_response()
        }
    }
}

/// A context of an operator learns from every answer where the controllers are. One that is cut off has nothing to teach.
fn tell_controllers(store: &Store, response: &mut Response) {
    if store.reads_old() || store.leader().is_none() {
        return;
    }
    let addresses: Vec<String> = controller_addresses(&store.state()).iter().map(ToString::to_string).collect();
    if let Ok(value) = HeaderValue::from_str(&addresses.join(",")) {
        response.headers_mut().insert(CONTROLLERS_HEADER, value);
    }
}

/// Writes a refusal to the log.
pub(super) fn refused(peer: &Peer, address: Option<SocketAddr>, path: &str, reason: &str) {
    let address = address.map_or_else(|| "local socket".to_owned(), |address| address.to_string());
    tracing::warn!(%peer, address, path, reason, "refused");
}

impl Gate {
    fn refusal(&self, peer: &Peer) -> Option<Failure> {
        if let (Some((id, _)), Some(store)) = (peer.node(), &self.store) {
            let state = store.state();
            // A controller that has just joined knows nobody yet; until it does, certificates must do.
            // A controller that was removed from the state is heard by the others until Raft itself has let it go: it may
            // be the leader that must commit just that.
            let is_leaving = || {
                matches!(self.caller, Caller::Controller)
                    && store.membership().members.values().any(|member| member.node == id)
            };
            let is_known = state.identity.is_none() || matches!(self.caller, Caller::Anyone);
            if !is_known && !state.nodes.contains_key(&id) && !is_leaving() {
                let message = format!("node {id} is not a member of this cluster");
                return Some(Failure::new(ErrorCode::Forbidden, message));
            }
            if matches!(self.caller, Caller::Controller) && session::is_left_behind(&state, id) && !is_leaving() {
                return Some(session::left_behind());
            }
            // A demoted host may still have its former certificate.
            let is_demoted = matches!(peer, Peer::Node { role: NodeRole::Controller, .. })
                && state.nodes.get(&id).is_some_and(|node| node.role == NodeRole::Worker);
            // Without a leader this state may be older than a promotion, and only Raft can bring the newer one.
            if matches!(self.caller, Caller::Controller) && is_demoted && !is_leaving() && store.is_in_touch() {
                return Some(Failure::new(ErrorCode::Forbidden, format!("node {id} is no controller any more")));
            }
        }
        let allowed = match (self.caller, peer) {
            (Caller::Anyone, _)
            | (Caller::Operator, Peer::Operator { .. } | Peer::LocalSocket)
            | (Caller::Local, Peer::LocalSocket)
            | (Caller::Node | Caller::Member | Caller::Renewing, Peer::Node { .. })
            | (Caller::Controller, Peer::Node { role: NodeRole::Controller, .. }) => true,
            (Caller::Renewing, Peer::Ended(holder)) => holder.node().is_some(),
            (
                Caller::Operator
                | Caller::Local
                | Caller::Node
                | Caller::Member
                | Caller::Renewing
                | Caller::Controller,
                _,
            ) => false,
        };
        if allowed {
            return None;
        }
        let who = match self.caller {
            Caller::Anyone => "anybody",
            Caller::Operator => "operators",
            Caller::Local => "the local socket",
            Caller::Node | Caller::Renewing => "nodes, for themselves",
            Caller::Member => "hosts of the cluster",
            Caller::Controller => "controllers",
        };
        Some(match peer {
            Peer::Anonymous => {
                Failure::new(ErrorCode::Unauthenticated, format!("this is for {who}: a certificate is needed"))
                    .with_hint("`stack context` makes one for an operator")
            }
            Peer::Ended(holder) => {
                let failure =
                    Failure::new(ErrorCode::Unauthenticated, format!("the certificate of {holder} has ended"));
                match **holder {
                    Peer::Operator { .. } => {
                        failure.with_hint("`stack context export` on a controller makes a new one")
                    }
                    _ => failure.with_hint("its daemon renews it by itself"),
                }
            }
            _ => Failure::new(ErrorCode::Forbidden, format!("this is for {who}, not for {peer}")),
        })
    }
}

/// The outermost layer: gives every request its id, follows it in the log, and writes the id into answers.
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
            tracing::info!(status, "answered");
        } else {
            tracing::debug!(status, "answered");
        }
    });
    if is_in_other_words(&response) {
        response = in_our_words(response, &method, &path).await;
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

/// Whether a failure comes from a library: the router does not know the path, or a body or query does not fit.
fn is_in_other_words(response: &Response) -> bool {
    let is_failure = response.status().is_client_error() || response.status().is_server_error();
    let is_json = response.headers().get(header::CONTENT_TYPE).is_some_and(|kind| kind == "application/json");
    is_failure && !is_json
}

/// The same failure with an error body, as every other one.
async fn in_our_words(response: Response, method: &Method, path: &str) -> Response {
    let status = response.status();
    let text = axum::body::to_bytes(response.into_body(), LONGEST_REASON).await.unwrap_or_default();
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
