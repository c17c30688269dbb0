//! `stack rollout`, `stack lock` and `stack unlock`.

use std::time::Duration;

use stack_api::bodies::StatusQuery;
use stack_api::releases::{LockRequest, ReleaseView, RolloutRequest};
use stack_api::views::{StackStatus, Written, WrittenWithWarnings};
use stack_api::{Client, routes};
use stack_model::release::{ReleaseOutcome, RolloutAction};

use crate::arguments::{RolloutCommand, WaitArguments};
use crate::commands::anonymous_volumes::AnonymousVolumes;
use crate::commands::names::suggest_stack;
use crate::commands::route_report::RouteReport;
use crate::commands::unconfirmed::Unconfirmed;
use crate::commands::wait::{Follower, Goal, next_steps, title, wait_for};
use crate::failure::{ExitCode, Failure};
use crate::output::{self, Format};
use crate::request::{QUICK, Session, Timeouts};

pub async fn run(session: &Session, command: RolloutCommand) -> Result<ExitCode, Failure> {
    let (action, target, WaitArguments { detach, timeout }) = match command {
        RolloutCommand::Status { release, wait, timeout, format } => {
            return status(session, &release.stack, release.release, wait.then_some(timeout), format).await;
        }
        RolloutCommand::Pause { release } => {
            (RolloutAction::Pause, release, WaitArguments { detach: true, timeout: QUICK })
        }
        RolloutCommand::Resume { release, wait } => (RolloutAction::Resume, release, wait),
        RolloutCommand::Promote { release, wait } => (RolloutAction::Promote, release, wait),
        RolloutCommand::Abort { release, wait } => (RolloutAction::Abort, release, wait),
    };
    let (client, stack, timeouts) = (session.client()?, target.stack.as_str(), Timeouts::new(timeout));
    let request = RolloutRequest { action, release: target.release };
    let report = if detach { RouteReport::default() } else { RouteReport::begin(&client, stack).await };
    let known_volumes = AnonymousVolumes::of(&client, stack).await;
    let unconfirmed = Unconfirmed::among(known_volumes.tasks());
    let written: WrittenWithWarnings =
        match client.call(routes::ROLLOUT, &[stack], None::<&()>, Some(&request), timeouts.quick()).await {
            Ok(written) => written,
            Err(error) => return Err(suggest_stack(&client, error.into(), stack).await),
        };
    written.data_warnings.iter().for_each(|warning| output::data_warning(warning));
    written.warnings.iter().for_each(|warning| output::warning(warning));
    output::progress(&match action {
        RolloutAction::Pause => {
            format!("the rollout of {stack} is paused; `stack rollout resume {stack}` continues it")
        }
        RolloutAction::Resume => format!("the rollout of {stack} continues"),
        RolloutAction::Promote => format!("the canaries of {stack} are promoted"),
        RolloutAction::Abort if !written.changed => {
            format!("nothing changes: the release of {stack} was already given up")
        }
        RolloutAction::Abort => format!("the release is aborted, and stack {stack} is being rolled back"),
    });
    if detach {
        return Ok(ExitCode::Done);
    }
    super::interrupt::explain_release(stack);
    // The command started a release, or continued the one in progress. A paused restart has none.
    let releases = fetch(&client, stack).await?.releases;
    let release = releases.iter().rfind(|release| release.revision <= written.revision);
    let is_affected =
        |release: &&ReleaseView| release.revision == written.revision || release.outcome != ReleaseOutcome::Succeeded;
    let goal = release.filter(is_affected).map_or_else(Goal::default, |release| Goal::release(release.revision));
    wait_for(&client, stack, goal, timeouts).await?;
    unconfirmed.warn_after_change(&client, stack, |_| true).await;
    known_volumes.report_changes(&client, stack).await;
    report.finish_if_routed(&client, stack, timeouts.left()).await?;
    Ok(ExitCode::Done)
}

async fn fetch(client: &Client, stack: &str) -> Result<StackStatus, Failure> {
    let status: StackStatus =
        client.call(routes::STACK_STATUS, &[stack], Some(&StatusQuery::default()), None::<&()>, QUICK).await?;
    if status.stack.is_none() {
        return Err(suggest_stack(
            client,
            Failure::new(ExitCode::NotFound, format!("there is no stack `{stack}`")),
            stack,
        )
        .await);
    }
    Ok(status)
}

