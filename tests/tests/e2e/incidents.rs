//! What an operator is told when things go wrong: panics of the leader, dead servers, and interrupted releases.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Command, Stdio};

use stack_testenv::namespaced::{NamespacedCluster, get, programs, text};

use crate::container::{addresses, inside};
use crate::{cluster, failover_cluster};

fn file(cluster: &NamespacedCluster, keys: &str) -> String {
    let idle = "image: 'busybox:test', command: [sleep, '9999'], stop_grace_period: 0s";
    cluster.file("app.yml", &format!("name: shop\nservices: {{web: {{{idle}, {keys}}}}}"))
}

fn wait_for_status(cluster: &NamespacedCluster, expected: &str) {
    cluster.wait(expected, || {
        let status = cluster.stack_ok(&["status"]);
        status.contains(expected).then_some(()).ok_or(status)
    });
}

#[test]
fn a_panic_of_each_step_of_the_leader_is_reported_and_a_lost_host_is_still_healed() {
    let directory = tempfile::tempdir().unwrap();
    let stackd = directory.path().join("stackd");
    let script =
        format!("#!/bin/sh\nSTACK_CRASH_POINTS=${{0%/*}} exec '{}' \"$@\"\n", programs().join("stackd").display());
    fs::write(&stackd, script).unwrap();
    fs::set_permissions(&stackd, fs::Permissions::from_mode(0o755)).unwrap();
    std::os::unix::fs::symlink(programs().join("stack-shim"), directory.path().join("stack-shim")).unwrap();
    let cluster = failover_cluster(2, 1, &["--stackd", stackd.to_str().unwrap()]);
    cluster.stack_ok(&["deploy", &file(&cluster, "deploy: {replicas: 2}"), "--stable", "0s"]);
    let doctor = || text(&cluster.stack(&["doctor", "--format", "json"]));
    let before = doctor();
    let steps: Vec<&str> =
        before.split_once("these steps work: ").unwrap().1.split('"').next().unwrap().split(", ").collect();
    assert!(steps.contains(&"liveness") && steps.contains(&"planning"), "{steps:?}");
    steps.iter().for_each(|step| fs::write(directory.path().join(format!("panic.{step}")), "").unwrap());
    cluster.dev(&["kill", "node2"]);
    steps.iter().for_each(|step| wait_for_status(&cluster, &format!("step {step} has failed")));
    wait_for_status(&cluster, "hosts 1/2, controllers 1/1, replicas 2/2");
    assert_eq!(doctor().matches("it has panicked: injected by a test").count(), steps.len());
    cluster.down();
}

#[test]
fn a_route_without_a_server_is_a_problem_until_one_listens() {
    let cluster = cluster(1, 1, &[]);
    cluster.stack_ok(&[
        "deploy",
        "--detach",
        &file(&cluster, "x-stack-ingress: [{host: shop.test, port: 8080, tls: none, hold: 0s}]"),
    ]);
    let problem = "critical: shop/web accepts no connections for shop.test";
    wait_for_status(&cluster, problem);
    cluster.wait("a failure of the pipeline", || {
        let output = cluster.stack(&["rollout", "status", "shop", "--wait", "--timeout", "3s"]);
        (output.status.code() == Some(4) && text(&output).contains("does not work")).then_some(()).ok_or(text(&output))
    });
    cluster.stack_ok(&["exec", "shop/web", "httpd", "-p", "8080"]);
    cluster.stack_ok(&["rollout", "status", "shop", "--wait"]);
    wait_for_status(&cluster, "no problems");
    cluster.stack_ok(&["exec", "shop/web", "killall", "httpd"]);
    cluster.wait("the problem of a task that has worked", || {
        let response = crate::ingress::curl(&cluster, "node1", &["http://shop.test/"]);
        cluster.stack_ok(&["status"]).contains(problem).then_some(()).ok_or(response)
    });
    cluster.stack_ok(&["scale", "shop/web=0"]);
    wait_for_status(&cluster, "no problems");
    cluster.down();
}

