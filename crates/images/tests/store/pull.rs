//! Pulls from a real registry and from a fake one that simulates registry and network faults, and pushes to a slow
//! registry.
#![allow(clippy::unwrap_used, reason = "what a test needs and does not get ends it here")]

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::support::*;
use serde_json::json;
use stack_images::{
    Credentials, Image, ImageStore, ImportChanges, OpenError, Origin, Platform, PullError, PullProgress, Reference,
    RegistryConfig, RegistryConfigError,
};
use stack_oci::Digest;
use stack_testenv::registry::Registry;

fn silent(_: PullProgress) {}

async fn pull(store: &ImageStore, name: &str) -> Result<Image, PullError> {
    store.pull(&name.parse().unwrap(), None, &silent).await
}

fn put(registry: &Registry, repository: &str, tag: &str, image: &TestImage) {
    for blob in image.layers.iter().chain([&image.config]) {
        registry.put_blob(repository, blob).unwrap();
    }
    registry.put_manifest(repository, tag, OCI_MANIFEST, &image.manifest).unwrap();
}

fn fake(images: &[&TestImage]) -> FakeRegistry {
    FakeRegistry::start(contents(images))
}

fn contents(images: &[&TestImage]) -> impl Fn(&Request) -> FakeResponse + Send + Sync + 'static {
    let manifests = images.iter().map(|image| (OCI_MANIFEST.to_owned(), image.manifest.clone())).collect();
    let blobs = images.iter().flat_map(|image| image.layers.iter().chain([&image.config])).cloned().collect();
    FakeRegistry::of(manifests, blobs)
}

