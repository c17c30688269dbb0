//! Requests to a registry or its mirrors for one repository: endpoints, authorization, redirects, retries and resumed
//! transfers.

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use stack_faults::Backoff;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use base64::Engine as _;
use reqwest::header::{
    ACCEPT, AUTHORIZATION, HeaderMap, HeaderName, HeaderValue, LOCATION, RANGE, RETRY_AFTER, WWW_AUTHENTICATE,
};
use reqwest::{Method, Response, StatusCode, Url};

use super::challenge::{self, Challenge};
use super::config::{Registries, Trust};
use super::credential_helper::Helper;
use super::error::PullError;
use super::mirror_backoff::MirrorBackoff;
use crate::stream::ChannelWriter;
use stack_oci::Digest;
use stack_oci::document::{DOCKER_LIST, DOCKER_MANIFEST, MANIFEST_LIMIT, OCI_INDEX, OCI_MANIFEST};
use stack_oci::reference::{DEFAULT_REGISTRY, Reference};

/// The actual host for `docker.io`.
const DEFAULT_REGISTRY_HOST: &str = "registry-1.docker.io";
/// Maximum number of redirects to follow.
const REDIRECT_LIMIT: usize = 6;
/// Maximum size of a token response or an error body.
const MAX_RESPONSE_BYTES: u64 = 1 << 20;
/// Maximum number of pages in a paginated list.
const MAX_PAGES: usize = 1000;
/// Maximum `Retry-After` delay to wait for.
pub(super) const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// The response header that carries the content digest.
const CONTENT_DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");

/// A username with a password or token. Redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    pub username: String,
    /// The password or token.
    pub password: String,
}

impl Credentials {
    /// Placeholder username that marks the password as a refresh token, following the convention of Docker's credential
    /// helpers.
    pub const IDENTITY_TOKEN: &str = "<token>";

    /// Placeholder username that marks the password as a bearer token for the registry.
    pub const REGISTRY_TOKEN: &str = "<registry-token>";

    fn identity_token(&self) -> Option<&str> {
        (self.username == Self::IDENTITY_TOKEN).then_some(self.password.as_str())
    }
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Credentials").field("username", &self.username).finish_non_exhaustive()
    }
}

/// Creates a fresh request body for each attempt.
pub(super) type MakeBody<'a> = &'a (dyn Fn() -> reqwest::Body + Send + Sync);

/// A client session for one repository.
pub(crate) struct Session<'a> {
    pub(super) registries: &'a Registries,
    pub(super) endpoints: Vec<Endpoint>,
    pub(super) repository: String,
}

/// A registry or mirror that may have the repository.
pub(super) struct Endpoint {
    /// Display name for error messages.
    pub(super) shown: String,
    /// Base URLs to try in order. After the first response, only the working one is kept.
    pub(super) bases: Mutex<Vec<Url>>,
    credentials: Option<Credentials>,
    /// The credential helper, used if no credentials were given.
    helper: Option<Helper>,
    authorization: Mutex<Option<HeaderValue>>,
    /// Set only for mirrors.
    backoff: Option<MirrorBackoff>,
}

/// A failed request attempt.
pub(super) enum Failure {
    /// Transient: retry after at least this delay.
    Transient(PullError, Duration),
    /// Permanent: do not retry.
    Final(PullError),
}

impl<'a> Session<'a> {
    pub(crate) fn new(registries: &'a Registries, reference: &Reference, credentials: Option<&Credentials>) -> Self {
        let registry = reference.registry();
        let mut endpoints: Vec<_> = registries
            .mirrors
            .get(registry)
            .into_iter()
            .flatten()
            .map(|(mirror, backoff)| Endpoint {
                backoff: Some(backoff.clone()),
                ..Endpoint::new(format!("the mirror {}", mirror.host_str().unwrap_or("")), vec![mirror.clone()], None)
            })
            .collect();
        let host = if registry == DEFAULT_REGISTRY { DEFAULT_REGISTRY_HOST } else { registry };
        let bases = if is_plain_allowed(registries, registry) { &["https", "http"][..] } else { &["https"] };
        // A reference's registry is always a host and port, so these URLs always parse.
        let bases = bases.iter().filter_map(|scheme| Url::parse(&format!("{scheme}://{host}")).ok()).collect();
        let own = Endpoint::new(format!("the registry {registry}"), bases, credentials.cloned());
        endpoints.push(own.with_helper(registries.config.credential_helpers.get(registry), registry));
        Self { registries, endpoints, repository: reference.repository().to_owned() }
    }

