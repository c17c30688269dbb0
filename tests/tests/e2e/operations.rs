//! Commands other than deploy: nodes, images, contexts and followed output.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use stack_testenv::namespaced::{NamespacedCluster, text};
use stack_testenv::root::busybox_tar;

use crate::cluster;

fn stack_file(replicas: u32, image: &str) -> String {
    format!(
        r#"name: verbs
services:
  app:
    image: {image}
    init: true
    command: ["sh", "-c", "n=0; while true; do n=$$((n+1)); echo line $$n of $$HOSTNAME; sleep 0.2; done"]
    stop_grace_period: 1s
    deploy: {{replicas: {replicas}}}
"#
    )
}

fn node(cluster: &NamespacedCluster, name: &str) -> Option<Value> {
    let nodes = cluster.json(&["node", "ls"]);
    nodes.as_array().expect("nodes").iter().find(|node| node["name"] == name).cloned()
}

fn nodes_of(cluster: &NamespacedCluster, replicas: usize) -> BTreeSet<String> {
    let tasks = cluster.wait_ready("verbs/app", replicas);
    tasks.iter().filter_map(|task| task["node"].as_str().map(str::to_owned)).collect()
}

#[test]
fn nodes_are_drained_activated_and_removed() {
    let cluster = cluster(3, 1, &[]);
    let file = cluster.file("app.yml", &stack_file(3, "busybox:test"));
    cluster.stack_ok(&["deploy", &file]);
    assert_eq!(nodes_of(&cluster, 3).len(), 3);
    cluster.stack_ok(&["node", "drain", "node2"]);
    cluster.wait("tasks away from the drained node", || {
        let nodes = nodes_of(&cluster, 3);
        if nodes.contains("node2") { Err(format!("{nodes:?}")) } else { Ok(()) }
    });
    let shown: Value = serde_json::from_str(&cluster.stack_ok(&["node", "inspect", "node2"])).expect("JSON");
    assert_eq!((&shown["name"], &shown["availability"]), (&json!("node2"), &json!("drain")), "{shown:#}");
    // It accepts tasks again, but existing tasks are not moved back.
    cluster.stack_ok(&["node", "activate", "node2"]);
    cluster.stack_ok(&["scale", "verbs/app=6"]);
    assert_eq!(nodes_of(&cluster, 6).len(), 3);

    // A live node can be removed only by force. Its tasks are rescheduled.
    let rejected = cluster.stack(&["node", "rm", "node3"]);
    assert_eq!(rejected.status.code(), Some(1), "{}", text(&rejected));
    cluster.stack_ok(&["node", "rm", "--force", "node3"]);
    assert!(node(&cluster, "node3").is_none());
    cluster.wait("tasks away from the removed node", || {
        let nodes = nodes_of(&cluster, 6);
        if nodes.contains("node3") { Err(format!("{nodes:?}")) } else { Ok(()) }
    });
    assert_eq!(cluster.stack(&["node", "inspect", "node3"]).status.code(), Some(6));
    cluster.down();
}

/// A single-layer `docker save` archive.
fn archive(directory: &Path) -> String {
    let place = directory.join("archive");
    std::fs::create_dir(&place).expect("made");
    std::fs::write(place.join("layer.tar"), busybox_tar()).expect("written");
    let output = Command::new("sha256sum").arg(place.join("layer.tar")).output().expect("sha256sum runs");
    let printed = String::from_utf8(output.stdout).expect("text");
    let digest = printed.split_whitespace().next().expect("a digest").to_owned();
    let config = json!({
        "architecture": "amd64", "os": "linux", "config": {},
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{digest}")]},
    });
    let manifest = json!([{"Config": "config.json", "RepoTags": ["loaded:1"], "Layers": ["layer.tar"]}]);
    std::fs::write(place.join("config.json"), config.to_string()).expect("written");
    std::fs::write(place.join("manifest.json"), manifest.to_string()).expect("written");
    let path = directory.join("saved.tar");
    let status = Command::new("tar")
        .arg("-cf")
        .arg(&path)
        .arg("-C")
        .arg(&place)
        .args(["manifest.json", "config.json", "layer.tar"])
        .status()
        .expect("tar runs");
    assert!(status.success());
    path.display().to_string()
}

