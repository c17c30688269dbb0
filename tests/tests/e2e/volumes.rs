//! Locating and removing volume data.

use std::path::PathBuf;

use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, text};

use crate::{cluster, failover_cluster};

/// A stack with one task that writes to a volume.
fn store(cluster: &NamespacedCluster) -> String {
    let text = r#"name: shop
services:
  db:
    image: busybox:test
    init: true
    command: ["sh", "-c", "echo start >> /data/starts; exec sleep 1000000"]
    volumes: ["rows:/data"]
    stop_grace_period: 1s
volumes: {rows: {labels: {team: blue}}}
"#;
    cluster.file("shop.yml", text)
}

fn inspect(cluster: &NamespacedCluster, name: &str) -> Value {
    serde_json::from_str(&cluster.stack_ok(&["volume", "inspect", name])).expect("JSON")
}

/// The directory of a volume on a host.
fn data(cluster: &NamespacedCluster, host: &str, name: &str) -> PathBuf {
    cluster.host_directory(host).join("state/volumes").join(name).join("_data")
}

#[test]
fn volumes_are_seen_and_removed_on_every_host() {
    let cluster = cluster(2, 1, &[]);
    cluster.stack_ok(&["deploy", &store(&cluster)]);
    let task = cluster.wait_ready("shop/db", 1).remove(0);
    let home = task["node"].as_str().expect("a node").to_owned();

    let volume = inspect(&cluster, "shop_rows");
    assert_eq!(volume["hosts"].as_array().map(Vec::len), Some(1), "{volume:#}");
    assert_eq!(volume["hosts"][0]["node"], home.as_str());
    assert_eq!((&volume["driver"], &volume["labels"]["team"]), (&"local".into(), &"blue".into()));
    assert_eq!((&volume["services"][0], &volume["tasks"][0]["id"]), (&"shop/db".into(), &task["id"]));
    assert!(volume["size_bytes"].as_u64() > Some(0) && volume["last_used_at"].as_u64() > Some(0), "{volume:#}");
    let unknown = cluster.stack(&["volume", "inspect", "shop_rowz"]);
    assert_eq!(unknown.status.code(), Some(6), "{}", text(&unknown));

    let rejected = cluster.stack(&["volume", "rm", "shop_rows"]);
    assert!(text(&rejected).contains("in use by `shop/db`"), "{}", text(&rejected));
    assert!(cluster.stack_ok(&["volume", "prune", "--yes"]).is_empty(), "a stack uses it");
    assert!(data(&cluster, &home, "shop_rows").join("starts").exists());

    // The volume outlives its service until it is removed.
    cluster.stack_ok(&["rm", "shop"]);
    let unconfirmed = cluster.stack(&["volume", "prune"]);
    assert!(text(&unconfirmed).contains("--yes"), "{}", text(&unconfirmed));
    assert!(data(&cluster, &home, "shop_rows").exists());
    assert_eq!(cluster.stack_ok(&["volume", "prune", "--yes"]), format!("{home}: removed shop_rows\n"));
    assert!(!data(&cluster, &home, "shop_rows").exists());
    assert_eq!(cluster.json(&["volume", "ls"]), serde_json::json!([]));

    cluster.stack_ok(&["deploy", &store(&cluster)]);
    let home = cluster.wait_ready("shop/db", 1)[0]["node"].as_str().expect("a node").to_owned();
    cluster.stack_ok(&["scale", "shop/db=0"]);
    let removed = cluster.stack_ok(&["volume", "rm", "shop_rows"]);
    assert!(removed.starts_with(&format!("{home}: removed shop_rows, ")), "{removed}");
    assert!(!data(&cluster, &home, "shop_rows").exists());
    cluster.down();
}

/// A task that keeps incrementing a counter in its volume.
fn counting(cluster: &NamespacedCluster) -> String {
    let text = r#"name: shop
services:
  db:
    image: busybox:test
    init: true
    command: ["sh", "-c", "echo start >> /data/starts; while true; do echo tick >> /data/ticks; sleep 0.05; done"]
    volumes: ["rows:/data"]
    stop_grace_period: 1s
volumes: {rows: }
"#;
    cluster.file("counting.yml", text)
}

/// Waits until the task writes again.
fn wait_for_ticks(cluster: &NamespacedCluster, ticks: &std::path::Path) {
    let length = || std::fs::metadata(ticks).map_or(0, |found| found.len());
    let before = length();
    cluster.wait("a task that goes on", || if length() > before { Ok(()) } else { Err(before) });
}

/// Starts a backup whose output is not read, and waits until the task is paused.
fn stalled_backup(cluster: &NamespacedCluster, ticks: &std::path::Path) -> std::process::Child {
    let mut command = cluster.command(&["volume", "backup", "shop_rows", "-"]);
    let backup = command.stdout(std::process::Stdio::piped()).spawn().expect("stack runs");
    let length = || std::fs::metadata(ticks).expect("ticks").len();
    cluster.wait("a task that stands still", || {
        let before = length();
        std::thread::sleep(std::time::Duration::from_millis(400));
        if length() == before { Ok(()) } else { Err("it writes") }
    });
    backup
}

