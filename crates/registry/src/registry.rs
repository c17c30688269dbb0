//! A host's registry: shared state, router and periodic cleanup.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::Router;
use axum::body::Body;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, Query, Request, State};
use axum::http::header::WWW_AUTHENTICATE;
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use parking_lot::Mutex;
use stack_images::UPLOAD_PIN;
use stack_images::content::{ContentError, Uploads};
use stack_images::{ImageStore, RecordError};
use stack_oci::Digest;
use tokio_util::sync::CancellationToken;

use crate::access::{Logins, is_unauthenticated};
use crate::catalogue::{Access, Catalogue};
use crate::error::Rejection;
use crate::expiry::{Referenced, is_due, is_over};
use crate::mirror::Mirror;
use crate::route::{Route, route};
use crate::uploads::Sessions;

/// Interval between scans for expired uploads and pins.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(10 * 60);
/// An idle upload expires after this long.
const UPLOAD_TTL: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum number of empty repositories to remember.
const MAX_NAMES: usize = 1000;

/// Operator-provided settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings {
    /// Whether unauthenticated clients may pull.
    pub anonymous_pull: bool,
    /// Upstream registries to mirror: `docker.io`, `registry.example:5000`.
    pub upstreams: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum RegistryError {
    #[error("cannot open the registry's uploads")]
    Uploads(#[from] ContentError),
    #[error("cannot read the registry's pins")]
    Pins(#[from] RecordError),
}

/// A host's registry. Clones share the same state.
#[derive(Clone)]
pub struct Registry {
    inner: Arc<Inner>,
}

pub(crate) struct Inner {
    pub(crate) store: ImageStore,
    pub(crate) uploads: Uploads,
    pub(crate) sessions: Sessions,
    pub(crate) catalogue: Arc<dyn Catalogue>,
    pub(crate) settings: Settings,
    pub(crate) logins: Logins,
    pub(crate) mirror: Mirror,
    /// In-memory copy of the set of pinned blobs that were pushed to this host.
    pushed: Mutex<BTreeSet<Digest>>,
    /// Serializes pin changes. Lock it only on blocking threads.
    pinning: Mutex<()>,
    /// Repositories that exist only because of a recent push or deletion.
    names: Mutex<BTreeSet<String>>,
}

/// URL query parameters.
pub(crate) type Parameters = BTreeMap<String, String>;

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |passed| passed.as_secs())
}

impl Registry {
    /// Creates a host's registry. Uploads from before a restart can be resumed.
    ///
    /// # Errors
    /// Fails if the image store cannot be read or written.
    pub fn new(store: ImageStore, catalogue: Arc<dyn Catalogue>, settings: Settings) -> Result<Self, RegistryError> {
        let uploads = store.uploads()?;
        let inner = Inner {
            uploads,
            sessions: Sessions::default(),
            catalogue,
            settings,
            logins: Logins::new(),
            mirror: Mirror::default(),
            pushed: Mutex::default(),
            pinning: Mutex::default(),
            names: Mutex::default(),
            store,
        };
        inner.read_pins()?;
        inner.read_mirror()?;
        Ok(Self { inner: Arc::new(inner) })
    }

    /// The distribution API. Each request needs a login or an [`Access`] extension.
    pub fn router(&self) -> Router {
        Router::new()
            .route("/v2", any(base))
            .route("/v2/", any(base))
            .route("/v2/{*path}", any(named))
            .fallback(async || Rejection::NoRoute)
            .with_state(self.clone())
    }

    /// Periodically removes abandoned uploads and unpins pushed blobs that are replicated or unreferenced, until
    /// cancelled.
    pub async fn maintain(&self, stop: CancellationToken) {
        while stop.run_until_cancelled(tokio::time::sleep(CLEANUP_INTERVAL)).await.is_some() {
            self.tidy().await;
        }
    }

    /// Runs one cleanup pass.
    pub async fn tidy(&self) {
        if let Err(error) = self.inner.expire_uploads().await {
            tracing::warn!(error = stack_faults::full_text(&error), "could not remove expired uploads");
        }
        if let Err(error) = self.inner.release_pins().await {
            tracing::warn!(error = stack_faults::full_text(&error), "could not release expired registry pins");
        }
    }
}

async fn base(State(registry): State<Registry>, request: Request) -> Response {
    registry.inner.respond(Ok(""), request).await
}

async fn named(
    State(registry): State<Registry>,
    path: Result<Path<String>, PathRejection>,
    request: Request,
) -> Response {
    registry.inner.respond(path.as_ref().map(|path| path.as_str()).map_err(|_| ()), request).await
}

