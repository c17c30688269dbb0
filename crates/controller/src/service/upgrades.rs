//! Checks, begins and aborts upgrades. The leader carries them out (`control/upgrade.rs`).

use std::ops::RangeInclusive;
use std::time::Duration;

use futures::future::join_all;
use stack_alerts::rules::is_voting;
use stack_api::upgrades::{
    HostProgress, HostUpgradeCheck, UpgradeCheckView, UpgradeHostView, UpgradeRequest, UpgradeView,
};
use stack_api::{ErrorCode, routes};
use stack_impact::protocol::Gated as _;
use stack_leader::upgrade::{host_obstacle, log_protocol, version_obstacle};
use stack_model::upgrade::{Upgrade, UpgradeChange, UpgradePlan};
use stack_model::{Milliseconds, Node};
use stack_planner::{Command, State};

use super::{Context, Failure, hosts};

/// A host computes the digests of its programs, and runs the new daemon once.
const CHECK_TIMEOUT: Duration = Duration::from_secs(90);
/// The tasks of a host that dies in its restart are not replaced for this long.
const HOST_TIMEOUTS: RangeInclusive<Milliseconds> = Milliseconds::from_seconds(10)..=Milliseconds::from_seconds(1800);
const MAX_ARCHITECTURES: usize = 8;

pub async fn show(context: &Context) -> Result<UpgradeView, Failure> {
    view(&*context.read().await?)
}

fn view(state: &State) -> Result<UpgradeView, Failure> {
    let none = || Failure::new(ErrorCode::NotFound, "no upgrade is in progress, and none awaits its confirmation");
    let upgrade = state.upgrade.as_ref().ok_or_else(none)?;
    let host = |node: &Node| UpgradeHostView {
        node: node.name.clone(),
        progress: match upgrade.restart {
            Some((id, _)) if id == node.id => HostProgress::Restarting,
            _ if upgrade.upgraded.contains(&node.id) => HostProgress::Upgraded,
            _ => HostProgress::Pending,
        },
    };
    let mut hosts: Vec<_> = upgrade.plan.hosts.iter().filter_map(|id| state.nodes.get(id)).map(host).collect();
    hosts.sort_by(|one, other| one.node.cmp(&other.node));
    Ok(UpgradeView {
        id: upgrade.id,
        version: upgrade.plan.version.clone(),
        releases: upgrade.plan.releases.clone(),
        started_at: upgrade.started_at,
        hosts,
        waiting: upgrade.waiting.clone(),
        is_aborting: upgrade.is_aborting,
        outcome: upgrade.end.as_ref().map(|(outcome, _)| outcome.clone()),
    })
}

pub async fn check(context: &Context, request: UpgradeRequest) -> Result<Vec<UpgradeCheckView>, Failure> {
    let state = context.read().await?;
    Ok(check_hosts(context, &state, &request).await?.into_iter().map(|(_, checked)| checked).collect())
}

pub async fn begin(context: &Context, request: UpgradeRequest) -> Result<UpgradeView, Failure> {
    let state = context.read().await?;
    let hosts = check_hosts(context, &state, &request).await?;
    let conflict = |message: String| Failure::new(ErrorCode::Conflict, message);
    let mut versions = Vec::new();
    for (node, checked) in &hosts {
        let lacks = || format!("it lacks {}", checked.missing.join(", "));
        match (&checked.obstacle, &checked.version) {
            (None, Some(version)) => versions.push(version.clone()),
            (obstacle, _) => {
                let reason = obstacle.clone().unwrap_or_else(lacks);
                return Err(conflict(format!("{} cannot be upgraded: {reason}", node.name)));
            }
        }
    }
    versions.sort();
    versions.dedup();
    let [version] = versions.as_slice() else {
        return Err(conflict(format!("the releases have different versions: {}", versions.join(", "))));
    };
    let plan = UpgradePlan {
        version: version.clone(),
        releases: request.releases,
        hosts: hosts.iter().filter(|(_, checked)| !checked.is_current).map(|(node, _)| node.id).collect(),
        host_timeout: request.host_timeout,
        protocol: log_protocol(&state),
    };
    context.propose(Command::ChangeUpgrade { change: UpgradeChange::Begin(plan) }).await?;
    view(&context.store.state())
}

