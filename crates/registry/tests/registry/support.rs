//! A registry on a free loopback port, and a client for it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use reqwest::{Client, Method, RequestBuilder, Response};
use serde_json::{Value, json};
use stack_images::content::Deferred;
use stack_images::records::RecordStore;
use stack_images::{ImageStore, Pin, RegistryConfig};
use stack_oci::Digest;
use stack_registry::{
    Access, Catalogue, CatalogueError, Found, Login, Page, Registry, Replication, Settings, Target, Tls, serve,
};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

pub const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
pub const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
/// A timeout generous enough for a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Default)]
struct Repository {
    tags: BTreeMap<String, Digest>,
    manifests: BTreeMap<Digest, Found>,
}

/// An in-memory cluster.
#[derive(Default)]
pub struct InMemoryCatalogue {
    repositories: Mutex<BTreeMap<String, Repository>>,
    /// Content stored on other hosts.
    pub elsewhere: Mutex<BTreeMap<Digest, Bytes>>,
    /// Simulates unresponsive controllers.
    pub is_silent: AtomicBool,
    /// Number of login checks.
    pub checked: AtomicUsize,
}

impl InMemoryCatalogue {
    fn ask<T>(
        &self,
        read: impl FnOnce(&mut BTreeMap<String, Repository>) -> T,
    ) -> BoxFuture<'_, Result<T, CatalogueError>>
    where
        T: Send + 'static,
    {
        let response = match self.is_silent.load(Ordering::Relaxed) {
            true => Err(CatalogueError::Unavailable("no controller answers".to_owned())),
            false => Ok(read(&mut self.repositories.lock().unwrap())),
        };
        std::future::ready(response).boxed()
    }
}

fn cut<'a>(names: impl Iterator<Item = &'a String>, page: &Page) -> Vec<String> {
    names.filter(|name| page.after.as_ref().is_none_or(|after| *name > after)).take(page.most).cloned().collect()
}

impl Catalogue for InMemoryCatalogue {
    fn authorize<'a>(&'a self, login: &'a Login) -> BoxFuture<'a, Result<Option<Access>, CatalogueError>> {
        self.checked.fetch_add(1, Ordering::Relaxed);
        let access = match (login.username.as_str(), login.password.as_str()) {
            ("writer", "secret") => Some(Access::Write),
            ("reader", "secret") => Some(Access::Read),
            _ => None,
        };
        self.ask(|_| access)
    }

    fn repositories<'a>(&'a self, page: &'a Page) -> BoxFuture<'a, Result<Vec<String>, CatalogueError>> {
        self.ask(|all| cut(all.keys(), page))
    }

    fn tags<'a>(
        &'a self,
        repository: &'a str,
        page: &'a Page,
    ) -> BoxFuture<'a, Result<Option<Vec<String>>, CatalogueError>> {
        self.ask(|all| all.get(repository).map(|found| cut(found.tags.keys(), page)))
    }

    fn find<'a>(
        &'a self,
        repository: &'a str,
        target: &'a Target,
    ) -> BoxFuture<'a, Result<Option<Found>, CatalogueError>> {
        self.ask(|all| {
            let repository = all.get(repository)?;
            let digest = match target {
                Target::Tag(tag) => repository.tags.get(tag)?,
                Target::Digest(digest) => digest,
            };
            repository.manifests.get(digest).cloned()
        })
    }

    fn referrers<'a>(
        &'a self,
        repository: &'a str,
        subject: &'a Digest,
    ) -> BoxFuture<'a, Result<Vec<Found>, CatalogueError>> {
        self.ask(|all| {
            let manifests = all.get(repository).into_iter().flat_map(|repository| repository.manifests.values());
            manifests.filter(|found| found.summary.subject.as_ref() == Some(subject)).cloned().collect()
        })
    }

    fn blob_bytes<'a>(&'a self, digest: &'a Digest) -> BoxFuture<'a, Result<Option<u64>, CatalogueError>> {
        self.ask(|all| {
            let mut manifests = all.values().flat_map(|repository| repository.manifests.values());
            manifests.find_map(|found| found.summary.blobs.get(digest).copied())
        })
    }

    fn put<'a>(
        &'a self,
        repository: &'a str,
        tag: Option<&'a str>,
        manifest: &'a Found,
        _mirrored: bool,
    ) -> BoxFuture<'a, Result<Replication, CatalogueError>> {
        self.ask(|all| {
            let repository = all.entry(repository.to_owned()).or_default();
            repository.manifests.insert(manifest.digest.clone(), manifest.clone());
            repository.tags.extend(tag.map(|tag| (tag.to_owned(), manifest.digest.clone())));
            Replication::Complete
        })
    }

    fn remove<'a>(&'a self, repository: &'a str, target: &'a Target) -> BoxFuture<'a, Result<bool, CatalogueError>> {
        self.ask(|all| {
            let Some(found) = all.get_mut(repository) else { return false };
            let removed = match target {
                Target::Tag(tag) => found.tags.remove(tag).is_some(),
                Target::Digest(digest) => {
                    found.tags.retain(|_, target| target != digest);
                    found.manifests.remove(digest).is_some()
                }
            };
            if found.manifests.is_empty() {
                all.remove(repository);
            }
            removed
        })
    }

    fn read<'a>(
        &'a self,
        digest: &'a Digest,
        range: Option<Range<u64>>,
    ) -> BoxFuture<'a, Result<BoxStream<'static, std::io::Result<Bytes>>, CatalogueError>> {
        let content = self.elsewhere.lock().unwrap().get(digest).cloned();
        let response = match content {
            Some(content) => {
                let range = range.map(|range| range.start as usize..range.end as usize);
                let content = range.map_or(content.clone(), |range| content.slice(range));
                Ok(futures::stream::iter([Ok(content)]).boxed())
            }
            None => Err(CatalogueError::Unavailable("no host has it now".to_owned())),
        };
        std::future::ready(response).boxed()
    }
}

