//! End-to-end tests on clusters of namespaced hosts with the real binaries. Each test covers one guarantee of the
//! product.

#![allow(clippy::expect_used, clippy::panic, clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod access;
mod backup_interruptions;
mod backups;
mod builds;
mod clock;
mod commands;
mod container;
mod controllers;
mod databases;
mod disk;
mod doctor;
mod earlier;
mod encryption;
mod exec;
mod failover;
mod failures;
mod files;
mod forwarder;
mod guestbook;
mod hosts;
mod identities;
mod images;
mod incidents;
mod ingress;
mod inventory;
mod jobs;
mod lifecycle;
mod liveness;
mod logs;
mod monitoring;
mod mounts;
mod moves;
mod neighbours;
mod networks;
mod operations;
mod output;
mod paths;
mod placement;
mod port_conflicts;
mod recovery;
mod registry;
mod releases;
mod remote;
mod removal;
mod rest_client;
mod restored_stacks;
mod services;
mod sharing;
mod sidecars;
mod sites;
mod stack_files;
mod standalone;
mod standby;
mod storage;
mod storage_detached;
mod storage_handovers;
mod storage_offline;
mod storage_replicas;
mod storage_restores;
mod storage_warnings;
mod subnets;
mod swarm;
mod tutorial;
mod updates;
mod upgrade;
mod volumes;

use std::io::Read as _;

use stack_testenv::namespaced::{NamespacedCluster, Shape};
use stack_testenv::root::busybox_tar_file;

/// Hosts with the image `busybox:test`. Unless `flags` say otherwise, none is declared down or loses the leadership because a busy
/// machine has stalled it.
fn cluster(nodes: u8, controllers: u8, flags: &[&str]) -> NamespacedCluster {
    let defaults = ["node_timeout=60s"].into_iter().chain((controllers > 1).then_some("raft_multiplier=4"));
    let is_unset = |setting: &&str| flags.iter().all(|flag| flag.split('=').next() != setting.split('=').next());
    let settings = defaults.filter(is_unset).flat_map(|setting| ["--set", setting]);
    failover_cluster(nodes, controllers, &settings.chain(flags.iter().copied()).collect::<Vec<_>>())
}

/// Like [`cluster`], with the short timeouts of production, for tests that wait for the detection of a failure.
fn failover_cluster(nodes: u8, controllers: u8, flags: &[&str]) -> NamespacedCluster {
    let flags = flags.iter().map(|&flag| flag.to_owned()).collect();
    let cluster = NamespacedCluster::up(&Shape { nodes, controllers, flags });
    let tar = busybox_tar_file(cluster.scratch());
    cluster.stack_ok(&["image", "import", tar.to_str().expect("UTF-8"), "busybox:test"]);
    cluster
}

/// For tests of plain VXLAN.
fn unencrypted(cluster: NamespacedCluster) -> NamespacedCluster {
    cluster.stack_ok(&["cluster", "encrypt-networks", "--off"]);
    cluster
}

/// Incompressible data from the kernel, because generating 100 MB in a debug build takes several seconds.
fn noise(bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    std::fs::File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut noise)).expect("random bytes");
    noise
}

/// A stack with a worker and a published web service that reports its container's name.
fn web(replicas: u32, greeting: &str) -> String {
    format!(
        r#"name: shop
services:
  web:
    image: busybox:test
    init: true
    command: ["sh", "-c", "echo \"$$GREETING $$NODE\" > /www/index.html; echo serving; exec httpd -f -p 8080 -h /www"]
    environment:
      GREETING: "{greeting}"
      NODE: "{{{{.Node.Hostname}}}}"
    ports: ["8080:8080"]
    stop_grace_period: 1s
    healthcheck:
      test: ["CMD", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1:8080/"]
      interval: 1s
      timeout: 20s
      start_period: 60s
      start_interval: 200ms
    deploy:
      replicas: {replicas}
      update_config:
        monitor: 1s
  worker:
    image: busybox:test
    init: true
    command: ["sh", "-c", "n=0; while true; do n=$$((n+1)); echo round $$n; sleep 1; done"]
    stop_grace_period: 1s
"#
    )
}
