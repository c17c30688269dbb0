//! Volume moves between hosts that are killed during the move.

use std::path::PathBuf;

use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, text};

use crate::{failover_cluster, noise};

const FILE: &str = r#"name: shop
services:
  db:
    image: busybox:test
    init: true
    command: ["sh", "-c", "echo $$NODE >> /data/starts; exec sleep 1000000"]
    environment: {NODE: "{{.Node.Hostname}}"}
    volumes: ["rows:/data"]
    stop_grace_period: 1s
volumes: {rows: {labels: {team: blue}}}
"#;

fn data(cluster: &NamespacedCluster, host: &str) -> PathBuf {
    cluster.host_directory(host).join("state/volumes/shop_rows/_data")
}

fn volume(cluster: &NamespacedCluster) -> Value {
    cluster.json(&["volume", "ls"])[0].clone()
}

/// A host that was killed may still count as down.
fn begin_move(cluster: &NamespacedCluster, to: &str) {
    cluster.wait("the hosts", || {
        let moved = cluster.stack(&["volume", "move", "shop_rows", "--to", to, "--detach"]);
        if moved.status.success() { Ok(()) } else { Err(text(&moved)) }
    });
}

/// Waits until the data is copied or the move has ended.
fn wait_for_copy(cluster: &NamespacedCluster) {
    cluster.wait("a copy", || {
        let volume = volume(cluster);
        match volume["moving"]["step"].as_str() {
            Some(step) if !step.starts_with("copies") => Err(volume),
            _ => Ok(()),
        }
    });
}

/// Waits until no move or outdated copy remains, and one task runs on a host with all the data.
fn wait_for_rest(cluster: &NamespacedCluster, large: &[u8]) -> String {
    let host = cluster.wait("one task and one copy", || {
        // Read first: the tasks and copies from before the end of a move would name its source.
        let is_at_rest = volume(cluster)["moving"].is_null();
        let ready: Vec<Value> = cluster.tasks("shop/db").into_iter().filter(|task| task["ready"] == true).collect();
        let copies: Vec<&str> =
            ["node1", "node2", "node3"].into_iter().filter(|host| data(cluster, host).exists()).collect();
        match (ready.as_slice(), copies.as_slice()) {
            ([task], [host]) if task["node"] == *host && is_at_rest => Ok((*host).to_owned()),
            _ => Err(format!("{ready:#?} {copies:?} {:#}", volume(cluster))),
        }
    });
    assert!(std::fs::read(data(cluster, &host).join("large")).expect("the file") == large, "the content differs");
    host
}

#[test]
fn a_volume_moves_with_its_task_whatever_is_killed() {
    let cluster = failover_cluster(3, 3, &[]);
    cluster.stack_ok(&["deploy", &cluster.file("shop.yml", FILE)]);
    let first = cluster.wait_ready("shop/db", 1)[0]["node"].as_str().expect("a node").to_owned();
    let large = noise(160 << 20);
    std::fs::write(data(&cluster, &first).join("large"), &large).expect("written");
    let others: Vec<&str> = ["node1", "node2", "node3"].into_iter().filter(|node| *node != first).collect();

    // Without failures.
    let rejected = cluster.stack(&["volume", "move", "shop_rows", "--to", &first]);
    assert!(text(&rejected).contains("already"), "{}", text(&rejected));
    cluster.stack_ok(&["volume", "move", "shop_rows", "--to", others[0]]);
    assert_eq!(wait_for_rest(&cluster, &large), others[0]);
    let starts = std::fs::read_to_string(data(&cluster, others[0]).join("starts")).expect("starts");
    assert_eq!(starts, format!("{first}\n{}\n", others[0]));
    let inspected: Value = serde_json::from_str(&cluster.stack_ok(&["volume", "inspect", "shop_rows"])).expect("JSON");
    assert_eq!(inspected["labels"]["team"], "blue");

    // The target is killed midway. The task ends up on the source, or on the target once it is back.
    cluster.stack_ok(&["volume", "move", "shop_rows", "--to", others[1], "--detach"]);
    wait_for_copy(&cluster);
    cluster.dev(&["kill", others[1]]);
    cluster.dev(&["restart", others[1]]);
    let at = wait_for_rest(&cluster, &large);

    // The source and its controller are killed midway.
    let to = ["node1", "node2", "node3"].into_iter().find(|node| *node != at).expect("another host");
    begin_move(&cluster, to);
    wait_for_copy(&cluster);
    cluster.dev(&["kill", &at]);
    cluster.dev(&["restart", &at]);
    assert_eq!(wait_for_rest(&cluster, &large), to);

    // The leader's daemon is killed midway.
    let leader = cluster.json(&["node", "ls"]);
    let leader = leader.as_array().and_then(|nodes| nodes.iter().find(|node| node["leader"] == true)).cloned();
    let leader = leader.expect("a leader")["name"].as_str().expect("a name").to_owned();
    let next = ["node1", "node2", "node3"].into_iter().find(|node| *node != to).expect("another host");
    begin_move(&cluster, next);
    wait_for_copy(&cluster);
    let daemon = cluster.host(&leader).pid.expect("the daemon runs");
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(daemon), nix::sys::signal::Signal::SIGKILL).expect("killed");
    cluster.dev(&["restart", &leader, "--daemon"]);
    wait_for_rest(&cluster, &large);
    cluster.down();
}

