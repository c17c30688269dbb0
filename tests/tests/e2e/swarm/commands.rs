//! The Docker CLI, command by command.

use serde_json::json;
use stack_testenv::namespaced::{self, NamespacedCluster};
use stack_testenv::root::busybox_tar_file;

use super::{Docker, ask, get, inspect, with_shop, write_shop};
use crate::commands::{on_ok, wipe};
use crate::{cluster, failover_cluster};

/// No registry has these images, and the short monitor period keeps the tests fast.
const CREATE: &str = "service create -q --no-resolve-image --init --update-monitor 100ms";
const UPDATE: &str = "service update -q --no-resolve-image";
const DEPLOY: &str = "stack deploy -q --resolve-image never --detach=false -c shop.yml shop";

fn page(cluster: &NamespacedCluster, host: &str, path: &str) -> String {
    let address = (cluster.host(host).address, 8080);
    cluster.wait("a page", || namespaced::get(address, path))
}

/// The steps of Docker's "Getting started with Swarm mode", with our image.
#[test]
fn the_swarm_tutorial_works() {
    let cluster = failover_cluster(3, 1, &[]);
    let [manager, first, second] = ["node1", "node2", "node3"].map(|host| {
        wipe(&cluster, host);
        Docker::on(&cluster, host)
    });
    manager.shows("info -f {{.Swarm.LocalNodeState}}", &["inactive"]);
    manager.refuses("node ls", "not a swarm manager");
    manager.refuses("swarm init --autolock", "AutoLockManagers is not supported");
    let made = manager.ok(&format!("swarm init --advertise-addr {}", cluster.host("node1").address));
    let join = made.lines().find_map(|line| line.trim().strip_prefix("docker ")).expect("the command for workers");
    assert!(manager.ok("swarm join-token worker").contains(join));
    for worker in [&first, &second] {
        assert_eq!(worker.ok(join), "This node joined a swarm as a worker.");
    }
    let nodes = "node ls --format {{.Hostname}}:{{.Status}}:{{.ManagerStatus}}";
    manager.shows(nodes, &["node1:Ready:Leader", "node2:Ready:", "node3:Ready:"]);
    assert!(manager.ok("info").contains("Is Manager: true") && first.ok("info").contains("Is Manager: false"));
    first.refuses("service ls", "Worker nodes can't be used");
    let image = busybox_tar_file(cluster.scratch());
    for name in ["busybox:test", "busybox:next"] {
        on_ok(&cluster, "node1", &["image", "import", image.to_str().expect("UTF-8"), name]);
    }

    manager.ok(&format!("{CREATE} --replicas 1 --name helloworld busybox:test sleep 100000"));
    assert_eq!(manager.ok("service ls --format {{.Name}}={{.Replicas}}"), "helloworld=1/1");
    assert!(manager.ok("service inspect --pretty helloworld").contains("Replicas:\t1"));
    manager.ok("service scale helloworld=5");
    assert_eq!(manager.ok("service ps -q helloworld").lines().count(), 5);
    assert!(first.ok("ps --format {{.Names}}").starts_with("helloworld."));
    manager.ok("service rm helloworld");
    manager.refuses("service inspect helloworld", "no such service");

    let serve = "sh -c 'echo hello > /www/index.html; exec httpd -f -h /www'";
    manager.ok(&format!(
        "{CREATE} --replicas 3 --name web --update-delay 100ms -p published=8080,target=80 busybox:test {serve}"
    ));
    manager.ok(&format!("{UPDATE} --image busybox:next web"));
    let running = |field: &str| format!("service ps web -f desired-state=running --format {{{{.{field}}}}}");
    manager.shows(&running("Image"), &["busybox:next"; 3]);
    manager.shows("service inspect -f {{.UpdateStatus.State}} web", &["completed"]);
    assert!(manager.ok("service inspect --pretty web").contains("update completed"));
    manager.ok("service rollback -q web");
    manager.shows(&running("Image"), &["busybox:test"; 3]);

    manager.ok("node update --availability drain node2");
    assert!(manager.ok("node inspect --pretty node2").contains("Drain"));
    manager.shows("node ps -f desired-state=running -q node2", &[]);
    assert_eq!(page(&cluster, "node2", "/"), "hello\n", "the routing mesh");
    manager.ok("node update --availability active --label-add zone=a node2");
    manager.ok(&format!("{UPDATE} --constraint-add node.labels.zone==a --replicas 1 web"));
    manager.shows(&running("Node"), &["node2"]);

    assert!(!manager.ok("swarm join-token --rotate worker").contains(join));
    manager.refuses("swarm update --task-history-limit 9", "TaskHistoryRetentionLimit cannot be changed");
    second.ok("swarm leave");
    manager.shows(nodes, &["node1:Ready:Leader", "node2:Ready:"]);
    second.shows("info -f {{.Swarm.LocalNodeState}}", &["inactive"]);
    second.refuses(join, "the join token is invalid");
    cluster.down();
}

