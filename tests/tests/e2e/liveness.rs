//! A dead host is replaced at once. A slow one keeps its tasks, for a limited time.

use std::io::{Seek as _, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, text};

use crate::controllers::leader;
use crate::failover_cluster;
use crate::networks::on_host;

/// Twice the time after which a dead host is down.
const OUTAGE: Duration = Duration::from_secs(5);

/// One task on each host. Returns the stack file.
fn deploy(cluster: &NamespacedCluster) -> String {
    let replicas = cluster.hosts().len();
    let idle = format!(
        "image: 'busybox:test', command: [sleep, '9999'], stop_grace_period: 0s, deploy: {{replicas: {replicas}}}"
    );
    let file = cluster.file("app.yml", &format!("name: shop\nservices: {{idle: {{{idle}}}}}"));
    cluster.stack_ok(&["deploy", &file, "--stable", "0s"]);
    file
}

fn tasks(cluster: &NamespacedCluster) -> Vec<(Value, Value)> {
    cluster.tasks("shop/idle").iter().map(|task| (task["id"].clone(), task["node"].clone())).collect()
}

fn log(cluster: &NamespacedCluster, host: &str) -> String {
    std::fs::read_to_string(cluster.host_directory(host).join("log/stackd.log")).unwrap()
}

fn assert_not_logged(cluster: &NamespacedCluster, unwanted: &str) {
    assert!(cluster.hosts().iter().all(|host| !log(cluster, &host.name).contains(unwanted)), "{}", cluster.logs());
}

/// The time at which a host went down, in milliseconds since the Unix epoch.
fn wait_until_down(cluster: &NamespacedCluster, host: &str) -> u64 {
    cluster.wait("a host that is down", || {
        let output = cluster.stack(&["inspect", host]);
        let node: Value = serde_json::from_slice(&output.stdout).map_err(|_| text(&output))?;
        node["readiness_since"].as_u64().filter(|_| node["readiness"] == "down").ok_or(node.to_string())
    })
}

fn wait_for_status(cluster: &NamespacedCluster, expected: &str) {
    cluster.wait(expected, || {
        let status = text(&cluster.stack(&["status"]));
        status.contains(expected).then_some(()).ok_or(status)
    });
}

fn now() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis().try_into().unwrap()
}

fn daemon(cluster: &NamespacedCluster, host: &str) -> Pid {
    Pid::from_raw(cluster.host(host).pid.unwrap())
}

fn filter(cluster: &NamespacedCluster, host: &str, hook: &str, rule: &str) {
    let rules = format!("table inet wall {{ chain {hook} {{ type filter hook {hook} priority 0; {rule}; }}; }}");
    on_host(cluster, host, &["nft", &rules]).unwrap();
}

#[test]
fn a_killed_host_is_down_within_three_seconds_also_that_of_the_leader() {
    let cluster = failover_cluster(4, 3, &[]);
    deploy(&cluster);
    for victim in ["node4".to_owned(), leader(&cluster)] {
        cluster.dev(&["kill", &victim]);
        let killed = now();
        // Clients would take CPU time from the election.
        std::thread::sleep(Duration::from_secs(3));
        let delay = wait_until_down(&cluster, &victim).saturating_sub(killed);
        assert!(delay <= 3_000, "{victim} was down after {delay} ms\n{}", cluster.logs());
        cluster.wait_ready("shop/idle", 4);
    }
    cluster.down();
}

#[test]
fn a_stopped_daemon_keeps_its_tasks_for_a_limited_time() {
    let cluster = failover_cluster(2, 1, &["--set", "slow_node_timeout=15s"]);
    let (file, stopped) = (deploy(&cluster), daemon(&cluster, "node2"));
    let before = tasks(&cluster);
    kill(stopped, Signal::SIGSTOP).unwrap();
    let output = cluster.stack(&["deploy", &file, "--timeout", "5s"]);
    assert!(
        output.status.code() == Some(4) && text(&output).contains("5s: node2 does not respond"),
        "{}",
        text(&output)
    );
    wait_for_status(&cluster, "its kernel answers");
    kill(stopped, Signal::SIGCONT).unwrap();
    wait_for_status(&cluster, "no problems");
    assert_eq!(tasks(&cluster), before);

    // Its kernel now answers with resets.
    let killed = now();
    cluster.dev(&["kill", "node2", "--daemon"]);
    let delay = wait_until_down(&cluster, "node2") - killed;
    assert!((14_000..30_000).contains(&delay), "{delay} ms");
    cluster.wait_ready("shop/idle", 2);
    cluster.down();
}

