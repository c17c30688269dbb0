//! Scheduled backups of volumes and of the cluster.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, TcpListener};
use std::path::Path;
use std::sync::mpsc;

use stack_testenv::namespaced::{NamespacedCluster, TIMEOUT, text};

use crate::clock::Clock;
use crate::commands::on_ok;
use crate::inventory::{database, rebuild, rows, waits_for_its_volume, write};
use crate::{cluster, failover_cluster};

const SERVICE: &str = r#"name: shop
services:
  db:
    image: busybox:test
    init: true
    command: ["sh", "-c", "test -e /data/rows || echo empty >/data/rows; exec sleep 1000000"]
    volumes: ["rows:/data"]
    stop_grace_period: 1s
"#;

fn deploy(cluster: &NamespacedCluster, rest: &str) {
    cluster.stack_ok(&["deploy", "--detach", &cluster.file("shop.yml", &format!("{SERVICE}{rest}"))]);
    cluster.wait_ready("shop/db", 1);
}

/// Advances the clock past midnight, `days` days ahead, and waits for the backup.
fn back_up(cluster: &NamespacedCluster, clock: &Clock, days: u64) {
    let last = || cluster.json(&["volume", "ls"])[0]["backup"].clone();
    let before = last();
    clock.set_before_midnight(days);
    cluster.dev(&["restart", "node1", "--daemon"]);
    let backup = cluster.wait("a backup", || Some(last()).filter(|backup| *backup != before).ok_or("none"));
    assert!(backup["problem"].is_null(), "{backup}");
}

