//! Permanent loss of controllers: recovery on a survivor, cluster backups, and rejoining hosts.

use std::collections::BTreeSet;

use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, text};

use crate::commands::{on, on_ok};
use crate::{failover_cluster, web};

fn address(cluster: &NamespacedCluster, host: &str) -> String {
    format!("{}:4600", cluster.host(host).address)
}

/// Tasks with their processes.
fn processes(tasks: &[Value]) -> BTreeSet<(String, String)> {
    tasks.iter().map(|task| (task["id"].to_string(), task["pid"].to_string())).collect()
}

/// Repeats a command on a host until it succeeds.
fn on_soon(cluster: &NamespacedCluster, host: &str, arguments: &[&str]) -> String {
    cluster.wait(&arguments.join(" "), || {
        let output = on(cluster, host, arguments);
        if output.status.success() {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        } else {
            Err(text(&output))
        }
    })
}

#[test]
fn surviving_controller_recovers_and_the_others_rejoin_as_new() {
    let cluster = failover_cluster(3, 3, &[]);
    let file = cluster.file("shop.yml", &web(3, "one"));
    cluster.stack_ok(&["deploy", &file]);
    let before = cluster.wait_ready("shop/web", 3);
    let rejected = on(&cluster, "node3", &["cluster", "recover", "--yes"]);
    assert!(text(&rejected).contains("nothing to recover"), "{}", text(&rejected));

    cluster.dev(&["kill", "node1"]);
    cluster.dev(&["kill", "node2"]);
    let message = cluster.wait("recovery", || {
        let output = on(&cluster, "node3", &["cluster", "recover", "--yes"]);
        if output.status.success() { Ok(text(&output)) } else { Err(text(&output)) }
    });
    assert!(message.contains("node1") && message.contains("silent") && message.contains("1 stacks"), "{message}");
    on_ok(&cluster, "node3", &["node", "label", "node3", "after=yes"]);
    // The survivor keeps its own containers.
    let survivor =
        |tasks: &[Value]| -> Vec<Value> { tasks.iter().filter(|task| task["node"] == "node3").cloned().collect() };
    let after: Vec<Value> =
        serde_json::from_str(&on_soon(&cluster, "node3", &["ps", "--format", "json"])).expect("JSON");
    assert!(processes(&after).is_superset(&processes(&survivor(&before))), "{after:#?}");

    // The dead controllers are a quorum of the previous group, but are rejected.
    for host in ["node1", "node2"] {
        cluster.dev(&["restart", host]);
    }
    for host in ["node1", "node2"] {
        cluster.wait("refusal", || {
            let message = text(&on(&cluster, host, &["node", "ls"]));
            if message.contains("recovered without") && message.contains("stack cluster join") {
                Ok(())
            } else {
                Err(message)
            }
        });
    }
    let token = on_ok(&cluster, "node3", &["cluster", "token", "controller", "--quiet"]);
    let file = cluster.file("token", &token);
    for host in ["node1", "node2"] {
        on_ok(&cluster, host, &["cluster", "join", "--token-file", &file, &address(&cluster, "node3")]);
    }
    cluster.wait("three votes", || {
        let view: Value = serde_json::from_str(&on_soon(&cluster, "node1", &["cluster", "info", "--format", "json"]))
            .map_err(|error| error.to_string())?;
        let votes =
            view["controllers"].as_array().map_or(0, |all| all.iter().filter(|one| one["voter"] == true).count());
        if votes == 3 { Ok(()) } else { Err(view.to_string()) }
    });
    // The operator's context knows all of them again.
    cluster.wait_ready("shop/web", 3);
    let node: Value = serde_json::from_str(&cluster.stack_ok(&["inspect", "node3"])).expect("JSON");
    assert_eq!(node["labels"]["after"], "yes");
    cluster.down();
}

