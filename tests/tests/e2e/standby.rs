//! Standby copies of volumes, and their promotion.

use std::path::PathBuf;
use std::time::SystemTime;

use serde_json::Value;
use stack_model::Timestamp;
use stack_testenv::namespaced::{NamespacedCluster, text};

use crate::{cluster, failover_cluster};

/// The service writes each number to the log first, and then to the rows.
const FILE: &str = r#"name: shop
services:
  db:
    image: busybox:test
    init: true
    command:
      - sh
      - -c
      - |
        echo "$$(wc -l </log/all) $$(wc -l </data/all)" >/tmp/found
        while true; do echo x >>/log/all; echo x >>/data/all; usleep 5000; done
    volumes: ["rows:/data", "log:/log"]
    stop_grace_period: 1s
    deploy: {placement: {constraints: ["node.role == worker"]}}
volumes: {log: {}, rows: {labels: {team: blue}, x-stack-standby: {every: 1s}}}
"#;

pub fn now() -> Timestamp {
    SystemTime::now().into()
}

fn volume(cluster: &NamespacedCluster, name: &str) -> Value {
    let volumes = cluster.json(&["volume", "ls"]);
    volumes.as_array().and_then(|all| all.iter().find(|volume| volume["name"] == name)).cloned().unwrap_or_default()
}

/// Returns the host of a copy that contains all writes before `time`.
pub fn wait_for_standby(cluster: &NamespacedCluster, name: &str, time: Timestamp) -> String {
    cluster.wait("a standby copy", || {
        let standby = volume(cluster, name)["standby"].clone();
        let node = standby["node"].as_str().filter(|_| standby["taken_at"].as_u64() > Some(time.0));
        node.map(str::to_owned).ok_or(standby)
    })
}

/// A host that was killed counts as up for some seconds.
pub fn promote(cluster: &NamespacedCluster, name: &str) -> String {
    cluster.wait("the promotion", || {
        let output = cluster.stack(&["volume", "promote", name]);
        assert!(
            output.status.success() || text(&output).contains("is up and has the current data"),
            "{}",
            text(&output)
        );
        if output.status.success() { Ok(text(&output)) } else { Err(text(&output)) }
    })
}

fn home(cluster: &NamespacedCluster) -> String {
    cluster.wait_ready("shop/db", 1)[0]["node"].as_str().unwrap().to_owned()
}

fn volumes(cluster: &NamespacedCluster, host: &str) -> PathBuf {
    cluster.host_directory(host).join("state/volumes")
}

fn rows(cluster: &NamespacedCluster, host: &str, volume: &str) -> usize {
    std::fs::read(volumes(cluster, host).join(volume).join("_data/all")).unwrap_or_default().len() / 2
}

fn wait_for_rows(cluster: &NamespacedCluster, host: &str, more_than: usize) -> usize {
    cluster.wait("rows", || Some(rows(cluster, host, "shop_rows")).filter(|rows| *rows > more_than).ok_or("too few"))
}

fn wait_for_volume(cluster: &NamespacedCluster, host: &str, prefix: &str) -> String {
    cluster.wait(prefix, || {
        let names = std::fs::read_dir(volumes(cluster, host)).unwrap().map(|entry| entry.unwrap().file_name());
        let names: Vec<String> = names.map(|name| name.into_string().unwrap()).collect();
        names.iter().find(|name| name.starts_with(prefix)).cloned().ok_or(names)
    })
}

