//! A change that succeeds only in part, or that leaves data behind, says so to whichever client has made it.

use stack_testkit::namespaced::{NamespacedCluster, text};

use crate::cluster;
use crate::guests::docker;
use crate::storage::{deploy, host_of, must, other_worker, project, shell, wait_for_readiness, wait_for_volume};

fn with_docker(cluster: &NamespacedCluster, host: &str, line: &str) -> String {
    let output = docker(cluster, host, &line.split(' ').collect::<Vec<_>>());
    assert!(output.status.success(), "{line}: {}", text(&output));
    text(&output)
}

#[test]
fn a_docker_client_is_warned_of_detached_and_unshared_data() {
    let cluster = cluster(3, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['rows:/data']")]);
    shell(&cluster, "shop/db", "echo precious >/data/rows");
    let service = |line: &str| with_docker(&cluster, "node1", &format!("service {line}"));
    assert!(!service("update --detach --env-add A=1 shop_db").contains("WARNING"));

    let options = "src=shop_rows,dst=/data,volume-opt=type=tmpfs,volume-opt=device=tmpfs";
    let rejected = text(&docker(&cluster, "node1", &["service", "update", "-d", "--mount-add", options, "shop_db"]));
    assert!(rejected.contains("volume `shop_rows` exists without `driver_opts`"), "{rejected}");

    let output = service("scale --detach shop_db=2");
    assert!(output.contains("DATA WARNING: the replicas of `db` do not share volume shop_rows"), "{output}");
    assert!(!service("scale --detach shop_db=1").contains("WARNING"));
    for (change, volume) in [("--mount-add src=other,dst=/data", "shop_rows"), ("--rollback", "other")] {
        let output = service(&format!("update --detach {change} shop_db"));
        let warning =
            format!("DATA WARNING: `db` no longer mounts its data at /data. The data stays in volume {volume}.");
        assert!(output.contains(&warning), "{output}");
        wait_for_volume(&cluster, |volume| volume["name"] == "other");
    }
    cluster.down();
}

#[test]
fn an_automatic_rollback_names_the_volume_of_its_release() {
    let cluster = cluster(2, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['rows:/data']")]);
    let keys = "volumes: ['renamed:/data'], command: [sh, -c, 'echo new >/data/rows; exit 1']";
    let output = cluster.stack(&["deploy", &project(&cluster, &[("db", keys)]), "--atomic", "--stable", "60s"]);
    assert!(!output.status.success());
    assert!(text(&output).contains("DATA WARNING: shop no longer mounts volume shop_renamed"), "{}", text(&output));
    cluster.down();
}

#[test]
fn stop_and_rm_name_the_host_that_may_still_run_a_task() {
    let cluster = cluster(3, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['rows:/data']")]);
    let host = host_of(&cluster, "shop/db");
    cluster.dev(&["partition", &host]);
    wait_for_readiness(&cluster, &host, "down");
    for command in ["stop", "rm"] {
        let output = must(&cluster, &[command, "shop"]);
        assert!(output.contains(&format!("{host} is down and has not confirmed the end of shop/db")), "{output}");
    }
    cluster.down();
}

#[test]
fn a_move_fails_if_an_old_copy_on_its_target_cannot_be_removed() {
    let cluster = cluster(3, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['rows:/data']")]);
    shell(&cluster, "shop/db", "echo precious >/data/rows");
    let first = host_of(&cluster, "shop/db");
    let archive = cluster.scratch().join("rows.tar").display().to_string();
    must(&cluster, &["stop", "shop"]);
    must(&cluster, &["volume", "backup", "shop_rows", &archive]);
    must(&cluster, &["volume", "restore", "shop_rows", &archive, "--node", other_worker(&first)]);
    must(&cluster, &["start", "shop"]);
    with_docker(&cluster, &first, "run -d --name holder --network none -v shop_rows:/data busybox:test sleep 9999");
    let output = text(&cluster.stack(&["volume", "move", "shop_rows", "--to", &first]));
    assert!(output.contains("an old copy is in the way") && output.contains("holder"), "{output}");
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows"), "precious");
    cluster.down();
}
