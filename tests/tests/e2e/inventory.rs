//! The cluster's inventory of what hosts run and store.

use std::collections::BTreeSet;

use stack_testenv::namespaced::{NamespacedCluster, text};

use crate::commands::{on, on_ok};
use crate::standalone::docker;
use crate::{cluster, failover_cluster};

/// Like a database, it initializes an empty volume.
pub fn database(version: &str, rest: &str) -> String {
    format!(
        r#"name: shop
services:
  db:
    image: busybox:test
    init: true
    command: ["sh", "-c", "test -e /data/rows || echo empty >/data/rows; exec httpd -f -h /data"]
    environment: {{VERSION: {version}}}
    volumes: ["rows:/data"]
    stop_grace_period: 1s
{rest}"#
    )
}

const VOLUME: &str = "volumes: {rows: {}}\n";

pub fn rows(cluster: &NamespacedCluster) -> String {
    cluster.wait_ready("shop/db", 1);
    cluster.stack_ok(&["exec", "shop/db", "cat", "/data/rows"]).trim().to_owned()
}

pub fn write(cluster: &NamespacedCluster, row: &str) {
    cluster.stack_ok(&["exec", "shop/db", "sh", "-c", &format!("echo {row} >/data/rows")]);
}

/// Gives the host an empty disk.
pub fn rebuild(cluster: &NamespacedCluster, host: &str) {
    cluster.dev(&["kill", host]);
    std::fs::remove_dir_all(cluster.host_directory(host).join("state")).unwrap();
    cluster.dev(&["restart", host]);
}

pub fn waits_for_its_volume(cluster: &NamespacedCluster) {
    cluster.wait("a task that waits", || {
        let tasks = text(&cluster.stack(&["ps", "--format", "json"]));
        if tasks.contains("volume `shop_rows` is missing on this host") { Ok(()) } else { Err(tasks) }
    });
}

fn move_to(cluster: &NamespacedCluster, node: &str) {
    if cluster.json(&["volume", "ls"])[0]["nodes"][0] != node {
        cluster.stack_ok(&["volume", "move", "shop_rows", "--to", node]);
    }
    cluster.wait_ready("shop/db", 1);
}

#[test]
fn work_newer_than_the_backup_survives_a_restore() {
    let cluster = failover_cluster(3, 1, &[]);
    cluster.stack_ok(&["node", "drain", "node1"]);
    let old = cluster.file("old.yml", &database("one", VOLUME));
    cluster.stack_ok(&["deploy", &old]);
    move_to(&cluster, "node2");
    let (backup, passphrase) = (cluster.file("backup.age", ""), cluster.file("passphrase", "correct horse"));
    cluster.stack_ok(&["cluster", "backup", &backup, "--passphrase-file", &passphrase]);

    move_to(&cluster, "node3");
    cluster.stack_ok(&["deploy", &cluster.file("old.yml", &database("two", VOLUME))]);
    write(&cluster, "precious");
    let _ = cluster.file("key", "open-sesame");
    let blog = r#"name: blog
services:
  web: {image: "busybox:test", init: true, command: [httpd, "-f", "-h", /run/secrets], secrets: [key], ports: ["8080:80"], deploy: {replicas: 2}}
secrets: {key: {file: ./key}}
"#;
    let blog = cluster.file("blog.yml", blog);
    cluster.stack_ok(&["deploy", &blog]);
    let tasks = || -> BTreeSet<String> {
        let all = [cluster.wait_ready("shop/db", 1), cluster.wait_ready("blog/web", 2)].concat();
        all.iter().map(|task| format!("{} {}", task["id"], task["pid"])).collect()
    };
    let before = tasks();

    rebuild(&cluster, "node1");
    on_ok(&cluster, "node1", &["cluster", "restore", &backup, "--passphrase-file", &passphrase]);
    let doctor = || text(&on(&cluster, "node1", &["doctor"]));
    cluster.wait("the reports of all hosts", || {
        let found = doctor();
        let names_both = found.contains("a task of shop/db is newer") && found.contains("a task of blog/web is newer");
        if names_both && !found.contains("has not reported") { Ok(()) } else { Err(found) }
    });
    let would_end_them: [&[&str]; 6] = [
        &["restart", "shop/db"],
        &["stop", "shop/db"],
        &["restart", "blog/web"],
        &["scale", "blog/web=3"],
        &["node", "drain", "node3"],
        &["volume", "move", "shop_rows", "--to", "node2"],
    ];
    let edits = ["shop_db", "blog_web"]
        .map(|name| docker(&cluster, "node1", &["service", "update", "-d", "--env-add", "A=1", name]));
    for rejected in would_end_them.map(|arguments| on(&cluster, "node1", arguments)).iter().chain(&edits) {
        let names_it = text(rejected).contains("is newer than the restored backup");
        assert!(!rejected.status.success() && names_it, "{}", text(rejected));
    }
    assert_eq!(tasks(), before);
    assert_eq!(rows(&cluster), "precious");
    assert_eq!(cluster.json(&["volume", "ls"])[0]["nodes"][0], "node3");
    let nodes = cluster.json(&["node", "ls"]);
    let names: BTreeSet<_> = nodes.as_array().unwrap().iter().filter_map(|node| node["name"].as_str()).collect();
    assert_eq!(names, ["node1", "node2", "node3"].into());
    for host in cluster.hosts() {
        let key = cluster.wait("the published port", || stack_testenv::namespaced::get((host.address, 8080), "/key"));
        assert_eq!(key, "open-sesame");
    }

    // Deploying the current file changes nothing, while the file from the time of the backup is a real change.
    cluster.stack_ok(&["deploy", &blog]);
    assert_eq!(tasks(), before);
    cluster.stack_ok(&["deploy", &cluster.file("old.yml", &database("one", VOLUME))]);
    assert_eq!(cluster.stack_ok(&["exec", "shop/db", "sh", "-c", "echo $VERSION"]).trim(), "one");
    assert_eq!(rows(&cluster), "precious");
    assert!(!doctor().contains("newer"), "{}", doctor());
    cluster.down();
}

