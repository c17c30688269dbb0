//! Living with the host: its firewalls, what its daemon knows of it, and the removal of the programs.

use std::process::Command;

use stack_testenv::namespaced::{NamespacedCluster, get, programs, text};

use crate::cluster;
use crate::networks::on_host;

/// A published port and a route, served on node1 through an encrypted network.
fn deploy(cluster: &NamespacedCluster) {
    let project = "name: shop
services:
  web:
    image: busybox:test
    command: [sh, -c, 'echo hello >/www/index.html; exec httpd -f -p 80 -h /www']
    stop_grace_period: 0s
    ports: ['8080:80']
    x-stack-ingress: [{host: shop.test, port: 80, tls: none}]
    deploy: {placement: {constraints: [node.hostname == node1]}}
networks: {default: {x-stack-encrypted: true}}";
    cluster.stack_ok(&["deploy", &cluster.file("app.yml", project), "--stable", "0s"]);
}

fn wait_for(cluster: &NamespacedCluster, command: &str, expected: &str) {
    cluster.wait(expected, || {
        let output = text(&cluster.stack(&[command]));
        output.split_whitespace().collect::<Vec<_>>().join(" ").contains(expected).then_some(()).ok_or(output)
    });
}

#[test]
fn doctor_connects_along_published_ports_and_routes() {
    let cluster = cluster(2, 1, &[]);
    deploy(&cluster);
    let findings = || cluster.stack(&["doctor", "--format", "json"]).stdout;
    cluster.wait("three connections for each host", || {
        let report = String::from_utf8(findings()).unwrap();
        (report.matches("along routes work: 3").count() == 2).then_some(()).ok_or(report)
    });
    // None of these chains drops everything, so only packets can tell.
    let chain = |hook: &str, rule: &str| format!("chain {hook} {{ type filter hook {hook} priority 0; {rule}; }}");
    let (forward, input) =
        (chain("forward", "ct status dnat drop"), chain("input", "tcp dport 80 reject with tcp reset"));
    let output = chain("output", "oifname \"stack*\" tcp dport 80 drop");
    on_host(&cluster, "node2", &["nft", &format!("table inet wall {{ {forward}; {input}; {output}; }}")]).unwrap();
    let report = String::from_utf8(findings()).unwrap();
    for expected in [
        "from node1 to port 8080, which shop/web publishes, gets no response",
        "from node1 to port 80 of the proxy is refused",
        "as its proxy makes them, gets no response",
    ] {
        assert_eq!(report.matches(expected).count(), 1, "{expected}: {report}");
    }
    cluster.down();
}

#[test]
fn status_shows_what_a_daemon_knows_of_its_host() {
    let cluster = cluster(2, 1, &[]);
    deploy(&cluster);
    let stray = cluster.host_directory("node2").join("state/containers/not an id");
    std::fs::create_dir_all(&stray).unwrap();
    let chain = "chain filter_FORWARD { type filter hook forward priority 10; ct status dnat accept; reject; }";
    on_host(&cluster, "node2", &["nft", &format!("table inet firewalld {{ {chain}; }}")]).unwrap();
    cluster.dev(&["restart", "node2", "--daemon"]);
    wait_for(&cluster, "status", "does not belong to a container");
    wait_for(&cluster, "status", "node2 has a problem: firewalld");
    wait_for(&cluster, "doctor", "firewall-cmd --permanent --zone=trusted --add-interface=stack+");
    std::fs::remove_dir(&stray).unwrap();
    on_host(&cluster, "node2", &["nft", "delete table inet firewalld"]).unwrap();
    cluster.dev(&["restart", "node2", "--daemon"]);
    wait_for(&cluster, "status", "no problems");
    cluster.down();
}

#[test]
fn a_tear_down_leaves_nothing_in_the_kernel_and_a_new_daemon_brings_everything_back() {
    let cluster = cluster(2, 1, &[]);
    let daemon = cluster.host("node1").pid.unwrap();
    let status = std::fs::read_to_string(format!("/proc/{daemon}/status")).unwrap();
    let supervisor = status.lines().find_map(|line| line.strip_prefix("PPid:")).unwrap().trim().to_owned();
    let on_node1 = |command: &[&str]| {
        Command::new("nsenter")
            .args(["--target", &supervisor, "--net", "--mount", "--uts", "--"])
            .args(command)
            .output()
            .unwrap()
    };
    let docker = "table ip filter { chain FORWARD { type filter hook forward priority 0; policy drop; }; }";
    on_host(&cluster, "node1", &["nft", docker]).unwrap();
    deploy(&cluster);
    let task = cluster.wait_ready("shop/web", 1).remove(0);
    let kernel = || text(&on_node1(&["sh", "-c", "nft list ruleset; cat /proc/net/dev /proc/net/ipv6_route"]));
    assert!(kernel().contains("stack-overlay: from") && kernel().contains("stackw"), "{}", kernel());

    let (stackd, settings) = (programs().join("stackd"), cluster.host_directory("node1").join("stackd.toml"));
    let tear_down = || on_node1(&[stackd.to_str().unwrap(), "--config", settings.to_str().unwrap(), "--tear-down"]);
    assert!(!tear_down().status.success(), "the daemon still runs");
    cluster.dev(&["kill", "node1", "--daemon"]);
    for _ in 0..2 {
        let output = tear_down();
        assert!(output.status.success(), "{}", text(&output));
        assert!(!kernel().contains("stack") && kernel().contains("policy drop"), "{}", kernel());
    }
    let address = cluster.host("node1").address;
    assert!(!std::fs::exists(format!("/proc/{}", task["pid"].as_u64().unwrap())).unwrap());
    assert!(std::net::TcpStream::connect((address, 80)).is_err(), "the proxy still runs");

    cluster.dev(&["restart", "node1", "--daemon"]);
    for address in [address, cluster.host("node2").address] {
        cluster.wait("the published port", || get((address, 8080), "/"));
    }
    cluster.down();
}