pub async fn abort(context: &Context) -> Result<UpgradeView, Failure> {
    context.propose(Command::ChangeUpgrade { change: UpgradeChange::Abort }).await?;
    view(&context.store.state())
}

/// Lets the log use the protocol of the new release.
pub(super) async fn confirm(context: &Context, state: &State) -> Result<(), Failure> {
    if state.upgrade.is_some() {
        context.propose(Command::ChangeUpgrade { change: UpgradeChange::Confirm }).await?;
    }
    Ok(())
}

/// The store rejects such a command too, but would blame a controller.
pub(super) fn check_protocol(state: &State, command: &Command) -> Result<(), Failure> {
    let required = command.min_protocol();
    if required.version <= state.max_protocol() {
        return Ok(());
    }
    let message = format!("the release before the last upgrade does not support {}", required.feature);
    Err(Failure::new(ErrorCode::Conflict, message).with_hint("`stack cluster confirm-upgrade` gives up the way back"))
}

fn validate(request: &UpgradeRequest) -> Result<(), String> {
    if !HOST_TIMEOUTS.contains(&request.host_timeout) {
        let (given, min, max) = (request.host_timeout, HOST_TIMEOUTS.start(), HOST_TIMEOUTS.end());
        return Err(format!("the timeout of a host is {given}: expected {min} to {max}"));
    }
    if request.releases.len() > MAX_ARCHITECTURES {
        return Err(format!("there are {} releases: expected at most {MAX_ARCHITECTURES}", request.releases.len()));
    }
    request.releases.values().try_for_each(stack_model::upgrade::Programs::check)
}

/// Sorted by name.
async fn check_hosts<'a>(
    context: &Context,
    state: &'a State,
    request: &UpgradeRequest,
) -> Result<Vec<(&'a Node, UpgradeCheckView)>, Failure> {
    validate(request).map_err(|message| Failure::new(ErrorCode::BadRequest, message))?;
    // A host keeps the files of only one release.
    if state.upgrade.as_deref().is_some_and(Upgrade::is_running) {
        return Err(Failure::new(ErrorCode::Conflict, "an upgrade is in progress")
            .with_hint("`stack cluster upgrade` follows it, and `stack cluster upgrade --abort` stops it"));
    }
    let check = |node: &'a Node| async move {
        let checked = check_host(context, state, node, request).await;
        let checked = checked.unwrap_or_else(|why| UpgradeCheckView { obstacle: Some(why), ..Default::default() });
        (
            node,
            UpgradeCheckView {
                node: node.name.clone(),
                architecture: node.description.architecture.clone(),
                ..checked
            },
        )
    };
    let mut hosts = join_all(state.nodes.values().map(check)).await;
    hosts.sort_by(|(one, _), (other, _)| one.name.cmp(&other.name));
    Ok(hosts)
}

async fn check_host(
    context: &Context,
    state: &State,
    node: &Node,
    request: &UpgradeRequest,
) -> Result<UpgradeCheckView, String> {
    host_obstacle(state, node, is_voting(state, node.id)).map_or(Ok(()), Err)?;
    let architecture = &node.description.architecture;
    let programs = request.releases.get(architecture);
    let programs = programs.ok_or_else(|| format!("no release is for its architecture, {architecture}"))?;
    let route = (http::Method::POST, routes::HOST_UPGRADE_CHECK.path);
    let checked = hosts::call_with(context, node, route, Some(programs), CHECK_TIMEOUT).await;
    let HostUpgradeCheck { is_current, missing, release } = checked.map_err(|failure| failure.0.message)?;
    Ok(UpgradeCheckView {
        is_current,
        missing,
        obstacle: release.as_ref().and_then(|release| version_obstacle(state, node, release, request.downgrade)),
        version: release
            .map(|release| release.version)
            .or_else(|| is_current.then(|| node.description.version.clone())),
        ..UpgradeCheckView::default()
    })
}
