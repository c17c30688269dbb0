//! `stack status` for hosts that both reach the leader, and not each other.

use stack_testenv::namespaced::{NamespacedCluster, text};

use crate::cluster;
use crate::networks::on_host;

const INPUT: &str = "type filter hook input priority 0";

fn deploy(cluster: &NamespacedCluster, name: &str, network: &str) {
    let idle = "image: 'busybox:test', command: [sleep, '9999'], stop_grace_period: 0s, deploy: {mode: global}";
    let project = format!("name: {name}\nservices: {{idle: {{{idle}}}}}\nnetworks: {{default: {{{network}}}}}");
    cluster.stack_ok(&["deploy", &cluster.file("app.yml", &project), "--stable", "0s"]);
}

fn nft(cluster: &NamespacedCluster, host: &str, rules: &str) {
    on_host(cluster, host, &["nft", rules]).unwrap();
}

/// Waits for exactly this problem, with this cause.
fn wait_for_problem(cluster: &NamespacedCluster, hosts: &str, cause: &str) {
    cluster.wait(cause, || {
        let status = cluster.stack_ok(&["status"]);
        let summary = format!("critical: traffic of containers is lost between {hosts} ");
        let is_alone = status.matches("is lost between").count() == 1 && status.matches(" networks ").count() == 1;
        (is_alone && status.replace('\n', " ").contains(&summary) && status.contains(cause)).then_some(()).ok_or(status)
    });
}

fn wait_for_no_problems(cluster: &NamespacedCluster) {
    cluster.wait("no problems", || {
        let status = cluster.stack(&["status", "--exit-code"]);
        status.status.success().then_some(()).ok_or(text(&status))
    });
}

#[test]
fn a_broken_path_between_two_workers_is_a_problem_and_strict_host_firewalls_change_nothing() {
    let cluster = crate::unencrypted(cluster(3, 1, &[]));
    deploy(&cluster, "shop", "");
    deploy(&cluster, "six", "enable_ipv4: false, enable_ipv6: true");
    // The hosts themselves cannot use the networks, but their containers can.
    for (host, verdict) in [("node1", "drop"), ("node2", "reject"), ("node3", "reject")] {
        let input = format!("chain in {{ {INPUT}; iifname \"stack*\" {verdict}; }}");
        let output = format!("chain out {{ type filter hook output priority 0; oifname \"stack*\" {verdict}; }}");
        nft(&cluster, host, &format!("table inet strict {{ {input}; {output}; }}"));
    }
    cluster.wait("no failure in doctor", || {
        let doctor = cluster.stack(&["doctor"]);
        doctor.status.success().then_some(()).ok_or(text(&doctor))
    });
    let blocked = format!("ip saddr {} udp dport 4792 drop", cluster.host("node2").address);
    nft(&cluster, "node3", &format!("table inet wall {{ chain in {{ {INPUT}; {blocked}; }}; }}"));
    wait_for_problem(&cluster, "node3 and node2", "on unencrypted networks probes get no response");
    for host in ["node2", "node3"] {
        cluster.dev(&["restart", host, "--daemon"]);
    }
    // Neither the first report of a new daemon nor a gap between two tasks ends the problem.
    cluster.stack_ok(&["restart", "shop/idle"]);
    assert!(cluster.stack_ok(&["status"]).contains("is lost between node3 and node2"));
    nft(&cluster, "node3", "delete table inet wall");
    wait_for_no_problems(&cluster);
    cluster.down();
}

#[test]
fn blocked_tunnels_and_a_small_path_mtu_are_named() {
    let cluster = crate::unencrypted(cluster(2, 1, &[]));
    deploy(&cluster, "narrow", "driver_opts: {com.docker.network.driver.mtu: '1280'}");
    deploy(&cluster, "plain", "driver_opts: {com.docker.network.driver.mtu: '1450'}");
    deploy(&cluster, "secret", "x-stack-encrypted: true, enable_ipv4: false, enable_ipv6: true");
    let block = |rule: &str| {
        let rules = format!(
            "add table inet wall; flush table inet wall; table inet wall {{ chain in {{ {INPUT}; {rule}; }}; }}"
        );
        nft(&cluster, "node2", &rules);
    };
    block("iifname \"stackw*\" drop");
    wait_for_problem(&cluster, "node2 and node1", "on encrypted networks probes get no response");
    block("udp dport 4792 udp length > 1400 drop");
    wait_for_problem(&cluster, "node2 and node1", "on unencrypted networks only small packets pass");
    let doctor = text(&cluster.stack(&["doctor"]));
    assert!(doctor.contains("responds only to small packets"), "{doctor}");
    nft(&cluster, "node2", "delete table inet wall");
    wait_for_no_problems(&cluster);
    cluster.down();
}

