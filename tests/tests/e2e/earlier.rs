//! Upgrades a cluster host by host from a released commit. `scripts/build-releases` builds those.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, Shape, programs, text};
use stack_testenv::root::busybox_tar_file;

use crate::web;

/// A wrapper that starts the earlier daemon, or the current one on upgraded hosts.
fn chooser(directory: &Path, earlier: &Path) -> PathBuf {
    let program = directory.join("stackd");
    let (marks, present, earlier) = (directory.display(), programs(), earlier.display());
    let script = format!(
        "#!/bin/sh\nfor argument; do case $argument in *node[0-9]*) host=${{argument##*/dev/}} host=${{host%%/*}};; esac; done\n\
         from={earlier}\n[ -e {marks}/\"$host\" ] && from={}\nexec $from/stackd --shim $from/stack-shim \"$@\"\n",
        present.display()
    );
    std::fs::write(&program, script).expect("written");
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).expect("executable");
    program
}

fn leader(cluster: &NamespacedCluster) -> String {
    cluster.wait("a leader", || {
        let nodes = cluster.json(&["node", "ls"]);
        let leader = nodes.as_array().and_then(|all| all.iter().find(|one| one["leader"] == true).cloned());
        leader.and_then(|leader| Some(leader["name"].as_str()?.to_owned())).ok_or(nodes)
    })
}

/// Deploys a version, kills the leader, and deploys another one.
fn works(cluster: &NamespacedCluster, round: &str) {
    let deploy = |greeting: &str| {
        let file = cluster.file("shop.yml", &web(3, greeting));
        cluster.wait("a deploy", || {
            let output = cluster.stack(&["deploy", &file]);
            if output.status.success() { Ok(()) } else { Err(text(&output)) }
        });
        cluster.wait_ready("shop/web", 3);
    };
    deploy(&format!("{round} one"));
    let lost = leader(cluster);
    cluster.dev(&["kill", &lost]);
    cluster.wait("another leader", || {
        let now = cluster.json(&["node", "ls"]);
        let is_it = |one: &Value| one["leader"] == true && one["name"] != lost.as_str();
        if now.as_array().is_some_and(|all| all.iter().any(is_it)) { Ok(()) } else { Err(now) }
    });
    cluster.wait_ready("shop/web", 3);
    deploy(&format!("{round} two"));
    cluster.dev(&["restart", &lost]);
    cluster.wait("all hosts", || {
        let nodes = cluster.json(&["node", "ls"]);
        let is_ready = |one: &Value| one["readiness"] == "ready";
        if nodes.as_array().is_some_and(|all| all.iter().all(is_ready)) { Ok(()) } else { Err(nodes) }
    });
}

#[test]
fn a_cluster_of_53aeeb5_is_updated_host_by_host() {
    update_host_by_host("53aeeb5", 0);
}

#[test]
fn a_cluster_of_859bf71_is_updated_host_by_host() {
    update_host_by_host("859bf71", 7);
}

fn released_client(cluster: &NamespacedCluster, earlier: &Path, arguments: &[&str]) {
    let mut command = Command::new(earlier.join("stack"));
    command.args(arguments).env("STACK_CONFIG_DIR", cluster.scratch().join("config"));
    let output = command.current_dir(cluster.scratch()).output().expect("the released client runs");
    assert!(output.status.success(), "stack {arguments:?}: {}", text(&output));
}

/// The client of a released commit works with this cluster.
fn released_client_works(cluster: &NamespacedCluster, earlier: &Path) {
    let file = cluster.file("shop.yml", &web(2, "released client"));
    for arguments in [&["deploy", &file][..], &["ps"], &["services"], &["node", "ls"], &["logs", "shop/web"]] {
        released_client(cluster, earlier, arguments);
    }
    cluster.wait_ready("shop/web", 2);
}

/// The released daemon has issued the certificate of the current context.
fn released_context_is_an_admin_until_revoked(cluster: &NamespacedCluster) {
    cluster.stack_ok(&["cluster", "rotate-ca"]);
    cluster.wait_ready("shop/web", 2);
    let caller = cluster.json(&["user", "whoami"]);
    crate::commands::on_ok(cluster, "node1", &["user", "rm", caller["name"].as_str().expect("a name")]);
    cluster.wait("the revocation", || {
        Some(text(&cluster.stack(&["ls"]))).filter(|printed| printed.contains("revoked")).ok_or(())
    });
}

/// Three controllers of a release. `directory` has the marks of [`upgrade`].
fn released_cluster(directory: &Path, earlier: &Path) -> NamespacedCluster {
    released_hosts(directory, earlier, 3, 3)
}

