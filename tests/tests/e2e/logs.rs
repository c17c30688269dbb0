//! Task logs: long logs, many at once, stalled readers and restarted containers.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::sync::mpsc;

use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, TIMEOUT, text};

use crate::{cluster, failover_cluster};

/// A task that prints `lines` lines and keeps running.
fn talker(lines: u32, width: usize, replicas: u32) -> String {
    let filler = "x".repeat(width);
    format!(
        r#"name: talk
services:
  app:
    image: busybox:test
    init: true
    command: ["sh", "-c", "seq {lines} | sed 's/$$/ {filler}/'; echo the end; exec sleep 1000000"]
    stop_grace_period: 1s
    logging: {{driver: local, options: {{max-size: 1g}}}}
    deploy: {{replicas: {replicas}}}
"#
    )
}

/// Creates a context that knows only one controller.
fn through(cluster: &NamespacedCluster, host: &str) {
    let mut context: Value = serde_json::from_str(&cluster.stack_ok(&["context", "export", "eve"])).expect("JSON");
    context["remote"]["controllers"] = serde_json::json!([format!("{}:4600", cluster.host(host).address)]);
    let file = cluster.file("context.json", &context.to_string());
    cluster.stack_ok(&["context", "import", host, &file]);
}

fn wait_for_ends(cluster: &NamespacedCluster, count: usize) {
    cluster.wait("everything to be said", || {
        let output = cluster.stack_ok(&["logs", "talk", "-n", "1"]);
        if output.matches("the end").count() == count { Ok(()) } else { Err(output) }
    });
}

#[test]
fn a_long_log_arrives_whole_through_every_controller() {
    let cluster = cluster(3, 3, &[]);
    let lines = 200_000;
    let file = cluster.file("talk.yml", &talker(lines, 40, 1));
    cluster.stack_ok(&["deploy", &file]);
    wait_for_ends(&cluster, 1);
    for host in ["node1", "node2", "node3"] {
        through(&cluster, host);
        let output = cluster.stack_ok(&["--context", host, "logs", "talk/app", "--no-prefix"]);
        let numbers = output.lines().filter_map(|line| line.split(' ').next()?.parse::<u32>().ok());
        assert!(numbers.eq(1..=lines), "{} lines through {host}", output.lines().count());
    }
    cluster.down();
}

/// A `stack logs` process whose output is never read.
struct StalledReader(Child);

impl Drop for StalledReader {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn stalled_readers_do_not_affect_others() {
    // Five readers of 60 MB can starve the controllers of CPU for longer than the default election timeout.
    let cluster = cluster(3, 3, &["--set", "raft_multiplier=8"]);
    let (replicas, lines) = (20, 3000);
    let file = cluster.file("talk.yml", &talker(lines, 1000, replicas));
    cluster.stack_ok(&["deploy", &file]);
    wait_for_ends(&cluster, 20);
    let still: Vec<StalledReader> = (0..4)
        .map(|number| {
            let follow = if number % 2 == 0 { &["logs", "talk"][..] } else { &["logs", "talk", "-f"] };
            let child = cluster.command(follow).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("runs");
            StalledReader(child)
        })
        .collect();
    for host in ["node1", "node2", "node3"] {
        through(&cluster, host);
        let output = cluster.stack_ok(&["--context", host, "logs", "talk"]);
        assert_eq!(output.matches("| the end").count(), 20, "{}", cluster.logs());
        assert_eq!(output.lines().count(), 20 * 3001, "through {host}");
        assert!(cluster.stack_ok(&["--context", host, "image", "ls"]).contains("busybox"));
    }
    drop(still);
    cluster.down();
}

/// Streams the output lines of a running command.
fn lines_of(child: &mut Child) -> mpsc::Receiver<String> {
    let output = BufReader::new(child.stdout.take().expect("a pipe"));
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        for line in output.lines().map_while(Result::ok) {
            if sender.send(line).is_err() {
                return;
            }
        }
    });
    receiver
}

