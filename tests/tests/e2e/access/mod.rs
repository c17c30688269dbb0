//! Users, tokens, roles, the audit log, and the rotation of keys.

mod ca;
mod confinement;
mod credentials;
mod encryption_at_rest;
mod matrix;
mod names;

use std::process::Output;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, text};

/// A client with nothing but `STACK_TOKEN`.
struct Bearer<'a> {
    cluster: &'a NamespacedCluster,
    token: String,
}

impl<'a> Bearer<'a> {
    /// `line` has the arguments of `stack token create`. The image of the tests belongs to no stack, so it needs an exception.
    fn create(cluster: &'a NamespacedCluster, line: &str) -> Self {
        Self { cluster, token: admin(cluster, &format!("token create {line} --allow image:busybox")).trim().to_owned() }
    }

    fn command(&self, line: &str) -> std::process::Command {
        let mut command = self.cluster.command(&words(line));
        command.env("STACK_TOKEN", &self.token).env("STACK_CONFIG_DIR", self.cluster.scratch().join("no-config"));
        command
    }

    fn run(&self, line: &str) -> Output {
        self.command(line).output().expect("stack runs")
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {}", text(&output));
        String::from_utf8(output.stdout).expect("UTF-8")
    }

    #[track_caller]
    fn denied(&self, line: &str, reason: &str) {
        let output = self.run(line);
        assert!(!output.status.success() && text(&output).contains(reason), "{line}: no {reason}: {}", text(&output));
    }
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn admin(cluster: &NamespacedCluster, line: &str) -> String {
    cluster.stack_ok(&words(line))
}

/// Repeats a command while the cluster elects a leader.
fn eventually(cluster: &NamespacedCluster, line: &str) -> String {
    cluster.wait(line, || {
        let output = cluster.stack(&words(line));
        if output.status.success() {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        } else {
            Err(text(&output))
        }
    })
}

fn list(cluster: &NamespacedCluster, line: &str) -> Vec<Value> {
    serde_json::from_str(&eventually(cluster, &format!("{line} --format json"))).expect("a list")
}

fn leader(cluster: &NamespacedCluster) -> String {
    cluster.wait("a leader", || {
        let nodes = list(cluster, "node ls");
        nodes
            .iter()
            .find(|node| node["leader"] == true)
            .and_then(|node| node["name"].as_str())
            .map(str::to_owned)
            .ok_or(nodes)
    })
}

/// A stack with one idle service. `more` continues the service.
fn idle(name: &str, more: &str) -> String {
    format!(
        "name: {name}\nservices:\n  app:\n    image: busybox:test\n    init: true\n    command: [sleep, '1000000']\n    \
         stop_grace_period: 1s\n{more}"
    )
}

/// Runs `disturb` while a client writes, and checks that no acknowledged write is lost.
fn under_load(cluster: &NamespacedCluster, disturb: impl FnOnce()) {
    struct StopOnDrop<'a>(&'a AtomicBool);
    impl Drop for StopOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let (is_done, content) = (AtomicBool::new(false), cluster.file("load", "load"));
    let write = || {
        let names = (0..500).take_while(|_| !is_done.load(Ordering::Relaxed)).map(|number| format!("load{number}"));
        let create = |name: &String| {
            std::thread::sleep(std::time::Duration::from_millis(200));
            cluster.stack(&["secret", "create", name, &content]).status.success()
        };
        names.filter(create).collect::<Vec<_>>()
    };
    let acknowledged = std::thread::scope(|scope| {
        let (writer, stop) = (scope.spawn(write), StopOnDrop(&is_done));
        disturb();
        drop(stop);
        writer.join().expect("the writer ends")
    });
    let stored = list(cluster, "secret ls");
    assert!(!acknowledged.is_empty());
    for name in acknowledged {
        assert!(stored.iter().any(|secret| secret["name"] == name.as_str()), "{name} is lost");
    }
}

/// The ids of a service's tasks, to show that none was replaced.
fn task_ids(cluster: &NamespacedCluster, service: &str, count: usize) -> Vec<String> {
    let mut ids: Vec<String> = cluster.wait_ready(service, count).iter().map(|task| task["id"].to_string()).collect();
    ids.sort();
    ids
}
