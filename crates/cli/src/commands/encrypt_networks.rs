//! `stack cluster encrypt-networks`. A firewall may admit plain traffic and drop that of tunnels, so the command checks its result.

use std::collections::BTreeSet;
use std::time::Duration;

use stack_api::bodies::EncryptionRequest;
use stack_api::examination::{ExaminationView, Verdict};
use stack_api::views::{Convergence, EncryptionView, NetworkView, NodeView};
use stack_api::{Client, routes};
use stack_model::Readiness;

use super::doctor;
use crate::failure::{ExitCode, Failure};
use crate::output;
use crate::request::{QUICK, Session, Timeouts};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CONVERSION_TIMEOUT: Duration = Duration::from_secs(60);
/// WireGuard repeats a lost handshake after five seconds, and each check takes about three.
const CHECKS: usize = 4;

pub async fn run(session: &Session, encrypted: bool, verify: bool) -> Result<(), Failure> {
    let client = session.client()?;
    let nodes: Vec<NodeView> = client.invoke(routes::NODES, &[], QUICK).await?;
    let mut behind_nat: Vec<_> =
        nodes.into_iter().filter(|node| node.description.behind_nat).map(|node| node.name).collect();
    behind_nat.sort();
    if verify && !encrypted && !behind_nat.is_empty() {
        let message = format!(
            "nothing was changed, because only encrypted networks reach hosts behind NAT: {}",
            behind_nat.join(", ")
        );
        return Err(
            Failure::new(ExitCode::Failed, message).with_hint("remove these hosts first. `--no-verify` cuts them off")
        );
    }
    let verify = verify && encrypted;
    // The paths to hosts behind NAT can only work afterwards.
    if verify
        && behind_nat.is_empty()
        && let Some(failure) = broken_path(&client).await?
    {
        return Err(Failure::new(ExitCode::Failed, format!("nothing was changed, because {}", failure.message))
            .with_hint("see `stack doctor`. `--no-verify` skips the checks, and `--off` turns encryption off"));
    }
    output::note("packets between two hosts are lost until both have converted; TCP sends them again");
    let EncryptionView { converted, kept } = set(&client, encrypted, BTreeSet::new()).await?;
    let mut outcome = wait_for_hosts(&client).await;
    if verify && outcome.is_ok() {
        outcome = wait_for_paths(&client).await;
    }
    if let Err(mut failure) = outcome {
        if verify && !converted.is_empty() {
            output::warning("turning encryption off again");
            set(&client, false, converted.into_iter().collect()).await?;
            wait_for_hosts(&client).await?;
            (failure.code, failure.message) = (ExitCode::Failed, format!("with encryption, {}", failure.message));
        }
        return Err(failure);
    }
    let [now, other] = if encrypted { ["encrypted", "unencrypted"] } else { ["unencrypted", "encrypted"] };
    converted.iter().for_each(|name| output::progress(&format!("network {name} is {now}")));
    kept.iter()
        .for_each(|name| output::warning(&format!("network {name} has a setting of its own, and stays {other}")));
    let down = down_nodes(&client).await?;
    if !down.is_empty() {
        output::warning(&format!("down: {}. They convert when they return, without a check", down.join(", ")));
    }
    output::progress(&format!("new networks are {now} by default"));
    Ok(())
}

async fn set(client: &Client, encrypted: bool, decrypt: BTreeSet<String>) -> Result<EncryptionView, Failure> {
    let request = EncryptionRequest { encrypted, decrypt };
    Ok(client.call(routes::SET_ENCRYPTION, &[], None::<&()>, Some(&request), QUICK).await?)
}

async fn down_nodes(client: &Client) -> Result<Vec<String>, Failure> {
    let nodes: Vec<NodeView> = client.invoke(routes::NODES, &[], QUICK).await?;
    Ok(nodes.into_iter().filter(|node| node.readiness == Readiness::Down).map(|node| node.name).collect())
}

/// Covers all networks, so that a repeated command also waits for what an interrupted one has begun.
async fn wait_for_hosts(client: &Client) -> Result<(), Failure> {
    let timeouts = Timeouts::new(CONVERSION_TIMEOUT);
    let mut left: Vec<NetworkView> = client.invoke(routes::NETWORKS, &[], QUICK).await?;
    while let Some(network) = left.last() {
        let waiting = match lagging_host(client, &network.name).await {
            Ok(Some(waiting)) => waiting,
            Err(failure) if failure.code != ExitCode::NotFound => failure.message,
            Ok(None) | Err(_) => {
                left.pop();
                continue;
            }
        };
        if timeouts.left().is_zero() {
            return Err(Failure::new(ExitCode::NotConverged, waiting).with_hint("see `stack doctor`"));
        }
        output::status(&waiting);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn lagging_host(client: &Client, name: &str) -> Result<Option<String>, Failure> {
    let network: NetworkView = client.invoke(routes::NETWORK, &[name], QUICK).await?;
    let down = down_nodes(client).await?;
    Ok(network.hosts.into_iter().filter(|host| !down.contains(&host.node)).find_map(|host| {
        let reason = match host.convergence? {
            Convergence::InForce => return None,
            Convergence::Behind { problem } => problem,
            Convergence::Unknown { reason } => Some(reason),
        };
        let reason = reason.map(|reason| format!(": {reason}")).unwrap_or_default();
        Some(format!("{} has not converted network {name}{reason}", host.node))
    }))
}

async fn wait_for_paths(client: &Client) -> Result<(), Failure> {
    for _ in 1..CHECKS {
        if let Ok(None) = broken_path(client).await {
            return Ok(());
        }
    }
    broken_path(client).await?.map_or(Ok(()), Err)
}

/// A host that is up, and is not known to reach the others on the networks of containers.
async fn broken_path(client: &Client) -> Result<Option<Failure>, Failure> {
    output::status("checking the connections between hosts");
    let view: ExaminationView = client.invoke(routes::DOCTOR, &[], doctor::TIMEOUT).await?;
    let down = down_nodes(client).await?;
    Ok(view.nodes.into_iter().filter(|node| !down.contains(&node.name)).find_map(|node| {
        let mut failed = node.findings.into_iter().filter(|finding| finding.verdict == Verdict::Failure);
        let finding = failed.find(|finding| ["containers", "node"].contains(&finding.subject.as_str()))?;
        let failure = Failure::new(ExitCode::Failed, format!("{} fails a check: {}", node.name, finding.text));
        Some(finding.remedy.into_iter().fold(failure, Failure::with_hint))
    }))
}