/// The steps of Docker's "Deploy a stack to a swarm". Each client then manages the other's stack.
#[test]
fn both_clients_manage_the_same_stack() {
    let cluster = cluster(3, 3, &[]);
    let [one, two, three] = ["node1", "node2", "node3"].map(|host| Docker::on(&cluster, host));
    write_shop(&cluster);
    one.ok(DEPLOY);
    assert_eq!(page(&cluster, "node3", "/"), "hunter2 from a config");
    assert_eq!(two.ok("stack ls --format {{.Name}}={{.Services}}"), "shop=2");
    two.shows("stack services shop --format {{.Replicas}}", &["3/3", "2/2"]);
    assert_eq!(three.ok("stack ps shop -q").lines().count(), 5);
    three.shows("service logs --raw shop_web", &["serving"; 2]);
    assert!(three.ok("service logs -t shop_web").contains(" shop_web.2."));
    let revision = || inspect(&cluster, "shop")["stack"]["revision"].clone();
    let before = revision();
    two.ok(DEPLOY);
    assert_eq!(revision(), before, "the same file changes nothing");

    cluster.stack_ok(&["deploy", "-c", "shop.yml", "shop"]);
    assert_eq!(one.ok("secret ls --format {{.Name}}"), "shop_key");
    three.ok(DEPLOY);
    assert_eq!(page(&cluster, "node1", "/"), "hunter2 from a config");
    two.ok("stack rm --detach=false shop");
    for listing in ["stack ls --format {{.Name}}", "secret ls -q", "config ls -q", "network ls -q -f scope=swarm"] {
        one.shows(listing, &[]);
    }
    cluster.down();
}

