//! Sidecars on real hosts.

use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, text};

use crate::cluster;
use crate::standalone::docker;

/// `web` serves its version in the network namespace of `vpn`, after a delay that a partner must not hide.
fn stack_file(cluster: &NamespacedCluster, replicas: u32, web: &str) -> String {
    let file = format!(
        "name: shop
x-idle: &idle {{image: 'busybox:test', init: true, command: [sleep, '9999']}}
services:
  vpn:
    <<: *idle
    ipc: shareable
    healthcheck: {{test: 'true', interval: 200ms, timeout: 20s}}
    deploy:
      replicas: {replicas}
      update_config: {{order: start-first, monitor: 100ms, failure_action: rollback}}
  web:
    <<: *idle
    network_mode: service:vpn
    depends_on: {{vpn: {{condition: service_healthy}}, setup: {{condition: service_completed_successfully}}}}
    command: [sh, -c, '{web}']
    healthcheck: {{test: 'wget -q -O /dev/null 127.0.0.1:8080', interval: 200ms, timeout: 20s, retries: 1000}}
  setup:
    <<: *idle
    network_mode: service:vpn
    cap_add: [NET_ADMIN]
    command: [ip, address, add, 192.0.2.9/32, dev, lo]
  probe:
    <<: *idle
    pid: service:vpn
    ipc: service:vpn
"
    );
    cluster.file("shop.yml", &file)
}

fn serve(version: &str) -> String {
    format!("echo {version} > /www/index.html; sleep 1; exec httpd -f -p 8080 -h /www")
}

pub fn exec(cluster: &NamespacedCluster, task: &Value, command: &str) -> Result<String, String> {
    let output = cluster.stack(&["exec", task["id"].as_str().unwrap(), "--", "sh", "-c", command]);
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    } else {
        Err(text(&output))
    }
}

/// Waits until each slot has its three tasks on one node and in the same namespaces, and returns those of `vpn`.
fn wait_for_groups(cluster: &NamespacedCluster, count: usize) -> Vec<Value> {
    cluster.wait("the sidecars to be in the namespaces of their partners", || {
        let [partners, webs, probes] =
            ["shop/vpn", "shop/web", "shop/probe"].map(|name| cluster.wait_ready(name, count));
        for ((vpn, web), probe) in partners.iter().zip(&webs).zip(&probes) {
            exec(cluster, web, "ip address | grep 192.0.2.9")?;
            for (sidecar, kind, is_shared) in
                [(web, "net", true), (web, "pid", false), (probe, "pid", true), (probe, "ipc", true)]
            {
                let command = format!("readlink /proc/self/ns/{kind}");
                let is_same = exec(cluster, vpn, &command)? == exec(cluster, sidecar, &command)?;
                if is_same != is_shared || vpn["node"] != sidecar["node"] {
                    return Err(format!("{kind} of {vpn} and {sidecar}"));
                }
            }
        }
        Ok(partners)
    })
}

#[test]
fn sidecars_share_namespaces_through_restarts_updates_rollbacks_and_a_lost_host() {
    let cluster = cluster(2, 1, &["--set", "node_timeout=15s"]);
    cluster.stack_ok(&["deploy", &stack_file(&cluster, 2, &serve("one"))]);
    let partners = wait_for_groups(&cluster, 2);
    let page = || exec(&cluster, &cluster.wait_ready("shop/probe", 2)[0], "wget -q -O - web.shop:8080");
    assert_eq!(page().as_deref(), Ok("one"));
    assert!(cluster.stack_ok(&["run", "shop/web", "--", "wget", "-q", "-O", "-", "127.0.0.1:8080"]).contains("one"));

    // A restarted container has new namespaces.
    let _ = exec(&cluster, &partners[0], "kill 1");
    cluster.wait("the restart", || {
        let tasks = cluster.tasks("shop/vpn");
        if tasks.iter().any(|task| task["restarts"] == 1) { Ok(()) } else { Err(tasks) }
    });
    wait_for_groups(&cluster, 2);
    assert!(cluster.tasks("shop/web").iter().all(|task| task["restarts"] == 0));

    let plan = text(&cluster.stack(&["plan", &stack_file(&cluster, 2, &serve("two"))]));
    assert!(plan.contains("sidecar web") && plan.contains("partner vpn") && !plan.contains("keep"), "{plan}");
    cluster.stack_ok(&["deploy", &stack_file(&cluster, 2, &serve("two"))]);
    assert_eq!(page().as_deref(), Ok("two"));
    let failed = cluster.stack(&["deploy", &stack_file(&cluster, 2, "exit 3")]);
    assert!(!failed.status.success() && text(&failed).contains("exit code 3"), "{}", text(&failed));
    wait_for_groups(&cluster, 2);
    assert_eq!(page().as_deref(), Ok("two"));

    cluster.stack_ok(&["deploy", &stack_file(&cluster, 2, &serve("two"))]);
    cluster.dev(&["kill", "node2"]);
    cluster.wait("all tasks on node1", || {
        let tasks = cluster.wait_ready("shop/web", 2);
        if tasks.iter().all(|task| task["node"] == "node1") { Ok(()) } else { Err(tasks) }
    });
    wait_for_groups(&cluster, 2);
    cluster.down();
}

#[test]
fn dockers_client_updates_and_removes_a_sidecar_and_its_partner() {
    stack_testenv::require(&["docker"]);
    let cluster = cluster(1, 1, &[]);
    cluster.stack_ok(&["deploy", &stack_file(&cluster, 1, &serve("one"))]);
    let run = |arguments: &str| docker(&cluster, "node1", &arguments.split(' ').collect::<Vec<_>>());
    let succeeds = |arguments: &str| {
        let output = run(arguments);
        assert!(output.status.success(), "{arguments}: {}", text(&output));
    };
    assert!(text(&run("service scale --detach shop_web=2")).contains("scale that service instead"));
    succeeds("service scale --detach shop_vpn=2");
    succeeds("service update --detach --env-add COLOUR=red shop_web");
    cluster.wait("the update", || {
        let colour = |task: &Value| exec(&cluster, task, "echo $COLOUR");
        let colours = cluster.wait_ready("shop/web", 2).iter().map(colour).collect::<Result<Vec<_>, _>>()?;
        if colours == ["red", "red"] { Ok(()) } else { Err(colours.join(",")) }
    });
    wait_for_groups(&cluster, 2);
    succeeds("stack rm shop");
    cluster.wait("no tasks", || {
        let rows = cluster.json(&["ps"]);
        if rows.as_array().is_some_and(Vec::is_empty) { Ok(()) } else { Err(rows) }
    });
    cluster.down();
}
