//! `stack history`, `stack diff` and `stack rollback`.

use std::collections::BTreeSet;

use stack_api::changes::{RollbackRequest, RollbackResponse, VersionView};
use stack_api::releases::{DiffQuery, DiffView, RollbackQuery};
use stack_api::routes;
use stack_api::views::PlanAction;
use stack_model::release::ReleaseKind;

use crate::arguments::WaitArguments;
use crate::commands::anonymous_volumes::AnonymousVolumes;
use crate::commands::differences;
use crate::commands::names::{NameResolver, NameTarget, suggest_stack};
use crate::commands::route_report::RouteReport;
use crate::commands::unconfirmed::Unconfirmed;
use crate::commands::wait::{Goal, wait_for};
use crate::failure::{ExitCode, Failure};
use crate::output::{self, Format};
use crate::request::{QUICK, Session, Timeouts};

/// The number of characters of a commit id that the table shows.
const SHORT_COMMIT: usize = 10;

pub async fn list(session: &Session, stack: &str, format: Format) -> Result<ExitCode, Failure> {
    let client = session.reader()?;
    let mut versions: Vec<VersionView> = match client.invoke(routes::STACK_HISTORY, &[stack], QUICK).await {
        Ok(versions) => versions,
        Err(error) => return Err(suggest_stack(&client, error.into(), stack).await),
    };
    // Newest first.
    versions.reverse();
    let now = output::now();
    let header = ["REVISION", "CHANGED", "OUTCOME", "BY", "COMMIT", "REQUEST", "CHANGES"];
    output::listing(format, &versions, &header, |version| {
        let text = |value: Option<String>| value.unwrap_or_else(|| "-".to_owned());
        let release = version.release.as_ref();
        let changes = describe(version);
        vec![
            version.revision.to_string(),
            format!("{} ago", output::ago(version.time, now)),
            text(release.map(|release| release.outcome.to_string())),
            text(version.by.clone()),
            text(release.and_then(|release| Some(release.commit.as_ref()?.chars().take(SHORT_COMMIT).collect()))),
            text(version.request.as_ref().map(ToString::to_string)),
            if version.present { format!("{changes} (present)") } else { changes },
        ]
    })?;
    Ok(ExitCode::Done)
}

/// Pure. The message of a version's release, and its changes.
fn describe(version: &VersionView) -> String {
    let title = version.release.as_ref().and_then(|release| match (&release.message, release.kind, release.target) {
        (Some(message), ..) => Some(format!("\"{message}\"")),
        (None, ReleaseKind::Rollback, Some(target)) => Some(format!("rollback to {target}")),
        (None, ReleaseKind::Rollback, None) => Some("rollback".to_owned()),
        (None, ReleaseKind::Retry, _) => Some("retry".to_owned()),
        (None, ..) => None,
    });
    let parts: Vec<String> = title.into_iter().chain(version.changes.iter().cloned()).collect();
    if parts.is_empty() { "-".to_owned() } else { parts.join("; ") }
}

pub async fn diff(
    session: &Session,
    stack: &str,
    (from, to): (Option<u64>, Option<u64>),
    format: Format,
) -> Result<ExitCode, Failure> {
    let client = session.reader()?;
    let diff: DiffView =
        match client.call(routes::STACK_DIFF, &[stack], Some(&DiffQuery { from, to }), None::<&()>, QUICK).await {
            Ok(diff) => diff,
            Err(error) => return Err(suggest_stack(&client, error.into(), stack).await),
        };
    if format == Format::Json {
        return output::json(&diff).map(|()| ExitCode::Done);
    }
    let is_same = diff.services.is_empty() && diff.resources.is_empty();
    output::data(&format!(
        "stack {stack}: revision {} -> {}{}",
        diff.from,
        diff.to,
        if is_same { ": no change" } else { "" }
    ));
    for service in &diff.services {
        let sign = match service.action {
            PlanAction::Create => '+',
            PlanAction::Remove => '-',
            PlanAction::Replace | PlanAction::Update | PlanAction::Keep => '~',
        };
        output::data(&format!("{sign} {}", service.name));
        service.differences.iter().flat_map(differences::lines).for_each(|line| output::data(&line));
    }
    diff.resources.iter().for_each(|resource| output::data(&format!("~ {resource}")));
    Ok(ExitCode::Done)
}

pub async fn rollback(
    session: &Session,
    name: &str,
    to: Option<u64>,
    run_jobs: bool,
    WaitArguments { detach, timeout }: WaitArguments,
) -> Result<ExitCode, Failure> {
    let timeouts = Timeouts::new(timeout);
    let client = session.client()?;
    let meant = NameResolver::of(&client).await?.find(name)?;
    let service = match &meant {
        NameTarget::Stack(_) => None,
        NameTarget::Service(key) if to.is_none() => Some(key.clone()),
        NameTarget::Service(key) => {
            return Err(Failure::new(ExitCode::Usage, "`--to` applies only to whole stacks").with_hint(format!(
                "`stack rollback {}` rolls back the whole stack to a revision; `stack rollback {key}` rolls back \
                 the service to its previous version",
                key.stack
            )));
        }
        NameTarget::Replica(key, _) | NameTarget::Task(key, _) => {
            return Err(Failure::new(ExitCode::Usage, format!("`{name}` is one task of {key}"))
                .with_hint(format!("`stack rollback {key}` rolls back all its tasks")));
        }
    };
    let stack = meant.stack().as_str();
    let report = RouteReport::begin(&client, stack).await;
    let known_volumes = AnonymousVolumes::of(&client, stack).await;
    let unconfirmed = Unconfirmed::among(known_volumes.tasks());
    let request = RollbackRequest { to, service: service.as_ref().map(|key| key.service.clone()) };
    let done: RollbackResponse = client
        .call(routes::ROLLBACK, &[stack], Some(&RollbackQuery { run_jobs }), Some(&request), timeouts.quick())
        .await?;
    let what = service.as_ref().map_or_else(|| format!("stack {stack}"), |key| format!("service {key}"));
    done.data_warnings.iter().for_each(|warning| output::data_warning(warning));
    done.warnings.iter().for_each(|warning| output::warning(warning));
    if done.changed {
        output::progress(&format!("{what} is rolled back to revision {}", done.to));
    } else {
        output::warning(&format!("nothing changes: {what} is already rolled back to revision {}", done.to));
        output::hint(&format!(
            "`stack rollback {stack} --to REVISION` restores another one of `stack history {stack}`"
        ));
    }
    if !detach {
        super::interrupt::explain_release(stack);
        let asked: Option<BTreeSet<_>> = service.map(|key| [key].into());
        let goal = Goal { is_own: done.changed, services: asked.as_ref(), ..Goal::release(done.revision) };
        wait_for(&client, stack, goal, timeouts).await?;
        unconfirmed
            .warn_after_change(&client, stack, |task| asked.as_ref().is_none_or(|keys| keys.contains(&task.service)))
            .await;
        report.finish_if_routed(&client, stack, timeouts.left()).await?;
        super::protection::wait_until_in_sync(&client, stack, timeouts.left()).await;
        known_volumes.report_changes(&client, stack).await;
    }
    Ok(ExitCode::Done)
}
