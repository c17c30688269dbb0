//! Copies that no single writer has claimed: those of several replicas, of global services, and new anonymous volumes.

use std::fs;

use stack_testenv::namespaced::{NamespacedCluster, text};

use crate::standby::{now, wait_for_standby};
use crate::storage::{
    deploy, follow, host_of, must, other_worker, project, shell, wait_for_readiness, wait_for_volume,
};
use crate::{cluster, failover_cluster};

const WORKERS: [&str; 2] = ["node2", "node3"];
const ON_WORKERS: &str = "constraints: [node.role == worker]";

fn deploy_with(cluster: &NamespacedCluster, policy: &str) {
    deploy(cluster, &[("db", &format!("volumes: ['rows:/data'], deploy: {{{policy}}}"))]);
}

/// Runs `shop/db` on both workers, and writes the name of each into its copy.
fn deploy_on_each_worker(cluster: &NamespacedCluster, policy: &str) {
    deploy_with(cluster, policy);
    for host in WORKERS {
        fs::write(rows_file(cluster, host), host).unwrap();
    }
}

fn replicas() -> String {
    format!("replicas: 2, placement: {{max_replicas_per_node: 1, {ON_WORKERS}}}")
}

fn global() -> String {
    format!("mode: global, placement: {{{ON_WORKERS}}}")
}

fn rows_file(cluster: &NamespacedCluster, host: &str) -> std::path::PathBuf {
    cluster.host_directory(host).join("state/volumes/shop_rows/_data/rows")
}

#[test]
fn the_restore_of_one_copy_keeps_the_others() {
    let stop = ["stop", "shop"];
    for (policy, end) in
        [(global(), stop), (replicas(), stop), (replicas(), ["scale", "shop/db=0"]), (replicas(), ["rm", "shop"])]
    {
        let cluster = cluster(3, 1, &[]);
        deploy_on_each_worker(&cluster, &policy);
        let archive = cluster.scratch().join("rows.tar").display().to_string();
        must(&cluster, &["volume", "backup", "shop_rows", &archive, "--node", "node3"]);
        fs::write(rows_file(&cluster, "node3"), "damaged").unwrap();
        must(&cluster, &end);
        if policy == replicas() && end == stop {
            let output = text(&cluster.stack(&["volume", "restore", "shop_rows", &archive, "--node", "node1"]));
            assert!(output.contains("no replica uses a copy on node1"), "{output}");
        }
        let output = text(&cluster.stack(&["volume", "restore", "shop_rows", &archive]));
        assert!(output.contains("has different data on"), "{policy}, {end:?}: {output}");
        let output = must(&cluster, &["volume", "restore", "shop_rows", &archive, "--node", "node3"]);
        assert!(!output.contains("previous data"), "{output}");
        deploy_with(&cluster, &policy);
        must(&cluster, &["volume", "prune", "--yes"]);
        assert_eq!(
            WORKERS.map(|host| fs::read_to_string(rows_file(&cluster, host)).unwrap()),
            WORKERS,
            "{policy}, {end:?}"
        );
        cluster.down();
    }
}

#[test]
fn a_single_replica_gets_a_restored_copy_and_those_of_former_replicas_stay() {
    for count in ["shop/db=0", "shop/db=1"] {
        let cluster = cluster(3, 1, &[]);
        deploy_on_each_worker(&cluster, &replicas());
        wait_for_volume(&cluster, |volume| volume["only_on"].as_array().is_some_and(|hosts| hosts.len() == 2));
        must(&cluster, &["scale", "shop/db=1"]);
        let former = other_worker(&host_of(&cluster, "shop/db"));
        let archive = cluster.scratch().join("rows.tar").display().to_string();
        must(&cluster, &["volume", "backup", "shop_rows", &archive, "--node", former]);
        must(&cluster, &["scale", count]);
        must(&cluster, &["stop", "shop"]);
        must(&cluster, &["volume", "restore", "shop_rows", &archive, "--node", former]);
        must(&cluster, &["start", "shop"]);
        must(&cluster, &["scale", "shop/db=1"]);
        assert_eq!(shell(&cluster, "shop/db", "cat /data/rows"), former);
        must(&cluster, &["volume", "prune", "--yes"]);
        must(&cluster, &["scale", "shop/db=2"]);
        assert_eq!(WORKERS.map(|host| fs::read_to_string(rows_file(&cluster, host)).unwrap()), WORKERS, "{count}");
        cluster.down();
    }
}

