//! Three hosts, of which one dies.

use anyhow::Result;
use serde_json::{Value, json};

use crate::cluster::{Cluster, idle_services};
use crate::process::{Run, wait_for, wait_until};
use crate::report::{Report, STACK};
use crate::workspace::Workspace;

const TASKS: usize = 6;

pub fn run(workspace: &Workspace, report: &mut Report) -> Result<()> {
    let cluster = Cluster::up(workspace, &workspace.programs, "three", "--nodes 3 --controllers 3")?;
    for round in workspace.rounds() {
        for (host, offset) in [("host", 1), ("the leader's host", 0)] {
            cluster.deploy(idle_services(1, &json!({"replicas": TASKS})))?.run()?;
            let victim = (leader(&cluster)? + offset) % 3;
            let name = &cluster.hosts[victim].name;
            let is_elsewhere =
                |task: &&Value| task["ready"] == true && task["desired"] == "running" && task["node_name"] != *name;
            report.time(&format!("{host} killed -> its tasks run elsewhere"), STACK, || {
                cluster.dev(&format!("kill {name}"))?;
                wait_until("the tasks", || {
                    // Requests fail during an election.
                    let tasks = cluster.api((victim + 1) % 3)?.list("/v1/tasks").unwrap_or_default();
                    Ok(tasks.iter().filter(is_elsewhere).count() == TASKS)
                })
            })?;
            cluster.dev(&format!("restart {name}"))?;
            leader(&cluster)?;
            cluster.stack("rm bench").run()?;
        }
        let name = &cluster.hosts[leader(&cluster)?].name;
        report.time("leader killed -> next write accepted", STACK, || {
            cluster.dev(&format!("kill {name} --daemon"))?;
            wait_until("a write", || Ok(cluster.stack(&format!("node label node1 round={round}")).run().is_ok()))
        })?;
        cluster.dev(&format!("restart {name} --daemon"))?;
        leader(&cluster)?;
    }
    Ok(())
}

/// Waits until all hosts are ready, and returns the index of the leader.
pub fn leader(cluster: &Cluster<'_>) -> Result<usize> {
    let find = || {
        let mut api = cluster.api(0).ok()?;
        api.list("/v1/nodes").ok().filter(|nodes| nodes.iter().all(|node| node["readiness"] == "ready"))?;
        let view: Value = serde_json::from_slice(&api.call("GET /v1/cluster").ok()?).ok()?;
        let leader = view["controllers"].as_array()?.iter().find(|controller| controller["leader"] == true)?;
        cluster.hosts.iter().position(|host| leader["name"] == host.name)
    };
    wait_for("a whole cluster", || Ok(find()))
}