#[test]
fn changing_a_service_affects_nothing_else() {
    let cluster = with_shop(1, 1);
    let docker = Docker::on(&cluster, "node1");
    let service = |name: &str| get(&docker.socket, &format!("/services/{name}"));

    // The tag is moved, and another service is stopped.
    docker.ok("run --name other busybox:test sh -c 'echo > /other'");
    docker.ok("commit other busybox:test");
    cluster.stack_ok(&["stop", "shop/watcher"]);
    let (web, watcher) = (service("shop_web"), service("shop_watcher"));
    docker.ok("service scale shop_web=3");
    assert_eq!(service("shop_web")["Spec"]["TaskTemplate"], web["Spec"]["TaskTemplate"]);
    assert_eq!(service("shop_watcher"), watcher);
    let path = format!("/services/shop_web/update?version={}", web["Version"]["Index"]);
    let (status, response) = ask(&docker.socket, "POST", &path, Some(&web["Spec"].to_string()));
    assert!(status == 409 && response.to_string().contains("update out of sequence"), "{status} {response}");
    docker.ok("service rollback -q shop_web");
    assert_eq!(service("shop_web")["Spec"], web["Spec"]);
    let scaled = "events --since 1h --until 0s -f service=shop_web -f event=update --format '{{index .Actor.Attributes \"replicas.new\"}}'";
    docker.shows(scaled, &["3", "2"]);

    // A rollback restores a secret that the service had dropped.
    let _ = cluster.file("template", "{{.Service.Name}}");
    docker.ok("secret create --template-driver golang -l a=1 name template");
    docker.ok(&format!("{CREATE} --name alone --network host --secret name busybox:test sleep 100000"));
    docker.refuses("secret rm name", "alone");
    docker.ok(&format!("{UPDATE} --secret-rm name alone"));
    docker.ok("service rollback -q alone");
    assert_eq!(cluster.stack_ok(&["exec", "alone", "cat", "/run/secrets/name"]), "alone");
    let path = format!("/secrets/name/update?version={}", get(&docker.socket, "/secrets/name")["Version"]["Index"]);
    let label = |value: &str| ask(&docker.socket, "POST", &path, Some(&json!({"Labels": {"a": value}}).to_string())).0;
    assert_eq!([label("2"), label("3")], [200, 409]);
    assert_eq!(docker.ok("secret inspect -f '{{.Spec.Labels}} {{.Spec.Templating.Name}}' name"), "map[a:2] golang");

    assert_eq!(docker.ok("ps -f name=alone --format {{.Networks}}"), "host");
    docker.ok(&format!("{CREATE} -d --name crash busybox:test false"));
    cluster.wait("the reason of the restarts", || {
        let reason = docker.ok("service ps --no-trunc --format {{.Error}} crash");
        if reason.contains("exit code 1") { Ok(()) } else { Err(reason) }
    });

    // A name can be reused immediately. The client waits for a job to finish.
    docker.ok("service rm alone");
    let job = "service create -q --no-resolve-image";
    docker.ok(&format!(
        "{job} --name alone --mode replicated-job --replicas 3 --max-concurrent 2 busybox:test echo done"
    ));
    assert_eq!(docker.ok("service logs --raw alone"), "done\ndone\ndone");
    docker.ok(&format!("{job} --name each --mode global-job busybox:test echo done"));
    docker.ok(&format!("{UPDATE} --force each"));
    assert_eq!(docker.ok("service logs --raw each"), "done\ndone");
    cluster.down();
}

#[test]
fn hosts_change_their_roles_and_keep_their_tasks() {
    let cluster = with_shop(3, 1);
    let [one, two, three] = ["node1", "node2", "node3"].map(|host| Docker::on(&cluster, host));
    let watchers = || [&one, &two, &three].map(|host| host.ok("ps -q -f name=shop_watcher"));
    let (before, is_manager) = (watchers(), "info -f {{.Swarm.ControlAvailable}}");
    one.refuses("node demote node1", "quorum");
    one.ok("node promote node2");
    cluster.stack_ok(&["node", "promote", "node3"]);
    cluster.wait("three votes", || {
        let info = cluster.json(&["cluster", "info"]);
        let votes = super::list(&info["controllers"]).iter().filter(|one| one["voter"] == true).count();
        if votes == 3 { Ok(()) } else { Err(info) }
    });
    two.shows("node ls --format {{.Status}}", &["Ready"; 3]);

    // The first controller hands the cluster to the others and keeps none of its secrets.
    two.ok("node demote node1");
    let state = cluster.host_directory("node1").join("state");
    cluster.wait("the end of the log", || {
        let mut names = std::fs::read_dir(&state).expect("a directory").flatten().map(|entry| entry.file_name());
        names.find(|name| name.to_string_lossy().starts_with("raft-")).map_or(Ok(()), Err)
    });
    one.shows(is_manager, &["false"]);
    three.shows("node ls -f role=manager --format {{.Hostname}}", &["node2", "node3"]);

    three.ok("node update --availability pause node1");
    two.ok(&format!("{CREATE} --name new --mode global busybox:test sleep 100000"));
    two.shows("service ps new --format {{.Node}}", &["node2", "node3"]);
    one.shows(is_manager, &["false"]);
    assert_eq!(watchers(), before);
    cluster.down();
}