async fn status(
    session: &Session,
    stack: &str,
    revision: Option<u64>,
    wait: Option<Duration>,
    format: Format,
) -> Result<ExitCode, Failure> {
    let client = if wait.is_some() { session.client()? } else { session.reader()? };
    let mut status = fetch(&client, stack).await?;
    let (is_named, revision) = (revision.is_some(), revision.or_else(|| Some(status.releases.last()?.revision)));
    let timeouts = Timeouts::new(wait.unwrap_or_default());
    let mut follower = Follower::new(&client, stack, timeouts);
    let release = loop {
        let Some(release) = status.releases.iter().find(|release| Some(release.revision) == revision) else {
            let which = revision.map(|revision| format!(" {revision}")).unwrap_or_default();
            return Err(Failure::new(
                ExitCode::NotFound,
                format!("stack {stack} has no release{which} in its history"),
            )
            .with_hint(format!("`stack history {stack}` lists the versions")));
        };
        if release.outcome != ReleaseOutcome::InProgress || release.needs_operator {
            break release;
        }
        output::status(&release.waiting.join("; "));
        let Some(next) = follower.next(None).await? else { break release };
        status = next;
    };
    if format == Format::Json {
        output::json(release)?;
    } else {
        output::data(&format!("{}: {}", title(release), release.outcome));
        release.reason.iter().chain(&release.waiting).for_each(|reason| output::data(&format!("  {reason}")));
        if let Some(lock) = status.stack.as_ref().and_then(|stack| stack.lock.as_ref()) {
            output::data(&format!("the stack is {lock}"));
        }
    }
    if release.needs_operator {
        output::hint(&next_steps(stack, release));
    }
    // A pipeline means its own release, also if that has failed before it asks.
    let is_undone = |failed: &&ReleaseView| {
        failed.atomic && failed.failed_service.is_some() && failed.successor == Some(release.revision)
    };
    if let Some(failed) = status.releases.iter().find(is_undone).filter(|_| !is_named && release.ended_at.is_some()) {
        let reason = failed.reason.as_deref().unwrap_or_default();
        output::warning(&format!("this is the automatic rollback of {}, which failed: {reason}", title(failed)));
        return Ok(ExitCode::NotConverged);
    }
    let is_latest = status.releases.last().is_some_and(|latest| latest.revision == release.revision);
    if wait.is_some() && is_latest && release.outcome == ReleaseOutcome::Succeeded {
        RouteReport::default().finish_if_routed(&client, stack, timeouts.left()).await?;
    }
    Ok(match release.outcome {
        ReleaseOutcome::Succeeded => ExitCode::Done,
        ReleaseOutcome::InProgress => ExitCode::InProgress,
        ReleaseOutcome::Failed | ReleaseOutcome::RolledBack | ReleaseOutcome::Superseded => ExitCode::NotConverged,
    })
}

pub async fn lock(session: &Session, stack: &str, reason: String) -> Result<ExitCode, Failure> {
    let client = session.client()?;
    if let Err(error) =
        client.call::<_, _, Written>(routes::LOCK, &[stack], None::<&()>, Some(&LockRequest { reason }), QUICK).await
    {
        return Err(suggest_stack(&client, error.into(), stack).await);
    }
    output::progress(&format!("stack {stack} is locked; `stack unlock {stack}` accepts deploys again"));
    Ok(ExitCode::Done)
}

pub async fn unlock(session: &Session, stack: &str) -> Result<ExitCode, Failure> {
    let client = session.client()?;
    match client.invoke::<Written>(routes::UNLOCK, &[stack], QUICK).await {
        Ok(Written { changed: true, .. }) => output::progress(&format!("stack {stack} is unlocked")),
        Ok(Written { changed: false, .. }) => output::progress(&format!("stack {stack} was not locked")),
        Err(error) => return Err(suggest_stack(&client, error.into(), stack).await),
    }
    Ok(ExitCode::Done)
}