#[test]
fn backup_restores_a_cluster_on_another_host_without_stopping_containers() {
    let cluster = failover_cluster(3, 1, &[]);
    let file = cluster.file("shop.yml", &web(2, "one"));
    cluster.stack_ok(&["node", "label", "node2", "kept=yes"]);
    let secret = cluster.file("secret", "open-sesame");
    cluster.stack_ok(&["secret", "create", "by-hand", &secret]);
    cluster.stack_ok(&["deploy", &file]);
    cluster.wait_ready("shop/web", 2);
    let passphrase = cluster.file("passphrase", "correct horse\n");
    let backup = cluster.scratch().join("backup.age").display().to_string();
    let arguments = ["cluster", "backup", &backup, "--passphrase-file", &passphrase];
    cluster.stack_ok(&arguments);
    let content = std::fs::read(&backup).expect("a backup");
    assert!(content.starts_with(b"age-encryption.org/v1") && !content.windows(11).any(|part| part == b"open-sesame"));

    // The only controller is lost permanently. Another host restores the backup at a different address.
    let here =
        |tasks: &[Value]| -> Vec<Value> { tasks.iter().filter(|task| task["node"] == "node2").cloned().collect() };
    let before = processes(&here(&cluster.tasks("shop/web")));
    cluster.dev(&["kill", "node1"]);
    on_ok(&cluster, "node3", &["cluster", "leave", "--force"]);
    let wrong = cluster.file("wrong", "incorrect");
    let rejected = on(&cluster, "node3", &["cluster", "restore", &backup, "--passphrase-file", &wrong]);
    assert!(text(&rejected).contains("a different key or passphrase"), "{}", text(&rejected));
    on_ok(&cluster, "node3", &["cluster", "restore", &backup, "--passphrase-file", &passphrase]);
    let token = on_ok(&cluster, "node3", &["cluster", "token", "worker", "--quiet"]);
    let file = cluster.file("token", &token);
    on_ok(&cluster, "node2", &["cluster", "join", "--token-file", &file, &address(&cluster, "node3")]);
    // The restoring host has replaced its previous membership.
    assert!(!on_ok(&cluster, "node3", &["node", "ls"]).contains("node3-2"));
    on_ok(&cluster, "node3", &["node", "rm", "--force", "node1"]);

    let nodes: Value = cluster.wait("a known host", || {
        let view: Value = serde_json::from_str(&on_soon(&cluster, "node3", &["node", "ls", "--format", "json"]))
            .map_err(|error| error.to_string())?;
        let is_ready = |one: &Value| one["name"] == "node2" && one["readiness"] == "ready";
        if view.as_array().is_some_and(|all| all.iter().any(is_ready)) { Ok(view) } else { Err(view.to_string()) }
    });
    let node2 = nodes.as_array().and_then(|all| all.iter().find(|one| one["name"] == "node2")).expect("node2");
    assert_eq!(node2["labels"]["kept"], "yes");
    assert!(on_ok(&cluster, "node3", &["secret", "ls"]).contains("by-hand"));
    let tasks: Vec<Value> = cluster.wait("two tasks", || {
        let all: Vec<Value> =
            serde_json::from_str(&on_soon(&cluster, "node3", &["ps", "--format", "json"])).expect("JSON");
        let ready: Vec<Value> =
            all.iter().filter(|task| task["service"] == "shop/web" && task["ready"] == true).cloned().collect();
        if ready.len() == 2 { Ok(ready) } else { Err(all) }
    });
    assert!(processes(&tasks).is_superset(&before), "{before:?} {tasks:#?}\n{}", cluster.logs());
    cluster.down();
}