    /// A session for requests that are not specific to a repository.
    pub(crate) fn of_registry(registries: &'a Registries, registry: &str, credentials: Option<&Credentials>) -> Self {
        let host = if registry == DEFAULT_REGISTRY { DEFAULT_REGISTRY_HOST } else { registry };
        let bases = if is_plain_allowed(registries, registry) { &["https", "http"][..] } else { &["https"] };
        let bases = bases.iter().filter_map(|scheme| Url::parse(&format!("{scheme}://{host}")).ok()).collect();
        let endpoint = Endpoint::new(format!("the registry {registry}"), bases, credentials.cloned());
        let endpoint = endpoint.with_helper(registries.config.credential_helpers.get(registry), registry);
        Self { registries, endpoints: vec![endpoint], repository: String::new() }
    }

    /// Checks that the registry responds and accepts the credentials.
    pub(crate) async fn check(&self) -> Result<(), PullError> {
        self.first(|endpoint| {
            async move { self.request(endpoint, Method::GET, "", None, None, "the login endpoint").await.map(|_| ()) }
                .boxed()
        })
        .await
    }

    /// Sends a search request using the v1 API, which predates the distribution specification.
    pub(super) async fn search(&self, term: &str, limit: u8, longest: u64) -> Result<Vec<u8>, PullError> {
        let what = format!("search for {}", term.chars().take(200).collect::<String>());
        let query = Url::parse_with_params("q:", [("q", term), ("n", &limit.to_string())]);
        // The base URL is always valid.
        let query = query.ok().and_then(|url| url.query().map(str::to_owned)).unwrap_or_default();
        let (path, what) = (&format!("/v1/search?{query}"), &what);
        self.first(|endpoint| {
            async move { self.document(endpoint, path, None, longest, what).await.map(|(text, _)| text) }.boxed()
        })
        .await
    }

    /// A session for pushing, which bypasses mirrors.
    pub(crate) fn to_registry(
        registries: &'a Registries,
        reference: &Reference,
        credentials: Option<&Credentials>,
    ) -> Self {
        let repository = reference.repository().to_owned();
        Self { repository, ..Self::of_registry(registries, reference.registry(), credentials) }
    }

    /// Number of endpoints.
    pub(crate) fn endpoints(&self) -> usize {
        self.endpoints.len()
    }

    /// An endpoint's display name for error messages.
    pub(crate) fn shown(&self, endpoint: usize) -> String {
        self.endpoints.get(endpoint).map_or_else(String::new, |endpoint| endpoint.shown.clone())
    }

    /// Resolves a tag to its current digest with a HEAD request, if the registry supports that.
    pub(crate) async fn head_manifest(&self, tag: &str) -> Result<Option<Digest>, PullError> {
        let path = format!("manifests/{tag}");
        let what = format!("image {}:{tag}", self.repository);
        let (path, what) = (&path, &what);
        self.first(|endpoint| {
            let ask = async move {
                let response = self.request(endpoint, Method::HEAD, path, Some(&manifest_types()), None, what).await?;
                Ok(response.headers().get(CONTENT_DIGEST).and_then(|value| value.to_str().ok()?.parse().ok()))
            };
            ask.boxed()
        })
        .await
    }

    /// The size of a blob, if the registry reports it.
    pub(crate) async fn head_blob(&self, digest: &Digest) -> Result<Option<u64>, PullError> {
        let (path, what) = (&format!("blobs/{digest}"), &format!("content {digest} of {}", self.repository));
        self.first(|endpoint| {
            let ask = async move {
                let response = self.request(endpoint, Method::HEAD, path, None, None, what).await?;
                let length = response.headers().get(reqwest::header::CONTENT_LENGTH);
                Ok(length.and_then(|value| value.to_str().ok()?.parse().ok()))
            };
            ask.boxed()
        })
        .await
    }

