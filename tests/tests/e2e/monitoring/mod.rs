//! Alerts, the history of usage and events, and the console.

mod alerts;
mod console;
mod history;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use stack_testenv::namespaced::{NamespacedCluster, text};

/// Runs a command with `--format json`, which may fail while a host is down.
fn try_json(cluster: &NamespacedCluster, line: &str) -> Result<Value, String> {
    let output = cluster.stack(&line.split(' ').chain(["--format", "json"]).collect::<Vec<_>>());
    serde_json::from_slice(&output.stdout).map_err(|_| text(&output))
}

fn leader(cluster: &NamespacedCluster) -> String {
    cluster.wait("a leader", || {
        let nodes = try_json(cluster, "node ls")?;
        let leader = nodes.as_array().unwrap().iter().find(|node| node["leader"] == true);
        leader.map(|node| node["name"].as_str().unwrap().to_owned()).ok_or(nodes.to_string())
    })
}

/// Lets the daemon shut down in order, as a service manager does.
fn restart_daemon(cluster: &NamespacedCluster, host: &str) {
    let pid = cluster.host(host).pid;
    kill(Pid::from_raw(pid.unwrap()), Signal::SIGTERM).unwrap();
    cluster.wait("end of the daemon", || cluster.host(host).pid.map_or(Ok(()), Err));
    cluster.dev(&["restart", host, "--daemon"]);
}
