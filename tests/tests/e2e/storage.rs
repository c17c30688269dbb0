//! Data stays with its services through renames, moves, drains and restores, or the commands say where it is.

use std::collections::BTreeSet;
use std::fs;

use serde_json::Value;
use stack_testkit::namespaced::{NamespacedCluster, text};

use crate::cluster;
use crate::inventory::rebuild;

/// Each service is a name and its further keys. They run on workers.
fn project(cluster: &NamespacedCluster, services: &[(&str, &str)]) -> String {
    let service = |(name, keys): &(&str, &str)| format!("  {name}: {{<<: *base, {keys}}}\n");
    let base = r#"{image: "busybox:test", command: [sleep, "9999"], stop_grace_period: 0s, deploy: {placement: {constraints: [node.role == worker]}}}"#;
    let services: String = services.iter().map(service).collect();
    cluster.file(
        "app.yml",
        &format!("name: shop\nx-base: &base {base}\nservices:\n{services}volumes: {{rows: {{}}, renamed: {{}}}}\n"),
    )
}

fn must(cluster: &NamespacedCluster, arguments: &[&str]) -> String {
    let output = cluster.stack(arguments);
    assert!(output.status.success(), "{arguments:?}: {}", text(&output));
    text(&output)
}

fn deploy(cluster: &NamespacedCluster, services: &[(&str, &str)]) -> String {
    must(cluster, &["deploy", &project(cluster, services), "--stable", "0s"])
}

fn shell(cluster: &NamespacedCluster, service: &str, script: &str) -> String {
    cluster.wait_ready(service, 1);
    cluster.stack_ok(&["exec", service, "--", "sh", "-c", script]).split_whitespace().collect::<Vec<_>>().join(" ")
}

fn host_of(cluster: &NamespacedCluster, service: &str) -> String {
    cluster.wait_ready(service, 1)[0]["node"].as_str().expect("a name").to_owned()
}

fn other_worker(host: &str) -> &'static str {
    if host == "node2" { "node3" } else { "node2" }
}

fn wait_for_readiness(cluster: &NamespacedCluster, host: &str, readiness: &str) {
    cluster.wait("the readiness of a host", || {
        let node =
            cluster.json(&["node", "ls"]).as_array().into_iter().flatten().find(|node| node["name"] == host).cloned();
        node.filter(|node| node["readiness"] == readiness).ok_or(readiness)
    });
}

fn wait_for_volume(cluster: &NamespacedCluster, is_it: impl Fn(&Value) -> bool) -> Value {
    cluster.wait("a volume", || {
        let volumes = cluster.json(&["volume", "ls"]);
        volumes.as_array().into_iter().flatten().find(|volume| is_it(volume)).cloned().ok_or(volumes.clone())
    })
}

/// Runs the commands between the backticks after `start`.
fn follow(cluster: &NamespacedCluster, output: &str, start: &str) {
    let script =
        output.split_once(start).and_then(|(_, rest)| rest.split('`').nth(1)).unwrap_or_else(|| panic!("{output}"));
    let stack = cluster.command(&[]);
    let environment = stack.get_envs().filter_map(|(name, value)| Some((name, value?)));
    let prefix: Vec<String> =
        [stack.get_program()].into_iter().chain(stack.get_args()).map(|word| format!("'{}'", word.display())).collect();
    let script = format!("set -o pipefail; stack() {{ {} \"$@\"; }}; {script}", prefix.join(" "));
    let output = std::process::Command::new("bash").args(["-c", &script]).envs(environment).output().expect("bash");
    assert!(output.status.success(), "{script}: {}", text(&output));
}

#[test]
fn renames_keep_one_writer_and_say_how_to_carry_data_over() {
    let cluster = cluster(2, 1, &[]);
    let writer = |volume: &str| {
        let script = r#"echo open >>/data/rows; trap "sleep 2; echo close >>/data/rows; exit" TERM; touch /ready; sleep 9999 & wait"#;
        let health = "{test: [CMD, ls, /ready], interval: 200ms, timeout: 60s, retries: 500}";
        format!(
            "volumes: ['{volume}:/data'], stop_grace_period: 60s, healthcheck: {health}, command: [sh, -c, '{script}']"
        )
    };
    deploy(&cluster, &[("db", &writer("rows"))]);
    assert!(!deploy(&cluster, &[("postgres", &writer("rows"))]).contains("DATA WARNING"));
    assert_eq!(shell(&cluster, "shop/postgres", "cat /data/rows"), "open close open");

    let renamed = [("postgres", "volumes: ['renamed:/data']")];
    let warning = "DATA WARNING: `postgres` no longer mounts its data at /data. The data stays in volume shop_rows.";
    assert!(must(&cluster, &["plan", &project(&cluster, &renamed)]).contains(warning));
    follow(&cluster, &deploy(&cluster, &renamed), "To carry the data over");
    assert_eq!(shell(&cluster, "shop/postgres", "cat /data/rows"), "open close open close");

    let output = must(&cluster, &["deploy", &project(&cluster, &renamed), "--name", "store", "--stable", "0s"]);
    assert!(output.contains("If the project was renamed, its data is in volume shop_renamed"), "{output}");
    follow(&cluster, &output, "To carry the data over");
    assert_eq!(shell(&cluster, "store/postgres", "cat /data/rows"), "open close open close");
    cluster.down();
}

