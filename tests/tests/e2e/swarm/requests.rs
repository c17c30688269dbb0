//! The requests of well-known programs, with the fields that they read.

use serde_json::{Value, json};
use stack_testenv::namespaced::text;

use super::{Docker, ask, encoded, get, list, with_shop};

/// The requests and fields of Traefik's Swarm provider.
#[test]
fn traefik_requests_work() {
    let cluster = with_shop(1, 1);
    let socket = &Docker::on(&cluster, "node1").socket;
    assert!(get(socket, "/version")["ApiVersion"].is_string());
    let networks = get(socket, "/networks?filters=%7B%22scope%22%3A%7B%22swarm%22%3Atrue%7D%7D");
    let front =
        networks.as_array().expect("a list").iter().find(|one| one["Name"] == "shop_front").expect("the network");
    let services = get(socket, "/services");
    let web =
        services.as_array().expect("a list").iter().find(|one| one["Spec"]["Name"] == "shop_web").expect("a service");
    assert_eq!(web["Spec"]["Labels"]["traefik.enable"], "true");
    assert_eq!(web["Spec"]["EndpointSpec"]["Mode"], "vip");
    let addresses = web["Endpoint"]["VirtualIPs"].as_array().expect("addresses");
    assert!(addresses.iter().any(
        |one| one["NetworkID"] == front["Id"] && one["Addr"].as_str().is_some_and(|address| address.contains('/'))
    ));
    let filters = json!({"service": {web["ID"].as_str().expect("an id"): true}, "desired-state": {"running": true}});
    let tasks = get(socket, &format!("/tasks?filters={}", encoded(&filters.to_string())));
    assert_eq!(tasks.as_array().map(Vec::len), Some(2));
    for task in tasks.as_array().into_iter().flatten() {
        assert_eq!(task["Status"]["State"], "running");
        assert!(task["Slot"].as_u64().is_some_and(|slot| slot > 0));
        let node = get(socket, &format!("/nodes/{}", task["NodeID"].as_str().expect("a node")));
        assert!(node["Status"]["Addr"].as_str().is_some_and(|address| address.parse::<std::net::IpAddr>().is_ok()));
        let attachment = &task["NetworksAttachments"][0];
        assert_eq!(attachment["Network"]["ID"], front["Id"]);
        assert!(attachment["Addresses"][0].as_str().is_some_and(|address| address.contains('/')));
    }
    cluster.down();
}

/// The requests and fields of Portainer's agent on a host.
#[test]
fn portainer_requests_work() {
    let cluster = with_shop(1, 1);
    let socket = &Docker::on(&cluster, "node1").socket;
    let info = get(socket, "/info");
    assert!(info["Name"].is_string());
    assert_eq!(info["Swarm"]["ControlAvailable"], true);
    let node = get(socket, &format!("/nodes/{}", info["Swarm"]["NodeID"].as_str().expect("an id")));
    assert_eq!(node["ManagerStatus"]["Leader"], true);
    // It finds its own container by host name, and the other agents by service name.
    let own = cluster.stack_ok(&["exec", "shop/watcher", "hostname"]).trim().to_owned();
    let inspected = get(socket, &format!("/containers/{own}/json"));
    let networks = inspected["NetworkSettings"]["Networks"].as_object().expect("networks");
    let network = networks.values().next().expect("a network");
    assert!(network["IPAddress"].as_str().is_some_and(|address| !address.is_empty()), "{network}");
    let labels = &inspected["Config"]["Labels"];
    assert_eq!(labels["com.docker.swarm.service.name"], "shop_watcher");
    assert_eq!(labels["com.docker.stack.namespace"], "shop");
    cluster.wait("the addresses of the agents", || {
        let response = text(&cluster.stack(&["exec", "shop/watcher", "nslookup", "-type=a", "tasks.shop_watcher."]));
        if response.contains(network["IPAddress"].as_str().expect("an address")) { Ok(()) } else { Err(response) }
    });
    let network = get(socket, &format!("/networks/{}", network["NetworkID"].as_str().expect("an id")));
    assert_eq!((&network["Scope"], &network["Ingress"]), (&json!("swarm"), &json!(false)));
    cluster.down();
}

