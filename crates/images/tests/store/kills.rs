//! Kills a process that pulls, loads, pushes, removes and prunes at random times. Each time the store must be
//! consistent, keep all acknowledged changes, and be empty after a prune.
#![allow(clippy::unwrap_used, reason = "what a test needs and does not get ends it here")]

use std::io::BufRead as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::support::*;
use stack_images::{PruneScope, Reference};
use stack_testenv::registry::Registry;

/// Environment variables that pass the store path, registry and random seed to the child process, which re-executes
/// this binary.
const ROOT: &str = "IMAGES_KILLS_ROOT";
const REGISTRY: &str = "IMAGES_KILLS_REGISTRY";
const SEED: &str = "IMAGES_KILLS_SEED";
/// An image that is never removed.
const KEPT: &str = "kept:1";
/// The total number of kills, and how many run in parallel.
const KILLS: u64 = 200;
const AT_ONCE: u64 = 4;

struct Killed(Child);

impl Drop for Killed {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn next(state: &mut u64) -> u64 {
    *state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
    *state >> 33
}

/// Runs operations until killed.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "entry point of a child process"]
async fn child_that_works() {
    let [root, registry, seed] = [ROOT, REGISTRY, SEED].map(|name| std::env::var(name).unwrap());
    let root = Path::new(&root);
    let store = store(&root.join("store"));
    let pulled: Reference = format!("{registry}/app:1").parse().unwrap();
    let pushed: Reference = format!("{registry}/pushed:{seed}").parse().unwrap();
    let mut dice = seed.parse().unwrap();
    println!("ready");
    loop {
        let kept = store.get(KEPT).unwrap().digest;
        let in_use = |digest: &stack_oci::Digest| (*digest == kept).then(|| "the test".to_owned());
        // Ignore errors caused by earlier operations. The parent checks the result.
        match next(&mut dice) % 6 {
            0 | 1 => drop(store.pull(&pulled, None, &|_| ()).await),
            2 => drop(store.load(tokio::fs::File::open(root.join("loaded.tar")).await.unwrap()).await),
            3 => {
                let _ = store.tag(KEPT, &pushed);
                let _ = store.push(&pushed, false, None, &|_| ()).await;
            }
            4 => drop(store.remove(&pulled.familiar(), &in_use).await),
            _ => drop(store.prune(PruneScope::Unused, &in_use).await),
        }
    }
}

fn start_child(root: &Path, registry: &str, seed: u64) -> Killed {
    let child = Command::new(std::env::current_exe().unwrap())
        .args(["--ignored", "--exact", "kills::child_that_works", "--test-threads=1", "--nocapture"])
        .env(ROOT, root)
        .env(REGISTRY, registry)
        .env(SEED, seed.to_string())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut child = Killed(child);
    let lines = std::io::BufReader::new(child.0.stdout.take().unwrap()).lines();
    assert!(lines.map_while(Result::ok).any(|line| line.ends_with("ready")), "the child does not work");
    child
}

/// An image of two layers with some files.
fn several_layers(label: &str, seed: u64) -> TestImage {
    let layers: Vec<Vec<u8>> = (0..2)
        .map(|layer| {
            let files: Vec<(String, Vec<u8>)> =
                (0..20).map(|file| (format!("{layer}/{file}"), noise(seed + layer * 100 + file, 20_000))).collect();
            archive(&files.iter().map(|(name, content)| (name.as_str(), content.as_slice())).collect::<Vec<_>>())
        })
        .collect();
    image(label, &layers.iter().map(|plain| (gzip(plain), plain.as_slice())).collect::<Vec<_>>())
}

#[tokio::test(flavor = "multi_thread")]
async fn kills_never_corrupt_the_store_or_leave_garbage() {
    let registry = Registry::start().unwrap();
    let pulled = several_layers("pulled", 1);
    for blob in pulled.layers.iter().chain([&pulled.config]) {
        registry.put_blob("app", blob).unwrap();
    }
    registry.put_manifest("app", "1", OCI_MANIFEST, &pulled.manifest).unwrap();
    let address = registry.address();
    let work = |first: u64| {
        let address = address.clone();
        async move {
            let root = tempfile::tempdir().unwrap();
            let (kept, loaded) = (several_layers("kept", 1000), several_layers("loaded", 2000));
            std::fs::write(root.path().join("loaded.tar"), oci_layout(&[(&loaded, Some("loaded:1"))])).unwrap();
            let kept = std::io::Cursor::new(oci_layout(&[(&kept, Some(KEPT))]));
            store(&root.path().join("store")).load(kept).await.unwrap();
            let mut dice = first;
            for seed in (first..KILLS).step_by(usize::try_from(AT_ONCE).unwrap()) {
                let (path, address) = (root.path().to_owned(), address.clone());
                let moment = Duration::from_micros(next(&mut dice) % 60_000);
                let killed = stack_spawn::spawn_blocking(move || {
                    let child = start_child(&path, &address, seed);
                    // This sleep varies the kill time; it does not wait for a condition.
                    std::thread::sleep(moment);
                    drop(child);
                });
                killed.await.unwrap();
                let store = store(&root.path().join("store"));
                let checked = store.check().await.unwrap();
                assert_eq!(checked.findings, [], "after kill {seed}");
                assert!(store.get(KEPT).is_ok(), "after kill {seed}");
            }
            let store = store(&root.path().join("store"));
            store.prune(PruneScope::Unused, &|_| None).await.unwrap();
            let left = store.check().await.unwrap();
            assert_eq!((left.images, left.blobs, left.layers, left.unneeded_bytes), (0, 0, 0, 0), "after the prune");
        }
    };
    futures::future::join_all((0..AT_ONCE).map(work)).await;
}
