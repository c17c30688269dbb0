//! `docker stack deploy` of the example files that the Docker CLI reads.

use std::fmt::Write as _;
use std::path::Path;

use serde_json::{Value, json};

use super::{Docker, get, list};
use crate::cluster;

/// Files from the stack file tests. The CLI itself rejects the others.
const FILES: [&str; 20] = [
    "gitea",
    "home-assistant",
    "loki-promtail",
    "mailserver",
    "mastodon",
    "matrix",
    "minio",
    "nextcloud",
    "pihole",
    "portainer-agent",
    "prometheus-grafana",
    "rails",
    "selenium",
    "traefik",
    "vaultwarden-caddy",
    "voting-app",
    "wireguard",
    "wordpress",
    "zabbix",
    "registry",
];

/// An override file that replaces each service's program. `resolved` is the output of `docker stack config`.
fn stand_ins(resolved: &str) -> (String, usize) {
    let services =
        resolved.lines().skip_while(|line| *line != "services:").skip(1).take_while(|line| line.starts_with(' '));
    let names: Vec<&str> = services.filter(|line| !line.starts_with("   ")).collect();
    let mut file = format!("{}\nservices:\n", resolved.lines().next().expect("the version"));
    for name in &names {
        let program = "entrypoint: [sh, -c, 'exec sleep 100000'], user: '0'";
        writeln!(file, "{name} {{image: 'busybox:test', {program}, stop_signal: SIGKILL}}").expect("text");
    }
    (file, names.len())
}

/// Whether a service mounts a path that this machine lacks. Swarm does not start it either.
fn lacks_a_path(service: &Value) -> bool {
    let mounts = service["Spec"]["TaskTemplate"]["ContainerSpec"]["Mounts"].as_array().into_iter().flatten();
    let mut paths = mounts.filter(|mount| mount["Type"] == "bind").filter_map(|mount| mount["Source"].as_str());
    paths.any(|path| !path.ends_with("docker.sock") && !Path::new(path).exists())
}

/// As in Swarm, every update gives a service a new version, even if nothing changes.
fn unstamped(mut services: Value) -> Value {
    for service in services.as_array_mut().expect("a list") {
        (service["Version"], service["UpdatedAt"]) = (Value::Null, Value::Null);
    }
    services
}

#[test]
fn example_files_are_deployed_and_removed() {
    let cluster = cluster(3, 1, &[]);
    let docker = Docker::on(&cluster, "node1");
    for name in ["db.env", ".env.production", "mailserver.env", "Caddyfile"] {
        let _ = cluster.file(name, "A=1\n");
    }
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates/stackfile/tests/files/real");
    for name in FILES {
        let text = std::fs::read_to_string(directory.join(format!("{name}.yml"))).expect("the file");
        // Tests must not mount an example's file server or need higher limits than the machine has.
        let text: String = text
            .split_inclusive('\n')
            .filter(|line| !line.contains("driver_opts:") && !line.contains("ulimits: {"))
            .collect();
        // The stand-in cannot pass a health check.
        let text = text.replace("healthcheck:", "x-healthcheck:");
        // Give required variables a default, and quote booleans, which the CLI does not accept as variable values.
        let _ = cluster.file("app.yml", &text.replace(":?", ":-").replace("_ENABLED: true", "_ENABLED: 'true'"));
        let (second, count) = stand_ins(&docker.ok("stack config -c app.yml"));
        let _ = cluster.file("second.yml", &second);
        let deploy = format!("stack deploy -d --resolve-image never -c app.yml -c second.yml {name}");
        docker.ok(&deploy);
        let services = get(&docker.socket, "/services");
        assert_eq!(list(&services).len(), count, "{name}");
        cluster.wait(&format!("all tasks of {name}"), || {
            let runs =
                |service: &Value| service["ServiceStatus"]["RunningTasks"] == service["ServiceStatus"]["DesiredTasks"];
            match list(&get(&docker.socket, "/services?status=true")).iter().all(|one| runs(one) || lacks_a_path(one)) {
                true => Ok(()),
                false => Err(cluster.stack_ok(&["ps"])),
            }
        });
        // The outcome of the first release may change in the meantime.
        let revisions = || -> Vec<Value> {
            list(&cluster.json(&["history", name])).iter().map(|version| version["revision"].clone()).collect()
        };
        let history = revisions();
        docker.ok(&deploy);
        assert_eq!(unstamped(get(&docker.socket, "/services")), unstamped(services), "the same file changes {name}");
        assert_eq!(revisions(), history);
        docker.ok(&format!("stack rm {name}"));
        cluster.wait("no stack", || Some(cluster.json(&["ls"])).filter(|all| *all != json!([])).map_or(Ok(()), Err));
    }
    assert_eq!(docker.ok("network ls -q -f scope=swarm"), "");
    cluster.down();
}
