//! Data stays with its services through renames, moves, drains and restores, or the commands say where it is.

use std::collections::BTreeSet;
use std::fs;

use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, text};

use crate::inventory::rebuild;
use crate::standalone::docker;
use crate::{cluster, failover_cluster};

/// Each service is a name and its further keys. They run on workers.
pub fn project(cluster: &NamespacedCluster, services: &[(&str, &str)]) -> String {
    let service = |(name, keys): &(&str, &str)| format!("  {name}: {{<<: *base, {keys}}}\n");
    let base = r#"{image: "busybox:test", command: [sleep, "9999"], stop_grace_period: 0s, deploy: {placement: {constraints: [node.role == worker]}}}"#;
    let services: String = services.iter().map(service).collect();
    cluster.file(
        "app.yml",
        &format!("name: shop\nx-base: &base {base}\nservices:\n{services}volumes: {{rows: {{}}, renamed: {{}}}}\n"),
    )
}

pub fn must(cluster: &NamespacedCluster, arguments: &[&str]) -> String {
    let output = cluster.stack(arguments);
    assert!(output.status.success(), "{arguments:?}: {}", text(&output));
    text(&output)
}

pub fn deploy(cluster: &NamespacedCluster, services: &[(&str, &str)]) -> String {
    must(cluster, &["deploy", &project(cluster, services), "--stable", "0s"])
}

pub fn shell(cluster: &NamespacedCluster, service: &str, script: &str) -> String {
    cluster.wait_ready(service, 1);
    cluster.stack_ok(&["exec", service, "--", "sh", "-c", script]).split_whitespace().collect::<Vec<_>>().join(" ")
}

pub fn host_of(cluster: &NamespacedCluster, service: &str) -> String {
    cluster.wait_ready(service, 1)[0]["node"].as_str().expect("a name").to_owned()
}

pub fn other_worker(host: &str) -> &'static str {
    if host == "node2" { "node3" } else { "node2" }
}

pub fn wait_for_readiness(cluster: &NamespacedCluster, host: &str, readiness: &str) {
    cluster.wait("the readiness of a host", || {
        let node =
            cluster.json(&["node", "ls"]).as_array().into_iter().flatten().find(|node| node["name"] == host).cloned();
        node.filter(|node| node["readiness"] == readiness).ok_or(readiness)
    });
}

pub fn wait_for_volume(cluster: &NamespacedCluster, is_it: impl Fn(&Value) -> bool) -> Value {
    cluster.wait("a volume", || {
        let volumes = cluster.json(&["volume", "ls"]);
        volumes.as_array().into_iter().flatten().find(|volume| is_it(volume)).cloned().ok_or(volumes.clone())
    })
}