#[test]
fn a_group_with_all_kinds_of_volumes_is_placed_moved_and_drained_as_one() {
    let cluster = cluster(3, 1, &["--set", "node_timeout=60s"]);
    fs::create_dir(cluster.scratch().join("site")).unwrap();
    let _ = cluster.file("site/index.html", "shipped");
    let services = [
        ("backup", "volumes: ['rows:/rows:ro', '/scratch']"),
        ("proxy", "volumes: ['./site:/site:ro']"),
        ("uploader", "volumes: ['./site/up:/up'], user: '1234'"),
        ("web", "volumes: ['rows:/rows', './site:/site']"),
    ];
    assert!(!deploy(&cluster, &services).contains("DATA WARNING"));
    shell(&cluster, "shop/web", "echo named >/rows/a; echo relative >/site/b");
    shell(&cluster, "shop/uploader", "echo nested >/up/c");
    shell(&cluster, "shop/backup", "echo anonymous >/scratch/d");
    wait_for_volume(&cluster, |volume| volume["name"] == "shop_site");
    let check = || {
        let hosts: BTreeSet<String> =
            services.iter().map(|(name, _)| host_of(&cluster, &format!("shop/{name}"))).collect();
        assert_eq!(shell(&cluster, "shop/backup", "cat /rows/a /scratch/d"), "named anonymous");
        assert_eq!(shell(&cluster, "shop/proxy", "cat /site/b /site/up/c /site/index.html"), "relative nested shipped");
        assert_eq!(hosts.len(), 1, "{hosts:?}");
        hosts.into_iter().next().expect("a host")
    };
    let first = check();
    must(&cluster, &["volume", "move", "shop_rows", "--to", other_worker(&first)]);
    assert_eq!(check(), other_worker(&first));
    must(&cluster, &["node", "drain", other_worker(&first), "--move-volumes", "--wait"]);
    assert_eq!(check(), first);
    let without_outer = project(&cluster, &[services[2]]);
    let rejected = text(&cluster.stack(&["deploy", &without_outer]));
    assert!(rejected.contains("the data of `./site/up` is in volume shop_site"), "{rejected}");
    must(&cluster, &["rm", "shop"]);
    let plan = must(&cluster, &["plan", &without_outer]);
    assert!(plan.contains("DATA WARNING: volume shop_site has data of an earlier deploy of this stack"), "{plan}");
    cluster.down();
}

