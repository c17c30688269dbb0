//! A synchronous volume is a volume like any other.

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use stack_testenv::namespaced::text;

use super::hosts::signal;
use super::{ROUNDS, SYNC, Service, Site};
use crate::commands::{on, on_ok};
use crate::standalone::docker;

/// A second service of the storage group, which depends on the first and has no restart policy.
fn with_reader(file: &mut Value) {
    file["services"]["reader"] = json!({
        "image": "busybox:test",
        "init": true,
        "command": ["sleep", "1000000"],
        "volumes": ["orders:/data:ro"],
        "depends_on": ["orders"],
        "deploy": {"restart_policy": {"condition": "none"}, "update_config": {"monitor": "1s"}},
    });
}

fn exec(site: &Site, service: &str, script: &str) -> String {
    site.cluster.stack_ok(&["exec", service, "--", "sh", "-c", script]).trim().to_owned()
}

#[test]
fn a_release_that_changes_the_group_of_a_volume_ends_with_it_in_sync() {
    let (site, service) = (Site::up(3, &[]), Service::file("orders", SYNC));
    let with_uploads = |file: &mut Value| {
        file["volumes"]["uploads"] = file["volumes"]["orders"].clone();
        file["services"]["orders"]["volumes"].as_array_mut().unwrap().push(json!("uploads:/uploads"));
    };
    site.deploy(std::slice::from_ref(&service), with_uploads);
    let [holder, standby] = site.wait_until_armed(&service);
    site.deploy(std::slice::from_ref(&service), |_| ());
    site.cluster.dev(&["kill", &holder]);
    site.wait_for_commit(&service, |host| host == standby);
    assert_eq!(site.audit(&service, &[]), Ok(()));
    site.cluster.down();
}

