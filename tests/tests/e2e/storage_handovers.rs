//! A service gives its storage to another one, or to another mode of itself.

use stack_testenv::namespaced::text;

use crate::cluster;
use crate::storage::{deploy, host_of, must, project, shell, wait_for_volume};

#[test]
fn no_deploy_stops_a_task_whose_successor_cannot_reach_the_data() {
    let cluster = cluster(2, 1, &[]);
    let deploy = |[name, mode, node, path]: [&str; 4]| {
        let file = format!(
            r#"name: shop
services:
  {name}:
    image: busybox:test
    init: true
    command: ["sh", "-c", "echo row >> {path}/rows; exec sleep 100000"]
    volumes: ["rows:{path}"]
    deploy: {{mode: {mode}, placement: {{constraints: [node.hostname=={node}]}}}}
volumes: {{rows: {{}}}}
"#
        );
        text(&cluster.stack(&["deploy", "--detach", &cluster.file("shop.yml", &file)]))
    };
    deploy(["db", "replicated", "node2", "/data"]);
    let before = cluster.wait_ready("shop/db", 1);
    for (availability, version, problem) in [
        ("pause", ["database", "replicated", "node2", "/data"], "is paused"),
        ("pause", ["db", "global", "node2", "/data"], "is paused"),
        ("activate", ["database", "replicated", "node1", "/data"], "its constraints exclude"),
    ] {
        cluster.stack_ok(&["node", availability, "node2"]);
        let output = deploy(version);
        assert!(output.contains(&format!("could not start: its data is on node2, which {problem}")), "{output}");
    }
    assert_eq!(cluster.wait_ready("shop/db", 1)[0]["id"], before[0]["id"]);

    let output = deploy(["db", "replicated", "node2", "/other"]);
    assert!(output.contains("no longer has its data at /data"), "{output}");
    cluster.stack_ok(&["stop", "shop/db"]);
    deploy(["database", "replicated", "node1", "/other"]);
    cluster.stack_ok(&["volume", "move", "shop_rows", "--to", "node1"]);
    cluster.wait_ready("shop/database", 1);
    assert!(cluster.stack_ok(&["exec", "shop/database", "cat", "/other/rows"]).lines().count() >= 2);
    cluster.down();
}

#[test]
fn a_drain_with_moves_sends_no_replica_away_from_its_copy() {
    let cluster = cluster(3, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['rows:/data']")]);
    shell(&cluster, "shop/db", "echo precious >/data/rows");
    let home = host_of(&cluster, "shop/db");
    must(&cluster, &["scale", "shop/db=2"]);
    let drain = ["node", "drain", &home, "--move-volumes", "--wait"];
    let output = text(&cluster.stack(&drain));
    assert!(output.contains("was not drained") && output.contains("`stack scale shop/db=1`"), "{output}");
    must(&cluster, &["scale", "shop/db=1"]);
    wait_for_volume(&cluster, |volume| volume["only_on"] == serde_json::json!([home]));
    must(&cluster, &drain);
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows"), "precious");
    cluster.down();
}

#[test]
fn a_rollback_names_a_relative_mount_that_is_written_only_at_shutdown() {
    let cluster = cluster(2, 1, &[]);
    std::fs::create_dir(cluster.scratch().join("data")).unwrap();
    let _ = cluster.file("data/seed", "shipped");
    deploy(&cluster, &[("db", "volumes: []")]);
    let script = "trap \"echo precious >/data/dump; exit\" TERM; touch /ready; sleep 9999 & wait";
    deploy(
        &cluster,
        &[("db", &format!("volumes: ['./data:/data'], stop_grace_period: 1m, command: [sh, -c, '{script}']"))],
    );
    shell(&cluster, "shop/db", "until test -e /ready; do sleep 0.1; done");
    let output = must(&cluster, &["rollback", "shop"]);
    assert!(output.contains("that data stays in volume shop_data"), "{output}");
    assert!(cluster.stack_ok(&["volume", "backup", "shop_data", "-"]).contains("precious"));
    cluster.down();
}

#[test]
fn a_written_host_path_is_named_also_after_a_read_only_version() {
    let cluster = cluster(2, 1, &[]);
    // The scratch directory may be on a tmpfs, which does not count as a local disk.
    let directory = tempfile::tempdir_in("/var/tmp").unwrap();
    let path = directory.path().display();
    for mode in ["rw", "ro"] {
        deploy(&cluster, &[("db", &format!("volumes: ['{path}:/data:{mode}']"))]);
        for keys in ["volumes: []", "volumes: ['rows:/data']"] {
            cluster.wait("the warning", || {
                let plan = text(&cluster.stack(&["plan", &project(&cluster, &[("db", keys)])]));
                plan.contains(&format!("Its files stay in {path}")).then_some(()).ok_or(plan)
            });
        }
    }
    cluster.down();
}
