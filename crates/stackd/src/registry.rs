//! This host's registry: the cluster-backed catalogue, and the TLS certificate.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{OriginalUri, Request};
use axum::middleware::from_fn_with_state;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::RwLock;
use stack_agent::Loaded;
use stack_agent::images::copies::{content, pin_name};
use stack_api::session::{KnownManifest, RegistryAnswer, RegistryQuestion};
use stack_api::{ClientError, ErrorCode};
use stack_identity::{Credentials, authority, server_names};
use stack_images::{ImageStore, Wanted};
use stack_impact::registry_paths::names_of_path;
use stack_model::{Digest, ManifestSummary, NodeId};
use stack_planner::images::mirrored_name;
use stack_registry::{Access, Catalogue, CatalogueError, Found, Login, Page, Registry, Replication, Target, Tls};
use stack_routing::any;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

use crate::configuration::RegistryServer;
use crate::daemon::{Failure, chain};
use crate::registry_access::{self, Gate};

/// Retry delay for requesting the certificate.
const RETRY: Duration = Duration::from_secs(2);
/// Certificate renewal interval. The certificate is valid for longer.
const RENEWED: Duration = Duration::from_secs(24 * 3600);

/// Interval for rereading the `registry_certificate` files, to pick up renewals.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// The cluster's image names and tags, and the content on its hosts.
pub struct ClusterCatalogue {
    images: ImageStore,
    loaded: Loaded,
}

fn unexpected(response: &RegistryAnswer) -> CatalogueError {
    CatalogueError::Unavailable(format!("unexpected response from the cluster: {response:?}"))
}

fn found(manifest: KnownManifest) -> Found {
    Found { digest: manifest.digest, summary: manifest.summary }
}

impl ClusterCatalogue {
    pub const fn new(images: ImageStore, loaded: Loaded) -> Self {
        Self { images, loaded }
    }

    async fn ask(&self, question: RegistryQuestion) -> Result<RegistryAnswer, CatalogueError> {
        let alone = || CatalogueError::Unavailable("this host has not reached its cluster yet".to_owned());
        let session = self.loaded.sharing().session().ok_or_else(alone)?;
        session.ask_registry(question).await.map_err(|error| match &error {
            ClientError::Refused(body)
                if matches!(body.code, ErrorCode::BadRequest | ErrorCode::Conflict | ErrorCode::Unprocessable) =>
            {
                CatalogueError::Refused(body.message.clone())
            }
            error => CatalogueError::Unavailable(chain(error)),
        })
    }

    /// Tries each possible name of a repository until one matches.
    async fn first(
        &self,
        path: &str,
        question: impl Fn(String) -> RegistryQuestion,
    ) -> Result<Option<RegistryAnswer>, CatalogueError> {
        for name in names_of_path(path) {
            match self.ask(question(name)).await? {
                RegistryAnswer::Missing => {}
                response => return Ok(Some(response)),
            }
        }
        Ok(None)
    }

    /// Finds a host that has a blob or manifest, and the manifest it belongs to.
    async fn locate(
        &self,
        digest: &Digest,
        passed: &[NodeId],
    ) -> Result<Option<(u64, Digest, Option<(NodeId, std::net::SocketAddr)>)>, CatalogueError> {
        match self.ask(RegistryQuestion::Content { digest: digest.clone(), passed: passed.to_vec() }).await? {
            RegistryAnswer::Content { bytes, image, host } => Ok(Some((bytes, image, host))),
            RegistryAnswer::Missing => Ok(None),
            other => Err(unexpected(&other)),
        }
    }

