//! `stack doctor` on healthy and unhealthy clusters.

use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, text};

use crate::failover_cluster;
use crate::networks::on_host;

/// Runs an nft command in a host's network namespace.
fn nft(cluster: &NamespacedCluster, host: &str, line: &str) {
    let command: Vec<&str> = ["nft"].into_iter().chain(line.split(' ')).collect();
    on_host(cluster, host, &command).unwrap_or_else(|error| panic!("{line}: {error}"));
}

fn failures(view: &Value) -> Vec<String> {
    let of = |list: &Value| list.as_array().cloned().unwrap_or_default();
    let nodes = of(&view["nodes"]).into_iter().flat_map(move |node| {
        let name = node["name"].as_str().unwrap_or_default().to_owned();
        of(&node["findings"]).into_iter().map(move |finding| (name.clone(), finding))
    });
    let paths = view["paths"].as_array().cloned().unwrap_or_default().into_iter().map(|path| {
        let place = format!("{} to {}", path["from"].as_str().unwrap_or(""), path["to"].as_str().unwrap_or(""));
        (place, path["finding"].clone())
    });
    nodes
        .chain(paths)
        .filter(|(_, finding)| finding["verdict"] == "failure")
        .map(|(place, finding)| format!("{place}: {}", finding["subject"].as_str().unwrap_or_default()))
        .collect()
}

#[test]
fn doctor_reports_traffic_blocked_by_a_firewall() {
    let cluster = failover_cluster(3, 1, &[]);
    // A new cluster needs the ports of WireGuard, and not that of VXLAN.
    let wall = "table inet fw { chain in { type filter hook input priority 0; udp dport 4792-4794 drop; }; }";
    nft(&cluster, "node2", wall);
    let blocked = text(&cluster.stack(&["doctor"]));
    assert!(blocked.contains("open UDP port 4794 on node2") && !blocked.contains("4792"), "{blocked}");
    nft(&cluster, "node2", "delete table inet fw");

    let cluster = crate::unencrypted(cluster);
    let examine = || {
        let output = cluster.stack(&["doctor", "--format", "json"]);
        let view: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", text(&output)));
        (output.status.code(), view)
    };
    let (code, view) = examine();
    assert_eq!((code, failures(&view)), (Some(0), vec![]), "{view:#}");
    // Three hosts give six paths, plus two more between the controller and each other host.
    assert_eq!(view["paths"].as_array().map(Vec::len), Some(6 + 4));
    let message = cluster.stack_ok(&["doctor"]);
    assert!(message.contains("all 10 are working"), "{message}");

    // One host blocks all overlay traffic, and another lets only small packets through.
    nft(&cluster, "node2", "add table inet fw");
    nft(&cluster, "node2", "add chain inet fw in { type filter hook input priority 0 ; }");
    nft(&cluster, "node2", "add rule inet fw in udp dport 4792 drop");
    nft(&cluster, "node3", "add table inet fw");
    nft(&cluster, "node3", "add chain inet fw in { type filter hook input priority 0 ; }");
    nft(&cluster, "node3", "add rule inet fw in udp dport 4792 udp length > 1400 drop");
    let (code, view) = examine();
    let found = failures(&view);
    let expected = ["node1 to node2: networks", "node3 to node2: networks"];
    assert_eq!((code, found.as_slice()), (Some(1), expected.map(str::to_owned).as_slice()), "{view:#}");
    let output = cluster.stack(&["doctor"]);
    assert_eq!(output.status.code(), Some(1));
    let message = String::from_utf8_lossy(&output.stdout).into_owned();
    let address = |host: &str| cluster.host(host).address.to_string();
    assert!(message.contains(&format!("open UDP port 4792 on node2 to node1 ({})", address("node1"))), "{message}");
    let narrow = "packets of 1400 bytes arrive at UDP port 4792, but larger ones up to 1500 do not; networks without";
    assert!(view.to_string().contains(narrow), "{view:#}");

    // One host that cannot reach a controller, and one that no controller can reach.
    nft(&cluster, "node2", "delete table inet fw");
    nft(&cluster, "node3", "delete table inet fw");
    nft(&cluster, "node2", "add table inet fw");
    nft(&cluster, "node2", "add chain inet fw in { type filter hook input priority 0 ; }");
    nft(&cluster, "node2", "add rule inet fw in tcp dport 4600 ct state new drop");
    cluster.dev(&["kill", "node3"]);
    cluster.wait("the dead host to be down", || {
        let nodes = cluster.json(&["node", "ls"]);
        let is_down = |node: &Value| node["name"] == "node3" && node["readiness"] == "down";
        if nodes.as_array().into_iter().flatten().any(is_down) { Ok(()) } else { Err(nodes) }
    });
    let (code, view) = examine();
    let found = failures(&view);
    assert_eq!(code, Some(1));
    // Existing connections survive, but new ones are blocked.
    assert_eq!(found, ["node3: node", "node1 to node2: control"], "{view:#}");
    cluster.down();
}