fn released_hosts(directory: &Path, earlier: &Path, nodes: u8, controllers: u8) -> NamespacedCluster {
    let flags = vec!["--stackd".to_owned(), chooser(directory, earlier).display().to_string()];
    let cluster = NamespacedCluster::up(&Shape { nodes, controllers, flags });
    let tar = busybox_tar_file(cluster.scratch());
    cluster.stack_ok(&["image", "import", tar.to_str().expect("UTF-8"), "busybox:test"]);
    cluster
}

fn upgrade(cluster: &NamespacedCluster, directory: &Path, host: &str) {
    std::fs::write(directory.join(host), "").expect("written");
    cluster.dev(&["restart", host, "--daemon"]);
}

fn protocols(cluster: &NamespacedCluster) -> Vec<u64> {
    let nodes = cluster.json(&["node", "ls"]);
    let protocol = |one: &Value| one["description"]["protocol"].as_u64().unwrap_or(0);
    nodes.as_array().into_iter().flatten().map(protocol).collect()
}

/// `protocol` is the version that hosts of the release report.
fn update_host_by_host(release: &str, protocol: u64) {
    let earlier = stack_testenv::tool(&format!("releases/{release}"));
    let directory = tempfile::tempdir().expect("a directory");
    let cluster = released_cluster(directory.path(), &earlier);
    assert_eq!(protocols(&cluster), [protocol; 3]);
    works(&cluster, "before");
    for host in ["node1", "node2", "node3"] {
        upgrade(&cluster, directory.path(), host);
        works(&cluster, host);
    }
    // A host that registered with an earlier leader reports its capabilities to the new one.
    cluster.wait("the release of each host", || {
        let protocols = protocols(&cluster);
        if protocols.iter().all(|now| *now >= 6 && *now > protocol) { Ok(()) } else { Err(protocols) }
    });
    // Features of the current release work now.
    cluster.stack_ok(&["cluster", "confirm-upgrade"]);
    released_client_works(&cluster, &earlier);
    released_context_is_an_admin_until_revoked(&cluster);
    cluster.down();
}

/// Each service has one kind of storage at `/data`.
const KINDS: [&str; 6] = ["anonymous", "named", "path", "relative", "replica", "standby"];

/// Appends a row in each service, and expects all earlier ones.
fn append_row(cluster: &NamespacedCluster, rows: &mut String, row: &str) {
    rows.push_str(&format!("{row}\n"));
    let script = format!("grep -qx {row} /data/rows || echo {row} >>/data/rows; cat /data/rows");
    for kind in KINDS {
        let found = cluster.wait("a task", || {
            let output = cluster.stack(&["exec", &format!("shop/{kind}"), "--", "sh", "-c", &script]);
            if output.status.success() { Ok(output.stdout) } else { Err(text(&output)) }
        });
        assert_eq!(String::from_utf8_lossy(&found), *rows, "{kind}");
    }
}

#[test]
fn a_cluster_of_03857fe8_keeps_its_rows_in_all_kinds_of_volumes() {
    let earlier = stack_testenv::tool("releases/03857fe8");
    let directory = tempfile::tempdir().expect("a directory");
    let cluster = released_cluster(directory.path(), &earlier);
    assert_eq!(protocols(&cluster), [14; 3]);
    let path = cluster.scratch().join("path");
    std::fs::create_dir(&path).expect("created");
    std::fs::create_dir(cluster.scratch().join("site")).expect("created");
    let _ = cluster.file("site/index.html", "shipped");
    let project = format!(
        "name: shop
x-base: &base {{image: 'busybox:test', command: [sleep, '9999'], stop_grace_period: 0s}}
services:
  anonymous: {{<<: *base, volumes: [/data]}}
  named: {{<<: *base, volumes: ['named:/data']}}
  path: {{<<: *base, volumes: ['{}:/data']}}
  relative: {{<<: *base, volumes: ['./site:/data']}}
  replica: {{<<: *base, volumes: ['replica:/data']}}
  standby: {{<<: *base, volumes: ['standby:/data']}}
volumes: {{named: {{}}, replica: {{x-stack-per-replica: true}}, standby: {{x-stack-standby: {{every: 2s}}}}}}
",
        path.display()
    );
    let file = cluster.file("shop.yml", &project);
    released_client(&cluster, &earlier, &["deploy", &file]);
    let succeeds = |arguments: &[&str]| {
        cluster.wait("a command", || {
            let output = cluster.stack(arguments);
            if output.status.success() { Ok(()) } else { Err(text(&output)) }
        });
    };
    let mut rows = String::new();
    append_row(&cluster, &mut rows, "released");
    for host in ["node1", "node2", "node3"] {
        upgrade(&cluster, directory.path(), host);
        append_row(&cluster, &mut rows, host);
        succeeds(&["restart", "shop"]);
        append_row(&cluster, &mut rows, &format!("{host}-restarted"));
    }
    cluster.wait("the release of each host", || {
        Some(protocols(&cluster)).filter(|all| all.len() == 3 && !all.contains(&14)).ok_or(())
    });
    cluster.stack_ok(&["cluster", "confirm-upgrade"]);
    let output = cluster.stack(&["deploy", &file]);
    assert!(output.status.success() && !text(&output).contains("DATA WARNING"), "{}", text(&output));
    for host in ["node1", "node2", "node3"] {
        cluster.stack_ok(&["node", "drain", host]);
        if cluster.wait_ready("shop/path", 1)[0]["node"] == host {
            // All hosts of a test see the same files there.
            cluster.stack_ok(&["volume", "forget", path.to_str().expect("UTF-8")]);
        }
        cluster.stack_ok(&["node", "drain", host, "--move-volumes", "--wait"]);
        cluster.stack_ok(&["node", "activate", host]);
        append_row(&cluster, &mut rows, &format!("{host}-drained"));
    }
    cluster.down();
}

