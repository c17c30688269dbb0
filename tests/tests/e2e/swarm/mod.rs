//! Tests Docker Swarm clients against a cluster's sockets.

mod commands;
mod examples;
mod malformed;
mod membership;
mod programs;
mod requests;
mod validation;

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::process::{Command, Output};

use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, TIMEOUT, text};

/// The current Docker CLI on one host.
struct Docker<'a> {
    cluster: &'a NamespacedCluster,
    socket: String,
}

impl<'a> Docker<'a> {
    fn on(cluster: &'a NamespacedCluster, host: &str) -> Self {
        Self { cluster, socket: cluster.host(host).docker_host.trim_start_matches("unix://").to_owned() }
    }

    /// `line` holds shell-style arguments. The CLI has no timeout of its own when it waits for services.
    fn run(&self, line: &str) -> Output {
        let mut command = Command::new("sh");
        command
            .args(["-c", &format!("exec timeout {} \"$0\" {line}", TIMEOUT.as_secs())])
            .arg(stack_testenv::tool("new/docker"));
        command.env("DOCKER_HOST", format!("unix://{}", self.socket)).env_remove("DOCKER_CONTEXT");
        command.env("DOCKER_CONFIG", self.cluster.scratch().join("docker")).current_dir(self.cluster.scratch());
        command.output().expect("the Docker CLI runs")
    }

    #[track_caller]
    fn ok(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "docker {line}: {}\n{}", text(&output), self.cluster.logs());
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    #[track_caller]
    fn refuses(&self, line: &str, reason: &str) {
        let output = self.run(line);
        assert!(!output.status.success() && text(&output).contains(reason), "docker {line}: {}", text(&output));
    }

    /// Repeats a command until it prints these lines, in any order.
    fn shows(&self, line: &str, expected: &[&str]) {
        self.cluster.wait(&format!("{expected:?} of docker {line}"), || {
            let output = self.run(line);
            let printed = String::from_utf8_lossy(&output.stdout);
            let (mut lines, mut expected) = (printed.lines().collect::<Vec<_>>(), expected.to_vec());
            lines.sort_unstable();
            expected.sort_unstable();
            if output.status.success() && lines == expected { Ok(()) } else { Err(text(&output)) }
        });
    }
}

/// Sends a request and returns the response status and body.
fn ask(socket: &str, method: &str, path: &str, body: Option<&str>) -> (u16, Value) {
    request(socket, method, &format!("/v1.51{path}"), body.unwrap_or_default())
}

/// Like `ask`, for any API.
fn request(socket: &str, method: &str, path: &str, body: &str) -> (u16, Value) {
    let mut stream = UnixStream::connect(socket).expect("the daemon listens");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    let length = body.len();
    let head = format!(
        "{method} {path} HTTP/1.0\r\nHost: docker\r\nContent-Type: application/json\r\nContent-Length: {length}"
    );
    stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).expect("sent");
    let mut response = Vec::new();
    stream.read_to_end(&mut response).expect("an answer");
    let response = String::from_utf8_lossy(&response);
    let (head, body) = response.split_once("\r\n\r\n").expect("a head");
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status");
    (status, serde_json::from_str(body).unwrap_or(Value::Null))
}

pub fn get(socket: &str, path: &str) -> Value {
    let (status, body) = ask(socket, "GET", path, None);
    assert_eq!(status, 200, "{path}: {body}");
    body
}

fn inspect(cluster: &NamespacedCluster, name: &str) -> Value {
    serde_json::from_str(&cluster.stack_ok(&["inspect", name])).expect("JSON")
}

const SHOP: &str = r#"
services:
  web:
    image: busybox:test
    command: ["sh", "-c", "mkdir -p /www; cat /run/secrets/key /etc/conf > /www/index.html; echo $$HOSTNAME > /www/name; echo orders 7 > /www/metrics.txt; echo serving; exec httpd -f -p 80 -h /www"]
    init: true
    stop_grace_period: 1s
    ports: ["8080:80"]
    networks: [front]
    secrets: [key]
    configs: [{source: conf, target: /etc/conf}]
    deploy:
      replicas: 2
      update_config: {monitor: 100ms}
      labels:
        traefik.enable: "true"
        traefik.http.routers.web.rule: PathPrefix(`/`)
        traefik.http.services.web.loadbalancer.server.port: "80"
  watcher:
    image: busybox:test
    command: ["sleep", "1000000"]
    init: true
    stop_grace_period: 1s
    volumes: ["/var/run/docker.sock:/var/run/docker.sock:ro"]
    deploy: {mode: global, update_config: {monitor: 100ms}}
networks: {front: {}}
secrets: {key: {file: ./key}}
configs: {conf: {file: ./conf}}
"#;

/// Writes `shop.yml` and its files.
fn write_shop(cluster: &NamespacedCluster) {
    for (name, content) in [("shop.yml", SHOP), ("key", "hunter2 "), ("conf", "from a config")] {
        let _ = cluster.file(name, content);
    }
}

/// A cluster that runs the stack `shop`.
fn with_shop(nodes: u8, controllers: u8) -> NamespacedCluster {
    let cluster = crate::failover_cluster(nodes, controllers, &[]);
    write_shop(&cluster);
    cluster.stack_ok(&["deploy", "--detach", "-c", "shop.yml", "shop"]);
    cluster.wait_ready("shop/web", 2);
    cluster.wait_ready("shop/watcher", nodes.into());
    cluster
}

fn list(value: &Value) -> &[Value] {
    value.as_array().unwrap_or_else(|| panic!("no list: {value}"))
}

/// Percent-encodes a query value.
fn encoded(text: &str) -> String {
    text.bytes()
        .map(|byte| if byte.is_ascii_alphanumeric() { char::from(byte).to_string() } else { format!("%{byte:02X}") })
        .collect()
}