    /// Fetches and verifies a manifest or index by tag or digest.
    pub(crate) async fn manifest(&self, tag_or_digest: &str) -> Result<(Digest, Vec<u8>), PullError> {
        let path = format!("manifests/{tag_or_digest}");
        let expected: Option<Digest> = tag_or_digest.parse().ok();
        let separator = if expected.is_some() { '@' } else { ':' };
        let what = format!("image {}{separator}{tag_or_digest}", self.repository);
        let (path, what, expected) = (&path, &what, &expected);
        self.first(|endpoint| {
            let ask = async move {
                let response = self.document(endpoint, path, Some(&manifest_types()), MANIFEST_LIMIT, what).await?;
                let (content, stated) = response;
                let actual = Digest::of(&content);
                match expected.as_ref().or(stated.as_ref()) {
                    Some(expected) if *expected != actual => Err(PullError::DigestMismatch {
                        registry: endpoint.shown.clone(),
                        expected: expected.clone(),
                        actual,
                    }),
                    _ => Ok((actual, content)),
                }
            };
            ask.boxed()
        })
        .await
    }

    /// Fetches the index of manifests that refer to `digest`, such as signatures.
    pub(crate) async fn referrers(&self, digest: &Digest) -> Result<Vec<u8>, PullError> {
        let (path, what) = (&format!("referrers/{digest}"), &format!("signatures of {}@{digest}", self.repository));
        self.first(|endpoint| {
            async move { self.document(endpoint, path, None, MANIFEST_LIMIT, what).await.map(|(text, _)| text) }.boxed()
        })
        .await
    }

    /// All tags of the repository.
    pub(crate) async fn tags(&self) -> Result<Vec<String>, PullError> {
        #[derive(serde::Deserialize)]
        struct TagList {
            tags: Option<Vec<String>>,
        }
        let what = format!("the tags of {}", self.repository);
        let what = &what;
        self.first(|endpoint| {
            let ask = async move {
                let (mut tags, mut path) = (Vec::new(), "tags/list".to_owned());
                for _ in 0..MAX_PAGES {
                    let response = self.request(endpoint, Method::GET, &path, None, None, what).await?;
                    let next = next_page(response.headers());
                    let unclear = |detail: &str| PullError::Registry {
                        registry: endpoint.shown.clone(),
                        what: what.clone(),
                        status: 200,
                        detail: detail.to_owned(),
                    };
                    let content = read_limited(response, MAX_RESPONSE_BYTES).await.ok().flatten();
                    let content = content.ok_or_else(|| unclear("the response is too long or was truncated"))?;
                    let page: TagList =
                        serde_json::from_slice(&content).map_err(|_| unclear("the response is not a tag list"))?;
                    tags.extend(page.tags.unwrap_or_default());
                    match next {
                        Some(query) => path = format!("tags/list?{query}"),
                        None => return Ok(tags),
                    }
                }
                Err(PullError::TooLarge {
                    registry: endpoint.shown.clone(),
                    what: what.clone(),
                    limit: MAX_RESPONSE_BYTES,
                })
            };
            ask.boxed()
        })
        .await
    }

    /// Fetches and verifies a small blob.
    pub(crate) async fn blob(&self, digest: &Digest, limit: u64) -> Result<Vec<u8>, PullError> {
        let path = format!("blobs/{digest}");
        let what = format!("content {digest} of {}", self.repository);
        let (path, what) = (&path, &what);
        self.first(|endpoint| {
            let ask = async move {
                let (content, _) = self.document(endpoint, path, None, limit, what).await?;
                let actual = Digest::of(&content);
                if actual == *digest {
                    return Ok(content);
                }
                Err(PullError::DigestMismatch { registry: endpoint.shown.clone(), expected: digest.clone(), actual })
            };
            ask.boxed()
        })
        .await
    }

    /// Streams a blob from offset `done` up to `size`, from the first endpoint in `from..` that has it, resuming after
    /// dropped connections. The receiver verifies the digest. Returns the endpoint that sent the last part.
    pub(crate) async fn transfer(
        &self,
        digest: &Digest,
        size: u64,
        (from, mut done): (usize, u64),
        writer: ChannelWriter,
        progress: &(dyn Fn(u64) + Send + Sync),
    ) -> Result<usize, PullError> {
        let mut last = None;
        for (at, endpoint) in self.endpoints.iter().enumerate().skip(from) {
            match self.transfer_from(endpoint, digest, size, &mut done, &writer, progress).await {
                Ok(()) => {
                    writer.finish().await;
                    return Ok(at);
                }
                Err(error) => last = Some(error),
            }
        }
        Err(last.unwrap_or(PullError::Interrupted))
    }