#[test]
fn a_copy_that_is_rolled_back_or_gone_is_reported_until_that_is_accepted() {
    for policy in [replicas(), global()] {
        let cluster = failover_cluster(3, 1, &[]);
        deploy_on_each_worker(&cluster, &policy);
        let volume = cluster.host_directory("node3").join("state/volumes/shop_rows");
        let snapshot = fs::read(volume.join("volume.json")).unwrap();
        must(&cluster, &["restart", "shop/db"]);
        let faults: [(&dyn Fn() -> std::io::Result<()>, _); 2] = [
            (&|| fs::write(volume.join("volume.json"), &snapshot), "volume shop_rows on node3 was rolled back"),
            (&|| fs::remove_dir_all(&volume), "node3 has lost its copy of volume shop_rows"),
        ];
        for (fault, problem) in faults {
            assert!(!cluster.stack(&["volume", "forget", "shop_rows", "--node", "node3"]).status.success());
            cluster.dev(&["kill", "node3"]);
            fault().unwrap();
            cluster.dev(&["restart", "node3"]);
            let status = cluster.wait("problem", || {
                let status = text(&cluster.stack(&["status"]));
                if status.contains(problem) { Ok(status) } else { Err(status) }
            });
            cluster.wait_ready("shop/db", 2);
            follow(&cluster, &status, "restores that copy");
            let status = text(&cluster.stack(&["status"]));
            assert!(!status.contains(problem), "{status}");
        }
        assert_eq!(fs::read_to_string(rows_file(&cluster, "node2")).unwrap(), "node2");
        cluster.down();
    }
}

#[test]
fn a_snapshot_from_after_the_start_of_the_only_writer_is_reported() {
    let cluster = failover_cluster(2, 1, &[]);
    let on_worker = format!("deploy: {{placement: {{{ON_WORKERS}}}}}");
    let db = format!("volumes: ['rows:/data', /cache], {on_worker}");
    deploy(&cluster, &[("db", &db)]);
    shell(&cluster, "shop/db", "echo old >/data/rows; echo old >/cache/rows");
    let anonymous =
        wait_for_volume(&cluster, |volume| volume["name"] != "shop_rows" && volume["only_on"][0] == "node2");
    let names = ["shop_rows", anonymous["name"].as_str().unwrap()];
    let records = names.map(|name| cluster.host_directory("node2").join(format!("state/volumes/{name}/volume.json")));
    let snapshots = records.each_ref().map(|path| {
        cluster.wait("a mount count", || {
            let mut record: serde_json::Value = serde_json::from_slice(&fs::read(path).unwrap()).unwrap();
            record.as_object_mut().unwrap().remove("mounts").map(|_| record.to_string()).ok_or(record.to_string())
        })
    });
    // The host reports the counts with this task at the latest.
    deploy(&cluster, &[("db", &db), ("other", &on_worker)]);
    cluster.dev(&["kill", "node2"]);
    records.iter().zip(snapshots).for_each(|(path, snapshot)| fs::write(path, snapshot).unwrap());
    cluster.dev(&["restart", "node2"]);
    for name in names {
        let problem = format!("volume {name} on node2 was rolled back");
        cluster.wait("problem", || {
            let status = text(&cluster.stack(&["status"]));
            status.contains(&problem).then_some(()).ok_or(status)
        });
        must(&cluster, &["volume", "forget", name, "--node", "node2"]);
        assert!(!text(&cluster.stack(&["status"])).contains(&problem));
    }
    must(&cluster, &["restart", "shop/db"]);
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows /cache/rows"), "old old");
    cluster.down();
}