#[test]
fn the_rollback_of_a_scaling_is_no_release_and_an_update_names_the_migration_that_it_stops() {
    let cluster = cluster(1, 1, &[]);
    let docker = Docker::on(&cluster, "node1");
    let file = |keys: &str| {
        let idle = "image: 'busybox:test', command: [sleep, '9999'], stop_grace_period: 0s";
        cluster.file("app.yml", &format!("name: shop\nservices: {{web: {{{idle}, {keys}}}}}"))
    };
    for version in ["1", "2"] {
        cluster.stack_ok(&["deploy", &file(&format!("environment: [VERSION={version}]"))]);
    }
    cluster.stack_ok(&["scale", "shop/web=2"]);
    docker.ok("service rollback -d shop_web");
    cluster.stack_ok(&["rollback", "shop"]);
    let spec = "service inspect -f {{.Spec.Mode.Replicated.Replicas}}{{.Spec.TaskTemplate.ContainerSpec.Env}} shop_web";
    assert_eq!(docker.ok(spec), "1[VERSION=1]");

    cluster.stack_ok(&["deploy", "--detach", &file("pre_start: [{command: [sleep, '9999']}]")]);
    cluster.wait_ready("shop/web-pre-start-1", 1);
    let service = get(&docker.socket, "/services/shop_web-pre-start-1");
    let path = format!("/services/shop_web-pre-start-1/update?version={}", service["Version"]["Index"]);
    let (_, response) = ask(&docker.socket, "POST", &path, Some(&service["Spec"].to_string()));
    assert!(response["Warnings"].to_string().contains("is still running and is being stopped"), "{response}");
    cluster.down();
}

#[test]
fn the_removal_of_one_service_neither_opens_nor_closes_a_protected_site() {
    let cluster = cluster(1, 1, &[]);
    let docker = Docker::on(&cluster, "node1");
    let service = |route: &str| {
        let idle = "image: 'busybox:test', command: [sleep, '9999'], stop_grace_period: 0s";
        format!("{{{idle}, x-stack-ingress: [{{{route}, port: 80, tls: none}}]}}")
    };
    let [any, login, web] =
        ["host: '*.test'", "host: sso.test", "host: shop.test, forward_auth: {service: login, path: /auth}"]
            .map(service);
    for (name, services) in [("old", format!("any: {any}")), ("shop", format!("login: {login}, web: {web}"))] {
        let file = cluster.file("app.yml", &format!("name: {name}\nservices: {{{services}}}"));
        cluster.stack_ok(&["deploy", "--detach", &file]);
    }
    docker.refuses("service rm shop_login", "needs `shop/login` and its route");
    docker.refuses("service rm shop_web", "`*.test` of another stack would serve http://shop.test");
    let renamed = format!("name: shop\nservices: {{login: {login}, web: {}}}", web.replace("shop.test", "new.test"));
    let plan = namespaced::text(&cluster.stack(&["plan", &cluster.file("app.yml", &renamed)]));
    assert!(
        plan.contains("`*.test` of another stack gets http://shop.test/ at once, without `forward_auth`"),
        "{plan}"
    );
    docker.ok("service rm old_any shop_web shop_login");
    cluster.down();
}