fn nothing_left(root: &Path) {
    for directory in ["ingest", "unpacking", "trash"] {
        assert_eq!(std::fs::read_dir(root.join(directory)).unwrap().count(), 0, "{directory}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pulls_by_tag_and_digest_from_a_real_authenticated_registry() {
    let mut registry = Registry::start_with_password("robot", "hunter2").unwrap();
    let plain = archive(&[("bin/", b""), ("bin/busybox", &std::fs::read(stack_testenv::busybox()).unwrap())]);
    let second = archive(&[("etc/", b""), ("etc/name", b"zstd")]);
    let third = archive(&[("etc/", b""), ("etc/other", b"plain")]);
    let image = image("real", &[(gzip(&plain), &plain), (zstandard(&second), &second), (third.clone(), &third)]);
    put(&registry, "team/app", "1", &image);
    let root = tempfile::tempdir().unwrap();
    let store = store(root.path());
    let name: Reference = format!("{}/team/app:1", registry.address()).parse().unwrap();

    let error = store.pull(&name, None, &silent).await.unwrap_err();
    assert!(matches!(error, PullError::Unauthorized { with_credentials: false, .. }), "{error}");
    let wrong = Credentials { username: "robot".into(), password: "wrong".into() };
    let error = store.resolve(&name, Some(&wrong)).await.unwrap_err();
    assert!(matches!(error, PullError::Unauthorized { with_credentials: true, .. }), "{error}");
    assert!(!error.is_retryable() && error.hint().is_some());

    let right = Credentials { username: "robot".into(), password: "hunter2".into() };
    assert!(!format!("{right:?}").contains("hunter2"));
    let digest = store.resolve(&name, Some(&right)).await.unwrap();
    assert_eq!(digest, Digest::of(&image.manifest));
    let received = Mutex::new(Vec::new());
    let pulled = store.pull(&name, Some(&right), &|progress| received.lock().unwrap().push(progress)).await.unwrap();
    assert_eq!((&pulled.digest, pulled.origin), (&digest, Origin::Registry));
    assert_eq!(pulled.references, [name.to_string()]);
    assert_eq!(pulled.repository_digests, [format!("{}/team/app@{digest}", registry.address())]);
    assert_eq!(text(&files_of(&store, &pulled, 1).join("etc/name")), "zstd");
    assert_eq!(text(&files_of(&store, &pulled, 2).join("etc/other")), "plain");
    assert_eq!(
        std::fs::read(files_of(&store, &pulled, 0).join("bin/busybox")).unwrap(),
        std::fs::read(stack_testenv::busybox()).unwrap()
    );
    let received = received.into_inner().unwrap();
    assert!(matches!(&received[0], PullProgress::Resolved { digest: found, .. } if *found == digest));
    assert_eq!(received.iter().filter(|progress| matches!(progress, PullProgress::Unpacked { .. })).count(), 3);

    let missing: Reference = format!("{}/team/app:2", registry.address()).parse().unwrap();
    let error = store.pull(&missing, Some(&right), &silent).await.unwrap_err();
    assert!(matches!(error, PullError::NotFound { .. }), "{error}");

    // From here on the registry is gone.
    registry.stop();
    let pinned: Reference = format!("{}/team/app:stable@{digest}", registry.address()).parse().unwrap();
    let again = store.pull(&pinned, None, &silent).await.unwrap();
    assert!(again.references.contains(&format!("{}/team/app:stable", registry.address())), "the tag is noted too");
    let error = store.pull(&missing, Some(&right), &silent).await.unwrap_err();
    assert!(matches!(error, PullError::Unreachable { .. }) && error.is_retryable(), "{error}");
    nothing_left(root.path());
}

#[tokio::test(flavor = "multi_thread")]
async fn pull_selects_this_platform_from_an_index() {
    let registry = Registry::start().unwrap();
    let (mine, other) = (small_image("mine"), small_image("other"));
    put(&registry, "multi", "mine", &mine);
    let made = registry.put_image("made", "1", &archive(&[("run", b"made")]), &json!({ "Cmd": ["/run"] })).unwrap();
    put(&registry, "multi", "other", &other);
    let entry = |image: &TestImage, architecture: &str| {
        let mut entry = descriptor(OCI_MANIFEST, &image.manifest);
        entry["platform"] = json!({ "architecture": architecture, "os": "linux" });
        entry
    };
    let index = json!({ "schemaVersion": 2, "mediaType": OCI_INDEX,
        "manifests": [entry(&other, "s390x"), entry(&mine, architecture())] });
    let index = index.to_string().into_bytes();
    registry.put_manifest("multi", "latest", OCI_INDEX, &index).unwrap();
    let root = tempfile::tempdir().unwrap();
    let opened = store(root.path());
    let name = format!("{}/multi", registry.address());
    let digest = opened.resolve(&name.parse().unwrap(), None).await.unwrap();
    assert_eq!(digest, Digest::of(&index), "a tag is pinned by its index");
    let pulled = pull(&opened, &format!("{name}@{digest}")).await.unwrap();
    assert_eq!(pulled.digest, Digest::of(&mine.manifest));
    let simple = pull(&opened, &format!("{}/made:1", registry.address())).await.unwrap();
    assert_eq!(simple.digest.as_str(), made);
    assert_eq!(simple.config.config().as_ref().unwrap().cmd().as_ref().unwrap(), &["/run"]);
    assert_eq!(pulled.indexes, std::slice::from_ref(&digest));
    assert_eq!(pulled.references, Vec::<String>::new());
    assert_eq!(opened.get(digest.as_str()).unwrap().digest, pulled.digest);
    assert_eq!(opened.get(&format!("{name}@{digest}")).unwrap().digest, pulled.digest);
    drop(opened);

    let platform = Platform { architecture: "riscv64".into(), os: "linux".into(), variant: None };
    let config = RegistryConfig { platform: Some(platform), ..quick() };
    let elsewhere = tempfile::tempdir().unwrap();
    let error = pull(&ImageStore::open(elsewhere.path(), config).unwrap(), &name).await.unwrap_err();
    assert!(error.to_string().contains("no image for linux/riscv64"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_transfer_resumes() {
    let plain = archive(&[("noise", &noise(1, 600_000))]);
    let image = image("resumed", &[(plain.clone(), &plain)]);
    for knows_ranges in [true, false] {
        let (inner, asked) = (contents(&[&image]), Arc::new(AtomicUsize::new(0)));
        let count = Arc::clone(&asked);
        let layer = Digest::of(&plain).to_string();
        let registry = FakeRegistry::start(move |request| {
            let mut response = inner(request);
            if request.path.ends_with(&layer) {
                let tries = count.fetch_add(1, Ordering::SeqCst);
                let start: usize = match request.headers.get("range") {
                    Some(range) if knows_ranges => range["bytes=".len()..range.len() - 1].parse().unwrap(),
                    _ => 0,
                };
                if start > 0 {
                    response.status = 206;
                    let last = response.body.len() - 1;
                    response.headers.push(("Content-Range".into(), format!("bytes {start}-{last}/{}", last + 1)));
                    response.body.drain(..start);
                }
                response.cut_after = (tries < 3).then_some(150_000 * if knows_ranges { 1 } else { tries + 1 });
            }
            response
        });
        let root = tempfile::tempdir().unwrap();
        let store = store(root.path());
        let pulled = pull(&store, &format!("{}/app", registry.address)).await.unwrap();
        assert_eq!(std::fs::read(files_of(&store, &pulled, 0).join("noise")).unwrap(), noise(1, 600_000));
        assert_eq!(asked.load(Ordering::SeqCst), 4);
        let starts: Vec<_> = registry
            .seen(&Digest::of(&plain).to_string())
            .iter()
            .map(|request| request.headers.get("range").cloned().unwrap_or_default())
            .collect();
        assert_eq!(starts[0], "");
        assert!(starts[1..].iter().all(|start| start.starts_with("bytes=") && start != "bytes=0-"), "{starts:?}");
        nothing_left(root.path());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn transfer_without_progress_fails() {
    let image = small_image("stuck");
    let (inner, layer) = (contents(&[&image]), Digest::of(&image.layers[0]).to_string());
    let registry = FakeRegistry::start(move |request| {
        let mut response = inner(request);
        if request.path.ends_with(&layer) {
            response.cut_after = Some(0);
        }
        response
    });
    let root = tempfile::tempdir().unwrap();
    let store = store(root.path());
    let error = pull(&store, &format!("{}/app", registry.address)).await.unwrap_err();
    assert!(matches!(error, PullError::Unreachable { .. }) && error.is_retryable(), "{error}");
    assert_eq!(registry.seen(&Digest::of(&image.layers[0]).to_string()).len(), 5);
    nothing_left(root.path());
}

#[tokio::test(flavor = "multi_thread")]
async fn mismatched_content_is_rejected_and_not_stored() {
    let good = small_image("good");
    let other = archive(&[("bin/", b""), ("bin/run", b"evil")]);
    // Keep the same length, so that only the digest reveals the change.
    let mut changed = good.layers[0].clone();
    let last = changed.len() - 1;
    changed[last] ^= 1;
    let mut longer = good.layers[0].clone();
    longer.push(0);
    let wrong_diff = image("wrong", &[(gzip(&other), b"something else")]);
    type Case<'a> = (&'a TestImage, Option<(Digest, Vec<u8>)>, fn(&PullError) -> bool);
    let cases: [Case<'_>; 6] = [
        (&good, Some((Digest::of(&good.layers[0]), changed)), |error| {
            matches!(error, PullError::DigestMismatch { .. })
        }),
        (&good, Some((Digest::of(&good.layers[0]), longer)), |error| matches!(error, PullError::SizeMismatch { .. })),
        (&good, Some((Digest::of(&good.config), b"{}".to_vec())), |error| {
            matches!(error, PullError::DigestMismatch { .. })
        }),
        (&good, Some((Digest::of(&good.manifest), good.config.clone())), |error| {
            matches!(error, PullError::DigestMismatch { .. })
        }),
        (&good, Some((Digest::of(&good.manifest), vec![b' '; 5 << 20])), |error| {
            matches!(error, PullError::TooLarge { .. })
        }),
        (&wrong_diff, None, |error| matches!(error, PullError::Layer(_))),
    ];
    for (number, (image, replaced, is_right)) in cases.into_iter().enumerate() {
        let inner = contents(&[image]);
        let registry = FakeRegistry::start(move |request| {
            let mut response = inner(request);
            if let Some((digest, content)) = &replaced
                && (request.path.ends_with(digest.as_str()) && response.status == 200)
            {
                response.body.clone_from(content);
            }
            response
        });
        let root = tempfile::tempdir().unwrap();
        let store = store(root.path());
        let name = format!("{}/app@{}", registry.address, Digest::of(&image.manifest));
        let error = pull(&store, &name).await.unwrap_err();
        assert!(is_right(&error) && !error.is_retryable(), "case {number}: {error:?}");
        assert_eq!(store.list().unwrap().len(), 0);
        assert_eq!(files_below(&root.path().join("layers")), 0);
        nothing_left(root.path());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mirror_is_tried_first_and_verified() {
    let image = small_image("mirrored");
    let origin = fake(&[&image]);
    let (inner, layer) = (contents(&[&image]), Digest::of(&image.layers[0]).to_string());
    let mirror = FakeRegistry::start(move |request| {
        let mut response = inner(request);
        if request.path.ends_with(&layer) {
            response.body[10] ^= 1;
        }
        response
    });
    let dead = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap();
    let mut config = quick();
    let mirrors = vec![format!("http://{dead}"), format!("http://{}/prefix", mirror.address)];
    config.mirrors.insert(origin.address.to_string(), mirrors);
    config.attempts = 2;
    let root = tempfile::tempdir().unwrap();
    let store = ImageStore::open(root.path(), config).unwrap();
    let credentials = Credentials { username: "me".into(), password: "secret".into() };
    let name: Reference = format!("{}/app", origin.address).parse().unwrap();
    let pulled = store.pull(&name, Some(&credentials), &silent).await.unwrap();
    assert_eq!(text(&files_of(&store, &pulled, 0).join("bin/run")), "mirrored");
    assert!(!mirror.seen("/prefix/v2/app/manifests/latest").is_empty());
    assert!(origin.seen("/manifests/").is_empty(), "the mirror had them");
    assert_eq!(origin.seen(&Digest::of(&image.layers[0]).to_string()).len(), 1);
    assert!(mirror.seen("").iter().all(|request| !request.headers.contains_key("authorization")));
}

#[tokio::test(flavor = "multi_thread")]
async fn token_is_cached_renewed_on_expiry_and_not_leaked() {
    let image = small_image("token");
    let storage = {
        let layer = image.layers[0].clone();
        FakeRegistry::start(move |_| FakeResponse { status: 200, body: layer.clone(), ..FakeResponse::default() })
    };
    let tokens = {
        let issued = AtomicUsize::new(0);
        FakeRegistry::start(move |request| {
            // me:secret
            if request.headers.get("authorization").map(String::as_str) != Some("Basic bWU6c2VjcmV0") {
                return FakeResponse { status: 401, ..FakeResponse::default() };
            }
            let number = issued.fetch_add(1, Ordering::SeqCst);
            FakeResponse {
                status: 200,
                body: format!(r#"{{"token":"token-{number}"}}"#).into_bytes(),
                ..FakeResponse::default()
            }
        })
    };
    let (inner, layer) = (contents(&[&image]), Digest::of(&image.layers[0]).to_string());
    let (realm, target) = (tokens.address, storage.address);
    let registry = FakeRegistry::start(move |request| {
        // The first token is valid only for manifests.
        let expected = if request.path.contains("/blobs/") { "Bearer token-1" } else { "Bearer token-0" };
        if request.headers.get("authorization").map(String::as_str) != Some(expected) {
            let challenge =
                format!(r#"Bearer realm="http://{realm}/token",service="registry",scope="repository:app:pull""#);
            return FakeResponse {
                status: 401,
                headers: vec![("WWW-Authenticate".into(), challenge)],
                ..FakeResponse::default()
            };
        }
        if request.path.ends_with(&layer) {
            let place = format!("http://{target}/stored?signature=abc");
            return FakeResponse { status: 307, headers: vec![("Location".into(), place)], ..FakeResponse::default() };
        }
        inner(request)
    });
    let root = tempfile::tempdir().unwrap();
    let store = store(root.path());
    let name: Reference = format!("{}/app", registry.address).parse().unwrap();
    let credentials = Credentials { username: "me".into(), password: "secret".into() };
    let pulled = store.pull(&name, Some(&credentials), &silent).await.unwrap();
    assert_eq!(text(&files_of(&store, &pulled, 0).join("bin/run")), "token");
    let asked = tokens.seen("/token");
    assert_eq!(asked.len(), 2);
    assert!(asked[0].path.contains("service=registry") && asked[0].path.contains("scope=repository%3Aapp%3Apull"));
    let stored = storage.seen("/stored");
    assert_eq!(stored.len(), 1);
    assert!(!stored[0].headers.contains_key("authorization"), "{stored:?}");

    let wrong = Credentials { username: "me".into(), password: "other".into() };
    let other: Reference = format!("{}/app:2", registry.address).parse().unwrap();
    let error = store.pull(&other, Some(&wrong), &silent).await.unwrap_err();
    assert!(matches!(error, PullError::Unauthorized { with_credentials: true, .. }), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn transient_failures_are_retried_and_rejections_are_not() {
    let image = small_image("busy");
    let (inner, asked) = (contents(&[&image]), AtomicUsize::new(0));
    let registry = FakeRegistry::start(move |request| {
        if asked.fetch_add(1, Ordering::SeqCst) % 3 < 2 {
            let status = if request.method == "HEAD" { 503 } else { 429 };
            return FakeResponse {
                status,
                headers: vec![("Retry-After".into(), "0".into())],
                ..FakeResponse::default()
            };
        }
        inner(request)
    });
    let root = tempfile::tempdir().unwrap();
    let store = store(root.path());
    pull(&store, &format!("{}/app", registry.address)).await.unwrap();

    let refusing = FakeRegistry::start(|_| FakeResponse {
        status: 403,
        body: br#"{"errors":[{"code":"DENIED","message":"no"}]}"#.to_vec(),
        ..FakeResponse::default()
    });
    let error = pull(&store, &format!("{}/app", refusing.address)).await.unwrap_err();
    assert!(matches!(error, PullError::Denied { .. }), "{error}");
    let broken = FakeRegistry::start(|_| FakeResponse { status: 500, ..FakeResponse::default() });
    let error = pull(&store, &format!("{}/app", broken.address)).await.unwrap_err();
    assert!(matches!(error, PullError::Registry { status: 500, .. }) && error.is_retryable(), "{error}");
    let circling = FakeRegistry::start(|request| FakeResponse {
        status: 302,
        headers: vec![("Location".into(), request.path.clone())],
        ..FakeResponse::default()
    });
    let error = pull(&store, &format!("{}/app", circling.address)).await.unwrap_err();
    assert!(matches!(error, PullError::BadRedirect { .. }), "{error}");
}

#[test]
fn a_registry_without_tls_is_named_as_such() {
    let source =
        Box::new(std::io::Error::other(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)));
    let error = PullError::Unreachable { registry: "registry.test".to_owned(), source };
    assert!(error.to_string().contains("`insecure_registries`"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn plain_http_is_used_only_if_allowed() {
    let image = small_image("plain");
    let registry = fake(&[&image]);
    let root = tempfile::tempdir().unwrap();
    let store = store(root.path());
    // Use a non-loopback address that Linux still routes to this host.
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let outside = std::net::SocketAddr::from((Ipv4Addr::UNSPECIFIED, listener.local_addr().unwrap().port()));
    let (inside, stop) = (registry.address, Arc::new(std::sync::atomic::AtomicBool::new(false)));
    let stopped = Arc::clone(&stop);
    let received = Arc::new(Mutex::new(Vec::new()));
    let hears = Arc::clone(&received);
    let relay = std::thread::spawn(move || {
        for stream in listener.incoming() {
            if stopped.load(Ordering::SeqCst) {
                return;
            }
            relay(stream.unwrap(), inside, Arc::clone(&hears));
        }
    });
    let name = format!("{outside}/app");
    let rejected = pull(&store, &name).await;
    let plain: Vec<u8> = received.lock().unwrap().clone();
    let elsewhere = tempfile::tempdir().unwrap();
    let config = RegistryConfig { insecure: [outside.to_string()].into(), ..quick() };
    let allowed = pull(&ImageStore::open(elsewhere.path(), config).unwrap(), &name).await;
    stop.store(true, Ordering::SeqCst);
    drop(TcpStream::connect(outside));
    relay.join().unwrap();
    let error = rejected.unwrap_err();
    assert!(matches!(error, PullError::Unreachable { .. }), "{error}");
    assert!(!plain.is_empty() && plain.iter().all(|&first| first == 0x16), "only TLS handshakes were tried: {plain:?}");
    assert_eq!(allowed.unwrap().digest, Digest::of(&image.manifest));
}

/// Proxies one connection and records its first byte.
fn relay(mut client: TcpStream, to: std::net::SocketAddr, received: Arc<Mutex<Vec<u8>>>) {
    std::thread::spawn(move || {
        let mut first = [0];
        if client.read_exact(&mut first).is_err() {
            return;
        }
        received.lock().unwrap().push(first[0]);
        let mut server = TcpStream::connect(to).unwrap();
        server.write_all(&first).unwrap();
        let (mut from_server, mut to_client) = (server.try_clone().unwrap(), client.try_clone().unwrap());
        std::thread::spawn(move || {
            let _ = std::io::copy(&mut from_server, &mut to_client);
            let _ = to_client.shutdown(std::net::Shutdown::Both);
        });
        let _ = std::io::copy(&mut client, &mut server);
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn private_ca_is_trusted_only_if_configured() {
    let ca_key = rcgen::KeyPair::generate().unwrap();
    let mut parameters = rcgen::CertificateParams::new(Vec::new()).unwrap();
    parameters.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let authority = parameters.self_signed(&ca_key).unwrap();
    let key = rcgen::KeyPair::generate().unwrap();
    let issuer = rcgen::Issuer::new(parameters, ca_key);
    // Use a non-loopback address that Linux still routes to this host, because any certificate is accepted on loopback.
    let names = vec!["0.0.0.0".to_owned()];
    let certificate = rcgen::CertificateParams::new(names).unwrap().signed_by(&key, &issuer).unwrap();
    let provider = stack_tls::provider();
    let key = rustls_pki_types::PrivatePkcs8KeyDer::from(key.serialize_der());
    let server = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key.into())
        .unwrap();
    let image = small_image("tls");
    let registry = FakeRegistry::start_tls(Arc::new(server), contents(&[&image]));
    let name = format!("0.0.0.0:{}/app", registry.address.port());

    let distrusting = tempfile::tempdir().unwrap();
    let error = pull(&store(distrusting.path()), &name).await.unwrap_err();
    assert!(matches!(error, PullError::Unreachable { .. }), "{error}");
    assert!(registry.seen("").is_empty());
    let trusting = tempfile::tempdir().unwrap();
    let config = RegistryConfig { insecure: ["0.0.0.0".to_owned()].into(), ..quick() };
    let pulled = pull(&ImageStore::open(trusting.path(), config).unwrap(), &name).await.unwrap();
    assert_eq!(pulled.digest, Digest::of(&image.manifest));

    let root = tempfile::tempdir().unwrap();
    let file = root.path().join("authority.pem");
    std::fs::write(&file, authority.pem()).unwrap();
    let config = RegistryConfig { certificate_authorities: vec![file.clone()], ..quick() };
    let store = ImageStore::open(&root.path().join("images"), config.clone()).unwrap();
    assert_eq!(pull(&store, &name).await.unwrap().digest, Digest::of(&image.manifest));

    std::fs::write(&file, "no PEM certificate").unwrap();
    let rejected = |config| match ImageStore::open(&root.path().join("other"), config) {
        Err(OpenError::Registries(error)) => error,
        Err(error) => panic!("another error: {error}"),
        Ok(_) => panic!("it was accepted"),
    };
    assert!(matches!(rejected(config), RegistryConfigError::NoCertificate { .. }));
    let config = RegistryConfig { certificate_authorities: vec!["/missing.pem".into()], ..quick() };
    assert!(matches!(rejected(config), RegistryConfigError::Unreadable { .. }));
    for mirror in ["mirror.example", "ftp://mirror.example", "https://me:secret@mirror.example", "https://a?b=c"] {
        let mut config = quick();
        config.mirrors.insert("docker.io".into(), vec![mirror.into()]);
        let error = rejected(config);
        assert!(matches!(error, RegistryConfigError::BadMirror { .. }), "{mirror}");
        assert!(!error.to_string().contains("secret"), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_pulls_share_layers() {
    let shared = archive(&[("shared", &noise(7, 200_000))]);
    let images: Vec<_> = (0..4)
        .map(|number| {
            let own = archive(&[("own", format!("{number}").as_bytes())]);
            image(&format!("image {number}"), &[(gzip(&shared), &shared), (gzip(&own), &own)])
        })
        .collect();
    let registry = fake(&images.iter().collect::<Vec<_>>());
    let root = tempfile::tempdir().unwrap();
    let store = store(root.path());
    let pulls = images.iter().map(|image| {
        let (store, name) = (store.clone(), format!("{}/app@{}", registry.address, Digest::of(&image.manifest)));
        async move { pull(&store, &name).await }
    });
    for (number, pulled) in futures::future::join_all(pulls).await.into_iter().enumerate() {
        assert_eq!(text(&files_of(&store, &pulled.unwrap(), 1).join("own")), number.to_string());
    }
    assert_eq!(registry.seen(&Digest::of(&gzip(&shared)).to_string()).len(), 1, "it is transferred once");
}

#[tokio::test(flavor = "multi_thread")]
async fn pull_reports_a_full_disk_and_can_be_retried() {
    struct SmallDisk(tempfile::TempDir);
    impl Drop for SmallDisk {
        fn drop(&mut self) {
            let _ = nix::mount::umount2(self.0.path(), nix::mount::MntFlags::MNT_DETACH);
        }
    }
    let disk = SmallDisk(tempfile::tempdir().unwrap());
    let mount = |flags, options| nix::mount::mount(Some("tmpfs"), disk.0.path(), Some("tmpfs"), flags, Some(options));
    mount(nix::mount::MsFlags::empty(), "size=8m").unwrap();
    let plain = archive(&[("noise", &noise(5, 12 << 20))]);
    let image = image("huge", &[(plain.clone(), &plain)]);
    let registry = fake(&[&image]);
    let root = disk.0.path().join("images");
    let store = store(&root);
    let name = format!("{}/app", registry.address);
    let error = pull(&store, &name).await.unwrap_err();
    assert!(matches!(error, PullError::DiskFull) && error.is_retryable(), "{error:?}");
    nothing_left(&root);
    // Grow the disk.
    mount(nix::mount::MsFlags::MS_REMOUNT, "size=64m").unwrap();
    pull(&store, &name).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_pull_leaves_no_partial_state() {
    let plain = archive(&[("noise", &noise(3, 2_000_000))]);
    let image = image("abandoned", &[(plain.clone(), &plain)]);
    let registry = fake(&[&image]);
    let root = tempfile::tempdir().unwrap();
    let store = store(root.path());
    let name: Reference = format!("{}/app", registry.address).parse().unwrap();
    let started = tokio::sync::Notify::new();
    {
        let reported = |progress| {
            if matches!(progress, PullProgress::Transferred { .. }) {
                started.notify_one();
            }
        };
        let pull = store.pull(&name, None, &reported);
        tokio::select! {
            biased;
            () = started.notified() => {}
            _ = pull => {}
        }
    }
    // The store is usable immediately, even while the cancelled work is still running.
    let pulled = pull(&store, &name.to_string()).await.unwrap();
    assert_eq!(std::fs::read(files_of(&store, &pulled, 0).join("noise")).unwrap().len(), 2_000_000);
    nothing_left(root.path());
}

/// An empty registry that accepts any upload at up to 1 MiB per `pause`. It runs until the test ends.
fn slow_registry(pause: Duration) -> std::net::SocketAddr {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            std::thread::spawn(move || take_slowly(client, pause));
        }
    });
    address
}

/// Handles one request. The client may disconnect early.
fn take_slowly(client: TcpStream, pause: Duration) -> std::io::Result<()> {
    let mut reader = BufReader::new(client);
    let (mut method, mut length) = (String::new(), 0);
    loop {
        let mut line = String::new();
        reader.read_line(&mut line)?;
        if method.is_empty() {
            line.split(' ').next().unwrap_or_default().clone_into(&mut method);
        }
        match line.trim_end().to_ascii_lowercase().split_once(": ") {
            Some(("content-length", value)) => length = value.parse().unwrap(),
            _ if line.trim_end().is_empty() => break,
            _ => {}
        }
    }
    let mut piece = vec![0; 1 << 20];
    while length > 0 {
        let taken = reader.read(&mut piece[..length.min(1 << 20)])?;
        if taken == 0 {
            return Ok(());
        }
        length -= taken;
        std::thread::sleep(pause * u32::try_from(taken).unwrap() / (1 << 20));
    }
    let status = match method.as_str() {
        "HEAD" => "404 Not Found",
        "POST" => "202 Accepted\r\nLocation: /v2/slow/blobs/uploads/1",
        _ => "201 Created",
    };
    write!(reader.get_mut(), "HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn push_times_out_only_when_stalled() {
    let root = tempfile::tempdir().unwrap();
    let stall_timeout = Duration::from_secs(2);
    let settings = RegistryConfig { stall_timeout, attempts: 1, ..quick() };
    let store = ImageStore::open(root.path(), settings).unwrap();
    // Incompressible, and larger than the kernel's socket buffers.
    let tar = archive(&[("large", &noise(7, 24 << 20))]);
    let push = async |pause| {
        let name: Reference = format!("{}/slow:1", slow_registry(pause)).parse().unwrap();
        store.import(std::io::Cursor::new(tar.clone()), Some(&name), ImportChanges::default()).await.unwrap();
        store.push(&name, false, None, &|_| ()).await
    };
    let began = std::time::Instant::now();
    push(Duration::from_millis(200)).await.unwrap();
    assert!(began.elapsed() > stall_timeout, "it was sent too fast to tell");
    let error = push(Duration::from_secs(3600)).await.unwrap_err();
    let text = format!("{error:?}");
    assert!(text.contains("stalled for 2 s"), "{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn credential_helper_and_identity_token_authenticate() {
    use std::os::unix::fs::PermissionsExt as _;
    let image = small_image("helped");
    let inner = contents(&[&image]);
    let tokens = FakeRegistry::start(|_| FakeResponse {
        status: 200,
        body: br#"{"access_token":"short"}"#.to_vec(),
        ..FakeResponse::default()
    });
    let realm = tokens.address;
    let registry = FakeRegistry::start(move |request| {
        if request.headers.get("authorization").map(String::as_str) != Some("Bearer short") {
            let challenge = format!(
                r#"Bearer realm="http://{realm}/token",service="s",scope="repository:a:pull repository:b:pull""#
            );
            return FakeResponse {
                status: 401,
                headers: vec![("WWW-Authenticate".into(), challenge)],
                ..FakeResponse::default()
            };
        }
        if request.path.contains("/tags/list") {
            let page = if request.path.contains("last=a") { "b" } else { "a" };
            let next =
                (page == "a").then(|| ("Link".to_owned(), r#"</v2/app/tags/list?last=a>; rel="next""#.to_owned()));
            let body = format!(r#"{{"name":"app","tags":["{page}"]}}"#).into_bytes();
            return FakeResponse { status: 200, headers: next.into_iter().collect(), body, ..FakeResponse::default() };
        }
        inner(request)
    });
    let root = tempfile::tempdir().unwrap();
    let helper = root.path().join("helper");
    let program = r#"#!/bin/sh
read registry; [ "$1" = get ] && printf '{"ServerURL":"%s","Username":"<token>","Secret":"long"}' "$registry"
"#;
    std::fs::write(&helper, program).unwrap();
    std::fs::set_permissions(&helper, std::fs::Permissions::from_mode(0o755)).unwrap();
    let helpers = |program: &Path| [(registry.address.to_string(), program.display().to_string())].into();
    let config = RegistryConfig { credential_helpers: helpers(&helper), ..quick() };
    let store = ImageStore::open(&root.path().join("images"), config).unwrap();
    let name = format!("{}/app", registry.address);
    assert_eq!(pull(&store, &name).await.unwrap().digest, Digest::of(&image.manifest));
    assert_eq!(tokens.seen("/token")[0].method, "POST");
    assert_eq!(store.tags(&name.parse().unwrap(), None).await.unwrap(), ["a", "b"]);

    // Without an identity token, each scope is sent as a separate parameter.
    let credentials = Credentials { username: "me".into(), password: "secret".into() };
    store.resolve(&name.parse().unwrap(), Some(&credentials)).await.unwrap();
    let asked = tokens.seen("/token").pop().unwrap().path;
    assert!(asked.contains("scope=repository%3Aa%3Apull&scope=repository%3Ab%3Apull"), "{asked}");

    std::fs::write(&helper, "#!/bin/sh\necho no session; exit 3\n").unwrap();
    let config = RegistryConfig { credential_helpers: helpers(&helper), ..quick() };
    let error = pull(&ImageStore::open(&root.path().join("other"), config).unwrap(), &name).await.unwrap_err();
    assert!(matches!(error, PullError::Helper { .. }), "{error}");
    assert!(std::error::Error::source(&error).unwrap().to_string().contains("no session"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn refresh_token_is_not_redirected_to_another_host() {
    let other = FakeRegistry::start(|_| FakeResponse {
        status: 200,
        body: br#"{"access_token":"short"}"#.to_vec(),
        ..FakeResponse::default()
    });
    let target = format!("http://{}/token", other.address);
    let tokens = FakeRegistry::start(move |_| FakeResponse {
        status: 307,
        headers: vec![("Location".into(), target.clone())],
        ..FakeResponse::default()
    });
    let challenge = format!(r#"Bearer realm="http://{}/token",service="s""#, tokens.address);
    let registry = FakeRegistry::start(move |_| FakeResponse {
        status: 401,
        headers: vec![("WWW-Authenticate".into(), challenge.clone())],
        ..FakeResponse::default()
    });
    let root = tempfile::tempdir().unwrap();
    let store = store(root.path());
    let credentials = Credentials { username: "<token>".into(), password: "long".into() };
    let name = format!("{}/app", registry.address).parse().unwrap();
    let error = store.resolve(&name, Some(&credentials)).await.unwrap_err();
    assert!(matches!(error, PullError::BadRedirect { .. }), "{error}");
    assert_eq!(tokens.seen("/token")[0].method, "POST");
    assert!(other.seen("/token").is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn unresponsive_mirror_costs_one_timeout_across_pulls() {
    let origin = fake(&[&small_image("mirrored")]);
    let silent_mirror = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let timeout = std::time::Duration::from_secs(1);
    let mut config = RegistryConfig { connect_timeout: timeout, stall_timeout: timeout, ..quick() };
    config.mirrors.insert(origin.address.to_string(), vec![format!("http://{}", silent_mirror.local_addr().unwrap())]);
    let root = tempfile::tempdir().unwrap();
    let store = ImageStore::open(root.path(), config).unwrap();
    for _ in 0..2 {
        pull(&store, &format!("{}/app", origin.address)).await.unwrap();
    }
    silent_mirror.set_nonblocking(true).unwrap();
    assert_eq!(silent_mirror.incoming().map_while(Result::ok).count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn long_rate_limit_is_reported_immediately_with_its_message() {
    let root = tempfile::tempdir().unwrap();
    let store = store(root.path());
    for retry_after in ["21600", "Fri, 01 Jan 2100 00:00:00 GMT"] {
        let registry = FakeRegistry::start(move |_| FakeResponse {
            status: 429,
            headers: vec![("Retry-After".into(), retry_after.into())],
            body: br#"{"errors":[{"code":"TOOMANYREQUESTS","message":"100 pulls a day"}]}"#.to_vec(),
            ..FakeResponse::default()
        });
        let error = pull(&store, &format!("{}/app", registry.address)).await.unwrap_err().to_string();
        assert!(error.contains("retry in") && error.contains("100 pulls a day"), "{error}");
        assert!(registry.seen("/manifests/").len() <= 2, "HEAD and GET");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unchanged_tag_is_resolved_for_another_platform_without_a_get() {
    let image = small_image("other");
    let mut entry = descriptor(OCI_MANIFEST, &image.manifest);
    entry["platform"] = json!({ "architecture": "s390x", "os": "linux" });
    let index = json!({ "schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [entry] }).to_string().into_bytes();
    let manifests = vec![(OCI_INDEX.to_owned(), index), (OCI_MANIFEST.to_owned(), image.manifest.clone())];
    let (registry, root) = (FakeRegistry::start(FakeRegistry::of(manifests, Vec::new())), tempfile::tempdir().unwrap());
    let (store, name) = (store(root.path()), format!("{}/app", registry.address).parse().unwrap());
    let platform =
        |architecture: &str| Platform { architecture: architecture.into(), os: "linux".into(), variant: None };
    for _ in 0..3 {
        assert_eq!(store.resolve_platform(&name, None, &platform("s390x")).await.unwrap(), Digest::of(&image.manifest));
    }
    assert_eq!(registry.seen("/manifests/").iter().filter(|request| request.method == "GET").count(), 2);
    store.resolve_platform(&name, None, &platform("riscv64")).await.unwrap_err();
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_token_falls_back_to_the_access_token() {
    let tokens = FakeRegistry::start(|_| FakeResponse {
        status: 200,
        body: br#"{"token":"","access_token":"good"}"#.to_vec(),
        ..FakeResponse::default()
    });
    let (inner, challenge) =
        (contents(&[&small_image("token")]), format!("Bearer realm=\"http://{}\"", tokens.address));
    let registry = FakeRegistry::start(move |request| match request.headers.get("authorization") {
        Some(given) if given == "Bearer good" => inner(request),
        _ => FakeResponse {
            status: 401,
            headers: vec![("WWW-Authenticate".into(), challenge.clone())],
            ..FakeResponse::default()
        },
    });
    let root = tempfile::tempdir().unwrap();
    pull(&store(root.path()), &format!("{}/app", registry.address)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_layer_may_lack_its_last_padding_but_no_content() {
    let whole = archive(&[("note", b"whole")]);
    let root = tempfile::tempdir().unwrap();
    let store = store(root.path());
    for (length, expected) in [(516, None), (517, Some("whole")), (600, None)] {
        let layer = whole[..length].to_vec();
        let registry = fake(&[&image("unpadded", &[(gzip(&layer), &layer)])]);
        let pulled = pull(&store, &format!("{}/app", registry.address)).await.ok();
        assert_eq!(pulled.map(|image| text(&files_of(&store, &image, 0).join("note"))).as_deref(), expected);
    }
}