#[test]
fn loaded_images_deploy_output_is_followed_and_other_machines_get_contexts() {
    let cluster = cluster(2, 1, &[]);
    // Load on one node first, then on all. A loaded image can be deployed, and is pinned by digest.
    let archive = archive(cluster.scratch());
    let on = |reference: &str| {
        let images = cluster.json(&["image", "ls"]);
        let images = images.as_array().expect("images").clone();
        let has = |image: &&Value| image["references"].to_string().contains(reference);
        images.iter().filter(has).map(|image| image["node"].to_string()).collect::<BTreeSet<_>>()
    };
    cluster.stack_ok(&["image", "load", "-i", &archive, "--node", "node1"]);
    assert_eq!(on("loaded:1").len(), 1);
    cluster.stack_ok(&["image", "load", "-i", &archive]);
    assert_eq!(on("loaded:1").len(), 2);
    let file = cluster.file("app.yml", &stack_file(2, "loaded:1"));
    cluster.stack_ok(&["deploy", &file]);
    assert_eq!(nodes_of(&cluster, 2).len(), 2);
    let shown: Value = serde_json::from_str(&cluster.stack_ok(&["inspect", "verbs"])).expect("JSON");
    let digest = &shown["spec"]["services"]["app"]["container"]["image"]["digest"];
    assert!(digest.as_str().is_some_and(|digest| digest.starts_with("sha256:")), "{shown:#}");

    // A mounted image is pinned and retained like the service's own.
    let mounting = r#"name: mounting
services:
  app:
    image: busybox:test
    init: true
    command: ["sh", "-c", "test -x /tools/busybox && exec sleep 1000"]
    stop_grace_period: 1s
    volumes: [{type: image, source: "loaded:1", target: /tools, image: {subpath: bin}}]
"#;
    let mounting = cluster.file("mounting.yml", mounting);
    cluster.stack_ok(&["deploy", &mounting]);
    let task = cluster.wait_ready("mounting/app", 1).remove(0);
    let shown: Value = serde_json::from_str(&cluster.stack_ok(&["inspect", "mounting"])).expect("JSON");
    let mounted = &shown["spec"]["services"]["app"]["container"]["mounts"][0]["source"]["image"]["image"];
    assert_eq!(&mounted["digest"], digest, "{shown:#}");
    cluster.stack_ok(&["rm", "verbs"]);
    let node = task["node"].as_str().expect("a node").to_owned();
    let rejected = cluster.stack(&["image", "rm", "loaded:1", "--node", &node]);
    assert!(!rejected.status.success() && text(&rejected).contains("in use"), "{}", text(&rejected));
    cluster.stack_ok(&["rm", "mounting"]);
    cluster.stack_ok(&["deploy", &file]);
    assert_eq!(nodes_of(&cluster, 2).len(), 2);

    // Follow logs across both hosts until the reader stops.
    let mut follower = cluster
        .command(&["logs", "verbs", "-f", "-n", "1"])
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("stack runs");
    let mut lines = BufReader::new(follower.stdout.take().expect("a pipe")).lines();
    let (mut hosts, mut count) = (BTreeSet::new(), 0);
    while hosts.len() < 2 || count < 10 {
        let line = lines.next().expect("it goes on").expect("text");
        count += 1;
        hosts.extend(["@node1", "@node2"].into_iter().filter(|host| line.contains(host)));
    }
    follower.kill().expect("ended");
    follower.wait().expect("ended");

    // A context for another machine has its own certificate. A rotated token does not work.
    let exported = cluster.stack_ok(&["context", "export", "bob"]);
    let path = cluster.file("bob.json", &exported);
    cluster.stack_ok(&["context", "import", "far", &path]);
    assert!(cluster.stack_ok(&["context", "ls"]).contains("far"));
    assert!(cluster.stack_ok(&["--context", "far", "ps"]).contains("verbs"));
    cluster.stack_ok(&["context", "use", "far"]);
    cluster.stack_ok(&["node", "label", "node1", "by=bob"]);
    cluster.wait("the operator's name in the log", || {
        if cluster.logs().contains("operator `bob`") { Ok(()) } else { Err("not yet") }
    });
    cluster.stack_ok(&["context", "rm", "far"]);
    assert!(!cluster.stack(&["--context", "far", "ps"]).status.success());
    let completion = cluster.stack_ok(&["completion", "bash"]);
    assert!(completion.contains("network"), "every verb is in it");
    cluster.down();
}

#[test]
fn a_folder_of_the_same_name_elsewhere_does_not_replace_a_stack() {
    let cluster = cluster(1, 1, &[]);
    let project = |place: &str, service: &str| {
        let directory = cluster.scratch().join(place).join("app");
        std::fs::create_dir_all(&directory).expect("made");
        let command = "init: true\n    command: [sleep, \"1000000\"]\n    stop_grace_period: 1s";
        let text = format!("services:\n  {service}:\n    image: busybox:test\n    {command}\n");
        std::fs::write(directory.join("compose.yml"), text).expect("written");
        directory
    };
    let deploy = |directory: &Path, more: &[&str]| {
        let arguments = [&["deploy"][..], more].concat();
        cluster.command(&arguments).current_dir(directory).output().expect("stack runs")
    };
    let (one, other) = (project("one", "web"), project("other", "db"));
    assert!(deploy(&one, &[]).status.success());
    assert!(deploy(&one, &[]).status.success(), "the same place again");

    let rejected = deploy(&other, &[]);
    let reported = String::from_utf8_lossy(&rejected.stderr).into_owned();
    assert_eq!(rejected.status.code(), Some(1), "{reported}");
    for place in [&one, &other] {
        let place = std::fs::canonicalize(place).expect("there");
        assert!(reported.contains(&format!(":{}", place.display())), "{reported}");
    }
    assert!(["--name", "name:", "--prune"].iter().all(|way| reported.contains(way)), "{reported}");
    cluster.wait_ready("app/web", 1);

    // Try each suggested remedy.
    assert!(deploy(&other, &["--name", "second"]).status.success());
    cluster.wait_ready("app/web", 1);
    assert!(deploy(&other, &["--prune"]).status.success());
    cluster.wait_ready("app/db", 1);
    assert!(cluster.tasks("app/web").iter().all(|task| task["desired"] == "stopped"));
    cluster.down();
}

