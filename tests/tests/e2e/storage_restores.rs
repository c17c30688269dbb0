//! A restored cluster brings removed stacks back, and must keep them from the data of their successors.

use stack_testenv::namespaced::{NamespacedCluster, text};

use crate::inventory::rebuild;
use crate::storage::{must, shell};
use crate::{cluster, failover_cluster};

fn project(stack: &str, version: &str, volume: &str) -> String {
    format!(
        "name: {stack}
services:
  db:
    image: busybox:test
    command: [sh, -c, 'echo {version} >>/data/starts; exec sleep 9999']
    stop_grace_period: 0s
    volumes: ['rows:/data']
    deploy: {{placement: {{constraints: [node.role == worker]}}}}
volumes: {{rows: {volume}}}
"
    )
}

fn deploy_text(cluster: &NamespacedCluster, text: &str) -> String {
    must(cluster, &["deploy", &cluster.file("app.yml", text), "--stable", "0s"])
}

fn deploy(cluster: &NamespacedCluster, stack: &str, version: &str, volume: &str) -> String {
    deploy_text(cluster, &project(stack, version, volume))
}

/// Backs the cluster up, makes the changes, and restores the backup on a new first host.
fn restore_after(cluster: &NamespacedCluster, changes: impl FnOnce()) {
    restore_on_first_host(cluster, || {
        changes();
        rebuild(cluster, "node1");
    });
}

fn restore_on_first_host(cluster: &NamespacedCluster, prepare: impl FnOnce()) {
    let (backup, passphrase) = (cluster.scratch().join("cluster.age"), cluster.file("passphrase", "a long passphrase"));
    let backup = backup.to_str().unwrap();
    must(cluster, &["cluster", "backup", backup, "--passphrase-file", &passphrase, "--images"]);
    prepare();
    let output =
        crate::commands::on(cluster, "node1", &["cluster", "restore", backup, "--passphrase-file", &passphrase]);
    assert!(output.status.success() && text(&output).contains("removed since are back"), "{}", text(&output));
}

fn wait_for_text(cluster: &NamespacedCluster, command: &[&str], expected: &str) {
    cluster.wait(expected, || {
        let output = text(&cluster.stack(command));
        output.contains(expected).then_some(()).ok_or(output)
    });
}

#[test]
fn stacks_that_were_removed_and_deployed_again_keep_their_newer_tasks() {
    let cluster = failover_cluster(2, 1, &[]);
    for stack in ["shop", "store"] {
        deploy(&cluster, stack, "one", "{}");
    }
    restore_after(&cluster, || {
        must(&cluster, &["rm", "shop"]);
        must(&cluster, &["rm", "store"]);
        // In this order they swap their subnets.
        deploy(&cluster, "store", "two", "{}");
        deploy(&cluster, "shop", "two", "{}");
    });
    for (stack, service) in [("shop", "shop/db"), ("store", "store/db")] {
        wait_for_text(&cluster, &["doctor"], &format!("a task of {service} is newer than the restored state"));
        assert!(!cluster.stack(&["scale", &format!("{service}=2")]).status.success());
        deploy(&cluster, stack, "two", "{}");
        assert_eq!(shell(&cluster, service, "cat /data/starts"), "one two");
    }
    cluster.down();
}

#[test]
fn the_former_name_of_a_project_does_not_start_beside_it() {
    let cluster = failover_cluster(2, 1, &[]);
    deploy(&cluster, "shop", "one", "{name: rows}");
    restore_after(&cluster, || {
        must(&cluster, &["rm", "shop"]);
        deploy(&cluster, "store", "two", "{name: rows}");
    });
    wait_for_text(&cluster, &["ps", "--all", "shop"], "store/db has taken over its storage");
    deploy(&cluster, "store", "two", "{name: rows}");
    assert!(cluster.tasks("shop/db").iter().all(|task| task["ready"] != true));
    assert_eq!(shell(&cluster, "store/db", "cat /data/starts"), "one two");
    assert!(deploy(&cluster, "mall", "three", "{name: rows}").contains("store/db also writes to volume rows"));
    cluster.down();
}

