//! Upgrades the hosts of release 0.3.0, which has no routes for that. The client has the plan here, so a host that it does not
//! confirm goes back to its previous programs.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use stack_api::views::{ClusterView, NodeView};
use stack_api::{Client, routes};
use stack_model::node::PROTOCOL_0_4;
use stack_model::upgrade::ROLLBACK_TIMEOUT;
use stack_model::{NodeId, NodeRole, Readiness};

use super::upgrade::reject_obstacles;
use crate::arguments::upgrades::UpgradeArguments;
use crate::failure::{ExitCode, Failure};
use crate::output;
use crate::release_files::Releases;
use crate::remote::{Target, upgrade as remote};
use crate::request::QUICK;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Longer than the default `node_timeout`, so a daemon that has died after its registration is down by then.
const MIN_UPTIME: Duration = Duration::from_secs(4);

/// A host that has the new programs beside its installed ones.
pub struct Host {
    id: NodeId,
    name: String,
    target: Target,
}

/// Checks all hosts, and copies the programs to those of the earlier release. Returns these, in the order of their restarts.
pub async fn prepare(
    client: &Client,
    nodes: &[NodeView],
    releases: &Releases,
    arguments: &UpgradeArguments,
) -> Result<Vec<Host>, Failure> {
    if let Some((name, _)) = arguments.ssh.iter().find(|(name, _)| nodes.iter().all(|node| node.name != *name)) {
        return Err(Failure::new(ExitCode::NotFound, format!("`--ssh`: there is no node `{name}`")));
    }
    let cluster: ClusterView = client.invoke(routes::CLUSTER, &[], QUICK).await?;
    let (mut planned, mut obstacles) = (Vec::new(), Vec::new());
    for node in nodes {
        let architecture = &node.description.architecture;
        let plan = absence(node, &cluster).map_or(Ok(()), |reason| Err(reason.to_owned())).and_then(|()| {
            let release = releases.get(architecture);
            let release = release.ok_or_else(|| format!("no release is for its architecture, {architecture}"))?;
            let is_earlier = node.description.protocol < PROTOCOL_0_4;
            is_earlier.then(|| Ok((node, release, target(node, arguments)?))).transpose()
        });
        match plan {
            Ok(plan) => planned.extend(plan),
            Err(obstacle) => obstacles.push((node.name.as_str(), obstacle)),
        }
    }
    reject_obstacles(obstacles.into_iter())?;
    // A leader hands over when it stops.
    planned.sort_by_key(|(node, ..)| (node.role != NodeRole::Controller, node.leader, &node.name));
    let mut hosts = Vec::new();
    for (node, release, target) in planned {
        output::progress(&format!("{}: uploading the programs over ssh", node.name));
        let bytes = release.programs.files.values().map(|file| file.bytes).sum();
        let obstacle = match remote::stage(&target, node.id, &release.directory, bytes) {
            Ok(new) if node.description.protocol < new.oldest_protocol => Some(format!(
                "{} does not work together with {}. Upgrade to the releases between them first",
                new.version, node.description.version
            )),
            Ok(_) => None,
            Err(failure) => Some(failure.message),
        };
        reject_obstacles(obstacle.map(|obstacle| (node.name.as_str(), obstacle)).into_iter())?;
        hosts.push(Host { id: node.id, name: node.name.clone(), target });
    }
    Ok(hosts)
}

/// Confirms a host that has returned after an earlier command was lost. It would go back while the next one restarts.
pub fn confirm_returned(nodes: &[NodeView], arguments: &UpgradeArguments) {
    let has_returned =
        |node: &&NodeView| node.description.protocol >= PROTOCOL_0_4 && node.readiness == Readiness::Ready;
    for target in nodes.iter().filter(has_returned).filter_map(|node| target(node, arguments).ok()) {
        // It fails on a host without a trial. The last check finds one that still has one.
        let _ = remote::confirm(&target);
    }
}

/// Pure.
fn target(node: &NodeView, arguments: &UpgradeArguments) -> Result<Target, String> {
    if let Some((_, target)) = arguments.ssh.iter().find(|(name, _)| *name == node.name) {
        return Ok(target.clone());
    }
    let needs_ssh = || format!("its release needs ssh. Pass `--ssh-user USER` or `--ssh {}=ssh://HOST`", node.name);
    let user = arguments.ssh_user.as_ref().ok_or_else(needs_ssh)?;
    match node.address {
        SocketAddr::V4(address) => format!("ssh://{user}@{}", address.ip()).parse(),
        SocketAddr::V6(address) => format!("ssh://{user}@[{}]", address.ip()).parse(),
    }
}

/// Pure. Why a node does not take part in the cluster.
fn absence(node: &NodeView, cluster: &ClusterView) -> Option<&'static str> {
    let voters = cluster.controllers.iter().filter(|controller| controller.voter);
    // Further controllers are spares.
    let lacks_vote = voters.clone().count() < 5 && voters.clone().all(|voter| voter.node != node.id);
    if node.readiness != Readiness::Ready {
        Some("it is down")
    } else {
        (node.role == NodeRole::Controller && lacks_vote).then_some("its controller does not vote")
    }
}

pub async fn upgrade(client: &Client, hosts: Vec<Host>, timeout: Duration) -> Result<(), Failure> {
    for Host { id, name, target } in hosts {
        let stopped = |reason: String| {
            Failure::new(ExitCode::NotConverged, format!("the upgrade has failed at {name}: {reason}"))
                .with_hint("`journalctl -u stackd` on that host has the details; the same command continues")
        };
        // The restart of a second controller would cost the quorum.
        if !wait_for(client, timeout, Duration::ZERO, |_| true).await {
            return Err(stopped("a host is down, so it was not restarted".to_owned()));
        }
        output::progress(&format!("{name}: restarting"));
        // The host waits longer than the client, which needs time to confirm.
        remote::restart(&target, timeout + QUICK).map_err(|failure| stopped(failure.message))?;
        let is_new = |node: &NodeView| node.id != id || node.description.protocol >= PROTOCOL_0_4;
        if !wait_for(client, timeout, MIN_UPTIME, is_new).await {
            let ending = remote::roll_back(&target, ROLLBACK_TIMEOUT.to_duration());
            let ending = ending.unwrap_or_else(|failure| failure.message);
            let timeout = humantime::format_duration(timeout);
            return Err(stopped(format!("the cluster was not complete again within {timeout}; {ending}")));
        }
        remote::confirm(&target).map_err(|failure| stopped(failure.message))?;
        output::progress(&format!("{name}: upgraded"));
    }
    Ok(())
}

/// Returns whether all nodes have taken part and have met the condition for the time `stable`.
async fn wait_for(client: &Client, timeout: Duration, stable: Duration, is_met: impl Fn(&NodeView) -> bool) -> bool {
    let (started, mut since) = (Instant::now(), None);
    while started.elapsed() < timeout {
        let nodes = client.invoke::<Vec<NodeView>>(routes::NODES, &[], QUICK).await;
        let cluster = client.invoke::<ClusterView>(routes::CLUSTER, &[], QUICK).await;
        let holds = nodes
            .ok()
            .zip(cluster.ok())
            .is_some_and(|(nodes, cluster)| nodes.iter().all(|node| absence(node, &cluster).is_none() && is_met(node)));
        since = holds.then(|| since.unwrap_or_else(Instant::now));
        if since.is_some_and(|since| since.elapsed() >= stable) {
            return true;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    false
}