#[test]
fn command_reports_its_own_outcome_and_why_a_version_failed() {
    let cluster = cluster(1, 1, &[]);
    let file = |name: &str, web: &str, action: &str| {
        let text = format!(
            "name: judged
services:
  web:
    image: busybox:test
    init: true
    stop_grace_period: 1s
    {web}
    deploy: {{update_config: {{failure_action: {action}, monitor: 2s}}}}
  other: {{image: 'busybox:test', init: true, command: [sleep, '100000'], stop_grace_period: 1s}}
"
        );
        cluster.file(name, &text)
    };
    let good = file("good.yml", "command: [sleep, '100000']", "pause");
    cluster.stack_ok(&["deploy", &good]);

    let fails = "command: ['sh', '-c', 'echo no such ledger; exit 3']";
    let reported = cluster.stack(&["deploy", &file("fails.yml", fails, "pause")]);
    assert_eq!(reported.status.code(), Some(4), "{}", text(&reported));
    for part in ["paused: task 1 on node1: ended with exit code 3", "no such ledger", "--force"] {
        assert!(text(&reported).contains(part), "{part} in: {}", text(&reported));
    }
    let scaled = cluster.stack(&["scale", "judged/other=2"]);
    assert!(scaled.status.success(), "{}", text(&scaled));
    assert!(text(&scaled).contains("unrelated to this command: the update of web is paused"), "{}", text(&scaled));
    cluster.wait_ready("judged/other", 2);
    cluster.stack_ok(&["deploy", &good]);

    let sick = "command: [sleep, '100000']
    healthcheck: {test: 'echo; echo the ledger is locked; exit 1', interval: 1s, retries: 1}";
    let reported = cluster.stack(&["deploy", &file("sick.yml", sick, "rollback")]);
    assert_eq!(reported.status.code(), Some(4), "{}", text(&reported));
    for part in ["rolled back: task 1 on node1: ", "its health check failed: the ledger is locked"] {
        assert!(text(&reported).contains(part), "{part} in: {}", text(&reported));
    }
    // An earlier rollback does not make later commands fail.
    cluster.wait_ready("judged/web", 1);
    cluster.stack_ok(&["scale", "judged/other=1"]);
    cluster.stack_ok(&["deploy", &good]);
    cluster.stack_ok(&["scale", "judged/web=2"]);
    cluster.down();
}

#[test]
fn running_or_failed_tasks_can_be_rerun_on_demand() {
    let cluster = cluster(1, 1, &[]);
    let file = "name: again
services:
  web: {image: 'busybox:test', init: true, command: [sleep, '100000'], stop_grace_period: 1s}
  job:
    image: busybox:test
    command: ['sh', '-c', 'echo ran >> /runs/all']
    volumes: ['runs:/runs']
    deploy: {restart_policy: {condition: none}}
volumes: {runs: {}}
";
    let file = cluster.file("again.yml", file);
    cluster.stack_ok(&["deploy", &file]);
    let pid = || cluster.wait_ready("again/web", 1)[0]["pid"].clone();
    let runs = |count: usize| {
        cluster.wait("runs of the job", || {
            let path = cluster.host_directory("node1").join("state/volumes/again_runs/_data/all");
            let lines = std::fs::read_to_string(path).unwrap_or_default().lines().count();
            if lines == count { Ok(()) } else { Err(format!("{lines} instead of {count}")) }
        });
    };
    runs(1);
    let first = pid();
    cluster.stack_ok(&["restart", "again/job"]);
    runs(2);
    assert_eq!(pid(), first, "the other service goes on");
    cluster.stack_ok(&["restart", "again"]);
    runs(3);
    let second = pid();
    assert_ne!(second, first);
    cluster.stack_ok(&["deploy", "--force", &file]);
    runs(4);
    assert_ne!(pid(), second);
    let third = pid();
    cluster.stack_ok(&["restart", "again/web.1"]);
    assert_ne!(pid(), third);
    cluster.down();
}
