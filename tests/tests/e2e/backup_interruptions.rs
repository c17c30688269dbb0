//! What other clients and restarts do to a backup or a restore in progress.

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Child, Stdio};

use stack_testenv::namespaced::{NamespacedCluster, text};

use crate::storage::{deploy, host_of, must, other_worker, project, shell};
use crate::{cluster, disk, failover_cluster};

/// Deploys `shop/db` with backups of `shop_rows`. Returns the volume's directory.
fn deploy_with_backups(cluster: &NamespacedCluster, service_keys: &str, backup_keys: &str) -> PathBuf {
    let file = project(cluster, &[("db", &format!("volumes: ['rows:/data'], {service_keys}"))]);
    deploy_file_with_backups(cluster, &file, backup_keys);
    cluster.host_directory("node2").join("state/volumes/shop_rows/_data")
}

fn deploy_file_with_backups(cluster: &NamespacedCluster, file: &str, backup_keys: &str) {
    let to = cluster.scratch().join("backups");
    let backup = format!("rows: {{x-stack-backup: {{schedule: '0 3 1 1 *', to: {to:?}, {backup_keys}}}}}");
    fs::write(file, fs::read_to_string(file).unwrap().replace("rows: {}", &backup)).unwrap();
    must(cluster, &["deploy", file, "--stable", "0s"]);
}

