//! Access control. Every rejection is logged with its reason and the caller's address, and controllers audit it.

use std::sync::Arc;
use std::time::Instant;

use axum::Router;
use axum::extract::{FromRequestParts as _, Query, RawPathParams, Request, State};
use axum::http::{HeaderValue, Method, StatusCode, Uri, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use parking_lot::Mutex;
use rand::RngExt as _;
use stack_api::routes::{self, Route};
use stack_api::{CONTROLLERS_HEADER, ErrorCode, RENEW_HEADER, REQUEST_ID_HEADER};
use stack_identity::Peer;
use stack_routing::Endpoint;
use tracing::Instrument as _;

use super::connection::{self, Connection, Revocation, Users};
use super::throttle::Throttle;
use super::{RAFT, RequestId, unread_body};
use crate::service::views::controller_addresses;
use crate::service::{Actor, Context, Failure, Remote, ServiceLayer, access};

/// The maximum size of an error message produced by an HTTP library.
const MAX_REASON: usize = 64 * 1024;

/// Adds the access control of `route` to a router whose handlers are not operations of the service layer. A host without a
/// controller has no `service`, and uses its access document.
pub fn protect(router: Router, route: Route, service: Option<ServiceLayer>) -> Router {
    match service {
        Some(service) => router.route_layer(from_fn_with_state(Guard::new(route, service), enter)),
        None => router.route_layer(from_fn_with_state(route, admit)),
    }
}

/// Authorises each request before its body is read, and gives the handler its [`Context`].
pub fn with_context(endpoint: Endpoint<()>, service: &ServiceLayer) -> Endpoint<()> {
    let Endpoint { route, handler } = endpoint;
    Endpoint { route, handler: handler.route_layer(from_fn_with_state(Guard::new(route, service.clone()), enter)) }
}

async fn admit(State(route): State<Route>, request: Request, next: Next) -> Response {
    let client = Client::of(&request);
    let document = client.connection.as_ref().and_then(|connection| connection.trust.borrow().document().cloned());
    let users = client.connection.as_ref().map(|connection| Users::Document(connection.trust.clone()));
    let response = match access::authorize_on_worker(document.as_deref(), &client.peer, client.remote().as_ref(), route)
    {
        Ok(actor) => client.run(&actor, users, request, next).await,
        Err(denied) => denied.into_response(),
    };
    client.log_denial(&response);
    response
}

#[derive(Clone)]
struct Guard {
    route: Route,
    service: ServiceLayer,
    failed_joins: Arc<Mutex<Throttle>>,
}

impl Guard {
    fn new(route: Route, service: ServiceLayer) -> Self {
        Self { route, service, failed_joins: Arc::default() }
    }

    /// Calls `use_it` for a join over the network.
    fn throttle<T>(&self, client: &Client, use_it: impl FnOnce(&mut Throttle, std::net::IpAddr) -> T) -> Option<T> {
        let connection = client
            .connection
            .as_ref()
            .filter(|_| [routes::JOIN.name, routes::JOIN_PROBE.name].contains(&self.route.name))?;
        Some(use_it(&mut self.failed_joins.lock(), connection.address.ip()))
    }
}

#[derive(serde::Deserialize)]
struct StackFilter {
    stack: Option<String>,
}

async fn enter(State(guard): State<Guard>, request: Request, next: Next) -> Response {
    let (client, Guard { route, service, .. }) = (Client::of(&request), &guard);
    let id = request.extensions().get::<RequestId>().cloned().or_else(|| RequestId::from_headers(request.headers()));
    let (mut parts, body) = request.into_parts();
    let mut context = service.context(Actor::Peer(client.peer.clone()), *route, id.map(|id| id.0).unwrap_or_default());
    let admitted = async {
        if let Some(delay) =
            guard.throttle(&client, |throttle, address| throttle.delay(address, Instant::now())).flatten()
        {
            let message = "too many attempts to join with a wrong token have come from this address";
            return Err(
                Failure::new(ErrorCode::Forbidden, message).with_hint(format!("retry in {} s", delay.as_secs() + 1))
            );
        }
        context.authenticate(client.remote()).await?;
        if route.name == RAFT.name {
            return context.authorize_raft(&parts.headers).await;
        }
        context.authorize_route().await?;
        if !context.actor().is_operator() {
            return Ok(());
        }
        // A request whose path or query is malformed must not skip the checks that depend on them.
        let malformed = |reason| Failure::new(ErrorCode::BadRequest, reason);
        let path =
            RawPathParams::from_request_parts(&mut parts, &()).await.map_err(|error| malformed(error.body_text()))?;
        let Query(StackFilter { stack }) =
            Query::try_from_uri(&parts.uri).map_err(|error| malformed(error.body_text()))?;
        context.authorize_object(path.iter().next(), stack.as_deref()).await
    };
    let mut response = match admitted.await {
        Ok(()) => {
            parts.extensions.insert(context.clone());
            let request = Request::from_parts(parts, body);
            let users = Some(Users::Store(service.store().clone()));
            client.run(context.actor(), users, request, next).await
        }
        Err(denied) => denied.into_response(),
    };
    if route.name == routes::NODE_HEARTBEAT.name
        && response.status().is_success()
        && let (Some((node, _)), Some(connection)) = (client.peer.node(), &client.connection)
    {
        service.control().note_socket(node, &connection.socket);
    }
    if let Some(reason) = client.log_denial(&response) {
        guard.throttle(&client, |throttle, address| throttle.note_failure(address, Instant::now()));
        context.audit_denial(client.uri.path(), reason);
    } else if matches!(context.actor(), Actor::User(_)) {
        add_context_headers(service, &context, &mut response);
    }
    response
}

struct Client {
    peer: Peer,
    connection: Option<Connection>,
    uri: Uri,
}

impl Client {
    fn of(request: &Request) -> Self {
        Self {
            peer: request.extensions().get::<Peer>().cloned().unwrap_or(Peer::Anonymous),
            connection: request.extensions().get().cloned(),
            uri: request.uri().clone(),
        }
    }

    fn remote(&self) -> Option<Remote> {
        let connection = self.connection.as_ref()?;
        Some(Remote { address: connection.address, certificate: connection.certificate.clone() })
    }

    /// Runs the handler. The streams of a user last only as long as the credential.
    async fn run(&self, actor: &Actor, users: Option<Users>, mut request: Request, next: Next) -> Response {
        request.extensions_mut().insert(actor.clone());
        let (Actor::User(principal), Some(users)) = (actor, users) else { return next.run(request).await };
        self.connection.iter().for_each(|connection| connection.authenticated.cancel());
        let is_long_poll = self.uri.query().is_some() && request.method() == Method::GET;
        let revocation = Revocation::of(users.clone(), self.connection.as_ref(), Arc::clone(principal));
        let response = next.run(request.map(|body| revocation.limit(body))).await;
        if is_long_poll && !users.still_admit(principal) {
            let message = format!("the rights of {principal} were revoked during the request");
            return Failure::new(ErrorCode::Unauthenticated, message).into_response();
        }
        response.map(|body| revocation.limit(body))
    }

    /// Returns the reason if the response is a denial.
    fn log_denial<'a>(&self, response: &'a Response) -> Option<&'a str> {
        let is_denial =
            |Failure(body): &&Failure| matches!(body.code, ErrorCode::Forbidden | ErrorCode::Unauthenticated);
        let Failure(body) = response.extensions().get().filter(is_denial)?;
        let address = self.connection.as_ref().map(|connection| connection.address.to_string());
        let address = address.as_deref().unwrap_or("local socket");
        tracing::warn!(peer = %self.peer, address, path = self.uri.path(), reason = body.message, "refused");
        Some(&body.message)
    }
}

