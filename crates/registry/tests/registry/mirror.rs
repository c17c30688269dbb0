//! Mirroring of a real upstream registry on loopback.

use futures::StreamExt as _;
use reqwest::Method;
use serde_json::{Value, json};
use stack_oci::Digest;
use stack_registry::Settings;
use stack_testenv::registry::Registry;

use crate::support::{OCI_INDEX, OCI_MANIFEST, TestRegistry, header, refusal, until};

fn noise(seed: u8, length: usize) -> Vec<u8> {
    let mut state = u32::from(seed) | 0x100;
    let next = || {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (state >> 24) as u8
    };
    std::iter::repeat_with(next).take(length).collect()
}

/// The name of an upstream registry in the catalogue.
fn component(upstream: &Registry) -> String {
    upstream.address().replace(':', "_")
}

#[tokio::test(flavor = "multi_thread")]
async fn mirrored_images_are_served_and_cached() {
    let mut upstream = Registry::start().unwrap();
    let layer = noise(1, 3_000_000);
    let manifest = upstream.put_image("team/app", "base", &layer, &json!({})).unwrap();
    let size = json!({ "schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [
        { "mediaType": OCI_MANIFEST, "digest": manifest, "size": 500, "platform": { "architecture": "amd64", "os": "linux" } },
    ] });
    let index = upstream.put_manifest("team/app", "1", OCI_INDEX, size.to_string().as_bytes()).unwrap();

    let settings = Settings { upstreams: vec![upstream.address()], ..Settings::default() };
    let served = TestRegistry::start(settings).await;
    let namespace = format!("ns={}", upstream.address());
    // The request form that containerd uses.
    let response = served.get(&format!("/v2/team/app/manifests/1?{namespace}")).await;
    assert_eq!((response.status().as_u16(), header(&response, "docker-content-digest")), (200, index.clone()));
    assert_eq!(response.text().await.unwrap(), size.to_string());
    let response = served.get(&format!("/v2/team/app/manifests/{manifest}?{namespace}")).await;
    let document: Value = serde_json::from_str(&response.text().await.unwrap()).unwrap();
    let digest = document["layers"][0]["digest"].as_str().unwrap();
    let path = format!("/v2/team/app/blobs/{digest}");
    let read = async || served.get(&format!("{path}?{namespace}")).await.bytes().await.unwrap();
    let (first, second) = tokio::join!(read(), read());
    assert!(first == layer && second == layer);
    let config = document["config"]["digest"].as_str().unwrap();
    assert_eq!(served.get(&format!("/v2/team/app/blobs/{config}?{namespace}")).await.status(), 200);

    // It is published to the cluster once it is complete.
    let name = format!("{}/team/app", component(&upstream));
    let knows = async || served.get(&format!("/v2/{name}/tags/list")).await.text().await.unwrap().contains(r#"["1"]"#);
    until("the catalogue has the tag", knows).await;

    // It is served with the upstream down, even after a restart.
    upstream.stop();
    let served = served.restart().await;
    let response = served.get(&format!("/v2/team/app/manifests/1?{namespace}")).await;
    assert_eq!((response.status().as_u16(), header(&response, "docker-content-digest")), (200, index));
    assert_eq!(served.get(&format!("/v2/{name}/manifests/{manifest}")).await.status(), 200);
    assert_eq!(served.store.collect().await.unwrap(), 0);
    let response = served.request(Method::GET, &format!("/v2/{name}/blobs/{digest}")).header("range", "bytes=5-9");
    assert_eq!(response.send().await.unwrap().bytes().await.unwrap(), layer[5..10]);
    // An image that was never requested is not cached.
    assert_eq!(refusal(served.get(&format!("/v2/team/other/manifests/1?{namespace}")).await).await.0, 503);
}