#[test]
fn follower_keeps_following_a_restarted_container() {
    let cluster = cluster(1, 1, &[]);
    let file = cluster.file(
        "again.yml",
        r#"name: again
services:
  app:
    image: busybox:test
    init: true
    command: ["sh", "-c", "echo began $$(cat /proc/sys/kernel/random/uuid); exec sleep 1000000"]
    stop_grace_period: 1s
"#,
    );
    cluster.stack_ok(&["deploy", &file]);
    let mut follower = StalledReader(
        cluster.command(&["logs", "again/app", "-f", "--no-prefix"]).stdout(Stdio::piped()).spawn().expect("runs"),
    );
    let lines = lines_of(&mut follower.0);
    let mut seen = vec![lines.recv_timeout(TIMEOUT).expect("the first line")];
    for restarts in 1..=2 {
        let task = cluster.wait_ready("again/app", 1).remove(0);
        assert_eq!(task["restarts"], restarts - 1, "{task:#}");
        let pid = i32::try_from(task["pid"].as_i64().expect("it runs")).expect("a pid");
        nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL).expect("killed");
        seen.push(lines.recv_timeout(TIMEOUT).expect("a line of the next container"));
        cluster.wait("it to be ready again", || {
            let tasks = cluster.tasks("again/app");
            if tasks[0]["ready"] == true && tasks[0]["restarts"] == restarts { Ok(()) } else { Err(tasks) }
        });
    }
    let all: std::collections::BTreeSet<&String> = seen.iter().collect();
    assert_eq!(all.len(), 3, "no line comes twice: {seen:#?}");
    cluster.stack_ok(&["rm", "again"]);
    let ended = cluster.wait("the follower to end", || follower.0.try_wait().expect("asked").ok_or("it goes on"));
    assert!(ended.success(), "{ended}");
    assert!(lines.recv().is_err(), "nothing more came");
    cluster.down();
}

#[test]
fn cluster_is_readable_without_a_quorum() {
    let cluster = failover_cluster(3, 3, &[]);
    let file = cluster.file("talk.yml", &talker(3, 1, 3));
    cluster.stack_ok(&["deploy", &file]);
    wait_for_ends(&cluster, 3);
    let all = ["node1", "node2", "node3"];
    let left = all[0];
    all[1..].iter().for_each(|host| drop(cluster.dev(&["kill", host])));
    let on_left = |arguments: &[&str]| {
        cluster.command(arguments).env("STACK_SOCKET", cluster.host(left).stackd_socket).output().expect("runs")
    };
    let note = "the controllers have no quorum: node2, node3 cannot be reached; showing the last known state";
    // A leader's lease remains valid briefly after it loses the quorum.
    cluster.wait("the majority to be missed", || {
        let reported = text(&on_left(&["ls"]));
        if reported.contains(note) { Ok(()) } else { Err(reported) }
    });
    for arguments in [
        &["ps"][..],
        &["ls"],
        &["services"],
        &["node", "ls"],
        &["inspect", "talk"],
        &["cluster", "info"],
        &["network", "ls"],
        &["logs", "talk/app"],
        &["doctor"],
    ] {
        let output = on_left(arguments);
        let code = if arguments == ["doctor"] { 1 } else { 0 };
        assert_eq!(output.status.code(), Some(code), "{arguments:?}: {}", text(&output));
        assert!(!output.stdout.is_empty(), "{arguments:?}: {}", text(&output));
        let reported = String::from_utf8_lossy(&output.stderr).into_owned();
        assert_eq!(reported.matches(note).count(), 1, "{arguments:?}: {reported}");
    }
    let rejected = on_left(&["scale", "talk/app=1", "--detach"]);
    assert_eq!(rejected.status.code(), Some(5), "{}", text(&rejected));
    cluster.down();
}

#[test]
fn context_outlives_its_original_controllers() {
    let cluster = cluster(3, 3, &[]);
    through(&cluster, "node1");
    // Any command teaches the context about the other controllers.
    cluster.stack_ok(&["--context", "node1", "ls"]);
    let address = |host: &str| format!("{}:4600", cluster.host(host).address);
    let known = || cluster.json(&["context", "ls"]).as_array().cloned().unwrap_or_default();
    let of = |name: &str| known().iter().find(|context| context["name"] == name).map(|one| one["address"].to_string());
    let learned = of("node1").expect("a context");
    assert!(["node1", "node2", "node3"].iter().all(|host| learned.contains(&address(host))), "{learned}");

    // The first controller leaves the cluster but keeps listening.
    cluster.stack_ok(&["node", "rm", "--force", "node1"]);
    let nodes = cluster.stack_ok(&["--context", "node1", "node", "ls"]);
    assert!(!nodes.contains("node1"), "{nodes}");
    // It closes its connections when it leaves, and a client does not repeat a write that may have arrived.
    let socket = cluster.host("node1").stackd_socket;
    cluster.wait("node1 to leave", || {
        let output = text(&cluster.stack(&["--socket", socket.to_str().unwrap(), "node", "ls"]));
        output.contains("not in a cluster").then_some(()).ok_or(output)
    });
    let file = cluster.file("talk.yml", &talker(3, 1, 1));
    cluster.stack_ok(&["--context", "node1", "deploy", &file]);
    let learned = of("node1").expect("a context");
    assert!(!learned.contains(&address("node1")) && learned.contains(&address("node2")), "{learned}");
    cluster.down();
}