#[test]
fn a_standby_copy_that_the_backup_does_not_know_is_reported() {
    let (cluster, volume) = (failover_cluster(3, 1, &[]), "{x-stack-standby: {every: 1s}}");
    let mut home = String::new();
    restore_after(&cluster, || {
        deploy(&cluster, "shop", "one", volume);
        home = crate::storage::host_of(&cluster, "shop/db");
        assert_eq!(shell(&cluster, "shop/db", "cat /data/starts"), "one");
        crate::standby::wait_for_standby(&cluster, "shop_rows", crate::standby::now());
        cluster.dev(&["kill", &home]);
    });
    cluster.wait("the removal", || {
        let output = cluster.stack(&["node", "rm", "--force", &home]);
        output.status.success().then_some(()).ok_or(text(&output))
    });
    wait_for_text(&cluster, &["status"], "the last standby copy of volume shop_rows is kept");
    assert!(deploy(&cluster, "shop", "two", volume).contains("Its former data is in volume shop_rows.standby-"));
    cluster.down();
}

#[test]
fn a_failed_release_does_not_return_to_the_version_of_the_backup() {
    let cluster = failover_cluster(2, 1, &[]);
    for stack in ["shop", "store"] {
        deploy(&cluster, stack, "one", "{}");
    }
    restore_after(&cluster, || {
        for stack in ["shop", "store"] {
            deploy(&cluster, stack, "two", "{}");
        }
    });
    let policy = "deploy: {update_config: {failure_action: rollback}, ";
    for (stack, keys) in [("shop", "deploy: {"), ("store", policy)] {
        let service = format!("{stack}/db");
        wait_for_text(&cluster, &["doctor"], &format!("a task of {service} is newer than the restored state"));
        let rejects_rollback = |expected: &str| {
            for target in [stack, &service] {
                let output = cluster.stack(&["rollback", target]);
                assert!(!output.status.success() && text(&output).contains(expected), "{}", text(&output));
            }
        };
        rejects_rollback("newer than");
        let failing = project(stack, "three", "{}").replace("echo", "exit 1; echo").replace("deploy: {", keys);
        let failing = cluster.file("app.yml", &failing);
        let output = cluster.stack(&["deploy", &failing, "--atomic"]);
        assert!(!output.status.success() && text(&output).contains("omit `--atomic`"), "{}", text(&output));
        wait_for_text(&cluster, &["status"], &format!("{service} runs a version that the restored backup lacks"));
        let output = cluster.stack(&["deploy", &failing]);
        assert!(!output.status.success(), "{}", text(&output));
        let output = cluster.stack(&["rollout", "abort", stack]);
        assert!(text(&output).contains("newer than the restored backup"), "{}", text(&output));
        rejects_rollback("are of the restored backup");
        deploy(&cluster, stack, "two", "{}");
        assert_eq!(shell(&cluster, &service, "cat /data/starts"), "one two two");
    }
    cluster.down();
}

#[test]
fn a_renamed_project_keeps_running_on_the_subnet_that_both_files_name() {
    let cluster = failover_cluster(2, 1, &[]);
    let with_subnet = |stack, version| {
        project(stack, version, "{}") + "networks: {default: {ipam: {config: [{subnet: 10.77.0.0/24}]}}}\n"
    };
    deploy_text(&cluster, &with_subnet("shop", "one"));
    restore_after(&cluster, || {
        must(&cluster, &["rm", "shop"]);
        deploy_text(&cluster, &with_subnet("store", "two"));
    });
    wait_for_text(&cluster, &["ps", "--all", "shop"], "store/db has taken over the subnet of network shop_default");
    deploy_text(&cluster, &with_subnet("store", "two"));
    assert_eq!(shell(&cluster, "store/db", "cat /data/starts"), "two");
    assert!(cluster.tasks("shop/db").iter().all(|task| task["ready"] != true));
    cluster.down();
}