#[test]
fn a_task_finds_its_volume_or_waits() {
    let cluster = cluster(2, 1, &[]);
    let docker = |arguments: &[&str]| {
        let mut command = stack_testenv::command("docker");
        command.args(["-H", &cluster.host("node2").docker_host]).args(arguments).output().unwrap()
    };
    let data = cluster.host_directory("node2").join("state/volumes/shop_rows");
    assert!(docker(&["volume", "create", "shop_rows"]).status.success());
    std::fs::write(data.join("_data/rows"), "by hand").unwrap();
    // An unschedulable deploy shows when the cluster has learned about the volume.
    let elsewhere = format!("    deploy: {{placement: {{constraints: [node.hostname==none]}}}}\n{VOLUME}");
    cluster.stack_ok(&["deploy", "--detach", &cluster.file("shop.yml", &database("one", &elsewhere))]);
    cluster.wait("the inventory", || {
        let found = text(&cluster.stack(&["ps"]));
        if found.contains("`shop_rows` is on node2") { Ok(()) } else { Err(found) }
    });
    let file = cluster.file("shop.yml", &database("one", VOLUME));
    cluster.stack_ok(&["deploy", &file]);
    assert_eq!(rows(&cluster), "by hand");

    cluster.stack_ok(&["scale", "shop/db=0"]);
    cluster
        .wait("no container", || Some(()).filter(|()| docker(&["ps", "-aq"]).stdout.is_empty()).ok_or("one is left"));
    assert!(docker(&["volume", "prune", "-af"]).status.success());
    assert!(text(&docker(&["volume", "rm", "shop_rows"])).contains("in use by a deployed service"));
    let rejected = text(&cluster.stack(&["node", "rm", "node2"]));
    assert!(rejected.contains("only copy of these volumes: shop_rows"), "{rejected}");
    let per_replica = cluster.file("shop.yml", &database("one", "volumes: {rows: {x-stack-per-replica: true}}\n"));
    assert!(text(&cluster.stack(&["deploy", &per_replica])).contains("its data is in shop_rows"));
    let file = cluster.file("shop.yml", &database("one", VOLUME));

    let archive = cluster.file("rows.tar", "");
    cluster.stack_ok(&["volume", "backup", "shop_rows", &archive]);
    std::fs::remove_dir_all(&data).unwrap();
    cluster.stack_ok(&["deploy", "--detach", &file]);
    waits_for_its_volume(&cluster);
    assert!(!data.exists());
    cluster.wait("a finding", || {
        let found = text(&cluster.stack(&["doctor"]));
        if found.contains("shop_rows should be on this host") && !found.contains("no packets from") {
            Ok(())
        } else {
            Err(found)
        }
    });
    cluster.stack_ok(&["volume", "restore", "shop_rows", &archive]);
    assert_eq!(rows(&cluster), "by hand");

    // As in Docker, a removed stack's volume can be removed, and the next deploy starts fresh.
    cluster.stack_ok(&["rm", "shop"]);
    cluster.wait("the removal", || {
        let output = docker(&["volume", "rm", "shop_rows"]);
        if output.status.success() { Ok(()) } else { Err(text(&output)) }
    });
    cluster.stack_ok(&["deploy", &file]);
    assert_eq!(rows(&cluster), "empty");
    cluster.down();
}