#[test]
fn a_task_runs_while_the_client_of_a_backup_is_slow() {
    let cluster = cluster(1, 1, &[]);
    if !stack_blocksync::has_reliable_stamps(std::fs::File::open(cluster.scratch()).expect("a directory")) {
        stack_testenv::skip("temporary files are not on ext4, XFS or btrfs");
    }
    cluster.stack_ok(&["deploy", &counting(&cluster)]);
    let data = data(&cluster, "node1", "shop_rows");
    wait_for_ticks(&cluster, &data.join("ticks"));
    // More than all buffers along the path can hold.
    std::fs::write(data.join("large"), vec![7; 96 << 20]).expect("written");
    let mut command = cluster.command(&["volume", "backup", "shop_rows", "-"]);
    let mut backup = command.stdout(std::process::Stdio::piped()).spawn().expect("stack runs");
    let (mut output, mut archive) = (backup.stdout.take().expect("a pipe"), vec![0]);
    std::io::Read::read_exact(&mut output, &mut archive).expect("the first byte");
    wait_for_ticks(&cluster, &data.join("ticks"));
    cluster.stack_ok(&["exec", "shop/db", "sh", "-c", "echo later >/data/starts"]);
    std::io::Read::read_to_end(&mut output, &mut archive).expect("the rest");
    assert!(backup.wait().expect("it ended").success());
    let path = cluster.scratch().join("rows.tar");
    std::fs::write(&path, archive).expect("written");
    let starts = std::process::Command::new("tar").arg("-xOf").arg(path).arg("./starts").output().expect("tar runs");
    assert_eq!(starts.stdout, b"start\n");
    let volumes = cluster.host_directory("node1").join("state/volumes");
    cluster.wait("the removal of the copy", || {
        let count = std::fs::read_dir(&volumes)
            .expect("the volumes")
            .flatten()
            .filter(|entry| entry.file_name() != ".reserve")
            .count();
        if count == 1 { Ok(()) } else { Err(count) }
    });
    cluster.down();
}

#[test]
fn paused_task_resumes_however_a_backup_ends() {
    let cluster = failover_cluster(1, 1, &[]);
    // On tmpfs, the task is paused for the whole backup.
    crate::disk::give_tmpfs(&cluster, "node1", "256m");
    cluster.stack_ok(&["deploy", &counting(&cluster)]);
    cluster.wait_ready("shop/db", 1);
    let data = data(&cluster, "node1", "shop_rows");
    let ticks = data.join("ticks");
    wait_for_ticks(&cluster, &ticks);
    // More than all buffers along the path can hold.
    std::fs::write(data.join("large"), vec![7; 96 << 20]).expect("written");

    let mut backup = stalled_backup(&cluster, &ticks);
    backup.kill().expect("the client is killed");
    backup.wait().expect("it ended");
    wait_for_ticks(&cluster, &ticks);

    let mut backup = stalled_backup(&cluster, &ticks);
    let daemon = cluster.host("node1").pid.expect("the daemon runs");
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(daemon), nix::sys::signal::Signal::SIGKILL).expect("killed");
    cluster.dev(&["restart", "node1", "--daemon"]);
    wait_for_ticks(&cluster, &ticks);
    backup.kill().expect("the client is killed");
    backup.wait().expect("it ended");

    // A backup that is read to the end, and a live one.
    for flags in [&[][..], &["--live"]] {
        let file = cluster.scratch().join("rows.tar");
        let path = file.to_str().expect("UTF-8");
        cluster.stack_ok(&[&["volume", "backup", "shop_rows", path][..], flags].concat());
        let listed = std::process::Command::new("tar").args(["-tf", path]).output().expect("tar runs");
        let names = String::from_utf8_lossy(&listed.stdout).into_owned();
        assert!(listed.status.success() && names.contains("./ticks") && names.contains("./large"), "{names}");
        wait_for_ticks(&cluster, &ticks);
    }
    assert_eq!(std::fs::read_to_string(data.join("starts")).expect("starts"), "start\n", "it never started again");
    cluster.down();
}