fn names(directory: &Path) -> BTreeSet<String> {
    std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

fn python(path: &Path, statement: &str) {
    let code = format!("import os, sys; path = sys.argv[1]; {statement}");
    let output = std::process::Command::new("python3").args(["-c", &code]).arg(path).output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
}

#[test]
fn backups_of_a_new_volume_do_not_remove_those_of_a_lost_one() {
    let clock = Clock::new();
    let cluster = failover_cluster(1, 1, &["--stackd", &clock.stackd()]);
    let backups = cluster.scratch().join("backups");
    let volumes = format!("volumes: {{rows: {{x-stack-backup: {{schedule: '@daily', keep: 1, to: {backups:?}}}}}}}\n");
    deploy(&cluster, &volumes);
    cluster.stack_ok(&["exec", "shop/db", "sh", "-c", "echo precious >/data/rows"]);
    let rows = cluster.host_directory("node1").join("state/volumes/shop_rows/_data/rows");
    python(&rows, "os.setxattr(path, 'security.NTACL', b'samba')");
    back_up(&cluster, &clock, 0);
    let good = names(&backups).pop_first().expect("a backup");

    cluster.stack_ok(&["rm", "shop"]);
    cluster.wait("removal", || {
        let output = cluster.stack(&["volume", "rm", "shop_rows"]);
        if output.status.success() { Ok(()) } else { Err(text(&output)) }
    });
    deploy(&cluster, &volumes);
    back_up(&cluster, &clock, 1);
    let before = names(&backups);
    back_up(&cluster, &clock, 2);
    let after = names(&backups);
    assert_eq!((before.len(), after.len()), (2, 2), "{before:?} {after:?}");
    assert_eq!(before.intersection(&after).collect::<Vec<_>>(), [&good]);

    cluster.stack_ok(&["scale", "shop/db=0"]);
    cluster.stack_ok(&["volume", "restore", "shop_rows", backups.join(good).to_str().unwrap()]);
    assert_eq!(std::fs::read_to_string(&rows).unwrap(), "precious\n");
    python(&rows, "assert os.getxattr(path, 'security.NTACL') == b'samba'");
    cluster.down();
}

/// A bucket with a write-only key. Sends the first line of each upload to `uploads`.
fn serve_write_only(listener: &TcpListener, uploads: &mpsc::Sender<String>) {
    for stream in listener.incoming() {
        let mut stream = BufReader::new(stream.unwrap());
        let head: Vec<String> =
            (&mut stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
        let length = head.iter().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        stream.read_exact(&mut vec![0; length.unwrap_or(0)]).unwrap();
        let (status, body) = if head[0].starts_with("PUT") {
            uploads.send(head[0].clone()).unwrap();
            (200, "")
        } else {
            (403, "<Error><Code>AccessDenied</Code></Error>")
        };
        write!(stream.get_mut(), "HTTP/1.1 {status} \r\nconnection: close\r\n\r\n{body}").unwrap();
    }
}

#[test]
fn bucket_works_with_a_write_only_key_that_no_service_has() {
    let clock = Clock::new();
    let cluster = failover_cluster(1, 1, &["--stackd", &clock.stackd()]);
    let [a, b, c, _] = cluster.host("node1").address.octets();
    let listener = TcpListener::bind((Ipv4Addr::new(a, b, c, 1), 0)).unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, uploads) = mpsc::channel();
    std::thread::spawn(move || serve_write_only(&listener, &sender));
    let _ = cluster.file("key", "writer:secret\n");
    let backup =
        format!("{{schedule: '@daily', to: 's3://bucket/shop', endpoint: 'http://{address}', credentials: key}}");
    deploy(&cluster, &format!("volumes: {{rows: {{x-stack-backup: {backup}}}}}\nsecrets: {{key: {{file: key}}}}\n"));
    back_up(&cluster, &clock, 0);
    let upload = uploads.recv_timeout(TIMEOUT).unwrap();
    assert!(upload.starts_with("PUT /bucket/shop/shop_rows-") && upload.contains("Credential=writer"), "{upload}");
    cluster.down();
}

#[test]
fn a_host_that_is_down_does_not_prevent_the_backup_of_another() {
    let clock = Clock::new();
    let cluster = failover_cluster(3, 1, &["--stackd", &clock.stackd()]);
    let backups = cluster.scratch().join("backups");
    let rest = format!(
        "    deploy: {{replicas: 2, placement: {{constraints: [node.role==worker], max_replicas_per_node: 1}}}}\n\
         volumes: {{rows: {{x-stack-backup: {{schedule: '@daily', to: {backups:?}}}}}}}\n"
    );
    cluster.stack_ok(&["deploy", "--detach", &cluster.file("shop.yml", &format!("{SERVICE}{rest}"))]);
    cluster.wait_ready("shop/db", 2);
    // The leader contacts the hosts in id order.
    let nodes = cluster.json(&["node", "ls"]);
    let id = |name: &&str| {
        let node = nodes.as_array().unwrap().iter().find(|node| node["name"] == *name).unwrap();
        node["id"].as_str().unwrap().parse::<stack_model::NodeId>().unwrap()
    };
    let mut workers = ["node2", "node3"];
    workers.sort_by_key(id);
    cluster.dev(&["kill", workers[0]]);
    clock.set_before_midnight(0);
    for host in [workers[1], "node1"] {
        cluster.dev(&["restart", host, "--daemon"]);
    }
    let prefix = format!("shop_rows.{}-", workers[1]);
    let is_written = || backups.exists() && names(&backups).iter().any(|name| name.starts_with(&prefix));
    cluster.wait("a backup", || is_written().then_some(()).ok_or("none"));
    cluster.wait("a backup that names the missing copy", || {
        let output = cluster.stack(&["backup", "run", "shop_rows"]);
        assert!(!output.status.success(), "{}", text(&output));
        Some(text(&output)).filter(|output| !output.contains(workers[0])).map_or(Ok(()), Err)
    });
    cluster.down();
}

/// A cluster that keeps one daily backup of its state. It immediately catches up on the last midnight.
fn cluster_with_backups(scratch: &Path, directory: &Path) -> NamespacedCluster {
    let recipients = scratch.join("recipients");
    std::fs::write(&recipients, "age1t7rxyev2z3rw82stdlrrepyc39nvn86l5078zqkf5uasdy86jp6svpy7pa\n").unwrap();
    let settings = [
        r#"backup_schedule="@daily""#.to_owned(),
        "backup_keep=1".to_owned(),
        format!("backup_recipients={recipients:?}"),
        format!("backup_directory={directory:?}"),
    ];
    let flags: Vec<&str> = settings.iter().flat_map(|setting| ["--set", setting]).collect();
    cluster(1, 1, &flags)
}

#[test]
fn a_new_cluster_keeps_the_backups_of_a_lost_one() {
    let scratch = tempfile::tempdir().unwrap();
    let backups = scratch.path().join("backups");
    std::fs::create_dir(&backups).unwrap();
    std::fs::write(backups.join("cluster-20200101T000000Z.age"), "of an earlier release").unwrap();
    let complete = || names(&backups).into_iter().filter(|name| name.ends_with(".age")).count();
    for count in [2, 3] {
        let cluster = cluster_with_backups(scratch.path(), &backups);
        cluster.wait("a backup", || if complete() == count { Ok(()) } else { Err(names(&backups)) });
        cluster.down();
        assert_eq!(complete(), count);
    }
}

#[test]
fn doctor_reports_a_failed_backup_of_the_cluster() {
    let scratch = tempfile::tempdir().unwrap();
    let cluster = cluster_with_backups(scratch.path(), &scratch.path().join("recipients/below-a-file"));
    cluster.wait("a finding", || {
        let output = cluster.stack(&["doctor"]);
        let is_reported = !output.status.success() && text(&output).contains("the last cluster backup failed");
        if is_reported { Ok(()) } else { Err(text(&output)) }
    });
    cluster.wait("an event", || {
        let events = cluster.stack_ok(&["events"]);
        if events.contains("backup of the cluster on node1 failed") { Ok(()) } else { Err(events) }
    });
    let mut curl = std::process::Command::new("curl");
    curl.args(["-sS", "http://stackd/metrics", "--unix-socket"]).arg(cluster.host("node1").stackd_socket);
    assert!(text(&curl.output().unwrap()).contains("stack_cluster_backup_problem 1"));
    cluster.down();
}

/// A key pair used only by this test.
pub const RECIPIENT: &str = "age1y7gyatha8uect5ndkhzmuk6hyty2l84m2p4xwwdn8lmcqg2ljgmsxmx6dw";
pub const IDENTITY: &str = "AGE-SECRET-KEY-19QKXFJUU4CWW5096WM3CGQLCA8CLRRWRH2YMZ5DCEYD4LQPLY9GSPF6WKR";

#[test]
fn a_destroyed_host_returns_with_its_rows_and_images_from_encrypted_backups() {
    let cluster = failover_cluster(1, 1, &[]);
    let (backups, identity) = (cluster.scratch().join("backups"), cluster.file("identity", IDENTITY));
    let deploy = |to: &Path, before: &str| {
        let hooks = format!("before: [{{command: [sh, -c, '{before}']}}], after: [{{command: [rm, -f, /data/dump]}}]");
        let backup = format!("{{schedule: '0 0 1 1 *', to: {to:?}, recipients: [{RECIPIENT}], {hooks}}}");
        let file = database("one", &format!("volumes: {{rows: {{x-stack-backup: {backup}}}}}\n"));
        cluster.stack(&["deploy", &cluster.file("shop.yml", &file)])
    };
    let rejected = text(&deploy(&Path::new(&identity).join("below-a-file"), "true"));
    assert!(rejected.contains("cannot back up volume `rows`"), "{rejected}");
    assert!(deploy(&backups, "cp /data/rows /data/dump").status.success());
    write(&cluster, "precious");
    cluster.stack_ok(&["backup", "run", "shop_rows"]);
    assert_eq!(cluster.stack_ok(&["exec", "shop/db", "ls", "/data"]).trim(), "rows");
    let name = cluster.json(&["backup", "ls", "shop_rows"])[0]["name"].as_str().unwrap().to_owned();
    let sealed = std::fs::read(backups.join(&name)).unwrap();
    assert!(sealed.starts_with(b"age-encryption.org/v1"));
    assert!(text(&cluster.stack(&["backup", "verify", "shop_rows"])).contains("is encrypted"));
    cluster.stack_ok(&["backup", "verify", "shop_rows", "--identity-file", &identity]);

    assert!(deploy(&backups, "touch /data/dump; exit 3").status.success());
    assert!(text(&cluster.stack(&["backup", "run", "shop_rows"])).contains("exit code 3"));
    assert_eq!(cluster.stack_ok(&["exec", "shop/db", "ls", "/data"]).trim(), "rows");
    assert!(cluster.stack_ok(&["events"]).contains("backup of volume shop_rows failed"));
    assert!(text(&cluster.stack(&["doctor"])).contains("the last backup of volume shop_rows failed"));
    assert!(cluster.json(&["volume", "ls"])[0]["backup"]["succeeded"].is_u64());

    write(&cluster, "later");
    std::fs::write(backups.join(&name), &sealed[..sealed.len() - 1]).unwrap();
    let restore = ["backup", "restore", "shop_rows", "--identity-file", &identity];
    let cut = cluster.stack(&restore);
    assert!(!cut.status.success() && text(&cut).contains("corrupt or truncated"), "{}", text(&cut));
    cluster.wait("the old data", || {
        let found = text(&cluster.stack(&["exec", "shop/db", "cat", "/data/rows"]));
        if found.contains("later") { Ok(()) } else { Err(found) }
    });
    std::fs::write(backups.join(&name), &sealed).unwrap();
    cluster.stack_ok(&restore);
    assert_eq!(rows(&cluster), "precious");
    let volumes = cluster.host_directory("node1").join("state/volumes");
    let replaced = names(&volumes).into_iter().find(|name| name.starts_with("shop_rows.replaced-")).unwrap();
    assert_eq!(std::fs::read_to_string(volumes.join(&replaced).join("_data/rows")).unwrap(), "later\n");
    assert!(cluster.stack_ok(&["volume", "prune", "--yes"]).contains(&replaced));

    let state = backups.join("cluster-20260101T000000Z.age").display().to_string();
    cluster.stack_ok(&[
        "cluster",
        "backup",
        &state,
        "--images",
        "--recipients-file",
        &cluster.file("public", RECIPIENT),
    ]);
    rebuild(&cluster, "node1");
    let from = backups.to_str().unwrap();
    on_ok(&cluster, "node1", &["cluster", "restore", "--from", from, "--identity-file", &identity]);
    waits_for_its_volume(&cluster);
    cluster.stack_ok(&[&restore[..], &["--from", from]].concat());
    assert_eq!(rows(&cluster), "precious");
    assert_eq!(cluster.stack_ok(&["exec", "shop/db", "cat", "/data/dump"]).trim(), "precious");
    cluster.down();
}
