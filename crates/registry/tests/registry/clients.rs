//! Copies images in and out with Debian's skopeo.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Output;

use serde_json::{Value, json};
use stack_oci::Digest;
use stack_registry::Settings;
use stack_testenv::registry::Registry;

use crate::support::{OCI_INDEX, OCI_MANIFEST, TIMEOUT, TestRegistry, image};

async fn skopeo(arguments: &[&str]) -> Output {
    let mut command = tokio::process::Command::new(stack_testenv::tool("bin/skopeo"));
    command.arg("--insecure-policy").args(arguments).kill_on_drop(true);
    let output = tokio::time::timeout(TIMEOUT, command.output()).await.unwrap();
    output.expect("skopeo runs; install the Debian package skopeo")
}

async fn run(arguments: &[&str]) -> String {
    let output = skopeo(arguments).await;
    assert!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

/// All files under a directory.
fn files(root: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let (mut found, mut next) = (BTreeMap::new(), vec![root.to_owned()]);
    while let Some(directory) = next.pop() {
        for entry in std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
            if entry.is_dir() {
                next.push(entry);
            } else {
                found.insert(entry.strip_prefix(root).unwrap().to_owned(), std::fs::read(&entry).unwrap());
            }
        }
    }
    found
}

/// An OCI layout with an image for two platforms.
fn layout(root: &Path) -> Digest {
    let blobs = root.join("blobs/sha256");
    std::fs::create_dir_all(&blobs).unwrap();
    let write = |content: &[u8]| {
        let digest = Digest::of(content);
        std::fs::write(blobs.join(digest.hex()), content).unwrap();
        digest
    };
    let mut manifests = Vec::new();
    for architecture in ["amd64", "arm64"] {
        let mut tar = tar::Builder::new(Vec::new());
        let mut header = tar::Header::new_gnu();
        header.set_size(architecture.len() as u64);
        header.set_mode(0o644);
        tar.append_data(&mut header, "architecture", architecture.as_bytes()).unwrap();
        let layer = tar.into_inner().unwrap();
        let diff_id = write(&layer);
        let config = json!({ "architecture": architecture, "os": "linux", "config": {},
            "rootfs": { "type": "layers", "diff_ids": [diff_id] } })
        .to_string();
        let config_digest = write(config.as_bytes());
        let manifest = image((&config_digest, config.len()), &[(&diff_id, layer.len())]).to_string();
        manifests
            .push(json!({ "mediaType": OCI_MANIFEST, "digest": write(manifest.as_bytes()), "size": manifest.len(),
            "platform": { "architecture": architecture, "os": "linux" } }));
    }
    let index = json!({ "schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": manifests }).to_string();
    let digest = write(index.as_bytes());
    let entry = json!({ "mediaType": OCI_INDEX, "digest": digest, "size": index.len(),
        "annotations": { "org.opencontainers.image.ref.name": "1" } });
    std::fs::write(root.join("index.json"), json!({ "schemaVersion": 2, "manifests": [entry] }).to_string()).unwrap();
    std::fs::write(root.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#).unwrap();
    digest
}

#[tokio::test]
async fn skopeo_copies_lists_and_deletes() {
    for anonymous_pull in [false, true] {
        let served = TestRegistry::start(Settings { anonymous_pull, ..Settings::default() }).await;
        let directory = tempfile::tempdir().unwrap();
        let (from, to) = (directory.path().join("from"), directory.path().join("to"));
        let digest = layout(&from);
        let name = format!("docker://{}/team/app", served.address);
        let tagged = format!("{name}:1");
        let [from_oci, to_oci] = [&from, &to].map(|path| format!("oci:{}:1", path.display()));
        let credentials = "writer:secret";

        let copy = ["copy", "--all", "--preserve-digests"];
        let there = ["--dest-tls-verify=false", "--dest-creds", credentials, &from_oci, &tagged];
        run(&[copy.as_slice(), &there].concat()).await;
        let login: &[&str] = if anonymous_pull { &["--src-no-creds"] } else { &["--src-creds", "reader:secret"] };
        let back = [copy.as_slice(), login, &["--src-tls-verify=false", &tagged, &to_oci]].concat();
        run(&back).await;
        let (before, after) = (files(&from.join("blobs")), files(&to.join("blobs")));
        assert_eq!(before.len(), 7);
        assert!(before == after, "{:?} {:?}", before.keys(), after.keys());

        let ask = async |command: &[&str], name: &str| {
            run(&[command, &["--tls-verify=false", "--creds", credentials, name]].concat()).await
        };
        let tags: Value = serde_json::from_str(&ask(&["list-tags"], &name).await).unwrap();
        assert_eq!(tags["Tags"], json!(["1"]));
        assert_eq!(Digest::of(ask(&["inspect", "--raw"], &tagged).await.as_bytes()), digest);
        let wrong = ["delete", "--tls-verify=false", "--creds", "reader:secret", &tagged];
        assert!(!skopeo(&wrong).await.status.success());
        ask(&["delete"], &tagged).await;
        assert!(!skopeo(&["inspect", "--tls-verify=false", "--creds", credentials, &tagged]).await.status.success());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn skopeo_copies_through_the_mirror() {
    let upstream = Registry::start().unwrap();
    let settings = Settings { anonymous_pull: true, upstreams: vec![upstream.address()] };
    let served = TestRegistry::start(settings).await;
    let directory = tempfile::tempdir().unwrap();
    let (from, to) = (directory.path().join("from"), directory.path().join("to"));
    layout(&from);
    let [from_oci, to_oci] = [&from, &to].map(|path| format!("oci:{}:1", path.display()));
    let copy = ["copy", "--all", "--preserve-digests"];
    let first = format!("docker://{}/team/app:1", upstream.address());
    run(&[copy.as_slice(), &["--dest-tls-verify=false", &from_oci, &first]].concat()).await;
    let mirrored = format!("docker://{}/{}/team/app:1", served.address, upstream.address().replace(':', "_"));
    run(&[copy.as_slice(), &["--src-tls-verify=false", "--src-no-creds", &mirrored, &to_oci]].concat()).await;
    assert!(files(&from.join("blobs")) == files(&to.join("blobs")));
}