#[test]
fn a_backup_brings_the_task_of_a_lost_host_back() {
    let cluster = failover_cluster(3, 3, &[]);
    cluster.stack_ok(&["deploy", &store(&cluster)]);
    let home = cluster.wait_ready("shop/db", 1)[0]["node"].as_str().expect("a node").to_owned();
    std::fs::write(data(&cluster, &home, "shop_rows").join("row"), "kept").expect("written");
    let file = cluster.scratch().join("rows.tar");
    let path = file.to_str().expect("UTF-8");
    cluster.stack_ok(&["volume", "backup", "shop_rows", path]);
    let rejected = cluster.stack(&["volume", "restore", "shop_rows", path]);
    assert!(text(&rejected).contains("in use by `shop/db`"), "{}", text(&rejected));

    // On its own host, while its task is stopped.
    std::fs::write(data(&cluster, &home, "shop_rows").join("row"), "lost").expect("written");
    cluster.stack_ok(&["scale", "shop/db=0"]);
    let cut = cluster.scratch().join("cut.tar");
    let whole = std::fs::read(&file).expect("the archive");
    std::fs::write(&cut, &whole[..whole.len() / 2]).expect("written");
    let rejected = cluster.stack(&["volume", "restore", "shop_rows", cut.to_str().expect("UTF-8")]);
    assert!(text(&rejected).contains("the volume is unchanged"), "{}", text(&rejected));
    let row = |host: &str| std::fs::read_to_string(data(&cluster, host, "shop_rows").join("row"));
    assert_eq!(row(&home).expect("the row"), "lost");
    cluster.stack_ok(&["volume", "restore", "shop_rows", path]);
    assert_eq!(row(&home).expect("the row"), "kept");
    cluster.stack_ok(&["scale", "shop/db=1"]);
    cluster.wait_ready("shop/db", 1);

    // Its host is lost.
    cluster.dev(&["kill", &home]);
    cluster.wait("the loss", || {
        let rejected = text(&cluster.stack(&["volume", "restore", "shop_rows", path]));
        if rejected.contains("which is down") { Ok(()) } else { Err(rejected) }
    });
    let other = ["node1", "node2", "node3"].into_iter().find(|node| *node != home).expect("another host");
    cluster.stack_ok(&["volume", "restore", "shop_rows", path, "--node", other]);
    assert_eq!(cluster.wait_ready("shop/db", 1)[0]["node"], other);
    assert_eq!(row(other).expect("the row"), "kept");
    cluster.down();
}

/// Each replica records its starts in its own volume.
fn ring(replicas: u32, version: u32) -> String {
    format!(
        r#"name: shop
services:
  ring:
    image: busybox:test
    init: true
    command: ["sh", "-c", "echo $$SLOT $$VERSION >> /data/starts; exec sleep 1000000"]
    environment: {{SLOT: "{{{{.Task.Slot}}}}", VERSION: "{version}"}}
    volumes: ["part:/data"]
    stop_grace_period: 1s
    deploy: {{replicas: {replicas}, update_config: {{monitor: 0s}}}}
volumes: {{part: {{x-stack-per-replica: true}}}}
"#
    )
}

#[test]
fn each_replica_finds_its_own_volume_again() {
    let cluster = cluster(3, 3, &[]);
    cluster.stack_ok(&["deploy", &cluster.file("ring.yml", &ring(3, 1))]);
    cluster.wait_ready("shop/ring", 3);
    cluster.stack_ok(&["scale", "shop/ring=1"]);
    cluster.stack_ok(&["scale", "shop/ring=3"]);
    cluster.wait_ready("shop/ring", 3);
    cluster.stack_ok(&["deploy", &cluster.file("ring.yml", &ring(3, 2))]);
    cluster.wait_ready("shop/ring", 3);
    for slot in 1..=3 {
        let volume = format!("shop_part.{slot}");
        let copies: Vec<String> = ["node1", "node2", "node3"]
            .into_iter()
            .filter_map(|host| std::fs::read_to_string(data(&cluster, host, &volume).join("starts")).ok())
            .collect();
        // The first replica was not scaled away.
        let first = format!("{slot} 1\n").repeat(if slot == 1 { 1 } else { 2 });
        assert_eq!(copies, [format!("{first}{slot} 2\n")], "{volume}");
    }
    // A removed host knows that it was removed, and rejoins with one command.
    cluster.stack_ok(&["node", "drain", "node3", "--move-volumes", "--wait"]);
    cluster.wait_ready("shop/ring", 3);
    cluster.stack_ok(&["node", "rm", "--force", "node3"]);
    cluster.wait("a host without a cluster", || {
        let output = text(&crate::commands::on(&cluster, "node3", &["node", "ls"]));
        if output.contains("this host is not in a cluster") { Ok(()) } else { Err(output) }
    });
    let token = cluster.stack_ok(&["cluster", "token", "worker", "--quiet"]);
    let file = cluster.file("token", &token);
    let controller = format!("{}:4600", cluster.host("node1").address);
    crate::commands::on_ok(&cluster, "node3", &["cluster", "join", "--token-file", &file, &controller]);
    cluster.down();
}

#[test]
fn a_host_with_the_only_copy_of_a_volume_is_not_removed_by_accident() {
    let cluster = cluster(2, 1, &[]);
    cluster.stack_ok(&["node", "pause", "node1"]);
    cluster.stack_ok(&["deploy", "--detach", &store(&cluster)]);
    cluster.wait_ready("shop/db", 1);
    cluster.stack_ok(&["node", "activate", "node1"]);
    cluster.stack_ok(&["scale", "shop/db=0"]);
    let rejected = cluster.stack(&["node", "rm", "node2"]);
    assert!(text(&rejected).contains("only copy of these volumes: shop_rows"), "{}", text(&rejected));

    cluster.stack_ok(&["volume", "move", "shop_rows"]);
    cluster.stack_ok(&["node", "rm", "node2"]);
    assert_eq!(std::fs::read_to_string(data(&cluster, "node1", "shop_rows").join("starts")).expect("moved"), "start\n");
    cluster.down();
}
