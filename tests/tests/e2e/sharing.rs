//! Image sharing between hosts: a single download, lost hosts and corrupt content.

use serde_json::json;
use stack_testenv::namespaced::{NamespacedCluster, Shape};
use stack_testenv::registry::Registry;
use stack_testenv::root::busybox_tar;

use crate::commands::{on_ok, wipe};
use crate::failures::gateway;
use crate::forwarder::Forwarder;

/// The layers of an image of about `megabytes`: busybox, plus seven with an incompressible file.
fn layers(megabytes: usize) -> Vec<Vec<u8>> {
    let file = |number: usize| {
        let mut archive = tar::Builder::new(Vec::new());
        let content = crate::noise(megabytes * 1024 * 1024 / 7);
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_size(content.len() as u64);
        archive.append_data(&mut header, format!("data{number}"), content.as_slice()).expect("added");
        archive.into_inner().expect("finished")
    };
    std::iter::once(busybox_tar()).chain((0..7).map(file)).collect()
}

struct Scene {
    cluster: NamespacedCluster,
    forwarder: Forwarder,
    _registry: Registry,
    reference: String,
    layers: Vec<Vec<u8>>,
}

impl Scene {
    fn new(nodes: u8, megabytes: usize, bytes_per_second: Option<u32>) -> Self {
        let registry = Registry::start().expect("a registry");
        let forwarder = Forwarder::start_with(registry.address().parse().expect("an address"), bytes_per_second);
        let flags = vec!["--insecure-registry".to_owned(), format!("gateway:{}", forwarder.port)];
        let cluster = NamespacedCluster::up(&Shape { nodes, controllers: 1, flags });
        let layers = layers(megabytes);
        let parts: Vec<&[u8]> = layers.iter().map(Vec::as_slice).collect();
        registry.put_layers("team/app", "1", &parts, &json!({})).expect("the registry takes it");
        let reference = format!("{}:{}/team/app:1", gateway(&cluster), forwarder.port);
        Self { cluster, forwarder, _registry: registry, reference, layers }
    }

    fn bytes(&self) -> u64 {
        self.layers.iter().map(|layer| layer.len() as u64).sum()
    }

    /// Deploys one task on each matching host.
    fn deploy(&self, name: &str, constraint: &str) {
        let text = format!(
            r#"name: {name}
services:
  app:
    image: {}
    init: true
    command: ["sh", "-c", "cat /data* | md5sum; exec sleep 1000000"]
    stop_grace_period: 1s
    deploy:
      mode: global
      placement: {{constraints: ["{constraint}"]}}
"#,
            self.reference
        );
        let file = self.cluster.file(&format!("{name}.yml"), &text);
        self.cluster.stack_ok(&["deploy", &file, "--detach"]);
    }
}

#[test]
fn image_is_downloaded_once_for_eight_hosts() {
    let scene = Scene::new(8, 21, None);
    scene.deploy("all", "node.hostname != none");
    scene.cluster.wait_ready("all/app", 8);
    let (sent, size) = (scene.forwarder.sent_bytes(), scene.bytes());
    assert!(sent >= size && sent * 10 <= size * 11, "{sent} bytes for an image of {size}\n{}", scene.cluster.logs());
    scene.cluster.down();
}

#[test]
fn losing_a_host_during_a_transfer_only_costs_time() {
    let scene = Scene::new(4, 21, Some(1024 * 1024));
    scene.deploy("all", "node.hostname != none");
    let size = scene.bytes();
    scene.cluster.wait("a third of the image", || {
        let sent = scene.forwarder.sent_bytes();
        if sent * 3 > size { Ok(()) } else { Err(sent) }
    });
    scene.cluster.dev(&["kill", "node2"]);
    scene.cluster.wait_ready("all/app", 3);
    // At most the data that the lost host had fetched for the others is downloaded again.
    let sent = scene.forwarder.sent_bytes();
    assert!(sent <= size * 2, "{sent} bytes for an image of {size}");
    scene.cluster.down();
}

#[test]
fn host_that_sends_corrupt_content_is_skipped_and_reported() {
    let scene = Scene::new(3, 7, None);
    scene.deploy("first", "node.hostname == node2");
    scene.cluster.wait_ready("first/app", 1);
    let before = scene.forwarder.sent_bytes();
    // Corrupt the layer on node2's disk, keeping its length.
    let hex = stack_testenv::registry::digest(&scene.layers[3]).replace("sha256:", "");
    let blob = scene.cluster.host_directory("node2").join("state/images/blobs/sha256").join(hex);
    let mut content = std::fs::read(&blob).expect("the layer is there");
    content[5000] ^= 1;
    std::fs::write(&blob, content).expect("written");
    scene.deploy("others", "node.hostname != node2");
    scene.cluster.wait_ready("others/app", 2);
    let sent = scene.forwarder.sent_bytes() - before;
    assert!(sent < scene.bytes() / 2, "{sent} bytes for one layer of an image of {}", scene.bytes());
    let logs = scene.cluster.logs();
    assert!(logs.contains("a host sent corrupt image content"), "{logs}");
    scene.cluster.down();
}

/// A stack with one task on a given host.
fn on_host(name: &str, host: &str) -> String {
    format!(
        r#"name: {name}
services:
  app:
    image: busybox:test
    init: true
    command: ["sh", "-c", "exec sleep 1000000"]
    stop_grace_period: 1s
    deploy:
      placement: {{constraints: ["node.hostname == {host}"]}}
"#
    )
}

#[test]
fn a_loaded_image_outlives_its_host_and_reaches_one_that_joins_later() {
    let cluster = NamespacedCluster::up(&Shape { nodes: 4, controllers: 1, flags: Vec::new() });
    cluster.stack_ok(&["node", "rm", "--force", "node4"]);
    wipe(&cluster, "node4");
    let tar = stack_testenv::root::busybox_tar_file(cluster.scratch());
    cluster.stack_ok(&["image", "import", tar.to_str().expect("UTF-8"), "busybox:test", "--node", "node2"]);
    let blob = stack_testenv::registry::digest(&busybox_tar()).replace("sha256:", "");
    let has_it = |host: &str| cluster.host_directory(host).join("state/images/blobs/sha256").join(&blob).is_file();
    let copies = || ["node1", "node3"].into_iter().filter(|host| has_it(host)).count();
    cluster.wait("a second copy", || if copies() > 0 { Ok(()) } else { Err("only one") });
    assert_eq!(copies(), 1, "two copies, not more");
    cluster.dev(&["kill", "node2"]);
    let token = cluster.file("token", &cluster.stack_ok(&["cluster", "token", "worker", "--quiet"]));
    let controller = format!("{}:4600", cluster.host("node1").address);
    on_ok(&cluster, "node4", &["cluster", "join", "--token-file", &token, &controller]);
    let file = cluster.file("late.yml", &on_host("late", "node4"));
    cluster.stack_ok(&["deploy", &file]);
    cluster.wait_ready("late/app", 1);
    cluster.down();
}