    /// Fetches the parts of a manifest that only other hosts have, because a push does not upload them again.
    async fn complete(&self, digest: &Digest, summary: &ManifestSummary) -> Result<(), CatalogueError> {
        let blobs = content(digest, summary);
        let failed = |error: &(dyn std::error::Error + 'static)| CatalogueError::Unavailable(chain(error));
        self.images.pin(&pin_name(digest), blobs.clone()).map_err(|error| failed(&error))?;
        for blob in blobs.iter().filter(|blob| self.images.blob_bytes(blob).is_none()) {
            let Some((bytes, image, _)) = self.locate(blob, &[]).await? else {
                return Err(CatalogueError::Refused(format!("no host has {blob}")));
            };
            self.images.copy_from_peers(&image, blob, Some(bytes)).await.map_err(|error| failed(&error))?;
        }
        Ok(())
    }
}

/// Truncates a stream.
fn limited(stream: BoxStream<'static, std::io::Result<Bytes>>, max: u64) -> BoxStream<'static, std::io::Result<Bytes>> {
    let state = (stream, max);
    futures::stream::unfold(state, |(mut stream, left)| async move {
        if left == 0 {
            return None;
        }
        let piece = stream.next().await?.map(|mut piece| {
            piece.truncate(usize::try_from(left).unwrap_or(usize::MAX));
            piece
        });
        let left = piece.as_ref().map_or(0, |piece| left - piece.len() as u64);
        Some((piece, (stream, left)))
    })
    .boxed()
}

impl Catalogue for ClusterCatalogue {
    fn authorize<'a>(&'a self, login: &'a Login) -> BoxFuture<'a, Result<Option<Access>, CatalogueError>> {
        async move {
            let token = Digest::of(login.password.as_bytes());
            match self.ask(RegistryQuestion::Login { name: login.username.clone(), token }).await? {
                RegistryAnswer::Access { writes } => {
                    Ok(writes.map(|writes| if writes { Access::Write } else { Access::Read }))
                }
                other => Err(unexpected(&other)),
            }
        }
        .boxed()
    }

    fn repositories<'a>(&'a self, page: &'a Page) -> BoxFuture<'a, Result<Vec<String>, CatalogueError>> {
        async move {
            match self.ask(RegistryQuestion::Repositories { after: page.after.clone(), most: page.most }).await? {
                RegistryAnswer::Names { names } => Ok(names),
                other => Err(unexpected(&other)),
            }
        }
        .boxed()
    }

    fn tags<'a>(
        &'a self,
        repository: &'a str,
        page: &'a Page,
    ) -> BoxFuture<'a, Result<Option<Vec<String>>, CatalogueError>> {
        async move {
            let (after, max) = (page.after.clone(), page.most);
            let question = |repository| RegistryQuestion::Tags { repository, after: after.clone(), most: max };
            match self.first(repository, question).await? {
                None => Ok(None),
                Some(RegistryAnswer::Names { names }) => Ok(Some(names)),
                Some(other) => Err(unexpected(&other)),
            }
        }
        .boxed()
    }

