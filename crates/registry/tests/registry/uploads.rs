//! Interrupted, concurrent and abandoned uploads.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use futures::StreamExt as _;
use reqwest::{Body, Method};
use stack_oci::Digest;
use stack_registry::Settings;
use tempfile::TempDir;

use crate::support::{TIMEOUT, TestRegistry, header, image, refusal, until};

/// The upload size reported by the registry.
async fn bytes(served: &TestRegistry, location: &str) -> u64 {
    let response = served.get(location).await;
    assert_eq!(response.status(), 204);
    let range = header(&response, "range");
    range.strip_prefix("0-").unwrap().parse::<u64>().unwrap() + 1
}

/// Sends some bytes and then stalls until dropped.
fn hanging(served: &TestRegistry, location: &str, start: Bytes) -> tokio::task::JoinHandle<()> {
    let pieces = futures::stream::iter([Ok::<_, std::io::Error>(start)]).chain(futures::stream::pending());
    let request = served.request(Method::PATCH, location).body(Body::wrap_stream(pieces));
    stack_spawn::spawn(async move {
        let _ = request.send().await;
    })
}

#[tokio::test]
async fn upload_resumes_after_a_dropped_connection_and_a_restart() {
    let served = TestRegistry::start(Settings::default()).await;
    let whole: Vec<u8> = (0..5_000_000u32).map(|number| (number.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    let digest = Digest::of(&whole);
    let location = served.upload("app").await;
    let sender = hanging(&served, &location, Bytes::copy_from_slice(&whole[..3_000_000]));
    until("two megabytes are there", async || bytes(&served, &location).await >= 2_000_000).await;
    sender.abort();

    let served = served.restart().await;
    // The client may have disconnected before sending the rest.
    let kept = usize::try_from(bytes(&served, &location).await).unwrap();
    assert!((2_000_000..=3_000_000).contains(&kept), "{kept}");
    assert_eq!(served.get(&format!("/v2/app/blobs/{digest}")).await.status(), 404);
    let request = served.request(Method::PATCH, &location).header("content-range", format!("{kept}-3999999"));
    let response = request.body(whole[kept..4_000_000].to_vec()).send().await.unwrap();
    assert_eq!((response.status().as_u16(), header(&response, "range").as_str()), (202, "0-3999999"));
    let request = served.request(Method::PUT, &format!("{location}?digest={digest}"));
    assert_eq!(request.body(whole[4_000_000..].to_vec()).send().await.unwrap().status(), 201);
    assert_eq!(served.get(&format!("/v2/app/blobs/{digest}")).await.bytes().await.unwrap(), whole);

    // The blob stays pinned for its manifest across a restart.
    let served = served.restart().await;
    assert_eq!(served.get(&format!("/v2/app/blobs/{digest}")).await.status(), 200);
    assert_eq!(served.store.collect().await.unwrap(), 0);
}

#[tokio::test]
async fn a_new_request_takes_over() {
    let served = TestRegistry::start(Settings::default()).await;
    let location = served.upload("app").await;
    let sender = hanging(&served, &location, Bytes::from_static(b"hel"));
    let deadline = Instant::now() + TIMEOUT;
    // Buffered data is written only when the next request arrives, so this may take several attempts.
    loop {
        assert!(Instant::now() < deadline);
        let request = served.request(Method::PATCH, &location).header("content-range", "3-3").body("l");
        if request.send().await.unwrap().status() == 202 {
            break;
        }
        if sender.is_finished() {
            // The first request came too late to write anything.
            let request = served.request(Method::PATCH, &location).header("content-range", "0-2").body("hel");
            assert_eq!(request.send().await.unwrap().status(), 202);
        }
    }
    let request = served.request(Method::PUT, &format!("{location}?digest={}", Digest::of(b"hello"))).body("o");
    assert_eq!(request.send().await.unwrap().status(), 201);
    sender.abort();
}

#[tokio::test]
async fn digest_mismatch_is_rejected_and_leaves_nothing() {
    let served = TestRegistry::start(Settings::default()).await;
    let digest = Digest::of(b"digest mismatch");
    let location = served.upload("app").await;
    let response =
        served.request(Method::PUT, &format!("{location}?digest={digest}")).body("other").send().await.unwrap();
    let (status, code, reason) = refusal(response).await;
    assert_eq!((status, code.as_str()), (400, "DIGEST_INVALID"), "{reason}");
    assert_eq!(served.get(&location).await.status(), 404);
    let path = format!("/v2/app/blobs/uploads/?digest={digest}");
    assert_eq!(served.request(Method::POST, &path).body("other").send().await.unwrap().status(), 400);
    assert_eq!(served.get(&format!("/v2/app/blobs/{digest}")).await.status(), 404);
    assert!(served.store.pins().unwrap().is_empty());
}

#[tokio::test]
async fn invalid_ranges_and_cancelled_uploads() {
    let served = TestRegistry::start(Settings::default()).await;
    let location = served.upload("app").await;
    for (range, status, code) in [("5-1", 400, "BLOB_UPLOAD_INVALID"), ("0-9", 400, "SIZE_INVALID")] {
        let request = served.request(Method::PATCH, &location).header("content-range", range).body("abc");
        let (found, text, _) = refusal(request.send().await.unwrap()).await;
        assert_eq!((found, text.as_str()), (status, code));
    }
    assert_eq!(served.request(Method::DELETE, &location).send().await.unwrap().status(), 204);
    for method in [Method::GET, Method::PATCH, Method::DELETE] {
        let (status, code, _) = refusal(served.request(method, &location).send().await.unwrap()).await;
        assert_eq!((status, code.as_str()), (404, "BLOB_UPLOAD_UNKNOWN"));
    }
}

#[tokio::test]
async fn host_images_are_not_part_of_the_registry() {
    let served = TestRegistry::start(Settings::default()).await;
    let digest = served.store.put_blob(b"private").unwrap();
    assert_eq!(served.get(&format!("/v2/app/blobs/{digest}")).await.status(), 404);
    let response = served.put_manifest("app", "1", &image((&digest, 7), &[])).await;
    assert_eq!(refusal(response).await.1, "MANIFEST_BLOB_UNKNOWN");
}

#[tokio::test]
async fn pushed_blobs_are_eventually_unpinned() {
    let served = TestRegistry::start(Settings::default()).await;
    let alone = served.put_blob("app", "without a manifest").await;
    let (manifest, _) = served.put_image("app", "1", "a layer").await;
    let layer = manifest["layers"][0]["digest"].as_str().unwrap().parse().unwrap();
    let is_here = async |served: &TestRegistry| {
        served.registry.tidy().await;
        (served.store.blob_bytes(&alone).is_some(), served.store.blob_bytes(&layer).is_some())
    };
    assert_eq!(is_here(&served).await, (true, true));
    let served = served.restart_after(2).await;
    served.catalogue.is_silent.store(true, Ordering::Relaxed);
    assert_eq!(is_here(&served).await, (true, true), "nobody knows whether the cluster has it");
    served.catalogue.is_silent.store(false, Ordering::Relaxed);
    assert_eq!(is_here(&served).await, (true, false));
    let served = served.restart_after(23).await;
    assert_eq!(is_here(&served).await, (false, false));
}

/// Uploads 1 GiB of zeros without holding it all in memory.
#[tokio::test]
async fn a_large_layer_in_chunks_with_an_interruption() {
    const PIECE: usize = 1 << 20;
    const PIECES: usize = 1024;
    let zeros = Bytes::from(vec![0; PIECE]);
    let digest: Digest = "sha256:49bc20df15e412a64472421e13fe86ff1c5165e18b2afccf160d4dc19fe68a14".parse().unwrap();
    let served = TestRegistry::start(Settings::default()).await;
    let location = served.upload("large").await;
    let body = |count: usize| {
        let piece = zeros.clone();
        Body::wrap_stream(futures::stream::iter((0..count).map(move |_| Ok::<_, std::io::Error>(piece.clone()))))
    };
    let request = served.request(Method::PATCH, &location).body(body(PIECES / 2));
    assert_eq!(request.send().await.unwrap().status(), 202);
    let piece = zeros.clone();
    let broken = futures::stream::iter((0..100).map(move |_| Ok(piece.clone())));
    let broken = broken.chain(futures::stream::iter([Err(std::io::Error::other("the cable was pulled"))]));
    assert!(served.request(Method::PATCH, &location).body(Body::wrap_stream(broken)).send().await.is_err());
    // The registry may still be writing the received data.
    let deadline = Instant::now() + TIMEOUT;
    let response = loop {
        let start = bytes(&served, &location).await;
        let rest = (PIECE * PIECES) as u64 - start;
        let first = (rest % PIECE as u64) as usize;
        let pieces = [Ok::<_, std::io::Error>(zeros.slice(..first))].into_iter();
        let count = (rest / PIECE as u64) as usize;
        let zeros = zeros.clone();
        let pieces = pieces.chain((0..count).map(move |_| Ok(zeros.clone())));
        let end = PIECE * PIECES - 1;
        let request = served.request(Method::PUT, &format!("{location}?digest={digest}"));
        let request = request.header("content-range", format!("{start}-{end}"));
        let response = request.body(Body::wrap_stream(futures::stream::iter(pieces))).send().await;
        match response {
            Ok(response) if response.status() != 416 => break response,
            _ => assert!(Instant::now() < deadline),
        }
    };
    assert_eq!(response.status(), 201);
    let request = served.request(Method::GET, &format!("/v2/large/blobs/{digest}"));
    let response = request.header("range", "bytes=1073741820-").send().await.unwrap();
    assert_eq!(header(&response, "content-range"), "bytes 1073741820-1073741823/1073741824");
    assert_eq!(response.bytes().await.unwrap(), [0; 4].as_slice());
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next()).unwrap();
    assert!(peak.parse::<u64>().unwrap() < 500_000, "{peak} KiB");
}

/// A small dedicated file system, unmounted on drop.
struct SmallDisk(TempDir);

impl SmallDisk {
    fn new(options: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let flags = nix::mount::MsFlags::empty();
        nix::mount::mount(Some("tmpfs"), directory.path(), Some("tmpfs"), flags, Some(options)).unwrap();
        Self(directory)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = nix::mount::umount2(self.0.path(), nix::mount::MntFlags::MNT_DETACH);
    }
}

#[tokio::test]
async fn full_disk_is_reported_and_recoverable() {
    let disk = SmallDisk::new("size=16m");
    let root = Arc::new(tempfile::tempdir_in(disk.0.path()).unwrap());
    let served = TestRegistry::start_in(root, Arc::default(), Settings::default()).await;
    let location = served.upload("app").await;
    let body = Bytes::from(vec![7; 20 << 20]);
    // The client may still be sending when the response arrives.
    let response = served.request(Method::PATCH, &location).body(body).send().await;
    if let Ok(response) = response {
        let (status, _, reason) = refusal(response).await;
        assert_eq!(status, 507, "{reason}");
    }
    until("the upload is gone", async || served.get(&location).await.status() == 404).await;
    served.put_image("app", "1", "a layer").await;
}