    async fn transfer_from(
        &self,
        endpoint: &Endpoint,
        digest: &Digest,
        size: u64,
        done: &mut u64,
        writer: &ChannelWriter,
        progress: &(dyn Fn(u64) + Send + Sync),
    ) -> Result<(), PullError> {
        let path = format!("blobs/{digest}");
        let what = format!("layer {digest} of {}", self.repository);
        let mut failures = 0;
        // The connection may drop after the last byte, in which case there is nothing left to request.
        while *done < size || size == 0 {
            let before = *done;
            let range = (*done > 0).then(|| format!("bytes={done}-"));
            let mut response = self.request(endpoint, Method::GET, &path, None, range.as_deref(), &what).await?;
            // A registry without range support restarts from the beginning, so skip the bytes already received.
            let start = starts_at(&response).unwrap_or(0);
            if start > *done {
                return Err(PullError::Registry {
                    registry: endpoint.shown.clone(),
                    what,
                    status: response.status().as_u16(),
                    detail: "the response skips part of the requested range".to_owned(),
                });
            }
            let mut skip = *done - start;
            let source = loop {
                match response.chunk().await {
                    Ok(Some(mut piece)) => {
                        let skipped = usize::try_from(skip).unwrap_or(usize::MAX).min(piece.len());
                        skip -= skipped as u64;
                        let piece = piece.split_off(skipped);
                        *done += piece.len() as u64;
                        if *done > size {
                            return Err(PullError::SizeMismatch {
                                registry: endpoint.shown.clone(),
                                digest: digest.clone(),
                                expected: size,
                                actual: *done,
                            });
                        }
                        progress(*done);
                        if !writer.send(piece).await {
                            // The receiver failed and reports its own error.
                            return Err(PullError::Interrupted);
                        }
                    }
                    Ok(None) if *done == size => return Ok(()),
                    Ok(None) => break "the response ended early".into(),
                    Err(error) => break Box::<dyn std::error::Error + Send + Sync>::from(error.without_url()),
                }
            };
            failures = if *done > before { 1 } else { failures + 1 };
            tracing::debug!(%digest, done = *done, size, failures, error = %source, "a transfer was interrupted");
            if *done < size && failures >= self.registries.config.attempts.max(1) {
                return Err(PullError::Unreachable { registry: endpoint.shown.clone(), source });
            }
            if *done < size {
                tokio::time::sleep(self.pause(failures)).await;
            }
        }
        Ok(())
    }

    /// Tries each endpoint in turn. Returns the last error if all fail.
    async fn first<'call, T>(
        &'call self,
        ask: impl Fn(&'call Endpoint) -> BoxFuture<'call, Result<T, PullError>>,
    ) -> Result<T, PullError> {
        let mut last = PullError::Interrupted;
        for endpoint in &self.endpoints {
            match ask(endpoint).await {
                Ok(response) => return Ok(response),
                Err(error) => {
                    tracing::debug!(error = &error as &dyn std::error::Error, endpoint = endpoint.shown, "no response");
                    last = error;
                }
            }
        }
        Err(last)
    }

    async fn document(
        &self,
        endpoint: &Endpoint,
        path: &str,
        accept: Option<&str>,
        limit: u64,
        what: &str,
    ) -> Result<(Vec<u8>, Option<Digest>), PullError> {
        let mut failures = 0;
        loop {
            let response = self.request(endpoint, Method::GET, path, accept, None, what).await?;
            let stated = response.headers().get(CONTENT_DIGEST).and_then(|value| value.to_str().ok()?.parse().ok());
            match read_limited(response, limit).await {
                Ok(Some(content)) => return Ok((content, stated)),
                Ok(None) => {
                    return Err(PullError::TooLarge { registry: endpoint.shown.clone(), what: what.to_owned(), limit });
                }
                Err(error) => {
                    failures += 1;
                    if failures >= self.registries.config.attempts.max(1) {
                        let source = error.without_url().into();
                        return Err(PullError::Unreachable { registry: endpoint.shown.clone(), source });
                    }
                    tokio::time::sleep(self.pause(failures)).await;
                }
            }
        }
    }