#[test]
fn a_task_continues_from_its_standby_copy_and_the_old_host_keeps_its_data() {
    let cluster = failover_cluster(3, 1, &[]);
    cluster.stack_ok(&["deploy", &cluster.file("shop.yml", FILE)]);
    let first = home(&cluster);
    let standby = wait_for_standby(&cluster, "shop_rows", now());
    // The source has lost its hashes, so the other host must send them.
    cluster.dev(&["restart", &first, "--daemon"]);
    let written = wait_for_rows(&cluster, &first, 0);
    assert_eq!(wait_for_standby(&cluster, "shop_log", now()), standby);
    let rejected = text(&cluster.stack(&["volume", "promote", "shop_rows"]));
    assert!(rejected.contains(&format!("stack volume move shop_rows --to {standby}")), "{rejected}");

    cluster.dev(&["partition", &first]);
    assert!(promote(&cluster, "shop_rows").contains("may be lost"));
    assert_eq!(home(&cluster), standby);
    let found = cluster.wait("the start", || {
        let found = String::from_utf8(cluster.stack(&["exec", "shop/db", "cat", "/tmp/found"]).stdout).unwrap();
        let numbers: Result<Vec<usize>, _> = found.split_whitespace().map(str::parse).collect();
        numbers.ok().filter(|numbers| numbers.len() == 2).ok_or(found)
    });
    assert!(found[1] >= written && (found[1]..=found[1] + 1).contains(&found[0]), "{found:?} after {written} rows");
    let inspected: Value = serde_json::from_str(&cluster.stack_ok(&["volume", "inspect", "shop_rows"])).unwrap();
    assert_eq!(inspected["labels"]["team"], "blue");
    assert!(text(&cluster.stack(&["doctor"])).contains("the standby copy of volume shop_rows is not up to date"));

    let cut_off = wait_for_rows(&cluster, &first, found[1]);
    cluster.dev(&["heal", &first]);
    assert!(rows(&cluster, &first, &wait_for_volume(&cluster, &first, "shop_rows.superseded-")) >= cut_off);
    assert_eq!(wait_for_standby(&cluster, "shop_rows", now()), first);

    // A move to the standby host loses nothing, and the hosts swap roles.
    let written = wait_for_rows(&cluster, &standby, 0);
    cluster.stack_ok(&["volume", "move", "shop_rows", "--to", &first]);
    assert!(rows(&cluster, &first, "shop_rows") >= written && home(&cluster) == first);
    assert_eq!(wait_for_standby(&cluster, "shop_rows", now()), standby);
    assert!(cluster.stack_ok(&["volume", "prune", "--yes"]).contains("shop_log.superseded-"));

    let drained = text(&cluster.stack(&["node", "drain", &standby, "--wait"]));
    assert!(drained.contains("the only standby copy of shop_rows stays on the node"), "{drained}");

    let without = FILE.replace(", x-stack-standby: {every: 1s}", "");
    let task = cluster.wait_ready("shop/db", 1)[0]["id"].clone();
    cluster.stack_ok(&["deploy", &cluster.file("shop.yml", &without)]);
    let copy = volumes(&cluster, &standby).join(".standby/shop_log");
    cluster.wait("the end of the copy", || if copy.exists() { Err(volume(&cluster, "shop_rows")) } else { Ok(()) });
    assert_eq!(cluster.wait_ready("shop/db", 1)[0]["id"], task);
    cluster.down();
}

#[test]
fn an_empty_volume_does_not_overwrite_the_standby_copy_of_a_lost_one() {
    let cluster = failover_cluster(3, 1, &[]);
    cluster.stack_ok(&["deploy", &cluster.file("shop.yml", FILE)]);
    let first = home(&cluster);
    let written = wait_for_rows(&cluster, &first, 100);
    let standby = wait_for_standby(&cluster, "shop_rows", now());
    // Commands wait for a pause to end.
    let rounds = Timestamp(now().0 + 3000);
    while now() < rounds {
        cluster.stack_ok(&["exec", "shop/db", "true"]);
    }
    cluster.dev(&["kill", &first]);
    cluster.wait("the removal", || {
        let output = cluster.stack(&["node", "rm", "--force", &first]);
        if output.status.success() { Ok(()) } else { Err(text(&output)) }
    });
    assert!(rows(&cluster, &standby, &wait_for_volume(&cluster, &standby, "shop_rows.standby-")) >= written);
    cluster.down();
}

#[test]
fn a_disk_snapshot_does_not_overwrite_a_newer_standby_copy() {
    let cluster = failover_cluster(3, 1, &[]);
    cluster.stack_ok(&["deploy", &cluster.file("shop.yml", FILE)]);
    let first = home(&cluster);
    wait_for_standby(&cluster, "shop_rows", now());
    let files = ["volume.json", "_data/all"].map(|file| volumes(&cluster, &first).join("shop_rows").join(file));
    let snapshot = files.map(|path| (std::fs::read(&path).unwrap(), path));
    let written = wait_for_rows(&cluster, &first, rows(&cluster, &first, "shop_rows") + 100);
    let standby = wait_for_standby(&cluster, "shop_rows", now());
    cluster.dev(&["kill", &first]);
    snapshot.iter().for_each(|(content, path)| std::fs::write(path, content).unwrap());
    cluster.dev(&["restart", &first]);
    assert!(rows(&cluster, &standby, &wait_for_volume(&cluster, &standby, "shop_rows.standby-")) >= written);
    assert_eq!(wait_for_standby(&cluster, "shop_rows", now()), standby);
    crate::storage::wait_for_volume(&cluster, |one| {
        one["name"].as_str().is_some_and(|name| name.contains(".standby-"))
    });
    cluster.wait("the problem", || {
        let status = text(&cluster.stack(&["status"]));
        status.contains("the last standby copy of volume shop_rows is kept").then_some(()).ok_or(status)
    });
    assert!(!cluster.stack_ok(&["volume", "prune", "--yes"]).contains(".standby-"));
    cluster.down();
}