/// Runs the commands between the backticks after `start`.
pub fn follow(cluster: &NamespacedCluster, output: &str, start: &str) {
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
fn a_first_deploy_names_a_volume_that_was_restored_under_a_wrong_name() {
    let cluster = cluster(2, 1, &[]);
    let (file, archive) = (cluster.file("rows", "migrated"), cluster.scratch().join("rows.tar"));
    let mut tar = std::process::Command::new("tar");
    assert!(
        tar.arg("-cf").arg(&archive).arg("-C").arg(cluster.scratch()).arg("rows").status().unwrap().success(),
        "{file}"
    );
    must(&cluster, &["volume", "restore", "shop_row", archive.to_str().unwrap(), "--node", "node2"]);
    must(&cluster, &["volume", "restore", "shop_.rows", archive.to_str().unwrap(), "--node", "node2"]);
    let (directory, empty) = (cluster.scratch().join("empty"), cluster.scratch().join("empty.tar"));
    fs::create_dir(&directory).unwrap();
    let mut tar = std::process::Command::new("tar");
    assert!(tar.arg("-cf").arg(&empty).arg("-C").arg(&directory).arg(".").status().unwrap().success());
    let restored = text(&cluster.stack(&["volume", "restore", "other", empty.to_str().unwrap(), "--node", "node2"]));
    assert!(restored.contains("DATA WARNING: the archive has no files"), "{restored}");

    let output = deploy(&cluster, &[("db", "volumes: ['rows:/data']")]);
    for name in ["shop_row", "shop_.rows"] {
        assert!(
            output.contains(&format!("DATA WARNING: volume {name} has data and is named after this stack")),
            "{output}"
        );
    }
    follow(&cluster, &output, "To carry the data over");
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows"), "migrated");
    cluster.down();
}

#[test]
fn a_group_with_all_kinds_of_volumes_is_placed_moved_and_drained_as_one() {
    let cluster = cluster(3, 1, &[]);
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
    let cluster = failover_cluster(3, 1, &[]);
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
    let cluster = failover_cluster(3, 1, &[]);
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
    let cluster = cluster(3, 1, &[]);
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
    let cluster = cluster(2, 1, &[]);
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

#[test]
fn a_volume_that_replaces_a_host_path_is_announced_and_takes_its_files() {
    let cluster = cluster(2, 1, &[]);
    let directory = cluster.scratch().join("files");
    fs::create_dir(&directory).unwrap();
    let path = directory.to_str().unwrap();
    deploy(&cluster, &[("db", &format!("volumes: ['{path}:/data']"))]);
    shell(&cluster, "shop/db", "echo precious >/data/rows");
    let other = project(&cluster, &[("db", &format!("volumes: ['{path}/sub:/data']"))]);
    let output = must(&cluster, &["plan", &other]);
    assert!(output.contains(&format!("`db` gets {path}/sub at /data. Its files stay in {path} on node2")), "{output}");
    let output = deploy(&cluster, &[("db", "volumes: ['rows:/data']")]);
    assert!(
        output.contains(&format!("`db` gets the empty volume shop_rows at /data. Its files stay in {path} on node2")),
        "{output}"
    );

    let archive = cluster.file("files.tar", "");
    assert!(std::process::Command::new("tar").args(["-C", path, "-cf", &archive, "."]).status().unwrap().success());
    must(&cluster, &["stop", "shop/db"]);
    must(&cluster, &["volume", "restore", "shop_rows", &archive]);
    must(&cluster, &["start", "shop/db"]);
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows"), "precious");
    cluster.down();
}

#[test]
fn a_rollback_and_a_project_that_gets_its_old_name_back_say_where_the_newer_data_is() {
    let cluster = cluster(2, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['rows:/data']")]);
    shell(&cluster, "shop/db", "echo old >/data/rows");
    deploy(&cluster, &[("db", "volumes: ['renamed:/data']")]);
    shell(&cluster, "shop/db", "echo new >/data/rows");
    let output = must(&cluster, &["rollback", "shop"]);
    assert!(output.contains("DATA WARNING: `db` no longer mounts its data at /data"), "{output}");
    assert!(output.contains("volume shop_renamed"), "{output}");

    must(
        &cluster,
        &["deploy", &project(&cluster, &[("db", "volumes: ['renamed:/data']")]), "--stable", "1h", "--detach"],
    );
    let output = must(&cluster, &["rollout", "abort", "shop"]);
    assert!(output.contains("no longer mounts its data at /data. The data stays in volume shop_renamed"), "{output}");

    must(&cluster, &["rm", "shop"]);
    let deploy_as = |name: &str, service: &str| {
        let file = project(&cluster, &[(service, "volumes: ['rows:/data']")]);
        fs::write(&file, fs::read_to_string(&file).unwrap().replace("name: shop", &format!("name: {name}"))).unwrap();
        let output = must(&cluster, &["deploy", &file, "--stable", "0s"]);
        shell(&cluster, &format!("{name}/{service}"), &format!("echo {name} >/data/rows"));
        output
    };
    deploy_as("blog", "web");
    must(&cluster, &["rm", "blog"]);
    let output = deploy_as("store", "db");
    assert!(output.contains("its data is in volume shop_rows"), "{output}");
    let output = deploy_as("shop", "db");
    assert!(output.contains("volume shop_rows has data of an earlier deploy. If the project was renamed"), "{output}");
    assert!(output.contains("run `stack rm store` first"), "{output}");
    must(&cluster, &["rm", "store"]);
    follow(&cluster, &output, "its data is in volume store_rows");
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows"), "store");
    cluster.down();
}

#[test]
fn the_options_of_a_volume_change_only_after_its_removal() {
    let cluster = cluster(2, 1, &[]);
    let deploy_with = |options: &str| {
        let file = project(&cluster, &[("db", "volumes: ['rows:/data']")]);
        fs::write(&file, fs::read_to_string(&file).unwrap().replace("rows: {}", &format!("rows: {{{options}}}")))
            .unwrap();
        cluster.stack(&["deploy", &file, "--stable", "0s"])
    };
    let sized = |size: &str| format!("driver_opts: {{type: tmpfs, device: tmpfs, o: size={size}}}");
    assert!(deploy_with(&sized("1m")).status.success());
    for options in [sized("2m"), String::new()] {
        let rejected = text(&deploy_with(&options));
        assert!(rejected.contains("volume `shop_rows` exists with other `driver_opts`"), "{rejected}");
    }
    must(&cluster, &["stop", "shop"]);
    must(&cluster, &["volume", "rm", "shop_rows"]);
    cluster.wait("a deploy", || Some(deploy_with(&sized("2m"))).filter(|output| output.status.success()).ok_or(()));
    must(&cluster, &["start", "shop"]);
    assert!(shell(&cluster, "shop/db", "grep /data /proc/mounts").contains("size=2048k"));
    cluster.down();
}

#[test]
fn a_restored_cluster_finds_an_anonymous_volume_that_has_moved_while_its_service_was_stopped() {
    let cluster = failover_cluster(3, 1, &[]);
    let services = [("db", "volumes: ['/data']")];
    let (backup, passphrase) =
        (cluster.scratch().join("cluster.age"), cluster.file("passphrase", "a passphrase for this test"));
    let backup = backup.to_str().unwrap();
    must(&cluster, &["cluster", "backup", backup, "--passphrase-file", &passphrase, "--images"]);
    deploy(&cluster, &services);
    shell(&cluster, "shop/db", "echo precious >/data/rows");
    let to = other_worker(&host_of(&cluster, "shop/db"));
    let is_anonymous = |volume: &Value| volume["anonymous"]["path"] == "/data";
    let name = wait_for_volume(&cluster, is_anonymous)["name"].as_str().unwrap().to_owned();
    must(&cluster, &["stop", "shop"]);
    must(&cluster, &["volume", "move", &name, "--to", to]);
    let record = cluster.host_directory(to).join(format!("state/volumes/{name}/volume.json"));
    cluster.wait("the mount in the record of the volume", || {
        fs::read_to_string(&record).ok().filter(|record| record.contains("attachment")).ok_or(&record)
    });

    rebuild(&cluster, "node1");
    crate::commands::on_ok(&cluster, "node1", &["cluster", "restore", backup, "--passphrase-file", &passphrase]);
    wait_for_volume(&cluster, |volume| is_anonymous(volume) && volume["nodes"][0] == to);
    let output = deploy(&cluster, &services);
    assert!(!output.contains("DATA WARNING"), "{output}");
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows"), "precious");
    cluster.down();
}

#[test]
fn a_volume_stays_in_use_and_protected_while_the_release_that_replaces_it_has_failed() {
    let cluster = failover_cluster(3, 1, &[]);
    let deploy_with = |key: &str, step: &str| {
        let keys = format!("volumes: ['{key}:/data'], pre_start: [{{command: ['{step}']}}]");
        let (file, to) = (project(&cluster, &[("db", &keys)]), cluster.scratch().join("backups"));
        let volumes = format!(
            "{key}: {{x-stack-standby: {{every: 2s}}, x-stack-backup: {{schedule: '0 3 1 1 *', to: '{}'}}}}",
            to.display()
        );
        fs::write(&file, fs::read_to_string(&file).unwrap().replace("rows: {}, renamed: {}", &volumes)).unwrap();
        cluster.stack(&["deploy", &file, "--stable", "0s"])
    };
    assert!(deploy_with("rows", "true").status.success());
    assert!(!deploy_with("renamed", "false").status.success());
    shell(&cluster, "shop/db", "echo precious >/data/rows");
    must(&cluster, &["volume", "move", "shop_rows", "--to", other_worker(&host_of(&cluster, "shop/db"))]);
    must(&cluster, &["stop", "shop/db"]);
    assert!(!must(&cluster, &["volume", "prune", "--yes"]).contains("shop_rows"));
    must(&cluster, &["start", "shop/db", "--detach"]);
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows"), "precious");
    must(&cluster, &["backup", "run", "shop_rows"]);
    let taken_at = |after: Option<u64>| {
        let time = |volume: &Value| volume["standby"]["taken_at"].as_u64();
        time(&wait_for_volume(&cluster, |volume| volume["name"] == "shop_rows" && time(volume) > after))
    };
    // The first two rounds may have begun before the write.
    taken_at(taken_at(taken_at(None)));
    let host = host_of(&cluster, "shop/db");
    cluster.dev(&["kill", &host]);
    wait_for_readiness(&cluster, &host, "down");
    must(&cluster, &["volume", "promote", "shop_rows"]);
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows"), "precious");

    cluster.dev(&["restart", &host]);
    wait_for_readiness(&cluster, &host, "ready");
    follow(&cluster, &text(&deploy_with("renamed", "true")), "The data stays in volume shop_rows");
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows"), "precious");
    cluster.down();
}

#[test]
fn a_deploy_that_hides_a_part_of_a_volume_says_so() {
    let cluster = cluster(2, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['rows:/data', '/cache']")]);
    shell(&cluster, "shop/db", "mkdir /data/up && echo precious | tee /data/up/rows /cache/rows");
    let output = deploy(&cluster, &[("db", "volumes: ['rows:/data', 'renamed:/data/up', '/cache']")]);
    assert!(output.contains("the new mount at /data/up hides whatever `db` has written there"), "{output}");
    let services = [("db", "volumes: [{type: volume, source: rows, target: /data, volume: {subpath: up}}, '/cache']")];
    let output = deploy(&cluster, &services);
    assert!(output.contains("`db` mounts another directory at /data. What it wrote there stays in volume shop_rows"));

    let file = project(&cluster, &services);
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("name: shop", "name: store")).unwrap();
    let output = must(&cluster, &["plan", &file]);
    assert!(output.contains("the anonymous volume that it had at /cache in another stack"), "{output}");
    cluster.down();
}

#[test]
fn volumes_with_placeholders_in_their_names_are_kept_and_found_again() {
    let cluster = cluster(3, 1, &[]);
    let file = project(&cluster, &[("db", "volumes: ['rows:/data']"), ("cache", "volumes: ['renamed:/data']")]);
    let volumes = "rows: {name: '{{.Service.Name}}-{{ .Task.Slot }}-rows'}, renamed: {name: 'on-{{.Node.Hostname}}'}";
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("rows: {}, renamed: {}", volumes)).unwrap();
    must(&cluster, &["deploy", &file, "--stable", "0s"]);
    let services = ["shop/db", "shop/cache"];
    for service in services {
        shell(&cluster, service, "echo precious >/data/rows");
    }
    must(&cluster, &["volume", "move", "shop_db-1-rows", "--to", other_worker(&host_of(&cluster, "shop/db"))]);
    must(&cluster, &["stop", "shop"]);
    must(&cluster, &["volume", "prune", "--yes"]);
    for host in ["node2", "node3"] {
        assert!(docker(&cluster, host, &["volume", "prune", "--all", "--force"]).status.success());
    }
    must(&cluster, &["start", "shop"]);
    assert_eq!(services.map(|service| shell(&cluster, service, "cat /data/rows")), ["precious"; 2]);
    cluster.down();
}

#[test]
fn a_global_service_that_leaves_its_host_or_its_volume_says_so() {
    let cluster = cluster(2, 1, &[]);
    let deploy_on = |host: &str, key: &str| {
        let keys = format!(
            "volumes: ['{key}:/data'], deploy: {{mode: global, placement: {{constraints: [node.hostname == {host}]}}}}"
        );
        deploy(&cluster, &[("db", &keys)])
    };
    deploy_on("node1", "rows");
    shell(&cluster, "shop/db", "echo precious >/data/rows");
    let output = deploy_on("node2", "rows");
    assert!(output.contains("`db` leaves node1, and its data there stays in volume shop_rows"), "{output}");
    assert!(must(&cluster, &["volume", "backup", "shop_rows", "-", "--node", "node1"]).contains("precious"));
    let output = deploy_on("node2", "renamed");
    assert!(output.contains("The data stays in volume shop_rows. To use it again"), "{output}");
    cluster.down();
}

#[test]
fn a_task_whose_volume_is_missing_is_a_problem() {
    let cluster = cluster(2, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['rows:/data']")]);
    must(&cluster, &["stop", "shop"]);
    fs::remove_dir_all(cluster.host_directory("node2").join("state/volumes/shop_rows")).unwrap();
    must(&cluster, &["start", "shop", "--detach"]);
    cluster.wait("a problem", || {
        let output = cluster.stack(&["status", "--exit-code"]);
        let is_reported = !output.status.success() && text(&output).contains("volume `shop_rows` is missing");
        is_reported.then_some(()).ok_or(text(&output))
    });
    cluster.down();
}

#[test]
fn a_restore_waits_for_a_reader_of_its_volume() {
    use std::io::Read;
    use std::process::Stdio;

    let cluster = cluster(1, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['rows:/data'], deploy: {}")]);
    shell(&cluster, "shop/db", "echo saved >/data/rows");
    let archive = cluster.scratch().join("rows.tar");
    must(&cluster, &["volume", "backup", "shop_rows", archive.to_str().unwrap()]);
    // More than all buffers hold, so that the backup lasts until its output is read.
    shell(&cluster, "shop/db", "echo later >/data/rows && head -c 64000000 /dev/urandom >/data/large");
    must(&cluster, &["stop", "shop"]);
    let mut backup = cluster.command(&["volume", "backup", "shop_rows", "-"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut output = backup.stdout.take().unwrap();
    output.read_exact(&mut [0]).unwrap();
    let mut restore = cluster.command(&["volume", "restore", "shop_rows", archive.to_str().unwrap()]).spawn().unwrap();
    cluster.wait("the unpacked archive", || {
        let directories = fs::read_dir(cluster.host_directory("node1").join("state/volumes")).unwrap().flatten();
        let mut files = directories.filter_map(|found| fs::read_to_string(found.path().join("_data/rows")).ok());
        files.any(|rows| rows == "saved\n").then_some(()).ok_or(())
    });
    std::io::copy(&mut output, &mut std::io::sink()).unwrap();
    assert!(backup.wait().unwrap().success() && restore.wait().unwrap().success());
    must(&cluster, &["start", "shop"]);
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows"), "saved");
    cluster.down();
}

#[test]
fn the_deepest_tree_is_moved_and_restored_and_a_deeper_one_gives_an_error() {
    let cluster = cluster(3, 1, &[]);
    let (archive, deepest) = (cluster.file("rows.tar", ""), format!("/data{}", "/d".repeat(256)));
    deploy(&cluster, &[("db", "volumes: ['rows:/data']")]);
    shell(&cluster, "shop/db", &format!("mkdir -p {deepest}; touch {deepest}/row"));
    let host = host_of(&cluster, "shop/db");
    must(&cluster, &["volume", "move", "shop_rows", "--to", other_worker(&host)]);
    must(&cluster, &["volume", "backup", "shop_rows", &archive]);
    must(&cluster, &["volume", "restore", "copy", &archive, "--node", &host]);
    shell(&cluster, "shop/db", &format!("ls {deepest}/row && mkdir -p {deepest}/d/d/d"));
    for command in [&["volume", "backup", "shop_rows", &archive][..], &["volume", "move", "shop_rows", "--to", &host]] {
        let output = cluster.stack(command);
        assert!(!output.status.success() && text(&output).contains("nested"), "{}", text(&output));
    }
    cluster.down();
}