    /// Sends a request with authorization, redirects and retries. Returns only a successful response.
    async fn request(
        &self,
        endpoint: &Endpoint,
        method: Method,
        path: &str,
        accept: Option<&str>,
        range: Option<&str>,
        what: &str,
    ) -> Result<Response, PullError> {
        let mut headers = HeaderMap::new();
        for (name, value) in [(ACCEPT, accept), (RANGE, range)] {
            if let Some(value) = value.and_then(|value| HeaderValue::from_str(value).ok()) {
                headers.insert(name, value);
            }
        }
        if endpoint.backoff.as_ref().is_some_and(MirrorBackoff::is_active) {
            return Err(PullError::Unreachable {
                registry: endpoint.shown.clone(),
                source: "the mirror failed recently".into(),
            });
        }
        let (config, started, mut failures) = (&self.registries.config, Instant::now(), 0);
        let error = loop {
            let (error, pause) = match self.ask(endpoint, &method, path, &headers, None, what).await {
                Ok(response) => return Ok(response),
                Err(Failure::Final(error)) => break error,
                Err(Failure::Transient(error, pause)) => (error, pause),
            };
            failures += 1;
            // If a mirror fails there is another endpoint to fall back to, so wait for at most one timeout.
            let is_slow_mirror = endpoint.backoff.is_some() && started.elapsed() + pause >= config.connect_timeout;
            if failures >= config.attempts.max(1) || is_slow_mirror {
                break error;
            }
            tracing::debug!(error = &error as &dyn std::error::Error, failures, "retrying a request");
            tokio::time::sleep(self.pause(failures).max(pause)).await;
        };
        match (&endpoint.backoff, &error) {
            (Some(backoff), PullError::Unreachable { .. }) => {
                tracing::warn!(error = &error as &dyn std::error::Error, "pulls will skip this mirror temporarily");
                backoff.start();
            }
            // The mirrors may be the only source, for example on a host without internet access.
            (None, error) if error.is_retryable() => {
                self.endpoints.iter().filter_map(|mirror| mirror.backoff.as_ref()).for_each(MirrorBackoff::reset);
            }
            _ => {}
        }
        Err(error)
    }

    pub(super) fn pause(&self, failures: u32) -> Duration {
        Backoff::new(self.registries.config.first_pause, MAX_BACKOFF).delay(failures - 1)
    }

    pub(super) async fn ask(
        &self,
        endpoint: &Endpoint,
        method: &Method,
        path: &str,
        headers: &HeaderMap,
        body: Option<MakeBody<'_>>,
        what: &str,
    ) -> Result<Response, Failure> {
        let bases = endpoint.bases.lock().clone();
        let mut last = None;
        for base in &bases {
            let about = if self.repository.is_empty() { String::new() } else { format!("{}/", self.repository) };
            let (path, query) = path.split_once('?').map_or((path, None), |(path, query)| (path, Some(query)));
            // An absolute path is outside the distribution API.
            let path = path.strip_prefix('/').map_or_else(|| format!("v2/{about}{path}"), str::to_owned);
            let mut url = address(base, &path);
            url.set_query(query);
            match self.ask_authorized(endpoint, method, url, headers, body, what).await {
                // The connection failed with this scheme, so try the next one.
                Err(Failure::Transient(error @ PullError::Unreachable { .. }, pause)) => {
                    last = Some(Failure::Transient(error, pause));
                }
                response => {
                    *endpoint.bases.lock() = vec![base.clone()];
                    return response;
                }
            }
        }
        Err(last.unwrap_or(Failure::Final(PullError::Interrupted)))
    }