#[tokio::test(flavor = "multi_thread")]
async fn blob_is_served_by_a_host_that_has_not_seen_its_manifest() {
    let (upstream, layer) = (Registry::start().unwrap(), noise(2, 100_000));
    upstream.put_image("app", "1", &layer, &json!({})).unwrap();
    let served = TestRegistry::start(Settings { upstreams: vec![upstream.address()], ..Settings::default() }).await;
    let path = |blob: &[u8]| format!("/v2/app/blobs/{}?ns={}", Digest::of(blob), upstream.address());
    assert_eq!(served.get(&path(&layer)).await.bytes().await.unwrap(), layer);
    assert_eq!(served.get(&path(b"another")).await.status(), 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn names_from_different_upstreams_stay_separate() {
    let upstream = Registry::start().unwrap();
    upstream.put_image("app", "1", b"other", &json!({})).unwrap();
    let settings = Settings { upstreams: vec![upstream.address()], ..Settings::default() };
    let served = TestRegistry::start(settings).await;
    let (own, _) = served.put_image("app", "1", "own").await;
    assert_eq!(served.get("/v2/app/manifests/1").await.text().await.unwrap(), own.to_string());
    assert_eq!(served.get("/v2/app/manifests/1?ns=elsewhere.example").await.status(), 404);
    let response = served.get(&format!("/v2/{}/app/manifests/1", component(&upstream))).await;
    assert_ne!(header(&response, "docker-content-digest"), Digest::of(own.to_string().as_bytes()).to_string());
    assert_eq!(served.get(&format!("/v2/none/manifests/1?ns={}", upstream.address())).await.status(), 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn unused_mirrored_images_expire_after_a_week() {
    let upstream = Registry::start().unwrap();
    upstream.put_image("app", "1", b"a layer", &json!({})).unwrap();
    let settings = Settings { upstreams: vec![upstream.address()], ..Settings::default() };
    let served = TestRegistry::start(settings).await;
    let path = format!("/v2/{}/app/manifests/1", component(&upstream));
    assert_eq!(served.get(&path).await.status(), 200);
    let served = served.restart_after(100).await;
    // Using the image extends its pin by a week.
    assert_eq!(served.get(&path).await.status(), 200);
    served.registry.tidy().await;
    let served = served.restart_after(100).await;
    served.registry.tidy().await;
    assert_eq!(served.store.pins().unwrap().len(), 2);
    let served = served.restart_after(100).await;
    served.registry.tidy().await;
    assert_eq!(served.store.pins().unwrap().len(), 0);
    assert_eq!(served.get(&path).await.status(), 200, "it comes again");
}

/// Pushes an image whose base layers were only looked up through the mirror, never downloaded.
#[tokio::test(flavor = "multi_thread")]
async fn pushing_an_image_fetches_its_base_layers() {
    let upstream = Registry::start().unwrap();
    let layer = noise(2, 500_000);
    let base = upstream.put_image("base", "1", &layer, &json!({})).unwrap();
    let settings = Settings { upstreams: vec![upstream.address()], ..Settings::default() };
    let served = TestRegistry::start(settings).await;
    let response = served.get(&format!("/v2/base/manifests/{base}?ns={}", upstream.address())).await;
    let base: Value = serde_json::from_str(&response.text().await.unwrap()).unwrap();
    let digest: Digest = base["layers"][0]["digest"].as_str().unwrap().parse().unwrap();
    let head = served.request(Method::HEAD, &format!("/v2/app/blobs/{digest}")).send().await.unwrap();
    assert_eq!((head.status().as_u16(), header(&head, "content-length")), (200, layer.len().to_string()));
    assert_eq!(served.store.blob_bytes(&digest), None);
    assert_eq!(served.put_manifest("app", "1", &base).await.status(), 201);
    assert_eq!(served.store.blob_bytes(&digest), Some(layer.len() as u64));
    let mut pieces = served.get(&format!("/v2/app/blobs/{digest}")).await.bytes_stream();
    let mut length = 0;
    while let Some(piece) = pieces.next().await {
        length += piece.unwrap().len();
    }
    assert_eq!(length, layer.len());
}