/// The requests of swarm-cronjob, which starts a scaled-down service on schedule.
#[test]
fn swarm_cronjob_requests_work() {
    let cluster = with_shop(1, 1);
    let socket = &Docker::on(&cluster, "node1").socket;
    let body = json!({
        "Name": "nightly", "Labels": {"swarm.cronjob.enable": "true"}, "Mode": {"Replicated": {"Replicas": 0}},
        "TaskTemplate": {
            "ContainerSpec": {"Image": "busybox:test", "Args": ["true"]},
            "RestartPolicy": {"Condition": "none"},
        },
    });
    let (status, made) = ask(socket, "POST", "/services/create", Some(&body.to_string()));
    assert_eq!(status, 201, "{made}");
    // It learns about services from events, and finds them by label.
    Docker::on(&cluster, "node1").shows("events --since 1h --until 0s -f type=service -f service=nightly --format {{.Action}}:{{.Actor.Attributes.name}}", &["create:nightly"]);
    let labelled = get(socket, &format!("/services?filters={}", encoded(r#"{"label":["swarm.cronjob.enable"]}"#)));
    assert!(list(&labelled).len() == 1 && labelled[0]["UpdatedAt"].is_string(), "{labelled}");
    assert_eq!(get(socket, "/nodes")[0]["Status"]["State"], "ready");
    for run in 1..=2 {
        let filter = encoded(r#"{"name":{"nightly":true}}"#);
        let mut service = get(socket, &format!("/services?filters={filter}"))[0].clone();
        let version = service["Version"]["Index"].clone();
        service["Spec"]["Mode"]["Replicated"]["Replicas"] = json!(1);
        service["Spec"]["TaskTemplate"]["ForceUpdate"] = version.clone();
        let path = format!("/services/{}/update?version={version}", service["ID"].as_str().expect("an id"));
        let (status, response) = ask(socket, "POST", &path, Some(&service["Spec"].to_string()));
        assert_eq!(status, 200, "{response}");
        cluster.wait("a run of the job", || {
            let tasks = get(socket, &format!("/tasks?filters={}", encoded(r#"{"service":["nightly"]}"#)));
            let tasks = tasks.as_array().expect("a list");
            let ended = tasks.iter().filter(|task| {
                task["Status"]["ContainerStatus"]["ExitCode"] == 0 && task["DesiredState"] == "shutdown"
            });
            if ended.count() == run { Ok(()) } else { Err(format!("{tasks:#?}")) }
        });
    }
    assert_eq!(ask(socket, "DELETE", "/services/nightly", None).0, 200);
    cluster.down();
}

/// Komodo reads with bollard's types, and runs the CLI for stacks and configs.
#[test]
fn komodo_requests_work() {
    use bollard_stubs::models;
    fn read<T: serde::de::DeserializeOwned>(docker: &Docker<'_>, path: &str) -> T {
        serde_json::from_value(get(&docker.socket, path)).unwrap_or_else(|error| panic!("{path}: {error}"))
    }
    let cluster = with_shop(1, 1);
    let docker = Docker::on(&cluster, "node1");
    assert!(read::<models::Swarm>(&docker, "/swarm").join_tokens.is_some());
    assert!(read::<Vec<models::Node>>(&docker, "/nodes")[0].manager_status.is_some());
    assert!(read::<Vec<models::Secret>>(&docker, "/secrets")[0].updated_at.is_some());
    assert_eq!(read::<Vec<models::Service>>(&docker, "/services").len(), 2);
    let web: models::Service = read(&docker, "/services/shop_web?insertDefaults=true");
    assert!(web.created_at.is_some() && web.updated_at.is_some() && web.version.is_some());
    assert_eq!(web.endpoint.unwrap().ports.unwrap()[0].published_port, Some(8080));
    let spec = web.spec.unwrap();
    assert!(spec.rollback_config.is_some() && spec.update_config.is_some());
    assert_eq!(spec.mode.unwrap().replicated.unwrap().replicas, Some(2));
    let template = spec.task_template.unwrap();
    assert!(template.container_spec.unwrap().image.unwrap().starts_with("busybox:test@sha256:"));
    assert!(template.restart_policy.unwrap().condition.is_some() && template.runtime.is_some());

    // A service is healthy if its tasks are in their desired states, including a finished job.
    docker.ok("service create -q --no-resolve-image --mode replicated-job busybox:test true");
    let tasks: Vec<models::Task> = read(&docker, "/tasks");
    assert_eq!(tasks.len(), 4);
    for task in tasks {
        assert_eq!(task.status.unwrap().state, task.desired_state);
    }
    for (line, field, start) in [
        ("stack ls", "Services", "2"),
        ("stack services shop", "Name", "shop_w"),
        ("stack ps --no-trunc shop", "CurrentState", "Running "),
        ("config ls", "Name", "shop_conf"),
    ] {
        let printed = docker.ok(&format!("{line} --format json"));
        let row: Value = serde_json::from_str(printed.lines().next().expect("a row")).expect("JSON");
        assert!(row[field].as_str().is_some_and(|value| value.starts_with(start)), "{line}: {row}");
    }
    cluster.down();
}