#[test]
fn a_release_that_has_succeeded_stays_and_a_paused_task_is_a_problem() {
    let cluster = cluster(1, 1, &[]);
    let docker = Docker::on(&cluster, "node1");
    let idle = "{image: 'busybox:test', command: [sleep, '9999'], stop_grace_period: 0s}";
    cluster.stack_ok(&[
        "deploy",
        &cluster.file("app.yml", &format!("name: shop\nservices: {{api: {idle}, web: {idle}}}")),
    ]);
    for service in ["web", "api"] {
        docker.ok(&format!("{UPDATE} -d --update-monitor 100ms --env-add VERSION=2 shop_{service}"));
        cluster.stack_ok(&["rollout", "status", "shop", "--wait"]);
    }
    cluster.stack_ok(&["rollback", "shop"]);
    assert_eq!(
        docker.ok("service inspect -f {{.Spec.TaskTemplate.ContainerSpec.Env}} shop_web shop_api"),
        "[VERSION=2]\n[]"
    );

    let container = docker.ok("ps -q -f name=shop_web");
    for (command, expected) in [("pause", "it is paused"), ("unpause", "no problems")] {
        docker.ok(&format!("{command} {container}"));
        cluster.wait(expected, || {
            let status = cluster.stack_ok(&["status"]);
            status.contains(expected).then_some(()).ok_or(status)
        });
    }
    cluster.down();
}

#[test]
fn a_forced_update_takes_a_new_local_image_unless_a_rollback_has_undone_it() {
    let cluster = cluster(1, 1, &[]);
    let docker = Docker::on(&cluster, "node1");
    let publish = |version: &str| {
        docker.ok(&format!("run --name {version} busybox:test sh -c 'echo {version} >/version'"));
        docker.ok(&format!("commit {version} site:latest"));
    };
    let forced = || {
        docker.ok(&format!("{UPDATE} -d --force shop_web"));
        cluster.stack_ok(&["rollout", "status", "shop", "--wait"]);
        cluster.stack_ok(&["exec", "shop/web", "cat", "/version"])
    };
    let web = "image: site, command: [sleep, '9999'], stop_grace_period: 0s, deploy: {update_config: {monitor: 100ms}}";
    let file = cluster.file("app.yml", &format!("name: shop\nservices: {{web: {{{web}}}}}"));
    for version in ["good", "buggy"] {
        publish(version);
        cluster.stack_ok(&["deploy", &file, "--stable", "0s"]);
    }
    cluster.stack_ok(&["rollback", "shop"]);
    assert_eq!(forced().trim(), "good");
    publish("mended");
    assert_eq!(forced().trim(), "mended");
    cluster.down();
}

#[test]
fn the_version_of_a_docker_client_returns_after_its_network_and_secret_were_taken_over() {
    let cluster = cluster(1, 1, &[]);
    let docker = Docker::on(&cluster, "node1");
    let file = |secret: &str, command: &str| {
        std::fs::write(cluster.scratch().join("key"), secret).unwrap();
        let web = format!("image: 'busybox:test', command: {command}, secrets: [key], stop_grace_period: 0s");
        let rollout = "deploy: {update_config: {monitor: 1s}, rollback_config: {monitor: 100ms}}";
        cluster.file("shop.yml", &format!("services: {{web: {{{web}, {rollout}}}}}\nsecrets: {{key: {{file: ./key}}}}"))
    };
    let assert_restored = || {
        cluster.stack_ok(&["rollout", "status", "shop", "--wait"]);
        assert_eq!(cluster.stack_ok(&["exec", "shop/web", "cat", "/run/secrets/key"]).trim(), "old");
    };
    file("old", "[sleep, '9999']");
    docker.ok(DEPLOY);
    assert!(!cluster.stack(&["deploy", &file("new", "['false']"), "--name", "shop", "--atomic"]).status.success());
    assert_eq!(cluster.stack_ok(&["exec", "shop/web", "cat", "/run/secrets/key"]).trim(), "old");
    for undo in ["shop", "shop/web", "docker"] {
        cluster.stack_ok(&["deploy", &file("new", "[sleep, '8888']"), "--name", "shop"]);
        match undo {
            "docker" => docker.ok("service rollback -q shop_web"),
            scope => cluster.stack_ok(&["rollback", scope]),
        };
        assert_restored();
    }
    cluster.down();
}