#[test]
fn backup_alone_restores_twenty_stacks_on_new_hosts() {
    let cluster = failover_cluster(3, 3, &[]);
    let names: Vec<String> = (1..=20).map(|number| format!("app{number}")).collect();
    let service = "{image: 'busybox:test', command: sleep 100000, secrets: [key]}";
    let file = cluster.file("app.yml", &format!("services: {{web: {service}}}\nsecrets: {{key: {{file: key}}}}\n"));
    for name in &names {
        let _ = cluster.file("key", &format!("key of {name}"));
        cluster.stack_ok(&["deploy", "--detach", "-c", &file, name]);
    }
    let passphrase = cluster.file("passphrase", "correct horse\n");
    cluster.stack_ok(&["cluster", "backup", "backup.age", "--passphrase-file", &passphrase]);
    let lost = cluster.json(&["node", "ls"]);

    for host in ["node1", "node2", "node3"] {
        crate::commands::wipe(&cluster, host);
    }
    on_ok(&cluster, "node2", &["cluster", "restore", "backup.age", "--passphrase-file", &passphrase]);
    let token = cluster.file("token", &on_ok(&cluster, "node2", &["cluster", "token", "controller", "--quiet"]));
    // The rebuilt host has replaced its previous node.
    for node in lost.as_array().expect("nodes").iter().filter(|node| node["name"] != "node2") {
        on_ok(&cluster, "node2", &["node", "rm", "--force", node["id"].as_str().expect("an id")]);
    }
    // The backup contains no images, and no registry has this one.
    let image = stack_testenv::root::busybox_tar_file(cluster.scratch());
    on_soon(&cluster, "node2", &["image", "import", image.to_str().expect("UTF-8"), "busybox:test"]);
    for host in ["node1", "node3"] {
        on_ok(&cluster, host, &["cluster", "join", "--token-file", &token, &address(&cluster, "node2")]);
    }
    // The operator's context is still valid.
    for name in &names {
        cluster.wait(&format!("the secret of {name}"), || {
            let read = cluster.stack(&["exec", name, "cat", "/run/secrets/key"]);
            if read.stdout == format!("key of {name}").as_bytes() {
                Ok(())
            } else {
                Err(text(&cluster.stack(&["ps", name])))
            }
        });
    }
    cluster.down();
}

#[test]
fn a_host_that_leaves_while_its_daemon_starts_can_join_again() {
    let cluster = crate::cluster(3, 3, &[]);
    cluster.dev(&["kill", "node3"]);
    cluster.wait("the removal", || {
        let output = cluster.stack(&["node", "rm", "--force", "node3"]);
        output.status.success().then_some(()).ok_or(text(&output))
    });
    let token = cluster.file("token", &cluster.stack_ok(&["cluster", "token", "worker", "--quiet"]));
    cluster.dev(&["restart", "node3"]);
    on_ok(&cluster, "node3", &["cluster", "leave", "--force"]);
    let (own, first) = (address(&cluster, "node3"), address(&cluster, "node1"));
    on_soon(&cluster, "node3", &["cluster", "join", "--token-file", &token, "--advertise", &own, &first]);
    cluster.down();
}

#[test]
fn a_host_that_has_lost_its_identity_joins_as_a_new_one() {
    let cluster = crate::cluster(2, 1, &[]);
    let project = "name: shop\nservices: {web: {image: 'busybox:test', command: [sleep, '9999'], init: true, deploy: {mode: global}}}";
    cluster.stack_ok(&["deploy", &cluster.file("app.yml", project), "--stable", "0s"]);
    let token = cluster.file("token", &cluster.stack_ok(&["cluster", "token", "worker", "--quiet"]));
    cluster.dev(&["kill", "node2"]);
    std::fs::remove_file(cluster.host_directory("node2").join("state/identity.json")).unwrap();
    cluster.stack_ok(&["node", "rm", "--force", "node2"]);
    cluster.dev(&["restart", "node2"]);
    let (own, first) = (address(&cluster, "node2"), address(&cluster, "node1"));
    on_ok(&cluster, "node2", &["cluster", "join", "--token-file", &token, "--advertise", &own, &first]);
    cluster.wait_ready("shop/web", 2);
    cluster.down();
}

