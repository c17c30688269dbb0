//! `stack cluster upgrade`: checks, takes a backup, uploads the programs, and follows the leader's work.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use stack_api::upgrades::{HostProgress, ProgramQuery, UpgradeCheckView, UpgradeRequest, UpgradeView};
use stack_api::views::{LocalView, NodeView};
use stack_api::{Client, ClientError, ErrorCode, routes};
use stack_model::node::PROTOCOL_0_4;
use stack_model::upgrade::UpgradeOutcome;
use tokio_util::io::ReaderStream;

use super::upload::{Archive, upload};
use super::{cluster_backup, upgrade_ssh};
use crate::arguments::upgrades::UpgradeArguments;
use crate::failure::{ExitCode, Failure};
use crate::output::{self, Format};
use crate::release_files::{self, Releases};
use crate::request::{QUICK, Session, Timeouts};

/// Each host computes the digests of its programs.
const CHECK_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// A controller that has restarted responds with an old state until it has applied its log.
const CATCH_UP_TIME: Duration = Duration::from_secs(20);
/// Enough for the failed trial of an only controller, with the default timeout.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(90);
/// After the last restart, the state may need a moment to show every vote again.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(20);
const VERIFY_INTERVAL: Duration = Duration::from_secs(2);

pub async fn run(session: &Session, arguments: &UpgradeArguments) -> Result<ExitCode, Failure> {
    if arguments.print_node_id {
        let local: LocalView = session.local()?.invoke(routes::LOCAL, &[], QUICK).await?;
        output::data(&local.member.map(|member| member.node.to_string()).unwrap_or_default());
        return Ok(ExitCode::Done);
    }
    if arguments.status {
        return show(&session.reader()?.invoke(routes::UPGRADE, &[], QUICK).await?, arguments.format);
    }
    let client = session.client()?;
    let upgrade = if arguments.abort {
        patiently(async || client.invoke(routes::ABORT_UPGRADE, &[], QUICK).await).await?
    } else if arguments.releases.is_empty() {
        let usage =
            || Failure::new(ExitCode::Usage, "no upgrade is in progress").with_hint("name a release to begin one");
        patiently(async || last_upgrade(&client).await).await?.ok_or_else(usage)?
    } else {
        match begin(session, arguments).await? {
            Some(upgrade) => upgrade,
            None => return Ok(ExitCode::Done),
        }
    };
    if arguments.detach {
        output::hint("`stack cluster upgrade --status` shows the progress");
        return Ok(ExitCode::Done);
    }
    let (upgrade, outcome) = follow(&client, upgrade, Timeouts::new(arguments.timeout)).await?;
    match stop_reason(&upgrade, &outcome) {
        Some(failure) if arguments.abort => output::progress(&failure.message),
        Some(failure) => return Err(failure),
        None => {
            let request = UpgradeRequest {
                releases: upgrade.releases,
                downgrade: true,
                host_timeout: arguments.host_timeout.into(),
            };
            verify(&client, &request).await?;
            report_success(&upgrade.version);
        }
    }
    Ok(ExitCode::Done)
}

fn report_success(version: &str) {
    output::progress(&format!("all hosts run {version}"));
    output::hint("once everything works, `stack cluster confirm-upgrade` gives up the way back");
}

