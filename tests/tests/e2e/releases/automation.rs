//! What the cluster does without a client: `pre_start` steps, schedules, and updates of images and secrets.

use serde_json::{Value, json};
use stack_testenv::registry::Registry;
use stack_testenv::root::busybox_tar;

use super::{exits_with, outcomes, variable};
use crate::cluster;
use crate::failures::gateway;
use crate::forwarder::Forwarder;

#[test]
fn steps_schedules_and_secret_updates() {
    let cluster = cluster(2, 1, &[]);
    cluster.stack_ok(&["secret", "create", "key", &cluster.file("key", "first")]);
    let text = r#"name: app
services:
  web:
    image: busybox:test
    init: true
    command: [sh, -c, "cat /run/secrets/key >/data/key; exec httpd -f -p 80 -h /data"]
    environment: {WHO: service}
    volumes: ["data:/data"]
    secrets: [key]
    deploy: {update_config: {monitor: 0s}}
    pre_start:
      - command: [sh, -c, "echo one $$WHO >>/data/steps"]
      - {command: [sh, -c, "echo two $$WHO >>/data/steps"], environment: {WHO: step}}
  tick:
    image: busybox:test
    command: [echo, tick]
    x-stack-schedule: "* * * * *"
  slow:
    image: busybox:test
    init: true
    command: [sh, -c, "echo working; sleep 1000"]
    x-stack-schedule: {cron: "0 0 29 2 *", timezone: Europe/Berlin, timeout: 1s}
volumes: {data: }
secrets: {key: {external: true}}
"#;
    let file = cluster.file("app.yml", text);
    cluster.stack_ok(&["deploy", &file]);
    // `tick` has no task to share an address with, and the default network is not attachable.
    let fetch = |path: &str| cluster.stack_ok(&["run", "app/slow", "wget", "-qO-", &format!("http://web/{path}")]);
    assert_eq!(fetch("steps"), "one service\ntwo step\n");
    cluster.stack_ok(&["deploy", &file]);
    cluster.stack_ok(&["restart", "app"]);
    assert_eq!(fetch("steps").lines().count(), 2, "neither an unchanged deploy nor a restart runs them");

    cluster.stack_ok(&["secret", "update", "key", &cluster.file("key", "second")]);
    assert_eq!(fetch("key"), "second");

    assert!(exits_with(&cluster, 4, &["job", "run", "app/slow"]).contains("timed out"));
    let run = cluster.wait("a scheduled run", || {
        let runs = cluster.json(&["job", "ls", "app/tick"]);
        runs.as_array()
            .unwrap()
            .iter()
            .map(|view| view["run"].clone())
            .find(|run| run["outcome"] == "succeeded")
            .ok_or(runs)
    });
    assert_eq!(run["due"].as_u64().map(|due| due % 60_000), Some(0), "{run}");
    assert_eq!(cluster.stack_ok(&["job", "logs", "app/tick", "--run", &run["id"].to_string()]), "tick\n");
    cluster.down();
}

#[test]
fn a_timed_pull_policy_deploys_new_digests_and_tries_a_bad_one_once() {
    let registry = Registry::start().expect("a registry");
    let forwarder = Forwarder::start(registry.address().parse().expect("an address"));
    let cluster = cluster(1, 1, &["--insecure-registry", &format!("gateway:{}", forwarder.port)]);
    let push = |name: &str, version: &str| {
        let config: Value = json!({"Env": [format!("V={version}"), "PATH=/bin"]});
        registry.put_image(name, "latest", &busybox_tar(), &config).expect("it is taken");
    };
    let deploy = |name: &str| {
        push(name, "1");
        let text = format!(
            r#"name: {name}
services:
  web:
    image: {}:{}/{name}:latest
    pull_policy: every_1s
    init: true
    command: [sh, -c, "[ $$V != bad ] && exec sleep 1000"]
    healthcheck: {{test: "[ $$V != bad ]", start_period: 10m, start_interval: 500ms}}
    deploy: {{update_config: {{monitor: 0s, order: start-first}}}}
"#,
            gateway(&cluster),
            forwarder.port
        );
        cluster.stack_ok(&["deploy", &cluster.file("app.yml", &text)]);
    };
    let wait_for = |name: &str, expected: &[&str]| {
        cluster.wait("the releases", || {
            Some(outcomes(&cluster, name)).filter(|found| found != expected).map_or(Ok(()), Err)
        });
    };
    deploy("app");
    deploy("witness");
    push("app", "bad");
    wait_for("app", &["succeeded", "rolled_back", "succeeded"]);
    // The leader has checked `app` again by the time that it has updated the other stack.
    push("witness", "2");
    wait_for("witness", &["succeeded"; 2]);
    assert_eq!((outcomes(&cluster, "app").len(), variable(&cluster, "app/web").as_str()), (3, "1"));
    push("app", "2");
    wait_for("app", &["succeeded", "rolled_back", "succeeded", "succeeded"]);
    assert_eq!(variable(&cluster, "app/web"), "2");
    cluster.down();
}