    pub(super) async fn ask_authorized(
        &self,
        endpoint: &Endpoint,
        method: &Method,
        url: Url,
        headers: &HeaderMap,
        body: Option<MakeBody<'_>>,
        what: &str,
    ) -> Result<Response, Failure> {
        let mut authorized = false;
        loop {
            let authorization = endpoint.authorization.lock().clone();
            let response = self.follow(endpoint, method, url.clone(), headers, body, authorization).await?;
            if response.status() == StatusCode::UNAUTHORIZED && !authorized {
                // No credentials were sent yet, or the token expired.
                let demands = response.headers().get_all(WWW_AUTHENTICATE);
                let challenge = challenge::parse(demands.iter().filter_map(|value| value.to_str().ok()));
                if let Some(challenge) = challenge
                    && let Some(value) = self.authorize(endpoint, &challenge, what).await?
                {
                    *endpoint.authorization.lock() = Some(value);
                    authorized = true;
                    continue;
                }
            }
            return self.check_status(endpoint, response, what).await;
        }
    }

    pub(super) async fn check_status(
        &self,
        endpoint: &Endpoint,
        response: Response,
        what: &str,
    ) -> Result<Response, Failure> {
        let (registry, what) = (endpoint.shown.clone(), what.to_owned());
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let pause = retry_after(response.headers()).unwrap_or_default();
        // Give up if the requested delay is too long, because an earlier retry would fail again.
        let passing =
            |error| if pause > MAX_BACKOFF { Failure::Final(error) } else { Failure::Transient(error, pause) };
        let detail =
            async || readable(&read_limited(response, MAX_RESPONSE_BYTES).await.ok().flatten().unwrap_or_default());
        Err(match status.as_u16() {
            401 => Failure::Final(PullError::Unauthorized {
                registry,
                what,
                with_credentials: endpoint.has_credentials(),
                detail: detail().await,
            }),
            403 => Failure::Final(PullError::Denied { registry, what, detail: detail().await }),
            404 => Failure::Final(PullError::NotFound { registry, what }),
            429 => passing(PullError::RateLimited { registry, retry_after: pause, detail: detail().await }),
            code => {
                let error = PullError::Registry { registry, what, status: code, detail: detail().await };
                if code >= 500 || code == 408 { passing(error) } else { Failure::Final(error) }
            }
        })
    }