#[test]
fn a_global_service_keeps_its_anonymous_volume_on_the_restoring_host_and_starts_on_a_new_disk() {
    let cluster = failover_cluster(1, 1, &[]);
    crate::storage::deploy(&cluster, &[("db", "volumes: [/data], deploy: {mode: global}")]);
    shell(&cluster, "shop/db", "touch /data/rows");
    crate::storage::wait_for_volume(&cluster, |_| true);
    let leave = || drop(crate::commands::on(&cluster, "node1", &["cluster", "leave", "--force"]));
    restore_on_first_host(&cluster, leave);
    assert_eq!(shell(&cluster, "shop/db", "ls /data"), "rows");
    restore_after(&cluster, || ());
    assert_eq!(shell(&cluster, "shop/db", "ls /data"), "");
    cluster.down();
}

#[test]
fn a_restored_stack_file_deletes_neither_newer_backups_nor_newer_volumes() {
    let cluster = crate::cluster(2, 1, &[]);
    let target = cluster.scratch().join("backups");
    std::fs::create_dir(&target).unwrap();
    let keeping =
        |keep: u32| format!("{{x-stack-backup: {{schedule: '0 0 29 2 *', keep: {keep}, to: {}}}}}", target.display());
    let back_up_until = |count: usize| {
        cluster.wait("a number of backups", || {
            let output = cluster.stack(&["backup", "run", "shop_rows"]);
            (output.status.success() && target.read_dir().unwrap().count() == count).then_some(()).ok_or(text(&output))
        });
    };
    deploy(&cluster, "shop", "one", &keeping(1));
    restore_after(&cluster, || {
        deploy(&cluster, "shop", "one", &keeping(30));
        back_up_until(2);
        deploy(&cluster, "store", "two", "{}");
        must(&cluster, &["stop", "store"]);
    });
    wait_for_text(&cluster, &["status"], "volume store_rows on node2 was used after the restored state");
    wait_for_text(&cluster, &["status"], "no old backup of stack shop is deleted");
    back_up_until(3);
    must(&cluster, &["volume", "prune", "--yes"]);
    deploy(&cluster, "store", "three", "{}");
    assert_eq!(shell(&cluster, "store/db", "cat /data/starts"), "two three");
    deploy(&cluster, "shop", "one", &keeping(1));
    back_up_until(1);
    must(&cluster, &["rm", "store"]);
    assert!(!text(&cluster.stack(&["status"])).contains("restored"));
    deploy(&cluster, "shop", "one", &keeping(30));
    assert!(must(&cluster, &["rollback", "shop", "--detach"]).contains("falls from 30 to 1"));
    cluster.down();
}

#[test]
fn an_anonymous_volume_of_a_stack_that_the_backup_lacks_is_not_pruned() {
    let cluster = crate::cluster(2, 1, &[]);
    let deploy = || crate::storage::deploy(&cluster, &[("db", "volumes: [/data]")]);
    restore_after(&cluster, || {
        deploy();
        shell(&cluster, "shop/db", "touch /data/rows");
        crate::storage::wait_for_volume(&cluster, |_| true);
        must(&cluster, &["stop", "shop"]);
    });
    wait_for_text(&cluster, &["status"], "(anonymous, at /data of shop/db) on node2 was used after the restored state");
    must(&cluster, &["volume", "prune", "--yes"]);
    deploy();
    assert_eq!(shell(&cluster, "shop/db", "ls /data"), "rows");
    wait_for_text(&cluster, &["status"], "no problems");
    cluster.down();
}