    fn find<'a>(
        &'a self,
        repository: &'a str,
        target: &'a Target,
    ) -> BoxFuture<'a, Result<Option<Found>, CatalogueError>> {
        async move {
            let (tag, digest) = parts(target);
            let question =
                |repository| RegistryQuestion::Manifest { repository, tag: tag.clone(), digest: digest.clone() };
            match self.first(repository, question).await? {
                None => Ok(None),
                Some(RegistryAnswer::Manifests { manifests }) => Ok(manifests.into_iter().next().map(found)),
                Some(other) => Err(unexpected(&other)),
            }
        }
        .boxed()
    }

    fn referrers<'a>(
        &'a self,
        repository: &'a str,
        subject: &'a Digest,
    ) -> BoxFuture<'a, Result<Vec<Found>, CatalogueError>> {
        async move {
            let mut all = Vec::new();
            for repository in names_of_path(repository) {
                match self.ask(RegistryQuestion::Referrers { repository, subject: subject.clone() }).await? {
                    RegistryAnswer::Manifests { manifests } => all.extend(manifests.into_iter().map(found)),
                    other => return Err(unexpected(&other)),
                }
            }
            Ok(all)
        }
        .boxed()
    }

    fn blob_bytes<'a>(&'a self, digest: &'a Digest) -> BoxFuture<'a, Result<Option<u64>, CatalogueError>> {
        async move {
            // Report a blob as present only if it can be served, because a client skips pushing such blobs.
            let can_send = |host: bool| host || self.images.blob_bytes(digest).is_some();
            Ok(self.locate(digest, &[]).await?.filter(|(.., host)| can_send(host.is_some())).map(|(bytes, ..)| bytes))
        }
        .boxed()
    }

    fn put<'a>(
        &'a self,
        repository: &'a str,
        tag: Option<&'a str>,
        manifest: &'a Found,
        mirrored: bool,
    ) -> BoxFuture<'a, Result<Replication, CatalogueError>> {
        async move {
            let rejected = || CatalogueError::Refused(format!("`{repository}` is not a valid image name"));
            let repository = match mirrored {
                true => mirrored_name(repository),
                false => names_of_path(repository).into_iter().next().ok_or_else(rejected)?,
            };
            let Found { digest, summary } = manifest;
            self.complete(digest, summary).await?;
            let question = RegistryQuestion::Put {
                repository,
                tag: tag.map(str::to_owned),
                manifest: KnownManifest { digest: digest.clone(), summary: summary.clone() },
                only_new: false,
                wait: !mirrored,
                build: None,
            };
            match self.ask(question).await? {
                RegistryAnswer::Done => Ok(Replication::Complete),
                RegistryAnswer::UnderReplicated => Ok(Replication::Pending),
                other => Err(unexpected(&other)),
            }
        }
        .boxed()
    }

    fn remove<'a>(&'a self, repository: &'a str, target: &'a Target) -> BoxFuture<'a, Result<bool, CatalogueError>> {
        async move {
            let (tag, digest) = parts(target);
            let question =
                |repository| RegistryQuestion::Remove { repository, tag: tag.clone(), digest: digest.clone() };
            match self.first(repository, question).await? {
                None => Ok(false),
                Some(RegistryAnswer::Done) => Ok(true),
                Some(other) => Err(unexpected(&other)),
            }
        }
        .boxed()
    }

    fn read<'a>(
        &'a self,
        digest: &'a Digest,
        range: Option<Range<u64>>,
    ) -> BoxFuture<'a, Result<BoxStream<'static, std::io::Result<Bytes>>, CatalogueError>> {
        async move {
            let mut passed = Vec::new();
            loop {
                let missing = || CatalogueError::Unavailable(format!("no reachable host has {digest}"));
                let (bytes, image, host) = self.locate(digest, &passed).await?.ok_or_else(missing)?;
                let host = host.ok_or_else(missing)?;
                let Range { start, end } = range.clone().unwrap_or(0..bytes);
                let requested = Wanted { image, blob: digest.clone() };
                match self.loaded.sharing().read_from(host, &requested, start).await {
                    Ok(stream) => return Ok(limited(stream, end.saturating_sub(start))),
                    Err(error) => {
                        tracing::warn!(error = stack_faults::full_text(&error), node = %host.0, %digest, "could not fetch registry content from a host");
                        passed.push(host.0);
                    }
                }
            }
        }
        .boxed()
    }
}

fn parts(target: &Target) -> (Option<String>, Option<Digest>) {
    match target {
        Target::Tag(tag) => (Some(tag.clone()), None),
        Target::Digest(digest) => (None, Some(digest.clone())),
    }
}

/// The registry API for operators on the cluster port. The caller must have authenticated them.
pub fn for_operators(registry: &Registry, gate: Gate) -> Router {
    let router = registry.router().layer(from_fn_with_state(gate, registry_access::on_cluster_port));
    let answer = move |OriginalUri(address): OriginalUri, mut request: Request| {
        let router = router.clone();
        async move {
            *request.uri_mut() = address;
            match router.oneshot(request).await {
                Ok(response) => response,
                Err(never) => match never {},
            }
        }
    };
    // Nest instead of using a wildcard route, whose extra path parameter would break the inner handlers.
    Router::new().nest_service("/v2", any(answer))
}