    /// Sends a request and follows redirects. The Authorization header is sent only to the original host.
    pub(super) async fn follow(
        &self,
        endpoint: &Endpoint,
        method: &Method,
        mut url: Url,
        headers: &HeaderMap,
        body: Option<MakeBody<'_>>,
        mut authorization: Option<HeaderValue>,
    ) -> Result<Response, Failure> {
        let bad =
            |problem: String| Failure::Final(PullError::BadRedirect { registry: endpoint.shown.clone(), problem });
        for _ in 0..REDIRECT_LIMIT {
            let body = body.map(|body| body());
            let is_long = body.as_ref().is_some_and(|body| body.as_bytes().is_none());
            // A form posted to a token service contains a refresh token.
            let is_form = *method == Method::POST
                && body.as_ref().and_then(reqwest::Body::as_bytes).is_some_and(|bytes| !bytes.is_empty());
            let clients = if is_long { &self.registries.sending } else { &self.registries.receiving };
            let trust = match is_plain_allowed(self.registries, &host_and_port(&url)) {
                true => Trust::AnyCertificate,
                false => Trust::Authorities,
            };
            let mut request = clients
                .to(self.registries.is_direct(&url), trust)
                .request(method.clone(), url.clone())
                .headers(headers.clone());
            if let Some(value) = &authorization {
                request = request.header(AUTHORIZATION, value.clone());
            }
            if let Some(body) = body {
                request = request.body(body);
            }
            // Strip the URL from errors, because it may contain a signature.
            let response = request.send().await.map_err(|error| {
                let source = error.without_url().into();
                Failure::Transient(PullError::Unreachable { registry: endpoint.shown.clone(), source }, Duration::ZERO)
            })?;
            if !matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308) {
                return Ok(response);
            }
            let target = response.headers().get(LOCATION).and_then(|value| value.to_str().ok());
            let target = target
                .and_then(|target| url.join(target).ok())
                .ok_or_else(|| bad("the location is not a valid URL".into()))?;
            let is_plain = target.scheme() == "http";
            if !matches!(target.scheme(), "http" | "https") {
                return Err(bad(format!("unsupported scheme `{}`", target.scheme())));
            }
            if is_plain && url.scheme() == "https" && !is_plain_allowed(self.registries, &host_and_port(&target)) {
                return Err(bad(format!("{} would be accessed without TLS", host_and_port(&target))));
            }
            if target.origin() != url.origin() {
                if is_form {
                    return Err(bad("a refresh token cannot be sent to another host".into()));
                }
                authorization = None;
            }
            url = target;
        }
        Err(bad(format!("more than {REDIRECT_LIMIT} consecutive redirects")))
    }

    /// Returns the Authorization header for a challenge, or `None` if it cannot be satisfied.
    async fn authorize(
        &self,
        endpoint: &Endpoint,
        challenge: &Challenge,
        what: &str,
    ) -> Result<Option<HeaderValue>, Failure> {
        let bad =
            |problem: String| Failure::Final(PullError::BadRedirect { registry: endpoint.shown.clone(), problem });
        let credentials = match (&endpoint.credentials, &endpoint.helper) {
            (None, Some(helper)) => helper.ask().await.map_err(|source| {
                Failure::Final(PullError::Helper { registry: endpoint.shown.clone(), helper: helper.name(), source })
            })?,
            (given, _) => given.clone(),
        };
        let identity = credentials.as_ref().and_then(Credentials::identity_token);
        let basic = credentials.as_ref().filter(|_| identity.is_none()).map(|credentials| {
            let pair = format!("{}:{}", credentials.username, credentials.password);
            secret(&format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(pair)))
        });
        let Challenge::Bearer { realm, service, scope } = challenge else { return Ok(basic.flatten()) };
        if let Some(known) = credentials.as_ref().filter(|known| known.username == Credentials::REGISTRY_TOKEN) {
            return Ok(secret(&format!("Bearer {}", known.password)));
        }
        let mut url = Url::parse(realm).map_err(|_| bad("its token service URL is invalid".into()))?;
        if url.scheme() != "https"
            && !(url.scheme() == "http" && is_plain_allowed(self.registries, &host_and_port(&url)))
        {
            return Err(bad(format!("its token service {} would be accessed without TLS", host_and_port(&url))));
        }
        let usual = (!self.repository.is_empty()).then(|| format!("repository:{}:pull", self.repository));
        let scope = scope.clone().or(usual).unwrap_or_default();
        let response = match identity {
            None => {
                // The challenge lists all scopes in one string, but each is sent as a separate parameter.
                let scopes = scope.split_whitespace().map(|scope| ("scope", scope));
                let service = service.iter().map(|service| ("service", service.as_str()));
                url.query_pairs_mut().extend_pairs(service.chain(scopes));
                self.follow(endpoint, &Method::GET, url, &HeaderMap::new(), None, basic.flatten()).await?
            }
            Some(token) => {
                // OAuth 2 refresh token grant (RFC 6749 section 6).
                let service = service.as_deref().unwrap_or_default();
                let pairs = [
                    ("grant_type", "refresh_token"),
                    ("refresh_token", token),
                    ("client_id", "stack"),
                    ("service", service),
                    ("scope", &scope),
                ];
                // A form body uses the same encoding as a URL query.
                let form = Url::parse_with_params("form:", pairs).ok();
                let form = form.and_then(|form| form.query().map(str::to_owned)).unwrap_or_default();
                let headers = HeaderMap::from_iter([(
                    reqwest::header::CONTENT_TYPE,
                    HeaderValue::from_static("application/x-www-form-urlencoded"),
                )]);
                let body = || reqwest::Body::from(form.clone());
                self.follow(endpoint, &Method::POST, url, &headers, Some(&body), None).await?
            }
        };
        let response = self.check_status(endpoint, response, what).await?;
        let text = read_limited(response, MAX_RESPONSE_BYTES).await.map_err(|error| {
            let source = error.without_url().into();
            Failure::Transient(PullError::Unreachable { registry: endpoint.shown.clone(), source }, Duration::ZERO)
        })?;
        #[derive(serde::Deserialize)]
        struct Token {
            token: Option<String>,
            access_token: Option<String>,
        }
        let token: Option<Token> = text.and_then(|text| serde_json::from_slice(&text).ok());
        let token =
            token.and_then(|token| token.token.into_iter().chain(token.access_token).find(|text| !text.is_empty()));
        token.and_then(|token| secret(&format!("Bearer {token}"))).map(Some).ok_or_else(|| {
            Failure::Final(PullError::Registry {
                registry: endpoint.shown.clone(),
                what: what.to_owned(),
                status: 200,
                detail: "its token service returned no token".to_owned(),
            })
        })
    }
}

