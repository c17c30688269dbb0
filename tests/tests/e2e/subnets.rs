//! Overlay networks that outgrow their first subnet, or get another.

use std::net::Ipv4Addr;

use serde_json::Value;
use stack_testenv::namespaced::text;

use crate::cluster;
use crate::networks::on_host;
use crate::sidecars::exec;
use crate::standalone::docker;

#[test]
fn a_network_grows_while_its_containers_run() {
    stack_testenv::require(&["docker"]);
    let cluster = cluster(2, 1, &["--set", "node_timeout=20s"]);
    let file = |extra: u32| {
        let web = "{image: 'busybox:test', init: true, command: [sh, -c, 'hostname >/www/index.html; exec httpd -f -p 8080 -h /www']";
        // Services without tasks fill the network with their VIPs.
        let fillers: String = (0..extra).map(|number| format!("  filler{number}: {web}, scale: 0}}\n")).collect();
        let late = if extra > 0 { format!("  late: {web}, scale: 2, ports: ['8080:8080']}}\n") } else { String::new() };
        let text = format!(
            "name: shop\nservices:\n  early: {web}}}\n{fillers}{late}networks: {{default: {{attachable: true}}}}\n"
        );
        cluster.file("shop.yml", &text)
    };
    cluster.stack_ok(&["deploy", &file(0)]);
    let early = cluster.wait_ready("shop/early", 1).remove(0);
    assert!(docker(&cluster, "node2", &["network", "create", "--subnet", "10.72.0.64/26", "local"]).status.success());
    cluster.wait("the controllers to know the route of the bridge", || {
        let output = text(&cluster.stack(&["network", "create", "--subnet", "10.72.0.64/26", "probe"]));
        let _ = cluster.stack(&["network", "rm", "probe"]);
        if output.contains("overlaps route") { Ok(()) } else { Err(output) }
    });
    cluster.stack_ok(&["deploy", &file(62)]);
    let network = cluster.json(&["network", "ls"]);
    assert_eq!(network[0]["subnets"], serde_json::json!(["10.72.0.0/26", "10.72.0.128/26"]), "{network}");
    assert_eq!(cluster.wait_ready("shop/early", 1)[0]["id"], early["id"]);

    let address = |task: &Value| exec(&cluster, task, "hostname -i").unwrap().parse::<Ipv4Addr>().unwrap();
    let fetch = |from: &Value, to: String| {
        cluster.wait(&to, || exec(&cluster, from, &format!("timeout 10 wget -q -O - {to}:8080")))
    };
    for late in cluster.wait_ready("shop/late", 2) {
        assert!(address(&late) > Ipv4Addr::new(10, 72, 0, 128), "{late}");
        assert_eq!(fetch(&early, address(&late).to_string()), exec(&cluster, &late, "hostname").unwrap());
        assert_eq!(fetch(&late, "early".to_owned()), exec(&cluster, &early, "hostname").unwrap());
        // The gateway may be in the other subnet, and the host reaches tasks through it.
        fetch(&late, cluster.host("node1").address.to_string());
    }
    fetch(&early, "late".to_owned());
    for host in ["node1", "node2"] {
        let output = docker(
            &cluster,
            host,
            &["run", "--rm", "--network", "shop_default", "busybox:test", "wget", "-q", "-O", "-", "early:8080"],
        );
        assert!(output.status.success(), "{}", text(&output));
    }
    cluster.down();
}

#[test]
fn a_host_that_missed_the_change_of_a_subnet_serves_its_next_network() {
    let cluster = crate::failover_cluster(2, 1, &[]);
    let deploy = |name: &str, subnet: &str, port: u16| {
        let web = "image: 'busybox:test', command: [httpd, -f, -p, '80', -h, /etc], stop_grace_period: 0s, deploy: {mode: global}";
        let project = format!(
            "name: {name}\nservices: {{web: {{{web}, ports: ['{port}:80']}}}}\n\
             networks: {{default: {{ipam: {{config: [{{subnet: {subnet}}}]}}}}}}"
        );
        let file = cluster.file("app.yml", &project);
        cluster.wait("the deploy", || {
            let output = cluster.stack(&["deploy", &file, "--stable", "0s"]);
            output.status.success().then_some(()).ok_or(text(&output))
        });
    };
    deploy("shop", "10.90.0.0/24", 8080);
    cluster.dev(&["kill", "node2"]);
    cluster.wait("the loss of the host", || {
        let nodes = cluster.stack_ok(&["node", "ls"]);
        nodes.contains("down").then_some(()).ok_or(nodes)
    });
    cluster.stack_ok(&["rm", "shop"]);
    deploy("shop", "10.91.0.0/24", 8080);
    cluster.dev(&["restart", "node2"]);
    cluster.wait_ready("shop/web", 2);
    deploy("blog", "10.90.0.0/24", 8081);
    for task in cluster.wait_ready("blog/web", 2) {
        let url = format!("{}/hostname", exec(&cluster, &task, "hostname -i").unwrap());
        for host in ["node1", "node2"] {
            cluster.wait(&url, || on_host(&cluster, host, &["curl", "-fsS", "--noproxy", "*", "-m", "10", &url]));
        }
    }
    cluster.down();
}