fn spawn(cluster: &NamespacedCluster, arguments: &[&str]) -> Child {
    cluster.command(arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

#[test]
fn after_runs_also_if_the_task_is_replaced_or_stackd_restarts() {
    let cluster = failover_cluster(2, 1, &[]);
    let hooks =
        "before: [{command: [sh, -c, 'touch /data/locked; sleep 9999']}], after: [{command: [rm, /data/locked]}]";
    let lock = deploy_with_backups(&cluster, "", hooks).join("locked");
    let interruptions: [&dyn Fn(); 2] =
        [&|| drop(must(&cluster, &["restart", "shop/db"])), &|| drop(cluster.dev(&["restart", "node2", "--daemon"]))];
    for interrupt in interruptions {
        let backup = spawn(&cluster, &["backup", "run", "shop_rows"]);
        cluster.wait("`before`", || fs::metadata(&lock));
        interrupt();
        cluster.wait("`after`", || (!lock.exists()).then_some(()).ok_or("still locked"));
        let output = backup.wait_with_output().unwrap();
        assert!(!output.status.success(), "{}", text(&output));
    }
    cluster.down();
}

/// Returns a restore that waits for the end of `shop/db`, which follows once the volume's directory has the file `go`.
fn restore_with_slow_stop(cluster: &NamespacedCluster) -> (Child, PathBuf) {
    let script =
        "trap \"touch /data/stopping; until test -e /data/go; do sleep 0.1; done; exit\" TERM; sleep 9999 & wait";
    let data = deploy_with_backups(cluster, &format!("stop_grace_period: 10m, command: [sh, -c, '{script}']"), "");
    // Too large for one read of the controller, and small enough for the socket buffers.
    shell(cluster, "shop/db", "head -c 100000 /dev/urandom >/data/rows");
    must(cluster, &["backup", "run", "shop_rows"]);
    let restore = spawn(cluster, &["backup", "restore", "shop_rows"]);
    cluster.wait("the stop of the restore", || fs::metadata(data.join("stopping")));
    (restore, data)
}

#[test]
fn a_service_that_is_stopped_during_a_restore_stays_stopped() {
    let cluster = cluster(2, 1, &[]);
    let (restore, data) = restore_with_slow_stop(&cluster);
    assert!(text(&cluster.stack(&["status"])).contains("shop/db is stopped for the restore"));
    for verb in ["pause", "drain"] {
        assert!(text(&cluster.stack(&["node", verb, "node2"])).contains("a restore has stopped shop/db"));
    }
    must(&cluster, &["stop", "shop/db", "--detach"]);
    fs::write(data.join("go"), "").unwrap();
    let output = restore.wait_with_output().unwrap();
    assert!(output.status.success() && !data.join("go").exists(), "{}", text(&output));
    assert_eq!(cluster.json(&["services", "shop"])[0]["stopped"], true);
    cluster.down();
}

#[test]
fn a_start_or_the_end_of_its_client_cancels_a_restore() {
    for is_killed in [false, true] {
        let cluster = cluster(2, 1, &[]);
        let (mut restore, data) = restore_with_slow_stop(&cluster);
        if is_killed {
            restore.kill().unwrap();
        } else {
            must(&cluster, &["start", "shop/db", "--detach"]);
        }
        let output = text(&restore.wait_with_output().unwrap());
        assert!(is_killed || output.contains("`shop/db` was started during the restore"), "{output}");
        cluster.wait("the start", || {
            let service = cluster.json(&["services", "shop"])[0].clone();
            (service["stopped"] != true).then_some(()).ok_or(service)
        });
        fs::write(data.join("go"), "").unwrap();
        must(&cluster, &["stop", "shop"]);
        must(&cluster, &["start", "shop"]);
        assert!(data.join("stopping").exists(), "the data was replaced");
        cluster.down();
    }
}

#[test]
fn a_restore_fails_if_a_task_has_run_meanwhile() {
    let cluster = cluster(2, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['rows:/data']")]);
    shell(&cluster, "shop/db", "head -c 100000 /dev/urandom >/data/rows");
    let file = cluster.scratch().join("rows.tar");
    must(&cluster, &["volume", "backup", "shop_rows", file.to_str().unwrap()]);
    let archive = fs::read(file).unwrap();
    for node in ["node2", "node1"] {
        must(&cluster, &["stop", "shop"]);
        let mut command = cluster.command(&["volume", "restore", "shop_rows", "-", "--node", node]);
        let mut restore = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let (mut input, (first, rest)) = (restore.stdin.take().unwrap(), archive.split_at(archive.len() / 2));
        input.write_all(first).unwrap();
        let volumes = cluster.host_directory(node).join("state/volumes");
        cluster.wait("the unpacking", || {
            let mut entries = fs::read_dir(&volumes).into_iter().flatten().flatten();
            entries.find(|entry| entry.file_name() != "shop_rows" && entry.path().join("_data").exists()).ok_or(())
        });
        must(&cluster, &["start", "shop"]);
        shell(&cluster, "shop/db", &format!("echo {node} >/data/rows"));
        must(&cluster, &["stop", "shop"]);
        input.write_all(rest).unwrap();
        drop(input);
        let output = restore.wait_with_output().unwrap();
        assert!(!output.status.success() && text(&output).contains("during the restore"), "{}", text(&output));
        must(&cluster, &["start", "shop"]);
        assert_eq!(shell(&cluster, "shop/db", "cat /data/rows"), node);
    }
    cluster.down();
}

#[test]
fn a_full_disk_costs_no_working_task_in_a_restart_or_a_restore() {
    let cluster = cluster(2, 1, &[]);
    disk::give_small_disk(&cluster, "node2");
    deploy_with_backups(&cluster, "", "");
    must(&cluster, &["backup", "run", "shop_rows"]);
    let task = cluster.wait_ready("shop/db", 1)[0]["id"].clone();
    let filler = disk::fill(&cluster, "node2");
    // Usually before the leader knows of the disk, so the agent has to decline.
    must(&cluster, &["restart", "shop/db", "--detach"]);
    cluster.wait("the full disk", || {
        let status = text(&cluster.stack(&["status"]));
        status.contains("critical: the disk of node2 is").then_some(()).ok_or(status)
    });
    let output = text(&cluster.stack(&["backup", "restore", "shop_rows"]));
    assert!(output.contains("has a full disk, so `shop/db` might not start again"), "{output}");
    let tasks = cluster.tasks("shop/db");
    assert!(tasks.iter().any(|one| one["id"] == task && one["ready"] == true), "{tasks:#?}");
    filler.remove();
    cluster.wait("the restart", || {
        let tasks = cluster.tasks("shop/db");
        tasks.iter().any(|one| one["id"] != task && one["ready"] == true).then_some(()).ok_or(tasks)
    });
    cluster.down();
}

#[test]
fn a_restore_stops_no_service_that_could_not_start_again() {
    let cluster = cluster(3, 1, &[]);
    let file = project(&cluster, &[("db", "volumes: ['rows:/data', 'renamed:/more']")]);
    deploy_file_with_backups(&cluster, &file, "");
    must(&cluster, &["backup", "run", "shop_rows"]);
    let (task, other) =
        (cluster.wait_ready("shop/db", 1)[0]["id"].clone(), other_worker(&host_of(&cluster, "shop/db")));
    let output = cluster.stack(&["backup", "restore", "shop_rows", "--node", other]);
    assert!(
        !output.status.success() && text(&output).contains("also needs volume `shop_renamed`"),
        "{}",
        text(&output)
    );
    must(&cluster, &["node", "pause", other_worker(other)]);
    let output = text(&cluster.stack(&["backup", "restore", "shop_rows"]));
    assert!(output.contains("accepts no tasks, so `shop/db` would not start again"), "{output}");
    assert_eq!(cluster.wait_ready("shop/db", 1)[0]["id"], task);
    cluster.down();
}

#[test]
fn the_restore_of_a_lost_or_former_replica_leaves_the_others_running() {
    let cluster = failover_cluster(3, 1, &[]);
    let keys = "volumes: ['rows:/data'], deploy: {replicas: 2, placement: {constraints: [node.role == worker]}}";
    let (file, to) = (project(&cluster, &[("db", keys)]), cluster.scratch().join("backups").display().to_string());
    let volume = format!("rows: {{x-stack-per-replica: true, x-stack-backup: {{schedule: '0 3 1 1 *', to: {to:?}}}}}");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("rows: {}", &volume)).unwrap();
    must(&cluster, &["deploy", &file, "--stable", "0s"]);
    let on = |host: &str| cluster.tasks("shop/db").into_iter().find(|task| task["node"] == host).unwrap();
    let data = |host, name| cluster.host_directory(host).join(format!("state/volumes/{name}/_data"));
    let (survivor, lost) =
        (on("node2"), ["shop_rows.1", "shop_rows.2"].into_iter().find(|name| data("node3", *name).exists()).unwrap());
    fs::write(data("node3", lost).join("rows"), "precious").unwrap();
    must(&cluster, &["backup", "run", lost]);
    cluster.dev(&["kill", "node3"]);
    crate::storage::wait_for_readiness(&cluster, "node3", "down");
    must(&cluster, &["backup", "restore", lost, "--from", &to, "--node", "node2"]);
    cluster.wait_ready("shop/db", 2);
    assert!(cluster.tasks("shop/db").iter().any(|task| task["id"] == survivor["id"] && task["ready"] == true));
    assert_eq!(fs::read_to_string(data("node2", lost).join("rows")).unwrap(), "precious");

    must(&cluster, &["backup", "run", "shop_rows.2"]);
    let listed = cluster.json(&["backup", "ls", "shop_rows.2"]);
    must(&cluster, &["scale", "shop/db=1"]);
    let task = cluster.wait_ready("shop/db", 1)[0]["id"].clone();
    must(&cluster, &["backup", "restore", "shop_rows.2", listed[0]["name"].as_str().unwrap()]);
    assert_eq!(cluster.wait_ready("shop/db", 1)[0]["id"], task);
    cluster.down();
}

#[test]
fn a_restore_that_cannot_succeed_stops_nothing() {
    let cluster = cluster(2, 1, &[]);
    deploy_with_backups(&cluster, "", "");
    must(&cluster, &["backup", "run", "shop_rows"]);
    let task = cluster.wait_ready("shop/db", 1)[0]["id"].clone();
    let fails_with = |expected: &str| {
        let output = cluster.stack(&["backup", "restore", "shop_rows"]);
        assert!(!output.status.success() && text(&output).contains(expected), "{}", text(&output));
        assert_eq!(cluster.wait_ready("shop/db", 1)[0]["id"], task);
    };
    let file = fs::read_dir(cluster.scratch().join("backups")).unwrap().next().unwrap().unwrap().path();
    let whole = fs::read(&file).unwrap();
    fs::write(&file, &whole[..whole.len() / 2]).unwrap();
    fails_with("truncated");
    fs::write(&file, whole).unwrap();
    let run = ["run", "-d", "--name", "side", "-v", "shop_rows:/data", "busybox:test", "sleep", "9999"];
    let output = crate::standalone::docker(&cluster, "node2", &run);
    assert!(output.status.success(), "{}", text(&output));
    fails_with("in use by container side");
    cluster.down();
}

#[test]
fn a_removed_volume_returns_from_a_manual_backup() {
    let cluster = cluster(2, 1, &[]);
    let file = project(&cluster, &[("db", "volumes: ['rows:/data']")]);
    deploy_file_with_backups(&cluster, &file, "");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("0 3 1 1 *", "0 3 30 2 *")).unwrap();
    assert!(must(&cluster, &["check", &file]).contains("the schedule is never due"));
    shell(&cluster, "shop/db", "echo precious >/data/rows");
    must(&cluster, &["backup", "run", "shop_rows"]);
    must(&cluster, &["stop", "shop"]);
    must(&cluster, &["volume", "rm", "shop_rows"]);
    must(&cluster, &["backup", "restore", "shop_rows", "--node", "node2"]);
    must(&cluster, &["start", "shop"]);
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows"), "precious");
    cluster.down();
}

#[test]
fn a_move_and_backups_with_commands_wait_for_each_other() {
    let cluster = cluster(3, 1, &[]);
    let hooks = "before: [{command: [sh, -c, 'mkdir /data/locked && until test -e /data/go; do sleep 0.1; done']}], \
                 after: [{command: [rmdir, /data/locked]}]";
    deploy_with_backups(&cluster, "", hooks);
    let host = host_of(&cluster, "shop/db");
    let data = cluster.host_directory(&host).join("state/volumes/shop_rows/_data");
    let first = spawn(&cluster, &["backup", "run", "shop_rows"]);
    cluster.wait("`before`", || fs::metadata(data.join("locked")));
    must(&cluster, &["volume", "move", "shop_rows", "--detach"]);
    let second = spawn(&cluster, &["backup", "run", "shop_rows"]);
    // A move that did not wait would end this command.
    shell(&cluster, "shop/db", "sleep 3");
    fs::write(data.join("go"), "").unwrap();
    for output in [first, second].map(|backup| backup.wait_with_output().unwrap()) {
        assert!(output.status.success(), "{}", text(&output));
    }
    assert_eq!(host_of(&cluster, "shop/db"), other_worker(&host));
    assert_eq!(shell(&cluster, "shop/db", "ls /data"), "go");
    cluster.down();
}

#[test]
fn a_backup_is_recorded_after_the_end_of_its_client() {
    let cluster = cluster(2, 1, &[]);
    let hooks =
        "before: [{command: [sh, -c, 'touch /data/begun; until test -e /data/go; do sleep 0.1; done; exit 7']}]";
    let data = deploy_with_backups(&cluster, "", hooks);
    let mut backup = spawn(&cluster, &["backup", "run", "shop_rows"]);
    cluster.wait("`before`", || fs::metadata(data.join("begun")));
    backup.kill().and_then(|()| backup.wait()).unwrap();
    shell(&cluster, "shop/db", "touch /data/go");
    crate::storage::wait_for_volume(&cluster, |volume| volume["backup"]["problem"].is_string());
    cluster.down();
}