#[test]
fn a_promotion_after_the_backup_is_not_undone() {
    let cluster = failover_cluster(3, 1, &[]);
    let version = |version| {
        let stateless = project("shop", version, "{}").replace("volumes: ['rows:/data']", "x-stack-canary: 1");
        stateless.replace("deploy: {", "deploy: {replicas: 3, update_config: {monitor: 1s}, ")
    };
    let running = || -> Vec<_> {
        let tasks = cluster.tasks("shop/db").into_iter().filter(|task| task["desired"] == "running");
        tasks.map(|task| task["id"].clone()).collect()
    };
    deploy_text(&cluster, &version("one"));
    must(&cluster, &["deploy", &cluster.file("app.yml", &version("two")), "--detach"]);
    wait_for_text(&cluster, &["rollout", "status", "shop"], "await promotion");
    let mut promoted = Vec::new();
    restore_after(&cluster, || {
        must(&cluster, &["rollout", "promote", "shop"]);
        promoted = running();
    });
    wait_for_text(&cluster, &["rollout", "status", "shop"], "succeeded");
    assert_eq!(running(), promoted);
    cluster.down();
}

#[test]
fn no_command_returns_to_the_backup_while_a_host_may_run_a_newer_version() {
    let cluster = cluster(2, 1, &[]);
    deploy(&cluster, "shop", "one", "{}");
    let failing = cluster.file("app.yml", &project("shop", "two", "{}").replace("echo", "exit 1; echo"));
    assert!(!cluster.stack(&["deploy", &failing]).status.success());
    restore_after(&cluster, || {
        deploy(&cluster, "shop", "three", "{}");
        cluster.dev(&["kill", "node2"]);
    });
    let nodes = must(&cluster, &["node", "ls"]);
    assert!(nodes.lines().any(|line| line.contains("node2") && line.contains("awaited")), "{nodes}");
    let commands = [
        "rollback shop",
        "rollback shop/db",
        "rollout abort shop",
        "rollout resume shop",
        "scale shop/db=2",
        "stop shop",
        "start shop",
        "restart shop/db",
    ];
    for command in commands {
        let output = cluster.stack(&Vec::from_iter(command.split(' ')));
        let is_rejected = !output.status.success() && text(&output).contains("newer than the restored backup on node2");
        assert!(is_rejected, "{command}: {}", text(&output));
    }
    assert!(text(&cluster.stack(&["deploy", "--atomic", &failing])).contains("without `--atomic`"));
    assert!(!must(&cluster, &["status"]).contains("stack rollback"));
    cluster.dev(&["restart", "node2"]);
    wait_for_text(&cluster, &["status"], "shop/db runs a version that the restored backup lacks");
    assert!(!must(&cluster, &["status"]).contains("of shop failed"));
    cluster.wait_ready("shop/db", 1);
    assert_eq!(shell(&cluster, "shop/db", "cat /data/starts"), "one three three");
    cluster.down();
}

#[test]
fn a_task_that_the_restored_cluster_has_started_says_nothing_about_awaited_hosts() {
    let cluster = cluster(2, 1, &[]);
    let deploy = |version: u8| {
        let idle = "image: 'busybox:test', command: [sleep, '9999'], stop_grace_period: 0s, deploy: {mode: global}";
        deploy_text(&cluster, &format!("name: shop\nservices: {{web: {{{idle}, environment: [VERSION={version}]}}}}"))
    };
    deploy(1);
    deploy(2);
    restore_after(&cluster, || {
        deploy(3);
        cluster.dev(&["kill", "node2"]);
    });
    cluster.wait("the version of the backup", || {
        let tasks = cluster.json(&["ps", "shop"]);
        let runs = |task: &&serde_json::Value| task["node"] == "node1" && task["pid"].is_number();
        let task = tasks.as_array().unwrap().iter().find(runs).ok_or(tasks.to_string())?;
        let output = cluster.stack(&["exec", task["id"].as_str().unwrap(), "env"]);
        text(&output).contains("VERSION=2").then_some(()).ok_or(text(&output))
    });
    let output = cluster.stack(&["rollback", "shop"]);
    assert!(
        !output.status.success() && text(&output).contains("newer than the restored backup on node2"),
        "{}",
        text(&output)
    );
    cluster.down();
}
