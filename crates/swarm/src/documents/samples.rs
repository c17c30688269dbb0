//! A test cluster, planned by the real planner, with running tasks.

use std::collections::BTreeMap;

use serde_json::json;
use stack_model::spec::StackSpec;
use stack_model::{
    ContentId, Contents, NodeDescription, NodeId, NodeRole, Phase, Readiness, Report, TaskId, TaskStatus, Timestamp,
};
use stack_planner::{ClusterIdentity, Command, Entry, Ids, Secret, State, apply, plan};

fn put(state: &mut State, command: Command) {
    let entry = Entry::new(state.revision + 1, Timestamp(1_700_000_000_000 + state.revision));
    let kind = command.kind();
    apply(state, entry, command).unwrap_or_else(|error| panic!("{kind}: {error}"));
}

/// The id of one of its nodes.
pub fn node(number: u32) -> NodeId {
    NodeId::from_bits(u128::from(number) + 1)
}

/// A cluster with these stacks and all their tasks running.
pub fn cluster(nodes: u32, stacks: Vec<StackSpec>, contents: &Contents) -> State {
    let mut state = State::default();
    let secret = |text: &str| Secret(text.to_owned());
    let identity = ClusterIdentity {
        cluster_id: "c".repeat(25),
        ca_certificate: "CERTIFICATE".to_owned(),
        ca_key: secret("k"),
        worker_token: secret("w"),
        controller_token: secret("c"),
        encrypts_networks: false,
        address_pools: None,
    };
    put(&mut state, Command::Initialize { identity });
    for number in 0..nodes {
        let description = NodeDescription {
            hostname: format!("node{number}"),
            operating_system: "linux".to_owned(),
            architecture: "amd64".to_owned(),
            cpu_millis: 64_000,
            memory_bytes: 1 << 40,
            protocol: stack_model::node::PROTOCOL,
            ..NodeDescription::default()
        };
        let is_first = number == 0;
        put(
            &mut state,
            Command::AddNode {
                id: node(number),
                role: if is_first { NodeRole::Controller } else { NodeRole::Worker },
                address: format!("10.0.{}.{}:4600", number / 250, number % 250 + 1).parse().unwrap(),
                description,
                raft_id: is_first.then_some(7),
            },
        );
    }
    let ready = (0..nodes).map(|number| (node(number), Readiness::Ready)).collect();
    put(&mut state, Command::SetReadiness { nodes: ready });
    for spec in stacks {
        put(
            &mut state,
            Command::PutStack { spec: Box::new(spec), expected_revision: None, contents: contents.clone() },
        );
    }
    let mut generated = 1_u128 << 100;
    loop {
        let mut draw = || {
            generated += 1;
            generated
        };
        let plan = plan(&state, state.time, &mut Ids(&mut draw));
        if plan.changes.is_empty() {
            return state;
        }
        put(&mut state, Command::Commit { plan });
        let mut reports: BTreeMap<NodeId, BTreeMap<TaskId, TaskStatus>> = BTreeMap::new();
        for task in state.tasks.values() {
            let status = TaskStatus {
                phase: Phase::Running,
                ready: true,
                container: Some(task.id.to_string()),
                pid: Some(4242),
                ..TaskStatus::assigned(state.time)
            };
            reports.entry(task.node).or_default().insert(task.id, status);
        }
        let generation = |node: &NodeId| state.generations.get(node).copied().unwrap_or_default();
        let reports = reports
            .into_iter()
            .map(|(node, tasks)| Report { inventory: None, node, generation: generation(&node), tasks })
            .collect();
        put(&mut state, Command::Report { reports });
    }
}

/// A sample content id.
pub fn content() -> ContentId {
    ContentId::of_bytes([7; 32])
}

/// A stack whose service uses most of the available settings.
pub fn rich() -> StackSpec {
    serde_json::from_value(json!({
        "name": "shop",
        "services": {"web": {
            "container": {
                "image": {"reference": "team/web:1", "digest": format!("sha256:{}", "ab".repeat(32))},
                "entrypoint": ["/start"], "command": ["--fast", "now"],
                "environment": {"A": "1", "B": "x=y"}, "environment_removed": ["OLD"], "labels": {"tier": "front"},
                "user": "1000:1000", "group_add": ["audio"], "working_dir": "/srv", "hostname": "{{.Task.Slot}}.web",
                "extra_hosts": [["db", "10.0.0.9"]], "dns": ["10.0.0.53"], "dns_search": ["example.org"],
                "mounts": [
                    {"target": "/data", "source": {"volume": {"name": "data"}}},
                    {"target": "/tmp", "source": {"tmpfs": {"size": 1048576, "options": ["uid=1000"]}}},
                    {"target": "/etc/host", "read_only": true, "source": {"bind": {"path": "/etc/host", "relabel": "shared"}}},
                ],
                "secrets": [{"source": "key", "target": "/run/secrets/key", "uid": 5}],
                "configs": [{"source": "conf", "target": "/etc/conf"}],
                "read_only": true, "init": true, "stop_signal": "SIGQUIT", "stop_grace_period": 2500,
                "healthcheck": {"test": ["CMD", "true"], "interval": 1500, "retries": 4},
                "cap_add": ["NET_ADMIN"], "cap_drop": ["ALL"], "no_new_privileges": true, "seccomp": "unconfined",
                "devices": [], "ulimits": {"nofile": {"soft": 10, "hard": 20}}, "sysctls": {"net.core.somaxconn": "9"},
                "oom_score_adj": 5, "shm_size": 4096, "logging": {"driver": "local", "options": {"max-size": "1m"}},
            },
            "mode": {"replicated": {"replicas": 2}},
            "placement": {"constraints": [{"attribute": "node.platform.os", "equal": true, "value": "linux"}]},
            "resources": {"cpu_limit_millis": 500, "memory_limit_bytes": 52_428_800, "memory_reservation_bytes": 1024},
            "restart": {"condition": "on_failure", "delay": 100, "max_attempts": 3, "window": 9000},
            "update": {"parallelism": 2, "delay": 10, "order": "start_first", "failure_action": "rollback",
                "max_failure_ratio_permille": 250},
            "ports": [{"target": 80, "published": 8080, "host_ip": "10.0.0.1"}, {"target": 53, "published": 5353, "protocol": "udp", "mode": "host"}],
            "networks": {"front": {"aliases": ["www"], "priority": 5}},
            "labels": {"traefik.enable": "true"},
        }},
        "networks": {"front": {}},
        "volumes": {"data": {"labels": {"keep": "yes"}}},
        "secrets": {"key": {"content": content()}},
        "configs": {"conf": {"content": content()}},
    }))
    .unwrap()
}