#[test]
fn ctrl_c_says_that_the_release_goes_on_and_an_abort_names_its_migration() {
    let cluster = cluster(1, 1, &[]);
    cluster.stack_ok(&["deploy", &file(&cluster, "init: true"), "--stable", "0s"]);
    let migrating = file(&cluster, "pre_start: [{command: [sleep, '9999']}]");
    let mut deploy = cluster.command(&["deploy", &migrating]).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(deploy.stderr.take().unwrap()).lines().map(Result::unwrap);
    lines.find(|line| line.contains("is at revision")).and(lines.next()).unwrap();
    assert!(Command::new("sh").args(["-c", &format!("kill -INT {}", deploy.id())]).status().unwrap().success());
    assert!(lines.any(|line| line.contains("the release of shop goes on")));
    assert_eq!(deploy.wait().unwrap().signal(), Some(2));
    cluster.wait_ready("shop/web-pre-start-1", 1);
    for expected in ["the job shop/web-pre-start-1 is still running", "nothing changes"] {
        let output = cluster.stack(&["rollout", "abort", "shop"]);
        assert!(output.status.success() && text(&output).contains(expected), "{}", text(&output));
    }
    assert!(!cluster.stack_ok(&["ps", "--all", "shop"]).contains("complete"));
    cluster.down();
}

#[test]
fn a_migration_that_a_docker_client_stops_has_not_completed() {
    let (cluster, job) = (cluster(1, 1, &[]), "shop/web-pre-start-1");
    let step = r#"pre_start: [{command: [sh, -c, 'trap "exit 0" TERM; echo begun; sleep 9999 & wait']}]"#;
    let path = file(&cluster, step);
    fs::write(&path, fs::read_to_string(&path).unwrap().replace("stop_grace_period: 0s", "init: false")).unwrap();
    for command in [&["stop", "--time", "60"][..], &["kill", "--signal", "TERM"]] {
        cluster.stack_ok(&["deploy", &path, "--detach", "--force"]);
        let task = cluster.wait_ready(job, 1)[0]["id"].as_str().unwrap().to_owned();
        cluster.wait("the trap", || cluster.stack_ok(&["logs", &task]).contains("begun").then_some(()).ok_or("none"));
        let container = crate::standalone::docker(&cluster, "node1", &["ps", "--quiet"]).stdout;
        let container = String::from_utf8(container).unwrap();
        assert!(
            crate::standalone::docker(&cluster, "node1", &[command, &[container.trim()]].concat()).status.success()
        );
        let status = cluster.stack(&["rollout", "status", "shop", "--wait"]);
        assert!(!status.status.success() && text(&status).contains("failed permanently"), "{}", text(&status));
        assert!(cluster.stack_ok(&["ps", "--all", &task]).contains("stopped by a Docker client"));
    }
    cluster.down();
}

#[test]
fn no_command_skips_a_migration_or_ends_it_in_silence() {
    let cluster = cluster(1, 1, &[]);
    let docker = |line: &str| crate::standalone::docker(&cluster, "node1", &Vec::from_iter(line.split(' ')));
    let deploy = |version: u8, step: &str, flags: &[&str]| {
        let path = file(&cluster, &format!("environment: {{V: '{version}'}}, pre_start: [{{command: {step}}}]"));
        cluster.stack(&[&["deploy", &path, "--stable", "0s"], flags].concat()).status.success()
    };
    assert!(deploy(1, "['true']", &[]));
    let old = cluster.wait_ready("shop/web", 1)[0]["id"].clone();
    let fails_and_keeps_the_old_task = |reason: &str| {
        let status = cluster.stack(&["rollout", "status", "shop", "--wait"]);
        assert!(!status.status.success() && text(&status).contains(reason), "{}", text(&status));
        assert_eq!(cluster.wait_ready("shop/web", 1)[0]["id"], old);
    };
    assert!(deploy(2, "[sleep, '9999']", &["--atomic", "--detach"]));
    cluster.wait_ready("shop/web-pre-start-1", 1);
    for line in ["node update --availability drain node1", "service rm shop_web-pre-start-1"] {
        let output = docker(line);
        assert!(!output.status.success() && text(&output).contains("interrupt the migration"), "{}", text(&output));
    }
    assert!(text(&docker("service scale -d shop_web-pre-start-1=0")).contains("DATA WARNING"));
    fails_and_keeps_the_old_task("roll");

    assert!(!deploy(3, "['false']", &[]));
    cluster.stack_ok(&["scale", "shop/web-pre-start-1=0"]);
    cluster.stack_ok(&["rollout", "resume", "shop", "--detach"]);
    fails_and_keeps_the_old_task("was scaled to 0");
    for line in ["service update -d --label-add a=b shop_web", "service update -d --env-add A=b shop_web"] {
        assert!(docker(line).status.success());
        fails_and_keeps_the_old_task("was scaled to 0");
    }
    assert!(deploy(4, "['true']", &[]));
    // This migration has completed.
    cluster.stack_ok(&["scale", "shop/web-pre-start-1=0"]);
    assert!(docker("service update -d --env-add A=c shop_web").status.success());
    cluster.stack_ok(&["rollout", "status", "shop", "--wait"]);

    assert!(deploy(5, "[sleep, '9999']", &["--detach"]));
    cluster.wait_ready("shop/web-pre-start-1", 1);
    assert!(docker("service rm shop_web").status.success());
    assert!(text(&docker("service rm shop_web-pre-start-1")).contains("interrupt the migration"));

    cluster.stack_ok(&["deploy", &file(&cluster, "deploy: {replicas: 0}, pre_start: [{command: ['true']}]")]);
    for output in [cluster.stack(&["scale", "shop/web=1"]), docker("service scale -d shop_web=1")] {
        assert!(!output.status.success() && text(&output).contains("steps have not run"), "{}", text(&output));
    }
    cluster.down();
}