impl Endpoint {
    fn new(shown: String, bases: Vec<Url>, credentials: Option<Credentials>) -> Self {
        Self {
            shown,
            bases: Mutex::new(bases),
            credentials,
            helper: None,
            authorization: Mutex::new(None),
            backoff: None,
        }
    }

    fn with_helper(self, program: Option<&String>, registry: &str) -> Self {
        Self { helper: program.map(|program| Helper::new(program, registry)), ..self }
    }

    /// Whether credentials are available for this registry.
    fn has_credentials(&self) -> bool {
        self.credentials.is_some() || self.helper.is_some()
    }
}

fn manifest_types() -> String {
    [OCI_INDEX, DOCKER_LIST, OCI_MANIFEST, DOCKER_MANIFEST].join(", ")
}

/// The query of the next page of a list: `Link: </v2/a/tags/list?last=b&n=100>; rel="next"` (RFC 8288).
fn next_page(headers: &HeaderMap) -> Option<String> {
    let link = headers.get(reqwest::header::LINK)?.to_str().ok()?;
    let (address, rest) = link.split_once('<')?.1.split_once('>')?;
    rest.contains("next").then(|| address.split_once('?').map(|(_, query)| query.to_owned())).flatten()
}

/// Parses `Retry-After`, which is either seconds or a date (RFC 9110 section 10.2.3).
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?;
    let date =
        || jiff::fmt::rfc2822::parse(text).ok()?.timestamp().duration_since(jiff::Timestamp::now()).try_into().ok();
    text.parse().ok().map(Duration::from_secs).or_else(date)
}

/// A header value marked as sensitive, so that it is never logged.
fn secret(text: &str) -> Option<HeaderValue> {
    let mut value = HeaderValue::from_str(text).ok()?;
    value.set_sensitive(true);
    Some(value)
}

fn address(base: &Url, path: &str) -> Url {
    let mut url = base.clone();
    let above = base.path().trim_end_matches('/').to_owned();
    url.set_path(&format!("{above}/{path}"));
    url
}

pub(super) fn host_and_port(url: &Url) -> String {
    let host = url.host_str().unwrap_or("");
    url.port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"))
}

pub(super) fn is_loopback(url: &Url) -> bool {
    is_loopback_host(url.host_str().unwrap_or(""))
}

pub(super) fn is_loopback_host(host: &str) -> bool {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    host == "localhost"
        || host.parse::<Ipv4Addr>().is_ok_and(|address| address.is_loopback())
        || host.parse::<Ipv6Addr>().is_ok_and(|address| address.is_loopback())
}

/// Whether a registry, given as `host` or `host:port`, may be accessed without TLS.
pub(super) fn is_plain_allowed(registries: &Registries, registry: &str) -> bool {
    let host = match registry.rsplit_once(':') {
        Some((host, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => host,
        _ => registry,
    };
    is_loopback_host(host) || registries.config.insecure.contains(registry) || registries.config.insecure.contains(host)
}

/// The start offset of a partial response.
fn starts_at(response: &Response) -> Option<u64> {
    if response.status() != StatusCode::PARTIAL_CONTENT {
        return None;
    }
    let range = response.headers().get("content-range")?.to_str().ok()?;
    range.strip_prefix("bytes ")?.split('-').next()?.parse().ok()
}

/// Reads the whole body, or returns `None` if it exceeds the limit.
async fn read_limited(mut response: Response, limit: u64) -> Result<Option<Vec<u8>>, reqwest::Error> {
    let mut content = Vec::new();
    while let Some(piece) = response.chunk().await? {
        if content.len() as u64 + piece.len() as u64 > limit {
            return Ok(None);
        }
        content.extend_from_slice(&piece);
    }
    Ok(Some(content))
}

/// Extracts the first message from a registry's error body, or returns an empty string.
fn readable(text: &[u8]) -> String {
    let document: serde_json::Value = serde_json::from_slice(text).unwrap_or_default();
    let message = document["errors"][0]["message"].as_str().unwrap_or("");
    message.chars().filter(|character| !character.is_control()).take(200).collect()
}