#[test]
fn a_controller_that_has_lost_its_identity_keeps_its_log() {
    let cluster = crate::cluster(1, 1, &[]);
    cluster.stack_ok(&["secret", "create", "only-here", &cluster.file("secret", "text")]);
    let file = cluster.host_directory("node1").join("state/identity.json");
    cluster.dev(&["kill", "node1"]);
    let identity = std::fs::read(&file).unwrap();
    std::fs::remove_file(&file).unwrap();
    cluster.dev(&["restart", "node1"]);
    let init = on(&cluster, "node1", &["cluster", "init", "--advertise", &address(&cluster, "node1")]);
    assert!(!init.status.success() && text(&init).contains("may be the only copy"), "{}", text(&init));
    cluster.dev(&["kill", "node1"]);
    std::fs::write(&file, identity).unwrap();
    cluster.dev(&["restart", "node1"]);
    cluster.wait("the secret", || {
        let secrets = text(&cluster.stack(&["secret", "ls"]));
        if secrets.contains("only-here") { Ok(()) } else { Err(secrets) }
    });
    cluster.down();
}

/// Replaces the Raft log of node1 by the one that it had before `change`, and waits until that is reported.
fn lose_entries(cluster: &NamespacedCluster, is_recorded: bool, change: impl FnOnce()) {
    let files = std::fs::read_dir(cluster.host_directory("node1").join("state")).unwrap().map(Result::unwrap);
    let raft = files.into_iter().find(|file| file.file_name().to_string_lossy().starts_with("raft-")).unwrap().path();
    let (segment, applied) = (raft.join("log/00000000000000000001.log"), raft.join("applied"));
    let earlier = std::fs::read(&segment).unwrap();
    change();
    let info: Value = serde_json::from_str(&on_ok(cluster, "node1", &["cluster", "info", "--format", "json"])).unwrap();
    cluster.wait("the record", || {
        let recorded = std::fs::read_to_string(&applied).unwrap();
        if recorded.split(' ').next().unwrap().parse().ok() >= Some(info["revision"].as_u64().unwrap()) {
            Ok(())
        } else {
            Err(recorded)
        }
    });
    cluster.dev(&["kill", "node1"]);
    std::fs::write(&segment, earlier).unwrap();
    if !is_recorded {
        std::fs::remove_file(&applied).unwrap();
    }
    cluster.dev(&["restart", "node1"]);
    cluster.wait("the refusal", || {
        let status = on(cluster, "node1", &["status"]);
        assert!(!status.status.success(), "{}", text(&status));
        if text(&status).contains("has lost entries") { Ok(()) } else { Err(text(&status)) }
    });
}

#[test]
fn the_only_controller_rejects_a_log_that_has_lost_entries_until_it_is_recovered() {
    let cluster = crate::cluster(2, 1, &[]);
    let file = cluster.file("shop.yml", &web(2, "one"));
    cluster.stack_ok(&["deploy", &file]);
    // Earlier releases record no revision, but the assignment of the host has one.
    let mut before = Vec::new();
    lose_entries(&cluster, false, || {
        cluster.stack_ok(&["deploy", &cluster.file("shop.yml", &web(2, "two"))]);
        before = cluster.wait_ready("shop/web", 2);
    });
    on_ok(&cluster, "node1", &["cluster", "recover", "--yes"]);
    let newer = before.iter().find(|task| task["node"] == "node2").unwrap();
    cluster.wait("the newer task", || {
        let tasks = cluster.wait_ready("shop/web", 2);
        if tasks.iter().any(|task| task["pid"] == newer["pid"]) { Ok(()) } else { Err(format!("{tasks:#?}")) }
    });
    cluster.stack_ok(&["deploy", &file]);

    // No assignment shows this change.
    lose_entries(&cluster, true, || drop(cluster.stack_ok(&["secret", "create", "lost", &file])));
    on_ok(&cluster, "node1", &["cluster", "leave", "--force"]);
    cluster.down();
}