#[test]
fn every_command_that_stops_a_migration_says_so() {
    let (cluster, job) = (cluster(1, 1, &[]), "shop/web-pre-start-1");
    cluster.stack_ok(&["secret", "create", "key", &cluster.file("old", "1")]);
    let web = "image: 'busybox:test', command: [sleep, '9999'], stop_grace_period: 0s, secrets: [key], pre_start: [{command: [sleep, '9999']}]";
    let project = format!("name: shop\nservices: {{web: {{{web}}}}}\nsecrets: {{key: {{external: true}}}}");
    cluster.stack_ok(&["deploy", &cluster.file("app.yml", &project), "--detach"]);
    let steps = [
        (format!("secret update key {} --detach", cluster.file("new", "2")), None),
        (format!("restart {job}"), None),
        ("stop shop".to_owned(), Some("start shop --detach".to_owned())),
        (format!("scale {job}=0"), Some(format!("scale {job}=1 --detach"))),
        ("node drain node1".to_owned(), Some("node activate node1".to_owned())),
        ("rm shop".to_owned(), None),
    ];
    let mut interrupted = Vec::new();
    for (command, undo) in steps {
        interrupted.push(cluster.wait("a new run", || {
            let tasks = cluster.json(&["ps", job]);
            let runs = |task: &&serde_json::Value| task["pid"].is_number() && !interrupted.contains(&task["id"]);
            tasks.as_array().unwrap().iter().find(runs).map(|task| task["id"].clone()).ok_or(tasks)
        }));
        let detach = command.starts_with("restart").then_some("--detach");
        let output = cluster.stack(&Vec::from_iter(command.split(' ').chain(detach)));
        let is_reported = output.status.success() && text(&output).contains(&format!("the job {job} is still running"));
        assert!(is_reported, "{command}: {}", text(&output));
        if let Some(undo) = undo {
            cluster.wait_ready(job, 0);
            cluster.stack_ok(&Vec::from_iter(undo.split(' ')));
        }
    }
    cluster.down();
}

#[test]
fn a_host_with_little_memory_is_reported_and_spared() {
    let cluster = cluster(2, 1, &[]);
    // As LXCFS does it.
    let meminfo = cluster.file("meminfo", "MemTotal: 1048576 kB\nMemAvailable: 20000 kB\n");
    let daemon = cluster.host("node2").pid.unwrap().to_string();
    let mount = ["--mount", "--target", &daemon, "mount", "--bind", &meminfo, "/proc/meminfo"];
    assert!(Command::new("nsenter").args(mount).status().unwrap().success());
    wait_for_status(&cluster, "warning: node2 is almost out of memory");
    cluster.stack_ok(&["deploy", &file(&cluster, "deploy: {replicas: 2}"), "--stable", "0s"]);
    assert!(cluster.tasks("shop/web").iter().all(|task| task["node"] == "node1"));
    fs::write(meminfo, "MemTotal: 1048576 kB\nMemAvailable: 500000 kB\n").unwrap();
    wait_for_status(&cluster, "no problems");
    cluster.down();
}

