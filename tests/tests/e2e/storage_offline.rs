//! What happens to data while its service has no task is known when it starts.

use std::fs;

use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, text};

use crate::standby::{now, wait_for_standby};
use crate::storage::{deploy, host_of, must, other_worker, project, shell, wait_for_readiness, wait_for_volume};
use crate::{cluster, failover_cluster};

const APPEND: &str = "echo imported >>/data/rows";

fn with_shipped_rows() -> NamespacedCluster {
    let cluster = failover_cluster(3, 1, &[]);
    fs::create_dir(cluster.scratch().join("data")).unwrap();
    let _ = cluster.file("data/rows", "shipped\n");
    cluster
}

#[test]
fn a_one_off_write_to_shipped_files_takes_the_service_to_its_host() {
    let cluster = with_shipped_rows();
    deploy(&cluster, &[("db", "volumes: ['./data:/data']")]);
    let other = other_worker(&host_of(&cluster, "shop/db"));
    must(&cluster, &["stop", "shop"]);
    must(&cluster, &["run", "--node", other, "shop/db", "sh", "-c", APPEND]);
    wait_for_volume(&cluster, |volume| volume["only_on"][0] == other);
    must(&cluster, &["start", "shop"]);
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows"), "shipped imported");
    cluster.down();
}

#[test]
fn a_one_off_container_goes_where_a_task_would() {
    let cluster = with_shipped_rows();
    // Without storage it would go to node1.
    let on_node3 =
        |mount: &str| format!("volumes: [{mount}], deploy: {{placement: {{constraints: [node.hostname == node3]}}}}");
    let idle = |mounts: &str| format!("volumes: [{mounts}], deploy: {{replicas: 0}}");
    let (web, helper) = (on_node3("'./data:/data'"), idle("'./data:/data'"));
    deploy(&cluster, &[("db", &on_node3("'rows:/data'")), ("web", &web), ("helper", &helper)]);
    must(&cluster, &["run", "shop/helper", "sh", "-c", APPEND]);
    assert_eq!(shell(&cluster, "shop/web", "cat /data/rows"), "shipped imported");

    shell(&cluster, "shop/db", "echo precious >/data/rows");
    must(&cluster, &["rm", "shop"]);
    deploy(&cluster, &[("db", &idle("'renamed:/new', 'rows:/data'"))]);
    must(&cluster, &["run", "shop/db", "sh", "-c", &format!("{APPEND}; echo new >/new/rows")]);
    must(&cluster, &["scale", "shop/db=1"]);
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows /new/rows"), "precious imported new");
    cluster.down();
}

#[test]
fn a_file_that_was_copied_into_an_ended_task_moves_with_a_drain() {
    let cluster = with_shipped_rows();
    deploy(&cluster, &[("db", "volumes: ['./data:/data']")]);
    let (host, task) = (host_of(&cluster, "shop/db"), cluster.wait_ready("shop/db", 1).remove(0));
    must(&cluster, &["stop", "shop"]);
    must(&cluster, &["cp", &cluster.file("rows", "imported"), &format!("{}:/data/rows", task["id"].as_str().unwrap())]);
    wait_for_volume(&cluster, |volume| volume["only_on"][0] == *host);
    must(&cluster, &["node", "drain", &host, "--move-volumes", "--wait"]);
    must(&cluster, &["start", "shop"]);
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows"), "imported");
    cluster.down();
}

#[test]
fn a_restore_does_not_turn_a_mounted_file_into_a_directory() {
    let cluster = with_shipped_rows();
    deploy(&cluster, &[("db", "volumes: ['./data/rows:/rows']")]);
    shell(&cluster, "shop/db", "echo written >>/rows");
    must(&cluster, &["stop", "shop"]);
    let restore = |name: &str| {
        let mut tar = std::process::Command::new("tar");
        let _ = cluster.file(name, "restored");
        assert!(tar.current_dir(cluster.scratch()).args(["-cf", "own.tar", name]).status().unwrap().success());
        cluster.stack(&[
            "volume",
            "restore",
            "shop_data-rows",
            &cluster.scratch().join("own.tar").display().to_string(),
        ])
    };
    let rejected = text(&restore("rows"));
    assert!(rejected.contains("is a single mounted file, which the archive must have as `.stack-file`"), "{rejected}");
    assert!(restore(".stack-file").status.success());
    must(&cluster, &["start", "shop"]);
    assert_eq!(shell(&cluster, "shop/db", "cat /rows"), "restored");
    cluster.down();
}