#[test]
fn a_volume_with_a_damaged_record_is_restored_from_its_own_files() {
    let cluster = cluster(1, 1, &[]);
    cluster.stack_ok(&["deploy", &cluster.file("app.yml", &database("one", VOLUME))]);
    cluster.stack_ok(&["exec", "shop/db", "sh", "-c", "echo kept >/data/rows"]);
    let host = cluster.host_directory("node1");
    let (volume, aside) = (host.join("state/volumes/shop_rows"), host.join("shop_rows.damaged"));
    cluster.dev(&["kill", "node1", "--daemon"]);
    std::fs::write(volume.join("volume.json"), "").unwrap();
    cluster.dev(&["restart", "node1", "--daemon"]);
    cluster.wait("a problem while the task runs", || {
        let status = text(&cluster.stack(&["status"]));
        status.contains("volume shop_rows is missing or damaged on node1").then_some(()).ok_or(status)
    });
    cluster.dev(&["restart", "node1"]);
    waits_for_its_volume(&cluster);
    let log = std::fs::read_to_string(host.join("log/stackd.log")).unwrap();
    assert!(log.contains("shop_rows/volume.json is damaged"), "{log}");

    cluster.stack_ok(&["stop", "shop/db"]);
    std::fs::rename(&volume, &aside).unwrap();
    let archive = cluster.file("rows.tar", "");
    let flags = ["--numeric-owner", "--xattrs", "--acls", "--sparse", "-cf", &archive, "."];
    assert!(std::process::Command::new("tar").current_dir(aside.join("_data")).args(flags).status().unwrap().success());
    cluster.stack_ok(&["volume", "restore", "shop_rows", &archive, "--node", "node1"]);
    cluster.stack_ok(&["start", "shop/db"]);
    assert_eq!(cluster.stack_ok(&["exec", "shop/db", "cat", "/data/rows"]).trim(), "kept");
    cluster.down();
}

#[test]
fn status_shows_how_a_host_with_a_new_identity_gets_its_volume_back() {
    let cluster = failover_cluster(2, 1, &[]);
    cluster.stack_ok(&["node", "drain", "node1"]);
    cluster.stack_ok(&["deploy", &cluster.file("app.yml", &database("one", VOLUME))]);
    cluster.stack_ok(&["exec", "shop/db", "sh", "-c", "echo kept >/data/rows"]);
    let token = cluster.file("token", &cluster.stack_ok(&["cluster", "token", "worker", "--quiet"]));
    cluster.dev(&["kill", "node2"]);
    std::fs::remove_file(cluster.host_directory("node2").join("state/identity.json")).unwrap();
    cluster.dev(&["restart", "node2"]);
    let [own, first] = ["node2", "node1"].map(|host| format!("{}:4600", cluster.host(host).address));
    on_ok(&cluster, "node2", &["cluster", "join", "--token-file", &token, "--advertise", &own, &first]);
    cluster.wait("a restore on the new node", || {
        let status = text(&cluster.stack(&["status"]));
        status.contains("stack volume restore shop_rows FILE --node node2-2 &&").then_some(()).ok_or(status)
    });
    let archive = cluster.host_directory("node1").join("rows.tar").display().to_string();
    cluster.stack_ok(&["volume", "backup", "shop_rows", &archive, "--node", "node2-2"]);
    cluster.stack_ok(&["stop", "shop"]);
    cluster.stack_ok(&["volume", "restore", "shop_rows", &archive, "--node", "node2-2"]);
    cluster.stack_ok(&["start", "shop"]);
    cluster.stack_ok(&["node", "rm", "--force", "node2"]);
    assert_eq!(cluster.stack_ok(&["exec", "shop/db", "cat", "/data/rows"]).trim(), "kept");
    cluster.down();
}
