//! Small writes over HTTP. Each client is a curl with one connection.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::failover::leader;
use crate::cluster::Cluster;
use crate::daemon::{DOCKER, Daemon};
use crate::process::{Run, concurrently};
use crate::report::{Report, STACK, Unit, timed};
use crate::workspace::Workspace;

/// Numbers of clients, and the writes of each.
const LOADS: [(usize, usize); 2] = [(1, 500), (32, 60)];

pub fn run(workspace: &Workspace, report: &mut Report) -> Result<()> {
    DirBuilder::new().mode(0o700).create(workspace.directory.join("keys"))?;
    let value = "0".repeat(480);
    for controllers in [1, 3] {
        let cluster = Cluster::up(
            workspace,
            &workspace.programs,
            "writes",
            &format!("--nodes {controllers} --controllers {controllers}"),
        )?;
        let peer = if controllers == 1 { Daemon::peer_swarm(workspace, report)? } else { None };
        let ours = node_update(&cluster)?;
        for (round, load) in workspace.rounds().flat_map(|round| LOADS.map(|load| (round, load))) {
            let work = format!("writes, controllers: {controllers}, clients: {}", load.0);
            let label = |client, number| json!({"labels": {format!("client{client}"): format!("{number}-{value}")}});
            report.record(&work, STACK, Unit::PerSecond, rate(workspace, load, &ours, label)?);
            if let Some(peer) = &peer {
                let target = format!("unix-socket = {}\nurl = http://docker/configs/create\n", json!(peer.socket()));
                let config =
                    |client, number| json!({"Name": format!("w{round}-{}-{client}-{number}", load.0), "Data": value});
                report.record(&work, DOCKER, Unit::PerSecond, rate(workspace, load, &target, config)?);
            }
        }
    }
    Ok(())
}

/// The options of curl that change a node at the leader, with the operator's certificate.
fn node_update(cluster: &Cluster<'_>) -> Result<String> {
    let (context, address) = (cluster.context()?, cluster.hosts[leader(cluster)?].address);
    let mut options = format!(
        "request = PATCH\nurl = https://controller.stack:4600/v1/nodes/node1\nresolve = controller.stack:4600:{address}\n"
    );
    for (option, field) in [("cacert", "ca_certificate"), ("cert", "certificate"), ("key", "key")] {
        let pem = context["remote"][field].as_str().with_context(|| format!("the context has no {field}"))?;
        options += &format!("{option} = {}\n", json!(cluster.workspace.write(&format!("keys/{field}"), pem)?));
    }
    Ok(options)
}

fn rate(
    workspace: &Workspace,
    (clients, writes): (usize, usize),
    target: &str,
    body: impl Fn(usize, usize) -> Value,
) -> Result<f64> {
    let common = "header = Content-Type:application/json\noutput = /dev/null\nwrite-out = \"%{http_code} \"";
    let file = |client| {
        let request = |number| format!("{target}{common}\ndata = {}\n", json!(body(client, number).to_string()));
        workspace.write(&format!("client{client}"), (0..writes).map(request).collect::<Vec<_>>().join("next\n"))
    };
    let files = (0..clients).map(file).collect::<Result<Vec<_>>>()?;
    let (statuses, milliseconds) =
        timed(|| concurrently(&files, |file| workspace.command("curl").arg("-sSK").arg(file).run()))?;
    let accepted = statuses.concat().split(' ').filter(|status| status.starts_with('2')).count();
    ensure!(accepted == clients * writes, "only {accepted} of {} writes were accepted", clients * writes);
    Ok(accepted as f64 * 1000.0 / milliseconds)
}