/// An upgrade in progress may be restarting the only controller.
async fn patiently<T>(request: impl AsyncFn() -> Result<T, ClientError>) -> Result<T, ClientError> {
    let mut first_failure = None;
    loop {
        match request().await {
            Err(error) if error.is_transient() => {
                let since = first_failure.get_or_insert_with(|| {
                    output::note(&format!("{error}; retrying for {} s", RECONNECT_TIMEOUT.as_secs()));
                    Instant::now()
                });
                if since.elapsed() > RECONNECT_TIMEOUT {
                    return Err(error);
                }
            }
            result => return result,
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn last_upgrade(client: &Client) -> Result<Option<UpgradeView>, ClientError> {
    match client.invoke(routes::UPGRADE, &[], QUICK).await {
        Err(error) if error.refused().is_some_and(|body| body.code == ErrorCode::NotFound) => Ok(None),
        result => result.map(Some),
    }
}

/// Returns the upgrade to follow, if there is one.
async fn begin(session: &Session, arguments: &UpgradeArguments) -> Result<Option<UpgradeView>, Failure> {
    let (client, releases) = (session.client()?, release_files::read_all(&arguments.releases)?);
    let request = UpgradeRequest {
        releases: releases.iter().map(|(architecture, one)| (architecture.clone(), one.programs.clone())).collect(),
        downgrade: arguments.downgrade,
        host_timeout: arguments.host_timeout.into(),
    };
    let nodes: Vec<NodeView> = patiently(async || client.invoke(routes::NODES, &[], QUICK).await).await?;
    if !arguments.dry_run {
        upgrade_ssh::confirm_returned(&nodes, arguments);
    }
    let needs_ssh = nodes.iter().any(|node| node.description.protocol < PROTOCOL_0_4);
    if needs_ssh {
        let hosts = upgrade_ssh::prepare(&client, &nodes, &releases, arguments).await?;
        if arguments.dry_run {
            output::progress("all hosts of the earlier release can be upgraded; none was restarted");
            return Ok(None);
        }
        back_up(session, arguments).await?;
        upgrade_ssh::upgrade(&client, hosts, arguments.host_timeout).await?;
    }
    let last = patiently(async || last_upgrade(&client).await).await?;
    let is_same = |last: &&UpgradeView| last.outcome.is_none() && last.releases == request.releases;
    if let Some(running) = last.as_ref().filter(is_same).filter(|_| !arguments.dry_run) {
        output::progress(&format!("following the upgrade to {}, which is in progress", running.version));
        return Ok(last);
    }
    // Exit code 1 would say that no host was restarted.
    let code = |failure: Failure| if needs_ssh { Failure { code: ExitCode::NotConverged, ..failure } } else { failure };
    let hosts = check(&client, &request).await.map_err(code)?;
    let is_current = hosts.iter().all(|host| host.is_current);
    // An upgrade without hosts replaces the record of one that has stopped.
    if is_current && last.is_none_or(|last| last.outcome == Some(UpgradeOutcome::Succeeded)) {
        report_success(hosts.iter().find_map(|host| host.version.as_deref()).unwrap_or_default());
        return Ok(None);
    }
    if !is_current && !needs_ssh && !arguments.dry_run {
        back_up(session, arguments).await?;
    }
    for host in &hosts {
        send_programs(&client, host, &releases).await?;
    }
    // Only now can the hosts tell whether the programs run there, and their version.
    check(&client, &request).await?;
    if arguments.dry_run {
        output::progress("all hosts can be upgraded; none was restarted");
        return Ok(None);
    }
    let upgrade: UpgradeView =
        client.call(routes::BEGIN_UPGRADE, &[], None::<&()>, Some(&request), CHECK_TIMEOUT).await?;
    output::progress(&format!("upgrading to {}; the cluster continues that without this command", upgrade.version));
    Ok(Some(upgrade))
}

async fn ask_hosts(client: &Client, request: &UpgradeRequest) -> Result<Vec<UpgradeCheckView>, ClientError> {
    client.call(routes::CHECK_UPGRADE, &[], None::<&()>, Some(request), CHECK_TIMEOUT).await
}

async fn check(client: &Client, request: &UpgradeRequest) -> Result<Vec<UpgradeCheckView>, Failure> {
    let hosts = ask_hosts(client, request).await?;
    reject_obstacles(hosts.iter().filter_map(|host| Some((host.node.as_str(), host.obstacle.clone()?))))?;
    Ok(hosts)
}

/// Pure. Fails with the obstacle of each node.
pub(super) fn reject_obstacles<'a>(obstacles: impl Iterator<Item = (&'a str, String)>) -> Result<(), Failure> {
    let lines: Vec<String> = obstacles.map(|(node, obstacle)| format!("\n  {node}: {obstacle}")).collect();
    if lines.is_empty() {
        return Ok(());
    }
    Err(Failure::new(ExitCode::Failed, format!("the upgrade cannot begin:{}", lines.concat())))
}

async fn back_up(session: &Session, arguments: &UpgradeArguments) -> Result<(), Failure> {
    if arguments.no_backup {
        return Ok(());
    }
    let name = || PathBuf::from(format!("before-upgrade-{}.age", stack_model::schedule::stamp(output::now())));
    let file = arguments.backup.clone().unwrap_or_else(name);
    output::progress(&format!("writing a backup to {}", file.display()));
    let (recipients, passphrase) = (arguments.recipients_file.as_deref(), arguments.passphrase_file.as_deref());
    cluster_backup::backup(session, &file, recipients, passphrase, false).await
}

async fn send_programs(client: &Client, host: &UpgradeCheckView, releases: &Releases) -> Result<(), Failure> {
    let Some(release) = releases.get(&host.architecture) else { return Ok(()) };
    for (name, file) in release.programs.files.iter().filter(|(name, _)| host.missing.contains(name)) {
        output::progress(&format!("{}: uploading {name}, {}", host.node, output::bytes(file.bytes)));
        let content = tokio::fs::File::open(release.directory.join(name)).await?;
        let content = ReaderStream::with_capacity(content, 256 << 10).boxed();
        let archive = Archive { name: format!("{name} to {}", host.node), content, bytes: file.bytes };
        let query = ProgramQuery { digest: file.digest.clone(), bytes: file.bytes };
        let sent = upload::<()>(client, (routes::NODE_PROGRAM, &[&host.node]), Some(&query), archive).await;
        sent.map_err(|error| Failure::from(error).with_hint("no host was restarted; the same command continues"))?;
    }
    Ok(())
}

/// Reports the progress until the end. Controllers restart meanwhile, so errors do not end it.
async fn follow(
    client: &Client,
    mut upgrade: UpgradeView,
    timeouts: Timeouts,
) -> Result<(UpgradeView, UpgradeOutcome), Failure> {
    let (mut reported, mut missing_since) = (Vec::new(), None);
    loop {
        let lines = progress_lines(&upgrade);
        lines.iter().filter(|line| !reported.contains(*line)).for_each(|line| output::progress(line));
        reported = lines;
        if let Some(outcome) = upgrade.outcome.clone() {
            return Ok((upgrade, outcome));
        }
        if timeouts.left().is_zero() {
            let message = format!("the upgrade has not ended within {}", humantime::format_duration(timeouts.whole));
            return Err(Failure::new(ExitCode::NotConverged, message)
                .with_hint("it continues; `stack cluster upgrade` follows it again"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        match last_upgrade(client).await.map_err(Failure::from) {
            Ok(Some(next)) if next.id == upgrade.id => (upgrade, missing_since) = (next, None),
            Ok(_) if missing_since.get_or_insert_with(std::time::Instant::now).elapsed() < CATCH_UP_TIME => {}
            Ok(_) => {
                let message = "the upgrade has ended, and another command has removed its outcome";
                return Err(Failure::new(ExitCode::NotConverged, message).with_hint("run this command again"));
            }
            Err(failure) if failure.is_denied => return Err(failure),
            Err(failure) => tracing::debug!("{}", failure.message),
        }
    }
}

/// Pure.
fn progress_lines(upgrade: &UpgradeView) -> Vec<String> {
    let begun = [HostProgress::Upgraded, HostProgress::Restarting].into_iter().flat_map(|progress| {
        let hosts = upgrade.hosts.iter().filter(move |host| host.progress == progress);
        hosts.map(move |host| format!("{}: {}", host.node, word(progress)))
    });
    begun.chain(upgrade.waiting.iter().map(|reason| format!("waiting: {reason}"))).collect()
}

const fn word(progress: HostProgress) -> &'static str {
    match progress {
        HostProgress::Pending => "not upgraded",
        HostProgress::Restarting => "restarting",
        HostProgress::Upgraded => "upgraded",
    }
}

/// Pure.
fn stop_reason(upgrade: &UpgradeView, outcome: &UpgradeOutcome) -> Option<Failure> {
    let upgraded = upgrade.hosts.iter().filter(|host| host.progress == HostProgress::Upgraded).count();
    let extent = format!("after {upgraded} of {} hosts", upgrade.hosts.len());
    let (message, hint) = match outcome {
        UpgradeOutcome::Succeeded => return None,
        UpgradeOutcome::Aborted => {
            (format!("the upgrade was aborted {extent}"), "`stack cluster upgrade RELEASE` continues it")
        }
        UpgradeOutcome::Failed { reason } => (
            format!("the upgrade has failed {extent}: {reason}"),
            "`journalctl -u stackd` on that host has the details; `stack cluster upgrade RELEASE` continues",
        ),
    };
    Some(Failure::new(ExitCode::NotConverged, message).with_hint(hint))
}

/// Asks every host what it runs. One may have joined meanwhile, or have got other programs since its turn.
async fn verify(client: &Client, request: &UpgradeRequest) -> Result<(), Failure> {
    let started = Instant::now();
    loop {
        let doubt = match ask_hosts(client, request).await {
            Ok(hosts) => match hosts.into_iter().find(|host| !host.is_current) {
                Some(host) => {
                    format!("{}: {}", host.node, host.obstacle.as_deref().unwrap_or("it runs other programs"))
                }
                None => return Ok(()),
            },
            Err(error) if error.is_transient() => error.to_string(),
            Err(error) => return Err(error.into()),
        };
        if started.elapsed() > VERIFY_TIMEOUT {
            let message = format!("the upgrade has ended, but not every host is known to run the release: {doubt}");
            return Err(Failure::new(ExitCode::NotConverged, message).with_hint("run this command again"));
        }
        tokio::time::sleep(VERIFY_INTERVAL).await;
    }
}

fn show(upgrade: &UpgradeView, format: Format) -> Result<ExitCode, Failure> {
    let (code, state) = match (&upgrade.outcome, &upgrade.waiting) {
        (Some(UpgradeOutcome::Succeeded), _) => (ExitCode::Done, "has succeeded".to_owned()),
        (Some(UpgradeOutcome::Aborted), _) => (ExitCode::NotConverged, "was aborted".to_owned()),
        (Some(UpgradeOutcome::Failed { reason }), _) => (ExitCode::NotConverged, format!("has failed: {reason}")),
        (None, _) if upgrade.is_aborting => (ExitCode::InProgress, "is being aborted".to_owned()),
        (None, Some(reason)) => (ExitCode::InProgress, format!("waits: {reason}")),
        (None, None) => (ExitCode::InProgress, "is in progress".to_owned()),
    };
    match format {
        Format::Json => output::json(upgrade)?,
        Format::Table => {
            let age = output::ago(upgrade.started_at, output::now());
            output::data(&format!("the upgrade to {} of {age} ago {state}", upgrade.version));
            let rows = upgrade.hosts.iter().map(|host| vec![host.node.clone(), word(host.progress).to_owned()]);
            output::data(&output::table(&["NODE", "PROGRESS"], rows));
        }
    }
    Ok(code)
}