#[test]
fn an_unchanged_deploy_just_after_the_death_of_a_host_waits_for_the_replacement() {
    let cluster = failover_cluster(4, 3, &[]);
    let file = deploy(&cluster);
    let follower = ["node1", "node2"].into_iter().find(|host| *host != leader(&cluster)).unwrap();
    let mut again = cluster.command(&["deploy", &file]);
    again.env("STACK_SOCKET", cluster.host(follower).stackd_socket);
    let output = again.output().unwrap();
    assert!(output.status.success() && !text(&output).contains("does not respond"), "{}", text(&output));
    cluster.dev(&["kill", "node4"]);
    let output = again.output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
    let ready = cluster.tasks("shop/idle").into_iter().filter(|task| task["ready"] == true && task["node"] != "node4");
    assert_eq!(ready.count(), 4, "{}", text(&output));
    cluster.down();
}

#[test]
fn a_leader_with_a_blocked_port_hands_over_and_no_task_moves() {
    let cluster = failover_cluster(4, 3, &[]);
    deploy(&cluster);
    let (before, first) = (tasks(&cluster), leader(&cluster));
    filter(&cluster, &first, "input", "tcp dport 4600 drop");
    cluster.wait("another leader", || Some(leader(&cluster)).filter(|now| *now != first).ok_or(()));
    std::thread::sleep(OUTAGE);
    assert_eq!(tasks(&cluster), before);
    assert_not_logged(&cluster, "readiness=Down");
    cluster.down();
}

#[test]
fn a_host_that_only_others_reach_keeps_its_tasks() {
    let cluster = failover_cluster(3, 1, &[]);
    deploy(&cluster);
    filter(&cluster, "node1", "input", &format!("ip saddr {} drop", cluster.host("node3").address));
    wait_for_status(&cluster, "its kernel answers");
    std::thread::sleep(OUTAGE);
    assert_not_logged(&cluster, "readiness=Down");
    // A slow host that dies gets no more time than any other.
    cluster.dev(&["kill", "node3"]);
    let killed = now();
    assert!(wait_until_down(&cluster, "node3").saturating_sub(killed) < 5_000);
    cluster.down();
}

/// The host gets another address, as at a gateway, and nothing reaches its advertised one.
fn deploy_and_translate(cluster: &NamespacedCluster, host: &str) {
    let old = cluster.host(host).address.to_string();
    let new = format!("{}.99", old.rsplit_once('.').unwrap().0);
    on_host(cluster, host, &["ip", "address", "add", &format!("{new}/24"), "dev", "eth0"]).unwrap();
    cluster.dev(&["restart", host, "--daemon"]);
    deploy(cluster);
    let gone = format!("chain in {{ type filter hook prerouting priority -300; iifname eth0 ip daddr {old} drop; }}");
    let source = format!("chain out {{ type nat hook postrouting priority 90; oifname eth0 snat to {new}; }}");
    on_host(cluster, host, &["nft", &format!("table ip gateway {{ {gone}; {source}; }}")]).unwrap();
}

#[test]
fn a_host_behind_nat_stays_up_while_its_daemon_restarts_or_other_controllers_reach_it() {
    let cluster = failover_cluster(4, 3, &[]);
    deploy_and_translate(&cluster, "node4");
    let node = || serde_json::from_str::<Value>(&cluster.stack_ok(&["node", "inspect", "node4"])).unwrap();
    let before = cluster.wait("a ready host behind NAT", || {
        let (node, status) = (node(), cluster.stack_ok(&["status"]));
        let is_heard = node["readiness"] == "ready" && !status.contains("heartbeats");
        (is_heard && node["description"]["behind_nat"] == true).then_some(node).ok_or(status)
    });
    cluster.dev(&["kill", "node4", "--daemon"]);
    std::thread::sleep(OUTAGE);
    cluster.dev(&["restart", "node4", "--daemon"]);
    let wait_for_heartbeats = || {
        cluster.wait("heartbeats", || {
            Some(cluster.stack_ok(&["status"])).filter(|status| status.contains("heartbeats")).map_or(Ok(()), Err)
        });
    };
    wait_for_heartbeats();

    let address = cluster.host(&leader(&cluster)).address;
    filter(&cluster, "node4", "input", &format!("ip saddr {address} drop"));
    wait_for_status(&cluster, "heartbeats");
    std::thread::sleep(OUTAGE);
    assert_eq!(node()["readiness_since"], before["readiness_since"], "{}", cluster.logs());

    on_host(&cluster, "node4", &["nft", "delete table inet wall"]).unwrap();
    wait_for_heartbeats();
    // The first one may be the last of a connection that the host has given up.
    std::thread::sleep(OUTAGE);
    cluster.dev(&["kill", "node4"]);
    let killed = now();
    assert!(wait_until_down(&cluster, "node4").saturating_sub(killed) < 15_000, "a dead host counts as slow");
    cluster.down();
}

#[test]
fn a_worker_notices_a_new_public_address_that_none_of_its_links_shows() {
    let cluster = crate::cluster(2, 1, &[]);
    deploy_and_translate(&cluster, "node2");
    let (changed, (task, _)) = (Instant::now(), tasks(&cluster).into_iter().find(|(_, node)| node == "node2").unwrap());
    cluster.wait("exec at the new address", || {
        let output = cluster.stack(&["exec", task.as_str().unwrap(), "true"]);
        output.status.success().then_some(()).ok_or(text(&output))
    });
    assert!(changed.elapsed() < Duration::from_secs(80), "only the periodic detection has noticed it");
    cluster.down();
}