#[test]
fn a_copy_follows_a_linked_directory_is_rebuilt_and_outlives_its_data() {
    let cluster = cluster(3, 1, &[]);
    cluster.stack_ok(&["deploy", &cluster.file("shop.yml", &FILE.replace("every: 1s", "every: 1h"))]);
    let first = home(&cluster);
    let standby = wait_for_standby(&cluster, "shop_rows", Timestamp(0));
    let written = wait_for_rows(&cluster, &first, 100);
    cluster.stack_ok(&["stop", "shop/db"]);
    let (data, elsewhere) = (volumes(&cluster, &first).join("shop_rows/_data"), cluster.scratch().join("elsewhere"));
    std::fs::rename(&data, &elsewhere).unwrap();
    std::os::unix::fs::symlink(&elsewhere, &data).unwrap();
    let before = now();
    std::fs::remove_dir_all(volumes(&cluster, &standby).join(".standby")).unwrap();
    wait_for_standby(&cluster, "shop_rows", before);

    std::fs::remove_dir_all(&elsewhere).unwrap();
    cluster.stack_ok(&["deploy", "--detach", &cluster.file("shop.yml", FILE)]);
    cluster.stack_ok(&["start", "--detach", "shop/db"]);
    crate::inventory::waits_for_its_volume(&cluster);
    promote(&cluster, "shop_rows");
    assert!(home(&cluster) == standby && rows(&cluster, &standby, "shop_rows") >= written);
    cluster.down();
}

#[test]
fn an_image_volume_within_a_protected_volume_is_a_problem_until_it_is_declared() {
    let cluster = cluster(3, 1, &[]);
    std::fs::create_dir(cluster.scratch().join("image")).unwrap();
    let _ = cluster.file("image/Dockerfile", "FROM busybox:test\nVOLUME /data/inner\n");
    let hidden = FILE.replace("image: busybox:test", "build: ./image");
    let declared = hidden.replace(r#""log:/log""#, r#""log:/log", /data/inner"#);
    for (file, is_reported) in [(hidden, true), (declared, false)] {
        cluster.stack_ok(&["deploy", &cluster.file("shop.yml", &file), "--detach"]);
        cluster.wait("the status", || {
            let status = text(&cluster.stack(&["status"]));
            (status.contains("writes to /data/inner is not in volume `rows`") == is_reported)
                .then_some(())
                .ok_or(status)
        });
    }
    cluster.down();
}

#[test]
fn a_drill_switches_to_the_standby_host_and_back_without_loss() {
    let cluster = cluster(3, 1, &[]);
    let rejection = |name| {
        let output = cluster.stack(&["volume", "failover", name]);
        assert!(!output.status.success(), "{}", text(&output));
        text(&output)
    };
    cluster.stack_ok(&["deploy", &cluster.file("shop.yml", &FILE.replace(", x-stack-standby: {every: 1s}", ""))]);
    assert!(rejection("shop_rows").contains("x-stack-standby") && rejection("shop_row").contains("shop_row"));

    // The copy lacks most rows.
    cluster.stack_ok(&["deploy", &cluster.file("shop.yml", &FILE.replace("every: 1s", "every: 1h"))]);
    let hosts = [home(&cluster), wait_for_standby(&cluster, "shop_rows", Timestamp(0))];
    for [from, to] in [[&hosts[0], &hosts[1]], [&hosts[1], &hosts[0]]] {
        let written = wait_for_rows(&cluster, from, rows(&cluster, from, "shop_rows") + 50);
        cluster.stack_ok(&["volume", "failover", "shop_rows"]);
        assert_eq!(home(&cluster), *to);
        assert_eq!(volume(&cluster, "shop_rows")["standby"]["node"], **from);
        let found = cluster.stack_ok(&["exec", "shop/db", "cat", "/tmp/found"]);
        assert!(found.split_whitespace().all(|count| count.parse::<usize>().unwrap() >= written), "{found} {written}");
    }

    cluster.stack_ok(&["node", "drain", &hosts[1]]);
    assert!(rejection("shop_rows").contains("no other host is active"));
    assert_eq!(home(&cluster), hosts[0]);
    cluster.down();
}

#[test]
fn a_host_with_room_takes_over_the_copy_of_a_full_one() {
    let cluster = cluster(3, 1, &[]);
    let file = FILE.replace("node.role == worker", "node.labels.db == yes");
    for host in ["node1", "node2"] {
        cluster.stack_ok(&["node", "label", host, "db=yes"]);
    }
    crate::disk::give_small_disk(&cluster, "node2");
    cluster.stack_ok(&["node", "pause", "node2"]);
    cluster.stack_ok(&["deploy", &cluster.file("shop.yml", &file)]);
    cluster.stack_ok(&["node", "activate", "node2"]);
    assert_eq!(wait_for_standby(&cluster, "shop_rows", now()), "node2");

    let _filler = crate::disk::fill_to(&cluster, "node2", 93);
    cluster.wait("the problem", || {
        let standby = volume(&cluster, "shop_rows")["standby"].clone();
        standby["problem"].as_str().filter(|problem| problem.contains("nearly full")).map(drop).ok_or(standby.clone())
    });
    cluster.stack_ok(&["node", "label", "node3", "db=yes"]);
    assert_eq!(wait_for_standby(&cluster, "shop_rows", now()), "node3");
    let old = volumes(&cluster, "node2").join(".standby/shop_log");
    cluster.wait("the end of the old copy and of the problem", || {
        let standby = volume(&cluster, "shop_rows")["standby"].clone();
        if old.exists() || !standby["problem"].is_null() { Err(standby) } else { Ok(()) }
    });
    cluster.down();
}