#[test]
fn a_growth_that_a_standalone_container_blocks_stops_no_task() {
    stack_testenv::require(&["docker"]);
    let (site, service) = (Site::calm(3), Service::file("orders", SYNC));
    site.deploy(std::slice::from_ref(&service), |_| ());
    let [holder, _] = site.wait_until_armed(&service);
    let task = site.cluster.tasks("shop/orders").remove(0);
    let words = [
        "run",
        "-d",
        "--name",
        "reader",
        "-v",
        "shop_orders:/data:ro",
        task["image"].as_str().unwrap(),
        "sleep",
        "999",
    ];
    assert!(docker(&site.cluster, &holder, &words).status.success());
    let larger = [Service::file("orders", r#"{"failover": "auto", "mode": "sync", "size": "384M"}"#)];
    let failed = site.cluster.stack(&["deploy", "--timeout", "2m", &site.stack_file(&larger, |_| ())]);
    assert!(!failed.status.success() && text(&failed).contains("container reader uses it"), "{}", text(&failed));
    assert!(text(&failed).contains("has no standby copy from its growth"), "{}", text(&failed));
    assert_eq!(site.cluster.wait_ready("shop/orders", 1)[0]["id"], task["id"]);

    assert!(docker(&site.cluster, &holder, &["rm", "-f", "reader"]).status.success());
    site.cluster.stack_ok(&["deploy", "--force", "--timeout", "5m", &site.stack_file(&larger, |_| ())]);
    site.wait_until_armed(&service);
    site.cluster.down();
}

#[test]
fn a_volume_converts_in_both_directions_and_grows() {
    let site = Site::calm(3);
    let deploy = |standby| {
        let service = Service::file("orders", standby);
        site.deploy(std::slice::from_ref(&service), with_reader);
        site.wait_for_commit(&service, |_| true);
        assert_eq!(site.audit(&service, &[]), Ok(()));
        service
    };
    let look = |service| exec(&site, service, "cd /data; stat -c '%n %u %a %h' . private; readlink link; md5sum large");
    let mebibytes = || exec(&site, "shop/orders", "df -Pm /data | awk 'END {print $2}'").parse::<u64>().unwrap();
    deploy("null");
    exec(
        &site,
        "shop/orders",
        "cd /data; chown 7 .; touch private; chmod 600 private; ln private other; ln -s rows link; head -c 130m /dev/zero | tr '\\0' x >large",
    );
    let before = look("shop/orders");

    // The old task goes on while the files do not fit.
    let small = Service::file("orders", r#"{"mode": "sync", "size": "128M"}"#);
    let task = site.cluster.wait_ready("shop/orders", 1)[0]["id"].clone();
    site.cluster.stack_ok(&["deploy", "--detach", &site.stack_file(&[small], with_reader)]);
    site.cluster.wait("the reason", || {
        let tasks = text(&site.cluster.stack(&["ps", "shop"]));
        tasks.contains("do not fit into its `size` of 128 MiB").then_some(()).ok_or(tasks)
    });
    assert_eq!(site.cluster.wait_ready("shop/orders", 1)[0]["id"], task);

    let service = deploy(SYNC);
    assert!((200..256).contains(&mebibytes()) && look("shop/reader") == before);
    assert_eq!(exec(&site, "shop/orders", "ls -A /data | xargs"), "large link other private rows");
    assert!(site.volume(&service)["size_bytes"].as_u64() > Some(130 << 20));
    site.wait_until_armed(&service);

    deploy(r#"{"failover": "auto", "mode": "sync", "size": "500M"}"#);
    assert!((450..512).contains(&mebibytes()));
    exec(&site, "shop/orders", "head -c 150m /dev/zero >/data/more && rm /data/more");
    let [_, standby] = site.wait_until_armed(&service);
    site.cluster.stack_ok(&["volume", "failover", "shop_orders"]);
    assert!(site.wait_for_commit(&service, |_| true) == standby && mebibytes() > 450 && look("shop/reader") == before);

    let service = deploy(ROUNDS);
    assert!(mebibytes() > 512 && look("shop/reader") == before);
    let [_, standby] = site.wait_until_armed(&service);
    let replica = site.cluster.host_directory(&standby).join("state/volumes/.replicas/shop_orders");
    site.cluster.wait("the end of the replica", || if replica.exists() { Err(site.volume(&service)) } else { Ok(()) });
    site.cluster.down();
}

#[test]
fn backups_restores_moves_and_copies_work_on_a_mirrored_volume() {
    let (site, service) = (
        Site::calm(3),
        Service::file(
            "orders",
            r#"{"failover": "auto", "mode": "sync", "size": "128M", "max_loss": "1m", "every": "2s"}"#,
        ),
    );
    let cluster = &site.cluster;
    // The other volume of the task is copied in rounds, and goes with it.
    site.deploy(std::slice::from_ref(&service), |file| {
        file["volumes"]["log"] = json!({});
        file["services"]["orders"]["volumes"].as_array_mut().unwrap().push(json!("log:/log"));
    });
    let [holder, standby] = site.wait_until_armed(&service);
    cluster.stack_ok(&["cp", &cluster.file("note", "first"), "shop/orders:/data/note"]);
    exec(&site, "shop/orders", "echo beside >/log/note");
    let backup = cluster.scratch().join("orders.tar").display().to_string();
    cluster.stack_ok(&["volume", "backup", "shop_orders", &backup]);

    let third = ["node1", "node2", "node3"].into_iter().find(|host| ![&*holder, &*standby].contains(host)).unwrap();
    cluster.stack_ok(&["volume", "move", "shop_orders", "--to", third]);
    assert_eq!(site.wait_for_commit(&service, |_| true), third);
    assert_eq!(
        (site.audit(&service, &[]), &*exec(&site, "shop/orders", "cat /log/note; echo second >/data/note")),
        (Ok(()), "beside")
    );

    site.wait_until_armed(&service);
    cluster.stack_ok(&["stop", "shop/orders"]);
    cluster.stack_ok(&["volume", "restore", "shop_orders", &backup]);
    let large = cluster.scratch().join("large.tar").display().to_string();
    let pack = format!("cd {} && yes | head -c 140M >large && tar cf {large} large", cluster.scratch().display());
    assert!(std::process::Command::new("sh").args(["-c", &pack]).status().unwrap().success());
    let rejected = cluster.stack(&["volume", "restore", "shop_orders", &large]);
    assert!(!rejected.status.success() && text(&rejected).contains("fit into the 128 MiB"), "{}", text(&rejected));
    assert!(cluster.host_directory(third).join("state/volumes/shop_orders/image").exists(), "also without a task");
    cluster.stack_ok(&["start", "shop/orders"]);
    site.cluster.wait("the mirror", || {
        Some(site.volume(&service)).filter(|volume| volume["standby"]["in_sync"] == true).ok_or(())
    });
    site.wait_until_armed(&service);
    cluster.stack_ok(&["volume", "failover", "shop_orders"]);
    assert_eq!(exec(&site, "shop/orders", "cat /data/note"), "first");

    let [_, standby] = site.wait_until_armed(&service);
    cluster.stack_ok(&["stop", "shop/orders"]);
    let log = cluster.scratch().join("log.tar").display().to_string();
    cluster.stack_ok(&["volume", "backup", "shop_log", &log]);
    cluster.stack_ok(&["volume", "restore", "shop_log", &log, "--node", &standby]);
    cluster.stack_ok(&["volume", "restore", "shop_orders", &backup, "--node", &standby]);
    assert_eq!(site.wait_until_armed(&service)[0], standby, "a restore on another host needs no task either");
    cluster.stack_ok(&["start", "shop/orders"]);
    assert_eq!(exec(&site, "shop/orders", "cat /data/note"), "first");

    cluster.stack_ok(&["rm", "shop"]);
    cluster.wait("the end of all mirrors and images", || {
        let _ = cluster.stack(&["volume", "prune", "--yes"]);
        for volume in cluster.json(&["volume", "ls"]).as_array().unwrap() {
            let _ = cluster.stack(&["volume", "rm", volume["name"].as_str().unwrap()]);
        }
        let left = ["node1", "node2", "node3"].map(|host| site.processes(host, &["stack-mirror"])).concat();
        if left.is_empty() { Ok(()) } else { Err(text(&cluster.stack(&["volume", "ls"]))) }
    });
    site.cluster.down();
}

#[test]
fn a_mirror_has_bounded_memory_and_resends_only_changes() {
    let (site, service) = (Site::calm(3), Service::file("orders", SYNC));
    site.deploy(std::slice::from_ref(&service), |file| file["services"]["orders"]["mem_limit"] = json!("32m"));
    let [holder, standby] = site.wait_until_armed(&service);
    let peak_kibibytes = || {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", site.processes(&holder, &["stack-mirror"])[0])).unwrap();
        status
            .lines()
            .find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok())
            .unwrap()
    };
    let resent = || {
        let log = std::fs::read_to_string(site.cluster.host_directory(&holder).join("log/stackd.log")).unwrap();
        let last = log.lines().rfind(|line| line.contains("mode=Mirrored")).unwrap();
        last.split_once("resent_bytes=").unwrap().1.split(' ').next().unwrap().parse::<u64>().unwrap()
    };
    let before = peak_kibibytes();

    // The writer's memory limit forces writeback, and the replica takes nothing.
    let replica = site.processes(&standby, &["stack-mirror"]);
    signal(&replica, Signal::SIGSTOP);
    exec(&site, "shop/orders", "head -c 120m /dev/urandom >/data/large && sync /data/large");
    assert!(peak_kibibytes() < before + (24 << 10), "{} KiB after {before}", peak_kibibytes());
    site.wait_until_armed(&service);

    let sent = resent();
    site.cluster.dev(&["partition", &standby]);
    exec(&site, "shop/orders", "head -c 1m /dev/urandom >/data/small && sync /data/small");
    site.cluster.dev(&["heal", &standby]);
    site.wait_until_armed(&service);
    assert!((1 << 20..16 << 20).contains(&(resent() - sent)), "{} bytes", resent() - sent);

    let sums = exec(&site, "shop/orders", "md5sum /data/large /data/small");
    site.cluster.stack_ok(&["volume", "failover", "shop_orders"]);
    assert_eq!(exec(&site, "shop/orders", "md5sum /data/large /data/small"), sums);

    let [_, drained] = site.wait_until_armed(&service);
    site.cluster.stack_ok(&["node", "drain", &drained, "--wait"]);
    let standby = &site.volume(&service)["standby"];
    assert!(standby["in_sync"] == true && standby["node"] != drained, "{standby}");
    site.cluster.down();
}

#[test]
fn a_host_that_shuts_down_hands_its_volumes_over_without_loss() {
    let slow = r#"{"failover": "auto", "max_loss": "2h", "every": "1h"}"#;
    let (site, service) = (Site::calm(3), Service::file("rows", slow));
    site.deploy(std::slice::from_ref(&service), |_| ());
    let [holder, standby] = site.wait_until_armed(&service);
    let systemctl = site.switches.path().join("systemctl");
    std::fs::write(&systemctl, "#!/bin/sh\necho stopping\n").unwrap();
    std::fs::set_permissions(systemctl, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let environment = "PATH=$here:$PATH\nmount -t tmpfs run /run && mkdir -p /run/systemd/system\n";
    std::fs::write(site.switches.path().join("environment"), environment).unwrap();
    site.cluster.dev(&["restart", &holder, "--daemon"]);
    site.wait_until_armed(&service);
    site.wait_for_commit(&service, |host| host == holder);

    signal(&site.processes(&holder, &["stackd"]), Signal::SIGTERM);
    site.wait_for_commit(&service, |host| host == standby);
    assert_eq!(site.audit(&service, &[]), Ok(()));
    site.cluster.down();
}

#[test]
fn a_failover_outlasts_the_removal_of_a_stack_whose_host_has_just_died() {
    let (site, service) = (Site::up(5, &["--set", "node_timeout=8s"]), Service::file("orders", SYNC));
    let file = site.stack_file(std::slice::from_ref(&service), |file| {
        file["services"]["orders"]["deploy"]["placement"] = json!({"constraints": ["node.role == worker"]});
    });
    site.cluster.stack_ok(&["deploy", &file]);
    let [holder, standby] = site.wait_until_armed(&service);
    site.cluster.dev(&["kill", &holder]);
    site.cluster.stack_ok(&["rm", "shop", "--detach"]);
    site.wait_for_status(&format!("{holder} is down"));
    site.cluster.wait("the deploy", || {
        let output = site.cluster.stack(&["deploy", "--detach", &file]);
        output.status.success().then_some(()).ok_or_else(|| text(&output))
    });
    site.wait_for_commit(&service, |host| host == standby);
    assert_eq!(site.audit(&service, &[]), Ok(()));
    site.cluster.down();
}

#[test]
fn a_synchronous_volume_that_fills_up_is_a_problem_until_it_grows() {
    stack_testenv::require(&["docker"]);
    let site = Site::calm(3);
    let small = Service::file("orders", r#"{"failover": "auto", "mode": "sync", "size": "128M"}"#);
    site.deploy(std::slice::from_ref(&small), |_| {});
    let by_docker = docker(&site.cluster, "node1", &["service", "scale", "--detach", "shop_orders=2"]);
    for scaled in [site.cluster.stack(&["scale", "shop/orders=2"]), by_docker] {
        assert!(text(&scaled).contains("would start with empty copies"), "{}", text(&scaled));
    }
    site.wait_until_armed(&small);
    let image = site.cluster.json(&["ps"])[0]["image"].as_str().unwrap().to_owned();
    let mounts = ["--mount", "src=shop_orders,dst=/data", "--mount", "src=scratch,dst=/scratch"];
    let tool = docker(&site.cluster, "node1", &[&["service", "create", "-d"], &mounts[..], &[&image]].concat());
    let update = ["service", "update", "-d", "--mount-add", "src=scratch,dst=/scratch", "shop_orders"];
    for output in [tool, docker(&site.cluster, "node1", &update)] {
        assert!(text(&output).contains("shop_orders would not fail over"), "{}", text(&output));
    }
    exec(&site, "shop/orders", "fallocate -l $(df -k /data | awk 'END { print $4 - 4096 }')K /data/ballast");
    site.wait_for_status("raise the `size`");
    site.deploy(&[Service::file("orders", SYNC)], |_| {});
    site.cluster.wait("the end of the problem", || {
        Some(text(&site.cluster.stack(&["status"]))).filter(|status| status.contains("% full")).map_or(Ok(()), Err)
    });
    site.cluster.down();
}

#[test]
fn a_holder_is_removed_only_after_its_failover_and_sets_its_data_aside_when_it_joins_again() {
    let (site, service) = (Site::up(5, &[]), Service::file("orders", SYNC));
    let cluster = &site.cluster;
    site.deploy(std::slice::from_ref(&service), |file| {
        file["services"]["orders"]["deploy"]["placement"] = json!({"constraints": ["node.role == worker"]});
    });
    let [holder, standby] = site.wait_until_armed(&service);
    let remove = || cluster.stack(&["node", "rm", "--force", &holder]);
    assert!(text(&remove()).contains("stack volume failover shop_orders"));
    cluster.dev(&["kill", &holder]);
    // As a script would that replaces dead hosts.
    cluster.wait("the removal", || Some(remove()).filter(|output| output.status.success()).ok_or(()));
    site.wait_for_commit(&service, |host| host == standby);
    cluster.dev(&["restart", &holder]);
    on_ok(cluster, &holder, &["cluster", "leave", "--force"]);
    let token = cluster.file("token", &cluster.stack_ok(&["cluster", "token", "worker", "--quiet"]));
    let address = format!("{}:4600", cluster.host("node1").address);
    on_ok(cluster, &holder, &["cluster", "join", "--token-file", &token, &address]);

    assert_eq!(site.wait_until_armed(&service), [standby, holder]);
    cluster.wait("the renamed copy", || {
        let listed = cluster.stack_ok(&["volume", "ls"]);
        listed.contains("shop_orders.superseded-").then_some(()).ok_or(listed)
    });
    let status = text(&cluster.stack(&["status"]));
    assert!(!status.contains("restore"), "{status}");
    assert_eq!(site.audit(&service, &[]), Ok(()));
    site.cluster.down();
}

#[test]
fn a_holder_that_boots_before_its_cluster_stays_usable_and_continues() {
    stack_testenv::require(&["docker"]);
    let (site, service) = (Site::up(3, &[]), Service::file("orders", SYNC));
    let (cluster, hosts) = (&site.cluster, ["node1", "node2", "node3"]);
    site.deploy(std::slice::from_ref(&service), |_| ());
    let [holder, _] = site.wait_until_armed(&service);
    let others = || hosts.into_iter().filter(|host| *host != holder);
    others().chain([&*holder]).for_each(|host| _ = cluster.dev(&["kill", host]));
    cluster.dev(&["restart", &holder]);
    cluster.wait("the mirror", || site.processes(&holder, &["stack-mirror"]).pop().ok_or(()));
    let listed = docker(cluster, &holder, &["volume", "ls"]);
    assert!(text(&listed).contains("shop_orders"), "also while it is not mounted: {}", text(&listed));
    cluster.dev(&["restart", &holder, "--daemon"]);

    others().for_each(|host| _ = cluster.dev(&["restart", host]));
    site.wait_for_commit(&service, |_| true);
    assert_eq!(site.audit(&service, &[]), Ok(()));
    site.cluster.down();
}

#[test]
fn a_docker_client_on_a_former_holder_neither_gets_an_empty_volume_nor_prunes_the_superseded_one() {
    use_docker_on_a_former_holder("kill", "restart");
}

#[test]
fn a_restart_policy_writes_to_no_superseded_volume_after_a_partition() {
    use_docker_on_a_former_holder("partition", "heal");
}

#[test]
fn a_docker_service_leaves_the_volume_of_a_stopped_stack_synchronous() {
    stack_testenv::require(&["docker"]);
    let (site, service) = (Site::calm(3), Service::file("orders", SYNC));
    site.deploy(std::slice::from_ref(&service), |_| ());
    let [holder, _] = site.wait_until_armed(&service);
    let image = site.cluster.tasks("shop/orders")[0]["image"].as_str().unwrap().to_owned();
    site.cluster.stack_ok(&["stop", "shop"]);
    let words = format!(
        "service create -d --no-resolve-image --name side --init --mount src=shop_orders,dst=/data {image} sleep 999"
    );
    let created = docker(&site.cluster, &holder, &words.split(' ').collect::<Vec<_>>());
    assert!(created.status.success(), "{}", text(&created));
    site.cluster.wait_ready("side/side", 1);
    assert!(site.cluster.host_directory(&holder).join("state/volumes/shop_orders/image").exists());
    site.wait_until_armed(&service);
    site.cluster.down();
}

fn use_docker_on_a_former_holder(loss: &str, remedy: &str) {
    stack_testenv::require(&["docker"]);
    let (site, service) = (Site::up(3, &[]), Service::file("orders", SYNC));
    site.deploy(std::slice::from_ref(&service), |_| ());
    let [holder, standby] = site.wait_until_armed(&service);
    let on_holder = |words: &[&str]| docker(&site.cluster, &holder, words);
    let image = site.cluster.tasks("shop/orders")[0]["image"].as_str().unwrap().to_owned();
    let ran = on_holder(&["run", "--name", "side", "-v", "shop_orders:/data", &image, "true"]);
    assert!(ran.status.success(), "{}", text(&ran));
    let always =
        ["run", "-d", "--name", "always", "--restart", "always", "-v", "shop_orders:/data", &image, "sleep", "999"];
    assert!(on_holder(&always).status.success());
    let stray = text(&docker(&site.cluster, &standby, &["run", "--rm", "-v", "shop_orders:/data", &image, "true"]));
    assert!(stray.contains("would block its failover"), "{stray}");
    assert!(
        on_holder(&["run", "-d", "--name", "paused", "-v", "shop_orders:/data", &image, "sleep", "999"])
            .status
            .success()
    );
    assert!(on_holder(&["pause", "paused"]).status.success());
    let global =
        format!("service create -d --no-resolve-image --mode global --mount src=shop_orders,dst=/data {image}");
    let rejected = text(&on_holder(&global.split(' ').collect::<Vec<_>>()));
    assert!(rejected.contains("is global and mounts it on every host"), "{rejected}");
    site.cluster.dev(&[loss, &holder]);
    site.wait_for_commit(&service, |host| host == standby);
    if loss == "partition" {
        let copied = text(&on_holder(&["cp", &site.cluster.file("late", "late"), "always:/data/late"]));
        assert!(copied.contains("is waiting for a lease"), "{copied}");
        let resumed = text(&on_holder(&["unpause", "paused"]));
        assert!(resumed.contains("is waiting for a lease"), "{resumed}");
    }
    site.cluster.dev(&[remedy, &holder]);
    let volumes = || String::from_utf8_lossy(&on_holder(&["volume", "ls", "-q"]).stdout).into_owned();
    let before = site.cluster.wait("the superseded data", || {
        Some(volumes()).filter(|names| names.contains("shop_orders.superseded-")).ok_or(())
    });

    site.cluster.wait("a rejected restart", || {
        let state = text(&on_holder(&["inspect", "-f", "{{json .State}}", "always"]));
        state.contains("continues on another host").then_some(()).ok_or(state)
    });
    let run = ["run", "--rm", "-v", "shop_orders:/data", &image, "true"];
    let start = ["start", "side"];
    for words in [&start[..], &start, &["cp", "side:/data", "-"], &run, &["volume", "create", "shop_orders"]] {
        let output = on_holder(words);
        assert!(!output.status.success() && text(&output).contains("continues on another host"), "{}", text(&output));
    }
    assert!(text(&on_holder(&["inspect", "-f", "{{.State.Status}}", "side"])).contains("exited"));
    assert!(on_holder(&["volume", "prune", "-af"]).status.success());
    let of_orders = |names: &str| names.matches("shop_orders").count();
    assert_eq!((of_orders(&before), of_orders(&volumes())), (1, 1));
    assert!(volumes().contains("shop_orders.superseded-"));

    site.cluster.wait("the prune", || {
        site.cluster.stack_ok(&["volume", "prune", "--yes"]);
        Some(volumes()).filter(|names| of_orders(names) == 0).ok_or(())
    });
    let started = text(&on_holder(&start));
    assert!(started.contains("is no longer on this host"), "{started}");
    site.cluster.down();
}

#[test]
fn a_failed_conversion_leaves_the_rounds_which_also_outlast_a_dead_daemon() {
    let site = Site::up(5, &["--set", "slow_node_timeout=30s"]);
    let rounds = Service::file("rows", r#"{"failover": "auto", "max_loss": "25s", "every": "1s"}"#);
    let on_workers = |file: &mut Value| {
        file["services"]["rows"]["deploy"]["placement"] = json!({"constraints": ["node.role == worker"]});
    };
    site.deploy(std::slice::from_ref(&rounds), on_workers);
    exec(&site, "shop/rows", "yes | head -c 130m >/data/large");
    let small = Service::file("rows", r#"{"failover": "auto", "mode": "sync", "size": "128M"}"#);
    let failed = site.cluster.stack(&["deploy", &site.stack_file(&[small], on_workers)]);
    assert!(!failed.status.success() && text(&failed).contains("do not fit"), "{}", text(&failed));

    // Until a round has all of the large file, the next one may be late.
    let taken_at = || site.volume(&rounds)["standby"]["taken_at"].clone();
    for _ in 0..2 {
        let before = taken_at();
        site.cluster.wait("a round", || Some(taken_at()).filter(|now| !now.is_null() && *now != before).ok_or(()));
    }
    let [holder, standby] = site.wait_until_armed(&rounds);
    site.cluster.dev(&["kill", &holder, "--daemon"]);
    site.wait_for_commit(&rounds, |host| host == standby);
    site.cluster.down();
}

#[test]
fn a_truncated_replica_is_rebuilt_and_continues_alone_after_the_loss_of_both_hosts() {
    let (site, service) = (Site::up(5, &[]), Service::file("orders", SYNC));
    site.deploy(std::slice::from_ref(&service), |file| {
        file["services"]["orders"]["deploy"]["placement"] = json!({"constraints": ["node.role == worker"]});
    });
    let [holder, standby] = site.wait_until_armed(&service);
    let image = site.cluster.host_directory(&standby).join("state/volumes/.replicas/shop_orders/image");
    std::fs::File::options().write(true).open(&image).unwrap().set_len(0).unwrap();
    site.cluster
        .wait("a new replica", || Some(image.metadata().unwrap().len()).filter(|size| *size == 256 << 20).ok_or(()));
    site.wait_for_commit(&service, |_| true);
    site.wait_until_armed(&service);

    // Both fall silent at once, and either may be declared down first.
    signal(&[&standby, &holder].map(|host| site.processes(host, &["stackd"])).concat(), Signal::SIGKILL);
    for host in [&holder, &standby] {
        site.cluster.dev(&["kill", host]);
    }
    site.wait_for_status("does not fail over");
    site.cluster.dev(&["restart", &standby]);
    site.wait_for_commit(&service, |host| host == standby);
    assert_eq!(site.audit(&service, &[]), Ok(()));
    site.cluster.down();
}

#[test]
fn a_cluster_that_is_restored_on_a_former_holder_continues_with_the_newer_replica() {
    let (site, service) = (Site::up(3, &[]), Service::file("orders", SYNC));
    let cluster = &site.cluster;
    // On three hosts, the removal promotes the copies of these too, by the same command.
    let others = [Service::file("second", SYNC), Service::file("third", SYNC)];
    site.deploy(&[std::slice::from_ref(&service), &others].concat(), |_| ());
    others.iter().for_each(|other| drop(site.wait_until_armed(other)));
    let [former, promoted] = site.wait_until_armed(&service);
    let (backup, key) =
        (cluster.scratch().join("cluster.age").display().to_string(), cluster.file("key", "a long passphrase"));
    cluster.stack_ok(&["cluster", "backup", &backup, "--images", "--passphrase-file", &key]);
    cluster.dev(&["kill", &former]);
    site.wait_for_commit(&service, |host| host == promoted);
    let [_, third] = site.wait_until_armed(&service);
    for other in &others {
        site.wait_for_commit(other, |host| host != former);
        site.wait_until_armed(other);
    }
    exec(&site, "shop/orders", "echo newer >/data/note && sync /data/note /data");
    for host in [&promoted, &third] {
        cluster.dev(&["kill", host]);
    }

    cluster.dev(&["restart", &former]);
    on_ok(cluster, &former, &["cluster", "leave", "--force"]);
    on_ok(cluster, &former, &["cluster", "restore", &backup, "--passphrase-file", &key]);
    cluster.dev(&["restart", &third]);
    let token = cluster.file("token", &on_ok(cluster, &former, &["cluster", "token", "controller", "--quiet"]));
    let address = format!("{}:4600", cluster.host(&former).address);
    on_ok(cluster, &third, &["cluster", "join", "--token-file", &token, &address]);
    cluster.wait("its report", || {
        let nodes = on_ok(cluster, &former, &["node", "ls"]);
        (nodes.matches("awaited").count() == 1).then_some(()).ok_or(nodes)
    });
    on_ok(cluster, &former, &["node", "rm", "--force", &promoted]);
    site.wait_for_commit(&service, |host| host == third);
    others.iter().for_each(|other| drop(site.wait_for_commit(other, |host| host == third)));
    assert_eq!(on_ok(cluster, &former, &["exec", "shop/orders", "cat", "/data/note"]).trim(), "newer");
    assert!(text(&on(cluster, &former, &["status"])).contains("failed over"));
    site.cluster.down();
}

#[test]
fn a_drill_ends_when_its_target_hangs_and_the_service_continues() {
    // The target never counts as down.
    let (site, service) = (Site::up(5, &["--set", "slow_node_timeout=10m"]), Service::file("orders", SYNC));
    site.deploy(std::slice::from_ref(&service), |file| {
        let orders = &mut file["services"]["orders"];
        orders["deploy"]["placement"] = json!({"constraints": ["node.role == worker"]});
        // It is ignored, so the stop takes its time.
        (orders["stop_signal"], orders["stop_grace_period"]) = (json!("SIGWINCH"), json!("8s"));
    });
    let [holder, standby] = site.wait_until_armed(&service);
    site.cluster.stack_ok(&["volume", "move", "shop_orders", "--to", &standby, "--detach"]);
    site.cluster.wait("the stop", || {
        let tasks = site.cluster.tasks("shop/orders");
        if tasks.iter().any(|task| task["desired"] == "stopped") { Ok(()) } else { Err(tasks) }
    });
    let daemon = site.processes(&standby, &["stackd"]);
    signal(&daemon, Signal::SIGSTOP);
    site.cluster.wait("the end of the move", || {
        let volume = site.volume(&service);
        if volume["failed_move"].is_object() { Ok(()) } else { Err(volume) }
    });
    site.wait_for_commit(&service, |host| host == holder);
    signal(&daemon, Signal::SIGCONT);
    assert_eq!(site.wait_until_armed(&service), [holder, standby]);
    assert_eq!(site.audit(&service, &[]), Ok(()));
    site.cluster.down();
}