#[test]
fn unconverged_network_is_reported_with_its_reason() {
    let cluster = crate::unencrypted(failover_cluster(2, 1, &[]));
    let file = cluster.file(
        "net.yml",
        r#"name: net
services:
  app:
    image: busybox:test
    init: true
    command: ["sleep", "1000000"]
    stop_grace_period: 1s
    deploy: {replicas: 2}
"#,
    );
    cluster.stack_ok(&["deploy", &file]);
    let inspect = || -> Value {
        let text = cluster.stack_ok(&["network", "inspect", "net_default"]);
        serde_json::from_str(&text).expect("JSON")
    };
    let of = |view: &Value, host: &str| -> Value {
        let hosts = view["hosts"].as_array().cloned().unwrap_or_default();
        hosts.into_iter().find(|one| one["node"] == host).map_or(Value::Null, |one| one["convergence"].clone())
    };
    let is_in_force = |view: &Value, host: &str| of(view, host)["state"] == "in_force";
    let all_in_force = || {
        cluster.wait("both hosts to have converged", || {
            let view = inspect();
            if is_in_force(&view, "node1") && is_in_force(&view, "node2") { Ok(view) } else { Err(view) }
        })
    };
    let view = all_in_force();
    // Hosts probe each other on the same network as containers.
    let doctor = || {
        let output = cluster.stack(&["doctor", "--format", "json"]);
        let view: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", text(&output)));
        failures(&view)
    };
    assert_eq!(doctor(), Vec::<String>::new());

    // Another device on one host takes the VNI and port that the network needs.
    let run =
        |command: &[&str]| on_host(&cluster, "node2", command).unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let links = run(&["ip", "-o", "link", "show", "type", "vxlan"]);
    let tunnel = links.split(": ").nth(1).expect("a tunnel").to_owned();
    let vni = view["vni"].to_string();
    let replace = format!("ip link delete {tunnel}; ip link add theirs type vxlan id {vni} dstport 4792");
    // The agent may restore its device between the two commands.
    cluster.wait("the other device", || on_host(&cluster, "node2", &["sh", "-c", &replace]));
    let view = cluster.wait("the host that is behind to say so", || {
        let view = inspect();
        if of(&view, "node2")["problem"].is_string() { Ok(view) } else { Err(view) }
    });
    assert_eq!(of(&view, "node2")["state"], "behind", "{view:#}");
    assert!(is_in_force(&view, "node1"), "{view:#}");
    assert_eq!(doctor(), ["node1: containers", "node2: containers"]);
    run(&["ip", "link", "delete", "theirs"]);
    all_in_force();

    cluster.dev(&["kill", "node2"]);
    cluster.wait("the host that is down to be unknown", || {
        let view = inspect();
        if of(&view, "node2")["state"] == "unknown" { Ok(()) } else { Err(view) }
    });
    cluster.down();
}

