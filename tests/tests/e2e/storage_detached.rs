//! Commands say when a service or a job loses its data, whichever other services keep the volume.

use std::fs;

use crate::cluster;
use crate::storage::{deploy, follow, must, project, shell, wait_for_volume};

#[test]
fn every_change_of_a_written_mount_is_warned_about_also_beside_a_reader_and_in_a_rename() {
    let cluster = cluster(2, 1, &[]);
    // The scratch directory may be on a tmpfs, which does not count as a local disk.
    let directory = tempfile::tempdir_in("/var/tmp").unwrap();
    let path = directory.path().display().to_string();
    fs::create_dir(cluster.scratch().join("files")).unwrap();
    let _ = cluster.file("files/seed", "shipped");
    let mut silent = Vec::new();
    for (source, store) in [("rows", "shop_rows"), ("./files", "shop_files"), (&*path, &*path)] {
        let (own, read) = (format!("volumes: ['{source}:/data']"), format!("volumes: ['{source}:/read:ro']"));
        deploy(&cluster, &[("db", &own), ("reader", &read)]);
        shell(&cluster, "shop/db", "touch /data/row");
        let plan = |services: &[(&str, &str)]| must(&cluster, &["plan", &project(&cluster, services)]);
        let warns = |plan: &str| plan.lines().any(|line| line.contains("DATA WARNING") && line.contains(store));
        cluster.wait("the report of the data", || {
            let output = plan(&[("db", "volumes: []")]);
            warns(&output).then_some(()).ok_or(output)
        });
        let changes = [
            "volumes: []",
            "tmpfs: [/data]",
            "volumes: [/data]",
            "volumes: ['renamed:/data']",
            "volumes: ['./other:/data']",
            "volumes: ['/srv/other:/data']",
            &format!("volumes: ['{source}:/data', /data/inner]"),
            &format!("volumes: ['{source}:/elsewhere']"),
        ];
        for (name, count) in [("db", 1), ("db", 2), ("postgres", 1), ("postgres", 2)] {
            let with = |keys: &str| plan(&[(name, keys), ("reader", &read)][..count]);
            assert!(!warns(&with(&own)), "{}", with(&own));
            let missed = changes.iter().filter(|keys| !warns(&with(keys)));
            silent.extend(missed.map(|keys| format!("{source}, {count} services, {name}: {keys}")));
        }
    }
    assert!(silent.is_empty(), "{silent:#?}");
    cluster.down();
}

#[test]
fn no_hint_replaces_the_data_of_another_service() {
    let cluster = cluster(2, 1, &[]);
    let other = ("other", "volumes: ['rows:/data']");
    deploy(&cluster, &[("db", "volumes: [/data]"), other]);
    for service in ["shop/db", "shop/other"] {
        shell(&cluster, service, "touch /data/row");
    }
    wait_for_volume(&cluster, |volume| volume["anonymous"]["path"] == "/data");
    let output = deploy(&cluster, &[("db", other.1), other]);
    assert!(output.contains("has data of other services") && !output.contains("volume restore"), "{output}");
    cluster.down();
}

#[test]
fn a_restore_names_the_step_whose_work_it_undoes() {
    let (cluster, keys) = (cluster(2, 1, &[]), "volumes: ['rows:/data']");
    let archive = cluster.file("rows.tar", "");
    deploy(&cluster, &[("db", keys)]);
    must(&cluster, &["volume", "backup", "shop_rows", &archive]);
    deploy(&cluster, &[("db", &format!("{keys}, pre_start: [{{command: [touch, /data/migrated]}}]"))]);
    must(&cluster, &["stop", "shop"]);
    let output = must(&cluster, &["volume", "restore", "shop_rows", &archive]);
    must(&cluster, &["start", "shop"]);
    follow(&cluster, &output, "completed jobs do not run again");
    assert_eq!(shell(&cluster, "shop/db", "ls /data"), "migrated");
    cluster.down();
}