#[test]
fn a_host_whose_firewall_forwards_nothing_is_reported_and_spared() {
    let cluster = cluster(2, 1, &[]);
    let daemon = cluster.host("node2").pid.unwrap().to_string();
    let nft = |rules: &str| {
        assert!(Command::new("nsenter").args(["-n", "-t", &daemon, "nft", rules]).status().unwrap().success())
    };
    nft("table inet filter { chain forward { type filter hook forward priority 0; policy drop; \
         ct state vmap { established: accept, invalid: drop }; ip saddr 192.0.2.1 drop; counter; }; }");
    assert!(text(&cluster.stack(&["doctor"])).contains("nft insert rule inet filter forward iifname"));
    wait_for_status(&cluster, "a firewall on node2 drops the traffic of containers");
    cluster.stack_ok(&["deploy", &file(&cluster, "deploy: {replicas: 2}"), "--stable", "0s"]);
    assert!(cluster.tasks("shop/web").iter().all(|task| task["node"] == "node1"));
    nft("add rule inet filter forward iifname \"stack*\" ct state new accept");
    wait_for_status(&cluster, "no problems");
    for (policy, last) in [("accept", "counter reject with icmp type host-prohibited"), ("drop", "log drop")] {
        nft(&format!(
            "table ip filter {{ chain FORWARD {{ type filter hook forward priority 0; policy {policy}; \
             ct state established accept; {last}; accept; }}; }}"
        ));
        let is_named = || text(&cluster.stack(&["doctor"])).contains("nft insert rule ip filter FORWARD iifname");
        assert!(is_named(), "{last}");
        nft("insert rule ip filter FORWARD iifname \"stack*\" accept");
        assert!(!is_named(), "{last}");
        nft("delete table ip filter");
    }
    cluster.down();
}