impl Inner {
    /// Handles a request for a path under `/v2/`. `path` is `Err` if it is not valid UTF-8.
    async fn respond(self: &Arc<Self>, path: Result<&str, ()>, request: Request) -> Response {
        let (parts, body) = request.into_parts();
        let mut response =
            self.authorize_and_dispatch(path, &parts, body).await.unwrap_or_else(IntoResponse::into_response);
        if response.status() == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(WWW_AUTHENTICATE, self.challenge(&parts, path.unwrap_or_default()));
        }
        let version = HeaderName::from_static("docker-distribution-api-version");
        response.headers_mut().insert(version, HeaderValue::from_static("registry/2.0"));
        response
    }

    async fn authorize_and_dispatch(
        self: &Arc<Self>,
        path: Result<&str, ()>,
        parts: &Parts,
        body: Body,
    ) -> Result<Response, Rejection> {
        let Query(query) = Query::<Parameters>::try_from_uri(&parts.uri)
            .map_err(|_| Rejection::NameInvalid("the query string is invalid".to_owned()))?;
        let is_read = matches!(parts.method, Method::GET | Method::HEAD);
        if path == Ok("_token") && is_read {
            return self.token(parts, &query).await;
        }
        // Authorize first, so that unauthenticated clients learn nothing about repository names.
        let access = self.access(parts, if is_read { Access::Read } else { Access::Write }).await?;
        if path == Ok("") && access == Access::Read && is_unauthenticated(parts) {
            return Err(Rejection::Unauthorized);
        }
        let path = path.map_err(|()| Rejection::NameInvalid("the path is not valid UTF-8".to_owned()))?;
        self.dispatch(route(path)?, parts, &query, body).await
    }

    async fn dispatch(
        self: &Arc<Self>,
        route: Route,
        parts: &Parts,
        query: &Parameters,
        body: Body,
    ) -> Result<Response, Rejection> {
        let is_read = matches!(parts.method, Method::GET | Method::HEAD);
        match (route, &parts.method) {
            (Route::Base, _) if is_read => Ok(self.welcome()),
            (Route::Catalogue, _) if is_read => self.list_repositories(query).await,
            (Route::Tags { repository }, _) if is_read => self.list_tags(&repository, query).await,
            (Route::Referrers { repository, subject }, _) if is_read => {
                self.list_referrers(&repository, &subject, query).await
            }
            (Route::Manifest { repository, target }, _) if is_read => {
                self.get_manifest(parts, &repository, &target, query).await
            }
            (Route::Manifest { repository, target }, &Method::PUT) => {
                self.put_manifest(parts, &repository, &target, body).await
            }
            (Route::Manifest { repository, target }, &Method::DELETE) => {
                self.delete_manifest(&repository, &target).await
            }
            (Route::Blob { repository, digest }, _) if is_read => {
                self.get_blob(parts, &repository, &digest, query.get("ns").map(String::as_str)).await
            }
            (Route::Blob { digest, .. }, &Method::DELETE) => self.delete_blob(&digest).await,
            (Route::Uploads { repository }, &Method::POST) => self.start_upload(parts, &repository, query, body).await,
            (Route::Upload { repository, id }, _) if is_read => self.upload_status(&repository, &id),
            (Route::Upload { repository, id }, &Method::PATCH) => self.add_chunk(parts, &repository, &id, body).await,
            (Route::Upload { repository, id }, &Method::PUT) => {
                self.finish_upload(parts, &repository, &id, query, body).await
            }
            (Route::Upload { id, .. }, &Method::DELETE) => self.cancel_upload(&id).await,
            _ => Err(Rejection::Unsupported(format!("{} is not allowed on this path", parts.method))),
        }
    }

    fn welcome(&self) -> Response {
        axum::Json(serde_json::json!({})).into_response()
    }

    /// Changes pins and dependent state under the pin lock.
    pub(crate) fn change_pins<T>(&self, change: impl FnOnce() -> Result<T, RecordError>) -> Result<T, RecordError> {
        let _changing = self.pinning.lock();
        change()
    }

    /// Loads the set of pushed blobs from the pins.
    fn read_pins(&self) -> Result<(), RecordError> {
        let pins = self.store.pins()?;
        let of_uploads = pins.into_iter().filter(|(name, _)| name.starts_with(UPLOAD_PIN));
        *self.pushed.lock() = of_uploads.flat_map(|(_, pin)| pin.blobs).collect();
        Ok(())
    }

    /// Whether a blob was pushed to this host and is either new or still waiting for its manifest.
    pub(crate) fn is_pushed(&self, digest: &Digest) -> bool {
        self.pushed.lock().contains(digest)
    }

    /// Durably pins blobs on this host until the cluster has replicated them. `name` is the digest that the pin is
    /// named after.
    pub(crate) fn keep(&self, name: &Digest, blobs: BTreeSet<Digest>) -> Result<(), RecordError> {
        self.change_pins(|| {
            self.store.pin(&format!("{UPLOAD_PIN}{name}"), blobs.clone())?;
            self.pushed.lock().extend(blobs);
            Ok(())
        })
    }

    /// Unpins a pushed blob. Returns false if there is none.
    pub(crate) async fn give_up(self: &Arc<Self>, digest: &Digest) -> Result<bool, Rejection> {
        if !self.is_pushed(digest) {
            return Ok(false);
        }
        let (inner, digest) = (Arc::clone(self), digest.clone());
        let unpin = move || {
            inner.change_pins(|| {
                for (name, mut pin) in inner.store.pins()? {
                    if name.starts_with(UPLOAD_PIN) && pin.blobs.remove(&digest) {
                        if pin.blobs.is_empty() {
                            inner.store.unpin(&[name])?;
                        } else {
                            inner.store.pin(&name, pin.blobs)?;
                        }
                    }
                }
                inner.read_pins()
            })
        };
        stack_spawn::spawn_blocking(unpin).await??;
        self.collect().await;
        Ok(true)
    }

    async fn collect(&self) {
        if let Err(error) = self.store.collect().await {
            tracing::warn!(error = &error as &dyn std::error::Error, "could not free unused registry blobs");
        }
    }

    async fn expire_uploads(self: &Arc<Self>) -> Result<(), Rejection> {
        let inner = Arc::clone(self);
        let expired = stack_spawn::spawn_blocking(move || inner.uploads.expire(UPLOAD_TTL)).await??;
        for id in expired {
            tracing::info!(id, "an abandoned upload was removed");
            self.sessions.forget(&id);
        }
        Ok(())
    }

    async fn release_pins(self: &Arc<Self>) -> Result<(), Rejection> {
        let inner = Arc::clone(self);
        let pins = stack_spawn::spawn_blocking(move || inner.store.pins()).await??;
        let now = now();
        let mut over = BTreeMap::new();
        for (name, pin) in pins {
            let age = now.saturating_sub(pin.at);
            let Some(digest) = name.strip_prefix(UPLOAD_PIN).filter(|_| is_due(age)) else { continue };
            let known = self.is_known(digest, &pin.blobs).await;
            if known == Referenced::Unclear {
                // Stop checking, because the remaining requests would probably time out too.
                break;
            }
            if is_over(age, known) {
                over.insert(name, pin);
            }
        }
        let inner = Arc::clone(self);
        let release = move || {
            inner.change_pins(|| {
                // Keep the pins of blobs that were pushed again in the meantime.
                let present = inner.store.pins()?;
                let over: Vec<_> = over
                    .into_iter()
                    .filter(|(name, pin)| present.get(name) == Some(pin))
                    .map(|(name, _)| name)
                    .collect();
                inner.store.unpin(&over)?;
                inner.read_pins()?;
                Ok(!over.is_empty() | inner.expire_mirror(now)?)
            })
        };
        if stack_spawn::spawn_blocking(release).await?? {
            self.collect().await;
        }
        Ok(())
    }

    /// Whether any manifest in the cluster references a pin's blobs. A manifest's pin is named after the manifest, so
    /// for such a pin the referenced content is checked.
    async fn is_known(&self, name: &str, blobs: &BTreeSet<Digest>) -> Referenced {
        let content: Vec<_> = blobs.iter().filter(|blob| blobs.len() == 1 || blob.as_str() != name).collect();
        for blob in content {
            match self.catalogue.blob_bytes(blob).await {
                Ok(Some(_)) => {}
                Ok(None) => return Referenced::No,
                Err(_) => return Referenced::Unclear,
            }
        }
        Referenced::Yes
    }

    /// Records that a repository exists, even if the cluster stores nothing in it.
    pub(crate) fn note_name(&self, repository: &str) {
        let mut names = self.names.lock();
        if names.len() >= MAX_NAMES {
            names.pop_first();
        }
        names.insert(repository.to_owned());
    }

    pub(crate) fn is_noted(&self, repository: &str) -> bool {
        self.names.lock().contains(repository)
    }
}
