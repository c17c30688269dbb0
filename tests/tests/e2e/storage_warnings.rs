//! A change that succeeds only in part, or that leaves data behind, says so to whichever client has made it.

use std::fs;

use stack_testenv::namespaced::{NamespacedCluster, text};

use crate::standalone::docker;
use crate::standby::{now, wait_for_standby};
use crate::storage::{
    deploy, follow, host_of, must, other_worker, project, shell, wait_for_readiness, wait_for_volume,
};
use crate::{cluster, failover_cluster};

fn with_docker(cluster: &NamespacedCluster, host: &str, line: &str) -> String {
    let output = docker(cluster, host, &line.split(' ').collect::<Vec<_>>());
    assert!(output.status.success(), "{line}: {}", text(&output));
    text(&output)
}

#[test]
fn a_docker_client_is_warned_of_detached_and_unshared_data() {
    let cluster = cluster(3, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['rows:/data']")]);
    shell(&cluster, "shop/db", "echo precious >/data/rows");
    let service = |line: &str| with_docker(&cluster, "node1", &format!("service {line}"));
    assert!(!service("update --detach --env-add A=1 shop_db").contains("WARNING"));

    let options = "src=shop_rows,dst=/data,volume-opt=type=tmpfs,volume-opt=device=tmpfs";
    let rejected = text(&docker(&cluster, "node1", &["service", "update", "-d", "--mount-add", options, "shop_db"]));
    assert!(rejected.contains("volume `shop_rows` exists without `driver_opts`"), "{rejected}");

    let output = service("scale --detach shop_db=2");
    assert!(output.contains("DATA WARNING: the replicas of `db` do not share volume shop_rows"), "{output}");
    assert!(!service("scale --detach shop_db=1").contains("WARNING"));
    for (change, volume) in [("--mount-add src=other,dst=/data", "shop_rows"), ("--rollback", "other")] {
        let output = service(&format!("update --detach {change} shop_db"));
        let warning =
            format!("DATA WARNING: `db` no longer mounts its data at /data. The data stays in volume {volume}.");
        assert!(output.contains(&warning), "{output}");
        wait_for_volume(&cluster, |volume| volume["name"] == "other");
    }
    cluster.down();
}

#[test]
fn an_automatic_rollback_names_the_volume_of_its_release() {
    let cluster = cluster(2, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['rows:/data']")]);
    let keys = "volumes: ['renamed:/data'], command: [sh, -c, 'echo new >/data/rows; exit 1']";
    let output = cluster.stack(&["deploy", &project(&cluster, &[("db", keys)]), "--atomic", "--stable", "60s"]);
    assert!(!output.status.success());
    assert!(text(&output).contains("DATA WARNING: shop no longer mounts volume shop_renamed"), "{}", text(&output));
    cluster.down();
}

#[test]
fn stop_and_rm_name_the_host_that_may_still_run_a_task() {
    let cluster = failover_cluster(3, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['rows:/data']")]);
    let host = host_of(&cluster, "shop/db");
    cluster.dev(&["partition", &host]);
    wait_for_readiness(&cluster, &host, "down");
    let unconfirmed = format!("{host} is down and has not confirmed the end of shop/db");
    let stopped = "shop/db is stopped, so its replicas run only after `stack start shop/db`";
    for (command, warning) in
        [(["stop", "shop"], &*unconfirmed), (["scale", "shop/db=2"], stopped), (["rm", "shop"], &unconfirmed)]
    {
        let output = must(&cluster, &command);
        assert!(output.contains(warning), "{output}");
    }
    cluster.down();
}

#[test]
fn a_task_that_was_lost_in_an_earlier_outage_causes_no_warning() {
    let cluster = failover_cluster(3, 1, &[]);
    deploy(&cluster, &[("web", "deploy: {placement: {constraints: [node.role == worker]}}")]);
    let host = host_of(&cluster, "shop/web");
    for (command, readiness) in [("kill", "down"), ("restart", "ready"), ("kill", "down")] {
        cluster.dev(&[command, &host]);
        wait_for_readiness(&cluster, &host, readiness);
        cluster.wait("the other host", || {
            let tasks = cluster.wait_ready("shop/web", 1);
            if tasks[0]["node_name"] == *host { Err(tasks) } else { Ok(()) }
        });
    }
    let output = must(&cluster, &["stop", "shop"]);
    assert!(!output.contains("has not confirmed"), "{output}");
    cluster.down();
}

#[test]
fn scale_deploy_and_drain_name_the_host_that_may_still_run_a_task() {
    let cluster = failover_cluster(2, 1, &[]);
    let (pinned, free) = ("volumes: ['rows:/data']", "deploy: {placement: {constraints: [node.role == manager]}}");
    deploy(&cluster, &[("db", pinned), ("queue", pinned), ("agent", "deploy: {mode: global}"), ("web", free)]);
    cluster.dev(&["partition", "node2"]);
    // The host goes down while the first command waits.
    let names = |output: &str, service| {
        output.contains(&format!("node2 is down and has not confirmed the end of shop/{service}"))
    };
    let output = must(&cluster, &["scale", "shop/db=0"]);
    assert!(names(&output, "db") && !names(&output, "queue"), "{output}");
    let output = deploy(&cluster, &[("agent", "deploy: {mode: global}, environment: {A: b}"), ("web", free)]);
    assert!(names(&output, "queue") && names(&output, "agent") && !names(&output, "web"), "{output}");
    let output = must(&cluster, &["node", "drain", "node2", "--wait"]);
    assert!(output.contains("has not confirmed the end of its tasks"), "{output}");
    cluster.down();
}

#[test]
fn a_scale_down_waits_for_a_slow_stop_and_a_deploy_names_it() {
    let cluster = cluster(2, 1, &[]);
    let script = r#"trap "" TERM; touch /ready; until [ -e /data/end ]; do sleep 0.1; done"#;
    let slow = format!("volumes: ['rows:/data'], stop_grace_period: 10m, command: [sh, -c, '{script}']");
    let other = ("other", "volumes: ['rows:/data']");
    deploy(&cluster, &[("db", &slow), ("queue", &slow), other]);
    for service in ["shop/db", "shop/queue"] {
        shell(&cluster, service, "until [ -e /ready ]; do sleep 0.1; done");
    }
    let output = deploy(&cluster, &[("db", &slow), ("queue", &format!("{slow}, scale: 0")), other]);
    assert!(output.contains("a task of shop/queue is still stopping on node2"), "{output}");
    assert!(!cluster.stack(&["scale", "shop/db=0", "--timeout", "3s"]).status.success());
    shell(&cluster, "shop/other", "touch /data/end");
    must(&cluster, &["scale", "shop/db=0"]);
    cluster.down();
}

#[test]
fn a_move_fails_if_an_old_copy_on_its_target_cannot_be_removed() {
    let cluster = cluster(3, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['rows:/data']")]);
    shell(&cluster, "shop/db", "echo precious >/data/rows");
    let first = host_of(&cluster, "shop/db");
    let archive = cluster.scratch().join("rows.tar").display().to_string();
    must(&cluster, &["stop", "shop"]);
    must(&cluster, &["volume", "backup", "shop_rows", &archive]);
    must(&cluster, &["volume", "restore", "shop_rows", &archive, "--node", other_worker(&first)]);
    must(&cluster, &["start", "shop"]);
    with_docker(&cluster, &first, "run -d --name holder --network none -v shop_rows:/data busybox:test sleep 9999");
    let output = text(&cluster.stack(&["volume", "move", "shop_rows", "--to", &first]));
    assert!(output.contains("an old copy is in the way") && output.contains("holder"), "{output}");
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows"), "precious");
    cluster.down();
}

#[test]
fn a_move_fails_if_its_task_does_not_start_on_the_target() {
    let cluster = cluster(3, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['rows:/data'], ports: [{target: 80, published: 8315, mode: host}]")]);
    shell(&cluster, "shop/db", "echo precious >/data/rows");
    let target = other_worker(&host_of(&cluster, "shop/db"));
    with_docker(&cluster, target, "run -d -p 8315:80 busybox:test sleep 9999");
    let output = cluster.stack(&["volume", "move", "shop_rows", "--to", target]);
    assert_eq!(output.status.code(), Some(4), "{}", text(&output));
    assert!(text(&output).contains(&format!("fails on {target}")), "{}", text(&output));
    assert!(text(&output).contains("port is already allocated"), "{}", text(&output));
    follow(&cluster, &text(&output), "shows its state;");
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows"), "precious");
    cluster.down();
}

#[test]
fn a_promotion_and_a_restore_fail_if_no_task_can_start_with_the_data() {
    let cluster = failover_cluster(3, 1, &[]);
    let file = project(&cluster, &[("db", "volumes: ['rows:/data']")]);
    let with_standby = fs::read_to_string(&file).unwrap().replace("rows: {}", "rows: {x-stack-standby: {every: 2s}}");
    fs::write(&file, with_standby).unwrap();
    must(&cluster, &["deploy", &file, "--stable", "0s"]);
    shell(&cluster, "shop/db", "echo precious >/data/rows");
    let archive = cluster.scratch().join("rows.tar").display().to_string();
    must(&cluster, &["volume", "backup", "shop_rows", &archive]);
    let (host, standby) = (host_of(&cluster, "shop/db"), wait_for_standby(&cluster, "shop_rows", now()));
    cluster.dev(&["kill", &host]);
    wait_for_readiness(&cluster, &host, "down");
    let pinned = format!("volumes: ['rows:/data'], deploy: {{placement: {{constraints: [node.hostname == {host}]}}}}");
    must(&cluster, &["deploy", &project(&cluster, &[("db", &pinned)]), "--detach"]);
    let (promote, restore) =
        (["volume", "promote", "shop_rows"], ["volume", "restore", "shop_rows", &archive, "--node", "node1"]);
    for (command, node) in [(&promote[..], &*standby), (&restore, "node1")] {
        let output = cluster.stack(command);
        assert_eq!(output.status.code(), Some(4), "{}", text(&output));
        assert!(
            text(&output).contains(&format!("shop_rows is on {node}, but shop/db cannot start")),
            "{}",
            text(&output)
        );
    }
    cluster.down();
}

#[test]
fn a_move_and_a_restore_fail_if_the_task_exits_right_after_its_start() {
    let cluster = cluster(3, 1, &[]);
    let keys =
        "volumes: ['rows:/data'], command: [sh, -c, 'test ! -e /data/poison && touch /ready && exec sleep 9999']";
    let checked =
        format!("{keys}, healthcheck: {{test: [CMD, ls, /ready], interval: 200ms, timeout: 60s, retries: 500}}");
    let (file, to) = (project(&cluster, &[("db", &checked)]), cluster.scratch().join("backups"));
    let backup = format!("rows: {{x-stack-backup: {{schedule: '0 3 1 1 *', to: '{}'}}}}", to.display());
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("rows: {}", &backup)).unwrap();
    must(&cluster, &["deploy", &file, "--stable", "0s"]);
    shell(&cluster, "shop/db", "touch /data/poison");
    must(&cluster, &["backup", "run", "shop_rows"]);
    let target = other_worker(&host_of(&cluster, "shop/db"));
    let fails = |command: &[&str]| {
        let output = cluster.stack(command);
        assert_eq!(output.status.code(), Some(4), "{}", text(&output));
        assert!(text(&output).contains("db.1 fails on"), "{}", text(&output));
    };
    fails(&["backup", "restore", "shop_rows"]);
    must(&cluster, &["deploy", &project(&cluster, &[("db", keys)]), "--detach"]);
    fails(&["volume", "move", "shop_rows", "--to", target, "--stable", "60s"]);
    cluster.down();
}

#[test]
fn a_move_starts_a_service_after_its_dependency() {
    let cluster = cluster(3, 1, &[]);
    let db = "volumes: ['rows:/data'], stop_grace_period: 60s, healthcheck: {test: [CMD, ls, /ready], interval: 200ms, timeout: 60s, retries: 500}, \
        command: [sh, -c, 'sleep 2; trap \"rm /data/up; exit\" TERM; touch /data/up /ready; sleep 9999 & wait']";
    let app = "volumes: ['rows:/data'], depends_on: {db: {condition: service_healthy}}, \
        command: [sh, -c, 'ls /data/up >>/data/seen 2>&1; echo >/started; exec sleep 9999']";
    deploy(&cluster, &[("db", db), ("app", app)]);
    let seen = || shell(&cluster, "shop/app", "until test -e /started; do sleep 0.1; done; cat /data/seen");
    assert_eq!(seen(), "/data/up");
    must(&cluster, &["volume", "move", "shop_rows"]);
    assert_eq!(seen(), "/data/up /data/up");
    cluster.down();
}

#[test]
fn a_drain_fails_if_a_successor_keeps_exiting() {
    let cluster = cluster(3, 1, &[]);
    deploy(
        &cluster,
        &[(
            "db",
            "volumes: ['rows:/data'], command: [sh, -c, 'test ! -e /data/poison && exec sleep 9999; sleep 0.3; exit 3']",
        )],
    );
    shell(&cluster, "shop/db", "touch /data/poison");
    let output = cluster.stack(&["node", "drain", &host_of(&cluster, "shop/db"), "--move-volumes", "--wait"]);
    assert_eq!(output.status.code(), Some(4), "{}", text(&output));
    cluster.down();
}

#[test]
fn a_restore_during_a_move_is_rejected_before_it_changes_anything() {
    let cluster = cluster(3, 1, &[]);
    let script = "trap \"until test -e /data/go; do sleep 0.1; done; exit\" TERM; sleep 9999 & wait";
    let keys = format!("volumes: ['rows:/data'], stop_grace_period: 10m, command: [sh, -c, '{script}']");
    let (file, to) = (project(&cluster, &[("db", &keys)]), cluster.scratch().join("backups"));
    let backup = format!("rows: {{x-stack-backup: {{schedule: '0 3 1 1 *', to: '{}'}}}}", to.display());
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("rows: {}", &backup)).unwrap();
    must(&cluster, &["deploy", &file, "--stable", "0s"]);
    must(&cluster, &["backup", "run", "shop_rows"]);
    shell(&cluster, "shop/db", "echo newer >/data/rows");
    let source = host_of(&cluster, "shop/db");
    must(&cluster, &["volume", "move", "shop_rows", "--detach"]);
    let output = text(&cluster.stack(&["backup", "restore", "shop_rows"]));
    assert!(output.contains(&format!("cancel it: `stack volume move shop_rows --to {source}`")), "{output}");
    fs::write(cluster.host_directory(&source).join("state/volumes/shop_rows/_data/go"), "").unwrap();
    wait_for_volume(&cluster, |volume| volume["nodes"][0] == other_worker(&source));
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows"), "newer");
    cluster.down();
}

#[test]
fn a_task_starts_on_a_full_volume_disk_and_status_names_one_that_cannot() {
    let cluster = cluster(2, 1, &[]);
    let volumes = cluster.host_directory("node2").join("state/volumes");
    let daemon = cluster.host("node2").pid.unwrap().to_string();
    let mount = ["--mount", "--target", &daemon, "mount", "-t", "tmpfs", "-o", "size=4m,mode=711", "tmpfs"];
    assert!(std::process::Command::new("nsenter").args(mount).arg(volumes).status().unwrap().success());
    let db = ("db", "volumes: ['rows:/data']");
    deploy(&cluster, &[db]);
    for _ in 0..2 {
        shell(&cluster, "shop/db", "! head -c 5000000 /dev/zero >>/data/junk");
        cluster.wait("the full disk", || {
            let status = text(&cluster.stack(&["status"]));
            status.contains("critical: the disk of node2 is").then_some(()).ok_or(status)
        });
        must(&cluster, &["restart", "shop", "--timeout", "2m"]);
    }
    must(&cluster, &["deploy", &project(&cluster, &[db, ("new", "volumes: ['renamed:/data']")]), "--detach"]);
    cluster.wait("the problem", || {
        let status = text(&cluster.stack(&["status"]));
        if status.contains("shop/new has 0 of 1 replicas ready") { Ok(()) } else { Err(status) }
    });
    shell(&cluster, "shop/db", "rm /data/junk");
    cluster.wait_ready("shop/new", 1);
    cluster.down();
}

#[test]
fn a_service_that_becomes_global_without_its_data_is_reported() {
    let cluster = failover_cluster(3, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['rows:/data']")]);
    shell(&cluster, "shop/db", "echo precious >/data/rows");
    let host = host_of(&cluster, "shop/db");
    wait_for_volume(&cluster, |volume| volume["only_on"][0] == *host);
    cluster.dev(&["kill", &host]);
    wait_for_readiness(&cluster, &host, "down");
    let output = deploy(&cluster, &[("db", "volumes: ['rows:/data'], deploy: {mode: global}")]);
    assert!(output.contains(&format!("`db` is global, and only {host} has its data in volume shop_rows")), "{output}");
    let status = text(&cluster.stack(&["status"]));
    assert!(status.contains("it has the data of volume shop_rows, which shop/db lacks"), "{status}");
    cluster.down();
}

#[test]
fn a_service_that_is_no_longer_global_is_told_of_its_copies() {
    let cluster = cluster(2, 1, &[]);
    let keys = "volumes: ['rows:/data'], command: [sh, -c, 'hostname >/data/rows; sleep 9999']";
    deploy(&cluster, &[("db", &format!("{keys}, deploy: {{mode: global}}"))]);
    let file = project(&cluster, &[("db", keys)]);
    cluster.wait("the warning", || {
        let output = must(&cluster, &["plan", &file]);
        output.contains("each have their own data in volume shop_rows").then_some(()).ok_or(output)
    });
    cluster.down();
}

#[test]
fn the_run_of_a_job_fails_if_another_client_stops_it() {
    let cluster = cluster(1, 1, &[]);
    let script = "test ! -e /data/ran && touch /data/ran || { touch /data/again; sleep 9999; }";
    deploy(
        &cluster,
        &[(
            "job",
            &format!("volumes: ['rows:/data'], deploy: {{mode: replicated-job}}, command: [sh, -c, '{script}']"),
        )],
    );
    let mut command = cluster.command(&["job", "run", "shop/job"]);
    let run = command.stderr(std::process::Stdio::piped()).spawn().unwrap();
    cluster.wait("the second run", || {
        fs::metadata(cluster.host_directory("node1").join("state/volumes/shop_rows/_data/again"))
    });
    must(&cluster, &["stop", "shop"]);
    let output = run.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(4), "{}", text(&output));
    assert!(text(&output).contains("shop/job was stopped in the meantime"), "{}", text(&output));
    must(&cluster, &["scale", "shop/job=0"]);
    let output = text(&cluster.stack(&["job", "run", "shop/job"]));
    assert!(output.contains("shop/job has not completed: it is scaled to 0"), "{output}");
    cluster.down();
}

#[test]
fn a_restore_warns_of_an_unready_task_while_another_volume_is_lost() {
    let cluster = failover_cluster(3, 1, &[]);
    let app = "volumes: ['rows:/data'], command: [sh, -c, 'test ! -e /data/poison && touch /ready && exec sleep 9999'], \
        healthcheck: {test: [CMD, ls, /ready], interval: 200ms, timeout: 60s, retries: 500}";
    must(&cluster, &["node", "pause", "node3"]);
    deploy(&cluster, &[("app", app), ("db", "volumes: ['renamed:/data']")]);
    must(&cluster, &["node", "activate", "node3"]);
    shell(&cluster, "shop/app", "touch /data/poison");
    let archive = cluster.scratch().join("rows.tar").display().to_string();
    must(&cluster, &["volume", "backup", "shop_rows", &archive]);
    cluster.dev(&["kill", "node2"]);
    wait_for_readiness(&cluster, "node2", "down");
    let output = must(&cluster, &["volume", "restore", "shop_rows", &archive, "--node", "node3"]);
    assert!(output.contains("It may need volume shop_renamed, whose host is down"), "{output}");
    cluster.down();
}

#[test]
fn a_deploy_says_that_another_stack_has_a_backup_schedule() {
    let cluster = cluster(2, 1, &[]);
    let deploy = |stack: &str, directory: &str| {
        let (file, to) = (project(&cluster, &[("db", "volumes: ['rows:/data']")]), cluster.scratch().join(directory));
        let keys =
            format!("rows: {{name: shop_rows, x-stack-backup: {{schedule: '0 3 1 1 *', to: '{}'}}}}", to.display());
        fs::write(&file, fs::read_to_string(&file).unwrap().replace("rows: {}", &keys)).unwrap();
        must(&cluster, &["deploy", &file, "--name", stack, "--stable", "0s"])
    };
    assert!(!deploy("shop", "one").contains("x-stack-backup"));
    let output = deploy("archive", "two");
    assert!(output.contains("only that of the older stack, shop, runs"), "{output}");
    let status = text(&cluster.stack(&["status"]));
    assert!(status.contains("the backup schedule of stack archive for volume shop_rows does not run"), "{status}");
    assert!(!deploy("archive", "one").contains("x-stack-backup"));
    cluster.down();
}

#[test]
fn a_deploy_says_that_readers_or_another_mode_lack_the_data() {
    let cluster = cluster(3, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['rows:/data', '/cache']")]);
    shell(&cluster, "shop/db", "echo precious | tee /data/rows /cache/rows");
    let plan = |keys: &str| must(&cluster, &["plan", &project(&cluster, &[("db", keys)])]);
    let output = plan("volumes: ['rows:/data:ro', '/cache'], deploy: {replicas: 3}");
    assert!(output.contains("the replicas of `db` do not share volume shop_rows"), "{output}");
    wait_for_volume(&cluster, |volume| volume["anonymous"].is_object() && volume["only_on"][0].is_string());
    let output = plan("volumes: ['rows:/data', '/cache'], deploy: {mode: global}");
    assert!(output.contains("`db` no longer mounts its anonymous volume at /cache"), "{output}");

    let file = project(&cluster, &[("db", "volumes: ['renamed:/data', '/cache']")]);
    let bound = "renamed: {driver_opts: {type: none, o: bind, device: /srv/db}}";
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("renamed: {}", bound)).unwrap();
    let output = must(&cluster, &["plan", &file]);
    assert!(output.contains("`stack volume backup shop_rows FILE`, and unpack that with tar in /srv/db"), "{output}");
    cluster.down();
}

#[test]
fn a_file_in_a_written_directory_is_shared_and_another_project_is_told_that_it_is_not() {
    let cluster = cluster(3, 1, &[]);
    for directory in ["data", "other"] {
        fs::create_dir(cluster.scratch().join(directory)).unwrap();
    }
    let _ = cluster.file("data/rows", "shipped\n");
    deploy(&cluster, &[("db", "volumes: ['./data:/data']"), ("web", "volumes: ['./data/rows:/rows:ro']")]);
    shell(&cluster, "shop/db", "echo written >>/data/rows");
    assert_eq!(shell(&cluster, "shop/web", "cat /rows"), "shipped written");

    wait_for_volume(&cluster, |volume| volume["only_on"][0].is_string());
    let other = cluster.file("other/app.yml", "services: {app: {image: 'busybox:test', volumes: ['../data:/data']}}");
    let output = must(&cluster, &["plan", &other]);
    assert!(output.contains("`../data` is not shared with stack shop, whose data is in volume shop_data"), "{output}");
    cluster.down();
}

#[test]
fn the_removal_of_a_service_takes_no_fresh_write_from_an_unchanged_one_in_silence() {
    let cluster = cluster(2, 1, &[]);
    fs::create_dir_all(cluster.scratch().join("data/db")).unwrap();
    let _ = [cluster.file("data/seed", "shipped"), cluster.file("settings", "shipped")];
    let db = ("db", "volumes: ['./data/db:/db', './settings:/settings:ro']");
    let (files, writer) = (("files", "volumes: ['./data:/data']"), ("writer", "volumes: ['./settings:/settings']"));
    deploy(&cluster, &[db, files, writer]);
    shell(&cluster, "shop/db", "touch /db/row");
    let output = text(&cluster.stack(&["deploy", &project(&cluster, &[db, writer])]));
    assert!(output.contains("the data of `./data/db` is in volume shop_data"), "{output}");

    shell(&cluster, "shop/writer", "echo written >/settings");
    let output = deploy(&cluster, &[db, files]);
    assert!(output.contains("`db` gets the file of your project at /settings"), "{output}");
    deploy(&cluster, &[("db", &db.1.replace(":ro", "")), files]);
    assert_eq!(shell(&cluster, "shop/db", "cat /settings; ls /db"), "written row");
    cluster.down();
}

#[test]
fn data_is_carried_over_to_the_host_of_the_new_stack() {
    let cluster = cluster(3, 1, &[]);
    fs::create_dir(cluster.scratch().join("data")).unwrap();
    let _ = cluster.file("data/shipped", "");
    deploy(&cluster, &[("db", "volumes: ['./data:/data']")]);
    shell(&cluster, "shop/db", "echo precious >/data/rows");
    wait_for_volume(&cluster, |volume| volume["only_on"][0].is_string());
    let host = other_worker(&host_of(&cluster, "shop/db"));
    let keys = format!("volumes: ['./data:/data'], deploy: {{placement: {{constraints: [node.hostname == {host}]}}}}");
    let output = must(&cluster, &["deploy", &project(&cluster, &[("db", &keys)]), "--name", "store", "--stable", "0s"]);
    follow(&cluster, &output, "To carry the data over");
    assert_eq!(shell(&cluster, "store/db", "cat /data/rows"), "precious");
    cluster.down();
}

#[test]
fn a_restore_on_another_host_names_the_volumes_that_must_follow() {
    let cluster = cluster(3, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['rows:/data', 'renamed:/files']")]);
    shell(&cluster, "shop/db", "echo precious | tee /data/rows /files/rows");
    let (host, archive) =
        (other_worker(&host_of(&cluster, "shop/db")), cluster.scratch().join("rows.tar").display().to_string());
    must(&cluster, &["stop", "shop"]);
    must(&cluster, &["volume", "backup", "shop_rows", &archive]);
    let output = must(&cluster, &["volume", "restore", "shop_rows", &archive, "--node", host]);
    follow(&cluster, &output, "its services also need volume shop_renamed");
    must(&cluster, &["start", "shop"]);
    assert_eq!(shell(&cluster, "shop/db", "cat /data/rows /files/rows"), "precious precious");
    cluster.down();
}

#[test]
fn a_rollback_names_the_anonymous_volume_that_it_drops() {
    let cluster = cluster(2, 1, &[]);
    deploy(&cluster, &[("db", "volumes: []")]);
    deploy(&cluster, &[("db", "volumes: ['/cache']")]);
    shell(&cluster, "shop/db", "echo precious >/cache/rows");
    wait_for_volume(&cluster, |volume| volume["only_on"][0].is_string());
    let output = must(&cluster, &["rollback", "shop"]);
    assert!(output.contains("DATA WARNING: shop/db no longer mounts its anonymous volume at /cache"), "{output}");
    cluster.down();
}

#[test]
fn a_renamed_project_is_told_of_the_volumes_of_all_replicas() {
    let cluster = cluster(2, 1, &[]);
    let file = project(&cluster, &[("db", "volumes: ['rows:/data'], deploy: {replicas: 2}")]);
    let content = fs::read_to_string(&file).unwrap().replace("rows: {}", "rows: {x-stack-per-replica: true}");
    fs::write(&file, content).unwrap();
    must(&cluster, &["deploy", &file, "--stable", "0s"]);
    cluster.wait("the warning", || {
        let plan = must(&cluster, &["plan", &file, "--name", "store"]);
        plan.contains("its data is in volume shop_rows.1, shop_rows.2").then_some(()).ok_or(plan)
    });
    cluster.down();
}

#[test]
fn the_removal_of_a_host_says_how_to_save_the_volume_of_a_global_service() {
    let cluster = failover_cluster(2, 1, &[]);
    let keys = "volumes: ['rows:/data'], deploy: {mode: global, placement: {constraints: [node.role == worker]}}";
    deploy(&cluster, &[("db", keys)]);
    shell(&cluster, "shop/db", "echo precious >/data/rows");
    must(&cluster, &["node", "drain", "node2", "--wait"]);
    let rejected = text(&cluster.stack(&["node", "rm", "node2"]));
    assert!(rejected.contains("`stack volume backup shop_rows FILE --node node2`"), "{rejected}");
    let archive = cluster.scratch().join("rows.tar");
    must(&cluster, &["volume", "backup", "shop_rows", archive.to_str().unwrap(), "--node", "node2"]);
    assert!(String::from_utf8_lossy(&fs::read(archive).unwrap()).contains("precious"));
    cluster.dev(&["kill", "node2"]);
    wait_for_readiness(&cluster, "node2", "down");
    must(&cluster, &["node", "activate", "node2"]);
    let status = text(&cluster.stack(&["status"]));
    assert!(status.contains("it has its own data of global services in shop_rows"), "{status}");
    assert!(must(&cluster, &["node", "rm", "--force", "node2"]).contains("the only copy of volume shop_rows"));
    cluster.down();
}

#[test]
fn a_mount_or_an_image_that_hides_any_kind_of_storage_is_warned_about() {
    let cluster = cluster(2, 1, &[]);
    fs::create_dir(cluster.scratch().join("image")).unwrap();
    let _ = cluster.file("image/Dockerfile", "FROM busybox:test\nVOLUME /named/inner\n");
    let path = cluster.scratch().join("files").display().to_string();
    let mounts = format!("'rows:/named', /anonymous, '{path}:/path'");
    deploy(&cluster, &[("db", &format!("volumes: [{mounts}]"))]);
    shell(&cluster, "shop/db", "touch /named/row /anonymous/row /path/row");
    wait_for_volume(&cluster, |volume| volume["anonymous"]["path"] == "/anonymous");
    let keys = format!("image: own, build: ./image, volumes: [{mounts}, /anonymous/inner, /path/inner]");
    let output = deploy(&cluster, &[("db", &keys)]);
    for warning in
        ["`VOLUME` at /named/inner, which hides", "mount at /anonymous/inner hides", "mount at /path/inner hides"]
    {
        assert_eq!(output.matches(warning).count(), 1, "{warning}: {output}");
    }
    let output = deploy(&cluster, &[("db", "volumes: ['rows:/named']")]);
    assert!(output.contains(&format!("no longer mounts its data at /path. Its files stay in {path}")), "{output}");
    cluster.down();
}

#[test]
fn read_only_replicas_of_a_written_relative_mount_are_reported_and_get_no_copy() {
    let cluster = cluster(3, 1, &[]);
    fs::create_dir(cluster.scratch().join("data")).unwrap();
    let _ = cluster.file("data/rows", "shipped");
    deploy(&cluster, &[("db", "volumes: ['./data:/data']")]);
    shell(&cluster, "shop/db", "echo written >/data/rows");
    let before = wait_for_volume(&cluster, |volume| volume["bound"].as_object().is_some_and(|bound| !bound.is_empty()));
    let output = deploy(&cluster, &[("db", "volumes: ['./data:/data:ro'], deploy: {replicas: 3}")]);
    assert!(output.contains("has its own data in ./data"), "{output}");
    assert!(must(&cluster, &["status"]).contains("have separate copies of volume shop_data"));
    assert_eq!(wait_for_volume(&cluster, |_| true)["nodes"], before["nodes"]);
    cluster.down();
}

#[test]
fn a_service_that_leaves_a_volume_to_another_is_warned() {
    let cluster = cluster(2, 1, &[]);
    let reader = ("reader", "volumes: ['rows:/data:ro']");
    deploy(&cluster, &[("db", "volumes: ['rows:/data']"), reader]);
    let output = deploy(&cluster, &[("db", "volumes: ['renamed:/data']"), reader]);
    assert!(output.contains("`db` gets volume shop_renamed at /data. Its data stays in volume shop_rows"), "{output}");
    cluster.down();
}

#[test]
fn a_bind_volume_is_restored_on_no_host_and_starts_again_after_a_forget() {
    let cluster = cluster(2, 1, &[]);
    let (file, directory) = (project(&cluster, &[("db", "volumes: ['rows:/data']")]), cluster.scratch().join("files"));
    fs::create_dir(&directory).unwrap();
    let volume = format!("rows: {{driver_opts: {{type: none, o: bind, device: {directory:?}}}}}");
    fs::write(&file, fs::read_to_string(&file).unwrap().replace("rows: {}", &volume)).unwrap();
    must(&cluster, &["deploy", &file, "--stable", "0s"]);
    shell(&cluster, "shop/db", "touch /data/rows");
    must(&cluster, &["stop", "shop"]);
    let output = text(&cluster.stack(&["volume", "restore", "shop_rows", &file, "--node", "node1"]));
    assert!(output.contains("is backed by"), "{output}");
    must(&cluster, &["volume", "forget", "shop_rows"]);
    must(&cluster, &["start", "shop"]);
    assert_eq!(shell(&cluster, "shop/db", "ls /data"), "rows");
    cluster.down();
}

#[test]
fn the_removal_of_a_restored_copy_says_how_to_return_to_the_replaced_one() {
    let cluster = cluster(2, 1, &[]);
    deploy(&cluster, &[("db", "volumes: ['rows:/data']")]);
    let archive = cluster.file("rows.tar", "");
    must(&cluster, &["volume", "backup", "shop_rows", &archive]);
    shell(&cluster, "shop/db", "touch /data/rows");
    must(&cluster, &["stop", "shop"]);
    must(&cluster, &["volume", "restore", "shop_rows", &archive, "--node", "node1"]);
    let output = must(&cluster, &["volume", "rm", "shop_rows", "--node", "node1"]);
    follow(&cluster, &output.replace("FILE", &archive), "now start with an empty volume");
    must(&cluster, &["start", "shop"]);
    assert_eq!(shell(&cluster, "shop/db", "ls /data"), "rows");
    cluster.down();
}

#[test]
fn more_replicas_of_a_host_path_are_warned_about() {
    let cluster = cluster(3, 1, &[]);
    // The scratch directory may be on a tmpfs, which does not count as a local disk.
    let directory = tempfile::tempdir_in("/var/tmp").unwrap();
    let path = directory.path().display();
    let (mount, warning) = (format!("volumes: ['{path}:/data']"), format!("do not share {path}"));
    deploy(&cluster, &[("db", &mount)]);
    let file = project(&cluster, &[("db", &format!("{mount}, deploy: {{replicas: 2}}"))]);
    cluster.wait("the warning", || {
        let plan = text(&cluster.stack(&["plan", &file]));
        plan.contains(&warning).then_some(()).ok_or(plan)
    });
    assert!(must(&cluster, &["scale", "shop/db=2", "--detach"]).contains(&warning));
    cluster.down();
}

#[test]
fn a_docker_client_keeps_the_settings_of_a_volume_in_a_rollback_and_a_rename() {
    let cluster = cluster(2, 1, &[]);
    let file = |service: &str, volume: &str| {
        let keys = format!(
            "image: 'busybox:test', command: [sleep, '9999'], stop_grace_period: 0s, volumes: ['{volume}:/data']"
        );
        let settings = "x-stack-per-replica: true, x-stack-standby: {every: 1s}";
        cluster.file(
            "app.yml",
            &format!("version: '3.8'\nservices: {{{service}: {{{keys}}}}}\nvolumes: {{{volume}: {{{settings}}}}}"),
        )
    };
    for volume in ["rows", "other"] {
        must(&cluster, &["deploy", "-n", "shop", &file("db", volume), "--stable", "0s"]);
        shell(&cluster, "shop/db", &format!("echo {volume} >/data/name"));
    }
    with_docker(&cluster, "node1", "service rollback --detach shop_db");
    with_docker(
        &cluster,
        "node1",
        &format!("stack deploy --resolve-image never --prune -c {} shop", file("renamed", "rows")),
    );
    assert_eq!(shell(&cluster, "shop/renamed", "cat /data/name"), "rows");
    wait_for_standby(&cluster, "shop_rows.1", now());

    // The requests of that command, if the stack and its network end between them.
    must(&cluster, &["deploy", "-n", "shop", &file("renamed", "rows"), "--stable", "0s"]);
    with_docker(&cluster, "node1", "service rm shop_renamed");
    cluster.wait("the end of the network", || {
        let networks = with_docker(&cluster, "node1", "network ls");
        (!networks.contains("shop_default")).then_some(()).ok_or(networks)
    });
    let service = serde_json::json!({
        "Name": "shop_db",
        "Labels": {"com.docker.stack.namespace": "shop"},
        "TaskTemplate": {"ContainerSpec": {"Image": "busybox:test", "Args": ["sleep", "9999"]}, "Networks": [{"Target": "shop_default"}]},
    });
    let mut curl = std::process::Command::new("curl");
    curl.args([
        "-sS",
        "--fail-with-body",
        "--unix-socket",
        cluster.host("node1").docker_host.trim_start_matches("unix://"),
    ]);
    curl.args(["-H", "Content-Type: application/json", "-d", &service.to_string(), "http://docker/services/create"]);
    let output = curl.output().unwrap();
    assert!(output.status.success(), "{}", text(&output));
    cluster.wait_ready("shop/db", 1);
    cluster.down();
}

#[test]
fn a_rename_names_the_stranded_anonymous_volume_of_its_service() {
    let cluster = failover_cluster(3, 1, &[]);
    deploy(&cluster, &[("db", "volumes: [/data]")]);
    shell(&cluster, "shop/db", "touch /data/row");
    let volume = wait_for_volume(&cluster, |volume| volume["anonymous"]["path"] == "/data");
    cluster.dev(&["kill", &host_of(&cluster, "shop/db")]);
    let warning = format!("volume {} has earlier data of `db` at /data", volume["name"].as_str().unwrap());
    let file = project(&cluster, &[("renamed", "volumes: [/data]")]);
    cluster.wait("the warning", || {
        let plan = text(&cluster.stack(&["plan", &file]));
        plan.contains(&warning).then_some(()).ok_or(plan)
    });
    cluster.down();
}

#[test]
fn the_volumes_that_a_rename_by_a_docker_client_detaches_are_reported_and_not_pruned() {
    let cluster = cluster(1, 1, &[]);
    let deploy = |name: &str| {
        let keys = "image: 'busybox:test', command: [sleep, '9999'], stop_grace_period: 0s";
        let services = format!("{{{name}: {{{keys}, volumes: ['{name}:/named', /anonymous]}}}}");
        let file = cluster.file("app.yml", &format!("version: '3.8'\nservices: {services}\nvolumes: {{{name}: {{}}}}"));
        with_docker(&cluster, "node1", &format!("stack deploy --resolve-image never --prune -c {file} shop"));
        cluster.wait_ready(&format!("shop/{name}"), 1);
    };
    let wait_for_problems = |count: usize| {
        cluster.wait("the problems", || {
            let status = must(&cluster, &["status"]);
            (status.matches("shop/third runs without volume").count() == count).then_some(()).ok_or(status)
        });
    };
    deploy("first");
    shell(&cluster, "shop/first", "touch /named/row /anonymous/row");
    let anonymous = wait_for_volume(&cluster, |volume| volume["anonymous"]["path"] == "/anonymous");
    deploy("second");
    deploy("third");
    wait_for_problems(2);
    with_docker(&cluster, "node1", "volume prune --all --force");
    for name in ["shop_first", anonymous["name"].as_str().unwrap()] {
        assert!(with_docker(&cluster, "node1", "volume ls").contains(name));
        must(&cluster, &["volume", "rm", name]);
    }
    wait_for_problems(0);
    cluster.down();
}

#[test]
fn a_second_writer_is_rejected_in_a_partial_rename_and_warned_about_in_a_scale_up() {
    let cluster = cluster(1, 1, &[]);
    let file = |name: &str, more: &str| {
        let keys = format!(
            "image: 'busybox:test', command: [sleep, '9999'], stop_grace_period: 0s, volumes: ['rows:/data'{more}]"
        );
        cluster.file("app.yml", &format!("version: '3.8'\nservices: {{{name}: {{{keys}}}}}\nvolumes: {{rows: {{}}}}"))
    };
    let deploy_with_docker = |file: &str| {
        text(&docker(&cluster, "node1", &["stack", "deploy", "--resolve-image", "never", "-c", file, "shop"]))
    };
    must(&cluster, &["deploy", "-n", "shop", &file("db", ", /anonymous"), "--stable", "10s"]);
    let output = text(&cluster.stack(&["deploy", "-n", "shop", &file("new", ""), "--service", "new"]));
    assert!(output.contains("while shop/db still does"), "{output}");
    shell(&cluster, "shop/db", "touch /anonymous/row");
    wait_for_volume(&cluster, |volume| volume["anonymous"]["path"] == "/anonymous");
    for (name, expected) in [("db", "no longer mounts /anonymous"), ("new", "deploy with `--prune`")] {
        let output = deploy_with_docker(&file(name, ""));
        assert!(output.contains(expected), "{output}");
    }
    assert!(must(&cluster, &["scale", "shop/db=2", "--detach"]).contains("write to the same files at /data"));
    cluster.down();
}
