//! `stack check`, REST and the Swarm API reject the same values for the same reason.

use serde_json::{Value, json};
use stack_testenv::namespaced::text;

use super::{Docker, ask, get, request};

/// One invalid service. Each form is the content of a JSON object.
struct Case {
    reason: &'static str,
    /// Keys of a service in a stack file.
    file: &'static str,
    /// Merged into a `ServiceSpec` of the REST API.
    rest: &'static str,
    /// Merged into the `TaskTemplate` of a Swarm service.
    swarm: &'static str,
}

const CASES: &[Case] = &[
    Case {
        reason: "`a=b` is not the kind of a generic resource",
        file: "deploy: {resources: {reservations: {generic_resources: [{discrete_resource_spec: {kind: a=b, value: 1}}]}}}",
        rest: r#""container": {"generic_resources": {"a=b": 1}}"#,
        swarm: r#""Resources": {"Reservations": {"GenericResources": [{"DiscreteResourceSpec": {"Kind": "a=b", "Value": 1}}]}}"#,
    },
    Case {
        reason: "`NET_ADMN` is not a capability",
        file: "cap_add: [NET_ADMN]",
        rest: r#""container": {"cap_add": ["NET_ADMN"]}"#,
        swarm: r#""ContainerSpec": {"CapabilityAdd": ["NET_ADMN"]}"#,
    },
    Case {
        reason: "`SIGTREM` is not a signal",
        file: "stop_signal: SIGTREM",
        rest: r#""container": {"stop_signal": "SIGTREM"}"#,
        swarm: r#""ContainerSpec": {"StopSignal": "SIGTREM"}"#,
    },
    Case {
        reason: "`vm.max_map_count` is not a namespaced sysctl",
        file: "sysctls: {vm.max_map_count: 262144}",
        rest: r#""container": {"sysctls": {"vm.max_map_count": "262144"}}"#,
        swarm: r#""ContainerSpec": {"Sysctls": {"vm.max_map_count": "262144"}}"#,
    },
    Case {
        reason: "`5000` is out of range",
        file: "oom_score_adj: 5000",
        rest: r#""container": {"oom_score_adj": 5000}"#,
        swarm: r#""ContainerSpec": {"OomScoreAdj": 5000}"#,
    },
    Case {
        reason: "`sislog` is not a supported log driver",
        file: "logging: {driver: sislog}",
        rest: r#""container": {"logging": {"driver": "sislog"}}"#,
        swarm: r#""LogDriver": {"Name": "sislog"}"#,
    },
    Case {
        reason: "`nofile` has a soft limit above its hard limit",
        file: "ulimits: {nofile: {soft: 9, hard: 1}}",
        rest: r#""container": {"ulimits": {"nofile": {"soft": 9, "hard": 1}}}"#,
        swarm: r#""ContainerSpec": {"Ulimits": [{"Name": "nofile", "Soft": 9, "Hard": 1}]}"#,
    },
    Case {
        reason: "does not begin with `CMD`, `CMD-SHELL` or `NONE`",
        file: "healthcheck: {test: [curl, localhost]}",
        rest: r#""container": {"healthcheck": {"test": ["curl", "localhost"]}}"#,
        swarm: r#""ContainerSpec": {"Healthcheck": {"Test": ["curl", "localhost"]}}"#,
    },
    Case {
        reason: "`relative` is not an absolute path",
        file: "volumes: [{type: tmpfs, target: relative}]",
        rest: r#""container": {"mounts": [{"target": "relative", "source": {"tmpfs": {}}}]}"#,
        swarm: r#""ContainerSpec": {"Mounts": [{"Type": "tmpfs", "Target": "relative"}]}"#,
    },
    Case {
        reason: "`/` is the root directory of the container",
        file: "volumes: [{type: tmpfs, target: /}]",
        rest: r#""container": {"mounts": [{"target": "/", "source": {"tmpfs": {}}}]}"#,
        swarm: r#""ContainerSpec": {"Mounts": [{"Type": "tmpfs", "Target": "/"}]}"#,
    },
    Case {
        reason: "`work` is not an absolute path",
        file: "working_dir: work",
        rest: r#""container": {"working_dir": "work"}"#,
        swarm: r#""ContainerSpec": {"Dir": "work"}"#,
    },
    Case {
        reason: "`colour == red` is not a placement constraint",
        file: "deploy: {placement: {constraints: [colour == red]}}",
        rest: r#""placement": {"constraints": [{"attribute": "colour", "equal": true, "value": "red"}]}"#,
        swarm: r#""Placement": {"Constraints": ["colour == red"]}"#,
    },
    Case {
        reason: "`zone` is not a node attribute",
        file: "deploy: {placement: {preferences: [{spread: zone}]}}",
        rest: r#""placement": {"spread": ["zone"]}"#,
        swarm: r#""Placement": {"Preferences": [{"Spread": {"SpreadDescriptor": "zone"}}]}"#,
    },
    Case {
        reason: "is below the minimum of 6 MiB",
        file: "mem_limit: 64",
        rest: r#""resources": {"memory_limit_bytes": 64}"#,
        swarm: r#""Resources": {"Limits": {"MemoryBytes": 64}}"#,
    },
];

fn merge(into: &mut Value, from: Value) {
    match (into, from) {
        (Value::Object(into), Value::Object(from)) => {
            from.into_iter().for_each(|(key, value)| merge(into.entry(key).or_insert(Value::Null), value));
        }
        (into, from) => *into = from,
    }
}