#[test]
fn a_cluster_of_03857fe8_keeps_its_history_lock_grants_and_alerts_in_a_paused_rollout() {
    let earlier = stack_testenv::tool("releases/03857fe8");
    let directory = tempfile::tempdir().expect("a directory");
    let cluster = released_cluster(directory.path(), &earlier);
    let released = |line: &str| released_client(&cluster, &earlier, &line.split(' ').collect::<Vec<_>>());
    let file = |name: &str, keys: &str| {
        let service = format!("{{image: 'busybox:test', stop_grace_period: 0s, {keys}}}");
        cluster.file("app.yml", &format!("name: {name}\nservices: {{web: {service}}}"))
    };
    let shop = |version: u8, delay: &str| {
        let deploy = format!("{{replicas: 3, update_config: {{parallelism: 1, monitor: 0s, delay: {delay}}}}}");
        file("shop", &format!("command: [sleep, '9999'], environment: {{VERSION: '{version}'}}, deploy: {deploy}"))
    };
    let wait_for_versions = |expected: &str| {
        cluster.wait(expected, || {
            let exec = |slot| cluster.stack(&["exec", &format!("shop/web.{slot}"), "--", "sh", "-c", "echo $VERSION"]);
            let mut found = [1, 2, 3].map(|slot| String::from_utf8_lossy(&exec(slot).stdout).trim().to_owned());
            found.sort();
            (found.join(" ") == expected).then_some(()).ok_or(found)
        });
    };
    released("alert set --delay 2s");
    released("token create ci --role deployer --stack shop --allow port:8080");
    released(&format!(
        "deploy --detach {}",
        file("api", "command: [sleep, '9999'], deploy: {placement: {constraints: [node.labels.a==b]}}")
    ));
    released(&format!("deploy {}", shop(1, "0s")));
    released(&format!("deploy {}", shop(2, "0s")));
    released(&format!("deploy --detach {}", shop(3, "1h")));
    wait_for_versions("2 2 3");
    released("rollout pause shop");
    released("lock shop -m upgrade");
    let open_alerts = || {
        let all = cluster.json(&["alert", "ls"])["open"].as_array().cloned().unwrap_or_default();
        all.into_iter()
            .filter(|alert| alert["problem"]["stack"] == "api")
            .map(|alert| alert["id"].clone())
            .collect::<Vec<_>>()
    };
    cluster.wait("an alert", || open_alerts().pop().ok_or_else(|| cluster.json(&["alert", "ls"])));
    let stored = || (cluster.json(&["history", "shop"]), cluster.json(&["token", "ls"]), open_alerts());
    let before = stored();
    for host in ["node1", "node2", "node3"] {
        upgrade(&cluster, directory.path(), host);
        wait_for_versions("2 2 3");
        assert_eq!(stored(), before, "after {host}");
    }
    cluster.wait("the release of each host", || {
        Some(protocols(&cluster)).filter(|all| all.len() == 3 && !all.contains(&14)).ok_or(())
    });
    assert_eq!(stored(), before);
    assert!(text(&cluster.stack(&["rollback", "shop"])).contains("upgrade"));
    cluster.stack_ok(&["unlock", "shop"]);
    for _ in 0..2 {
        cluster.stack_ok(&["rollout", "abort", "shop"]);
        wait_for_versions("2 2 2");
    }
    cluster.down();
}

#[test]
fn a_failed_move_spares_the_own_copy_of_a_target_of_03857fe8() {
    let directory = tempfile::tempdir().expect("a directory");
    let cluster = released_hosts(directory.path(), &stack_testenv::tool("releases/03857fe8"), 2, 1);
    upgrade(&cluster, directory.path(), "node1");
    cluster.wait("the upgrade", || protocols(&cluster).contains(&15).then_some(()).ok_or("not yet"));
    crate::moves::fail_move_to_own_copy(cluster);
}