#[test]
fn anonymous_volumes_follow_a_drain_and_are_kept_after_a_loss() {
    let cluster = cluster(3, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['/data']")]);
    shell(&cluster, "shop/db", "echo precious >/data/rows");
    let first = host_of(&cluster, "shop/db");
    let name =
        wait_for_volume(&cluster, |volume| volume["anonymous"]["path"] == "/data")["name"].as_str().unwrap().to_owned();
    must(&cluster, &["node", "drain", &first, "--wait"]);
    let second = other_worker(&first);
    assert_eq!(
        (shell(&cluster, "shop/db", "cat /data/rows"), host_of(&cluster, "shop/db")),
        ("precious".to_owned(), second.to_owned())
    );

    must(&cluster, &["node", "activate", &first]);
    cluster.dev(&["kill", second]);
    cluster.wait("a task on the other host", || {
        Some(host_of(&cluster, "shop/db")).filter(|host| *host == first).ok_or(())
    });
    cluster.dev(&["restart", second]);
    wait_for_readiness(&cluster, second, "ready");
    cluster.wait("a problem", || {
        let status = text(&cluster.stack(&["status"]));
        let summary =
            format!("warning: shop/db runs without the data of volume {name} (anonymous, at /data) on {second}");
        status.contains(&summary).then_some(()).ok_or(status)
    });
    assert!(!must(&cluster, &["volume", "prune", "--yes"]).contains(&name));
    assert!(text(&cluster.stack(&["node", "rm", second])).contains(&name));
    must(&cluster, &["rm", "shop"]);
    assert!(cluster.stack_ok(&["volume", "backup", &name, "-"]).contains("precious"));
    cluster.down();
}

#[test]
fn a_replaced_copy_is_set_aside_and_a_kept_one_guards_its_host() {
    let cluster = cluster(3, 1, &[]);
    let services = [("db", "volumes: ['rows:/data']")];
    deploy(&cluster, &services);
    shell(&cluster, "shop/db", "echo good >/data/rows");
    let (first, archive) = (host_of(&cluster, "shop/db"), cluster.file("rows.tar", ""));
    let second = other_worker(&first);
    must(&cluster, &["volume", "backup", "shop_rows", &archive]);
    shell(&cluster, "shop/db", "echo outdated >/data/rows");

    must(&cluster, &["rm", "shop"]);
    let rejected = text(&cluster.stack(&["node", "rm", &first]));
    assert!(rejected.contains("has the only copy of these volumes: shop_rows"), "{rejected}");
    must(&cluster, &["volume", "restore", "shop_rows", &archive, "--node", second]);
    deploy(&cluster, &services);
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows"), "good");
    assert!(cluster.stack_ok(&["volume", "ls"]).contains(&format!("{first} (kept)")));

    cluster.dev(&["kill", second]);
    wait_for_readiness(&cluster, second, "down");
    must(&cluster, &["node", "rm", "--force", second]);
    assert!(cluster.json(&["volume", "ls"]).as_array().unwrap().iter().all(|volume| volume["copies"] != Value::Null));
    assert_eq!(shell(&cluster, "shop/db", "ls /data"), "");
    let aside = wait_for_volume(&cluster, |volume| {
        volume["name"].as_str().is_some_and(|name| name.starts_with("shop_rows.superseded-"))
    });
    assert!(cluster.stack_ok(&["volume", "backup", aside["name"].as_str().unwrap(), "-"]).contains("outdated"));
    cluster.down();
}

#[test]
fn a_restore_finds_written_files_and_completed_steps() {
    let cluster = cluster(3, 1, &["--set", "node_timeout=60s"]);
    let (backup, passphrase) =
        (cluster.scratch().join("cluster.age"), cluster.file("passphrase", "a passphrase for this test"));
    let backup = backup.to_str().unwrap();
    fs::create_dir(cluster.scratch().join("data")).unwrap();
    let _ = cluster.file("data/README", "shipped");
    let step = |version: &str| {
        format!("volumes: ['rows:/data'], pre_start: [{{command: [sh, -c, 'echo {version} >>/data/rows']}}]")
    };
    deploy(&cluster, &[("db", &step("v1"))]);
    must(&cluster, &["cluster", "backup", backup, "--passphrase-file", &passphrase, "--images"]);
    let services = [("db", &*step("v2")), ("wiki", "volumes: ['./data:/data']")];
    deploy(&cluster, &services);
    shell(&cluster, "shop/wiki", "echo written >/data/page");
    wait_for_volume(&cluster, |volume| volume["name"] == "shop_data");
    must(&cluster, &["stop", "shop/wiki"]);

    rebuild(&cluster, "node1");
    crate::commands::on_ok(&cluster, "node1", &["cluster", "restore", backup, "--passphrase-file", &passphrase]);
    wait_for_volume(&cluster, |volume| volume["name"] == "shop_data");
    cluster.wait("the reports of all hosts", || {
        let doctor = text(&cluster.stack(&["doctor"]));
        (!doctor.contains("has not reported since the restore")).then_some(()).ok_or(doctor)
    });
    deploy(&cluster, &services);
    assert_eq!(shell(&cluster, "shop/wiki", "cat /data/page"), "written");
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows"), "v1 v2");
    cluster.down();
}

#[test]
fn a_first_task_waits_for_a_volume_that_has_vanished_during_a_reboot() {
    let cluster = cluster(2, 1, &["--set", "node_timeout=60s"]);
    let services = [("db", "volumes: ['rows:/data']")];
    deploy(&cluster, &services);
    shell(&cluster, "shop/db", "echo saved >/data/rows");
    let archive = cluster.file("rows.tar", "");
    must(&cluster, &["volume", "backup", "shop_rows", &archive]);

    let file = fs::read_to_string(project(&cluster, &services)).unwrap();
    let with_options =
        cluster.file("app.yml", &file.replace("rows: {}", "rows: {driver_opts: {type: tmpfs, device: tmpfs}}"));
    let rejected = text(&cluster.stack(&["deploy", &with_options]));
    assert!(rejected.contains("volume `shop_rows` exists without `driver_opts`"), "{rejected}");

    cluster.dev(&["kill", "node2"]);
    fs::remove_dir_all(cluster.host_directory("node2").join("state/volumes/shop_rows")).unwrap();
    cluster.dev(&["restart", "node2"]);
    crate::inventory::waits_for_its_volume(&cluster);
    cluster.wait("a restore", || {
        let output = cluster.stack(&["volume", "restore", "shop_rows", &archive]);
        output.status.success().then_some(()).ok_or(text(&output))
    });
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows"), "saved");
    cluster.down();
}