/// The crash points of a move on the hosts.
const STEPS: [&str; 4] = ["transfer.begun", "transfer.unpacked", "transfer.noted", "transfer.exchanged"];

#[test]
fn a_move_continues_after_a_crash_at_each_step() {
    let points = tempfile::tempdir().expect("a directory");
    let program = points.path().join("stackd");
    let (place, programs) = (points.path().display(), stack_testenv::namespaced::programs());
    let programs = programs.display();
    let script =
        format!("#!/bin/sh\nSTACK_CRASH_POINTS={place} exec {programs}/stackd --shim {programs}/stack-shim \"$@\"\n");
    std::fs::write(&program, script).expect("written");
    std::fs::set_permissions(&program, std::os::unix::fs::PermissionsExt::from_mode(0o755)).expect("executable");
    let cluster = failover_cluster(3, 3, &["--stackd", program.to_str().expect("UTF-8")]);
    cluster.stack_ok(&["deploy", &cluster.file("shop.yml", FILE)]);
    let mut at = cluster.wait_ready("shop/db", 1)[0]["node"].as_str().expect("a node").to_owned();
    let large = noise(1 << 20);
    std::fs::write(data(&cluster, &at).join("large"), &large).expect("written");
    for step in STEPS {
        std::fs::write(points.path().join("armed"), format!("{step} 1\n")).expect("armed");
        let to = ["node1", "node2", "node3"].into_iter().find(|node| *node != at).expect("another host");
        let mut is_accepted = false;
        let crashed = cluster.wait(&format!("a crash at {step}"), || {
            if let Some(host) = cluster.hosts().into_iter().find(|host| host.pid.is_none()) {
                return Ok(host);
            }
            if is_accepted {
                return Err("all daemons run".to_owned());
            }
            // The crash may lose the response, and the host of the previous crash may still count as down.
            let moved = cluster.stack(&["volume", "move", "shop_rows", "--to", to, "--detach"]);
            is_accepted = moved.status.success();
            Err(text(&moved))
        });
        std::fs::remove_file(points.path().join("armed")).expect("disarmed");
        cluster.dev(&["restart", &crashed.name, "--daemon"]);
        at = wait_for_rest(&cluster, &large);
    }
    cluster.down();
}

#[test]
fn a_failed_move_spares_a_volume_that_the_target_has_got_meanwhile() {
    fail_move_to_own_copy(crate::cluster(2, 1, &[]));
}

pub fn fail_move_to_own_copy(cluster: NamespacedCluster) {
    let (from, to) = ("node1", "node2");
    cluster.stack_ok(&["node", "pause", to]);
    let stuck = FILE
        .replace("exec sleep 1000000", "trap '' TERM; until [ -e /data/go ]; do sleep 0.2; done")
        .replace("1s", "5m");
    cluster.stack_ok(&["deploy", &cluster.file("shop.yml", &stuck)]);
    cluster.stack_ok(&["node", "activate", to]);
    begin_move(&cluster, to);
    assert!(crate::standalone::docker(&cluster, to, &["volume", "create", "shop_rows"]).status.success());
    std::fs::write(data(&cluster, to).join("row"), "1").expect("written");
    std::fs::write(data(&cluster, from).join("go"), "").expect("written");
    cluster.wait("the cleanup", || {
        let volume = volume(&cluster);
        let is_marked = volume["copies"].as_array().expect("copies").iter().any(|copy| copy["state"] == "outdated");
        if volume["moving"].is_null() && !is_marked { Ok(()) } else { Err(volume) }
    });
    assert!(data(&cluster, to).join("row").exists());
    cluster.down();
}

#[test]
fn a_drain_reports_the_first_write_of_a_replica_that_has_a_successor() {
    let cluster = crate::cluster(3, 1, &[]);
    std::fs::create_dir(cluster.scratch().join("site")).expect("created");
    let _ = cluster.file("site/index.html", "shipped");
    let file = r#"name: shop
services:
  web:
    image: busybox:test
    command: [sh, -c, "trap 'echo saved >/site/dump; exit 0' TERM; sleep 9999 & wait"]
    volumes: [./site:/site]
    deploy: {replicas: 2, placement: {max_replicas_per_node: 1}, update_config: {order: start-first}}
"#;
    cluster.stack_ok(&["deploy", &cluster.file("shop.yml", file)]);
    let node = cluster.wait_ready("shop/web", 2)[0]["node"].as_str().expect("a node").to_owned();
    let drain = cluster.stack(&["node", "drain", &node, "--move-volumes", "--wait"]);
    let output = String::from_utf8_lossy(&drain.stderr);
    assert!(drain.status.code() == Some(4) && output.contains("keeps its own copy of volume shop_site"), "{output}");
    cluster.wait("a report of the copy", || {
        let status = String::from_utf8_lossy(&cluster.stack(&["status"]).stdout).into_owned();
        status.lines().any(|line| line.contains("shop_site") && line.contains(&node)).then_some(()).ok_or(status)
    });
    cluster.down();
}
