//! Users and access tokens at the registry. Admins may do everything; for others, the leader decides each request.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{OriginalUri, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use serde_json::json;
use stack_agent::Loaded;
use stack_api::session::{RegistryAccess, RegistryAnswer, RegistryQuestion};
use stack_api::token::AccessToken;
use stack_controller::service::Actor;
use stack_identity::Credentials;
use stack_model::access::{Directory, Principal, Proof, Right};
use stack_model::{Digest, ManifestSummary};
use stack_registry::{Access, Intent, PeerCertificates, intent};

use crate::daemon::chain;

/// As in the registry itself.
const MAX_MANIFEST_BYTES: usize = 4 << 20;

#[derive(Clone)]
pub struct Gate {
    pub credentials: Arc<Credentials>,
    pub loaded: Loaded,
}

fn reject(status: StatusCode, code: &str, message: &str) -> Response {
    (status, axum::Json(json!({"errors": [{"code": code, "message": message}]}))).into_response()
}

/// An access token as the password of `docker login`, or as a bearer token.
fn access_token(headers: &HeaderMap) -> Option<AccessToken> {
    let (scheme, value) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return value.parse().ok();
    }
    let login = String::from_utf8(base64::engine::general_purpose::STANDARD.decode(value.trim()).ok()?).ok()?;
    login.split_once(':')?.1.parse().ok()
}

/// For the cluster port, whose guard has authenticated the caller.
pub async fn on_cluster_port(State(gate): State<Gate>, mut request: Request, next: Next) -> Response {
    if let Some(Actor::User(principal)) = request.extensions().get::<Actor>().cloned() {
        return gate.serve(&principal, request, next).await;
    }
    request.extensions_mut().insert(Access::Write);
    next.run(request).await
}

/// For the registry's own port. Registry tokens and anonymous clients are left to the registry.
pub async fn on_registry_port(State(gate): State<Gate>, request: Request, next: Next) -> Response {
    let trust = Arc::clone(&gate.credentials.trust().borrow());
    let token = access_token(request.headers());
    let of_certificate = || {
        let (peer, certificate) = trust.identify(&request.extensions().get::<PeerCertificates>()?.0).ok()?;
        peer.proof(Some(&certificate))
    };
    let Some(proof) = token.as_ref().map(|token| Proof::Token { digest: token.digest() }).or_else(of_certificate)
    else {
        return next.run(request).await;
    };
    let no_users = Directory::default();
    let directory = trust.document().map_or(&no_users, |document| &document.directory);
    match (directory.authenticate(&proof, stack_api::clock::now()), token) {
        (Err(error), _) => {
            tracing::warn!(reason = stack_faults::full_text(&error), "refused: a client of the registry");
            reject(StatusCode::UNAUTHORIZED, "UNAUTHORIZED", &error.to_string())
        }
        // A registry with anonymous pulls makes clients exchange their login for a bearer token.
        (Ok(_), Some(token)) if request.uri().path() == "/v2/_token" => {
            ([(header::CACHE_CONTROL, "no-store")], axum::Json(json!({"token": token.reveal()}))).into_response()
        }
        (Ok(principal), _) => gate.serve(&principal, request, next).await,
    }
}

impl Gate {
    async fn serve(&self, principal: &Principal, request: Request, next: Next) -> Response {
        let request =
            if principal.may(Right::Admin, None) { Ok(request) } else { self.authorize(principal, request).await };
        match request {
            Ok(mut request) => {
                request.extensions_mut().insert(Access::Write);
                next.run(request).await
            }
            Err(response) => *response,
        }
    }

    /// Returns the request if the registry may serve it, or else its response.
    async fn authorize(&self, principal: &Principal, request: Request) -> Result<Request, Box<Response>> {
        let denied = |reason: &str| Box::new(reject(StatusCode::FORBIDDEN, "DENIED", reason));
        let unavailable = |reason: &str| Box::new(reject(StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE", reason));
        let (parts, mut body) = request.into_parts();
        let uri = parts.extensions.get::<OriginalUri>().map_or(&parts.uri, |original| &original.0);
        let path = stack_api::routes::decode(uri.path().strip_prefix("/v2").unwrap_or_default());
        let access = match intent(&parts.method, &path) {
            None => return Err(denied(&format!("{principal} lacks the right `admin`, which this request needs"))),
            Some(Intent::Base) => return Ok(Request::from_parts(parts, body)),
            Some(Intent::Catalogue) => RegistryAccess::Catalogue,
            Some(Intent::Pull { repository, blob }) => RegistryAccess::Pull { repository, blob },
            Some(Intent::Probe { repository }) => RegistryAccess::Probe { repository },
            Some(Intent::Push { repository }) => {
                RegistryAccess::Push { repository, manifest: None, references: Vec::new() }
            }
            Some(Intent::PutManifest { repository }) => {
                let invalid = |reason: &str| Box::new(reject(StatusCode::BAD_REQUEST, "MANIFEST_INVALID", reason));
                let text =
                    axum::body::to_bytes(body, MAX_MANIFEST_BYTES).await.map_err(|error| invalid(&chain(&error)))?;
                let media_type = parts.headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
                let summary = ManifestSummary::read(media_type, &text).map_err(|error| invalid(&error.to_string()))?;
                let references = summary.blobs.into_keys().chain(summary.manifests).collect();
                let manifest = Some(Digest::of(&text));
                body = Body::from(text);
                RegistryAccess::Push { repository, manifest, references }
            }
        };
        let session =
            self.loaded.sharing().session().ok_or_else(|| unavailable("this host has not reached its cluster yet"))?;
        match session.ask_registry(RegistryQuestion::Authorize { proof: principal.proof.clone(), access }).await {
            Ok(RegistryAnswer::Done) => Ok(Request::from_parts(parts, body)),
            Ok(RegistryAnswer::Names { names }) => {
                Err(Box::new(axum::Json(json!({"repositories": names})).into_response()))
            }
            Ok(RegistryAnswer::Denied { reason }) => Err(denied(&reason)),
            Ok(other) => Err(unavailable(&format!("unexpected response from the cluster: {other:?}"))),
            Err(error) => Err(unavailable(&chain(&error))),
        }
    }
}
