//! Jobs, stack history, stopped services and events, on one cluster.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, text};

use crate::cluster;

/// A job, and a service that waits for it and prints a secret.
fn file(cluster: &NamespacedCluster, job: &str, key: &str) -> String {
    let secret = cluster.file(&format!("{key}.txt"), key);
    let text = format!(
        r#"name: batch
services:
  migrate:
    image: busybox:test
    command: ["sh", "-c", "{job}"]
    deploy:
      mode: replicated-job
      replicas: 3
      x-stack-max-concurrent: 1
      restart_policy: {{condition: on-failure, max_attempts: 1, delay: 0s}}
  web:
    image: busybox:test
    init: true
    command: ["sh", "-c", "echo read $$(cat /run/secrets/key); exec sleep 1000"]
    secrets: [key]
    stop_grace_period: 1s
    deploy: {{update_config: {{monitor: 0s}}}}
    depends_on: {{migrate: {{condition: service_completed_successfully}}}}
secrets:
  key: {{file: "{secret}"}}
"#
    );
    cluster.file(&format!("{key}.yml"), &text)
}

fn service(cluster: &NamespacedCluster, name: &str) -> Value {
    let services = cluster.json(&["services", "batch"]);
    let mut found = services.as_array().expect("services").iter();
    found.find(|service| service["key"] == format!("batch/{name}")).cloned().expect("the service")
}

/// Counts how often a line was printed across all tasks of a service.
fn written(cluster: &NamespacedCluster, name: &str, line: &str) -> usize {
    cluster.stack_ok(&["logs", name]).lines().filter(|written| written.ends_with(line)).count()
}

fn wait_written(cluster: &NamespacedCluster, name: &str, line: &str, times: usize) {
    cluster.wait(&format!("`{line}` of {name}, {times} times"), || match written(cluster, name, line) {
        found if found == times => Ok(()),
        found => Err(found),
    });
}

#[test]
fn jobs_rollbacks_and_stopped_services() {
    let cluster = cluster(2, 1, &[]);

    // Both the deploy and the other service wait for the job.
    let first = file(&cluster, "echo migrated 1", "one");
    cluster.stack_ok(&["deploy", &first]);
    assert_eq!(service(&cluster, "migrate")["job"]["completed"], 3);
    let listing = cluster.stack_ok(&["services", "batch"]);
    assert!(listing.contains("3/3 completed"), "{listing}");
    wait_written(&cluster, "batch/migrate", "migrated 1", 3);
    wait_written(&cluster, "batch/web", "read one", 1);

    // A new version runs again, but the same one does not.
    let second = file(&cluster, "echo migrated 2", "two");
    cluster.stack_ok(&["deploy", &second]);
    cluster.stack_ok(&["deploy", &second]);
    wait_written(&cluster, "batch/migrate", "migrated 2", 3);
    wait_written(&cluster, "batch/web", "read two", 1);

    // A failing job fails the deploy. Its dependents are left unchanged.
    let bad = file(&cluster, "echo broken; exit 3", "three");
    let failed = cluster.stack(&["deploy", &bad]);
    assert_eq!(failed.status.code(), Some(4), "{}", text(&failed));
    assert!(text(&failed).contains("tasks of migrate failed permanently"), "{}", text(&failed));
    assert_eq!(written(&cluster, "batch/web", "read three"), 0);

    // The whole stack is rolled back, including its secret.
    cluster.stack_ok(&["rollback", "batch", "--run-jobs"]);
    wait_written(&cluster, "batch/migrate", "migrated 2", 6);
    let versions = cluster.json(&["history", "batch"]);
    let versions = versions.as_array().expect("versions");
    assert_eq!(versions.len(), 4, "{versions:#?}");
    assert!(versions[0]["present"] == true && versions[0]["by"].is_string(), "{versions:#?}");
    assert_eq!(versions[1]["changes"][0], "migrate: command", "{versions:#?}");
    let oldest = versions[3]["revision"].to_string();
    cluster.stack_ok(&["rollback", "batch", "--to", &oldest]);
    wait_written(&cluster, "batch/web", "read one", 2);
    let unknown = cluster.stack(&["rollback", "batch", "--to", "1"]);
    assert_eq!(unknown.status.code(), Some(6), "{}", text(&unknown));
    assert!(text(&cluster.stack(&["rollback", "batch/web"])).contains("is already rolled back"));
    // A rollback is undone by its revision. Neither ran the job.
    cluster.stack_ok(&["rollback", "batch", "--to", &versions[0]["revision"].to_string()]);
    wait_written(&cluster, "batch/web", "read two", 2);
    wait_written(&cluster, "batch/migrate", "migrated 1", 3);

    // Events are streamed as they happen.
    let mut follower = cluster.command(&["events", "--follow", "batch", "--format", "json"]);
    let mut follower = follower.stdout(Stdio::piped()).spawn().expect("started");
    let mut events = BufReader::new(follower.stdout.take().expect("an output")).lines();
    let mut next = |what: &str| {
        let is_it = |line: &String| line.contains(what);
        events.by_ref().map(|line| line.expect("a line")).find(is_it).expect("an event")
    };
    next(r#""type":"stack","stack":"batch","action":"created""#);

    // Stopped services start again on request, and on a deploy.
    cluster.stack_ok(&["scale", "batch/web=2"]);
    cluster.stack_ok(&["stop", "batch/web"]);
    next(r#""type":"service","service":"batch/web","action":"stopped""#);
    follower.kill().expect("ended");
    follower.wait().expect("ended");
    assert!(cluster.tasks("batch/web").iter().all(|task| task["state"] != "running"));
    assert_eq!(service(&cluster, "web")["stopped"], true);
    cluster.stack_ok(&["start", "batch"]);
    cluster.wait_ready("batch/web", 2);
    cluster.stack_ok(&["stop", "batch"]);
    cluster.stack_ok(&["deploy", &first]);
    cluster.wait_ready("batch/web", 1);

    // Replace a single task.
    cluster.stack_ok(&["scale", "batch/web=2"]);
    let ids = |cluster: &NamespacedCluster| {
        let tasks = cluster.wait_ready("batch/web", 2);
        let id = |name: &str| tasks.iter().find(|task| task["name"] == name).expect("a task")["id"].clone();
        (id("web.1"), id("web.2"))
    };
    let before = ids(&cluster);
    cluster.stack_ok(&["restart", "batch/web.1"]);
    let after = ids(&cluster);
    assert!(before.0 != after.0 && before.1 == after.1, "{before:?} {after:?}");
    for arguments in
        [["restart", "batch/wbe"], ["stop", "batch/wbe"], ["rollback", "batch/wbe"], ["scale", "batch/wbe=3"]]
    {
        let unknown = cluster.stack(&arguments);
        assert_eq!(unknown.status.code(), Some(6), "{}", text(&unknown));
        assert!(text(&unknown).contains("did you mean `batch/web`?"), "{}", text(&unknown));
    }
    cluster.down();
}