#[test]
fn traffic_is_relayed_while_a_firewall_drops_udp_in_one_direction() {
    let cluster = cluster(3, 1, &["--set", "encryption.rotate_after=\"20s\""]);
    let blocked = format!("ip saddr {} udp dport 4794-4795 drop", cluster.host("node2").address);
    nft(&cluster, "node3", &format!("table inet wall {{ chain in {{ {INPUT}; {blocked}; }}; }}"));
    let service = |host| {
        let server = "command: [sh, -c, 'yes | head -c 200000 >/www/index.html; exec httpd -f -h /www']";
        let placement = format!("deploy: {{placement: {{constraints: [node.hostname == {host}]}}}}");
        format!("{host}: {{image: 'busybox:test', stop_grace_period: 0s, {server}, {placement}}}")
    };
    let project = format!("name: shop\nservices: {{{}}}", ["node2", "node3"].map(service).join(", "));
    cluster.stack_ok(&["deploy", &cluster.file("app.yml", &project), "--stable", "0s"]);
    let wait_for_traffic = || {
        for (from, to) in [("shop/node2", "node3"), ("shop/node3", "node2")] {
            cluster.wait("the page", || {
                let page = cluster.stack(&["exec", from, "--", "timeout", "3", "wget", "-qO-", to]);
                (page.stdout.len() == 200_000).then_some(()).ok_or(page.status)
            });
        }
    };
    let announcement = || {
        serde_json::from_str::<serde_json::Value>(&cluster.stack_ok(&["node", "inspect", "node2"])).unwrap()["description"]["encryption"]["announcement"].as_u64().unwrap()
    };
    wait_for_traffic();
    cluster.wait("the warning", || {
        let status = cluster.stack_ok(&["status"]).split_whitespace().collect::<Vec<_>>().join(" ");
        (status.contains("is relayed in TCP") && !status.contains("critical")).then_some(()).ok_or(status)
    });
    let before = announcement();
    cluster.wait("other keys", || (announcement() >= before + 3).then_some(()).ok_or(()));
    wait_for_traffic();
    cluster.dev(&["restart", "node2", "--daemon"]);
    wait_for_traffic();

    nft(&cluster, "node3", "delete table inet wall");
    cluster.wait("no relay", || {
        let doctor = text(&cluster.stack(&["doctor"]));
        (!doctor.contains("relay")).then_some(()).ok_or(doctor)
    });
    wait_for_no_problems(&cluster);
    // Only a relay needs the daemons.
    let pid = |service| cluster.tasks(service)[0]["pid"].to_string();
    let client = pid("shop/node2");
    let address = cluster.stack_ok(&["exec", "shop/node3", "--", "hostname", "-i"]);
    cluster.dev(&["kill", "node3", "--daemon"]);
    let mut wget = std::process::Command::new("nsenter");
    wget.args(["-t", &client, "-n", "-m", "/bin/busybox", "timeout", "20", "wget", "-qO-", address.trim()]);
    assert_eq!(wget.output().unwrap().stdout.len(), 200_000);
    cluster.down();
}

#[test]
fn networks_follow_a_path_that_drops_large_packets_without_icmp() {
    let cluster = cluster(2, 1, &[]);
    // The rule must see single packets, as on a wire.
    on_host(&cluster, "node1", &["ip", "link", "set", "eth0", "gso_max_segs", "1"]).unwrap();
    let large = "iifname eth0 meta length > 1400 drop";
    nft(&cluster, "node2", &format!("table inet wall {{ chain in {{ {INPUT}; {large}; }}; }}"));
    deploy(&cluster, "shop", "");
    let mtu =
        || cluster.stack_ok(&["exec", "shop/idle", "cat", "/sys/class/net/eth0/mtu"]).trim().parse::<u32>().unwrap();
    let lowered = cluster.wait("a smaller MTU", || Some(mtu()).filter(|mtu| *mtu < 1370).ok_or(()));
    // The headers take 130 of the 1,400 bytes, and WireGuard pads to 16.
    assert!((1254..=1270).contains(&lowered), "{lowered}");
    // Its links start without IPv6, which needs 1,280 bytes.
    deploy(&cluster, "later", "");
    for host in ["node1", "node2"] {
        cluster.dev(&["restart", host, "--daemon"]);
    }
    cluster.wait("no failure in doctor", || {
        let doctor = cluster.stack(&["doctor"]);
        doctor.status.success().then_some(()).ok_or(text(&doctor))
    });
    assert!(mtu() <= lowered);
    wait_for_no_problems(&cluster);
    cluster.down();
}