#[test]
fn a_drain_fails_if_its_host_dies_before_an_anonymous_volume_has_moved() {
    let cluster = cluster(3, 1, &["--set", "node_timeout=15s", "--set", "slow_node_timeout=0s"]);
    deploy(&cluster, &[("db", "volumes: ['/data']")]);
    shell(&cluster, "shop/db", "echo precious >/data/rows");
    let host = host_of(&cluster, "shop/db");
    let volume = wait_for_volume(&cluster, |volume| volume["only_on"][0] == host);
    cluster.dev(&["pause", &host]);
    let output = cluster.stack(&["node", "drain", &host, "--wait"]);
    let message = format!("without their anonymous volumes: {}", volume["name"].as_str().unwrap());
    assert!(!output.status.success() && text(&output).contains(&message), "{}", text(&output));
    cluster.down();
}

#[test]
fn the_first_task_waits_for_its_vanished_anonymous_volume() {
    let cluster = failover_cluster(2, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['/data']")]);
    shell(&cluster, "shop/db", "echo precious >/data/rows");
    let volume = wait_for_volume(&cluster, |volume| volume["only_on"][0] == "node2");
    let (name, state) = (volume["name"].as_str().unwrap(), cluster.host_directory("node2").join("state"));
    cluster.wait("the claim", || {
        let assignment = fs::read_to_string(state.join("agent/assignment.json")).unwrap();
        assignment.contains(&format!(r#""expected":{{"{name}""#)).then_some(()).ok_or(assignment)
    });
    cluster.dev(&["kill", "node2"]);
    fs::remove_dir_all(state.join("volumes").join(name)).unwrap();
    cluster.dev(&["restart", "node2"]);
    cluster.wait("problem", || {
        let status = text(&cluster.stack(&["status"]));
        status.contains("is missing on this host").then_some(()).ok_or(status)
    });
    assert!(!state.join("volumes").join(name).exists());
    must(&cluster, &["volume", "forget", name]);
    cluster.wait_ready("shop/db", 1);
    cluster.down();
}

#[test]
fn a_promotion_names_the_kept_copy_that_it_sets_aside() {
    let cluster = failover_cluster(3, 1, &[]);
    deploy_on_each_worker(&cluster, &format!("replicas: 2, placement: {{{ON_WORKERS}}}"));
    must(&cluster, &["node", "drain", "node3", "--wait"]);
    must(&cluster, &["node", "activate", "node3"]);
    let file = project(&cluster, &[("db", "volumes: ['rows:/data']")]);
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("rows: {}", "rows: {x-stack-standby: {every: 1s}}"))
        .unwrap();
    must(&cluster, &["deploy", &file, "--stable", "0s"]);
    let standby = wait_for_standby(&cluster, "shop_rows", now());
    cluster.dev(&["kill", other_worker(&standby)]);
    wait_for_readiness(&cluster, other_worker(&standby), "down");
    let output = must(&cluster, &["volume", "promote", "shop_rows"]);
    assert!(
        output.contains(&format!("DATA WARNING: the kept copy of shop_rows on {standby} is discarded")),
        "{output}"
    );
    cluster.down();
}

#[test]
fn volumes_with_placeholders_are_guarded_and_named_by_their_real_names() {
    let cluster = failover_cluster(3, 1, &[]);
    let deploy_as = |prefix: &str| {
        let keys = |key: &str, policy: String| format!("volumes: ['{key}:/data'], deploy: {{{policy}}}");
        let file = project(&cluster, &[("db", &keys("rows", replicas())), ("cache", &keys("renamed", global()))]);
        let volumes = "rows: {name: 'X-{{.Task.Slot}}'}, renamed: {name: 'X-{{.Node.Hostname}}'}".replace('X', prefix);
        fs::write(&file, fs::read_to_string(&file).unwrap().replace("rows: {}, renamed: {}", &volumes)).unwrap();
        must(&cluster, &["deploy", &file, "--stable", "0s"])
    };
    deploy_as("old");
    let output = deploy_as("new");
    for part in ["volume old-1, old-2.", "likewise for the other replicas", "volume old-node2, old-node3."] {
        assert!(output.contains(part), "{part}: {output}");
    }
    let output = text(&cluster.stack(&["volume", "move", "new-node2", "--to", "node3"]));
    assert!(output.contains("`shop/cache` mounts it only on node2"), "{output}");
    cluster.dev(&["kill", "node2"]);
    fs::remove_dir_all(cluster.host_directory("node2").join("state/volumes/new-node2")).unwrap();
    cluster.dev(&["restart", "node2"]);
    cluster.wait("problem", || {
        let status = text(&cluster.stack(&["status"]));
        status.contains("node2 has lost its copy of volume new-node2").then_some(()).ok_or(status)
    });
    cluster.down();
}

#[test]
fn a_standby_copy_resumes_after_a_scale_down_and_its_promotion_keeps_the_other_copy() {
    let cluster = failover_cluster(3, 1, &[]);
    let deploy_on = |placement: &str, volume: &str| {
        let keys = format!("volumes: ['rows:/data'], deploy: {{placement: {{max_replicas_per_node: 1, {placement}}}}}");
        let file = project(&cluster, &[("db", &keys)]);
        fs::write(&file, fs::read_to_string(&file).unwrap().replace("rows: {}", volume)).unwrap();
        must(&cluster, &["deploy", &file, "--stable", "0s"])
    };
    for placement in [ON_WORKERS, ""] {
        deploy_on(placement, "rows: {x-stack-standby: {every: 1s}}");
    }
    let home = host_of(&cluster, "shop/db");
    let others = ["node1", other_worker(&home)];
    must(&cluster, &["scale", "shop/db=3"]);
    others.iter().for_each(|host| fs::write(rows_file(&cluster, host), host).unwrap());
    must(&cluster, &["scale", "shop/db=1"]);
    shell(&cluster, "shop/db", "echo precious >/data/rows");
    let standby = wait_for_standby(&cluster, "shop_rows", now());
    cluster.dev(&["kill", &home]);
    wait_for_readiness(&cluster, &home, "down");
    must(&cluster, &["volume", "promote", "shop_rows"]);
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows"), "precious");
    let third = others.into_iter().find(|host| *host != standby).unwrap();
    assert_eq!(wait_for_standby(&cluster, "shop_rows", now()), third);
    assert_eq!(fs::read_to_string(rows_file(&cluster, third)).unwrap(), third);
    assert!(deploy_on("", "rows: {}").contains("loses its `x-stack-standby`"));
    cluster.down();
}

#[test]
fn services_that_are_pinned_apart_keep_their_copies_when_the_other_one_is_restored_or_forgotten() {
    let cluster = failover_cluster(3, 1, &[]);
    let on = |host: &str| placed("", &format!("node.hostname == {host}"));
    let rows = || ["shop/a", "shop/b"].map(|service| shell(&cluster, service, "cat /data/rows"));
    deploy(&cluster, &[("a", &on("node2")), ("b", &on("node3"))]);
    WORKERS.into_iter().for_each(|host| fs::write(rows_file(&cluster, host), host).unwrap());
    let archive = cluster.scratch().join("rows.tar").display().to_string();
    must(&cluster, &["volume", "backup", "shop_rows", &archive, "--node", "node2"]);
    fs::write(rows_file(&cluster, "node2"), "damaged").unwrap();
    must(&cluster, &["stop", "shop"]);
    must(&cluster, &["volume", "restore", "shop_rows", &archive, "--node", "node2"]);
    must(&cluster, &["start", "shop"]);
    assert_eq!(rows(), WORKERS);

    cluster.dev(&["kill", "node2"]);
    wait_for_readiness(&cluster, "node2", "down");
    let output = must(&cluster, &["volume", "forget", "shop_rows"]);
    assert!(output.contains("the data on node3 stays"), "{output}");
    must(&cluster, &["stop", "shop"]);
    cluster.dev(&["restart", "node2"]);
    wait_for_readiness(&cluster, "node2", "ready");
    cluster.wait("the restore of the lost copy", || {
        let output = cluster.stack(&["volume", "restore", "shop_rows", &archive, "--node", "node2"]);
        output.status.success().then_some(()).ok_or_else(|| text(&output))
    });
    must(&cluster, &["start", "shop"]);
    must(&cluster, &["volume", "prune", "--yes"]);
    assert_eq!(rows(), WORKERS);
    cluster.down();
}

fn placed(policy: &str, constraint: &str) -> String {
    format!("volumes: ['rows:/data'], deploy: {{{policy} placement: {{constraints: [{constraint}]}}}}")
}

#[test]
fn a_restore_replaces_the_lost_one_of_two_copies_only_on_a_host_without_one() {
    let cluster = failover_cluster(3, 1, &[]);
    let other = placed("", "node.hostname == node2");
    for constraint in ["node.hostname == node3", "node.hostname != node2"] {
        deploy(&cluster, &[("a", &other), ("b", &placed("", constraint))]);
    }
    let [second, third] = WORKERS.map(|host| {
        let archive = cluster.scratch().join(format!("{host}.tar")).display().to_string();
        fs::write(rows_file(&cluster, host), host).unwrap();
        must(&cluster, &["volume", "backup", "shop_rows", &archive, "--node", host]);
        archive
    });
    cluster.dev(&["kill", "node3"]);
    wait_for_readiness(&cluster, "node3", "down");
    must(&cluster, &["stop", "shop/a"]);
    let output = must(&cluster, &["volume", "restore", "shop_rows", &second, "--node", "node2"]);
    assert!(output.contains("shop/b still waits for its own copy of shop_rows on node3"), "{output}");
    must(&cluster, &["start", "shop/a"]);
    let output = must(&cluster, &["volume", "restore", "shop_rows", &third, "--node", "node1"]);
    assert!(!output.contains("still waits") && output.contains("node3 still has the previous data"), "{output}");
    assert_eq!(["shop/a", "shop/b"].map(|service| shell(&cluster, service, "cat /data/rows")), WORKERS);
    cluster.down();
}

#[test]
fn a_restore_does_not_take_the_only_copy_from_a_service_that_cannot_follow() {
    for policy in ["replicas: 2,", "mode: global,"] {
        let cluster = cluster(2, 1, &[]);
        let bound = placed(policy, "node.hostname == node2");
        for constraint in ["node.hostname == node2", ""] {
            deploy(&cluster, &[("a", &placed("", constraint)), ("b", &bound)]);
        }
        let archive = cluster.scratch().join("rows.tar").display().to_string();
        must(&cluster, &["volume", "backup", "shop_rows", &archive]);
        must(&cluster, &["stop", "shop"]);
        let output = text(&cluster.stack(&["volume", "restore", "shop_rows", &archive, "--node", "node1"]));
        assert!(output.contains("`shop/b` cannot follow volume `shop_rows` from node2 to node1"), "{output}");
        cluster.down();
    }
}

#[test]
fn one_backup_does_not_replace_two_lost_copies() {
    let cluster = failover_cluster(3, 1, &[]);
    let [a, b] = WORKERS.map(|host| placed("", &format!("node.hostname == {host}")));
    deploy(&cluster, &[("a", &a), ("b", &b)]);
    deploy(&cluster, &[("a", &placed("", "node.hostname != node3")), ("b", &placed("", "node.hostname != node2"))]);
    fs::write(rows_file(&cluster, "node2"), "of a").unwrap();
    let archive = cluster.scratch().join("rows.tar").display().to_string();
    must(&cluster, &["volume", "backup", "shop_rows", &archive, "--node", "node2"]);
    for host in WORKERS {
        cluster.dev(&["kill", host]);
    }
    WORKERS.into_iter().for_each(|host| wait_for_readiness(&cluster, host, "down"));
    let restore = ["volume", "restore", "shop_rows", &archive, "--node", "node1"];
    let output = text(&cluster.stack(&restore));
    assert!(output.contains("a backup replaces one copy"), "{output}");
    must(&cluster, &["deploy", "--detach", &project(&cluster, &[("a", &placed("", "")), ("b", &b)])]);
    must(&cluster, &restore);
    cluster.wait_ready("shop/a", 1);
    assert_eq!(shell(&cluster, "shop/a", "cat /data/rows"), "of a");
    cluster.down();
}

/// Deploys a project whose volume has a backup schedule, writes the name of each worker into its copy, and backs those up.
/// Returns the name of the backup of `node2`.
fn deploy_and_back_up(cluster: &NamespacedCluster, services: &[(&str, &str)]) -> String {
    let (path, to) = (project(cluster, services), cluster.scratch().join("backups"));
    let volume = format!("rows: {{x-stack-backup: {{schedule: '0 3 29 2 *', to: {}}}}}", to.display());
    fs::write(&path, fs::read_to_string(&path).unwrap().replace("rows: {}", &volume)).unwrap();
    must(cluster, &["deploy", &path, "--stable", "0s"]);
    WORKERS.into_iter().for_each(|host| fs::write(rows_file(cluster, host), host).unwrap());
    must(cluster, &["backup", "run", "shop_rows"]);
    let mut names = fs::read_dir(to).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.find(|name| name.starts_with("shop_rows.node2-")).unwrap()
}

#[test]
fn one_copy_is_restored_and_moved_while_the_service_of_the_other_keeps_running() {
    let cluster = cluster(3, 1, &[]);
    let on = |host: &str| placed("", &format!("node.hostname == {host}"));
    let rows = || ["shop/a", "shop/b"].map(|service| shell(&cluster, service, "cat /data/rows"));
    let pin =
        |host| must(&cluster, &["deploy", "--detach", &project(&cluster, &[("a", &on(host)), ("b", &on("node3"))])]);
    let backup = deploy_and_back_up(&cluster, &[("a", &on("node2")), ("b", &on("node3"))]);
    // A task that ended there would not start again.
    must(&cluster, &["node", "pause", "node3"]);
    fs::write(rows_file(&cluster, "node2"), "damaged").unwrap();
    must(&cluster, &["backup", "restore", "shop_rows", &backup, "--node", "node2"]);
    assert_eq!(rows(), WORKERS);

    pin("node1");
    must(&cluster, &["volume", "move", "shop_rows", "--to", "node1"]);
    assert_eq!((host_of(&cluster, "shop/a").as_str(), rows()), ("node1", WORKERS.map(String::from)));

    let archive = cluster.scratch().join("rows.tar").display().to_string();
    must(&cluster, &["volume", "backup", "shop_rows", &archive, "--node", "node1"]);
    pin("node2");
    must(&cluster, &["stop", "shop/a"]);
    must(&cluster, &["volume", "restore", "shop_rows", &archive, "--node", "node2"]);
    must(&cluster, &["start", "shop/a"]);
    assert_eq!((host_of(&cluster, "shop/a").as_str(), rows()), ("node2", WORKERS.map(String::from)));
    cluster.down();
}

#[test]
fn a_restore_stops_no_replica_that_could_not_return_to_its_own_host() {
    let cluster = cluster(3, 1, &[]);
    let backup = deploy_and_back_up(&cluster, &[("db", &placed("replicas: 2,", "node.role == worker"))]);
    must(&cluster, &["node", "pause", "node3"]);
    let output = text(&cluster.stack(&["backup", "restore", "shop_rows", &backup, "--node", "node2"]));
    assert!(output.contains("node3 accepts no tasks, so `shop/db` would not start again"), "{output}");
    cluster.down();
}

#[test]
fn a_service_that_was_renamed_while_its_host_is_down_gets_the_restored_copy() {
    let cluster = failover_cluster(3, 1, &[]);
    let [a, b] = WORKERS.map(|host| placed("", &format!("node.hostname == {host}")));
    let backup = deploy_and_back_up(&cluster, &[("a", &a), ("b", &b)]);
    cluster.dev(&["kill", "node2"]);
    wait_for_readiness(&cluster, "node2", "down");
    let renamed = project(&cluster, &[("c", &placed("", "node.hostname != node3")), ("b", &b)]);
    must(&cluster, &["deploy", "--detach", &renamed]);
    let archive = cluster.scratch().join("backups").join(backup).display().to_string();
    must(&cluster, &["volume", "restore", "shop_rows", &archive, "--node", "node1"]);
    assert_eq!(["shop/c", "shop/b"].map(|service| shell(&cluster, service, "cat /data/rows")), WORKERS);
    cluster.down();
}

#[test]
fn a_restore_does_not_stop_replicas_that_are_pinned_apart() {
    let cluster = cluster(3, 1, &[]);
    let (a, b) = (placed("", "node.hostname == node2"), placed("replicas: 2,", "node.hostname == node3"));
    let backup = deploy_and_back_up(&cluster, &[("a", &a), ("b", &b)]);
    must(&cluster, &["node", "pause", "node3"]);
    must(&cluster, &["backup", "restore", "shop_rows", &backup, "--node", "node2"]);
    cluster.wait_ready("shop/b", 2);
    cluster.down();
}

#[test]
fn a_restore_gives_one_of_two_services_a_copy_of_its_own() {
    let cluster = cluster(3, 1, &[]);
    let [a, b] = WORKERS.map(|host| placed("", &format!("node.hostname == {host}")));
    deploy(&cluster, &[("a", &a), ("b", &a)]);
    fs::write(rows_file(&cluster, "node2"), "saved").unwrap();
    let archive = cluster.scratch().join("rows.tar").display().to_string();
    must(&cluster, &["volume", "backup", "shop_rows", &archive]);
    fs::write(rows_file(&cluster, "node2"), "later").unwrap();
    must(&cluster, &["deploy", "--detach", &project(&cluster, &[("a", &a), ("b", &b)])]);
    must(&cluster, &["stop", "shop/b"]);
    must(&cluster, &["volume", "restore", "shop_rows", &archive, "--node", "node3"]);
    must(&cluster, &["start", "shop/b"]);
    assert_eq!(["shop/a", "shop/b"].map(|service| shell(&cluster, service, "cat /data/rows")), ["later", "saved"]);
    cluster.down();
}

#[test]
fn a_renamed_volume_with_several_copies_keeps_them_by_its_name() {
    for other in [placed("", "node.hostname == node3"), placed("mode: global,", "node.role == worker")] {
        let cluster = cluster(3, 1, &[]);
        let own = placed("", "node.hostname == node2");
        deploy(&cluster, &[("a", &own), ("b", &other)]);
        WORKERS.into_iter().for_each(|host| fs::write(rows_file(&cluster, host), host).unwrap());
        let [a, b] = [own, other].map(|keys| keys.replace("rows:", "renamed:"));
        let path = project(&cluster, &[("a", &a), ("b", &b)]);
        cluster.wait("the hint", || {
            let output = text(&cluster.stack(&["plan", &path]));
            output
                .contains("own copy. To use them again, mount a volume with `name: shop_rows`")
                .then_some(())
                .ok_or(output)
        });
        let named = fs::read_to_string(&path).unwrap().replace("rows: {}, renamed: {}", "renamed: {name: shop_rows}");
        must(&cluster, &["deploy", &cluster.file("app.yml", &named), "--stable", "0s"]);
        assert_eq!(shell(&cluster, "shop/a", "cat /data/rows"), "node2");
        cluster.down();
    }
}

#[test]
fn the_copy_of_a_removed_service_is_not_offered_in_the_place_of_another() {
    let cluster = cluster(3, 1, &[]);
    let [a, b] = WORKERS.map(|host| placed("", &format!("node.hostname == {host}")));
    deploy(&cluster, &[("a", &a), ("b", &b)]);
    WORKERS.into_iter().for_each(|host| fs::write(rows_file(&cluster, host), host).unwrap());
    deploy(&cluster, &[("a", &a)]);
    let status = cluster.wait("the report", || {
        let status = text(&cluster.stack(&["status"]));
        if status.contains("volume shop_rows on node3, which shop/b had") { Ok(status) } else { Err(status) }
    });
    assert!(!status.contains("volume restore"), "{status}");
    cluster.down();
}

#[test]
fn a_backup_does_not_choose_among_the_copies_of_a_service_that_has_become_global() {
    let cluster = cluster(3, 1, &[]);
    deploy(&cluster, &[("db", &placed("", "node.hostname == node2"))]);
    deploy_on_each_worker(&cluster, &global());
    cluster.wait("the rejection", || {
        let output = text(&cluster.stack(&["volume", "backup", "shop_rows", "-"]));
        output.contains("has different data on").then_some(()).ok_or(output)
    });
    cluster.down();
}

#[test]
fn scaling_one_of_two_services_with_their_own_copies_warns_of_an_empty_one() {
    let cluster = cluster(3, 1, &[]);
    let [a, b] = ["node.hostname != node3", "node.hostname == node3"].map(|constraint| placed("", constraint));
    deploy(&cluster, &[("a", &a), ("b", &b)]);
    let output = must(&cluster, &["scale", "shop/a=2"]);
    assert!(output.contains("one on another host starts with an empty copy"), "{output}");
    cluster.down();
}

#[test]
fn a_restore_that_no_service_would_see_says_so() {
    let cluster = cluster(1, 1, &[]);
    let file = project(&cluster, &[("db", "volumes: ['rows:/data'], deploy: {}")]);
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("rows: {}", "rows: {x-stack-per-replica: true}"))
        .unwrap();
    must(&cluster, &["deploy", &file, "--stable", "0s"]);
    let archive = cluster.scratch().join("file.tar").display().to_string();
    shell(&cluster, "shop/db", "echo 1 >/data/.stack-file");
    must(&cluster, &["volume", "backup", "shop_rows.1", &archive]);
    shell(&cluster, "shop/db", "mv /data/.stack-file /data/rows");
    must(&cluster, &["stop", "shop"]);
    for (name, reason) in [("shop_rows", "such as `shop_rows.1`"), ("shop_rows.1", "is a directory, but the archive")] {
        let output = cluster.stack(&["volume", "restore", name, &archive]);
        assert!(!output.status.success() && text(&output).contains(reason), "{}", text(&output));
    }
    let output = must(&cluster, &["volume", "restore", "shop_rows", &archive, "--node", "node1"]);
    assert!(output.contains("no deployed service mounts shop_rows"), "{output}");
    cluster.down();
}

#[test]
fn a_group_with_replicas_gets_a_standby_copy() {
    let cluster = cluster(2, 1, &[]);
    let services =
        [("db", "volumes: ['rows:/data'], deploy: {}"), ("web", "volumes: ['rows:/data'], deploy: {replicas: 2}")];
    let file = project(&cluster, &services);
    let spec = fs::read_to_string(&file).unwrap().replace("rows: {}", "rows: {x-stack-standby: {every: 1s}}");
    fs::write(&file, spec).unwrap();
    must(&cluster, &["deploy", &file, "--stable", "0s"]);
    wait_for_volume(&cluster, |volume| {
        volume["standby"]["taken_at"].is_number() && volume["standby"]["problem"].is_null()
    });
    cluster.down();
}

#[test]
fn the_removal_of_a_host_lists_all_of_its_data_at_once() {
    let cluster = cluster(3, 1, &[]);
    let keys = |volume: &str, policy: String| {
        format!("volumes: ['{volume}:/data'], deploy: {{{policy}}}, command: [sh, -c, 'date >/data/rows; sleep 9999']")
    };
    deploy(&cluster, &[("db", &keys("rows", replicas())), ("agent", &keys("renamed", global()))]);
    cluster.wait("both lists", || {
        let output = text(&cluster.stack(&["node", "rm", "node3"]));
        output.contains("shop_rows; and of these volumes of global services: shop_renamed").then_some(()).ok_or(output)
    });
    let output = must(&cluster, &["node", "rm", "--force", "node3"]);
    assert!(output.contains("had its own data of volume shop_rows") && !output.contains("standby"), "{output}");
    cluster.down();
}
