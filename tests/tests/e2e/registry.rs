//! The cluster's own registry with real clients: skopeo, Docker's client through a host's engine, `stack image push`.

use std::process::{Command, Output};

use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, Shape, text};
use stack_testenv::root::busybox_tar_file;

/// A cluster whose hosts serve the registry on port 5000.
fn with_registry(nodes: u8) -> NamespacedCluster {
    let flags = vec!["--set".to_owned(), "registry_listen=\"0.0.0.0:5000\"".to_owned()];
    NamespacedCluster::up(&Shape { nodes, controllers: 1, flags })
}

fn run(program: &str, arguments: &[&str]) -> Output {
    Command::new(program).args(arguments).output().unwrap_or_else(|error| panic!("{program} runs: {error}"))
}

fn run_ok(program: &str, arguments: &[&str]) -> String {
    let output = run(program, arguments);
    assert!(output.status.success(), "{program} {arguments:?}: {}", text(&output));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn service(name: &str, image: &str, more: &str) -> String {
    format!(
        r#"name: {name}
services:
  app:
    image: {image}
    init: true
    command: ["sh", "-c", "exec sleep 1000000"]
    stop_grace_period: 1s
{more}"#
    )
}

/// The digest that `stack image ls` shows for a name.
fn digest_of(cluster: &NamespacedCluster, name: &str) -> String {
    let images = cluster.json(&["image", "ls"]);
    let images = images.as_array().cloned().unwrap_or_default();
    let has_it =
        |image: &&Value| image["references"].as_array().is_some_and(|names| names.iter().any(|one| one == name));
    let found = images.iter().find(has_it).unwrap_or_else(|| panic!("no {name} in {images:#?}"));
    found["digest"].as_str().expect("a digest").to_owned()
}

#[test]
fn clients_push_to_one_host_and_every_host_runs_the_image() {
    stack_testenv::require(&["docker", "skopeo"]);
    let cluster = with_registry(3);
    let tar = busybox_tar_file(cluster.scratch());
    // An image archive from a host's engine.
    cluster.stack_ok(&["image", "import", tar.to_str().expect("UTF-8"), "source:1", "--node", "node1"]);
    let socket = cluster.host("node1").docker_host;
    let archive = cluster.scratch().join("source.tar").display().to_string();
    run_ok("docker", &["--host", &socket, "save", "--output", &archive, "source:1"]);
    // The cluster learns the name again when the same image is loaded again.
    for _ in 0..2 {
        cluster.stack_ok(&["image", "rm", "source:1"]);
        cluster.stack_ok(&["image", "load", "-i", &archive, "--node", "node1"]);
    }

    let token = cluster.stack_ok(&["image", "token", "create", "ci"]);
    let reader = cluster.stack_ok(&["image", "token", "create", "viewer", "--read-only"]);
    let (token, reader) = (format!("ci:{}", token.trim()), format!("viewer:{}", reader.trim()));
    let authority = cluster.scratch().join("certificates");
    std::fs::create_dir(&authority).expect("a directory");
    std::fs::write(authority.join("ca.crt"), cluster.stack_ok(&["image", "token", "certificate"])).expect("written");
    let certificates = authority.display().to_string();
    let at = |host: &str, path: &str| format!("docker://{}:5000/{path}", cluster.host(host).address);

    // Push to node2 with the cluster's CA certificate, and read from node3.
    let from = format!("docker-archive:{archive}");
    let push = |credentials: &str, target: &str| {
        run("skopeo", &["copy", "--dest-cert-dir", &certificates, "--dest-creds", credentials, &from, target])
    };
    let target = at("node2", "team/app:1");
    cluster.wait("the registry", || {
        let output = push(&token, &target);
        if output.status.success() { Ok(()) } else { Err(text(&output)) }
    });
    // Newer versions of skopeo word status 401 differently.
    let unauthorized = ["unauthorized", "authentication required"];
    for (credentials, reasons) in [(&reader, &["denied"][..]), (&"ci:wrong".to_owned(), &unauthorized)] {
        let output = push(credentials, &at("node2", "team/other:1"));
        let has_reason = reasons.iter().any(|reason| text(&output).contains(reason));
        assert!(!output.status.success() && has_reason, "{}", text(&output));
    }
    let pulled = format!("oci:{}:1", cluster.scratch().join("pulled").display());
    run_ok(
        "skopeo",
        &["copy", "--src-cert-dir", &certificates, "--src-creds", &reader, &at("node3", "team/app:1"), &pulled],
    );

    // Every node runs it, without any other registry.
    let more = "    deploy: {mode: global}\n";
    let file = cluster.file("app.yml", &service("shop", "team/app:1", more));
    cluster.stack_ok(&["deploy", &file]);
    cluster.wait_ready("shop/app", 3);

    // The same image, by the name it was pushed under.
    let address = cluster.host("node1").address;
    let file = cluster.file("full.yml", &service("full", &format!("{address}:5000/team/app:1"), ""));
    cluster.stack_ok(&["deploy", &file]);
    cluster.wait_ready("full/app", 1);

    // Removal fails while it is in use, and then succeeds.
    let output = cluster.stack(&["image", "rm", "team/app:1"]);
    assert!(!output.status.success() && text(&output).contains("in use by `"), "{}", text(&output));
    cluster.stack_ok(&["rm", "shop"]);
    cluster.stack_ok(&["rm", "full"]);
    cluster.wait("removal of the image", || {
        let output = cluster.stack(&["image", "rm", "team/app:1"]);
        if output.status.success() { Ok(()) } else { Err(text(&output)) }
    });
    let listed = run_ok(
        "curl",
        &[
            "-sS",
            "--cacert",
            &authority.join("ca.crt").display().to_string(),
            "-u",
            &token,
            &format!("https://{address}:5000/v2/_catalog"),
        ],
    );
    assert_eq!(listed.trim(), r#"{"repositories":["source"]}"#);
    cluster.down();
}

#[test]
fn local_image_is_pushed_once_and_repaired_if_corrupt() {
    let cluster = with_registry(3);
    let tar = busybox_tar_file(cluster.scratch());
    cluster.stack_ok(&["image", "import", tar.to_str().expect("UTF-8"), "source:1", "--node", "node3"]);
    let socket = cluster.host("node3").docker_host;
    let push = |name: &str| {
        let mut command = cluster.command(&["image", "push", name]);
        command.env("DOCKER_HOST", &socket);
        let output = command.output().expect("stack runs");
        assert!(output.status.success(), "{}", text(&output));
        text(&output)
    };
    // The cluster already has its layer.
    run_ok("docker", &["--host", &socket, "tag", "source:1", "team/pushed:2"]);
    assert!(push("team/pushed:2").contains("0 B sent"), "nothing is sent twice");

    let file = cluster.file("app.yml", &service("shop", "team/pushed:2", "    deploy: {mode: global}\n"));
    cluster.stack_ok(&["deploy", &file]);
    cluster.wait_ready("shop/app", 3);
    let steps = cluster.json(&["image", "history", "team/pushed:2"]);
    assert_eq!(steps.as_array().map(Vec::len), Some(1), "{steps:#}");

    // A corrupt layer on node2 is fetched again from another host.
    let layer = stack_testenv::registry::digest(&stack_testenv::root::busybox_tar()).replace("sha256:", "");
    let blob = cluster.host_directory("node2").join("state/images/blobs/sha256").join(layer);
    let whole = std::fs::read(&blob).expect("the layer is there");
    let mut damaged = whole.clone();
    damaged[1000] ^= 1;
    std::fs::write(&blob, damaged).expect("written");
    let output = cluster.stack(&["image", "fsck", "--dry-run"]);
    assert!(!output.status.success() && text(&output).contains("node2: damaged: blob"), "{}", text(&output));
    let repaired = cluster.stack_ok(&["image", "fsck"]);
    assert!(repaired.contains("node2: repaired: blob"), "{repaired}");
    assert!(std::fs::read(&blob).expect("the layer is there") == whole);
    cluster.stack_ok(&["image", "fsck", "--dry-run"]);
    assert!(!digest_of(&cluster, "docker.io/team/pushed:2").is_empty());
    cluster.down();
}

/// An image's signature manifest and its blobs, as `cosign sign --key` version 2 stores them.
fn signature(cluster: &NamespacedCluster, key: &str, image: &str) -> (Vec<Vec<u8>>, String) {
    let payload = serde_json::json!({
        "critical": {
            "identity": { "docker-reference": "" },
            "image": { "docker-manifest-digest": image },
            "type": "cosign container image signature",
        },
        "optional": null,
    })
    .to_string();
    let path = cluster.file("payload.json", &payload);
    let signed = Command::new("openssl").args(["dgst", "-sha256", "-sign", key, &path]).output().expect("openssl runs");
    assert!(signed.status.success(), "{}", text(&signed));
    let signed_file = cluster.scratch().join("signature");
    std::fs::write(&signed_file, signed.stdout).expect("written");
    let encoded = run_ok("openssl", &["base64", "-A", "-in", &signed_file.display().to_string()]);
    let config = br#"{"architecture":"","os":"","rootfs":{"type":"layers","diff_ids":[]}}"#.to_vec();
    let digest = stack_testenv::registry::digest;
    let manifest = serde_json::json!({
        "schemaVersion": 2,
        "mediaType": "application/vnd.oci.image.manifest.v1+json",
        "config": { "mediaType": "application/vnd.oci.image.config.v1+json", "digest": digest(&config), "size": config.len() },
        "layers": [{
            "mediaType": "application/vnd.dev.cosign.simplesigning.v1+json",
            "digest": digest(payload.as_bytes()),
            "size": payload.len(),
            "annotations": { "dev.cosignproject.cosign/signature": encoded.trim() },
        }],
    });
    (vec![config, payload.into_bytes()], manifest.to_string())
}

#[test]
fn a_service_runs_only_with_a_signature_by_a_key_of_the_cluster() {
    let cluster = with_registry(1);
    let tar = busybox_tar_file(cluster.scratch());
    cluster.stack_ok(&["image", "import", tar.to_str().expect("UTF-8"), "team/app:1"]);
    let scratch = |name: &str| cluster.scratch().join(name).display().to_string();
    let (key, public, other) = (scratch("key.pem"), scratch("key.pub"), scratch("other.pem"));
    for key in [&key, &other] {
        run_ok("openssl", &["ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", key]);
    }
    run_ok("openssl", &["ec", "-in", &key, "-pubout", "-out", &public]);
    cluster.stack_ok(&["image", "trust", "add", "release", "--key", &public, "--image", "docker.io/team/*"]);

    let file = cluster.file("app.yml", &service("shop", "team/app:1", ""));
    let rejected = |reason: &str| {
        let output = cluster.stack(&["deploy", &file]);
        let printed = text(&output);
        assert!(output.status.code() == Some(1) && printed.contains(reason), "{printed}");
        assert!(printed.contains("requires a signature by release"), "{printed}");
    };
    rejected("it is unsigned");

    let token = format!("ci:{}", cluster.stack_ok(&["image", "token", "create", "ci"]).trim());
    let authority = cluster.file("ca.crt", &cluster.stack_ok(&["image", "token", "certificate"]));
    let base = format!("https://{}:5000/v2/team/app", cluster.host("node1").address);
    let send = |method: &str, address: &str, kind: &str, content: &[u8]| {
        let path = scratch("body");
        std::fs::write(&path, content).expect("written");
        let (kind, body) = (format!("Content-Type: {kind}"), format!("@{path}"));
        let arguments =
            ["-sSf", "--cacert", &authority, "-u", &token, "-X", method, "-H", &kind, "--data-binary", &body, address];
        cluster.wait("the registry", || {
            let output = run("curl", &arguments);
            if output.status.success() { Ok(()) } else { Err(text(&output)) }
        });
    };
    let image = digest_of(&cluster, "docker.io/team/app:1");
    let sign = |key: &str| {
        let (parts, manifest) = signature(&cluster, key, &image);
        for part in parts {
            let digest = stack_testenv::registry::digest(&part);
            send("POST", &format!("{base}/blobs/uploads/?digest={digest}"), "application/octet-stream", &part);
        }
        let tag = image.replace(':', "-");
        let kind = "application/vnd.oci.image.manifest.v1+json";
        send("PUT", &format!("{base}/manifests/{tag}.sig"), kind, manifest.as_bytes());
    };
    sign(&other);
    rejected("by other keys");
    sign(&key);
    cluster.stack_ok(&["deploy", &file]);
    cluster.wait_ready("shop/app", 1);
    cluster.stack_ok(&["image", "trust", "rm", "release"]);
    cluster.down();
}