#[test]
fn a_host_behind_nat_survives_a_stall_and_the_loss_of_its_connections() {
    let cluster = failover_cluster(2, 1, &[]);
    let set_ports = |range: &str| {
        on_host(&cluster, "node2", &["sh", "-c", &format!("echo {range} >/proc/sys/net/ipv4/ip_local_port_range")])
            .unwrap()
    };
    // Before the filter: the leader knows of no NAT yet, so only resets show it that the host lives during a restart.
    set_ports("40000 40999");
    cluster.dev(&["restart", "node2", "--daemon"]);
    deploy(&cluster);
    filter(&cluster, "node2", "input", "tcp dport 4600 drop");
    let stopped = daemon(&cluster, "node2");
    kill(stopped, Signal::SIGSTOP).unwrap();
    std::thread::sleep(OUTAGE);
    kill(stopped, Signal::SIGCONT).unwrap();
    wait_for_status(&cluster, "no problems");

    // As after a change of the public address, the packets of all earlier connections vanish.
    cluster.stack_ok(&["restart", "shop/idle"]);
    set_ports("50000 50999");
    filter(
        &cluster,
        "node1",
        "input",
        &format!("ip saddr {} tcp sport 40000-40999 drop", cluster.host("node2").address),
    );
    let changed = Instant::now();
    cluster.stack_ok(&["scale", "shop/idle=4"]);
    assert!(changed.elapsed() < Duration::from_secs(10), "the long polls were not renewed");
    assert_eq!(tasks(&cluster).iter().filter(|(_, node)| node == "node2").count(), 2);
    std::thread::sleep(OUTAGE);
    assert_not_logged(&cluster, "readiness=Down");
    cluster.down();
}

#[test]
fn a_controller_that_waits_for_a_cpu_is_not_taken_for_a_distant_one() {
    let cluster = failover_cluster(2, 1, &[]);
    cluster.stack_ok(&["node", "promote", "node2"]);
    cluster.wait("a second controller", || {
        crate::commands::on(&cluster, "node2", &["node", "ls"]).status.success().then_some(()).ok_or(())
    });
    let (slow, started) = (daemon(&cluster, "node2"), Instant::now());
    // Ten measurements, of which four in a row would be enough.
    while started.elapsed() < Duration::from_secs(20) {
        kill(slow, Signal::SIGSTOP).unwrap();
        std::thread::sleep(Duration::from_millis(900));
        kill(slow, Signal::SIGCONT).unwrap();
        std::thread::sleep(Duration::from_millis(30));
    }
    assert_not_logged(&cluster, "restarting Raft");
    cluster.down();
}

#[test]
fn saturated_cpus_and_a_busy_disk_move_no_task() {
    let seconds = std::env::var("STACK_SATURATION_SECONDS").map_or(600, |text| text.parse().unwrap());
    let cluster = failover_cluster(4, 3, &[]);
    deploy(&cluster);
    let (before, is_over) = (tasks(&cluster), AtomicBool::new(false));
    let cores = std::thread::available_parallelism().unwrap().get();
    // Tasks compete with the daemon of their host, and the threads below with all hosts.
    let spin = format!("for i in $$(seq {cores}); do while :; do :; done & done; wait");
    let load =
        format!("image: 'busybox:test', command: [sh, -c, '{spin}'], stop_grace_period: 0s, deploy: {{mode: global}}");
    cluster.stack_ok(&["deploy", &cluster.file("load.yml", &format!("name: load\nservices: {{spin: {{{load}}}}}"))]);
    let mut file = tempfile::tempfile_in(cluster.scratch()).unwrap();
    std::thread::scope(|scope| {
        for _ in 0..4 * cores {
            scope.spawn(|| while !std::hint::black_box(&is_over).load(Ordering::Relaxed) {});
        }
        scope.spawn(|| {
            let block = crate::noise(64 << 20);
            while !is_over.load(Ordering::Relaxed) {
                file.rewind().and_then(|()| file.write_all(&block)).and_then(|()| file.sync_all()).unwrap();
            }
        });
        let started = Instant::now();
        // Writes make Raft wait for the disk. They may time out.
        while started.elapsed() < Duration::from_secs(seconds) {
            let _ = cluster.command(&["node", "label", "node1", &format!("round={}", now())]).output();
            std::thread::sleep(Duration::from_secs(1));
        }
        is_over.store(true, Ordering::Relaxed);
    });
    cluster.wait_ready("shop/idle", 4);
    assert_eq!(tasks(&cluster), before);
    assert_not_logged(&cluster, "readiness=Down");
    assert_not_logged(&cluster, "restarting Raft");
    cluster.down();
}