fn merged(mut base: Value, members: &str) -> Value {
    merge(&mut base, serde_json::from_str(&format!("{{{members}}}")).expect("JSON"));
    base
}

#[test]
fn all_entrances_reject_invalid_values_alike() {
    let cluster = crate::cluster(1, 1, &[]);
    let (docker, own) = (Docker::on(&cluster, "node1"), cluster.host("node1").stackd_socket.display().to_string());
    let check = |keys: &str, top: &str| {
        let file = format!("name: t\nservices:\n  s: {{image: 'busybox:test', {keys}}}\n{top}");
        cluster.stack(&["check", &cluster.file("app.yml", &file)])
    };
    let rest = |members: &str, volumes: Value| {
        let service =
            json!({"container": {"image": {"reference": "busybox:test"}}, "mode": {"replicated": {"replicas": 0}}});
        let spec = json!({"name": "t", "services": {"s": merged(service, members)}, "volumes": volumes});
        request(&own, "PUT", "/v1/stacks/t", &json!({"spec": spec}).to_string())
    };
    let swarm = |members: &str| {
        let template = merged(json!({"ContainerSpec": {"Image": "busybox:test"}}), members);
        let service = json!({"Name": "s", "Mode": {"Replicated": {"Replicas": 0}}, "TaskTemplate": template});
        ask(&docker.socket, "POST", "/services/create", Some(&service.to_string()))
    };
    let mut wrong = Vec::new();
    let mut expect = |reason: &str, checked: std::process::Output, responses: [(u16, Value); 2]| {
        if checked.status.code() != Some(3) || !text(&checked).contains(reason) {
            wrong.push(format!("{reason}: stack check: {}", text(&checked)));
        }
        for (api, (status, body)) in ["REST", "Swarm"].into_iter().zip(responses) {
            if !(400..500).contains(&status) || !body["message"].as_str().is_some_and(|text| text.contains(reason)) {
                wrong.push(format!("{reason}: {api}: {status} {body}"));
            }
        }
    };
    for case in CASES {
        expect(case.reason, check(case.file, ""), [rest(case.rest, json!({})), swarm(case.swarm)]);
    }
    let mount = r#""ContainerSpec": {"Mounts": [{"Type": "volume", "Source": "rows", "Target": "/rows",
        "VolumeOptions": {"DriverConfig": {"Name": "glusterfs"}}}]}"#;
    expect(
        "`glusterfs` is not a supported volume driver",
        check("volumes: ['rows:/rows']", "volumes: {rows: {driver: glusterfs}}"),
        [rest("", json!({"rows": {"driver": "glusterfs"}})), swarm(mount)],
    );
    // In Swarm's documents, ports are outside the task template.
    let ports = json!([{"PublishedPort": 7006, "TargetPort": 80}, {"PublishedPort": 7006, "TargetPort": 81}]);
    let template = json!({"ContainerSpec": {"Image": "busybox:test"}});
    let service = json!({"Name": "s", "TaskTemplate": template, "EndpointSpec": {"Ports": ports}}).to_string();
    let members = r#""ports": [{"published": 7006, "target": 80}, {"published": 7006, "target": 81}]"#;
    expect(
        "is published twice",
        check("ports: ['7006:80', '7006:81']", ""),
        [rest(members, json!({})), ask(&docker.socket, "POST", "/services/create", Some(&service))],
    );
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    // Only the cluster knows its own ports.
    let (status, body) = rest(r#""ports": [{"published": 4600, "target": 80}]"#, json!({}));
    assert!(status == 409 && body.to_string().contains("is the cluster's own port on node1"), "{status} {body}");
    let (status, body) = rest(r#""ports": [{"target": "http"}]"#, json!({}));
    assert!(status == 400 && body.to_string().contains("spec.services.s.ports[0].target"), "{status} {body}");
    assert_eq!(get(&docker.socket, "/services"), json!([]));

    // Without the invalid value, each request is accepted.
    assert!(check("", "").status.success());
    // As in Docker, -1 means no limit.
    assert_eq!((rest("", json!({})).0, swarm(r#""Resources": {"Limits": {"Pids": -1}}"#).0), (200, 201));
    cluster.down();
}

#[test]
fn the_swarm_api_stores_a_registry_login_and_names_its_caller() {
    let cluster = crate::cluster(1, 1, &[]);
    let docker = Docker::on(&cluster, "node1");
    std::fs::create_dir(cluster.scratch().join("docker")).expect("a directory");
    // `deployer:hunter2`, for a registry that refuses connections.
    let _ = cluster.file("docker/config.json", r#"{"auths": {"127.0.0.1:1": {"auth": "ZGVwbG95ZXI6aHVudGVyMg=="}}}"#);
    let image = format!("127.0.0.1:1/team/web@sha256:{}", "a".repeat(64));
    docker.ok(&format!("service create -d --name web --replicas 0 --no-resolve-image --with-registry-auth {image}"));
    let own = cluster.host("node1").stackd_socket.display().to_string();
    let logins = json!([{"registry": "127.0.0.1:1", "username": "deployer"}]);
    assert_eq!(request(&own, "GET", "/v1/registries", ""), (200, logins));
    let stack = cluster.json(&["ls"])[0]["name"].as_str().expect("a stack").to_owned();
    assert_eq!(cluster.json(&["history", &stack])[0]["by"], "docker");
    cluster.down();
}
