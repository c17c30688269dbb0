//! `stack cluster encrypt-networks`. A firewall may admit only plain traffic or only that of tunnels, so the command checks its result.
//! The leader ends a conversion that a lost client has left pending.

use std::time::Duration;

use stack_api::bodies::{EncryptionRequest, EndConversionRequest};
use stack_api::examination::{ExaminationView, Verdict};
use stack_api::views::{Convergence, EncryptionView, NetworkView, NodeView, Written};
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
    // A broken path is no obstacle, because the conversion may be its remedy.
    if verify && let Some(failure) = failed_check(&client, &["node"]).await? {
        return Err(Failure::new(ExitCode::Failed, format!("nothing was changed, because {}", failure.message))
            .with_hint("see `stack doctor`. `--no-verify` skips the checks"));
    }
    output::note("packets between two hosts are lost until both have converted; TCP sends them again");
    let request = EncryptionRequest { encrypted, tentative: verify };
    let EncryptionView { converted, kept } =
        client.call(routes::SET_ENCRYPTION, &[], None::<&()>, Some(&request), QUICK).await?;
    let outcome = wait_for_hosts(&client).await;
    if verify {
        let outcome = if outcome.is_ok() { wait_for_paths(&client, encrypted, &converted).await } else { outcome };
        end(&client, encrypted, &converted, outcome).await?;
    } else {
        outcome?;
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

/// Confirms or undoes the conversion.
async fn end(
    client: &Client,
    encrypted: bool,
    converted: &[String],
    checks: Result<(), Failure>,
) -> Result<(), Failure> {
    let undo = checks.is_err() && !converted.is_empty();
    if undo {
        output::warning(if encrypted { "turning encryption off again" } else { "turning encryption on again" });
    }
    let request = EndConversionRequest { encrypted, undo };
    let _: Written = client.call(routes::END_CONVERSION, &[], None::<&()>, Some(&request), QUICK).await?;
    // The leader or another client may have ended it first, either way.
    if !is_undone(client, encrypted, converted).await? {
        if undo {
            output::warning("the conversion had been confirmed, and stays");
        }
        return checks;
    }
    wait_for_hosts(client).await?;
    let mut failure = checks.err().unwrap_or_else(|| {
        Failure::new(ExitCode::Failed, "hosts lost each other, or another client has undone the conversion")
    });
    let with = if encrypted { "with" } else { "without" };
    (failure.code, failure.message) = (ExitCode::Failed, format!("{with} encryption, {}", failure.message));
    output::note("the networks are as before. `--no-verify` converts them without the checks");
    Err(failure)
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

/// Ends early if the leader undoes the conversion, after which a check would pass.
async fn wait_for_paths(client: &Client, encrypted: bool, converted: &[String]) -> Result<(), Failure> {
    let mut outcome = Ok(());
    for _ in 0..CHECKS {
        let checked =
            failed_check(client, &["containers", "node"]).await.and_then(|failure| failure.map_or(Ok(()), Err));
        if is_undone(client, encrypted, converted).await.unwrap_or(false) {
            return outcome.and(checked);
        }
        outcome = checked;
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

async fn is_undone(client: &Client, encrypted: bool, converted: &[String]) -> Result<bool, Failure> {
    let networks: Vec<NetworkView> = client.invoke(routes::NETWORKS, &[], QUICK).await?;
    Ok(networks.iter().any(|network| converted.contains(&network.name) && network.encrypted != encrypted))
}

/// A failure that `stack doctor` finds on a host that is up: `node` if it does not respond, `containers` if it cannot reach the others.
async fn failed_check(client: &Client, subjects: &[&str]) -> Result<Option<Failure>, Failure> {
    output::status("checking the connections between hosts");
    let view: ExaminationView = client.invoke(routes::DOCTOR, &[], doctor::TIMEOUT).await?;
    let down = down_nodes(client).await?;
    Ok(view.nodes.into_iter().filter(|node| !down.contains(&node.name)).find_map(|node| {
        let mut failed = node.findings.into_iter().filter(|finding| finding.verdict == Verdict::Failure);
        let finding = failed.find(|finding| subjects.contains(&finding.subject.as_str()))?;
        let failure = Failure::new(ExitCode::Failed, format!("{} fails a check: {}", node.name, finding.text));
        Some(finding.remedy.into_iter().fold(failure, Failure::with_hint))
    }))
}