#[test]
fn networks_work_behind_a_firewall_that_admits_only_the_other_hosts() {
    let cluster = crate::cluster(2, 1, &[]);
    let peers = ["node1", "node2"].map(|host| cluster.host(host).address.to_string()).join(", ");
    let open = "type filter hook input priority 0; policy drop; iif lo accept; ct state established accept;";
    for host in ["node1", "node2"] {
        // As ufw does, with `allow from HOST`. The client of this test needs the API.
        let rules = format!(
            "table ip filter {{ chain INPUT {{ {open} ip saddr {{ {peers} }} accept; iifname != \"stack*\" tcp dport 4600 accept; }}; }}; \
             table ip6 filter {{ chain INPUT {{ {open} }}; }}"
        );
        on_host(&cluster, host, &["nft", &rules]).unwrap();
    }
    let doctor = || {
        let output = cluster.stack(&["doctor"]);
        (output.status.success(), text(&output))
    };
    for is_encrypted in [false, true] {
        let web = "image: 'busybox:test', command: [httpd, -f], stop_grace_period: 0s, deploy: {mode: global}";
        let project = format!(
            "name: s{is_encrypted}\nservices: {{web: {{{web}}}}}\nnetworks: {{default: {{x-stack-encrypted: {is_encrypted}}}}}"
        );
        cluster.stack_ok(&["deploy", &cluster.file("app.yml", &project)]);
        cluster.wait("tasks that respond to the other host", || match doctor() {
            (true, _) => Ok(()),
            (false, report) => Err(report),
        });
    }
    // Only iptables has a place for our rules.
    let rules = format!("table inet filter {{ chain input {{ {open} meta nfproto ipv4 accept; }}; }}");
    on_host(&cluster, "node2", &["nft", &rules]).unwrap();
    let (is_fine, report) = doctor();
    assert!(!is_fine && report.contains("nft add rule inet filter input iifname"), "{report}");
    on_host(&cluster, "node2", &["nft", "add rule inet filter input iifname \"stackw*\" accept"]).unwrap();
    cluster.wait("the advised rule to work", || Some(doctor()).filter(|(is_fine, _)| !is_fine).map_or(Ok(()), Err));
    cluster.down();
}

#[test]
fn a_bundle_has_the_logs_of_all_hosts_and_no_secret() {
    let cluster = crate::cluster(3, 1, &[]);
    let _ = cluster.file("password", "from-a-secret-1234\n");
    let check = "{test: 'echo rejected $$URL $$(cat /run/secrets/password); false', interval: 200ms, retries: 1}";
    let web = format!(
        "{{image: 'busybox:test', command: [sleep, '9999'], stop_grace_period: 0s, secrets: [password], healthcheck: {check}, \
         environment: {{URL: 'db://app:from-a-variable-5678@db'}}}}"
    );
    let file = cluster
        .file("app.yml", &format!("name: shop\nservices: {{web: {web}}}\nsecrets: {{password: {{file: password}}}}"));
    assert!(!cluster.stack(&["deploy", &file]).status.success());
    let tasks = cluster.stack_ok(&["ps", "--all", "--format", "json"]);
    assert!(tasks.contains("from-a-secret-1234") && tasks.contains("from-a-variable-5678"), "{tasks}");
    let idle =
        "name: tools\nservices: {idle: {image: 'busybox:test', command: [sleep, '9999'], stop_grace_period: 0s}}";
    cluster.stack_ok(&["deploy", &cluster.file("tools.yml", idle), "--stable", "0s"]);
    for verb in ["exec", "run"] {
        cluster.stack_ok(&[verb, "tools/idle", "--", "true", "--password=typed-by-hand"]);
    }

    cluster.dev(&["kill", "node3"]);
    let path = cluster.file("bundle.json", "");
    let output = cluster.stack(&["doctor", "--bundle", &path]);
    assert!(output.status.success() && text(&output).contains("the bundle lacks log/node3"), "{}", text(&output));
    let content = std::fs::read_to_string(&path).unwrap();
    assert!(
        !content.contains("from-a-") && !content.contains("PRIVATE KEY") && content.contains("[redacted]"),
        "{content}"
    );
    assert!(!content.contains("typed-by-hand") && content.contains("task_streams: exec"), "{content}");
    let bundle: Value = serde_json::from_str(&content).unwrap();
    assert_eq!(Vec::from_iter(bundle["missing"].as_object().unwrap().keys()), ["log/node3"]);
    for host in ["node1", "node2"] {
        assert!(bundle["parts"][format!("log/{host}")].to_string().contains("stackd is ready"), "{content}");
    }
    assert_eq!(bundle["parts"]["services"][0]["key"], "shop/web");
    assert_eq!(failures(&bundle["parts"]["doctor"]), ["node3: node"]);
    cluster.down();
}