/// Serves registry clients until cancelled.
///
/// # Errors
/// Fails if the address is in use or the certificate is unusable.
pub async fn listen(
    registry: Registry,
    settings: &RegistryServer,
    credentials: Arc<Credentials>,
    loaded: Loaded,
    stop: CancellationToken,
) -> Result<impl Future<Output = ()> + Send + use<>, Failure> {
    let Some(address) = settings.listen else { return Ok(futures::future::ready(()).left_future()) };
    let files = settings.certificate.clone();
    let pem = files.as_ref().map(read_pem).transpose()?;
    let given =
        pem.as_ref().map(|(certificate, key)| credentials.registry_config(certificate, key)).transpose()?.map(Arc::new);
    let listener = tokio::net::TcpListener::bind(address).await;
    let listener = listener.map_err(|error| format!("the registry cannot listen on {address}: {error}"))?;
    tracing::info!(%address, "the registry is listening");
    let mut renewals = credentials.renewals();
    Ok(async move {
        let first = match given {
            Some(config) => config,
            None => match stop.run_until_cancelled(certified(&credentials, &loaded)).await {
                Some(config) => config,
                None => return,
            },
        };
        let current = Arc::new(RwLock::new(first));
        let shown = Arc::clone(&current);
        let tls = Tls { config: Arc::new(move || Arc::clone(&shown.read())) };
        let gate = Gate { credentials: Arc::clone(&credentials), loaded: loaded.clone() };
        let router = registry.router().layer(from_fn_with_state(gate, registry_access::on_registry_port));
        let renewal = async {
            let mut last = Ok(pem.unwrap_or_default());
            loop {
                let next = match &files {
                    Some(files) => reloaded(&credentials, files, &mut last).await,
                    None => {
                        // Clients that trust only the new CA of a rotation need a certificate of it.
                        let _ = tokio::time::timeout(RENEWED, renewals.changed()).await;
                        certified(&credentials, &loaded).await
                    }
                };
                *current.write() = next;
            }
        };
        tokio::select! {
            () = stack_registry::serve(listener, tls, router, stop) => {}
            () = renewal => {}
        }
    }
    .right_future())
}

/// The names that clients use for the registry, if it has an operator-provided certificate.
pub fn certificate_names(settings: &RegistryServer) -> Vec<String> {
    let pem = settings.certificate.as_ref().and_then(|(certificate, _)| std::fs::read(certificate).ok());
    pem.and_then(|pem| server_names(&pem)).unwrap_or_default()
}

/// A certificate and its key, or why they cannot be read.
type Pem = Result<(String, String), String>;

fn read_pem((certificate, key): &(PathBuf, PathBuf)) -> Pem {
    let read = |path: &PathBuf| {
        std::fs::read_to_string(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
    };
    Ok((read(certificate)?, read(key)?))
}

/// Waits until the files contain a new valid certificate and key. A renewal writes them one at a time.
async fn reloaded(credentials: &Credentials, files: &(PathBuf, PathBuf), last: &mut Pem) -> Arc<rustls::ServerConfig> {
    loop {
        tokio::time::sleep(RELOAD_INTERVAL).await;
        let pem = read_pem(files);
        if pem == *last {
            continue;
        }
        last.clone_from(&pem);
        match pem.and_then(|(certificate, key)| {
            credentials.registry_config(&certificate, &key).map_err(|error| chain(&error))
        }) {
            Ok(config) => return Arc::new(config),
            Err(error) => tracing::warn!(error, "the new `registry_certificate` is unusable: keeping the previous one"),
        }
    }
}

/// Requests a certificate from the cluster, retrying until it succeeds.
async fn certified(credentials: &Credentials, loaded: &Loaded) -> Arc<rustls::ServerConfig> {
    loop {
        match certify(credentials, loaded).await {
            Ok(config) => return Arc::new(config),
            Err(error) => tracing::debug!(error, "the registry has no certificate yet"),
        }
        tokio::time::sleep(RETRY).await;
    }
}

async fn certify(credentials: &Credentials, loaded: &Loaded) -> Result<rustls::ServerConfig, String> {
    let session = loaded.sharing().session().ok_or("this host has not reached its cluster yet")?;
    let (key, request) = authority::new_key().map_err(|error| chain(&error))?;
    match session.ask_registry(RegistryQuestion::Certificate { request }).await {
        Ok(RegistryAnswer::Certificate { certificate }) => {
            credentials.registry_config(&certificate, &key).map_err(|error| chain(&error))
        }
        Ok(other) => Err(format!("unexpected response from the cluster: {other:?}")),
        Err(error) => Err(chain(&error)),
    }
}