#[test]
fn ports_routes_and_aliases_stay_with_the_old_tasks_after_a_failed_migration() {
    let cluster = cluster(2, 1, &[]);
    // Each version has its own network and target port, and answers with that port.
    let deploy = |name: &str, port: u16, migration: &str| {
        let server = format!(
            "{{image: 'busybox:test', command: [sh, -c, 'echo port-{port} >/www/index.html; exec httpd -f -p {port} -h /www'], \
             stop_grace_period: 0s, pre_start: [{{command: ['{migration}']}}], ports: ['8080:{port}'], volumes: ['data:/data'], \
             networks: {{n{port}: {{aliases: [api]}}}}, x-stack-ingress: [{{host: shop.test, port: {port}, tls: none}}]}}"
        );
        let rest = format!("volumes: {{data: {{}}}}\nnetworks: {{n{port}: {{}}}}");
        let file = cluster.file("app.yml", &format!("name: shop\nservices: {{{name}: {server}}}\n{rest}"));
        cluster.stack(&["deploy", &file, "--stable", "1s"]).status.success()
    };
    let answers = |expected: &str| {
        for host in ["node1", "node2"] {
            cluster.wait(expected, || {
                let by_port = get((cluster.host(host).address, 8080), "/").map_err(|error| error.to_string())?;
                let by_route = crate::ingress::curl(&cluster, host, &["http://shop.test/"]);
                (by_port.trim() == expected && by_route.contains(expected)).then_some(()).ok_or(by_port + &by_route)
            });
        }
    };
    assert!(deploy("web", 81, "true"));
    assert!(!deploy("web", 82, "false"));
    answers("port-81");
    assert!(cluster.stack_ok(&["ingress", "ls"]).contains("shop/web:82 (still shop/web:81)"));
    cluster.stack_ok(&["rollback", "shop"]);
    assert!(!deploy("app", 83, "false"));
    let services = cluster.stack_ok(&["services"]);
    assert!(services.contains("1/0") && services.contains("removing: serves until app can"), "{services}");
    let removed = crate::standalone::docker(&cluster, "node1", &["service", "rm", "shop_app"]);
    assert!(!removed.status.success() && text(&removed).contains("would stop shop/web"), "{}", text(&removed));
    answers("port-81");
    assert!(!deploy("app", 81, "false"));
    let old = cluster.wait_ready("shop/web", 1).remove(0);
    cluster.wait("one address", || match (addresses(&old, "api")?, addresses(&old, "web")?) {
        (alias, own) if alias == own => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let other = if old["node"] == "node1" { "node2" } else { "node1" };
    assert!(text(&cluster.stack(&["volume", "move", "shop_data", "--to", other])).contains("serves until"));
    assert!(deploy("app", 84, "true"));
    answers("port-84");
    assert!(!deploy("web", 85, "false"));
    cluster.stack_ok(&["stop", "shop"]);
    cluster.wait_ready("shop/app", 0);
    cluster.down();
}

#[test]
fn swapped_ports_and_routes_and_a_new_network_take_effect_only_with_the_new_tasks() {
    let cluster = cluster(2, 1, &[]);
    // A server answers with its port, so a request that crosses over is noticed.
    let deploy = |names: [&str; 2], network: &str, migration: &str| {
        let server = |name: &str, port: u16| {
            format!(
                "{name}: {{image: 'busybox:test', command: [sh, -c, 'echo {port}-{network} >/www/index.html; exec httpd -f -h /www'], \
                 stop_grace_period: 0s, pre_start: [{{command: ['{migration}']}}], ports: ['{port}:80'], \
                 networks: {{{network}: {{aliases: [api{port}]}}}}, x-stack-ingress: [{{host: p{port}.test, port: 80, tls: none}}]}}"
            )
        };
        let client =
            "client: {image: 'busybox:test', command: [sleep, '9999'], stop_grace_period: 0s, networks: [old, new]}";
        let (one, two) = (server(names[0], 8081), server(names[1], 8082));
        let file = format!("name: shop\nservices: {{{one}, {two}, {client}}}\nnetworks: {{old: {{}}, new: {{}}}}");
        cluster.stack(&["deploy", &cluster.file("app.yml", &file), "--stable", "0s"])
    };
    let answers = |network: &str| {
        let client = cluster.wait_ready("shop/client", 1).remove(0);
        for (host, port) in [("node1", 8081), ("node2", 8082)] {
            let expected = format!("{port}-{network}");
            cluster.wait(&expected, || {
                let found = [
                    get((cluster.host(host).address, port), "/").map_err(|error| error.to_string())?,
                    crate::ingress::curl(&cluster, host, &[&format!("http://p{port}.test/")]),
                    inside(&client, &["/bin/busybox", "wget", "-qO-", &format!("http://api{port}/")])?,
                ];
                found.iter().all(|one| one.contains(&expected)).then_some(()).ok_or(found.join(", "))
            });
        }
    };
    assert!(deploy(["a", "b"], "old", "true").status.success());
    assert!(!deploy(["b", "a"], "new", "false").status.success());
    answers("old");
    assert!(deploy(["b", "a"], "new", "true").status.success());
    answers("new");
    cluster.down();
}

#[test]
fn a_restart_that_would_wait_and_a_scaling_that_would_leave_only_broken_replicas_are_rejected() {
    let cluster = cluster(1, 1, &[]);
    let is_rejected = |arguments: &[&str], reason: &str| {
        let output = cluster.stack(arguments);
        assert!(!output.status.success() && text(&output).contains(reason), "{}", text(&output));
    };
    cluster.stack_ok(&["deploy", &file(&cluster, "deploy: {replicas: 2}"), "--stable", "0s"]);
    cluster.stack_ok(&[
        "deploy",
        &file(&cluster, "deploy: {replicas: 2}, init: true, pre_start: [{command: [sleep, '9999']}]"),
        "--detach",
    ]);
    cluster.stack_ok(&["rollout", "pause", "shop"]);
    is_rejected(&["restart", "shop/web"], "its rollout is paused");
    cluster.stack_ok(&["rollout", "abort", "shop"]);
    let crashing = file(&cluster, "deploy: {replicas: 2, update_config: {monitor: 1m}}, entrypoint: ['false']");
    is_rejected(&["deploy", &crashing], "the update of web is paused");
    let reason = "only the replicas that its failed update has broken";
    is_rejected(&["scale", "shop/web=1"], reason);
    let fewer = file(&cluster, "deploy: {replicas: 1, update_config: {monitor: 1m}}, entrypoint: ['false']");
    is_rejected(&["deploy", &fewer], reason);
    let scaled = crate::standalone::docker(&cluster, "node1", &["service", "scale", "--detach", "shop_web=1"]);
    assert!(!scaled.status.success() && text(&scaled).contains(reason), "{}", text(&scaled));
    cluster.stack_ok(&["deploy", &file(&cluster, "deploy: {replicas: 1}"), "--stable", "0s"]);
    cluster.down();
}

#[test]
fn a_rename_says_that_it_has_no_canaries() {
    let cluster = cluster(1, 1, &[]);
    let path = file(&cluster, "x-stack-canary: 1");
    cluster.stack_ok(&["deploy", &path, "--detach"]);
    fs::write(&path, fs::read_to_string(&path).unwrap().replace("{web:", "{site:")).unwrap();
    let output = text(&cluster.stack(&["deploy", &path, "--detach"]));
    assert!(output.contains("`site` replaces `web` without canaries"), "{output}");
    let output = text(&cluster.stack(&["rollback", "shop/site"]));
    assert!(output.contains("it is new or was renamed: `stack rollback shop` undoes that"), "{output}");
    cluster.down();
}

#[test]
fn a_failed_secret_update_fails_again_and_scaling_hides_no_good_version() {
    let cluster = cluster(1, 1, &[]);
    let docker = |line: &str| {
        let output = crate::standalone::docker(&cluster, "node1", &line.split(' ').collect::<Vec<_>>());
        assert!(output.status.success(), "{line}: {}", text(&output));
    };
    let (good, bad) = (cluster.file("good", "exec sleep 9999"), cluster.file("bad", "exit 1"));
    cluster.stack_ok(&["secret", "create", "script", &good]);
    let web = "{image: 'busybox:test', command: [sh, /run/secrets/script], secrets: [script], stop_grace_period: 0s, x-stack-canary: 1}";
    let file = cluster
        .file("app.yml", &format!("name: shop\nservices: {{web: {web}}}\nsecrets: {{script: {{external: true}}}}"));
    cluster.stack_ok(&["deploy", &file, "--stable", "0s"]);
    for _ in 0..2 {
        assert_eq!(cluster.stack(&["secret", "update", "script", &bad]).status.code(), Some(4));
    }
    let wait_for_good = |count: usize| {
        (1..=count).for_each(|slot| {
            cluster.wait("the good version", || {
                let script = text(&cluster.stack(&["exec", &format!("shop/web.{slot}"), "cat", "/run/secrets/script"]));
                script.contains("sleep").then_some(()).ok_or(script)
            });
        });
    };
    cluster.stack_ok(&["stop", "shop/web"]);
    cluster.stack_ok(&["start", "shop/web", "--detach"]);
    wait_for_good(1);
    cluster.stack_ok(&["rollback", "shop"]);
    docker("service scale -d shop_web=2");
    wait_for_good(2);

    docker("service update -d --args false shop_web");
    docker("service scale -d shop_web=1");
    docker("service rollback -d shop_web");
    assert!(cluster.stack_ok(&["inspect", "shop/web"]).contains("\"sh\""));
    cluster.down();
}

#[test]
fn the_rollback_of_one_service_says_that_it_keeps_a_shared_config() {
    let cluster = cluster(1, 1, &[]);
    let deploy = |version: u8, content: u8| {
        let idle = "image: 'busybox:test', command: [sleep, '9999'], stop_grace_period: 0s, configs: [flags], \
                    deploy: {update_config: {monitor: 0s}}";
        let services = format!("{{web: {{{idle}, environment: [V={version}]}}, api: {{{idle}}}}}");
        let file = format!("name: shop\nservices: {services}\nconfigs: {{flags: {{content: '{content}'}}}}");
        cluster.stack_ok(&["deploy", &cluster.file("app.yml", &file), "--stable", "0s"]);
    };
    deploy(1, 1);
    for (version, content, has_effect) in [(1, 2, false), (2, 3, true)] {
        deploy(version, content);
        let output = cluster.stack(&["rollback", "shop/web"]);
        assert!(text(&output).contains("keeps the present content of config `flags`"), "{}", text(&output));
        assert_eq!(output.status.success(), has_effect);
    }
    cluster.down();
}

#[test]
fn a_pipeline_that_asks_after_the_rollback_of_its_atomic_release_fails() {
    let cluster = cluster(1, 1, &[]);
    cluster.stack_ok(&["deploy", &file(&cluster, "environment: [V=1]"), "--stable", "0s"]);
    assert!(
        !cluster.stack(&["deploy", "--atomic", &file(&cluster, "pre_start: [{command: ['false']}]")]).status.success()
    );
    let output = cluster.stack(&["rollout", "status", "shop", "--wait"]);
    assert!(output.status.code() == Some(4) && text(&output).contains("automatic rollback"), "{}", text(&output));
    cluster.down();
}

#[test]
fn a_repeated_abort_names_a_remaining_canary_and_a_repeated_rollback_ends_a_scaling_to_0() {
    let cluster = cluster(1, 1, &[]);
    let version = |web: u8, migration: &str| {
        let idle = "image: 'busybox:test', command: [sleep, '9999'], stop_grace_period: 0s";
        let web = format!("{{{idle}, environment: [V={web}], x-stack-canary: 1}}");
        let api = format!("{{{idle}, pre_start: [{{command: ['{migration}']}}]}}");
        cluster.file("app.yml", &format!("name: shop\nservices: {{web: {web}, api: {api}}}"))
    };
    cluster.stack_ok(&["deploy", &version(1, "true"), "--stable", "0s"]);
    cluster.stack_ok(&["deploy", &version(2, "true"), "--detach"]);
    assert_eq!(cluster.stack(&["deploy", &version(2, "false"), "--service", "api", "--atomic"]).status.code(), Some(4));
    let output = cluster.stack(&["rollout", "abort", "shop", "--detach"]);
    assert!(!output.status.success() && text(&output).contains("`shop/web` is still in"), "{}", text(&output));
    cluster.stack_ok(&["rollback", "shop"]);
    cluster.stack_ok(&["scale", "shop/web=0"]);
    cluster.stack_ok(&["rollback", "shop"]);
    assert_eq!(cluster.stack_ok(&["exec", "shop/web", "sh", "-c", "echo $V"]).trim(), "1");
    cluster.down();
}

#[test]
fn another_stack_cannot_take_the_port_of_a_version_that_serves_after_a_failure() {
    let cluster = cluster(1, 1, &[]);
    cluster.stack_ok(&["deploy", &file(&cluster, "ports: ['8080:80']"), "--stable", "0s"]);
    let failing = file(&cluster, "ports: ['8081:80'], pre_start: [{command: ['false']}]");
    assert_eq!(cluster.stack(&["deploy", &failing]).status.code(), Some(4));
    let output = text(&cluster.stack(&["deploy", "-n", "other", &file(&cluster, "ports: ['8080:80']")]));
    assert!(output.contains("port 8080 is still published"), "{output}");
    cluster.stack_ok(&["rollback", "shop"]);
    cluster.down();
}

#[test]
fn a_service_is_down_while_its_only_replica_starts() {
    let cluster = cluster(1, 1, &[]);
    let check =
        "healthcheck: {test: [CMD, test, -e, /ready], interval: 100ms, start_period: 1h, start_interval: 100ms}";
    cluster.stack_ok(&["deploy", "--detach", &file(&cluster, check)]);
    wait_for_status(&cluster, "has not passed its health check yet");
    assert_eq!(cluster.stack(&["status", "--exit-code"]).status.code(), Some(4));
    cluster.stack_ok(&["exec", "shop/web", "touch", "/ready"]);
    wait_for_status(&cluster, "no problems");
    cluster.down();
}

#[test]
fn an_atomic_deploy_names_the_migration_that_its_rollback_stops() {
    let cluster = cluster(1, 1, &[]);
    let file = |web: &str, api: &str| {
        let common = "image: 'busybox:test', stop_grace_period: 0s";
        let services = format!(
            "web: {{{common}, command: [sleep, '9999'], {web}}}, api: {{{common}, command: [sh, -c, '{api}']}}"
        );
        cluster.file("app.yml", &format!("name: shop\nservices: {{{services}}}"))
    };
    cluster.stack_ok(&["deploy", &file("", "sleep 9999")]);
    let output =
        cluster.stack(&["deploy", "--atomic", &file("pre_start: [{command: [sleep, '9999']}]", "sleep 1; exit 3")]);
    assert!(text(&output).contains("the rollback stops the job shop/web-pre-start-1"), "{}", text(&output));
    cluster.down();
}

#[test]
fn a_start_and_a_scaling_fail_if_the_new_task_exits_at_once() {
    let cluster = cluster(1, 1, &[]);
    let keys = "volumes: ['data:/data'], entrypoint: [sh, -c, 'mkdir /data/used && exec sleep 9999']";
    let path = file(&cluster, keys);
    fs::write(&path, fs::read_to_string(&path).unwrap() + "\nvolumes: {data: {}}").unwrap();
    cluster.stack_ok(&["deploy", &path]);
    for [off, on] in [[["stop", "shop/web"], ["start", "shop/web"]], [["scale", "shop/web=0"], ["scale", "shop/web=1"]]]
    {
        cluster.stack_ok(&off);
        let output = cluster.stack(&on);
        assert!(output.status.code() == Some(4) && text(&output).contains("keeps exiting"), "{}", text(&output));
    }
    cluster.down();
}

#[test]
fn a_docker_scaling_after_an_automatic_rollback_is_no_release() {
    let cluster = cluster(1, 1, &[]);
    let path = file(&cluster, "deploy: {update_config: {failure_action: rollback}}");
    cluster.stack_ok(&["deploy", &path]);
    fs::write(&path, fs::read_to_string(&path).unwrap().replace("[sleep, '9999']", "['false']")).unwrap();
    assert_eq!(cluster.stack(&["deploy", &path]).status.code(), Some(4));
    let scaled = crate::standalone::docker(&cluster, "node1", &["service", "scale", "-d", "shop_web=3"]);
    assert!(scaled.status.success(), "{}", text(&scaled));
    cluster.wait_ready("shop/web", 3);
    cluster.stack_ok(&["rollback", "shop"]);
    assert!(cluster.stack_ok(&["services"]).contains("3/3"));
    cluster.down();
}

#[test]
fn a_secret_update_names_every_stack_that_it_breaks() {
    let cluster = cluster(1, 1, &[]);
    cluster.stack_ok(&["secret", "create", "script", &cluster.file("good", "exec sleep 9999")]);
    let web = "{image: 'busybox:test', command: [sh, /run/secrets/script], secrets: [script], stop_grace_period: 0s}";
    let file = cluster.file("app.yml", &format!("services: {{web: {web}}}\nsecrets: {{script: {{external: true}}}}"));
    for name in ["blog", "shop"] {
        cluster.stack_ok(&["deploy", &file, "--name", name, "--stable", "0s"]);
    }
    let output = cluster.stack(&["secret", "update", "script", &cluster.file("bad", "exit 1")]);
    let named = ["blog", "shop"].map(|name| text(&output).contains(&format!("stack rollback {name}")));
    assert_eq!((output.status.code(), named), (Some(4), [true; 2]), "{}", text(&output));
    cluster.down();
}

#[test]
fn a_rollback_to_a_scaling_does_not_deploy_the_release_that_had_been_rolled_back() {
    let cluster = cluster(1, 1, &[]);
    let policy = "deploy: {update_config: {failure_action: rollback}}";
    let scale = |count: &str| {
        cluster.stack_ok(&["scale", &format!("shop/web={count}")]);
        cluster.stack_ok(&["history", "shop"]).lines().nth(1).unwrap().split(' ').next().unwrap().to_owned()
    };
    cluster.stack_ok(&["deploy", &file(&cluster, ""), "--stable", "0s"]);
    let good = scale("2");
    let broken = file(&cluster, &format!("entrypoint: [missing], {policy}, scale: 2"));
    assert_eq!(cluster.stack(&["deploy", &broken]).status.code(), Some(4));
    let output = cluster.stack(&["rollback", "shop", "--to", &scale("3")]);
    assert!(!output.status.success() && text(&output).contains("which was rolled back"), "{}", text(&output));
    cluster.stack_ok(&["rollback", "shop", "--to", &good]);
    cluster.wait_ready("shop/web", 2);
    cluster.down();
}

#[test]
fn a_server_that_exits_with_0_fails_its_release() {
    let cluster = cluster(1, 1, &[]);
    let deploy = |command: &str, keys: &str| {
        let update = "replicas: 2, update_config: {order: start-first, failure_action: rollback, monitor: 1s}";
        let keys = format!("command: [{command}], restart: on-failure, deploy: {{{update}}}, {keys}");
        let file = format!("name: shop\nservices: {{web: {{image: 'busybox:test', stop_grace_period: 0s, {keys}}}}}");
        let output = cluster.stack(&["deploy", &cluster.file("app.yml", &file), "--stable", "1s"]);
        (output.status.code(), text(&output))
    };
    // Without a health check, a task may be ready for a moment before it exits, which ends its predecessor.
    let server = "ports: ['8080:8080'], healthcheck: {test: 'sleep 0.3', interval: 500ms}";
    assert_eq!(deploy("'true'", server).0, Some(4), "a first deploy");
    assert_eq!(deploy("httpd, -f, -p, '8080'", server).0, Some(0));
    let tasks = || Vec::from_iter(cluster.wait_ready("shop/web", 2).iter().map(|task| task["id"].clone()));
    let before = tasks();
    // The second is no server, but a canary is meant to keep running too.
    for keys in [server, "x-stack-canary: 1"] {
        let (code, output) = deploy("httpd, -p, '8080'", keys);
        assert!(code == Some(4) && output.contains("exit code 0"), "{output}");
        assert_eq!(tasks(), before, "{keys}: {output}");
    }
    cluster.down();
}

#[test]
fn a_secret_update_says_that_an_atomic_release_has_undone_it() {
    let cluster = cluster(1, 1, &[]);
    let secret = |verb: &str, script: &str| cluster.stack(&["secret", verb, "script", &cluster.file("script", script)]);
    let file = |keys: &str| {
        let web = format!("{{image: 'busybox:test', command: [sh, /run/secrets/script], secrets: [script], {keys}}}");
        cluster
            .file("app.yml", &format!("name: shop\nservices: {{web: {web}}}\nsecrets: {{script: {{external: true}}}}"))
    };
    secret("create", "exec sleep 9999");
    cluster.stack_ok(&["deploy", &file("stop_grace_period: 0s"), "--stable", "0s"]);
    cluster.stack_ok(&[
        "deploy",
        &file("stop_grace_period: 0s, x-stack-canary: 1, init: true"),
        "--atomic",
        "--detach",
    ]);
    let output = text(&secret("update", "exit 1"));
    assert!(output.contains("the rollback of shop has restored the earlier content of secret script"), "{output}");
    cluster.down();
}
