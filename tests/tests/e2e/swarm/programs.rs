//! Real programs that read the cluster: docker-py, and Traefik and Prometheus as tasks.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, get, text};

use super::{Docker, list, with_shop};

#[test]
fn docker_py_manages_the_cluster() {
    let cluster = crate::cluster(2, 1, &[]);
    let mut command = Command::new("python3");
    command.args(["-c", include_str!("client.py")]).env("PYTHONPATH", stack_testenv::tool("python"));
    let output = command.env("DOCKER_HOST", cluster.host("node1").docker_host).output().expect("Python runs");
    assert!(output.stdout.ends_with(b"all of it works"), "{}\n{}", text(&output), cluster.logs());
    cluster.down();
}

/// Mounts for a local program at `/program` and for its libraries.
fn mounts(program: &str) -> String {
    let libraries = ["/lib", "/lib64"].into_iter().filter(|path| Path::new(path).exists());
    let mut mounts: Vec<String> = libraries.map(|path| format!("'{path}:{path}:ro'")).collect();
    mounts
        .push(format!("'{}:/program:ro'", stack_testenv::tool(program).canonicalize().expect("the program").display()));
    mounts.join(", ")
}

/// Runs a local program as a task on a controller, with the read-only socket. It listens on port 9000.
fn deploy(cluster: &NamespacedCluster, program: &str, arguments: &str, configuration: &str) {
    let mounts = mounts(&format!("bin/{program}"));
    let _ = cluster.file("program.yml", configuration);
    let file = format!(
        r"name: tool
services:
  {program}:
    image: busybox:test
    command: /program {arguments}
    x-stack-docker-socket: read-only
    volumes: [{mounts}]
    configs: [{{source: program, target: /program.yml}}]
    ports: ['9000:9000']
    networks: [shop_front]
    deploy: {{placement: {{constraints: [node.role == manager]}}}}
configs: {{program: {{file: program.yml}}}}
networks: {{shop_front: {{external: true}}}}
"
    );
    cluster.stack_ok(&["deploy", &cluster.file("tool.yml", &file)]);
}

const TRAEFIK: &str = "
global: {checkNewVersion: false, sendAnonymousUsage: false}
entryPoints: {web: {address: ':9000'}}
providers:
  providersThrottleDuration: 100ms
  swarm: {exposedByDefault: false, refreshSeconds: 1}
";

#[test]
fn traefik_follows_tasks_also_after_a_restart_of_the_daemon() {
    stack_testenv::require(&["traefik"]);
    let cluster = with_shop(2, 1);
    deploy(&cluster, "traefik", "--configfile=/program.yml", TRAEFIK);
    let (address, mut names) = ((cluster.host("node1").address, 9000), BTreeSet::new());
    let mut reaches = |count: usize| {
        cluster.wait(&format!("answers of {count} tasks"), || {
            names.extend(get(address, "/name"));
            if names.len() >= count { Ok(()) } else { Err(text(&cluster.stack(&["logs", "tool"]))) }
        });
    };
    reaches(2);
    cluster.dev(&["restart", "node1", "--daemon"]);
    Docker::on(&cluster, "node1").shows("node ls --format {{.Status}}", &["Ready"; 2]);
    cluster.stack_ok(&["scale", "--detach", "shop/web=3"]);
    reaches(3);
    cluster.down();
}

#[test]
fn prometheus_finds_and_scrapes_services_tasks_and_nodes() {
    let cluster = with_shop(2, 1);
    // Discovery gives services and tasks their published port.
    let web = "[{source_labels: [__meta_dockerswarm_service_name], regex: shop_web, action: keep},
      {source_labels: [__address__], regex: '(.*):.*', replacement: '$1:80', target_label: __address__}]";
    let jobs = [("services", web), ("tasks", web), ("nodes", "[]")].map(|(role, rules)| {
        format!(
            "- job_name: {role}
  metrics_path: /metrics.txt
  dockerswarm_sd_configs: [{{host: 'unix:///var/run/docker.sock', role: {role}, port: 8080, refresh_interval: 1s}}]
  relabel_configs: {rules}
"
        )
    });
    let configuration = format!("global: {{scrape_interval: 1s}}\nscrape_configs:\n{}", jobs.concat());
    let arguments = "--config.file=/program.yml --storage.tsdb.path=/tmp/data --web.listen-address=:9000";
    deploy(&cluster, "prometheus", arguments, &configuration);
    let address = (cluster.host("node1").address, 9000);
    cluster.wait("the samples of all targets", || {
        let response = get(address, "/api/v1/query?query=orders").map_err(|error| error.to_string())?;
        let response: Value = serde_json::from_str(&response).map_err(|_| response)?;
        let count = |job| {
            list(&response["data"]["result"]).iter().filter(|one| one["metric"]["job"].as_str() == Some(job)).count()
        };
        if ["services", "tasks", "nodes"].map(count) == [1, 2, 2] { Ok(()) } else { Err(response.to_string()) }
    });
    cluster.down();
}

#[test]
fn a_task_reaches_the_cluster_by_its_socket() {
    let cluster = crate::failover_cluster(1, 1, &[]);
    let service = format!(
        "image: 'busybox:test', command: sleep 100000, volumes: [{}, '/var/run/docker.sock:/var/run/docker.sock']",
        mounts("new/docker")
    );
    // On a machine with Docker, the plain mount refers to Docker's socket.
    let full = if Path::new("/var/run/docker.sock").exists() { ", x-stack-docker-socket: read-write" } else { "" };
    let file = format!(
        "name: tool\nservices:\n  full: {{{service}{full}}}\n  reader: {{{service}, x-stack-docker-socket: read-only}}\n"
    );
    cluster.stack_ok(&["deploy", &cluster.file("tool.yml", &file)]);
    let responses = |task: &str, line: &str, expected: &str| {
        cluster.wait(&format!("{expected:?} of docker {line} in {task}"), || {
            let response = text(&cluster.stack(&["exec", task, "sh", "-c", &format!("/program {line}")]));
            if response.contains(expected) { Ok(response) } else { Err(response) }
        })
    };
    for restarts in [true, false] {
        responses("full", "node update --label-add a=b node1", "stdout: node1");
        responses("full", "swarm join-token -q worker", "STK-");
        responses("reader", "service ls", "tool_reader");
        responses("reader", "service rm tool_full", "this socket is read-only");
        responses("reader", "cp $HOSTNAME:/etc/hosts /tmp", "this socket is read-only");
        assert!(!responses("reader", "swarm join-token worker", "To add a worker").contains("STK-"));
        if restarts {
            cluster.dev(&["restart", "node1", "--daemon"]);
        }
    }
    cluster.down();
}
