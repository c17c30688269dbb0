//! Generic resources, limits of tasks, affinities and `stack rebalance` on real hosts.

use std::collections::BTreeSet;
use std::process::Command;

use serde_json::json;
use stack_testenv::namespaced::{NamespacedCluster, text};

use crate::cluster;

/// Writes a stack file whose services may merge `*idle`.
fn stack_file(cluster: &NamespacedCluster, rest: &str) -> String {
    let idle = "{image: 'busybox:test', init: true, command: [sleep, '9999']}";
    cluster.file("shop.yml", &format!("name: shop\nx-idle: &idle {idle}\n{rest}"))
}

fn nodes(cluster: &NamespacedCluster, service: &str, count: usize) -> Vec<String> {
    let tasks = cluster.wait_ready(service, count);
    let mut nodes: Vec<String> = tasks.iter().map(|task| task["node"].as_str().unwrap().to_owned()).collect();
    nodes.sort();
    nodes
}

fn wait_for_reason(cluster: &NamespacedCluster, reason: &str) {
    cluster.wait(reason, || {
        let output = text(&cluster.stack(&["ps"]));
        if output.contains(reason) { Ok(()) } else { Err(output) }
    });
}

#[test]
fn each_task_gets_a_gpu_of_its_own_and_the_rest_is_pending() {
    stack_testenv::require(&["docker"]);
    let directory = tempfile::tempdir().unwrap();
    let device = |name: &str, number: u8| json!({"name": name, "containerEdits": {"deviceNodes": [{"path": format!("/dev/gpu{number}"), "hostPath": "/dev/null"}]}});
    let gpus = json!({"cdiVersion": "0.6.0", "kind": "example.com/gpu", "devices": [device("0", 0), device("1", 1), device("GPU-a", 0)]});
    std::fs::write(directory.path().join("gpu.json"), gpus.to_string()).unwrap();
    let directories = format!("cdi_directories=[\"{}\"]", directory.path().display());
    let cluster = cluster(1, 1, &["--set", &directories, "--set", "generic_resources={ssd=3}", "--set", "max_tasks=4"]);
    let file = stack_file(
        &cluster,
        "services:
  model:
    <<: *idle
    deploy:
      replicas: 3
      resources: {reservations: {generic_resources: [{discrete_resource_spec: {kind: example.com/gpu, value: 1}}]}}",
    );
    cluster.stack_ok(&["deploy", "--detach", &file]);
    let seen = |task: &serde_json::Value| {
        let exec =
            |command: &[&str]| cluster.stack_ok(&[&["exec", task["id"].as_str().unwrap(), "--"], command].concat());
        let variables = exec(&["env"]);
        let variable = variables.lines().find(|line| line.contains("RESOURCE")).unwrap_or_default();
        format!("{} {variable}", exec(&["sh", "-c", "echo /dev/gpu*"]).trim())
    };
    let expected = [0, 1].map(|index| format!("/dev/gpu{index} DOCKER_RESOURCE_EXAMPLE.COM/GPU={index}"));
    assert_eq!(cluster.wait_ready("shop/model", 2).iter().map(seen).collect::<BTreeSet<_>>(), expected.into());
    wait_for_reason(&cluster, "lacks 1 free `example.com/gpu`");

    let docker = |arguments: &str| {
        let output = Command::new("docker")
            .args(["--host", &cluster.host("node1").docker_host])
            .args(arguments.split(' '))
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", text(&output));
        text(&output)
    };
    docker("service create --detach --name db --init --replicas 3 --generic-resource ssd=1 busybox:test sleep 9999");
    wait_for_reason(&cluster, "has reached its `max_tasks`");
    assert!(docker("service inspect db").contains("\"Kind\": \"ssd\""));
    assert!(docker("node inspect node1").contains("NamedResourceSpec"));
    cluster.down();
}

#[test]
fn a_rebalance_fills_an_empty_host_and_respects_data_and_affinities() {
    stack_testenv::require(&["docker"]);
    let cluster = cluster(2, 1, &["--set", "node_timeout=20s"]);
    cluster.stack_ok(&["node", "drain", "node2"]);
    let file = stack_file(
        &cluster,
        "services:
  web: {<<: *idle, deploy: {replicas: 2, update_config: {monitor: 100ms}}}
  db: {<<: *idle, volumes: ['data:/data']}
  cache: {<<: *idle, deploy: {placement: {x-stack-affinity: [db]}}}
  report: {<<: *idle, depends_on: [db], deploy: {placement: {x-stack-anti-affinity: [db]}}}
volumes: {data: }",
    );
    cluster.stack_ok(&["deploy", "--detach", &file]);
    wait_for_reason(&cluster, "runs a task of `db`");
    assert_eq!(nodes(&cluster, "shop/web", 2), ["node1", "node1"]);
    cluster.stack_ok(&["node", "activate", "node2"]);
    assert_eq!(nodes(&cluster, "shop/report", 1), ["node2"]);
    assert_eq!(nodes(&cluster, "shop/cache", 1), ["node1"]);

    let preview = text(&cluster.stack(&["rebalance", "--dry-run"]));
    for part in
        ["shop/web.1  node1  node2", "shop/db stays as it is: it has data", "shop/cache stays as it is: an affinity"]
    {
        assert!(preview.contains(part), "{preview}");
    }
    assert_eq!(nodes(&cluster, "shop/web", 2), ["node1", "node1"]);
    cluster.stack_ok(&["rebalance", "shop", "--detach"]);
    // A second command waits for the moves of the first.
    cluster.stack_ok(&["rebalance", "shop"]);
    assert_eq!(nodes(&cluster, "shop/web", 2), ["node1", "node2"]);
    assert!(text(&cluster.stack(&["rebalance"])).contains("there is nothing to move"));

    let host = cluster.host("node1").docker_host;
    for arguments in [["service", "rm", "shop_db"], ["stack", "rm", "shop"]] {
        let output = Command::new("docker").args(["--host", &host]).args(arguments).output().unwrap();
        assert!(output.status.success(), "{}", text(&output));
    }
    cluster.down();
}

#[test]
fn a_move_whose_successor_fails_keeps_the_old_task_and_exits_with_an_error() {
    let cluster = cluster(2, 1, &[]);
    cluster.stack_ok(&["node", "drain", "node2"]);
    let file = stack_file(
        &cluster,
        "services:
  web:
    <<: *idle
    environment: {NODE: '{{.Node.Hostname}}'}
    command: [sh, -c, '[ $$NODE = node1 ] && exec sleep 9999']
    healthcheck: {test: pidof sleep, interval: 300ms, retries: 1000}
    deploy: {replicas: 2}",
    );
    cluster.stack_ok(&["deploy", &file]);
    let ids = || cluster.wait_ready("shop/web", 2).iter().map(|task| task["id"].clone()).collect::<Vec<_>>();
    let before = ids();
    cluster.stack_ok(&["node", "activate", "node2"]);
    let output = cluster.stack(&["rebalance"]);
    assert!(!output.status.success() && text(&output).contains("1 of 1 tasks did not move"), "{}", text(&output));
    assert_eq!(ids(), before);
    cluster.down();
}