#[test]
fn a_task_waits_if_its_host_returns_with_a_disk_from_before_its_start() {
    let cluster = failover_cluster(3, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['rows:/data']")]);
    let host = host_of(&cluster, "shop/db");
    let record = cluster.host_directory(&host).join("state/volumes/shop_rows/volume.json");
    let snapshot = fs::read(&record).unwrap();
    must(&cluster, &["restart", "shop"]);
    shell(&cluster, "shop/db", APPEND);
    cluster.dev(&["kill", &host]);
    fs::write(&record, snapshot).unwrap();
    cluster.dev(&["restart", &host]);
    cluster.wait("a task that waits", || {
        let tasks = cluster.tasks("shop/db");
        let waits = |task: &&Value| task["message"].as_str().is_some_and(|message| message.contains("shop_rows"));
        tasks.iter().find(waits).filter(|task| task["ready"] != true).map(drop).ok_or(tasks.clone())
    });
    cluster.down();
}

#[test]
fn a_path_does_not_get_the_data_of_another_with_the_same_volume_name() {
    let cluster = cluster(2, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['./db/data:/data']")]);
    let rejected = text(&cluster.stack(&["deploy", &project(&cluster, &[("cache", "volumes: ['./db-data:/data']")])]));
    assert!(rejected.contains("would get volume shop_db-data, which has the data of `./db/data`"), "{rejected}");
    must(&cluster, &["plan", &project(&cluster, &[("db", "volumes: ['../db/data:/data']")])]);
    cluster.down();
}

#[test]
fn a_restore_stops_no_service_for_nothing_and_keeps_the_standby_copy_of_its_volume() {
    let cluster = failover_cluster(3, 1, &[]);
    let file = project(&cluster, &[("db", "volumes: ['rows:/data', 'renamed:/files']")]);
    let to = cluster.scratch().join("backups");
    let keys =
        format!("x-stack-standby: {{every: 2s}}, x-stack-backup: {{schedule: '0 3 1 1 *', to: '{}'}}", to.display());
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("rows: {}", &format!("rows: {{{keys}}}"))).unwrap();
    must(&cluster, &["deploy", &file, "--stable", "0s"]);
    shell(&cluster, "shop/db", "echo precious | tee /data/rows /files/rows");
    must(&cluster, &["backup", "run", "shop_rows"]);
    let rejected = text(&cluster.stack(&["backup", "restore", "shop_rows", "--node", "node1"]));
    assert!(rejected.contains("the placement constraints of `shop/db` exclude node1"), "{rejected}");

    let (host, standby) = (host_of(&cluster, "shop/db"), wait_for_standby(&cluster, "shop_rows", now()));
    cluster.dev(&["kill", &host]);
    wait_for_readiness(&cluster, &host, "down");
    must(&cluster, &["volume", "forget", "shop_renamed"]);
    must(&cluster, &["volume", "promote", "shop_rows"]);
    let is_aside =
        |volume: &Value| volume["name"].as_str().is_some_and(|name| name.starts_with("shop_renamed.standby-"));
    let aside = wait_for_volume(&cluster, is_aside);
    let data = cluster.host_directory(&standby).join("state/volumes").join(aside["name"].as_str().unwrap());
    assert_eq!(fs::read_to_string(data.join("_data/rows")).unwrap(), "precious\n");
    cluster.down();
}

#[test]
fn anonymous_paths_with_similar_or_long_names_have_a_volume_each() {
    let cluster = cluster(2, 1, &[]);
    let paths =
        ["/a/b".to_owned(), "/a-b".to_owned(), "/日志".to_owned(), "/数据".to_owned(), format!("/{}", "x".repeat(250))];
    deploy(&cluster, &[("db", &format!("volumes: [{}]", paths.join(", ")))]);
    let each =
        |command: &str| shell(&cluster, "shop/db", &format!("for path in {}; do {command}; done", paths.join(" ")));
    each("echo $path >>$path/rows");
    must(&cluster, &["restart", "shop"]);
    assert_eq!(each("cat $path/rows"), paths.join(" "));
    cluster.down();
}

#[test]
fn two_services_keep_their_anonymous_volumes_when_one_becomes_a_sidecar() {
    let cluster = cluster(3, 1, &[]);
    let on =
        |host: &str| format!("volumes: [/data], deploy: {{placement: {{constraints: [node.hostname == {host}]}}}}");
    deploy(&cluster, &[("db", &on("node2")), ("agent", &on("node3"))]);
    for service in ["db", "agent"] {
        shell(&cluster, &format!("shop/{service}"), &format!("echo {service} >/data/rows"));
    }
    deploy(&cluster, &[("db", "volumes: [/data]"), ("agent", "volumes: [/data], network_mode: 'service:db'")]);
    for service in ["db", "agent"] {
        assert_eq!(shell(&cluster, &format!("shop/{service}"), "cat /data/rows"), service);
    }
    cluster.down();
}

#[test]
fn a_step_with_the_volume_of_its_image_is_warned_about() {
    let cluster = cluster(2, 1, &[]);
    fs::create_dir(cluster.scratch().join("image")).unwrap();
    let _ = cluster.file("image/Dockerfile", "FROM busybox:test\nVOLUME /data\n");
    let keys = "image: own, build: ./image, pre_start: [{command: [touch, /data/schema]}]";
    let output = deploy(&cluster, &[("db", keys)]);
    assert!(output.contains("so db does not see what the step writes there"), "{output}");
    cluster.down();
}

#[test]
fn a_drain_does_not_hide_a_first_write_on_a_partitioned_host() {
    let cluster = with_shipped_rows();
    deploy(&cluster, &[("db", "volumes: ['./data:/data']")]);
    let host = host_of(&cluster, "shop/db");
    let status = |expected: &str| {
        cluster.wait(expected, || {
            let output = text(&cluster.stack(&["status"]));
            if output.contains(expected) { Ok(output) } else { Err(output) }
        })
    };
    cluster.dev(&["partition", &host]);
    wait_for_readiness(&cluster, &host, "down");
    let file = cluster.host_directory(&host).join("state/volumes/shop_data/_data/rows");
    fs::write(file, "written\n").unwrap();
    must(&cluster, &["node", "drain", &host]);
    status("it reported no write to shop_data");
    let output = cluster.stack(&["node", "rm", &host]);
    assert!(!output.status.success() && text(&output).contains("shop_data"), "{}", text(&output));

    cluster.wait("a successor", || Some(host_of(&cluster, "shop/db")).filter(|now| *now != host).ok_or("none"));
    cluster.dev(&["heal", &host]);
    status(&format!("stack volume restore shop_data FILE --node {}", other_worker(&host)));
    cluster.down();
}

#[test]
fn a_restore_starts_a_service_that_has_failed_and_answers_for_it() {
    let cluster = crate::cluster(1, 1, &[]);
    let keys = "volumes: ['rows:/data'], deploy: {}, restart: 'no', \
                command: [sh, -c, 'until test -e /data/bad; do sleep 0.1; done; exit 1']";
    let file = crate::storage::project(&cluster, &[("db", keys)]);
    let target = cluster.scratch().join("backups");
    let schedule = format!("rows: {{x-stack-backup: {{schedule: '0 3 29 2 *', to: {}}}}}", target.display());
    std::fs::write(&file, std::fs::read_to_string(&file).unwrap().replace("rows: {}", &schedule)).unwrap();
    must(&cluster, &["deploy", &file, "--stable", "0s"]);
    shell(&cluster, "shop/db", "echo 1 >/data/rows");
    let archive = cluster.scratch().join("rows.tar").display().to_string();
    must(&cluster, &["volume", "backup", "shop_rows", &archive]);
    must(&cluster, &["backup", "run", "shop_rows"]);
    let damage = || {
        std::fs::write(cluster.host_directory("node1").join("state/volumes/shop_rows/_data/bad"), "").unwrap();
        cluster.wait("the failure", || {
            let tasks = text(&cluster.stack(&["ps", "shop"]));
            (tasks.contains("failed") && !tasks.contains("running")).then_some(()).ok_or(tasks)
        });
    };
    damage();
    must(&cluster, &["backup", "restore", "shop_rows"]);
    assert_eq!(shell(&cluster, "shop/db", "ls /data"), "rows");
    damage();
    must(&cluster, &["backup", "run", "shop_rows"]);
    let output = cluster.stack(&["backup", "restore", "shop_rows"]);
    assert_eq!(output.status.code(), Some(4), "{}", text(&output));
    must(&cluster, &["volume", "restore", "shop_rows", &archive]);
    must(&cluster, &["start", "shop"]);
    assert_eq!(shell(&cluster, "shop/db", "ls /data"), "rows");
    cluster.down();
}