/// A running registry.
pub struct TestRegistry {
    pub address: SocketAddr,
    pub registry: Registry,
    pub catalogue: Arc<InMemoryCatalogue>,
    pub store: ImageStore,
    pub client: Client,
    identity: Identity,
    settings: Settings,
    root: Arc<TempDir>,
    stop: CancellationToken,
    ended: JoinHandle<()>,
}

/// Waits for a condition.
pub async fn until(what: &str, condition: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    while !condition().await {
        assert!(Instant::now() < deadline, "{what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Opens the store, retrying while a previous instance finishes its work.
async fn open(root: &Path) -> ImageStore {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match ImageStore::open(root, RegistryConfig::default()) {
            Ok(store) => return store,
            Err(error) if Instant::now() > deadline => panic!("{error:?}"),
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}

/// A self-signed certificate and its key.
type Identity = rcgen::CertifiedKey<rcgen::KeyPair>;

fn identity() -> Identity {
    rcgen::generate_simple_self_signed(["127.0.0.1".to_owned(), "localhost".to_owned()]).unwrap()
}

/// TLS settings with optional client certificates. `client` gets write access.
fn tls(client: &Identity) -> Tls {
    let made = identity();
    let key = rustls_pki_types::PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
    let mut roots = rustls::RootCertStore::empty();
    roots.add(client.cert.der().clone()).unwrap();
    let verifier = rustls::server::WebPkiClientVerifier::builder_with_provider(Arc::new(roots), stack_tls::provider())
        .allow_unauthenticated();
    let config =
        rustls::ServerConfig::builder_with_provider(stack_tls::provider()).with_safe_default_protocol_versions();
    let config = config.unwrap().with_client_cert_verifier(verifier.build().unwrap());
    let mut config = config.with_single_cert(vec![made.cert.der().clone()], key).unwrap();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let config = Arc::new(config);
    Tls { config: Arc::new(move || Arc::clone(&config)) }
}

async fn admit_certificates(mut request: axum::extract::Request) -> axum::extract::Request {
    if request.extensions().get::<stack_registry::PeerCertificates>().is_some() {
        request.extensions_mut().insert(Access::Write);
    }
    request
}

fn client() -> reqwest::ClientBuilder {
    Client::builder().tls_danger_accept_invalid_certs(true).no_proxy().timeout(TIMEOUT)
}

impl TestRegistry {
    pub async fn start(settings: Settings) -> Self {
        let root = Arc::new(tempfile::tempdir().unwrap());
        Self::start_in(root, Arc::default(), settings).await
    }

    pub async fn start_in(root: Arc<TempDir>, catalogue: Arc<InMemoryCatalogue>, settings: Settings) -> Self {
        let store = open(root.path()).await;
        let registry = Registry::new(store.clone(), Arc::clone(&catalogue) as _, settings.clone()).unwrap();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();
        let stop = CancellationToken::new();
        stack_tls::install_provider();
        let identity = identity();
        let router = registry.router().layer(axum::middleware::map_request(admit_certificates));
        let ended = stack_spawn::spawn(serve(listener, tls(&identity), router, stop.clone()));
        let client = client().build().unwrap();
        Self { address, registry, catalogue, store, client, identity, settings, root, stop, ended }
    }

    /// Restarts the registry with the same data on another port.
    pub async fn restart(self) -> Self {
        self.restart_after(0).await
    }

    /// Like `restart`, with the pins aged by `hours`.
    pub async fn restart_after(self, hours: u64) -> Self {
        let Self { registry, store, catalogue, settings, root, stop, ended, client, .. } = self;
        drop(client);
        stop.cancel();
        tokio::time::timeout(TIMEOUT, ended).await.unwrap().unwrap();
        drop((registry, store));
        if hours > 0 {
            drop(open(root.path()).await);
            let records =
                RecordStore::open(&root.path().join("images.redb"), Arc::new(Deferred::new(root.path()))).unwrap();
            for (name, pin) in records.all().unwrap().pins.clone() {
                let earlier = Pin { at: pin.at - hours * 3600, ..pin };
                records.change_pins(Some((&name, &earlier)), &[]).unwrap();
            }
        }
        Self::start_in(root, catalogue, settings).await
    }

    /// An HTTP/1.1-only client with a certificate.
    pub fn certified(&self) -> Client {
        let text = self.identity.cert.pem() + &self.identity.signing_key.serialize_pem();
        client().http1_only().identity(reqwest::Identity::from_pem(text.as_bytes()).unwrap()).build().unwrap()
    }

    /// A request without a login. `path` may be the `Location` of a response.
    pub fn plain(&self, method: Method, path: &str) -> RequestBuilder {
        self.client.request(method, format!("https://{}{path}", self.address))
    }

    /// A request with write access.
    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.plain(method, path).basic_auth("writer", Some("secret"))
    }

    pub async fn get(&self, path: &str) -> Response {
        self.request(Method::GET, path).send().await.unwrap()
    }

    pub async fn json(&self, path: &str) -> Value {
        let response = self.get(path).await;
        assert_eq!(response.status(), 200, "{path}");
        serde_json::from_slice(&response.bytes().await.unwrap()).unwrap()
    }

    /// Starts an upload and returns its URL.
    pub async fn upload(&self, repository: &str) -> String {
        let response = self.request(Method::POST, &format!("/v2/{repository}/blobs/uploads/")).send().await.unwrap();
        assert_eq!(response.status(), 202);
        header(&response, "location")
    }

    pub async fn put_blob(&self, repository: &str, content: impl Into<Bytes>) -> Digest {
        let content = content.into();
        let digest = Digest::of(&content);
        let path = format!("/v2/{repository}/blobs/uploads/?digest={digest}");
        let response = self.request(Method::POST, &path).body(content).send().await.unwrap();
        assert_eq!(response.status(), 201);
        digest
    }

    pub async fn put_manifest(&self, repository: &str, target: &str, manifest: &Value) -> Response {
        let kind = manifest["mediaType"].as_str().unwrap_or(OCI_MANIFEST).to_owned();
        let request = self.request(Method::PUT, &format!("/v2/{repository}/manifests/{target}"));
        request.header("content-type", kind).body(manifest.to_string()).send().await.unwrap()
    }

    /// Pushes a single-layer image. Returns its manifest and digest.
    pub async fn put_image(&self, repository: &str, tag: &str, layer: &str) -> (Value, Digest) {
        let config = self.put_blob(repository, r#"{"architecture":"amd64"}"#).await;
        let content = self.put_blob(repository, layer.to_owned()).await;
        let manifest = image((&config, 24), &[(&content, layer.len())]);
        let response = self.put_manifest(repository, tag, &manifest).await;
        assert_eq!(response.status(), 201, "{}", response.text().await.unwrap());
        let digest = Digest::of(manifest.to_string().as_bytes());
        (manifest, digest)
    }
}

/// A manifest for a configuration and layers, each given with its size.
pub fn image(config: (&Digest, usize), layers: &[(&Digest, usize)]) -> Value {
    let descriptor =
        |(digest, size): (&Digest, usize), kind: &str| json!({ "mediaType": kind, "digest": digest, "size": size });
    json!({
        "schemaVersion": 2,
        "mediaType": OCI_MANIFEST,
        "config": descriptor(config, "application/vnd.oci.image.config.v1+json"),
        "layers": layers.iter().map(|layer| descriptor(*layer, "application/vnd.oci.image.layer.v1.tar")).collect::<Vec<_>>(),
    })
}

pub fn header(response: &Response, name: &str) -> String {
    let value = response.headers().get(name).unwrap_or_else(|| panic!("no {name}: {response:?}"));
    value.to_str().unwrap().to_owned()
}

/// The status, error code and message of an error response.
pub async fn refusal(response: Response) -> (u16, String, String) {
    let status = response.status().as_u16();
    let text = response.text().await.unwrap();
    let document: Value = serde_json::from_str(&text).unwrap_or_else(|_| panic!("{status}: {text}"));
    let text = |name: &str| document["errors"][0][name].as_str().unwrap().to_owned();
    (status, text("code"), text("message"))
}

pub fn digests(index: &Value) -> BTreeSet<String> {
    let manifests = index["manifests"].as_array().unwrap();
    manifests.iter().map(|manifest| manifest["digest"].as_str().unwrap().to_owned()).collect()
}