/// Keeps CLI contexts up to date: with the controller addresses, and with a request to renew the certificate. A partitioned
/// controller omits both.
fn add_context_headers(service: &ServiceLayer, context: &Context, response: &mut Response) {
    let store = service.store();
    if store.allows_stale_reads() || store.leader().is_none() {
        return;
    }
    let addresses: Vec<String> = controller_addresses(&store.state()).iter().map(ToString::to_string).collect();
    if let Ok(value) = HeaderValue::from_str(&addresses.join(",")) {
        response.headers_mut().insert(CONTROLLERS_HEADER, value);
    }
    if context.is_renewal_due() {
        response.headers_mut().insert(RENEW_HEADER, HeaderValue::from_static("due"));
    }
}

/// The outermost layer: assigns every request an id, logs it, and adds the id to the response.
pub async fn follow(request: Request, next: Next) -> Response {
    let (mut request, rest) = unread_body::share(request);
    let id = RequestId::from_headers(request.headers())
        .unwrap_or_else(|| RequestId(format!("{:016x}", rand::rng().random::<u64>())));
    request.extensions_mut().insert(id.clone());
    if request.extensions().get() == Some(&Peer::Anonymous)
        && let Some(peer) = connection::take_token(request.headers_mut())
    {
        request.extensions_mut().insert(peer);
    }
    let peer = request.extensions().get::<Peer>().cloned().unwrap_or(Peer::Anonymous);
    let (method, path) = (request.method().clone(), request.uri().path().to_owned());
    let span = tracing::info_span!("request", id = %id.0, %peer, %method, path);
    let mut response = next.run(request).instrument(span.clone()).await;
    let status = response.status().as_u16();
    span.in_scope(|| {
        let is_routine = path.starts_with("/v1/node/") || path == stack_api::routes::HOST_LEASES.path;
        if method != Method::GET && path.starts_with("/v1/") && !is_routine {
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
